//! DNS cookies (RFC 7873, RFC 9018). A client that returns a valid server cookie proves that its source
//! address is not spoofed.
//!
//! ```text
//!   server cookie: version 1 | 0 0 0 | Unix time (4) | SipHash-2-4 of client cookie, preceding fields and address (8)
//! ```
//! All servers share the same secrets, so each accepts the cookies of the others. Creating and validating a
//! cookie is stateless.

use std::net::IpAddr;

use crate::serial;

/// The SipHash key for server cookies.
pub type Secret = [u8; 16];
pub(crate) const CLIENT_COOKIE_LEN: usize = 8;
/// Length of the server cookies that this server creates.
pub(crate) const SERVER_COOKIE_LEN: usize = 16;
const VERSION: u8 = 1;
/// A cookie older than this is replaced with a new one (RFC 9018, 4.3).
const RENEW_AFTER_S: u32 = 1800;
/// A cookie older than this is invalid.
const MAX_AGE_S: u32 = 3600;
/// How far in the future a cookie's timestamp may be, to allow for clock skew between servers.
const MAX_CLOCK_SKEW_S: u32 = 300;

/// The inputs for creating and validating the server cookie of one query.
#[derive(Clone, Copy, Debug)]
pub struct Cookies<'s> {
    /// The secret for new cookies.
    pub current: &'s Secret,
    /// Other accepted secrets: the previous one and the next one.
    pub others: &'s [Secret],
    /// The low 32 bits of the current Unix time.
    pub now_s: u32,
    /// The source address of the query.
    pub client: IpAddr,
}

/// The cookie option of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CookieOption<'q> {
    pub(crate) client: &'q [u8; 8],
    /// The server cookie: 8 to 32 bytes, or empty.
    pub(crate) server: &'q [u8],
}

impl<'q> CookieOption<'q> {
    /// Parses the option's data. Returns `None` if it is malformed (RFC 7873, 5.2.2).
    pub(crate) fn read(data: &'q [u8]) -> Option<Self> {
        let (client, server) = data.split_first_chunk()?;
        let is_valid_length = matches!(server.len(), 0 | 8..=32);
        if !is_valid_length {
            return None;
        }
        Some(Self { client, server })
    }
}

/// Returns the creation time of a server cookie, or `None` if it is too short or has another version.
fn creation_time_s(server_cookie: &[u8]) -> Option<u32> {
    let head = server_cookie.first_chunk::<8>()?;
    // The reserved bytes may have any value; the hash covers them (RFC 9018, 4.2).
    let [VERSION, _, _, _, time @ ..] = *head else {
        return None;
    };
    Some(u32::from_be_bytes(time))
}

