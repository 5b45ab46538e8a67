//! Parsers and formatters for RDATA fields that only one or a few record types have.
//!
//! Parsers take words from the front of their input, and formatters take bytes from the front of theirs. All
//! return `None` if the input is invalid or ends too early.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use time::{
    OffsetDateTime, PrimitiveDateTime, format_description::BorrowedFormatItem, macros::format_description,
};

use super::{
    NameSyntax, Token, concat_tokens, decode_base64, decode_hex, encode_base64, encode_hex, parse_decimal,
    put_string, quoted,
};
use crate::{name, rr::Rtype, text};

/// A field with its own syntax.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Special {
    /// A DNSSEC algorithm's number or mnemonic.
    Algorithm,
    /// A DS digest type (RFC 4034, 5.1.3).
    DigestType,
    /// The certificate type of CERT (RFC 4398, 2.1).
    CertificateType,
    /// The notification scheme of DSYNC (RFC 9859, 2.1).
    Scheme,
    /// A record type.
    Type,
    /// A signature's inception or expiration (RFC 4034, 3.2).
    Time,
    /// The type bitmap of NSEC (RFC 4034, 4.1.2).
    Bitmap,
    /// The type bitmap of NXT (RFC 2535, 5.2).
    NxtBitmap,
    /// The salt of NSEC3 (RFC 5155, 3.3).
    Salt,
    /// The next hashed owner name of NSEC3 (RFC 5155, 3.3).
    HashedName,
    OptionalBase64,
    OptionalText,
    /// The data of DOA: Base64, or `-` if it is empty.
    DoaData,
    /// An EUI-48 address (RFC 7043).
    Eui48,
    Eui64,
    /// The 64-bit value of NID and L64 (RFC 6742, 2.3).
    Locator,
    /// An NSAP address (RFC 1706, 7).
    Nsap,
    /// An ATM address: `+` and E.164 digits, or hexadecimal digits.
    Atma,
    /// The protocol and ports of WKS (RFC 1035, 3.4.2).
    Services,
    /// The address prefix list of APL (RFC 3123).
    Prefixes,
    /// The gateway type, algorithm and gateway of IPSECKEY (RFC 4025, 3.1).
    Gateway,
    /// The D bit, type and relay of AMTRELAY (RFC 8777, 4.3).
    AmtRelay,
    /// All fields of HIP (RFC 8005, 6).
    Hip,
    /// All fields of A6 (RFC 2874, 3.1.3).
    A6,
}

/// This and the following tables are space-separated lists of `MNEMONIC=NUMBER`.
const ALGORITHMS: &str = "RSAMD5=1 DH=2 DSA=3 RSASHA1=5 NSEC3DSA=6 DSA-NSEC3-SHA1=6 NSEC3RSASHA1=7 RSASHA1-NSEC3-SHA1=7 \
    RSASHA256=8 RSASHA512=10 ECCGOST=12 ECC-GOST=12 ECDSAP256SHA256=13 ECDSA256=13 ECDSAP384SHA384=14 ECDSA384=14 \
    ED25519=15 ED448=16 SM2SM3=17 ECC-GOST12=23 INDIRECT=252 PRIVATEDNS=253 PRIVATEOID=254";
const DIGEST_TYPES: &str = "SHA-1=1 SHA1=1 SHA-256=2 SHA256=2 GOST=3 SHA-384=4 SHA384=4";
const CERTIFICATE_TYPES: &str =
    "PKIX=1 SPKI=2 PGP=3 IPKIX=4 ISPKI=5 IPGP=6 ACPKIX=7 IACPKIX=8 URI=253 OID=254";
