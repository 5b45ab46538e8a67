//! Prepares the user's disk files for upload.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hearth_types::ErrorKind;
use plasmavmc_image::ImportError;
use tempfile::TempDir;

use crate::failure::fail;

/// Creates a private temporary directory for disk-sized files. Without a `parent` or `TMPDIR`, prefers
/// `/var/tmp`, because `/tmp` is often in memory.
pub(crate) fn work_dir(parent: Option<&Path>) -> Result<TempDir> {
    let var_tmp = Path::new("/var/tmp");
    let parent = match parent {
        Some(parent) => parent.to_owned(),
        None if var_tmp.is_dir() && std::env::var_os("TMPDIR").is_none() => var_tmp.to_owned(),
        None => std::env::temp_dir(),
    };
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    builder
        .prefix("hearth-import-")
        .tempdir_in(&parent)
        .with_context(|| format!("cannot create a directory in `{}`", parent.display()))
}

pub(crate) fn import_failure(file: &Path, error: &ImportError) -> anyhow::Error {
    let (kind, reason, hint) = match error {
        ImportError::Io(cause) => (
            ErrorKind::FailedPrecondition,
            cause.to_string(),
            "if the temporary directory is full, choose another with TMPDIR",
        ),
        _ => (ErrorKind::InvalidArgument, error.to_string(), error.hint()),
    };
    fail(
        kind,
        format!("cannot import `{}`: {reason}", file.display()),
        hint,
    )
}

/// Converts a disk into a single temporary qcow2 file if it is split across files or, with `compact`, very
/// large and mostly sparse. Returns that file and its directory, which is deleted on drop. Returns `None` if
/// the disk can be uploaded as it is.
pub(crate) async fn flatten_if_needed(file: &Path, compact: bool) -> Result<Option<(PathBuf, TempDir)>> {
    if !plasmavmc_image::needs_flattening(file, compact) {
        return Ok(None);
    }
    let directory = work_dir(None)?;
    let source = file.to_owned();
    let target = directory.path().join("disk.qcow2");
    let task =
        tokio::task::spawn_blocking(move || plasmavmc_image::flatten(&source, &target).map(|()| target));
    let flattened = task.await?.map_err(|error| import_failure(file, &error))?;
    Ok(Some((flattened, directory)))
}
