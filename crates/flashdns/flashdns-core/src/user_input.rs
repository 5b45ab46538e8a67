//! Parses names and values as users type them.
//!
//! Input is converted or rejected, so that an IP address, a URL or Unicode text is never stored as a name
//! that no client would query. A character escaped with `\` is always taken literally.
//!
//! A classless reverse zone (RFC 2317) covers less than a /24, and has a name such as
//! `0/26.2.0.192.in-addr.arpa`.

use std::net::IpAddr;

use crate::{
    DnsName, Rtype,
    rdata_format::{self, NameSyntax, Token},
    reverse::{ReverseNetwork, pointer_name},
    text::{self, TextError},
};

const IN_ADDR: &str = ".in-addr.arpa";

/// The root's name in a URL path, where `.` cannot be a segment. `2E` is the dot's code in hexadecimal.
const ROOT_IN_URL: &str = "=2E";

/// Parses an IP address, ignoring trailing dots and the brackets of `[2001:db8::1]`.
pub(crate) fn parse_address(text: &str) -> Option<IpAddr> {
    text.trim_end_matches('.').trim_matches(['[', ']']).parse().ok()
}

/// Whether `text` is a DNS-SD service instance name, whose first label is free UTF-8 text (RFC 6763, 4.1.1).
pub(crate) fn is_service_instance(text: &str) -> bool {
    let mut labels = text.split('.');
    let instance = labels.next().unwrap_or_default();
    !instance.starts_with('_') && labels.any(|label| label == "_tcp" || label == "_udp")
}

/// Converts an internationalized name to its `xn--` form. A name that also has `\` escapes is refused.
pub(crate) fn to_ascii(text: &str) -> Result<String, String> {
    const HINT: &str = "this is not a valid internationalized name; write its `xn--` form, or each byte as `\\` and three digits";
    match idna::domain_to_ascii(text) {
        Ok(ascii) if !text.contains('\\') => Ok(ascii),
        _ => Err(HINT.to_owned()),
    }
}

/// Returns the first unescaped character that suggests a URL, a list or a sentence instead of a name.
fn stray_character(text: &str) -> Option<char> {
    let mut characters = text.chars().peekable();
    let mut previous = '.';
    while let Some(character) = characters.next() {
        match character {
            '\\' => {
                // Skip the escaped character.
                characters.next();
            }
            // A slash between digits belongs to the name of a classless reverse zone.
            '/' if previous.is_ascii_digit() && characters.peek().is_some_and(char::is_ascii_digit) => {}
            _ if character <= ' ' || "/:@,;?\"'<>[]{}".contains(character) => return Some(character),
            _ => {}
        }
        previous = character;
    }
    None
}

/// Parses a fully qualified name. An internationalized name is converted to its `xn--` form.
///
/// # Errors
/// A message that says what is wrong and what to write instead.
pub fn parse_name(text: &str) -> Result<DnsName, String> {
    if text.contains("://") {
        return Err("it is a URL; write only the host name".to_owned());
    }
    if parse_address(text).is_some() {
        return Err("it is an IP address; write a name, and give that name an A or AAAA record".to_owned());
    }
    // The instance label of a DNS-SD name is free text, so only the rest is converted and checked.
    let instance_len = match text.find('.') {
        Some(dot) if is_service_instance(text) => dot + 1,
        _ => 0,
    };
    let (instance, rest) = text.split_at(instance_len);
    if rest.contains(['“', '”', '‘', '’', '„', '–', '—']) {
        return Err("it has a typographic quote or dash; type the name again".to_owned());
    }
    let rest = if rest.is_ascii() {
        rest.to_owned()
    } else {
        to_ascii(rest)?
    };
    match stray_character(&rest) {
        Some('@') => Err(
            "it contains `@`; write the zone's name in full, and a mailbox as `hostmaster.example.com`"
                .to_owned(),
        ),
        Some(stray) => Err(format!(
            "it contains {stray:?}; remove that, or write it as `\\{:03}`",
            u32::from(stray)
        )),
        None => format!("{instance}{rest}")
            .parse::<DnsName>()
            .map_err(|error| error.to_string()),
    }
}