const SCHEMES: &str = "NOTIFY=1";
const PROTOCOLS: &str = "icmp=1 tcp=6 udp=17";
const SERVICES: &str = "echo=7 discard=9 systat=11 daytime=13 netstat=15 qotd=17 chargen=19 ftp-data=20 ftp=21 ssh=22 \
    telnet=23 smtp=25 time=37 whois=43 domain=53 bootps=67 bootpc=68 tftp=69 gopher=70 finger=79 http=80 www=80 \
    kerberos=88 pop3=110 sunrpc=111 auth=113 nntp=119 ntp=123 imap=143 snmp=161 ldap=389 https=443 submission=587 \
    imaps=993 pop3s=995 tcpmux=1 rje=5 users=11 quote=17 mail=25 rlp=39 nameserver=42 name=42 nicname=43 tacacs=49 \
    link=87 supdup=95 hostname=101 hostnames=101 iso-tsap=102 x400=103 csnet-ns=105 rtelnet=107 pop2=109 pop-2=109 \
    pop-3=110 portmapper=111 ident=113 sftp=115 uucp-path=117 pwdgen=129 epmap=135 netbios-ns=137 netbios-dgm=138 \
    netbios-ssn=139 imap2=143 snmp-trap=162 snmptrap=162 xdmcp=177 bgp=179 irc=194 z3950=210 microsoft-ds=445 kpasswd=464 \
    smtps=465 submissions=465 isakmp=500 exec=512 biff=512 login=513 who=513 shell=514 syslog=514 printer=515 talk=517 \
    ntalk=518 route=520 timed=525 uucp=540 klogin=543 kshell=544 rtsp=554 nntps=563 ipp=631 ldaps=636 domain-s=853 \
    rsync=873 ftps=990 telnets=992 socks=1080 nfs=2049";
// The gateway types of IPSECKEY (RFC 4025, 2.3), which AMTRELAY uses too.
const GATEWAY_NONE: u8 = 0;
const GATEWAY_IPV4: u8 = 1;
const GATEWAY_IPV6: u8 = 2;
const GATEWAY_NAME: u8 = 3;
// The address formats of ATMA.
const AESA_FORMAT: u8 = 0;
const E164_FORMAT: u8 = 1;
/// The bit that negates an APL item. The rest of its byte is the length of the address.
const APL_NEGATION: u8 = 0x80;
const BASE32_RADIX: u32 = 32;
const TIME_FORMAT: &[BorrowedFormatItem<'_>] =
    format_description!("[year][month][day][hour][minute][second]");

type Words<'w, 't> = &'w [Token<'t>];

fn next_token<'w, 't>(words: &mut Words<'w, 't>) -> Option<&'w Token<'t>> {
    words.split_off_first()
}

fn next_word<'t>(words: &mut Words<'_, 't>) -> Option<&'t str> {
    Some(next_token(words)?.raw)
}

/// Parses a number, or a mnemonic from `table`.
fn parse_code<T: std::str::FromStr>(table: &str, word: &str) -> Option<T> {
    let mut entries = table.split(' ').filter_map(|entry| entry.split_once('='));
    let named = entries.find(|(mnemonic, _)| mnemonic.eq_ignore_ascii_case(word));
    parse_decimal(named.map_or(word, |(_, number)| number))
}

fn take_bytes<'d>(data: &mut &'d [u8], length: usize) -> Option<&'d [u8]> {
    data.split_off(..length)
}

fn take_array<const N: usize>(data: &mut &[u8]) -> Option<[u8; N]> {
    take_bytes(data, N)?.try_into().ok()
}

fn take_byte(data: &mut &[u8]) -> Option<u8> {
    data.split_off_first().copied()
}

/// Consumes a length-prefixed string.
fn take_string<'d>(data: &mut &'d [u8]) -> Option<&'d [u8]> {
    let length = take_byte(data)?;
    take_bytes(data, length.into())
}

fn format_name(data: &mut &[u8]) -> Option<String> {
    let length = name::wire_len(data)?;
    take_bytes(data, length).map(name::to_text)
}

