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

impl RdataSyntaxError {
    /// Reports that the token at `index` does not fit, or that it is missing if `token` is `None`.
    fn unexpected(token: Option<&Token<'_>>, index: usize, hint: &str) -> Self {
        match token {
            Some(token) => Self {
                token: Some(index),
                reason: format!("unexpected `{:.40}`: {hint}", token.raw),
            },
            None => Self {
                token: None,
                reason: hint.to_owned(),
            },
        }
    }
}

/// The reason why one field cannot be parsed.
enum FieldError {
    /// The token does not have the field's syntax. The caller reports this with the type's hint.
    Unexpected,
    /// An error with a more specific message than the type's hint.
    Specific(String),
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
    let wire = if let [marker, length, hex @ ..] = tokens
        && is_generic_marker(marker)
    {
        parse_generic(length, hex).ok_or_else(|| error_at_start(GENERIC_SYNTAX_HINT.to_owned()))?
    } else if rtype == LOC {
        loc::parse(tokens)
            .map_err(|index| RdataSyntaxError::unexpected(tokens.get(index), index, loc::HINT))?
    } else if let Some((fields, hint)) = field_layout(rtype) {
        parse_fields(fields, hint, tokens, names)?
    } else {
        return Err(error_at_start(GENERIC_SYNTAX_HINT.to_owned()));
    };

    // Building a set validates the RDATA, which matters most for the generic format.
    let ttl_s = 0;
    RrSet::new(rtype, ttl_s, vec![wire.clone().into()]).map_err(|error| error_at_start(error.to_string()))?;
    Ok(wire)
}

/// Whether a token is the `\#` that starts the generic format.
fn is_generic_marker(token: &Token<'_>) -> bool {
    token.raw == "\\#" && !token.is_quoted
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
    let decode_pair = |pair: &[u8]| match pair {
        [high, low] => Some(value(*high)? << 4 | value(*low)?),
        _ => None,
    };
    digits.chunks(2).map(decode_pair).collect()
}

