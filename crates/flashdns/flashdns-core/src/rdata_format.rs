//! Converts RDATA between presentation and wire format. One table of fields per record type drives both
//! directions.
//!
//! Types that are not in the table support only the generic format of RFC 3597. LOC, the parameters of SVCB
//! and HTTPS, and the [`special`] fields of rarer types have their own modules.

mod special;

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::{
    loc,
    name::{self, DnsName},
    rr::{RrSet, Rtype},
    svcb, text,
};
use special::Special;

/// One word or quoted string.
#[derive(Clone, Debug)]
pub(crate) struct Token<'t> {
    /// The source text, without the quotes.
    pub(crate) raw: &'t str,
    /// The bytes with escape sequences decoded.
    pub(crate) bytes: Vec<u8>,
    /// Byte offset of the token in the input.
    pub(crate) offset: usize,
    /// Whether the token is a key with a quoted value, which only SVCB allows: `alpn="h2,h3"`.
    pub(crate) is_pair: bool,
    pub(crate) is_quoted: bool,
}

/// How domain names in RDATA are parsed.
#[derive(Clone, Copy)]
pub(crate) enum NameSyntax<'o> {
    /// Names are absolute, with or without a trailing dot, and are converted to lower case.
    Absolute,
    /// Names without a trailing dot are relative to this origin. Case is preserved.
    RelativeTo(&'o DnsName),
    /// The given function converts each name to wire format.
    Custom(&'o dyn Fn(&Token<'_>) -> Result<Vec<u8>, String>),
}

impl NameSyntax<'_> {
    fn read(self, token: &Token<'_>) -> Result<Vec<u8>, String> {
        let wire = match self {
            Self::Absolute => token.raw.parse().map(|name: DnsName| name.wire().to_vec()),
            Self::RelativeTo(origin) if token.raw == "@" => Ok(origin.wire().to_vec()),
            Self::RelativeTo(origin) => name::parse_to_wire(token.raw, origin.wire()),
            Self::Custom(read) => return read(token),
        };
        wire.map_err(|error| error.to_string())
    }
}

/// A syntax error in RDATA text.
#[derive(Debug)]
pub(crate) struct RdataSyntaxError {
    /// Index of the offending token, or `None` if the input ends too early.
    pub(crate) token: Option<usize>,
    pub(crate) reason: String,
}

/// The syntax of one RDATA field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Name,
    U8,
    U16,
    U32,
    /// A duration in seconds, or with units as in `1h30m`.
    Period,
    V4,
    V6,
    /// A string of at most 255 bytes.
    Text,
    /// A non-empty alphanumeric string with a length prefix (RFC 8659, 4.1).
    Tag,
    /// One or more strings. A string longer than 255 bytes is split, as in PowerDNS.
    Texts,
    /// One string without a length prefix, up to the end of the RDATA.
    Rest,
    /// Hexadecimal digits up to the end of the input. Spaces are allowed.
    Hex,
    /// Base64 up to the end of the input. Spaces are allowed.
    Base64,
    /// Zero or more SVCB parameters up to the end of the input.
    Params,
    /// A field with its own parser, which consumes as many tokens as it needs.
    Other(Special),
}

use Field::{Base64, Hex, Name, Other, Params, Period, Rest, Tag, Text, Texts, U8, U16, U32, V4, V6};

const ALGORITHM: Field = Other(Special::Algorithm);

