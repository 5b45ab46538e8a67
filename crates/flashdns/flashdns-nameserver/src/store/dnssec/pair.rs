//! Private keys of the DNSSEC algorithms that FlashDNS signs with, and the key files of other servers.

use std::collections::BTreeMap;

use aws_lc_rs::{
    encoding::{AsBigEndian as _, AsDer as _, EcPrivateKeyBin},
    rand::SystemRandom,
    rsa::{self, KeyPairComponents, PublicKeyComponents},
    signature::{
        ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair,
        EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, RSA_PKCS1_SHA256, RSA_PKCS1_SHA512,
    },
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use flashdns_client::dnssec::Algorithm;

// DNSSEC algorithm numbers, from the IANA registry.
const RSASHA256: u8 = 8;
const RSASHA512: u8 = 10;
const ECDSAP256SHA256: u8 = 13;
const ECDSAP384SHA384: u8 = 14;
const ED25519: u8 = 15;

// DER tags.
const DER_INTEGER: u8 = 0x02;
const DER_OCTET_STRING: u8 = 0x04;
const DER_SEQUENCE: u8 = 0x30;

const MIN_RSA_MODULUS_BYTES: usize = 2048 / 8;

/// Why a key file cannot be used. The messages never quote the file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyFileError {
    #[error("this is neither a `.private` key file of BIND or PowerDNS nor an unencrypted PKCS #8 PEM file")]
    Format,
    #[error(
        "algorithm {0} is not supported; use RSASHA256 (8), RSASHA512 (10), ECDSAP256SHA256 (13), ECDSAP384SHA384 (14) or ED25519 (15)"
    )]
    Algorithm(u8),
    #[error("the field `{0}` is missing or is not base64")]
    Field(&'static str),
    #[error("RSA keys shorter than 2048 bits cannot sign; import only the DNSKEY of such a ZSK")]
    ShortRsa,
    #[error("the private key is invalid")]
    Invalid,
}

#[derive(Debug)]
enum Inner {
    Rsa(rsa::KeyPair),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

/// A private key with its DNSSEC algorithm.
#[derive(Debug)]
pub struct DnssecKeyPair {
    algorithm: u8,
    inner: Inner,
}

fn curve(algorithm: u8) -> &'static EcdsaSigningAlgorithm {
    match algorithm {
        ECDSAP384SHA384 => &ECDSA_P384_SHA384_FIXED_SIGNING,
        _ => &ECDSA_P256_SHA256_FIXED_SIGNING,
    }
}

impl From<EcdsaKeyPair> for DnssecKeyPair {
    /// Wraps a key pair, which must be on the P-256 curve.
    fn from(pair: EcdsaKeyPair) -> Self {
        Self {
            algorithm: ECDSAP256SHA256,
            inner: Inner::Ecdsa(pair),
        }
    }
}

impl DnssecKeyPair {
    pub(crate) fn generate(algorithm: u8) -> Option<Self> {
        let inner = match algorithm {
            RSASHA256 | RSASHA512 => Inner::Rsa(rsa::KeyPair::generate(rsa::KeySize::Rsa2048).ok()?),
            ECDSAP256SHA256 | ECDSAP384SHA384 => Inner::Ecdsa(EcdsaKeyPair::generate(curve(algorithm)).ok()?),
            ED25519 => Inner::Ed25519(Ed25519KeyPair::generate().ok()?),
            _ => return None,
        };
        Some(Self { algorithm, inner })
    }

