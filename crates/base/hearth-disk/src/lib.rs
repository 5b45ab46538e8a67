//! Local disk helpers: file operations that survive a power cut, and checks that bulk writes leave a reserve
//! of free space.
//!
//! This crate knows nothing about the contents of the files.
//!
//! Entry points: [`durable`], [`Space`], [`check_free_space`].
//!
//! Invariants:
//! - [`durable`] is the only product code that syncs or renames a file, apart from the storage libraries;
//! - a file system that reports no size, as some FUSE file systems do, is never treated as full.

pub mod durable;
#[cfg(target_os = "linux")]
mod space;

#[cfg(target_os = "linux")]
pub use space::{RESERVE_BYTES, Space, check_free_space};
