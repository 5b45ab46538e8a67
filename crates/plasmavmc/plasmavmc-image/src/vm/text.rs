//! Text decoding and value parsers shared by all configuration formats.

use std::fs::File;
use std::io;
use std::path::Path;
use std::str::FromStr;

use plasmavmc_core::pci::Chipset;

use crate::bytes::read_at;

/// Maximum size of a configuration file. An OVF descriptor can contain licence texts, but never disk data.
const MAX_CONFIG_BYTES: u64 = 4 << 20;

/// Reads a configuration file as text, or returns `None` if it is too large to be one.
pub(crate) fn read(path: &Path) -> io::Result<Option<String>> {
    let file = File::open(path)?;
    if file.metadata()?.len() > MAX_CONFIG_BYTES {
        return Ok(None);
    }
    let bytes = read_at(&file, 0, MAX_CONFIG_BYTES)?;
    Ok(Some(decode(&bytes)))
}

/// Decodes UTF-8 or UTF-16, falling back to Latin-1. Strips trailing NUL and Ctrl-Z characters, and
/// normalises line endings.
pub(crate) fn decode(bytes: &[u8]) -> String {
    let text = plasmavmc_core::decode_text(bytes)
        .unwrap_or_else(|_| bytes.iter().copied().map(char::from).collect());
    text.trim_end_matches(['\0', '\x1a'])
        .replace("\r\n", "\n")
        .replace('\r', "\n")
}

/// Returns the trimmed lines with their line numbers, skipping blank lines and comments.
pub(crate) fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..)
        .zip(text.lines().map(str::trim))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Parses a positive integer. The second argument describes the expected value in the error message.
pub(super) fn parse_count(text: &str, expected: &str) -> Result<u32, String> {
    text.trim()
        .parse()
        .ok()
        .filter(|count| *count > 0)
        .ok_or_else(|| format!("`{text}` is not {expected}"))
}

/// Parses a number that may be 0. The second argument describes the expected value in the error message.
pub(super) fn parse_number<T: FromStr>(text: &str, expected: &str) -> Result<T, String> {
    text.trim()
        .parse()
        .map_err(|_| format!("`{text:.40}` is not {expected}"))
}

/// Parses a limit, which is `None` if it is absent or 0.
pub(super) fn parse_limit<T: FromStr + Default + PartialEq>(text: Option<&str>) -> Result<Option<T>, String> {
    let limit = text.map(|text| parse_number(text, "a limit")).transpose()?;
    Ok(limit.filter(|limit| *limit != T::default()))
}

pub(super) fn parse_bool(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => Ok(true),
        "0" | "false" | "no" | "off" => Ok(false),
        _ => Err(format!("`{text}` is neither true nor false")),
    }
}

/// Returns the chipset of one of QEMU's machine types, such as `pc`, `pc-1.0`, `pc-i440fx-8.1` or `q35`.
pub(super) fn parse_chipset(machine_type: &str) -> Result<Chipset, String> {
    // Proxmox appends its own revision, as in `q35+pve1`.
    let name = machine_type.split('+').next().unwrap_or_default();
    let has_version = name
        .strip_prefix("pc-")
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    if ["q35", "ubuntu-q35"].contains(&name) || name.starts_with("pc-q35-") {
        Ok(Chipset::Q35)
    } else if ["pc", "ubuntu"].contains(&name)
        || name.starts_with("pc-i440fx-")
        || name.starts_with("rhel")
        || has_version
    {
        Ok(Chipset::I440fx)
    } else {
        Err(format!(
            "the machine type `{machine_type:.40}` is neither i440fx nor q35"
        ))
    }
}

pub(super) fn parse_hex_bytes<const N: usize>(text: &str, expected: &str) -> Result<[u8; N], String> {
    let bytes = hex::decode(text.trim().replace([' ', '-', ':', '{', '}'], "")).ok();
    bytes
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or_else(|| format!("`{text}` is not {expected}"))
}

/// Parses a UUID and returns it in lower-case, hyphenated form.
pub(super) fn normalize_uuid(text: &str) -> Result<String, String> {
    let bytes: [u8; 16] = parse_hex_bytes(text, "a UUID")?;
    Ok([0..4, 4..6, 6..8, 8..10, 10..16]
        .map(|part| hex::encode(&bytes[part]))
        .join("-"))
}

/// Splits a device key such as `scsi1` into its kind and number.
pub(super) fn split_device_key(key: &str) -> Option<(&str, u32)> {
    let (kind, number) = key.split_at(key.find(|c: char| c.is_ascii_digit())?);
    Some((kind, number.parse().ok()?))
}
