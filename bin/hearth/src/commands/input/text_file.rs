//! Reads input that users supply in a file or on standard input, with a size limit.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result};
use hearth_types::ErrorKind;
use plasmavmc_core::{Explain, Explanation, decode_text};

use crate::failure::fail;

/// The default size limit: larger than any key, certificate or password, even in UTF-16.
const DEFAULT_MAX_BYTES: u64 = 2 << 20;

/// Reads `file`, or standard input if it is `-`. `file_kind` describes the file in error messages.
pub(crate) fn read_bytes(file_kind: &str, file: &Path, max_bytes: u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // Reading one byte more than the limit reveals a file that is too large.
    let mut read = |source: &mut dyn Read| source.take(max_bytes + 1).read_to_end(&mut bytes);
    let result = if file == Path::new("-") {
        static STDIN_CONSUMED: AtomicBool = AtomicBool::new(false);
        let was_consumed = STDIN_CONSUMED.swap(true, Ordering::Relaxed);
        if was_consumed {
            return Err(invalid_file_error(
                file_kind,
                file,
                Explanation::new("another option has read standard input")
                    .hint("give a file for one of them"),
            ));
        }
        read(&mut std::io::stdin())
    } else {
        File::open(file).and_then(|mut handle| read(&mut handle))
    };
    let length = result.with_context(|| format!("cannot read `{}`", file.display()))?;
    if length as u64 > max_bytes {
        let limit = match max_bytes >> 20 {
            0 => format!("{} KiB", max_bytes >> 10),
            mib => format!("{mib} MiB"),
        };
        return Err(invalid_file_error(
            file_kind,
            file,
            Explanation::new(format!("it is larger than {limit}")).hint("check that it is the right file"),
        ));
    }
    Ok(bytes)
}

/// Reads UTF-8 or UTF-16 text of at most `max_bytes`.
pub(crate) fn read_up_to(file_kind: &str, file: &Path, max_bytes: u64) -> Result<String> {
    decode_text(&read_bytes(file_kind, file, max_bytes)?)
        .map_err(|error| invalid_file_error(file_kind, file, error))
}

/// Like `read_up_to`, with the default size limit.
pub(crate) fn read(file_kind: &str, file: &Path) -> Result<String> {
    read_up_to(file_kind, file, DEFAULT_MAX_BYTES)
}

/// Reads text, tolerating invalid bytes. Meant for formats that are ASCII except for their comments, which
/// may have any encoding.
pub(crate) fn read_lossy(file_kind: &str, file: &Path, max_bytes: u64) -> Result<String> {
    hearth_text::decode_lossy(&read_bytes(file_kind, file, max_bytes)?)
        .map_err(|error| invalid_file_error(file_kind, file, error))
}

/// Like `read_bytes`, with the default size limit.
pub(crate) fn read_small_file(file_kind: &str, file: &Path) -> Result<Vec<u8>> {
    read_bytes(file_kind, file, DEFAULT_MAX_BYTES)
}

pub(crate) fn invalid_file_error(file_kind: &str, file: &Path, reason: impl Explain) -> anyhow::Error {
    let reason = reason.explain();
    let message = format!(
        "cannot use the {file_kind} `{}`: {}",
        file.display(),
        reason.message
    );
    fail(
        ErrorKind::InvalidArgument,
        message,
        reason.hint.unwrap_or_default(),
    )
}

pub(crate) fn read_ca(file: Option<PathBuf>) -> Result<Option<String>> {
    let Some(file) = file else {
        return Ok(None);
    };
    Ok(Some(read("CA file", &file)?))
}

/// Reads a secret from standard input and strips the trailing newline.
pub(crate) fn secret_from_stdin() -> Result<String> {
    const MAX_SECRET_BYTES: u64 = 8 << 10;
    let text = read_up_to("secret on standard input", "-".as_ref(), MAX_SECRET_BYTES)?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}
