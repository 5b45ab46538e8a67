//! Layered disks: the files behind snapshots and linked clones, for root disks and file volumes alike.
//!
//! ```text
//!   DIR/disk.qcow2              the active layer, the only one that the guest writes
//!   DIR/layer-ID.qcow2          a frozen layer; clones have hard links to it
//!   DIR/snapshots/SNAPSHOT/     a pin, which keeps one frozen layer; and the VM's state files
//!   DIR/inode-N                 a symbolic link by which QEMU opens a layer
//!
//!   image <── layer-a <── layer-b (pinned) <── disk.qcow2
//!                 ^────── layer-c (pinned)
//! ```
//!
//! Invariants:
//! * The qcow2 headers are the only record of the tree. They name their parents by relative path, so
//!   `qemu-img` can open every layer.
//! * After each individual file operation, every pinned layer and the active layer have the correct contents.
//!   An interrupted step leaves only unpinned layers, which [`Tree::next_step`] removes or merges.
//! * A layer with more than one hard link is never written.

mod active_commit;
mod alias;
mod clusters;
mod directory;
mod graph;
mod header;
mod live;
mod merge;
mod nodes;
mod pin;
mod plan;
mod relocate;
mod tree;

use std::path::{Path, PathBuf};

use crate::HypervisorError;
pub use directory::LayeredDisk;
pub use graph::blockdev;
pub(super) use graph::{DISK_CACHES_MIB, counter};
use header::{Backing, Header};
pub use live::LiveLayers;
pub(super) use live::disk_name;
pub use pin::Pin;
pub use plan::largest_layer_bytes;
pub(super) use relocate::RELOCATE;
pub use tree::{LayerName, MAX_DEPTH, Step, Tree};

/// The backing chain of a layer: the files that its data is read from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// The frozen layers below the top layer, nearest first.
    pub frozen: Vec<LayerName>,
    /// The path of the base image, from the header of the lowest layer.
    pub image: Option<PathBuf>,
    /// The virtual size of the top layer.
    pub size_bytes: u64,
}

impl Chain {
    /// The number of files, including the top layer and the image.
    #[must_use]
    pub fn file_count(&self) -> usize {
        1 + self.frozen.len() + usize::from(self.image.is_some())
    }

    /// Reads the chain below a layer. Works while QEMU has the files open.
    ///
    /// # Errors
    /// Fails if a layer is missing or damaged.
    pub fn read(top: &Path) -> Result<Self, HypervisorError> {
        let mut header = Header::read(top)?;
        let mut chain = Self {
            frozen: Vec::new(),
            image: None,
            size_bytes: header.size_bytes,
        };
        loop {
            match header.backing {
                Backing::None => return Ok(chain),
                Backing::Image { path, .. } => {
                    chain.image = Some(path);
                    return Ok(chain);
                }
                Backing::Layer(name) if chain.frozen.contains(&name) => {
                    return Err(header::damaged(top, "its backing chain is a cycle"));
                }
                Backing::Layer(name) => {
                    header = Header::read(&top.with_file_name(name.as_str()))?;
                    chain.frozen.push(name);
                }
            }
        }
    }
}
