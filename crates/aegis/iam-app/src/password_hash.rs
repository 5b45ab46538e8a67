//! Parses and verifies password hashes imported from other systems. Their cost is limited to about a second,
//! because any unauthenticated client can make Aegis compute one.

use std::fmt;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use aws_lc_rs::pbkdf2;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use iam_authn::password;

const MAX_PBKDF2_ITERATIONS: u32 = 2_000_000;
const MIN_BCRYPT_COST: u32 = 4;
const MAX_BCRYPT_COST: u32 = 14;
const MAX_ARGON2_KIB: u32 = 256 << 10;
/// Limit on the product of Argon2's memory size and number of passes.
const MAX_ARGON2_WORK_KIB: u32 = 1 << 20;
/// Argon2 1.0 and 1.3.
const ARGON2_VERSIONS: [u32; 2] = [0x10, 0x13];

// The accepted sizes of a hash's parts.
const MAX_PBKDF2_SALT_BYTES: usize = 256;
const PBKDF2_HASH_BYTES: RangeInclusive<usize> = 16..=256;
const ARGON2_SALT_BYTES: RangeInclusive<usize> = 8..=48;
const ARGON2_HASH_BYTES: RangeInclusive<usize> = 16..=64;
const ARGON2_LANES: RangeInclusive<u32> = 1..=64;
const MIN_ARGON2_KIB_PER_LANE: u32 = 8;

/// A PHC string (the Password Hashing Competition's format) for Argon2 has the most `$`-separated fields.
const MAX_FIELDS: usize = 6;

// Lengths in characters, by which `looks_like_hash` recognises a digest.
const MD5_CRYPT_CHARS: usize = 22;
const DES_CRYPT_CHARS: usize = 13;
const HEX_128_BIT_CHARS: usize = 32;
const PADDED_BASE64_128_BIT_CHARS: usize = 24;
const MIN_UNPADDED_BASE64_CHARS: usize = 40;

/// Returns the algorithm of a supported PBKDF2 variant, and its block length in bytes.
fn pbkdf2_variant(name: &str) -> Option<(pbkdf2::Algorithm, usize)> {
    match name {
        "pbkdf2" => Some((pbkdf2::PBKDF2_HMAC_SHA1, 20)),
        "pbkdf2-sha256" => Some((pbkdf2::PBKDF2_HMAC_SHA256, 32)),
        "pbkdf2-sha512" => Some((pbkdf2::PBKDF2_HMAC_SHA512, 64)),
        _ => None,
    }
}

/// The reason why a hash cannot be imported. The message never contains the hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HashError {
    #[error("the password hash is damaged, or not PBKDF2, bcrypt or Argon2")]
    Unsupported,
    #[error("the password hash is too costly to verify")]
    TooCostly,
}

/// A parsed password hash. `Display` produces the stored form: a PHC string, or bcrypt's native format.
pub(crate) enum PasswordHash {
    Pbkdf2 {
        name: String,
        iterations: u32,
        salt: Vec<u8>,
        hash: Vec<u8>,
    },
    Bcrypt {
        cost: u32,
        text: String,
    },
    Argon2 {
        variant: String,
        version: u32,
        memory_kib: u32,
        passes: u32,
        lanes: u32,
        salt: Vec<u8>,
        hash: Vec<u8>,
    },
}

/// Decodes base64, including Passlib's variant, which uses `.` for `+`.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD_NO_PAD
        .decode(text.trim_end_matches('=').replace('.', "+"))
        .ok()
}

