//! From the bytes of a zone file to its text.

use std::fmt::Write;

use super::{Fault, ZoneFileError};

/// Decodes UTF-8 or UTF-16, with or without a byte order mark. A byte that is not UTF-8 becomes its `\DDD` escape, so that
/// a Latin-1 comment is harmless and a Latin-1 string keeps its bytes, as in BIND.
///
/// # Errors
/// [`ZoneFileError`] for invalid UTF-16 and for files that are not text.
pub fn decode(bytes: &[u8]) -> Result<String, ZoneFileError> {
    let not_text = |what: &str| Err(Fault::new(0, what).locate(None, ""));
    let mut text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return not_text("the file is UTF-32; save it as UTF-8");
        }
        [0x1f, 0x8b, ..] | [b'P', b'K', 3, 4, ..] => {
            return not_text("the file is compressed; unpack it first");
        }
        [0, 0, 0, 2, ..] => {
            return not_text(
                "the file is in BIND's raw format; convert it with `named-compilezone -f raw -F text`",
            );
        }
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        [1..=255, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0, 1..=255, ..] => utf16(bytes, u16::from_be_bytes)?,
        [0xef, 0xbb, 0xbf, rest @ ..] => escape_invalid(rest),
        _ => escape_invalid(bytes),
    };
    // DOS's end-of-file mark.
    text.truncate(text.trim_end_matches('\x1a').len());
    if !text.trim_end().contains('\n') {
        text = text.replace('\r', "\n");
    }
    Ok(text)
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, ZoneFileError> {
    let (pairs, odd) = bytes.as_chunks();
    let invalid =
        |text: &str| Fault::new(text.len(), "invalid UTF-16; save the file as UTF-8").locate(None, text);
    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(pairs.iter().copied().map(unit)) {
        let character = character.map_err(|_| invalid(&text))?;
        text.push(character);
    }
    if odd.is_empty() {
        Ok(text)
    } else {
        Err(invalid(&text))
    }
}

fn escape_invalid(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            let is_escaped = text.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1;
            // Writing to a String cannot fail.
            let _ = write!(text, "{}{byte}", if is_escaped { "" } else { "\\" });
        }
    }
    text
}
