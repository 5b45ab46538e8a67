//! Parses and formats DNS names and IDs as PowerDNS does.

use flashdns_core::DnsName;
use hearth_service::error::ApiError;

use crate::api::app::invalid;

/// PowerDNS does not escape the slash of classless reverse zones (RFC 2317).
pub(super) fn unescape_slashes(text: &str) -> String {
    text.replace("\\047", "/")
}

pub(super) fn format_name(name: &DnsName) -> String {
    unescape_slashes(&name.to_string())
}

/// Encodes a zone or key name as the ID used in URLs, in which `=XX` escapes a byte.
pub fn to_id(reference: &str) -> String {
    let escape = |byte: u8| match byte {
        b'.' | b'-' => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("={byte:02X}"),
    };
    unescape_slashes(reference).bytes().map(escape).collect()
}

/// Decodes an ID produced by [`to_id`].
pub fn from_id(id: &str) -> String {
    let mut parts = id.split('=');
    let mut reference = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        if let Some((hex, rest)) = part.split_at_checked(2)
            && let Ok(byte) = u8::from_str_radix(hex, 16)
        {
            reference.push(char::from(byte));
            reference.push_str(rest);
        } else {
            // This `=` does not start an escape.
            reference.push('=');
            reference.push_str(part);
        }
    }
    reference
}

/// Parses any name, with or without its trailing dot.
pub(super) fn parse(text: &str) -> Result<DnsName, ApiError> {
    text.parse()
        .map_err(|error| invalid(format!("invalid name `{text:.300}`: {error}")))
}

/// Parses a name by PowerDNS's rules: it needs the trailing dot, and may contain only host name characters,
/// `_`, `/` and `*`.
pub(super) fn parse_canonical(text: &str) -> Result<DnsName, ApiError> {
    let name = parse(text)?;
    if !text.ends_with('.') {
        return Err(invalid(format!("DNS Name '{text}' is not canonical")).hint("add the trailing dot"));
    }
    let formatted = format_name(&name);
    let without_wildcard = formatted.strip_prefix("*.").unwrap_or(&formatted);
    // Formatting escapes each unsupported character with a backslash.
    if without_wildcard.contains(['\\', '*']) {
        return Err(
            invalid(format!("Name '{text}' contains unsupported characters")).hint(
                "write an internationalized name in its `xn--` form; for other names use `hearth dns record`",
            ),
        );
    }
    Ok(name)
}