impl Special {
    /// Consumes the field's words and appends its wire form.
    pub(super) fn parse(
        self,
        words: &mut Words<'_, '_>,
        names: NameSyntax<'_>,
        wire: &mut Vec<u8>,
    ) -> Option<()> {
        use std::mem::take as take_rest;

        match self {
            Self::Algorithm => wire.push(parse_code(ALGORITHMS, next_word(words)?)?),
            Self::DigestType => wire.push(parse_code(DIGEST_TYPES, next_word(words)?)?),
            Self::Scheme => wire.push(parse_code(SCHEMES, next_word(words)?)?),
            Self::CertificateType => {
                let certificate_type: u16 = parse_code(CERTIFICATE_TYPES, next_word(words)?)?;
                wire.extend(certificate_type.to_be_bytes());
            }
            Self::Type => wire.extend(parse_type_code(next_word(words)?)?.to_be_bytes()),
            Self::Time => wire.extend(parse_time(next_word(words)?)?.to_be_bytes()),
            Self::Bitmap => parse_type_bitmap(take_rest(words), wire)?,
            Self::NxtBitmap => wire.extend(parse_bitmap(take_rest(words), &parse_type_code)?),
            Self::Services => {
                let protocol = parse_code(PROTOCOLS, next_word(words)?)?;
                wire.push(protocol);
                let ports = parse_bitmap(take_rest(words), &|word| parse_code(SERVICES, word))?;
                wire.extend(ports);
            }
            Self::Salt => match next_word(words)? {
                "-" => wire.push(0),
                salt => put_string(&decode_hex(salt.as_bytes())?, wire)?,
            },
            Self::HashedName => put_string(&decode_base32_hex(next_word(words)?)?, wire)?,
            // A lone `-` stands for no data, so it is consumed and nothing is written.
            Self::DoaData if matches!(**words, [Token { raw: "-", .. }]) => *words = &[],
            Self::OptionalBase64 | Self::DoaData => {
                wire.extend(decode_base64(&concat_tokens(take_rest(words)))?)
            }
            Self::OptionalText => {
                if let Some(text) = next_token(words) {
                    put_string(&text.bytes, wire)?;
                }
            }
            Self::Eui48 => wire.extend(EUI48_GROUPS.parse(next_word(words)?)?),
            Self::Eui64 => wire.extend(EUI64_GROUPS.parse(next_word(words)?)?),
            Self::Locator => wire.extend(LOCATOR_GROUPS.parse(next_word(words)?)?),
            Self::Nsap => {
                let digits = next_word(words)?.to_ascii_lowercase().replace('.', "");
                wire.extend(decode_hex(digits.strip_prefix("0x")?.as_bytes())?);
            }
            Self::Atma => parse_atma(&next_word(words)?.replace('.', ""), wire)?,
            Self::Prefixes => {
                for token in take_rest(words) {
                    parse_prefix(token.raw, wire)?;
                }
            }
            Self::Gateway => {
                let kind: u8 = parse_decimal(next_word(words)?)?;
                let algorithm: u8 = parse_decimal(next_word(words)?)?;
                wire.extend([kind, algorithm]);
                parse_gateway(kind, next_token(words)?, names, wire)?;
            }
            Self::AmtRelay => {
                let d_bit = parse_decimal::<u8>(next_word(words)?).filter(|bit| *bit <= 1)?;
                let kind: u8 = parse_decimal(next_word(words)?)?;
                wire.push(d_bit << 7 | kind);
                // A missing relay is written as `.`, but BIND leaves that word out.
                if kind != GATEWAY_NONE || !words.is_empty() {
                    parse_gateway(kind, next_token(words)?, names, wire)?;
                }
            }
            Self::Hip => parse_hip(words, names, wire)?,
            Self::A6 => parse_a6(words, names, wire)?,
        }
        Some(())
    }

    /// Consumes the field's bytes and appends its words. The caller checks that they parse back to the same
    /// bytes.
    pub(super) fn format(self, data: &mut &[u8], words: &mut Vec<String>) -> Option<()> {
        use std::mem::take as take_rest;
        let type_name = |code| text::format_type(Rtype(code));
        match self {
            Self::Algorithm | Self::DigestType | Self::Scheme => words.push(take_byte(data)?.to_string()),
            Self::CertificateType => words.push(u16::from_be_bytes(take_array(data)?).to_string()),
            Self::Type => words.push(type_name(u16::from_be_bytes(take_array(data)?))),
            Self::Time => {
                let unix_s = u32::from_be_bytes(take_array(data)?);
                let time = OffsetDateTime::from_unix_timestamp(unix_s.into()).ok()?;
                words.push(time.format(TIME_FORMAT).ok()?);
            }
            Self::Bitmap => {
                while let Some(window) = take_byte(data) {
                    let bits = take_string(data)?;
                    for bit in set_bit_indices(bits) {
                        words.push(type_name(u16::from(window) << 8 | bit));
                    }
                }
            }
            Self::NxtBitmap => words.extend(set_bit_indices(take_rest(data)).map(type_name)),
            Self::Services => {
                words.push(take_byte(data)?.to_string());
                words.extend(set_bit_indices(take_rest(data)).map(|port| port.to_string()));
            }
            Self::Salt => words.push(match take_string(data)? {
                [] => "-".to_owned(),
                salt => encode_hex(salt),
            }),
            Self::HashedName => words.push(encode_base32_hex(take_string(data)?)?),
            Self::DoaData if data.is_empty() => words.push("-".to_owned()),
            Self::OptionalBase64 | Self::OptionalText if data.is_empty() => {}
            Self::OptionalBase64 | Self::DoaData => words.push(encode_base64(take_rest(data))),
            Self::OptionalText => words.push(quoted(take_string(data)?)),
            Self::Eui48 => words.push(EUI48_GROUPS.format(take_rest(data))),
            Self::Eui64 => words.push(EUI64_GROUPS.format(take_rest(data))),
            Self::Locator => words.push(LOCATOR_GROUPS.format(take_rest(data))),
            Self::Nsap => words.push(format!("0x{}", encode_hex(take_rest(data)))),
            Self::Atma => words.push(match take_byte(data)? {
                AESA_FORMAT => encode_hex(take_rest(data)),
                _ => format!("+{}", String::from_utf8_lossy(take_rest(data))),
            }),
            Self::Prefixes => {
                while !data.is_empty() {
                    words.push(format_prefix(data)?);
                }
            }
            Self::Gateway => {
                let [kind, algorithm] = take_array(data)?;
                words.extend([
                    kind.to_string(),
                    algorithm.to_string(),
                    format_gateway(kind, data)?,
                ]);
            }
            Self::AmtRelay => {
                let packed = take_byte(data)?;
                let d_bit = packed >> 7;
                let kind = packed & 0x7f;
                words.extend([d_bit.to_string(), kind.to_string(), format_gateway(kind, data)?]);
            }
            Self::Hip => format_hip(data, words)?,
            Self::A6 => format_a6(data, words)?,
        }
        Some(())
    }
}

