//! Decodes the bytes of a zone file into text.

use std::fmt::Write;

use hearth_text::{EncodingError, decode_with};

use super::ZoneFileError;

/// The first bytes of a zone that BIND saved in its binary format.
const BIND_RAW_MAGIC: &[u8] = &[0, 0, 0, 2];

/// Decodes UTF-8 or UTF-16, with or without a byte order mark. A byte that is not UTF-8 becomes its `\DDD`
/// escape, so that a Latin-1 comment is harmless and a Latin-1 string keeps its bytes, as in BIND.
///
/// # Errors
/// [`ZoneFileError`] for invalid UTF-16 and for files that are not text.
pub fn decode(bytes: &[u8]) -> Result<String, ZoneFileError> {
    let error_at = |line, reason: &str| ZoneFileError {
        file: None,
        line,
        column: 1,
        reason: reason.to_owned(),
    };
    if bytes.starts_with(BIND_RAW_MAGIC) {
        return Err(error_at(
            1,
            "the file is in BIND's raw format; convert it with `named-compilezone -f raw -F text`",
        ));
    }
    let mut text = decode_with(bytes, push_escaped).map_err(|error| match error {
        EncodingError::Utf16 { line } => error_at(line, "invalid UTF-16; save the file as UTF-8"),
        other => error_at(1, &other.to_string()),
    })?;
    // Strip the DOS end-of-file marker.
    text.truncate(text.trim_end_matches('\x1a').len());
    // A file without line feeds may use bare carriage returns as line endings.
    if !text.trim_end().contains('\n') {
        text = text.replace('\r', "\n");
    }
    Ok(text)
}

/// Appends the `\DDD` escape of a byte that is not UTF-8 to the text decoded so far.
fn push_escaped(text: &mut String, byte: u8) -> Result<(), EncodingError> {
    // After an odd number of backslashes, the file has already escaped the byte, and only the digits are
    // needed.
    let trailing_backslashes = text.bytes().rev().take_while(|byte| *byte == b'\\').count();
    let has_backslash = trailing_backslashes % 2 == 1;
    if !has_backslash {
        text.push('\\');
    }
    // Writing to a String cannot fail.
    let _ = write!(text, "{byte}");
    Ok(())
}
