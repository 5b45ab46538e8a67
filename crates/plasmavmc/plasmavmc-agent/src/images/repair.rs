//! Repairs a damaged image of the cache in place, because running guests keep its file open.
//!
//! Only a verified download is copied, and only where the file differs from it. A crash therefore never makes the
//! file worse, and the next scrub repeats the repair.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use hearth_disk::durable;

use super::{Download, ImageCache, ImageError};

/// Has an extension, so that eviction leaves it alone.
const DOWNLOAD_DIR: &str = "repair.d";
const BLOCK_BYTES: u64 = 64 << 10;
const OWNER_WRITE: u32 = 0o200;

impl ImageCache {
    pub(crate) async fn repair(&self, sha256: &str, size_bytes: u64) -> Result<(), ImageError> {
        let _repairing = self.repair_lock.lock().await;
        let directory = self.dir.join(DOWNLOAD_DIR);
        let download = Download {
            source: self.source.clone(),
            dir: directory.clone(),
            sha256: sha256.to_owned(),
            size_bytes,
        };
        // This also removes what a crash has left.
        durable::remove_dir_all(&directory).map_err(download.io_error("repair"))?;
        durable::create_dir_all(&directory, durable::PRIVATE_DIR_MODE)
            .map_err(download.io_error("repair"))?;
        let repair_error = download.io_error("repair");
        let intact = download.run().await?;
        let damaged = self.dir.join(sha256);
        let copied = tokio::task::spawn_blocking(move || {
            let copied = copy_differences(&intact, &damaged);
            durable::remove_dir_all(&directory).and(copied)
        });
        copied
            .await
            .map_err(io::Error::from)
            .flatten()
            .map_err(repair_error)
    }
}

/// Opens a read-only file of this user for writing.
fn open_writable(path: &Path) -> io::Result<File> {
    let read_only = path.metadata()?.permissions();
    fs::set_permissions(path, Permissions::from_mode(read_only.mode() | OWNER_WRITE))?;
    let file = File::options().read(true).write(true).open(path);
    fs::set_permissions(path, read_only)?;
    file
}

fn copy_differences(intact: &Path, damaged: &Path) -> io::Result<()> {
    // Cached pages could hide the damage.
    hearth_scrub::drop_from_cache(damaged);
    let intact = File::open(intact)?;
    let damaged = open_writable(damaged)?;
    let size_bytes = intact.metadata()?.len();
    for offset in (0..size_bytes).step_by(BLOCK_BYTES as usize) {
        let mut expected = vec![0; BLOCK_BYTES.min(size_bytes - offset) as usize];
        let mut actual = expected.clone();
        intact.read_exact_at(&mut expected, offset)?;
        // Writing a bad sector makes the drive replace it.
        if damaged.read_exact_at(&mut actual, offset).is_err() || actual != expected {
            damaged.write_all_at(&expected, offset)?;
        }
    }
    damaged.set_len(size_bytes)?;
    durable::sync_file(&damaged)
}