/// Parses a record type's mnemonic or number.
fn parse_type_code(word: &str) -> Option<u16> {
    match text::parse_type(word) {
        Ok(Rtype(code)) => Some(code),
        Err(_) => parse_decimal(word),
    }
}

/// Appends an NSEC type bitmap. A type's high byte selects a window, and its low byte a bit in that window.
fn parse_type_bitmap(words: Words<'_, '_>, wire: &mut Vec<u8>) -> Option<()> {
    let mut windows: BTreeMap<u8, Vec<u8>> = BTreeMap::new();
    for token in words {
        let [window, bit] = parse_type_code(token.raw)?.to_be_bytes();
        set_bit(windows.entry(window).or_default(), bit.into());
    }
    for (window, bits) in windows {
        wire.push(window);
        put_string(&bits, wire)?;
    }
    Some(())
}

fn decode_base32_hex(word: &str) -> Option<Vec<u8>> {
    let mut digits = Vec::new();
    for character in word.chars() {
        digits.push(u8::try_from(character.to_digit(BASE32_RADIX)?).ok()?);
    }
    let (bytes, _padding) = regroup(&digits, 5, 8);
    Some(bytes)
}

fn encode_base32_hex(bytes: &[u8]) -> Option<String> {
    let (digits, padded_digit) = regroup(bytes, 8, 5);
    digits
        .into_iter()
        .chain(padded_digit)
        .map(|digit| char::from_digit(digit.into(), BASE32_RADIX))
        .collect()
}

/// Parses a signature time, which is either a date and time in UTC or a number of Unix seconds.
fn parse_time(word: &str) -> Option<u32> {
    if word.len() != "YYYYMMDDHHmmSS".len() {
        return parse_decimal(word);
    }
    let seconds = PrimitiveDateTime::parse(word, TIME_FORMAT)
        .ok()?
        .assume_utc()
        .unix_timestamp();
    // The time wraps around at 32 bits (RFC 4034, 3.1.5).
    u32::try_from(seconds.rem_euclid(1 << 32)).ok()
}

fn set_bit(bits: &mut Vec<u8>, bit: u16) {
    let index = usize::from(bit / 8);
    bits.resize(bits.len().max(index + 1), 0);
    bits[index] |= 0x80 >> (bit % 8);
}

/// Builds a bitmap with one bit set for each word. `parse_index` returns the index of a word's bit.
fn parse_bitmap(words: Words<'_, '_>, parse_index: &dyn Fn(&str) -> Option<u16>) -> Option<Vec<u8>> {
    let mut bits = Vec::new();
    for token in words {
        set_bit(&mut bits, parse_index(token.raw)?);
    }
    Some(bits)
}