    pub(crate) fn from_pkcs8(algorithm: u8, der: &[u8]) -> Option<Self> {
        let inner = match algorithm {
            RSASHA256 | RSASHA512 => Inner::Rsa(rsa::KeyPair::from_pkcs8(der).ok()?),
            ECDSAP256SHA256 | ECDSAP384SHA384 => {
                Inner::Ecdsa(EcdsaKeyPair::from_pkcs8(curve(algorithm), der).ok()?)
            }
            ED25519 => Inner::Ed25519(Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).ok()?),
            _ => return None,
        };
        Some(Self { algorithm, inner })
    }

    pub(crate) fn to_pkcs8(&self) -> Option<Vec<u8>> {
        Some(match &self.inner {
            Inner::Rsa(pair) => pair.as_der().ok()?.as_ref().to_vec(),
            Inner::Ecdsa(pair) => pair.to_pkcs8v1().ok()?.as_ref().to_vec(),
            Inner::Ed25519(pair) => pair.to_pkcs8v1().ok()?.as_ref().to_vec(),
        })
    }

    /// Returns the private scalar of an ECDSA key.
    pub(crate) fn scalar(&self) -> Option<Vec<u8>> {
        let Inner::Ecdsa(pair) = &self.inner else {
            return None;
        };
        let scalar: EcPrivateKeyBin<'_> = pair.private_key().as_be_bytes().ok()?;
        Some(scalar.as_ref().to_vec())
    }

    pub(crate) fn is_ecdsa(&self) -> bool {
        matches!(self.inner, Inner::Ecdsa(_))
    }

    /// Formats the key as a BIND `.private` file, without timing metadata.
    pub(super) fn to_key_file(&self) -> Option<String> {
        let values = match &self.inner {
            Inner::Rsa(_) => rsa_components(&self.to_pkcs8()?)?,
            Inner::Ecdsa(_) => vec![("PrivateKey", self.scalar()?)],
            Inner::Ed25519(_) => {
                // In PKCS #8 v1, the seed is the last 32 bytes (RFC 8410, 7).
                let pkcs8 = self.to_pkcs8()?;
                let seed = pkcs8.last_chunk::<32>()?;
                vec![("PrivateKey", seed.to_vec())]
            }
        };
        let name = Algorithm::from_number(self.algorithm)?
            .name()
            .to_ascii_uppercase();
        let mut text = format!(
            "Private-key-format: v1.3\nAlgorithm: {} ({name})\n",
            self.algorithm
        );
        text.extend(
            values
                .iter()
                .map(|(field, value)| format!("{field}: {}\n", STANDARD.encode(value))),
        );
        Some(text)
    }

    pub fn algorithm(&self) -> u8 {
        self.algorithm
    }

    /// Returns the public key in DNSKEY format (RFC 3110, RFC 6605, RFC 8080).
    pub fn public(&self) -> Vec<u8> {
        match &self.inner {
            Inner::Rsa(pair) => {
                let PublicKeyComponents::<Vec<u8>> { n, e } = pair.public_key().into();
                // The format is the exponent's length, the exponent and the modulus. The length fits in one
                // byte, because aws-lc accepts no larger exponent.
                let exponent_len = u8::try_from(e.len()).unwrap_or(0);
                [vec![exponent_len], e, n].concat()
            }
            // Skip the byte that marks an uncompressed point.
            Inner::Ecdsa(pair) => pair.public_key().as_ref().iter().skip(1).copied().collect(),
            Inner::Ed25519(pair) => pair.public_key().as_ref().to_vec(),
        }
    }

    pub fn sign(&self, data: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        match &self.inner {
            Inner::Rsa(pair) => {
                let padding = if self.algorithm == RSASHA512 {
                    &RSA_PKCS1_SHA512
                } else {
                    &RSA_PKCS1_SHA256
                };
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(padding, &random, data, &mut signature).ok()?;
                Some(signature)
            }
            Inner::Ecdsa(pair) => Some(pair.sign(&random, data).ok()?.as_ref().to_vec()),
            Inner::Ed25519(pair) => Some(pair.try_sign(data).ok()?.as_ref().to_vec()),
        }
    }
}

/// Iterates over the contents of consecutive DER values, without their tags and lengths.
fn der_values(mut der: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        // The tag is followed by a length below 128, or by 0x81 or 0x82 and a length of one or two bytes.
        let (length, rest) = match der {
            [_tag, length @ ..=0x7f, rest @ ..] | [_tag, 0x81, length, rest @ ..] => {
                (u16::from(*length), rest)
            }
            [_tag, 0x82, high, low, rest @ ..] => (u16::from_be_bytes([*high, *low]), rest),
            _ => return None,
        };
        let (value, following) = rest.split_at_checked(length.into())?;
        der = following;
        Some(value)
    })
}

/// Extracts the components of an RSA key from aws-lc's PKCS #8 encoding (RFC 5208, 5; RFC 8017, A.1.2),
/// paired with BIND's field names.
fn rsa_components(pkcs8: &[u8]) -> Option<Vec<(&'static str, Vec<u8>)>> {
    // A PrivateKeyInfo is a sequence of the version, the algorithm and the encoded key.
    let key_info = der_values(pkcs8).next()?;
    let encoded_key = der_values(key_info).nth(2)?;
    // An RSAPrivateKey is a sequence of the version and the numbers, which may start with a zero sign byte.
    let rsa_key = der_values(encoded_key).next()?;
    let mut numbers = der_values(rsa_key)
        .skip(1)
        .map(|number| number.strip_prefix(&[0]).unwrap_or(number));
    let fields = [
        "Modulus",
        "PublicExponent",
        "PrivateExponent",
        "Prime1",
        "Prime2",
        "Exponent1",
        "Exponent2",
        "Coefficient",
    ];
    let mut components = Vec::new();
    for field in fields {
        let number = numbers.next()?;
        components.push((field, number.to_vec()));
    }
    Some(components)
}