/// Parses a zone name. A network means its reverse zone, and `=2E` means the root.
///
/// # Errors
/// As for [`parse_name`], and for a network that has no reverse zone of its own.
pub fn parse_zone(text: &str) -> Result<DnsName, String> {
    if text == ROOT_IN_URL {
        return Ok(DnsName::root());
    }
    if text.starts_with("*.") {
        return Err("a zone cannot be a wildcard; leave out `*.`, and add a record named `*`".to_owned());
    }
    // Near misses such as `198.51.100.0` and `10/8` count as networks too, so that they get an error instead
    // of becoming zone names.
    let (address, prefix_len) = text.trim_end_matches('.').split_once('/').unwrap_or((text, ""));
    let is_numeric =
        |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let looks_like_network =
        parse_address(address).is_some() || (is_numeric(address) && is_numeric(prefix_len));
    if !looks_like_network {
        return parse_name(text);
    }
    let network = text
        .trim_end_matches('.')
        .parse::<ReverseNetwork>()
        .map_err(|error| error.to_string())?;
    network.zone().map_err(|error| error.to_string())
}

/// Parses the fully qualified owner of a record. In a reverse zone, an IP address means the name of its PTR
/// record.
///
/// # Errors
/// As for [`parse_name`].
pub fn parse_owner(text: &str, apex: &DnsName) -> Result<DnsName, String> {
    let address = match parse_address(text) {
        Some(address) if apex.is_reverse() => address,
        _ => return parse_name(text),
    };
    let pointer = pointer_name(address).map_err(|error| error.to_string())?;
    // A classless zone hangs below the /24 that it is part of, and so adds a label to the usual PTR name:
    // 192.0.2.5 is `5.0/26.2.0.192.in-addr.arpa`.
    let is_in_same_24 = pointer.parent() == apex.parent();
    if let IpAddr::V4(v4) = address
        && is_in_same_24
        && is_classless(apex)
    {
        let last_octet = v4.octets()[3];
        return apex
            .child(&last_octet.to_string())
            .map_err(|error| error.to_string());
    }
    Ok(pointer)
}

/// Whether the first label of a reverse zone is not a number, as in `0/26.2.0.192.in-addr.arpa` (RFC 2317).
fn is_classless(apex: &DnsName) -> bool {
    apex.labels()
        .next()
        .is_some_and(|label| !label.iter().all(u8::is_ascii_digit))
}

/// Validates the owner of a new record, to which a client may have appended the zone's name.
///
/// # Errors
/// As for [`parse_owner`], and for an IP address followed by the name of a reverse zone.
pub fn check_owner(text: &str, apex: &DnsName) -> Result<(), String> {
    let owner = parse_owner(text, apex)?.to_string();
    let zone = apex.to_string();
    // The mistake to catch is `192.0.2.5.2.0.192.in-addr.arpa`: an address with the zone's name appended.
    // Outside IPv4 reverse zones, or with escapes, such a name can be intended.
    if !zone.contains(IN_ADDR) || text.contains('\\') {
        return Ok(());
    }
    let Some(address) = owner.strip_suffix(&zone).and_then(parse_address) else {
        return Ok(());
    };
    let intended = parse_owner(&address.to_string(), apex)?;
    Err(format!(
        "the record of the address {address} is named `{intended}`"
    ))
}

/// Parses one record's RDATA, applying the rules of [`parse_name`] to the names in it.
pub fn parse_record_data(rtype: Rtype, data: &str) -> Result<Box<[u8]>, TextError> {
    let name_to_wire = |token: &Token<'_>| Ok(parse_name(token.raw)?.wire().to_vec());
    text::parse_with(rtype, data, NameSyntax::Custom(&name_to_wire))
}

/// Parses a TTL in seconds, or with units as in a zone file. The error is a syntax hint.
pub fn parse_ttl(text: &str) -> Result<u32, &'static str> {
    rdata_format::parse_duration(text.trim_start_matches('+'))
        .ok_or("use seconds, or a duration such as 5m, 1h30m or 2d")
}