/// Returns the indices of the set bits, starting from the most significant bit of the first byte.
fn set_bit_indices(bits: &[u8]) -> impl Iterator<Item = u16> {
    let flags = bits
        .iter()
        .flat_map(|byte| (0..8).map(move |bit| byte & (0x80 >> bit) != 0));
    flags
        .zip(0..=u16::MAX)
        .filter_map(|(is_set, bit)| is_set.then_some(bit))
}

/// Regroups digits of `from_bits` bits into digits of `to_bits` bits. Returns the complete digits and, if
/// bits are left over, a last digit that is padded with zeros.
fn regroup(digits: &[u8], from_bits: u32, to_bits: u32) -> (Vec<u8>, Option<u8>) {
    let lowest_digit = |value: u32| (value & ((1 << to_bits) - 1)).to_le_bytes()[0];
    let mut regrouped = Vec::new();
    // The lowest `pending_bits` bits of `buffer` have been read but not written yet.
    let mut buffer = 0_u32;
    let mut pending_bits = 0;
    for digit in digits {
        buffer = buffer << from_bits | u32::from(*digit);
        pending_bits += from_bits;
        while pending_bits >= to_bits {
            pending_bits -= to_bits;
            regrouped.push(lowest_digit(buffer >> pending_bits));
        }
    }
    let padded_digit = (pending_bits > 0).then(|| lowest_digit(buffer << (to_bits - pending_bits)));
    (regrouped, padded_digit)
}

/// The syntax of a value that is written as groups of hexadecimal digits.
struct HexGroups {
    separator: &'static str,
    count: usize,
    /// Number of digits in a group. In the input, leading zeros may be left out.
    width: usize,
}

const EUI48_GROUPS: HexGroups = HexGroups {
    separator: "-",
    count: 6,
    width: 2,
};
const EUI64_GROUPS: HexGroups = HexGroups {
    separator: "-",
    count: 8,
    width: 2,
};
const LOCATOR_GROUPS: HexGroups = HexGroups {
    separator: ":",
    count: 4,
    width: 4,
};

impl HexGroups {
    fn parse(&self, word: &str) -> Option<Vec<u8>> {
        let width = self.width;
        let groups: Vec<&str> = word.split(self.separator).collect();
        let is_valid =
            groups.len() == self.count && groups.iter().all(|group| (1..=width).contains(&group.len()));
        if !is_valid {
            return None;
        }
        let digits: String = groups.iter().map(|group| format!("{group:0>width$}")).collect();
        decode_hex(digits.as_bytes())
    }

    fn format(&self, bytes: &[u8]) -> String {
        let bytes_per_group = self.width / 2;
        let groups: Vec<String> = bytes.chunks(bytes_per_group).map(encode_hex).collect();
        groups.join(self.separator)
    }
}

fn parse_atma(word: &str, wire: &mut Vec<u8>) -> Option<()> {
    let (format, address) = match word.strip_prefix('+') {
        Some(e164) if e164.bytes().all(|digit| digit.is_ascii_digit()) => (E164_FORMAT, e164.into()),
        Some(_) => return None,
        None => (AESA_FORMAT, decode_hex(word.as_bytes())?),
    };
    if address.is_empty() {
        return None;
    }
    wire.push(format);
    wire.extend(&address);
    Some(())
}

/// Parses one APL item, `[!]FAMILY:ADDRESS/LENGTH`. The address is stored without its trailing zero bytes.
fn parse_prefix(word: &str, wire: &mut Vec<u8>) -> Option<()> {
    let (negation, word) = match word.strip_prefix('!') {
        Some(rest) => (APL_NEGATION, rest),
        None => (0, word),
    };
    let (family, network) = word.split_once(':')?;
    let (address, length) = network.split_once('/')?;
    let (family, mut octets) = match (family, address.parse().ok()?) {
        ("1", IpAddr::V4(address)) => (1, address.octets().to_vec()),
        ("2", IpAddr::V6(address)) => (2, address.octets().to_vec()),
        _ => return None,
    };
    let length = parse_decimal::<u8>(length).filter(|length| usize::from(*length) <= octets.len() * 8)?;
    while octets.last() == Some(&0) {
        octets.pop();
    }
    let octet_count = u8::try_from(octets.len()).ok()?;
    // The family is a 16-bit field.
    wire.extend([0, family, length, negation | octet_count]);
    wire.extend(octets);
    Some(())
}