impl Cookies<'_> {
    /// Whether the option has a server cookie that is not expired and was created for this client with an
    /// accepted secret.
    pub(crate) fn is_valid(&self, option: CookieOption<'_>) -> bool {
        // The head is the version, the reserved bytes and the time. The hash follows it.
        let Some((head, hash)) = option.server.split_first_chunk::<8>() else {
            return false;
        };
        let Ok(hash) = <[u8; 8]>::try_from(hash) else {
            return false;
        };
        let Some(created_s) = creation_time_s(option.server) else {
            return false;
        };

        // The 32-bit times wrap around, so they are compared like serial numbers (RFC 1982).
        let age = self.now_s.wrapping_sub(created_s);
        let is_past = serial::compare(created_s, self.now_s).is_some_and(std::cmp::Ordering::is_le);
        let is_fresh = if is_past {
            age <= MAX_AGE_S
        } else {
            created_s.wrapping_sub(self.now_s) <= MAX_CLOCK_SKEW_S
        };

        let secrets = std::iter::once(self.current).chain(self.others);
        let mut hash_matches = false;
        for secret in secrets {
            let expected = self.hash(secret, option.client, *head);
            // Compare whole words, so that timing does not reveal how many bytes of the hash matched.
            hash_matches |= u64::from_ne_bytes(expected) == u64::from_ne_bytes(hash);
        }
        is_fresh && hash_matches
    }

    /// Returns the server cookie for the response: the one that the client sent if it is valid and recent,
    /// otherwise a new one.
    pub(crate) fn response_cookie(&self, option: CookieOption<'_>) -> [u8; SERVER_COOKIE_LEN] {
        if let Ok(existing) = <[u8; SERVER_COOKIE_LEN]>::try_from(option.server)
            && let Some(created_s) = creation_time_s(&existing)
            && self.now_s.wrapping_sub(created_s) < RENEW_AFTER_S
            && self.is_valid(option)
        {
            return existing;
        }

        let mut head = [VERSION, 0, 0, 0, 0, 0, 0, 0];
        head[4..].copy_from_slice(&self.now_s.to_be_bytes());
        let mut cookie = [0; SERVER_COOKIE_LEN];
        cookie[..8].copy_from_slice(&head);
        cookie[8..].copy_from_slice(&self.hash(self.current, option.client, head));
        cookie
    }

    /// Hashes the client cookie, the head of the server cookie, and the client's address of 4 or 16 bytes.
    fn hash(&self, secret: &Secret, client_cookie: &[u8; 8], head: [u8; 8]) -> [u8; 8] {
        let mut buffer = [0; 32];
        buffer[..8].copy_from_slice(client_cookie);
        buffer[8..16].copy_from_slice(&head);
        let data = match self.client {
            IpAddr::V4(v4) => {
                buffer[16..20].copy_from_slice(&v4.octets());
                &buffer[..20]
            }
            IpAddr::V6(v6) => {
                buffer[16..].copy_from_slice(&v6.octets());
                &buffer[..]
            }
        };
        siphash_2_4(secret, data).to_le_bytes()
    }
}