/// Returns a number from a list such as `m=256,t=2,p=2`.
fn parameter(list: &str, name: &str) -> Option<u32> {
    list.split(',')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

impl PasswordHash {
    /// Reads a PHC string, or the forms of Django, Passlib, Spring Security and OpenLDAP.
    pub(crate) fn parse(text: &str) -> Result<Self, HashError> {
        let parsed = Self::parse_fields(text).ok_or(HashError::Unsupported)?;
        if !parsed.is_valid() {
            return Err(HashError::Unsupported);
        }
        if !parsed.is_affordable() {
            return Err(HashError::TooCostly);
        }
        Ok(parsed)
    }

    fn is_valid(&self) -> bool {
        match self {
            Self::Pbkdf2 {
                name,
                iterations,
                salt,
                hash,
            } => {
                pbkdf2_variant(name).is_some()
                    && *iterations > 0
                    && salt.len() <= MAX_PBKDF2_SALT_BYTES
                    && PBKDF2_HASH_BYTES.contains(&hash.len())
            }
            Self::Bcrypt { cost, text } => {
                *cost >= MIN_BCRYPT_COST && text.parse::<bcrypt::HashParts>().is_ok()
            }
            Self::Argon2 {
                variant,
                version,
                memory_kib,
                passes,
                lanes,
                salt,
                hash,
            } => {
                matches!(variant.as_str(), "id" | "i" | "d")
                    && ARGON2_VERSIONS.contains(version)
                    && *passes > 0
                    && ARGON2_LANES.contains(lanes)
                    && *memory_kib >= MIN_ARGON2_KIB_PER_LANE * lanes
                    && ARGON2_SALT_BYTES.contains(&salt.len())
                    && ARGON2_HASH_BYTES.contains(&hash.len())
            }
        }
    }

    fn is_affordable(&self) -> bool {
        match self {
            Self::Pbkdf2 { iterations, .. } => *iterations <= MAX_PBKDF2_ITERATIONS,
            Self::Bcrypt { cost, .. } => *cost <= MAX_BCRYPT_COST,
            Self::Argon2 {
                memory_kib, passes, ..
            } => *memory_kib <= MAX_ARGON2_KIB && memory_kib.saturating_mul(*passes) <= MAX_ARGON2_WORK_KIB,
        }
    }

    /// Splits a hash into its fields, without validating their values.
    fn parse_fields(text: &str) -> Option<Self> {
        // OpenLDAP, Spring Security and Django put a prefix of their own before a standard hash.
        let prefixes = ["{CRYPT}", "{ARGON2}", "{bcrypt}", "{argon2}", "bcrypt$", "argon2"];
        let text = prefixes
            .iter()
            .find_map(|prefix| text.strip_prefix(prefix))
            .unwrap_or(text);
        // Turns Django's `pbkdf2_sha256` into `pbkdf2-sha256`, and `pbkdf2_sha1` into `pbkdf2`.
        let pbkdf2_name = |name: &str| name.replace('_', "-").trim_end_matches("-sha1").to_owned();

        // The number of fields identifies the scheme. A leading `$` makes the first field empty. The split
        // stops at one field too many, which matches no scheme.
        let fields: Vec<&str> = text.splitn(MAX_FIELDS + 1, '$').collect();
        Some(match fields[..] {
            // `$2y$COST$SALTHASH`. It has as many fields as Django's form, so this arm comes first.
            ["", "2a" | "2b" | "2y", cost, _salt_and_hash] if text.is_ascii() => Self::Bcrypt {
                cost: cost.parse().ok()?,
                text: text.to_owned(),
            },
            // Django's `pbkdf2_sha256$ITERATIONS$SALT$HASH`. Its salt is not encoded.
            [name, iterations, salt, hash] => Self::Pbkdf2 {
                name: pbkdf2_name(name),
                iterations: iterations.parse().ok()?,
                salt: salt.into(),
                hash: decode_base64(hash)?,
            },
            // `$pbkdf2-sha256$COST$SALT$HASH`. PHC writes the cost as `i=1000`, and Passlib as a bare number.
            ["", name, cost, salt, hash] => Self::Pbkdf2 {
                name: pbkdf2_name(name),
                iterations: parameter(cost, "i").or_else(|| cost.parse().ok())?,
                salt: decode_base64(salt)?,
                hash: decode_base64(hash)?,
            },
            // `$argon2id$v=19$m=256,t=2,p=2$SALT$HASH`
            ["", name, version, cost, salt, hash] => Self::Argon2 {
                variant: name.strip_prefix("argon2")?.to_owned(),
                version: parameter(version, "v")?,
                memory_kib: parameter(cost, "m")?,
                passes: parameter(cost, "t")?,
                lanes: parameter(cost, "p")?,
                salt: decode_base64(salt)?,
                hash: decode_base64(hash)?,
            },
            _ => return None,
        })
    }
}

impl fmt::Display for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let encode = |bytes: &[u8]| STANDARD_NO_PAD.encode(bytes);
        match self {
            Self::Bcrypt { text, .. } => f.write_str(text),
            Self::Pbkdf2 {
                name,
                iterations,
                salt,
                hash,
            } => {
                write!(f, "${name}$i={iterations}${}${}", encode(salt), encode(hash))
            }
            Self::Argon2 {
                variant,
                version,
                memory_kib,
                passes,
                lanes,
                salt,
                hash,
            } => {
                write!(
                    f,
                    "$argon2{variant}$v={version}$m={memory_kib},t={passes},p={lanes}"
                )?;
                write!(f, "${}${}", encode(salt), encode(hash))
            }
        }
    }
}