/// Returns the RDATA fields of a type, and a syntax hint for error messages.
fn field_layout(rtype: Rtype) -> Option<(&'static [Field], &'static str)> {
    const KEY: &[Field] = &[U16, U8, ALGORITHM, Base64];
    const DIGEST: &[Field] = &[U16, ALGORITHM, Other(Special::DigestType), Hex];
    Some(match rtype.0 {
        // A
        1 => (&[V4], "write one IPv4 address such as 192.0.2.1"),
        // AAAA
        28 => (&[V6], "write one IPv6 address such as 2001:db8::1"),
        // NS, MD, MF, CNAME, MB, MG, MR, PTR, NSAP-PTR, DNAME, ALIAS
        2..=5 | 7..=9 | 12 | 23 | 39 | 65_401 => (&[Name], "write one domain name"),
        // SOA
        6 => (
            &[Name, Name, U32, Period, Period, Period, Period],
            "write primary server, mailbox, serial, refresh, retry, expire and minimum",
        ),
        // HINFO
        13 => (&[Text, Text], "write processor and system, each in double quotes"),
        // MX, AFSDB, RT, KX, LP
        15 | 18 | 21 | 36 | 107 => (
            &[U16, Name],
            "write a preference and a domain name, such as `10 mail.example.`",
        ),
        // TXT, NINFO, SPF, AVC, RESINFO, WALLET, CLA, IPN
        16 | 56 | 99 | 258 | 261..=264 => (&[Texts], "write one or more strings in double quotes"),
        // RP
        17 => (&[Name, Name], "write mailbox and the name of a text"),
        // SRV
        33 => (
            &[U16, U16, U16, Name],
            "write priority, weight, port and domain name, such as `0 5 443 web.example.`",
        ),
        // NAPTR
        35 => (
            &[U16, U16, Text, Text, Text, Name],
            "write order, preference, flags, service, expression and replacement",
        ),
        // DS, CDS, TA, DLV
        43 | 59 | 32_768 | 32_769 => (DIGEST, "write key tag, algorithm, digest type and digest"),
        // SSHFP
        44 => (&[U8, U8, Hex], "write algorithm, type and fingerprint"),
        // DNSKEY, RKEY, CDNSKEY
        48 | 57 | 60 => (KEY, "write flags, protocol, algorithm and key"),
        // TLSA, SMIMEA
        52 | 53 => (
            &[U8, U8, U8, Hex],
            "write usage, selector, matching type and data",
        ),
        // OPENPGPKEY
        61 => (&[Base64], "write the key in base64"),
        // SVCB, HTTPS
        64 | 65 => (
            &[U16, Name, Params],
            "write priority, target and parameters, such as `1 . alpn=h2,h3`",
        ),
        // URI
        256 => (
            &[U16, U16, Rest],
            "write priority, weight and a target in double quotes",
        ),
        // CAA
        257 => (
            &[U8, Tag, Rest],
            "write flags, tag and value, such as `0 issue \"ca.example\"`",
        ),
        _ => return rare_field_layout(rtype),
    })
}

