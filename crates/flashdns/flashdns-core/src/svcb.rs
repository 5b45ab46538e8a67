//! The parameters of SVCB and HTTPS records (RFC 9460): `alpn=h2,h3 port=8443 key667="text"`.
//!
//! A list value is unescaped twice: as a zone file string, and then for its commas (RFC 9460, appendix A.1).
//! In wire format the keys are unique and ascending; the text may have them in any order.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::rdata_format::{Token, decode_base64, encode_base64, quoted};

/// Key names, indexed by key number (RFC 9460, 14.3.2; RFC 9461; RFC 9540).
const KEYS: [&str; 9] = [
    "mandatory",
    "alpn",
    "no-default-alpn",
    "port",
    "ipv4hint",
    "ech",
    "ipv6hint",
    "dohpath",
    "ohttp",
];
const MANDATORY: u16 = 0;
const ALPN: u16 = 1;
const NO_DEFAULT_ALPN: u16 = 2;
const PORT: u16 = 3;
const V4_HINT: u16 = 4;
const ECH: u16 = 5;
const V6_HINT: u16 = 6;
const OHTTP: u16 = 8;
/// This key is not in `KEYS`: it is parsed by name, but formatted as `key9`, which every server accepts.
const TLS_GROUPS: u16 = 9;
const TLS_GROUPS_NAME: &str = "tls-supported-groups";
/// Reserved as an invalid key (RFC 9460, 14.3.2).
const INVALID_KEY: u16 = u16::MAX;

/// One parsed parameter, with its value in wire format.
struct Param {
    key: u16,
    value: Vec<u8>,
    token_index: usize,
}

/// A syntax error in the parameters.
pub(crate) struct ParamError {
    /// The index of the offending token.
    pub(crate) token_index: usize,
    pub(crate) reason: String,
}

