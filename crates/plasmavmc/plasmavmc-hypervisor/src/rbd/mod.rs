//! Ceph RBD images, which are managed with Ceph's command-line tools and opened by QEMU's `rbd` driver.
//!
//! This module does not know who may open an image. The agent decides that from the pool's owner records.
//!
//! Entry points: [`CephConfig`], [`RbdPool`], [`RbdImage`].
//!
//! Invariants:
//! * An image that has its final name is complete: it is written under a temporary name and then renamed.
//! * Every command has a timeout and can be repeated after a crash.
//! * The cephx key never appears on a command line. QEMU reads it from a file that is emptied as soon as QEMU
//!   has connected.

mod config;
mod image;
mod pool;
mod trash;

pub use config::CephConfig;
pub(crate) use config::EraseKeyOnDrop;
pub use image::RbdImage;
pub use pool::RbdPool;
