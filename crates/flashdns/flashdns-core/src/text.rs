//! Presentation format of record types and data (RFC 1035 section 5, RFC 3597).
//!
//! The input comes through the API from anyone who may edit a zone. This parser is therefore small, has no
//! directives, comments or parentheses, and is fuzzed against the `domain` crate's parser. The `domain`
//! parser is used only in tests: it indexes out of bounds on `TXT ( a`, which would let a client crash a
//! process that aborts on panic.
//!
//! The fields of each type are defined in `rdata_format`. Other types use the generic `\# LENGTH HEX` format
//! of RFC 3597, which every type also accepts.

use hearth_text::format::truncate;

use crate::{
    limits::MAX_RDATA_TEXT,
    name::DnsName,
    rdata_format::{self, NameSyntax, Token},
    rr::Rtype,
};

/// The data types of IANA's registry, with ANY and PowerDNS's ALIAS.
const MNEMONICS: &[(u16, &str)] = &[
    (1, "A"),
    (2, "NS"),
    (3, "MD"),
    (4, "MF"),
    (5, "CNAME"),
    (6, "SOA"),
    (7, "MB"),
    (8, "MG"),
    (9, "MR"),
    (10, "NULL"),
    (11, "WKS"),
    (12, "PTR"),
    (13, "HINFO"),
    (14, "MINFO"),
    (15, "MX"),
    (16, "TXT"),
    (17, "RP"),
    (18, "AFSDB"),
    (19, "X25"),
    (20, "ISDN"),
    (21, "RT"),
    (22, "NSAP"),
    (23, "NSAP-PTR"),
    (24, "SIG"),
    (25, "KEY"),
    (26, "PX"),
    (27, "GPOS"),
    (28, "AAAA"),
    (29, "LOC"),
    (30, "NXT"),
    (31, "EID"),
    (32, "NIMLOC"),
    (33, "SRV"),
    (34, "ATMA"),
    (35, "NAPTR"),
    (36, "KX"),
    (37, "CERT"),
    (38, "A6"),
    (39, "DNAME"),
    (40, "SINK"),
    (42, "APL"),
    (43, "DS"),
    (44, "SSHFP"),
    (45, "IPSECKEY"),
    (46, "RRSIG"),
    (47, "NSEC"),
    (48, "DNSKEY"),
    (49, "DHCID"),
    (50, "NSEC3"),
    (51, "NSEC3PARAM"),
    (52, "TLSA"),
    (53, "SMIMEA"),
    (55, "HIP"),
    (56, "NINFO"),
    (57, "RKEY"),
    (58, "TALINK"),
    (59, "CDS"),
    (60, "CDNSKEY"),
    (61, "OPENPGPKEY"),
    (62, "CSYNC"),
    (63, "ZONEMD"),
    (64, "SVCB"),
    (65, "HTTPS"),
    (66, "DSYNC"),
    (67, "HHIT"),
    (68, "BRID"),
    (99, "SPF"),
    (100, "UINFO"),
    (101, "UID"),
    (102, "GID"),
    (103, "UNSPEC"),
    (104, "NID"),
    (105, "L32"),
    (106, "L64"),
    (107, "LP"),
    (108, "EUI48"),
    (109, "EUI64"),
    (255, "ANY"),
    (256, "URI"),
    (257, "CAA"),
    (258, "AVC"),
    (259, "DOA"),
    (260, "AMTRELAY"),
    (261, "RESINFO"),
    (262, "WALLET"),
    (263, "CLA"),
    (264, "IPN"),
    (32_768, "TA"),
    (32_769, "DLV"),
    (65_401, "ALIAS"),
];

/// An error in the text of a record type or its RDATA.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// Neither a known type nor `TYPEnnn`.
    #[error("`{0}` is not a record type; write one such as `A` or `TXT`, or `TYPE` and its number")]
    Type(String),
    /// Longer than [`MAX_RDATA_TEXT`] bytes.
    #[error("the data is longer than {MAX_RDATA_TEXT} bytes")]
    TooLong,
    /// The text is not valid RDATA for the type.
    #[error("`{data}` is not the data of a record of type `{rtype}`: {reason}")]
    Data {
        rtype: String,
        /// The input, truncated to 80 characters.
        data: String,
        /// The error and a hint about the type's syntax.
        reason: String,
    },
}

/// Parses a type such as `A`, `aaaa` or `TYPE65280`.
pub fn parse_type(text: &str) -> Result<Rtype, TextError> {
    let upper = text.to_ascii_uppercase();
    if let Some(&(number, _)) = MNEMONICS.iter().find(|(_, name)| *name == upper) {
        return Ok(Rtype(number));
    }
    let number = upper.strip_prefix("TYPE").and_then(|digits| digits.parse().ok());
    number
        .map(Rtype)
        .ok_or_else(|| TextError::Type(truncate(text, 32)))
}