/// A private key file.
#[derive(Debug)]
pub struct KeyFile {
    pub pair: DnssecKeyPair,
    /// Whether BIND's timing metadata says that the key does not currently sign.
    pub is_inactive: bool,
}

impl KeyFile {
    /// Parses a key file in PKCS #8 PEM or BIND format. A PEM file does not specify the hash of an RSA key,
    /// so `algorithm` selects it; the default is SHA-256.
    pub fn read(text: &str, algorithm: Option<u8>, now_s: u64) -> Result<Self, KeyFileError> {
        const BYTE_ORDER_MARK: char = '\u{feff}';
        let text = text.trim_start_matches(BYTE_ORDER_MARK);
        match text.split_once("-----BEGIN PRIVATE KEY-----") {
            Some((_, after_begin)) => Self::read_pem(after_begin, algorithm),
            None => Self::read_bind(text, now_s),
        }
    }

    /// Parses the text that follows the `BEGIN` line of a PEM file.
    fn read_pem(after_begin: &str, preferred_algorithm: Option<u8>) -> Result<Self, KeyFileError> {
        let (body, _) = after_begin.split_once("-----END").ok_or(KeyFileError::Format)?;
        let der = decode_base64(body).ok_or(KeyFileError::Format)?;
        // The file does not name a DNSSEC algorithm, so use the first one that accepts the key.
        let pair = preferred_algorithm
            .into_iter()
            .chain([ECDSAP256SHA256, ECDSAP384SHA384, ED25519, RSASHA256])
            .find_map(|algorithm| DnssecKeyPair::from_pkcs8(algorithm, &der));
        Ok(Self {
            pair: pair.ok_or(KeyFileError::Invalid)?,
            is_inactive: false,
        })
    }

    /// Parses BIND's format, which has one `Name: value` pair per line.
    fn read_bind(text: &str, now_s: u64) -> Result<Self, KeyFileError> {
        let lines = text.split(['\r', '\n']).filter_map(|line| line.split_once(':'));
        let fields: BTreeMap<String, &str> = lines
            .map(|(name, value)| (name.trim().to_ascii_lowercase(), value.trim()))
            .collect();

        // The value looks like `13 (ECDSAP256SHA256)`.
        let algorithm_text = fields.get("algorithm").ok_or(KeyFileError::Format)?;
        let number = algorithm_text
            .split_whitespace()
            .next()
            .ok_or(KeyFileError::Format)?;
        let algorithm: u8 = number.parse().map_err(|_| KeyFileError::Format)?;

        let time = |name: &str| fields.get(name).and_then(|value| unix_time(value));
        let is_retired = time("inactive").is_some_and(|at_s| at_s <= now_s);
        let is_not_active_yet = match time("activate") {
            Some(at_s) => at_s > now_s,
            // A key that is published without an activation time is a standby key.
            None => time("publish").is_some(),
        };
        Ok(Self {
            pair: DnssecKeyPair {
                algorithm,
                inner: from_fields(algorithm, &fields)?,
            },
            is_inactive: is_retired || is_not_active_yet,
        })
    }
}

fn decode_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text.split_whitespace().collect::<String>()).ok()
}

/// Parses a UTC time in the form `YYYYMMDDHHMMSS`.
fn unix_time(text: &str) -> Option<u64> {
    let two_digits_at = |offset: usize| text.get(offset..offset + 2)?.parse::<u8>().ok();
    let year = text.get(..4)?.parse().ok()?;
    let month = time::Month::try_from(two_digits_at(4)?).ok()?;
    let day = two_digits_at(6)?;
    let hour = two_digits_at(8)?;
    let minute = two_digits_at(10)?;
    let second = two_digits_at(12)?;
    let date = time::Date::from_calendar_date(year, month, day).ok()?;
    let moment = date.with_hms(hour, minute, second).ok()?;
    moment.assume_utc().unix_timestamp().try_into().ok()
}

