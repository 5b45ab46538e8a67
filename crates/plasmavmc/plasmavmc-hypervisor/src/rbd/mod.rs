//! Ceph RBD images: managed with Ceph's commands, opened by QEMU's own `rbd` driver.
//!
//! It does not know who may open an image; the agent decides that from the pool's owner records.
//!
//! Entry points: [`CephConfig`], [`RbdPool`], [`RbdImage`].
//!
//! Invariants:
//! * An image is complete once it has its name: it is filled under a temporary name and then renamed.
//! * Every command has a timeout and can be repeated after a crash.
//! * The cephx key is never an argument. QEMU reads it from a file that is emptied as soon as QEMU has connected.

mod config;
mod image;
mod pool;
mod trash;

pub use config::CephConfig;
pub(crate) use config::EraseKey;
pub use image::RbdImage;
pub use pool::RbdPool;
