//! Converts an OCI or Docker archive into one read-only root file system.
//!
//! ```text
//! manifest.rs (config, layers) -> layer.rs (entries) -> tree.rs (whiteouts, links) -> flatten.rs (one tar) -> sqfstar
//! ```
//!
//! The layers are merged in memory, and their files' data stays in the layer archives. Nothing is mounted, and no
//! name from an image becomes a path on the server.

mod config;
mod digest;
mod flatten;
mod layer;
mod manifest;
mod tree;

use std::fs::File;
use std::path::{Path, PathBuf};

use crate::archive::Member;
use crate::detect::{Content, Packing, detect};
use crate::job::Job;
use crate::{ImportError, Kind, PreparedImage, sandbox, unpack};
pub use config::ContainerConfig;
use digest::check_digest;
pub(crate) use manifest::is_image;
use tree::Tree;

/// `depth` counts the layers of packing around the members.
pub(crate) fn prepare(job: &Job<'_>, members: &[Member], depth: usize) -> Result<PreparedImage, ImportError> {
    let image = manifest::read(members)?;
    let mut tree = Tree::new();
    let mut archives = Vec::new();
    for (number, layer) in image.layers.iter().enumerate() {
        let archive = decompress(job, &layer.path, depth)?;
        check_digest(&archive, &layer.diff_id, &format!("layer {}", number + 1))?;
        layer::read(&archive, number, |entry| {
            job.check_running()?;
            tree.apply(entry, number)
        })?;
        archives.push(archive);
    }

    let (flattened, warnings) = flatten::write(job, &tree, &archives)?;
    for archive in archives {
        // This only frees space early. An image may list a layer twice.
        let _ = std::fs::remove_file(archive);
    }
    let root = &tree.root().inode;
    // LZ4 costs a guest the least time.
    let options = format!(
        "-comp lz4 -force -quiet -no-progress -exit-on-error -mem 64M -processors 2 -root-time 0 \
         -root-mode {:o} -root-uid {} -root-gid {}",
        root.mode, root.uid, root.gid
    );
    let path = sandbox::sqfstar(
        job,
        &flattened,
        &options.split(' ').collect::<Vec<_>>(),
        tree.newest_mtime(),
    )?;
    let mut prepared = PreparedImage::raw(path, Kind::Container(Box::new(image.config)), "container")?;
    job.check_disk_size(prepared.virtual_size_bytes)?;
    prepared.warnings = warnings;
    Ok(prepared)
}

fn decompress(job: &Job<'_>, layer: &Path, depth: usize) -> Result<PathBuf, ImportError> {
    let file = File::open(layer)?;
    match detect(&file)? {
        Content::Packed(packing) if !matches!(packing, Packing::Tar | Packing::Zip) => {
            unpack::decompress_to_file(job, packing, std::io::BufReader::new(File::open(layer)?), depth)
        }
        _ => Ok(layer.to_owned()),
    }
}