fn rare_field_layout(rtype: Rtype) -> Option<(&'static [Field], &'static str)> {
    use Special::{
        A6, AmtRelay, Atma, Bitmap, CertificateType, DoaData, Eui48, Eui64, Gateway, HashedName, Hip,
        Locator, Nsap, NxtBitmap, OptionalBase64, OptionalText, Prefixes, Salt, Scheme, Services, Time, Type,
    };
    const SIGNATURE: &[Field] = &[
        Other(Type),
        ALGORITHM,
        U8,
        U32,
        Other(Time),
        Other(Time),
        U16,
        Name,
        Base64,
    ];
    const NSEC3: &[Field] = &[U8, U8, U16, Other(Salt), Other(HashedName), Other(Bitmap)];
    Some(match rtype.0 {
        // WKS
        11 => (&[V4, Other(Services)], "write address, protocol and ports"),
        // MINFO, TALINK
        14 | 58 => (&[Name, Name], "write two domain names"),
        // X25
        19 => (&[Text], "write the X.121 address"),
        // ISDN
        20 => (&[Text, Other(OptionalText)], "write address and subaddress"),
        // NSAP
        22 => (&[Other(Nsap)], "write `0x` and hexadecimal digits"),
        // SIG, RRSIG
        24 | 46 => (SIGNATURE, "write the nine fields of RFC 4034, 3.2"),
        // KEY
        25 => (
            &[U16, U8, ALGORITHM, Other(OptionalBase64)],
            "write flags, protocol, algorithm and key",
        ),
        // PX
        26 => (&[U16, Name, Name], "write a preference and two domain names"),
        // GPOS
        27 => (&[Text, Text, Text], "write longitude, latitude and altitude"),
        // NXT
        30 => (&[Name, Other(NxtBitmap)], "write the next name and types"),
        // EID, NIMLOC
        31 | 32 => (&[Hex], "write hexadecimal digits"),
        // ATMA
        34 => (&[Other(Atma)], "write `+` and digits, or hexadecimal digits"),
        // CERT
        37 => (
            &[Other(CertificateType), U16, ALGORITHM, Base64],
            "write type, key tag, algorithm and certificate",
        ),
        // A6
        38 => (&[Other(A6)], "write prefix length, suffix and prefix name"),
        // SINK
        40 => (
            &[U8, U8, U8, Other(OptionalBase64)],
            "write three numbers and base64",
        ),
        // APL
        42 => (&[Other(Prefixes)], "write prefixes such as `!1:192.0.2.0/24`"),
        // IPSECKEY
        45 => (
            &[U8, Other(Gateway), Other(OptionalBase64)],
            "write precedence, gateway type, algorithm, gateway and key",
        ),
        // NSEC
        47 => (&[Name, Other(Bitmap)], "write the next name and types"),
        // DHCID, HHIT, BRID
        49 | 67 | 68 => (&[Base64], "write the data in base64"),
        // NSEC3
        50 => (NSEC3, "write the six fields of RFC 5155, 3.3"),
        // NSEC3PARAM
        51 => (
            &[U8, U8, U16, Other(Salt)],
            "write algorithm, flags, iterations and salt",
        ),
        // HIP
        55 => (&[Other(Hip)], "write algorithm, tag, key and rendezvous servers"),
        // CSYNC
        62 => (&[U32, U16, Other(Bitmap)], "write serial, flags and types"),
        // ZONEMD
        63 => (&[U32, U8, U8, Hex], "write serial, scheme, algorithm and digest"),
        // DSYNC
        66 => (
            &[Other(Type), Other(Scheme), U16, Name],
            "write type, scheme, port and target",
        ),
        // NID, L64
        104 | 106 => (
            &[U16, Other(Locator)],
            "write a preference and four groups of hexadecimal digits",
        ),
        // L32
        105 => (&[U16, V4], "write a preference and a locator such as 10.1.2.0"),
        // EUI48
        108 => (&[Other(Eui48)], "write an address such as 00-00-5e-00-53-2a"),
        // EUI64
        109 => (
            &[Other(Eui64)],
            "write an address such as 00-00-5e-ef-10-00-00-2a",
        ),
        // DOA
        259 => (
            &[U32, U32, U8, Text, Other(DoaData)],
            "write enterprise, type, location, media type and data",
        ),
        // AMTRELAY
        260 => (&[U8, Other(AmtRelay)], "write precedence, D bit, type and relay"),
        _ => return None,
    })
}

pub(crate) const LOC: Rtype = Rtype(29);
pub(crate) const SPF: Rtype = Rtype(99);
const GENERIC_SYNTAX_HINT: &str = "write `\\#`, the number of bytes, and two hexadecimal digits for each";

/// Parses a record's RDATA into wire format.
pub(crate) fn parse(
    rtype: Rtype,
    tokens: &[Token<'_>],
    names: NameSyntax<'_>,
) -> Result<Vec<u8>, RdataSyntaxError> {
    let error_at_start = |reason: String| RdataSyntaxError {
        token: Some(0),
        reason,
    };
    let wire = match (tokens, field_layout(rtype)) {
        (
            [
                Token {
                    raw: "\\#",
                    is_quoted: false,
                    ..
                },
                length,
                hex @ ..,
            ],
            _,
        ) => parse_generic(length, hex).ok_or_else(|| error_at_start(GENERIC_SYNTAX_HINT.to_owned()))?,
        (tokens, _) if rtype == LOC => loc::parse(tokens).map_err(|at| RdataSyntaxError {
            token: (at < tokens.len()).then_some(at),
            reason: match tokens.get(at) {
                Some(token) => format!("unexpected `{:.40}`: {}", token.raw, loc::HINT),
                None => loc::HINT.to_owned(),
            },
        })?,
        (tokens, Some((fields, hint))) => parse_fields(fields, hint, tokens, names)?,
        (_, None) => return Err(error_at_start(GENERIC_SYNTAX_HINT.to_owned())),
    };
    // This also validates RDATA that was given in the generic hexadecimal format.
    RrSet::new(rtype, 0, vec![wire.clone().into()]).map_err(|error| error_at_start(error.to_string()))?;
    Ok(wire)
}

/// Parses the generic format of RFC 3597: a length followed by hexadecimal digits.
fn parse_generic(length: &Token<'_>, hex: &[Token<'_>]) -> Option<Vec<u8>> {
    let wire = parse_hex_tokens(hex)?;
    (length.raw.parse() == Ok(wire.len())).then_some(wire)
}