/// Parses `tokens` as the given sequence of fields. Each field consumes tokens from the front of `tokens`.
fn parse_fields(
    fields: &[Field],
    hint: &str,
    mut tokens: &[Token<'_>],
    names: NameSyntax<'_>,
) -> Result<Vec<u8>, RdataSyntaxError> {
    let mut wire = Vec::new();
    let token_count = tokens.len();
    for field in fields {
        let token_index = token_count - tokens.len();
        let unexpected = |token: Option<&Token<'_>>| RdataSyntaxError::unexpected(token, token_index, hint);

        // The parameters are always the last field, and take all remaining tokens.
        if *field == Params {
            let params = svcb::parse(tokens).map_err(|error| RdataSyntaxError {
                token: Some(token_index + error.token_index),
                reason: error.reason,
            })?;
            wire.extend(params);
            return Ok(wire);
        }
        if let Other(special) = field {
            let first = tokens.first();
            if special.parse(&mut tokens, names, &mut wire).is_none() {
                return Err(unexpected(first));
            }
            continue;
        }

        let Some(first) = tokens.first() else {
            return Err(unexpected(None));
        };
        let field_token_count = match field {
            Texts | Hex | Base64 => tokens.len(),
            _ => 1,
        };
        let (field_tokens, remaining) = tokens.split_at(field_token_count);
        tokens = remaining;
        put_field(*field, first, field_tokens, names, &mut wire).map_err(|error| match error {
            FieldError::Unexpected => unexpected(Some(first)),
            FieldError::Specific(reason) => RdataSyntaxError {
                token: Some(token_index),
                reason,
            },
        })?;
    }
    if tokens.is_empty() {
        return Ok(wire);
    }
    Err(RdataSyntaxError {
        token: Some(token_count - tokens.len()),
        reason: format!("too many fields for this type: {hint}"),
    })
}

fn parse_decimal<T: std::str::FromStr>(text: &str) -> Option<T> {
    // `str::parse` accepts a leading `+`, but the presentation format does not.
    let is_digits = text.bytes().all(|digit| digit.is_ascii_digit());
    if is_digits { text.parse().ok() } else { None }
}

/// Parses one field and appends it to `wire`. `first` is the first of `field_tokens`, and for most fields the
/// only one.
fn put_field(
    field: Field,
    first: &Token<'_>,
    field_tokens: &[Token<'_>],
    names: NameSyntax<'_>,
    wire: &mut Vec<u8>,
) -> Result<(), FieldError> {
    use FieldError::{Specific, Unexpected};

    if field_tokens.iter().any(|token| token.is_pair) {
        return Err(Specific("there is no space before an opening quote".to_owned()));
    }
    match field {
        Name => wire.extend(names.read(first).map_err(Specific)?),
        U8 => wire.push(parse_decimal(first.raw).ok_or(Unexpected)?),
        U16 => wire.extend(parse_decimal::<u16>(first.raw).ok_or(Unexpected)?.to_be_bytes()),
        U32 => wire.extend(parse_decimal::<u32>(first.raw).ok_or(Unexpected)?.to_be_bytes()),
        Period => wire.extend(parse_duration(first.raw).ok_or(Unexpected)?.to_be_bytes()),
        V4 => wire.extend(first.raw.parse::<Ipv4Addr>().map_err(|_| Unexpected)?.octets()),
        V6 => wire.extend(first.raw.parse::<Ipv6Addr>().map_err(|_| Unexpected)?.octets()),
        Tag if !is_valid_tag(first.raw.as_bytes()) => return Err(Unexpected),
        Text | Tag => {
            let too_long = || Specific("a string has at most 255 bytes".to_owned());
            put_string(&first.bytes, wire).ok_or_else(too_long)?;
        }
        Texts => {
            for token in field_tokens {
                // An empty string has no chunks, but still needs its length byte.
                if token.bytes.is_empty() {
                    wire.push(0);
                }
                for string in token.bytes.chunks(u8::MAX.into()) {
                    put_string(string, wire).ok_or(Unexpected)?;
                }
            }
        }
        Rest => wire.extend(&first.bytes),
        Hex => wire.extend(parse_hex_tokens(field_tokens).ok_or(Unexpected)?),
        Base64 => wire.extend(decode_base64(&concat_tokens(field_tokens)).ok_or(Unexpected)?),
        // These are handled by `parse_fields`.
        Params | Other(_) => {}
    }
    Ok(())
}

fn is_valid_tag(tag: &[u8]) -> bool {
    !tag.is_empty() && tag.iter().all(u8::is_ascii_alphanumeric)
}

/// Appends `bytes` with a length prefix. Returns `None` if there are more than 255.
fn put_string(bytes: &[u8], wire: &mut Vec<u8>) -> Option<()> {
    wire.push(u8::try_from(bytes.len()).ok()?);
    wire.extend(bytes);
    Some(())
}

/// Parses a duration in seconds: a plain number, or numbers with the units `w d h m s`, as in `1h30m`.
pub(crate) fn parse_duration(text: &str) -> Option<u32> {
    if text.is_empty() {
        return None;
    }
    let mut total_s = 0_u32;
    // The digits that have been read since the last unit.
    let mut number = None;
    for byte in text.bytes() {
        if byte.is_ascii_digit() {
            let value: u32 = number.unwrap_or(0);
            number = Some(value.checked_mul(10)?.checked_add(u32::from(byte - b'0'))?);
            continue;
        }
        let unit_s = match byte.to_ascii_lowercase() {
            b's' => 1,
            b'm' => 60,
            b'h' => 3600,
            b'd' => 86_400,
            b'w' => 604_800,
            _ => return None,
        };
        let count: u32 = number.take()?;
        total_s = total_s.checked_add(count.checked_mul(unit_s)?)?;
    }
    // A final number without a unit is in seconds.
    total_s.checked_add(number.unwrap_or(0))
}

const BASE64_ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

pub(crate) fn decode_base64(text: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len() / 4 * 3);
    let group_count = text.len().div_ceil(4);
    for (index, group) in text.chunks(4).enumerate() {
        let padding = group.iter().rev().take_while(|byte| **byte == b'=').count();
        let is_last_group = index + 1 == group_count;
        if group.len() != 4 || padding > 2 || (padding > 0 && !is_last_group) {
            return None;
        }
        // Four digits of six bits make three bytes. Each padding character stands for one missing byte.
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
        // Three bytes make four digits of six bits. A shorter group is filled with zeros, and its unused
        // digits become `=`.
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
            if !is_valid_tag(tag) {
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
