//! Local disks: file operations that survive a power cut, free space, and the reserve that bulk writes leave.
//!
//! It does not know what is written.
//!
//! Entry points: [`durable`], [`Space`], [`check_room`].
//!
//! Invariants:
//! - [`durable`] is the only product code that syncs or renames a file, apart from the storage libraries;
//! - a file system that reports no size, as some FUSE ones do, is never taken for full.

pub mod durable;
#[cfg(target_os = "linux")]
mod space;

#[cfg(target_os = "linux")]
pub use space::{RESERVE_BYTES, Space, check_room};
