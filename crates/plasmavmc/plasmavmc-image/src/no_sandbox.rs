//! Stub that replaces `sandbox.rs` on systems other than Linux, which run only the CLI.

use std::io;
use std::path::{Path, PathBuf};

use crate::ImportError;
use crate::detect::DiskFormat;
use crate::job::Job;

pub(crate) const INPUT: &str = "";
pub(crate) const OUTPUT: &str = "";

pub(crate) fn qemu_img(_: &Job<'_>, _: &Path, _: DiskFormat, _: &[&str]) -> Result<PathBuf, ImportError> {
    Err(io::Error::from(io::ErrorKind::Unsupported).into())
}

pub(crate) fn sqfstar(_: &Job<'_>, _: &Path, _: &[&str], _: u32) -> Result<PathBuf, ImportError> {
    Err(io::Error::from(io::ErrorKind::Unsupported).into())
}