/// Returns the type's mnemonic, or `TYPE` followed by its number.
#[must_use]
pub fn format_type(rtype: Rtype) -> String {
    let entry = MNEMONICS.iter().find(|(number, _)| *number == rtype.0);
    entry.map_or_else(|| format!("TYPE{}", rtype.0), |(_, name)| (*name).to_owned())
}

/// Parses one record's RDATA into wire form. Names are absolute, with or without a trailing dot.
pub fn parse_rdata(rtype: Rtype, data: &str) -> Result<Box<[u8]>, TextError> {
    parse_with(rtype, data, NameSyntax::Absolute)
}

fn data_error(rtype: Rtype, data: &str, reason: String) -> TextError {
    TextError::Data {
        rtype: format_type(rtype),
        data: truncate(data, 80),
        reason,
    }
}

pub(crate) fn parse_with(rtype: Rtype, data: &str, names: NameSyntax<'_>) -> Result<Box<[u8]>, TextError> {
    if data.len() > MAX_RDATA_TEXT {
        return Err(TextError::TooLong);
    }
    let tokens = tokenize(data).map_err(|reason| data_error(rtype, data, reason.to_owned()))?;
    let wire =
        rdata_format::parse(rtype, &tokens, names).map_err(|error| data_error(rtype, data, error.reason))?;
    Ok(wire.into())
}

/// Parses RDATA that must be written as [`format_rdata`] formats it, apart from case and escapes: names end in
/// a dot, and strings are quoted. PowerDNS's API requires this, because `www` or `v=spf1 -all` would
/// otherwise be misread. Names keep their case.
pub fn parse_canonical_rdata(rtype: Rtype, data: &str) -> Result<Box<[u8]>, TextError> {
    let wire = parse_with(rtype, data, NameSyntax::RelativeTo(&DnsName::root()))?;
    let formatted = format_rdata(rtype, &wire);
    let actual = tokenize(data).unwrap_or_default();
    let expected = tokenize(&formatted).unwrap_or_default();
    let is_same_token = |(a, b): (&Token<'_>, &Token<'_>)| {
        a.is_quoted == b.is_quoted && a.bytes.eq_ignore_ascii_case(&b.bytes)
    };
    let is_canonical = match rtype {
        // Every valid spelling is accepted.
        Rtype::AAAA | rdata_format::LOC => true,
        // Long strings are split when they are parsed, so only the quoting is checked.
        Rtype::TXT | rdata_format::SPF => actual.iter().all(|token| token.is_quoted),
        // Parameters have several common spellings, so only the priority and the target are compared.
        Rtype::SVCB | Rtype::HTTPS => actual.iter().zip(&expected).take(2).all(is_same_token),
        _ => actual.len() == expected.len() && actual.iter().zip(&expected).all(is_same_token),
    };
    if is_canonical {
        return Ok(wire);
    }
    let reason = format!("Not in expected format (parsed as '{formatted:.200}')");
    Err(data_error(rtype, data, reason))
}

/// Splits RDATA text into words and quoted strings. The error is a reason to show to the user.
pub(crate) fn tokenize(data: &str) -> Result<Vec<Token<'_>>, &'static str> {
    let mut tokens = Vec::new();
    let mut rest = data.trim_start_matches([' ', '\t']);
    while !rest.is_empty() {
        let (body, is_quoted) = match rest.strip_prefix('"') {
            Some(body) => (body, true),
            None => (rest, false),
        };
        let DecodedToken {
            bytes,
            consumed,
            is_pair,
        } = read_token(body, is_quoted)?;
        let (raw, tail) = body
            .split_at_checked(consumed)
            .ok_or("it is cut inside a character")?;
        tokens.push(Token {
            raw,
            bytes,
            // Positions are reported only for zone files, which have their own lexer.
            offset: 0,
            is_pair,
            is_quoted,
        });
        rest = if is_quoted {
            tail.strip_prefix('"').ok_or("a quote is not closed")?
        } else {
            tail
        };
        if !rest.is_empty() && !rest.starts_with([' ', '\t', '"']) {
            return Err("there is no space after a closing quote");
        }
        rest = rest.trim_start_matches([' ', '\t']);
    }
    Ok(tokens)
}

struct DecodedToken {
    bytes: Vec<u8>,
    /// The token's length in the input, without any quotes around the whole token.
    consumed: usize,
    /// Whether the token is a key with a quoted value, such as `alpn="h2,h3"`.
    is_pair: bool,
}

