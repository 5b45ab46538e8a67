//! Decodes a file, in any encoding that spreadsheets save, to text with Unix line endings.

use encoding_rs::{Encoding, WINDOWS_1252};
use hearth_service::error::ApiError;

use crate::errors::invalid;

const SAVE_AS_HINT: &str = "save it as \"CSV UTF-8\"";

/// Returns whether text decoded as Windows-1252 looks Western European. Such text has few accented letters in
/// a row, whereas other code pages decode to long non-ASCII runs or to symbols.
fn is_western(text: &str) -> bool {
    let is_usual = |c: char| c.is_alphabetic() || "\u{a0}‘’“”–—…€°§£´".contains(c);
    let mut runs = text.split(|c: char| c.is_ascii());
    runs.all(|run| run.chars().count() <= 3 && run.chars().all(is_usual))
}

pub(super) fn decode(
    bytes: &[u8],
    label: Option<&str>,
    warnings: &mut Vec<String>,
) -> Result<String, ApiError> {
    if [&b"PK\x03\x04"[..], b"\xd0\xcf\x11\xe0", b"\x1f\x8b", b"%PDF"]
        .iter()
        .any(|magic| bytes.starts_with(magic))
    {
        return Err(invalid("the file is a workbook, an archive or a PDF, not CSV").hint(SAVE_AS_HINT));
    }
    let requested_encoding = label.map(|label| {
        let unknown = || {
            invalid(format!(
                "unknown encoding `{:.40}`",
                label.escape_debug().to_string()
            ))
            .hint("use a name such as windows-1250 or shift_jis")
        };
        Encoding::for_label(label.as_bytes()).ok_or_else(unknown)
    });
    // Fall back to Windows-1252, because spreadsheets still save in legacy code pages.
    let (text, is_malformed, is_guess) =
        match (requested_encoding.transpose()?, hearth_text::decode_text(bytes)) {
            (None, Ok(text)) => (text.into(), false, false),
            (requested_encoding, _) => {
                let (text, used_encoding, is_malformed) =
                    requested_encoding.unwrap_or(WINDOWS_1252).decode(bytes);
                (
                    text,
                    is_malformed,
                    requested_encoding.is_none() && used_encoding == WINDOWS_1252,
                )
            }
        };
    // If some lines are valid UTF-8, the file was concatenated from files in different encodings.
    let is_mixed = || {
        bytes
            .split(|byte| *byte == b'\n')
            .any(|line| !line.is_ascii() && str::from_utf8(line).is_ok())
    };
    if is_malformed || text.contains('\0') || is_guess && (!is_western(&text) || is_mixed()) {
        return Err(invalid("the file's encoding is not recognised")
            .hint(format!("{SAVE_AS_HINT}, or name the encoding")));
    }
    if is_guess {
        warnings.push(
            "the file is not UTF-8 and was read as Windows-1252; if names look wrong, name the encoding"
                .to_owned(),
        );
    }
    Ok(text
        .replace("\r\n", "\n")
        .replace('\r', "\n")
        .replace(['\u{feff}', '\u{1a}'], ""))
}