fn format_prefix(data: &mut &[u8]) -> Option<String> {
    let [_family_high_byte, family, length, flags] = take_array(data)?;
    let octet_count = usize::from(flags & !APL_NEGATION);
    let mut octets = take_bytes(data, octet_count)?.to_vec();
    // Restore the trailing zero bytes, up to the size of an IPv6 address.
    octets.resize(16, 0);
    let negation = if flags & APL_NEGATION == 0 { "" } else { "!" };
    // Families 1 and 2 have the same numbers as the gateway types for IPv4 and IPv6.
    let address = format_gateway(family, &mut octets.as_slice())?;
    Some(format!("{negation}{family}:{address}/{length}"))
}

fn parse_gateway(kind: u8, token: &Token<'_>, names: NameSyntax<'_>, wire: &mut Vec<u8>) -> Option<()> {
    match kind {
        GATEWAY_NONE if token.raw == "." => {}
        GATEWAY_IPV4 => wire.extend(token.raw.parse::<Ipv4Addr>().ok()?.octets()),
        GATEWAY_IPV6 => wire.extend(token.raw.parse::<Ipv6Addr>().ok()?.octets()),
        GATEWAY_NAME => wire.extend(names.read(token).ok()?),
        _ => return None,
    }
    Some(())
}

fn format_gateway(kind: u8, data: &mut &[u8]) -> Option<String> {
    match kind {
        GATEWAY_NONE => Some(".".to_owned()),
        GATEWAY_IPV4 => Some(Ipv4Addr::from(take_array::<4>(data)?).to_string()),
        GATEWAY_IPV6 => Some(Ipv6Addr::from(take_array::<16>(data)?).to_string()),
        GATEWAY_NAME => format_name(data),
        _ => None,
    }
}

fn parse_hip(words: &mut Words<'_, '_>, names: NameSyntax<'_>, wire: &mut Vec<u8>) -> Option<()> {
    let algorithm = parse_decimal(next_word(words)?)?;
    let tag = decode_hex(next_word(words)?.as_bytes())?;
    let key = decode_base64(next_word(words)?.as_bytes())?;
    wire.extend([u8::try_from(tag.len()).ok()?, algorithm]);
    wire.extend(u16::try_from(key.len()).ok()?.to_be_bytes());
    wire.extend([tag, key].concat());
    while let Some(server) = next_token(words) {
        wire.extend(names.read(server).ok()?);
    }
    Some(())
}

fn format_hip(data: &mut &[u8], words: &mut Vec<String>) -> Option<()> {
    let [tag_length, algorithm] = take_array(data)?;
    let key_length = u16::from_be_bytes(take_array(data)?);
    words.push(algorithm.to_string());
    words.push(encode_hex(take_bytes(data, tag_length.into())?));
    words.push(encode_base64(take_bytes(data, key_length.into())?));
    while !data.is_empty() {
        words.push(format_name(data)?);
    }
    Some(())
}

/// Parses `PREFIX_LENGTH [SUFFIX] [PREFIX_NAME]`. The suffix holds the address bits after the prefix, and is
/// absent for a length of 128. The name is absent for a length of 0.
fn parse_a6(words: &mut Words<'_, '_>, names: NameSyntax<'_>, wire: &mut Vec<u8>) -> Option<()> {
    let prefix_len = parse_decimal::<u8>(next_word(words)?).filter(|prefix_len| *prefix_len <= 128)?;
    wire.push(prefix_len);
    if prefix_len < 128 {
        let address: Ipv6Addr = next_word(words)?.parse().ok()?;
        let suffix = address.to_bits() & (u128::MAX >> prefix_len);
        let whole_prefix_bytes = usize::from(prefix_len / 8);
        wire.extend(suffix.to_be_bytes().get(whole_prefix_bytes..)?);
    }
    if prefix_len > 0 {
        wire.extend(names.read(next_token(words)?).ok()?);
    }
    Some(())
}

fn format_a6(data: &mut &[u8], words: &mut Vec<String>) -> Option<()> {
    let prefix_len = take_byte(data)?;
    words.push(prefix_len.to_string());
    if prefix_len < 128 {
        let mut octets = [0; 16];
        let suffix = octets.get_mut(usize::from(prefix_len / 8)..)?;
        suffix.copy_from_slice(take_bytes(data, suffix.len())?);
        words.push(Ipv6Addr::from(octets).to_string());
    }
    if prefix_len > 0 {
        words.push(format_name(data)?);
    }
    Some(())
}