/// Parses the parameters into wire format.
pub(crate) fn parse(tokens: &[Token<'_>]) -> Result<Vec<u8>, ParamError> {
    let mut params: Vec<Param> = Vec::with_capacity(tokens.len());
    for (token_index, token) in tokens.iter().enumerate() {
        let error = |reason: &str| ParamError {
            token_index,
            reason: format!("`{:.40}`: {reason}", token.raw),
        };
        let (name, text) = split_param(&token.bytes);
        let key = std::str::from_utf8(name)
            .ok()
            .and_then(parse_key)
            .ok_or_else(|| error("invalid key; write one such as `alpn` or `key667`"))?;
        // Only the name selects the list syntax. Written as `key9`, the same key has an opaque value.
        let value = if name == TLS_GROUPS_NAME.as_bytes() {
            parse_tls_groups(text)
        } else {
            parse_value(key, text)
        };
        let value = value.ok_or_else(|| error(hint(key)))?;
        if value.len() > usize::from(u16::MAX) {
            return Err(error("a value has at most 65535 bytes"));
        }
        params.push(Param {
            key,
            value,
            token_index,
        });
    }
    params.sort_by_key(|param| param.key);
    check_keys(&params)?;

    let mut wire = Vec::new();
    for Param { key, value, .. } in params {
        wire.extend(key.to_be_bytes());
        wire.extend(u16::try_from(value.len()).unwrap_or(u16::MAX).to_be_bytes());
        wire.extend(value);
    }
    Ok(wire)
}

/// Splits `key=value` at the first `=`. The value is `None` if there is no `=`.
fn split_param(param: &[u8]) -> (&[u8], Option<&[u8]>) {
    match param.iter().position(|byte| *byte == b'=') {
        Some(equals) => (param.get(..equals).unwrap_or(&[]), param.get(equals + 1..)),
        None => (param, None),
    }
}

/// Checks that no key is repeated and that no required key is missing. `params` must be sorted by key.
fn check_keys(params: &[Param]) -> Result<(), ParamError> {
    let error_at = |param: &Param, reason: &str| ParamError {
        token_index: param.token_index,
        reason: reason.to_owned(),
    };
    for [previous, param] in params.array_windows() {
        if previous.key == param.key {
            let reason = format!("`{}` appears twice", format_key(param.key));
            return Err(error_at(param, &reason));
        }
    }
    let has_key = |key| params.iter().any(|param| param.key == key);
    for param in params {
        if param.key == MANDATORY && !mandatory_keys(&param.value).all(has_key) {
            return Err(error_at(param, "a mandatory key is missing (RFC 9460, 8)"));
        }
        if param.key == NO_DEFAULT_ALPN && !has_key(ALPN) {
            return Err(error_at(
                param,
                "`no-default-alpn` needs `alpn` beside it (RFC 9460, 7.1.1)",
            ));
        }
    }
    Ok(())
}

fn parse_key(name: &str) -> Option<u16> {
    if let Some(index) = KEYS.iter().position(|key_name| *key_name == name) {
        return u16::try_from(index).ok();
    }
    if name == TLS_GROUPS_NAME {
        return Some(TLS_GROUPS);
    }
    let digits = name.strip_prefix("key")?;
    let has_leading_zero = digits != "0" && digits.starts_with('0');
    if has_leading_zero || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok().filter(|key| *key != INVALID_KEY)
}

/// Parses a comma-separated list of 16-bit group numbers.
fn parse_tls_groups(text: Option<&[u8]>) -> Option<Vec<u8>> {
    let mut wire = Vec::new();
    for group in text?.split(|byte| *byte == b',') {
        wire.extend(parse_u16(group)?.to_be_bytes());
    }
    Some(wire)
}

fn parse_u16(text: &[u8]) -> Option<u16> {
    // `str::parse` accepts a leading `+`, but the presentation format does not.
    if !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Replaces `ohttp` with `key8` in formatted RDATA, because BIND 9.18 does not know that name.
pub(crate) fn portable(data: &str) -> String {
    let tokens = crate::text::tokenize(data).unwrap_or_default();
    let mut words = Vec::new();
    for token in &tokens {
        let may_name_ohttp = token.raw == "ohttp" || token.raw.starts_with("mandatory=");
        if may_name_ohttp {
            words.push(token.raw.replace("ohttp", "key8"));
        } else {
            words.push(token.raw.to_owned());
        }
    }
    words.join(" ")
}

fn format_key(key: u16) -> String {
    KEYS.get(usize::from(key))
        .map_or_else(|| format!("key{key}"), |name| (*name).to_owned())
}

fn hint(key: u16) -> &'static str {
    match key {
        MANDATORY => "write other keys with commas between them, each once, such as `mandatory=alpn,port`",
        ALPN => "write protocols with commas between them, such as `alpn=h2,h3`",
        NO_DEFAULT_ALPN | OHTTP => "this key has no value",
        PORT => "write a port, such as `port=8443`",
        V4_HINT => "write IPv4 addresses with commas between them",
        ECH => "write the configuration in base64",
        V6_HINT => "write IPv6 addresses with commas between them",
        _ => "write `key=value`",
    }
}

/// Parses the value of `key` into wire format. `text` is `None` if the key has no `=` after it. Returns
/// `None` if the value is invalid.
fn parse_value(key: u16, text: Option<&[u8]>) -> Option<Vec<u8>> {
    if matches!(key, NO_DEFAULT_ALPN | OHTTP) {
        // These keys are flags and must not have a value.
        let has_value = text.is_some_and(|text| !text.is_empty());
        return if has_value { None } else { Some(Vec::new()) };
    }
    let is_known_key = usize::from(key) < KEYS.len();
    let Some(text) = text else {
        // The other known keys need a value. An unknown key may omit its value, which is then empty.
        return if is_known_key { None } else { Some(Vec::new()) };
    };
    let as_str = || std::str::from_utf8(text).ok();
    let mut wire = Vec::new();
    match key {
        MANDATORY => wire = parse_mandatory(as_str()?)?,
        ALPN => {
            for item in split_list(text)? {
                if item.is_empty() {
                    return None;
                }
                let length = u8::try_from(item.len()).ok()?;
                wire.push(length);
                wire.extend(item);
            }
        }
        PORT => wire.extend(parse_u16(text)?.to_be_bytes()),
        V4_HINT => {
            for item in as_str()?.split(',') {
                wire.extend(item.parse::<Ipv4Addr>().ok()?.octets());
            }
        }
        V6_HINT => {
            for item in as_str()?.split(',') {
                wire.extend(item.parse::<Ipv6Addr>().ok()?.octets());
            }
        }
        ECH => wire = decode_base64(text).filter(|bytes| !bytes.is_empty())?,
        _ => wire = text.to_vec(),
    }
    Some(wire)
}

/// Parses the key names that `mandatory` lists into ascending 16-bit keys.
fn parse_mandatory(text: &str) -> Option<Vec<u8>> {
    let mut keys = Vec::new();
    for name in text.split(',') {
        keys.push(parse_key(name)?);
    }
    keys.sort_unstable();
    let has_duplicates = keys.array_windows().any(|[a, b]| a == b);
    let lists_itself = keys.contains(&MANDATORY);
    if has_duplicates || lists_itself {
        return None;
    }
    Some(keys.into_iter().flat_map(u16::to_be_bytes).collect())
}

/// Splits a list at commas. `\` escapes the next character.
fn split_list(text: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut items = vec![Vec::new()];
    let mut bytes = text.iter();
    while let Some(&byte) = bytes.next() {
        match byte {
            b',' => items.push(Vec::new()),
            b'\\' => items.last_mut()?.push(*bytes.next()?),
            other => items.last_mut()?.push(other),
        }
    }
    Some(items)
}

/// Decodes the wire value of `mandatory`, which is a list of 16-bit keys.
fn mandatory_keys(value: &[u8]) -> impl Iterator<Item = u16> {
    value
        .chunks_exact(2)
        .filter_map(|pair| Some(u16::from_be_bytes(pair.try_into().ok()?)))
}

/// Formats the parameters. Returns `None` if no text would parse back to the same bytes.
pub(crate) fn format_params(mut wire: &[u8]) -> Option<Vec<String>> {
    let mut params = Vec::new();
    let mut previous_key: Option<u16> = None;
    while !wire.is_empty() {
        let (head, rest) = wire.split_first_chunk::<4>()?;
        let key = u16::from_be_bytes([head[0], head[1]]);
        let length = usize::from(u16::from_be_bytes([head[2], head[3]]));
        let (value, tail) = rest.split_at_checked(length)?;
        if previous_key.is_some_and(|previous_key| previous_key >= key) || key == INVALID_KEY {
            return None;
        }
        previous_key = Some(key);
        params.push(format_param(key, value)?);
        wire = tail;
    }
    Some(params)
}

fn format_param(key: u16, value: &[u8]) -> Option<String> {
    let name = format_key(key);
    let text = match key {
        NO_DEFAULT_ALPN | OHTTP if value.is_empty() => return Some(name),
        NO_DEFAULT_ALPN | OHTTP => return None,
        MANDATORY => {
            let keys: Vec<u16> = mandatory_keys(value).collect();
            let is_ascending = keys.array_windows().all(|[a, b]| a < b);
            let has_valid_length = !keys.is_empty() && keys.len() * 2 == value.len();
            if !is_ascending || !has_valid_length || keys.first() == Some(&MANDATORY) {
                return None;
            }
            keys.into_iter().map(format_key).collect::<Vec<_>>().join(",")
        }
        ALPN => format_alpn(value)?,
        PORT => u16::from_be_bytes(value.try_into().ok()?).to_string(),
        V4_HINT => format_addresses(value, |bytes: [u8; 4]| Ipv4Addr::from(bytes).to_string())?,
        V6_HINT => format_addresses(value, |bytes: [u8; 16]| Ipv6Addr::from(bytes).to_string())?,
        ECH if value.is_empty() => return None,
        ECH => encode_base64(value),
        _ => quoted(value),
    };
    Some(format!("{name}={text}"))
}

/// Joins length-prefixed protocol IDs into the list that [`split_list`] reads. Returns `None` if the list or
/// an ID is empty, or an ID is truncated.
fn format_alpn(value: &[u8]) -> Option<String> {
    let mut joined = Vec::new();
    let mut rest = value;
    while let Some((&length, tail)) = rest.split_first() {
        let (item, tail) = tail.split_at_checked(length.into())?;
        if item.is_empty() {
            return None;
        }
        if !joined.is_empty() {
            joined.push(b',');
        }
        for &byte in item {
            if matches!(byte, b',' | b'\\') {
                joined.push(b'\\');
            }
            joined.push(byte);
        }
        rest = tail;
    }
    if joined.is_empty() {
        return None;
    }
    Some(quoted(&joined))
}

fn format_addresses<const N: usize>(
    value: &[u8],
    format_address: impl Fn([u8; N]) -> String,
) -> Option<String> {
    if value.is_empty() || !value.len().is_multiple_of(N) {
        return None;
    }
    let mut formatted = Vec::new();
    for bytes in value.chunks_exact(N) {
        let octets: [u8; N] = bytes.try_into().ok()?;
        formatted.push(format_address(octets));
    }
    Some(formatted.join(","))
}