/// Guesses whether a value in an imported password column is a hash of any scheme: it has a scheme prefix, or
/// a run of hex or base64 as long as a digest.
pub(crate) fn looks_like_hash(text: &str) -> bool {
    let django_schemes = ["pbkdf2", "argon2$", "bcrypt$", "bcrypt_", "scrypt"];
    has_delimited_scheme(text)
        || contains_digest(text)
        || django_schemes.iter().any(|name| text.starts_with(name))
}

/// Recognises `$SCHEME$DIGEST` and `{SCHEME}DIGEST`.
fn has_delimited_scheme(text: &str) -> bool {
    let is_scheme = |name: &str| {
        !name.is_empty()
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let has_scheme = |open: char, close: char, min_digest_len: usize| {
        let parts = text.strip_prefix(open).and_then(|rest| rest.split_once(close));
        parts.is_some_and(|(name, digest)| is_scheme(name) && digest.len() >= min_digest_len)
    };
    // Each form is paired with the shortest digest that it can have.
    has_scheme('$', '$', MD5_CRYPT_CHARS) || has_scheme('{', '}', DES_CRYPT_CHARS)
}

fn contains_digest(text: &str) -> bool {
    let is_base64_char = |c: char| c.is_ascii_alphanumeric() || "+/=.-_".contains(c);
    let mut hex_runs = text.split(|c: char| !c.is_ascii_hexdigit());
    let mut base64_runs = text.split(|c: char| !is_base64_char(c));
    hex_runs.any(|run| run.len() >= HEX_128_BIT_CHARS) || base64_runs.any(is_base64_digest)
}

/// Guesses whether a run of base64 characters is a digest rather than a passphrase.
fn is_base64_digest(run: &str) -> bool {
    let is_padded_digest = run.len() >= PADDED_BASE64_128_BIT_CHARS && run.ends_with('=');
    // In random base64, well over one character in six is a capital. A long passphrase has fewer.
    let capitals = run.matches(char::is_uppercase).count();
    let looks_random = run.len() >= MIN_UNPADDED_BASE64_CHARS && capitals * 6 >= run.len();
    is_padded_digest || looks_random
}

/// Like [`password::verify`], but also accepts imported hashes. `stored` is `None` for an unknown user.
pub(crate) fn verify(candidate: &str, stored: Option<&str>) -> bool {
    let Some(stored_hash) = stored else {
        return password::verify(candidate, None);
    };
    let is_own_hash = password::is_current(stored_hash);
    let is_too_long = candidate.len() > password::MAX_LENGTH;
    if is_own_hash || is_too_long {
        return password::verify(candidate, stored);
    }

    // First do the same work as for an unknown user. Otherwise a cheap hash would be verified so fast that it
    // would reveal that the user exists.
    let _timing_padding = password::verify(candidate, None);
    if candidate.is_empty() {
        return false;
    }
    match PasswordHash::parse(stored_hash) {
        Ok(PasswordHash::Pbkdf2 {
            name,
            iterations,
            salt,
            mut hash,
        }) => {
            let Some((algorithm, block_len)) = pbkdf2_variant(&name) else {
                return false;
            };
            let Some(iterations) = NonZeroU32::new(iterations) else {
                return false;
            };
            // Verify only the first block. Each further block costs as much and adds no assurance.
            hash.truncate(block_len);
            pbkdf2::verify(algorithm, iterations, &salt, candidate.as_bytes(), &hash).is_ok()
        }
        Ok(PasswordHash::Bcrypt { .. }) => bcrypt::verify(candidate, stored_hash).unwrap_or(false),
        // Aegis's own hashes are Argon2 too, so the same function verifies an imported Argon2 hash.
        Ok(PasswordHash::Argon2 { .. }) => password::verify(candidate, stored),
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The password of the next three hashes, which were made with Python's hashlib and libxcrypt.
    const PASSWORD: &str = "seven blue kettles sing";
    const DJANGO_PBKDF2: &str = "pbkdf2_sha256$1000$salt$Mo9oLKJSFKhQ6YA0iIPVZCrRFA3rNxHmpjg0rxii09w=";
    const PASSLIB_PBKDF2: &str = "$pbkdf2$1000$c2FsdA$Egs1fASrTge86xyJkzJBGKxCk3I";
    const OPENLDAP_BCRYPT: &str = "{CRYPT}$2y$04$abcdefghijklmnopqrstuu1Ic5u/rElRXWrv5SYteOWe5Y4mog5he";
    /// A test vector of Argon2's reference implementation, for the password `password`.
    const ARGON2: &str =
        "$argon2i$v=19$m=256,t=2,p=2$c29tZXNhbHQ$T/XOJ2mh1/TIpJHfCdQan76Q5esCFVoT5MAeIM1Oq2E";

    #[test]
    fn the_password_verifies_and_the_hash_does_not() {
        for (hash, password) in [
            (DJANGO_PBKDF2, PASSWORD),
            (PASSLIB_PBKDF2, PASSWORD),
            (OPENLDAP_BCRYPT, PASSWORD),
            (ARGON2, "password"),
        ] {
            let stored = PasswordHash::parse(hash).unwrap().to_string();
            assert!(looks_like_hash(hash) && verify(password, Some(&stored)), "{hash}");
            assert!(!verify(hash, Some(&stored)), "{hash}");
        }
    }

    #[test]
    fn costs_are_limited_and_digests_are_long_enough() {
        for (hash, expected) in [
            (DJANGO_PBKDF2.replace("$1000$", "$2000001$"), HashError::TooCostly),
            (OPENLDAP_BCRYPT.replace("$04$", "$15$"), HashError::TooCostly),
            (ARGON2.replace("m=256", "m=4194304"), HashError::TooCostly),
            (ARGON2.replace("t=2", "t=4294967295"), HashError::TooCostly),
            // The digest is empty.
            ("pbkdf2_sha256$1000$salt$".to_owned(), HashError::Unsupported),
        ] {
            assert_eq!(PasswordHash::parse(&hash).err(), Some(expected), "{hash}");
        }
    }

    #[test]
    fn unsupported_hashes_are_distinguished_from_passwords() {
        for hash in [
            "5f4dcc3b5aa765d61d8327deb882cf99",
            "{SSHA}aaaabbbbccccddddeeeeffffgggghhhh",
            "$1$salt$qJH7.N4xYta3aEG/dfqo/0",
            "X03MO1qnZdYdgyfeuILPmQ==",
        ] {
            assert!(looks_like_hash(hash), "{hash}");
        }
        for password in [
            "$ecret$auce-2026",
            "x7Kq9mPw2LzRx7Kq9mPw",
            "seven-blue-kettles-sing-in-the-early-morning",
        ] {
            assert!(!looks_like_hash(password), "{password}");
        }
    }
}