impl DecodedToken {
    fn plain(bytes: Vec<u8>, consumed: usize) -> Self {
        Self {
            bytes,
            consumed,
            is_pair: false,
        }
    }
}

/// Reads one token and decodes its escapes. If `is_quoted`, `body` starts after the opening quote.
fn read_token(body: &str, is_quoted: bool) -> Result<DecodedToken, &'static str> {
    let text = body.as_bytes();
    let mut bytes = Vec::new();
    let mut offset = 0;
    let byte_before = |offset: usize| offset.checked_sub(1).and_then(|index| text.get(index)).copied();
    while let Some(&byte) = text.get(offset) {
        match byte {
            b'"' if is_quoted => return Ok(DecodedToken::plain(bytes, offset)),
            b' ' | b'\t' if !is_quoted => return Ok(DecodedToken::plain(bytes, offset)),
            // A quote after `=` opens the value of a pair, which is read like a quoted token.
            b'"' if byte_before(offset) == Some(b'=') => {
                let is_value_quoted = true;
                let value = read_token(body.get(offset + 1..).unwrap_or(""), is_value_quoted)?;
                bytes.extend(value.bytes);
                let quote_count = 2;
                return Ok(DecodedToken {
                    bytes,
                    consumed: offset + value.consumed + quote_count,
                    is_pair: true,
                });
            }
            _ if byte.is_ascii_control() && byte != b'\t' => {
                return Err("it must be one line without control characters");
            }
            b'(' | b')' | b';' | b'"' if !is_quoted => {
                return Err("`(`, `)`, `;` and `\"` must be quoted or escaped with `\\`");
            }
            b'\\' => {
                let (value, consumed) = decode_escape(text.get(offset + 1..).unwrap_or(&[]))
                    .ok_or("`\\` must be followed by a character or three digits up to 255")?;
                bytes.push(value);
                offset += 1 + consumed;
            }
            other => {
                bytes.push(other);
                offset += 1;
            }
        }
    }
    if is_quoted {
        Err("a quote is not closed")
    } else {
        Ok(DecodedToken::plain(bytes, offset))
    }
}

/// Decodes the escape sequence after a backslash. Returns the byte and the length of the sequence.
pub(crate) fn decode_escape(text: &[u8]) -> Option<(u8, usize)> {
    match text {
        // `\DDD` is the byte with that decimal value.
        [a, b, c, ..] if [a, b, c].iter().all(|digit| digit.is_ascii_digit()) => {
            let digit = |byte: &u8| u16::from(byte - b'0');
            let value = u8::try_from(digit(a) * 100 + digit(b) * 10 + digit(c)).ok()?;
            Some((value, 3))
        }
        // `\X` is X itself, where X is a tab, printable ASCII or a byte of a non-ASCII character.
        [first @ (b'\t' | b' '..=b'~' | 128..), ..] if !first.is_ascii_digit() => Some((*first, 1)),
        _ => None,
    }
}