fn concat_tokens(tokens: &[Token<'_>]) -> Vec<u8> {
    tokens.iter().flat_map(|token| token.raw.bytes()).collect()
}

fn parse_hex_tokens(tokens: &[Token<'_>]) -> Option<Vec<u8>> {
    decode_hex(&concat_tokens(tokens))
}

fn encode_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn decode_hex(digits: &[u8]) -> Option<Vec<u8>> {
    let value = |digit: u8| {
        char::from(digit)
            .to_digit(16)
            .and_then(|value| u8::try_from(value).ok())
    };
    let pair = |pair: &[u8]| match pair {
        [high, low] => Some(value(*high)? << 4 | value(*low)?),
        _ => None,
    };
    digits.chunks(2).map(pair).collect()
}

/// Parses `tokens` as the given sequence of fields.
fn parse_fields(
    fields: &[Field],
    hint: &str,
    mut tokens: &[Token<'_>],
    names: NameSyntax<'_>,
) -> Result<Vec<u8>, RdataSyntaxError> {
    let mut wire = Vec::new();
    let count = tokens.len();
    for field in fields {
        let token_index = count - tokens.len();
        if *field == Params {
            let params =
                svcb::parse(std::mem::take(&mut tokens)).map_err(|(at, reason)| RdataSyntaxError {
                    token: Some(token_index + at),
                    reason,
                })?;
            wire.extend(params);
            break;
        }
        if let Other(special) = field {
            let first = tokens.first();
            special
                .parse(&mut tokens, names, &mut wire)
                .ok_or_else(|| RdataSyntaxError {
                    token: first.is_some().then_some(token_index),
                    reason: match first {
                        Some(first) => format!("unexpected `{:.40}`: {hint}", first.raw),
                        None => hint.to_owned(),
                    },
                })?;
            continue;
        }
        let Some((first, remaining)) = tokens.split_first() else {
            return Err(RdataSyntaxError {
                token: None,
                reason: hint.to_owned(),
            });
        };
        let field_tokens: &[Token<'_>] = match field {
            Texts | Hex | Base64 => std::mem::take(&mut tokens),
            _ => {
                tokens = remaining;
                std::slice::from_ref(first)
            }
        };
        put_field(*field, first, field_tokens, names, &mut wire).map_err(|reason| RdataSyntaxError {
            token: Some(token_index),
            reason: reason.unwrap_or_else(|| format!("unexpected `{:.40}`: {hint}", first.raw)),
        })?;
    }
    if tokens.is_empty() {
        return Ok(wire);
    }
    Err(RdataSyntaxError {
        token: Some(count - tokens.len()),
        reason: format!("too many fields for this type: {hint}"),
    })
}

fn parse_decimal<T: std::str::FromStr>(text: &str) -> Option<T> {
    // `str::parse` accepts a leading `+`, but the presentation format does not.
    let is_digits = text.bytes().all(|digit| digit.is_ascii_digit());
    if is_digits { text.parse().ok() } else { None }
}

/// Parses one field and appends it to `wire`. The error has a message if there is a more specific one than
/// the type's hint.
fn put_field(
    field: Field,
    first: &Token<'_>,
    field_tokens: &[Token<'_>],
    names: NameSyntax<'_>,
    wire: &mut Vec<u8>,
) -> Result<(), Option<String>> {
    if field_tokens.iter().any(|token| token.is_pair) {
        return Err(Some("there is no space before an opening quote".to_owned()));
    }
    match field {
        Name => wire.extend(names.read(first)?),
        U8 => wire.push(parse_decimal(first.raw).ok_or(None)?),
        U16 => wire.extend(parse_decimal::<u16>(first.raw).ok_or(None)?.to_be_bytes()),
        U32 => wire.extend(parse_decimal::<u32>(first.raw).ok_or(None)?.to_be_bytes()),
        Period => wire.extend(parse_duration(first.raw).ok_or(None)?.to_be_bytes()),
        V4 => wire.extend(first.raw.parse::<Ipv4Addr>().map_err(|_| None)?.octets()),
        V6 => wire.extend(first.raw.parse::<Ipv6Addr>().map_err(|_| None)?.octets()),
        Tag if first.raw.is_empty() || !first.raw.bytes().all(|byte| byte.is_ascii_alphanumeric()) => {
            return Err(None);
        }
        Text | Tag => {
            put_string(&first.bytes, wire).ok_or_else(|| "a string has at most 255 bytes".to_owned())?
        }
        Texts => {
            for token in field_tokens {
                if token.bytes.is_empty() {
                    wire.push(0);
                }
                for string in token.bytes.chunks(u8::MAX.into()) {
                    put_string(string, wire).ok_or(None)?;
                }
            }
        }
        Rest => wire.extend(&first.bytes),
        Hex => wire.extend(parse_hex_tokens(field_tokens).ok_or(None)?),
        // These are handled by `parse_fields`.
        Params | Other(_) => {}
        Base64 => wire.extend(decode_base64(&concat_tokens(field_tokens)).ok_or(None)?),
    }
    Ok(())
}

/// Appends `bytes` with a length prefix. Returns `None` if there are more than 255.
fn put_string(bytes: &[u8], wire: &mut Vec<u8>) -> Option<()> {
    wire.push(u8::try_from(bytes.len()).ok()?);
    wire.extend(bytes);
    Some(())
}

/// Parses a duration in seconds: a plain number, or numbers with the units `w d h m s`, as in `1h30m`.
pub(crate) fn parse_duration(text: &str) -> Option<u32> {
    let mut total = 0_u32;
    let mut number = None;
    for byte in text.bytes() {
        let unit = match byte.to_ascii_lowercase() {
            digit @ b'0'..=b'9' => {
                let value: u32 = number.unwrap_or(0);
                number = Some(value.checked_mul(10)?.checked_add(u32::from(digit - b'0'))?);
                continue;
            }
            b's' => 1,
            b'm' => 60,
            b'h' => 3600,
            b'd' => 86_400,
            b'w' => 604_800,
            _ => return None,
        };
        total = total.checked_add(number.take()?.checked_mul(unit)?)?;
    }
    match number {
        Some(seconds) => total.checked_add(seconds),
        None => (!text.is_empty()).then_some(total),
    }
}

const BASE64_ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

pub(crate) fn decode_base64(text: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len() / 4 * 3);
    let groups = text.chunks(4).len();
    for (index, group) in text.chunks(4).enumerate() {
        let padding = group.iter().rev().take_while(|byte| **byte == b'=').count();
        if group.len() != 4 || padding > 2 || (padding > 0 && index + 1 < groups) {
            return None;
        }
        let mut value = 0_u32;
        for byte in group.iter().take(4 - padding) {
            let digit = BASE64_ALPHABET.iter().position(|letter| letter == byte)?;
            value = value << 6 | u32::try_from(digit).ok()?;
        }
        let [_, decoded @ ..] = (value << (6 * padding)).to_be_bytes();
        bytes.extend(decoded.iter().take(3 - padding));
    }
    Some(bytes)
}

pub(crate) fn encode_base64(bytes: &[u8]) -> String {
    let mut text = String::new();
    for group in bytes.chunks(3) {
        let mut value = 0_u32;
        for at in 0..3 {
            value = value << 8 | u32::from(group.get(at).copied().unwrap_or(0));
        }
        for at in 0..4 {
            let digit = usize::try_from(value >> (18 - 6 * at) & 63).unwrap_or(0);
            let letter = BASE64_ALPHABET.get(digit).copied().unwrap_or(b'=');
            text.push(if at <= group.len() { letter.into() } else { '=' });
        }
    }
    text
}

/// Formats RDATA in presentation format. Returns `None` if the type has no field layout or the data does not
/// match it.
pub(crate) fn format_rdata(rtype: Rtype, rdata: &[u8]) -> Option<String> {
    if rtype == LOC {
        return loc::format_rdata(rdata);
    }
    let (fields, _) = field_layout(rtype)?;
    let mut output = Vec::new();
    let mut rest = rdata;
    for field in fields {
        let field_len = match field {
            Name => name::wire_len(rest)?,
            U8 => 1,
            U16 => 2,
            U32 | Period | V4 => 4,
            V6 => 16,
            Text | Tag => 1 + usize::from(*rest.first()?),
            Texts | Rest | Hex | Base64 | Params => rest.len(),
            Other(special) => {
                special.format(&mut rest, &mut output)?;
                continue;
            }
        };
        let (field_bytes, remaining) = rest.split_at_checked(field_len)?;
        rest = remaining;
        if *field == Params {
            output.extend(svcb::format_params(field_bytes)?);
            continue;
        }
        output.push(format_field(*field, field_bytes)?);
    }
    if !rest.is_empty() {
        return None;
    }
    let formatted = output.join(" ");

    // Special fields can have several encodings with the same text, such as padded bitmaps. Use the text only
    // if it parses back to the same bytes.
    if fields.iter().any(|field| matches!(field, Other(_))) {
        let tokens = text::tokenize(&formatted).ok()?;
        let reparsed = parse(rtype, &tokens, NameSyntax::RelativeTo(&DnsName::root())).ok()?;
        if reparsed != rdata {
            return None;
        }
    }
    Some(formatted)
}

fn format_field(field: Field, bytes: &[u8]) -> Option<String> {
    Some(match field {
        Name => name::to_text(bytes),
        U8 => bytes.first()?.to_string(),
        U16 => u16::from_be_bytes(bytes.try_into().ok()?).to_string(),
        U32 | Period => u32::from_be_bytes(bytes.try_into().ok()?).to_string(),
        V4 => Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?).to_string(),
        V6 => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string(),
        Tag => {
            let tag = bytes.get(1..)?;
            let is_tag = !tag.is_empty() && tag.iter().all(u8::is_ascii_alphanumeric);
            if !is_tag {
                return None;
            }
            String::from_utf8_lossy(tag).into_owned()
        }
        Text => quoted(bytes.get(1..)?),
        Texts => format_strings(bytes)?,
        Rest => quoted(bytes),
        // An empty value has no token that could represent it.
        Hex | Base64 if bytes.is_empty() => return None,
        Params | Other(_) => return None,
        Hex => encode_hex(bytes),
        Base64 => encode_base64(bytes),
    })
}

fn format_strings(mut rdata: &[u8]) -> Option<String> {
    let mut strings = Vec::new();
    while let Some((&length, rest)) = rdata.split_first() {
        let (string, remaining) = rest.split_at_checked(length.into())?;
        strings.push(quoted(string));
        rdata = remaining;
    }
    (!strings.is_empty()).then(|| strings.join(" "))
}

pub(crate) fn quoted(bytes: &[u8]) -> String {
    let mut output = String::from('"');
    for &byte in bytes {
        match byte {
            b'"' | b'\\' => output.extend(['\\', char::from(byte)]),
            32..=126 => output.push(char::from(byte)),
            other => output += &format!("\\{other:03}"),
        }
    }
    output.push('"');
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_round_trips_at_every_length() {
        let bytes: Vec<u8> = (0..=255).collect();
        for length in 0..bytes.len() {
            let text = encode_base64(&bytes[..length]);
            assert_eq!(decode_base64(text.as_bytes()).unwrap(), bytes[..length]);
        }
        assert_eq!(encode_base64(b"\xfb\xff"), "+/8=");
        for text in ["A", "AA", "A===", "AA==AAAA", "A=AA", "AA A", "===="] {
            assert_eq!(decode_base64(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn parses_durations_with_units() {
        for (text, seconds) in [
            ("0", Some(0)),
            ("3600", Some(3600)),
            ("1h30m", Some(5400)),
            ("1W2d", Some(777_600)),
            ("", None),
            ("h", None),
            ("1x", None),
            ("-1", None),
            ("4294967295", Some(u32::MAX)),
            ("4294967296", None),
            ("9999999999w", None),
        ] {
            assert_eq!(parse_duration(text), seconds, "{text}");
        }
    }
}
