//! Configuration files as text, and the values that all of their formats have.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::bytes::read_at;

/// OVF descriptors hold licence texts, but no data.
const MAX_BYTES: u64 = 4 << 20;

/// `None` if the file is too large for a configuration. What is neither UTF-8 nor UTF-16 is read as Latin-1.
pub(crate) fn read(path: &Path) -> io::Result<Option<String>> {
    let file = File::open(path)?;
    (file.metadata()?.len() <= MAX_BYTES)
        .then(|| Ok(decode(&read_at(&file, 0, MAX_BYTES)?)))
        .transpose()
}

pub(crate) fn decode(bytes: &[u8]) -> String {
    let text = plasmavmc_core::decode_text(bytes)
        .unwrap_or_else(|_| bytes.iter().copied().map(char::from).collect());
    text.trim_end_matches(['\0', '\x1a'])
        .replace("\r\n", "\n")
        .replace('\r', "\n")
}

/// The lines with their numbers, without blank ones and comments.
pub(crate) fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..)
        .zip(text.lines().map(str::trim))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

pub(super) fn count(text: &str, what: &str) -> Result<u32, String> {
    text.trim()
        .parse()
        .ok()
        .filter(|count| *count > 0)
        .ok_or_else(|| format!("`{text}` is not {what}"))
}

pub(super) fn boolean(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => Ok(true),
        "0" | "false" | "no" | "off" => Ok(false),
        _ => Err(format!("`{text}` is neither true nor false")),
    }
}

pub(super) fn hex_bytes<const N: usize>(text: &str, what: &str) -> Result<[u8; N], String> {
    let bytes = hex::decode(text.trim().replace([' ', '-', ':', '{', '}'], "")).ok();
    bytes
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or_else(|| format!("`{text}` is not {what}"))
}

pub(super) fn uuid(text: &str) -> Result<String, String> {
    let bytes: [u8; 16] = hex_bytes(text, "a UUID")?;
    Ok([0..4, 4..6, 6..8, 8..10, 10..16]
        .map(|part| hex::encode(&bytes[part]))
        .join("-"))
}

/// The kind and the number of a device such as `scsi1`.
pub(super) fn numbered(key: &str) -> Option<(&str, u32)> {
    let (kind, number) = key.split_at(key.find(|c: char| c.is_ascii_digit())?);
    Some((kind, number.parse().ok()?))
}