/// Formats one record's RDATA in presentation format. Falls back to `\# LENGTH HEX` if there is no
/// type-specific format.
#[must_use]
pub fn format_rdata(rtype: Rtype, rdata: &[u8]) -> String {
    rdata_format::format_rdata(rtype, rdata).unwrap_or_else(|| {
        let hex: String = rdata.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("\\# {} {hex}", rdata.len()).trim_end().to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses and formats `data`, checks that the result parses to the same bytes, and returns the result.
    fn round_trip(rtype: &str, data: &str) -> String {
        let rtype = parse_type(rtype).unwrap();
        let wire = parse_rdata(rtype, data).unwrap();
        let formatted = format_rdata(rtype, &wire);
        assert_eq!(
            parse_rdata(rtype, &formatted).unwrap(),
            wire,
            "`{formatted}` reads back as another value"
        );
        formatted
    }

    #[test]
    fn data_round_trips() {
        for (rtype, data, expected) in [
            ("A", "192.0.2.1", "192.0.2.1"),
            ("aaaa", "2001:DB8::1", "2001:db8::1"),
            ("CNAME", "Web.example", "web.example."),
            ("MX", "10  mail.example.", "10 mail.example."),
            ("SRV", "1 2 443 web.example.", "1 2 443 web.example."),
            ("TXT", "\"a b\" c \\\"\\009", "\"a b\" \"c\" \"\\\"\\009\""),
            ("TXT", "\"\"", "\"\""),
            ("TXT", "é", "\"\\195\\169\""),
            (
                "CAA",
                "0 issue \"ca.example; x=1\"",
                "0 issue \"ca.example; x=1\"",
            ),
            ("LOC", "\\# 3 0102ff", "\\# 3 0102ff"),
            ("SSHFP", "\\# 3 0102ff", "1 2 ff"),
            ("TYPE65280", "\\# 4 01 02 FF00", "\\# 4 0102ff00"),
            ("TYPE65280", "\\# 0", "\\# 0"),
            ("A", "\\# 4 c0000201", "192.0.2.1"),
            ("DNAME", "b.example", "b.example."),
            ("ALIAS", "b.example", "b.example."),
            ("SOA", "a. b. 1 1h 3 4 1d", "a. b. 1 3600 3 4 86400"),
            ("DS", "60485 5 1 2BB1 83AF", "60485 5 1 2bb183af"),
            ("SSHFP", "2 1 123456789abcdef6", "2 1 123456789abcdef6"),
            ("TLSA", "0 0 1 d2abde240d7c", "0 0 1 d2abde240d7c"),
            ("DNSKEY", "256 3 5 AQPS KmyN", "256 3 5 AQPSKmyN"),
            ("CDNSKEY", "0 3 0 AA==", "0 3 0 AA=="),
            ("OPENPGPKEY", "AAEC", "AAEC"),
            ("HINFO", "\"a b\" c", "\"a b\" \"c\""),
            (
                "NAPTR",
                "100 50 \"s\" \"z3950\" \"\" _z._tcp.g.",
                "100 50 \"s\" \"z3950\" \"\" _z._tcp.g.",
            ),
            ("RP", "l.example. .", "l.example. ."),
            ("URI", "10 1 \"ftp://f.example/\"", "10 1 \"ftp://f.example/\""),
        ] {
            assert_eq!(round_trip(rtype, data), expected);
        }
    }

    #[test]
    fn canonical_data_has_dots_and_quotes() {
        let long = format!("\"{}\"", "k".repeat(400));
        for (rtype, data, is_canonical) in [
            ("CNAME", "www", false),
            ("CNAME", "Www.Example.", true),
            ("CNAME", "@", false),
            ("CNAME", "1.0/25.2.0.192.in-addr.arpa.", true),
            ("MX", "10 mail.example", false),
            ("MX", "010 mail.example.", false),
            ("TXT", "v=spf1 -all", false),
            ("TXT", "\"v=spf1\" -all", false),
            ("TXT", "\"é\\;\"", true),
            ("TXT", long.as_str(), true),
            ("CAA", "0 issue ca.example", false),
            ("HTTPS", "1 svc.example alpn=h2", false),
            ("HTTPS", "1 . alpn=h2", true),
            ("AAAA", "2001:DB8:0::1", true),
        ] {
            let parsed = parse_canonical_rdata(parse_type(rtype).unwrap(), data);
            assert_eq!(parsed.is_ok(), is_canonical, "{rtype} {data}");
        }
    }

    #[test]
    fn rejects_invalid_rdata_and_types() {
        assert_eq!(
            parse_rdata(Rtype::TXT, &"a".repeat(20_000)),
            Err(TextError::TooLong)
        );
        for (rtype, data) in [
            ("A", ""),
            ("A", "192.0.2.1 192.0.2.2"),
            ("A", "192.0.2"),
            ("A", "192.0.2.1\n$INCLUDE /etc/shadow"),
            ("A", "\\# 3 c00002"),
            ("A", "\\# 4 c000020"),
            ("A", "\\# 4 +1000201"),
            ("A", "\\#"),
            ("TXT", "\"open"),
            ("TXT", "( a"),
            ("TXT", "a ; comment"),
            ("TXT", "a\\"),
            ("TXT", "a\\999"),
            ("TXT", "\"a\"b"),
            ("TXT", "a\u{0}"),
            ("MX", "70000 mail."),
            ("MX", "mail."),
            ("DNAME", "a. b."),
            ("CNAME", "a..b"),
            ("CAA", "256 issue a"),
            ("CAA", "0 is-sue a"),
            ("ANY", "a"),
            ("SOA", "a. b. 1 2 3 4"),
            ("DS", "1 8 2 0g"),
            ("DNSKEY", "257 3 13 A==="),
            ("TYPE65280", "abc"),
        ] {
            let error = parse_rdata(parse_type(rtype).unwrap(), data).unwrap_err();
            assert!(matches!(error, TextError::Data { .. }), "{rtype} {data}");
        }
        for text in ["NOPE", "", "TYPE", "TYPE65536", "TYPE-1"] {
            assert!(matches!(parse_type(text), Err(TextError::Type(_))), "{text}");
        }
    }
}