/// Builds a key from the fields of a BIND key file, whose names must be in lower case.
fn from_fields(algorithm: u8, fields: &BTreeMap<String, &str>) -> Result<Inner, KeyFileError> {
    let field = |name: &'static str| {
        let value = fields.get(&name.to_ascii_lowercase());
        value
            .and_then(|value| decode_base64(value))
            .ok_or(KeyFileError::Field(name))
    };
    let inner = match algorithm {
        RSASHA256 | RSASHA512 => {
            let n = field("Modulus")?;
            let e = field("PublicExponent")?;
            if n.len() < MIN_RSA_MODULUS_BYTES {
                return Err(KeyFileError::ShortRsa);
            }
            rsa::KeyPair::from_components(&KeyPairComponents {
                public_key: PublicKeyComponents { n, e },
                d: field("PrivateExponent")?,
                p: field("Prime1")?,
                q: field("Prime2")?,
                dP: field("Exponent1")?,
                dQ: field("Exponent2")?,
                qInv: field("Coefficient")?,
            })
            .map(Inner::Rsa)
        }
        ECDSAP256SHA256 | ECDSAP384SHA384 => {
            let length: u8 = if algorithm == ECDSAP256SHA256 { 32 } else { 48 };
            // BIND drops the scalar's leading zeros, so they are restored.
            let scalar = field("PrivateKey")?;
            let zeros = usize::from(length)
                .checked_sub(scalar.len())
                .ok_or(KeyFileError::Invalid)?;
            // Encode an ECPrivateKey (RFC 5915) with only the version and the scalar; the library derives
            // the public key. Each DER value is a tag, a length and the content. The sequence holds the
            // three bytes of the version, and the scalar with its two-byte header.
            let sequence_header = vec![DER_SEQUENCE, 3 + 2 + length];
            let version_1 = vec![DER_INTEGER, 1, 1];
            let octet_string_header = vec![DER_OCTET_STRING, length];
            let der = [
                sequence_header,
                version_1,
                octet_string_header,
                vec![0; zeros],
                scalar,
            ]
            .concat();
            EcdsaKeyPair::from_private_key_der(curve(algorithm), &der).map(Inner::Ecdsa)
        }
        ED25519 => Ed25519KeyPair::from_seed_unchecked(&field("PrivateKey")?).map(Inner::Ed25519),
        other => return Err(KeyFileError::Algorithm(other)),
    };
    inner.map_err(|_| KeyFileError::Invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key of RFC 6605, 6.1.
    const P256: &str = "Private-key-format: v1.2\nAlgorithm: 13 (ECDSAP256SHA256)\n\
        PrivateKey: GU6SnQ/Ou+xC5RumuIUIuJZteXT2z0O/ok1s38Et6mQ=\n";
    const PUBLIC: &str =
        "GojIhhXUN/u4v54ZQqGSnyhWJwaubCvTmeexv7bR6edbkrSqQpF64cYbcB7wNcP+e+MAnLr+Wi9xMWyQLc8NAA==";

    #[test]
    fn key_files_parse_in_every_format_and_line_ending() {
        let der = KeyFile::read(P256, None, 0).unwrap().pair.to_pkcs8().unwrap();
        let pem = format!(
            "-----BEGIN PRIVATE KEY-----\r\n{}\r\n-----END PRIVATE KEY-----",
            STANDARD.encode(der)
        );
        for text in [
            P256.to_owned(),
            format!("\u{feff}{}", P256.replace('\n', " \r\n")),
            P256.replace('\n', "\r"),
            pem,
        ] {
            let file = KeyFile::read(&text, None, 0).unwrap();
            assert_eq!(STANDARD.encode(file.pair.public()), PUBLIC);
        }
    }

    #[test]
    fn exported_keys_read_back() {
        for algorithm in Algorithm::ALL {
            let pair = DnssecKeyPair::generate(algorithm.number()).unwrap();
            let parsed = KeyFile::read(&pair.to_key_file().unwrap(), None, 0).unwrap().pair;
            assert_eq!(parsed.public(), pair.public());
            assert_eq!(parsed.to_key_file(), pair.to_key_file());
        }
    }

    #[test]
    fn timing_metadata_says_whether_a_key_signs() {
        let text = format!("{P256}Activate: 19700102000000\nInactive: 19700103000000\n");
        // The key signs from one day (86,400 seconds) after the epoch until two days after it.
        let is_inactive_at = |now_s| KeyFile::read(&text, None, now_s).unwrap().is_inactive;
        assert!(is_inactive_at(86_399));
        assert!(!is_inactive_at(86_400));
        assert!(is_inactive_at(172_800));
    }

    #[test]
    fn unusable_files_are_refused_with_the_cause() {
        let error = |text: &str| KeyFile::read(text, None, 0).unwrap_err();
        assert_eq!(error("example. IN DNSKEY 257 3 13 AAAA"), KeyFileError::Format);
        assert_eq!(error("Algorithm: 5 (RSASHA1)"), KeyFileError::Algorithm(5));
        assert_eq!(error("Algorithm: 13"), KeyFileError::Field("PrivateKey"));
        assert_eq!(error("Algorithm: 13\nPrivateKey: AA=="), KeyFileError::Invalid);
        assert_eq!(
            error("Algorithm: 8\nModulus: AQAB\nPublicExponent: AQAB"),
            KeyFileError::ShortRsa
        );
    }
}
