//! Decodes a file, in any encoding that spreadsheets save, to text with Unix line endings.

use encoding_rs::{Encoding, WINDOWS_1252};
use hearth_service::error::ApiError;

use crate::errors::invalid;

const SAVE_AS_HINT: &str = "save it as \"CSV UTF-8\"";
/// The first bytes of ZIP (which includes XLSX), XLS, gzip and PDF files.
const BINARY_SIGNATURES: [&[u8]; 4] = [b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"\x1f\x8b", b"%PDF"];
const ZEROED_BLOCK: &str = "\0\0\0\0\0\0\0\0";

fn find_encoding(label: &str) -> Result<&'static Encoding, ApiError> {
    Encoding::for_label(label.as_bytes()).ok_or_else(|| {
        let label = label.escape_debug().to_string();
        invalid(format!("unknown encoding `{label:.40}`"))
            .hint("use a name such as windows-1250 or shift_jis")
    })
}

fn unrecognised_encoding() -> ApiError {
    invalid("the file's encoding is not recognised").hint(format!("{SAVE_AS_HINT}, or name the encoding"))
}

/// Returns whether some non-ASCII lines are valid UTF-8, as in a concatenation of files in different encodings.
fn has_utf8_lines(bytes: &[u8]) -> bool {
    bytes
        .split(|byte| *byte == b'\n')
        .any(|line| !line.is_ascii() && str::from_utf8(line).is_ok())
}

/// Returns whether text that was decoded as Windows-1252 looks Western European. Such text has at most three
/// accented letters in a row. Text in another code page would decode to longer non-ASCII runs, or to symbols.
fn is_western(text: &str) -> bool {
    let is_usual = |c: char| c.is_alphabetic() || "\u{a0}‘’“”–—…€°§£´".contains(c);
    let mut non_ascii_runs = text.split(|c: char| c.is_ascii());
    non_ascii_runs.all(|run| run.chars().count() <= 3 && run.chars().all(is_usual))
}

/// Decodes `bytes`. `label` is the name of the encoding, if the user gave one. Otherwise UTF-8 and UTF-16 are
/// detected, and anything else is taken for Windows-1252 if the result looks plausible.
pub(super) fn decode(
    bytes: &[u8],
    label: Option<&str>,
    warnings: &mut Vec<String>,
) -> Result<String, ApiError> {
    if BINARY_SIGNATURES.iter().any(|magic| bytes.starts_with(magic)) {
        return Err(invalid("the file is a workbook, an archive or a PDF, not CSV").hint(SAVE_AS_HINT));
    }
    let requested_encoding = label.map(find_encoding).transpose()?;

    let mut is_guess = false;
    let text = match hearth_text::decode_text(bytes) {
        // The file is UTF-8 or UTF-16.
        Ok(text) if requested_encoding.is_none() => text.into(),
        _ => {
            // Fall back to Windows-1252, because spreadsheets still save in legacy code pages.
            let encoding = requested_encoding.unwrap_or(WINDOWS_1252);
            // A byte order mark in the file overrides `encoding`.
            let (text, used_encoding, is_malformed) = encoding.decode(bytes);
            if is_malformed {
                return Err(unrecognised_encoding());
            }
            is_guess = requested_encoding.is_none() && used_encoding == WINDOWS_1252;
            text
        }
    };

    // UTF-32 has at most six zero bytes in a row, and UTF-16 fewer.
    if let Some((before, _)) = text.split_once(ZEROED_BLOCK) {
        let line = before.matches('\n').count() + 1;
        let message = format!("the file is damaged: line {line} has a block of zero bytes");
        return Err(invalid(message).hint("export or copy it again"));
    }
    if text.contains('\0') {
        return Err(unrecognised_encoding());
    }
    if is_guess {
        if !is_western(&text) || has_utf8_lines(bytes) {
            return Err(unrecognised_encoding());
        }
        warnings.push(
            "the file is not UTF-8 and was read as Windows-1252; if names look wrong, name the encoding"
                .to_owned(),
        );
    }

    // Also drop byte order marks and DOS's end-of-file character.
    Ok(text
        .replace("\r\n", "\n")
        .replace('\r', "\n")
        .replace(['\u{feff}', '\u{1a}'], ""))
}