/// Unescapes the slash of a classless reverse zone in a formatted name, or in RDATA that ends with such a
/// name. Formatting writes `/` as `\047`. Text with quotes is left alone, because it is a string.
#[must_use]
pub fn unescape_classless(formatted: &str) -> String {
    if formatted.trim_end_matches('.').ends_with(IN_ADDR) && !formatted.contains('"') {
        return formatted.replace("\\047", "/");
    }
    formatted.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name_or_error(result: Result<DnsName, String>) -> String {
        result.map_or_else(|error| error, |name| unescape_classless(&name.to_string()))
    }

    #[test]
    fn zones_are_converted_or_refused() {
        // The expectation is the parsed name, or the start of the error message.
        for (text, expected) in [
            ("Bücher.example", "xn--bcher-kva.example."),
            ("198.51.100.0/24", "100.51.198.in-addr.arpa."),
            ("2001:db8::/32", "8.b.d.0.1.0.0.2.ip6.arpa."),
            ("0/26.2.0.192.in-addr.arpa", "0/26.2.0.192.in-addr.arpa."),
            ("198.51.100.0\\04724", "198.51.100.0\\04724."),
            ("=2E", "."),
            ("198.51.100.0/26", "`198.51.100.0/26` has no reverse zone"),
            ("198.51.100.0", "`198.51.100.0` is not a network"),
            ("10/8", "`10/8` is not a network"),
            ("https://example.com", "it is a URL"),
            ("example.com/", "it contains '/'"),
            ("example.com\u{a0}", "it contains ' '"),
            ("a.example,b.example", "it contains ','"),
            ("*.example.com", "a zone cannot be a wildcard"),
        ] {
            assert!(
                name_or_error(parse_zone(text)).starts_with(expected),
                "{text}: {:?}",
                parse_zone(text)
            );
        }
    }

    #[test]
    fn an_address_names_its_pointer_record() {
        for (apex, expected) in [
            ("192.0.0.0/16", "5.2.0.192.in-addr.arpa."),
            ("0/26.2.0.192.in-addr.arpa", "5.0/26.2.0.192.in-addr.arpa."),
        ] {
            let apex = parse_zone(apex).unwrap();
            assert_eq!(name_or_error(parse_owner("192.0.2.5", &apex)), expected);
            assert!(check_owner(&unescape_classless(&format!("192.0.2.5.{apex}")), &apex).is_err());
        }
        // Blocklists use names that look like addresses, and so do four nibbles of an IPv6 reverse name.
        for apex in ["list.example", "8.b.d.0.1.0.0.2.ip6.arpa"] {
            check_owner(&format!("2.0.0.1.{apex}"), &parse_zone(apex).unwrap()).unwrap();
        }
    }

    #[test]
    fn names_in_data_are_converted_or_refused() {
        // The expectation is the formatted RDATA, or a part of the error message, which starts with "it ".
        for (rtype, data, expected) in [
            ("CNAME", "_a.bücher.example.", "_a.xn--bcher-kva.example."),
            (
                "HTTPS",
                "1 bücher.example tls-supported-groups=29,23",
                r#"1 xn--bcher-kva.example. key9="\000\029\000\023""#,
            ),
            (
                "PTR",
                "Büro._ipp._tcp.example",
                "b\\195\\188ro._ipp._tcp.example.",
            ),
            ("MX", "0 .", "0 ."),
            ("WKS", "192.0.2.1 tcp rje login", "192.0.2.1 6 5 513"),
            ("CNAME", "https://host/x", "it is a URL"),
            ("CNAME", "host.example:8080", "it contains ':'"),
            ("MX", "10 192.0.2.25", "it is an IP address"),
            ("SRV", "0 0 53 2001:db8::1", "it is an IP address"),
            ("SOA", "ns.example root@example.com 1 2 3 4 5", "it contains `@`"),
        ] {
            let rtype = text::parse_type(rtype).unwrap();
            match parse_record_data(rtype, data) {
                Ok(wire) => assert_eq!(text::format_rdata(rtype, &wire), expected),
                Err(error) => assert!(
                    expected.starts_with("it ") && error.to_string().contains(expected),
                    "{error}"
                ),
            }
        }
    }
}
