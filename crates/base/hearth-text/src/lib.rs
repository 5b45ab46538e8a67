//! Decodes text files in the encodings that editors and shells produce: UTF-8 with or without a byte order
//! mark, and UTF-16. The module [`mod@format`] formats sizes, durations and lists for output.
//!
//! This crate does not handle files, size limits or line endings, and does not interpret the text.
//!
//! Entry points: [`decode_text`], and [`decode_with`] for formats that allow bytes that are not UTF-8.
//!
//! Invariants: all user-supplied text is decoded here, and no byte is dropped or replaced unless the caller
//! requests it.

pub mod format;

/// The byte order mark as a decoded character.
pub const BOM: char = '\u{feff}';

/// An error decoding bytes as text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// The input uses another character set, or is binary data.
    #[error("line {line} is not valid UTF-8; save the file as UTF-8")]
    NotUtf8 {
        /// The 1-based number of the first invalid line.
        line: usize,
    },
    /// The input is UTF-16, but truncated or mixed with other data.
    #[error("it is damaged UTF-16; save the file as UTF-8")]
    Utf16 {
        /// The 1-based number of the line with the first invalid code unit.
        line: usize,
    },
    /// The input is in a recognised but unsupported format.
    #[error("it is {0}, not plain text; save its content as a UTF-8 text file")]
    Format(&'static str),
}

/// Magic numbers of unsupported formats, with their names for the error message.
const UNSUPPORTED_FORMATS: [(&[u8], &str); 8] = [
    (b"\xff\xfe\0\0", "UTF-32"),
    (b"\0\0\xfe\xff", "UTF-32"),
    (b"\x1f\x8b", "gzip data"),
    (b"\xfd7zXZ\0", "xz data"),
    (b"\x28\xb5\x2f\xfd", "zstd data"),
    (b"BZh9", "bzip2 data"),
    (b"PK\x03\x04", "a zip archive"),
    (b"{\\rtf", "rich text (RTF)"),
];

/// Decodes UTF-8 or UTF-16 text and strips the byte order mark. Fails for any other encoding.
pub fn decode_text(bytes: &[u8]) -> Result<String, EncodingError> {
    decode_with(bytes, |text, _| {
        Err(EncodingError::NotUtf8 {
            line: last_line_number(text),
        })
    })
}

/// Like [`decode_text`], but calls `on_invalid_byte` for each byte that is not valid UTF-8. The callback gets
/// the text decoded so far, which it may append to, and the byte.
///
/// # Errors
/// Fails for invalid UTF-16, for unsupported formats, and if `on_invalid_byte` fails.
pub fn decode_with(
    bytes: &[u8],
    on_invalid_byte: fn(&mut String, u8) -> Result<(), EncodingError>,
) -> Result<String, EncodingError> {
    if let Some((_, format)) = UNSUPPORTED_FORMATS
        .iter()
        .find(|(magic, _)| bytes.starts_with(magic))
    {
        return Err(EncodingError::Format(format));
    }
    // UTF-16 starts with a byte order mark (the first pattern of each arm), or with an ASCII character and
    // its zero byte (the second pattern).
    let mut text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => decode_utf16_text(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => decode_utf16_text(bytes, u16::from_be_bytes)?,
        _ => {
            let mut text = String::with_capacity(bytes.len());
            for chunk in bytes.utf8_chunks() {
                text.push_str(chunk.valid());
                for byte in chunk.invalid() {
                    on_invalid_byte(&mut text, *byte)?;
                }
            }
            text
        }
    };

    // Strip the byte order mark.
    let bom_bytes = text.len() - text.trim_start_matches(BOM).len();
    text.drain(..bom_bytes);
    Ok(text)
}

/// Like [`decode_text`], but replaces bytes that are not valid UTF-8 with U+FFFD. Intended for formats in
/// which such bytes can occur only in comments.
///
/// # Errors
/// Fails for invalid UTF-16 and for unsupported formats.
pub fn decode_lossy(bytes: &[u8]) -> Result<String, EncodingError> {
    decode_with(bytes, |text, _| {
        text.push(char::REPLACEMENT_CHARACTER);
        Ok(())
    })
}

fn last_line_number(text: &str) -> usize {
    1 + text.matches('\n').count()
}

fn decode_utf16_text(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> Result<String, EncodingError> {
    let (pairs, trailing_byte) = bytes.as_chunks();
    let mut text = String::with_capacity(pairs.len());
    let damaged_after = |text: &str| EncodingError::Utf16 {
        line: last_line_number(text),
    };
    for character in char::decode_utf16(pairs.iter().copied().map(to_code_unit)) {
        text.push(character.map_err(|_| damaged_after(&text))?);
    }
    if !trailing_byte.is_empty() {
        return Err(damaged_after(&text));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_unicode_form_gives_the_same_text() {
        let text = "# grüß 🔑\n";
        for input in [text.to_owned(), format!("{BOM}{text}")] {
            let little_endian: Vec<u8> = input.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big_endian: Vec<u8> = input.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [input.as_bytes(), &little_endian, &big_endian] {
                assert_eq!(decode_text(bytes).unwrap(), text);
            }
        }
    }

    #[test]
    fn other_encodings_are_rejected_with_a_specific_error() {
        assert_eq!(
            decode_text(b"a\ngr\xfc\xdf"),
            Err(EncodingError::NotUtf8 { line: 2 })
        );
        assert_eq!(
            decode_text(b"\xff\xfea\0b"),
            Err(EncodingError::Utf16 { line: 1 })
        );
        assert_eq!(
            decode_text(b"\xff\xfe\0\0a\0\0\0"),
            Err(EncodingError::Format("UTF-32"))
        );
        assert_eq!(
            decode_text(b"\xfd7zXZ\0\0"),
            Err(EncodingError::Format("xz data"))
        );
    }
}