/// SipHash-2-4 (Aumasson and Bernstein), which RFC 9018 requires.
fn siphash_2_4(key: &Secret, data: &[u8]) -> u64 {
    fn round(v: &mut [u64; 4]) {
        let [a, b, c, d] = v;
        *a = a.wrapping_add(*b);
        *b = b.rotate_left(13) ^ *a;
        *a = a.rotate_left(32);
        *c = c.wrapping_add(*d);
        *d = d.rotate_left(16) ^ *c;
        *a = a.wrapping_add(*d);
        *d = d.rotate_left(21) ^ *a;
        *c = c.wrapping_add(*b);
        *b = b.rotate_left(17) ^ *c;
        *c = c.rotate_left(32);
    }
    // Reads up to eight bytes as a little-endian number.
    let word = |bytes: &[u8]| {
        let mut word = [0; 8];
        for (slot, byte) in word.iter_mut().zip(bytes) {
            *slot = *byte;
        }
        u64::from_le_bytes(word)
    };
    let (low, high) = key.split_at(8);
    let k0 = word(low);
    let k1 = word(high);
    let mut v = [
        k0 ^ 0x736f_6d65_7073_6575,
        k1 ^ 0x646f_7261_6e64_6f6d,
        k0 ^ 0x6c79_6765_6e65_7261,
        k1 ^ 0x7465_6462_7974_6573,
    ];
    let mut compress = |message: u64| {
        v[3] ^= message;
        round(&mut v);
        round(&mut v);
        v[0] ^= message;
    };
    let chunks = data.chunks_exact(8);
    let rest = chunks.remainder();
    for chunk in chunks {
        compress(word(chunk));
    }
    // The last word holds the remaining bytes, with the low byte of the data's length on top.
    let [length_low_byte, ..] = data.len().to_le_bytes();
    compress(word(rest) | (u64::from(length_low_byte) << 56));

    // Finalization.
    v[2] ^= 0xff;
    for _ in 0..4 {
        round(&mut v);
    }
    v[0] ^ v[1] ^ v[2] ^ v[3]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes<const N: usize>(text: &str) -> [u8; N] {
        let digits: Vec<u8> = (0..text.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
            .collect();
        digits.try_into().unwrap()
    }

    /// Test vectors from the reference implementation: key 00..0f, data 00..0e.
    #[test]
    fn siphash_matches_reference_vectors() {
        let key: [u8; 16] = std::array::from_fn(|at| u8::try_from(at).unwrap());
        let data: Vec<u8> = (0..15).collect();
        assert_eq!(siphash_2_4(&key, &data), 0xa129_ca61_49be_45e5);
        assert_eq!(siphash_2_4(&key, &[]), 0x726f_db47_dd0e_0e31);
    }

    /// Test vectors from RFC 9018, appendix A.
    #[test]
    fn cookies_match_rfc_9018_examples() {
        let secret = bytes("e5e973e5a6b2a43f48e7dc849e37bfcf");
        let client = bytes::<8>("2464c4abcf10c957");
        let cookies = Cookies {
            current: &secret,
            others: &[],
            now_s: 1_559_731_985,
            client: "198.51.100.100".parse().unwrap(),
        };
        let cookie = cookies.response_cookie(CookieOption {
            client: &client,
            server: &[],
        });
        assert_eq!(cookie, bytes("010000005cf79f111f8130c3eee29480"));
        let option_with = |server| CookieOption {
            client: &client,
            server,
        };

        // The cookie is valid for an hour, and is renewed after half an hour.
        let later = |seconds: u32| Cookies {
            now_s: 1_559_731_985 + seconds,
            ..cookies
        };
        assert!(later(1700).is_valid(option_with(&cookie)));
        assert!(later(1700).response_cookie(option_with(&cookie)) == cookie);
        assert!(later(1900).is_valid(option_with(&cookie)));
        assert!(later(1900).response_cookie(option_with(&cookie)) != cookie);
        assert!(!later(3601).is_valid(option_with(&cookie)));

        // A cookie may not be more than five minutes ahead of the server's clock.
        let early = Cookies {
            now_s: 1_559_731_985 - 301,
            ..cookies
        };
        assert!(!early.is_valid(option_with(&cookie)));

        // A cookie from another implementation, with non-zero reserved bytes.
        let other = Cookies {
            now_s: 1_559_728_085,
            client: "203.0.113.203".parse().unwrap(),
            ..cookies
        };
        let with_reserved_bytes = CookieOption {
            client: &bytes("fc93fc62807ddb86"),
            server: &bytes::<16>("01abcdef5cf78f71a314227b6679ebf5"),
        };
        assert!(other.is_valid(with_reserved_bytes));
        let too_late = Cookies {
            now_s: 1_559_734_385,
            ..other
        };
        // 105 minutes later that cookie has expired, and is replaced.
        assert!(!too_late.is_valid(with_reserved_bytes));
        assert_ne!(
            too_late.response_cookie(with_reserved_bytes)[..],
            *with_reserved_bytes.server
        );

        // After a secret rotation the old cookie is still valid, but not from another address.
        let new_secret = [9; 16];
        let rolled = Cookies {
            current: &new_secret,
            others: &[secret],
            ..cookies
        };
        assert!(rolled.is_valid(option_with(&cookie)));
        let other_address = Cookies {
            client: "198.51.100.101".parse().unwrap(),
            ..cookies
        };
        assert!(!other_address.is_valid(option_with(&cookie)));

        // A cookie with a damaged hash is invalid.
        let mut changed = cookie;
        changed[15] ^= 1;
        assert!(!cookies.is_valid(option_with(&changed)));
    }

    #[test]
    fn option_length_is_validated() {
        for length in 0..64 {
            let data = vec![1; length];
            let is_cookie = length == 8 || (16..=40).contains(&length);
            assert_eq!(CookieOption::read(&data).is_some(), is_cookie, "{length}");
        }
    }
}
