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
mod base_image;
mod chain;
mod clusters;
mod directory;
mod graph;
mod header;
mod integrity;
mod live;
mod merge;
mod nodes;
mod pin;
mod plan;
mod relocate;
mod tree;
mod tuning;

pub use crate::live_disks::LiveLayers;
pub use chain::{Chain, largest_layer_bytes};
pub use directory::LayeredDisk;
pub use graph::blockdev;
pub(super) use graph::{DISK_CACHES_MIB, counter};
pub use integrity::{LayerDamage, has_valid_tables};
pub(super) use live::disk_name;
pub use pin::Pin;
pub(super) use relocate::RELOCATE;
pub use tree::{LayerName, MAX_DEPTH, Step, Tree};
pub use tuning::enable_tuning;
pub(super) use tuning::overlay_options;
