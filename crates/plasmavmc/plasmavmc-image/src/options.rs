//! The options and resource limits of an import.

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// Resource limits for one import.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum size of a file after unpacking or conversion, not counting holes.
    pub max_file_bytes: u64,
    /// Maximum virtual size of the disk.
    pub max_disk_bytes: u64,
    /// Time limit for unpacking and conversion together.
    pub timeout: Duration,
}

/// A format that images are stored in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredFormat {
    /// qcow2, version 2 or 3, without references to other files.
    Qcow2,
    /// A raw disk image.
    Raw,
}

/// How to run one import.
#[derive(Clone, Copy, Debug)]
pub struct Options<'a> {
    /// The format that the uploader declared. `Qcow2` must match the content. `Raw` also accepts data in no
    /// recognised format.
    pub declared: Option<StoredFormat>,
    pub limits: Limits,
    /// A directory that only the current user can access. The caller removes it afterwards.
    pub work_dir: &'a Path,
    /// Set by another thread to stop the import.
    pub cancelled: &'a AtomicBool,
}
