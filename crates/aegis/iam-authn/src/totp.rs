//! One-time passwords by time (RFC 6238), as authenticator apps make them, and the recovery codes for when the app is
//! gone.

use aws_lc_rs::hmac;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

/// Bytes of a key: as long as the hash (RFC 4226 section 4, R6).
pub const KEY_LENGTH: usize = 20;
/// Seconds of one code.
const STEP_S: u64 = 30;
/// Recovery codes that a person gets.
pub const RECOVERY_CODES: usize = 10;
/// Random bytes of one of them.
pub const RECOVERY_BYTES: usize = 10;
/// RFC 4648 section 6.
const BASE32: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";

/// Bytes as people type them: base32 without padding.
#[must_use]
pub fn base32(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len().div_ceil(5) * 8);
    let mut bits = 0_u32;
    let mut count = 0;
    for byte in bytes {
        bits = (bits << 8) | u32::from(*byte);
        count += 8;
        while count >= 5 {
            count -= 5;
            out.push(letter(bits >> count));
        }
    }
    if count > 0 {
        out.push(letter(bits << (5 - count)));
    }
    out
}

fn letter(bits: u32) -> char {
    let at = usize::try_from(bits & 31).unwrap_or_default();
    BASE32.get(at).copied().map_or('A', char::from)
}

/// Decodes base32 in either case, with or without padding.
#[must_use]
pub fn from_base32(text: &str) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let mut bits = 0_usize;
    let mut count = 0;
    for letter in text.trim_end_matches('=').bytes() {
        bits = (bits << 5)
            | BASE32
                .iter()
                .position(|one| *one == letter.to_ascii_uppercase())?;
        count += 5;
        if count >= 8 {
            count -= 8;
            out.push(u8::try_from((bits >> count) & 0xff).ok()?);
        }
    }
    Some(out)
}

/// The HMAC's hash function.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Algorithm {
    /// SHA-1, which every app supports.
    HmacSHA1,
    /// SHA-256.
    HmacSHA256,
    /// SHA-512.
    HmacSHA512,
}

/// How an app computes its codes. Only imported apps differ from the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parameters {
    /// The hash function.
    pub algorithm: Algorithm,
    /// The length of a code: 6 to 8.
    pub digits: u8,
    /// Seconds of one code.
    pub period_s: u64,
}

impl Default for Parameters {
    fn default() -> Self {
        Self {
            algorithm: Algorithm::HmacSHA1,
            digits: 6,
            period_s: STEP_S,
        }
    }
}

impl Parameters {
    /// The code of a time step (RFC 4226 section 5.3).
    #[must_use]
    pub fn code(self, key: &[u8], step: u64) -> String {
        let algorithm = match self.algorithm {
            Algorithm::HmacSHA1 => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            Algorithm::HmacSHA256 => hmac::HMAC_SHA256,
            Algorithm::HmacSHA512 => hmac::HMAC_SHA512,
        };
        let tag = hmac::sign(&hmac::Key::new(algorithm, key), &step.to_be_bytes());
        let tag = tag.as_ref();
        let offset = usize::from(tag.last().copied().unwrap_or_default() & 15);
        let word = tag.get(offset..offset + 4).unwrap_or_default();
        let number = word.iter().fold(0_u32, |all, byte| (all << 8) | u32::from(*byte)) & 0x7fff_ffff;
        let digits = self.digits.clamp(6, 8);
        format!("{:01$}", number % 10_u32.pow(digits.into()), usize::from(digits))
    }

    /// The step that a typed code belongs to: the one at `now_s`, or one of its neighbours, since clocks differ and typing
    /// takes time. Never one up to `used`: a code is good once (RFC 6238 section 5.2).
    #[must_use]
    pub fn verify(self, key: &[u8], typed: &str, now_s: u64, used: u64) -> Option<u64> {
        let typed: String = typed.chars().filter(|c| !c.is_whitespace()).collect();
        let now = now_s.checked_div(self.period_s)?;
        let steps = now.saturating_sub(1)..=now + 1;
        // All are tried, so that it takes the same time whichever fits.
        steps.fold(None, |found, step| {
            let fits = bool::from(self.code(key, step).as_bytes().ct_eq(typed.as_bytes()));
            if fits && step > used { Some(step) } else { found }
        })
    }
}

/// [`Parameters::code`] with the default parameters.
#[must_use]
pub fn code(key: &[u8], step: u64) -> String {
    Parameters::default().code(key, step)
}

/// [`Parameters::verify`] with the default parameters.
#[must_use]
pub fn verify(key: &[u8], typed: &str, now_s: u64, used: u64) -> Option<u64> {
    Parameters::default().verify(key, typed, now_s, used)
}

/// The address that an authenticator app reads, also as a picture.
#[must_use]
pub fn address(key: &[u8], issuer: &str, account: &str) -> String {
    let label = crate::redirect::encode(&format!("{issuer}:{account}"));
    let issuer = crate::redirect::encode(issuer);
    format!("otpauth://totp/{label}?secret={}&issuer={issuer}", base32(key))
}

/// A recovery code from fresh random bytes: `ABCD-EFGH-IJKL-MNOP`, 80 bits.
#[must_use]
pub fn recovery_code(random: &[u8; RECOVERY_BYTES]) -> String {
    let letters: Vec<char> = base32(random).chars().collect();
    let groups: Vec<String> = letters.chunks(4).map(|group| group.iter().collect()).collect();
    groups.join("-")
}

/// What a person typed, in the form of [`recovery_code`]; `None` when it cannot be one.
#[must_use]
pub fn normalise_recovery(typed: &str) -> Option<String> {
    let plain = typed.chars().filter(|c| !c.is_whitespace() && *c != '-');
    let letters: Vec<char> = plain.map(|c| c.to_ascii_uppercase()).take(17).collect();
    let is_one = letters.len() == 16
        && letters
            .iter()
            .all(|c| u8::try_from(*c).is_ok_and(|c| BASE32.contains(&c)));
    let groups = letters.chunks(4).map(|group| group.iter().collect::<String>());
    is_one.then(|| groups.collect::<Vec<_>>().join("-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &[u8] = b"12345678901234567890";

    #[test]
    fn codes_are_those_of_the_rfcs() {
        // RFC 4226 appendix D.
        for (step, expected) in ["755224", "287082", "359152", "969429", "338314"]
            .iter()
            .enumerate()
        {
            assert_eq!(code(KEY, step as u64), *expected);
        }
        // RFC 6238 appendix B, the last six of eight digits.
        for (time, expected) in [
            (59, "287082"),
            (1_111_111_109, "081804"),
            (20_000_000_000, "353130"),
        ] {
            assert_eq!(verify(KEY, expected, time, 0), Some(time / 30), "{time}");
        }
        for (algorithm, length, expected) in [
            (Algorithm::HmacSHA256, 32, "46119246"),
            (Algorithm::HmacSHA512, 64, "90693936"),
        ] {
            let parameters = Parameters {
                algorithm,
                digits: 8,
                period_s: 30,
            };
            assert_eq!(parameters.code(&KEY.repeat(4)[..length], 1), expected);
        }
        assert_eq!(from_base32("mzxw6yq=").unwrap(), b"foob");
        assert_eq!(base32(KEY), "GEZDGNBVGY3TQOJQGEZDGNBVGY3TQOJQ");
        assert_eq!(
            (base32(b"f"), base32(b"foob"), base32(b"")),
            ("MY".into(), "MZXW6YQ".into(), String::new())
        );
    }

    #[test]
    fn a_code_is_good_once_and_not_for_long() {
        let now = 1_700_000_000;
        let typed = code(KEY, now / 30);
        assert_eq!(
            verify(KEY, &format!("{} {}", &typed[..3], &typed[3..]), now, 0),
            Some(now / 30)
        );
        assert_eq!(verify(KEY, &typed, now + 30, 0), Some(now / 30), "typed late");
        assert_eq!(verify(KEY, &typed, now + 60, 0), None, "too late");
        assert_eq!(verify(KEY, &typed, now, now / 30), None, "used");
        for wrong in ["", "000000", "12345", "1234567", "abcdef"] {
            assert_eq!(verify(KEY, wrong, now, 0), None, "{wrong}");
        }
    }

    #[test]
    fn recovery_codes_survive_careless_typing() {
        let code = recovery_code(&[0x5a; RECOVERY_BYTES]);
        assert_eq!(code.len(), 19);
        let careless = format!(" {}", code.to_lowercase().replace('-', " "));
        assert_eq!(normalise_recovery(&careless), Some(code.clone()));
        for wrong in [
            "",
            "ABCD",
            &code[1..],
            &format!("{code}A"),
            &code.replace(&code[..1], "1"),
        ] {
            assert_eq!(normalise_recovery(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_step_must_be_near_and_later_than_the_last_one_used() {
        let now_s = 100 * STEP_S;
        for (step, used, is_accepted) in [
            (98, 0, false),
            (99, 98, true),
            (99, 99, false),
            (99, 100, false),
            (100, 99, true),
            (100, 100, false),
            (100, 101, false),
            (101, 100, true),
            (101, 101, false),
            (101, 500, false),
            (102, 0, false),
        ] {
            let verified = verify(KEY, &code(KEY, step), now_s, used);
            assert_eq!(verified, is_accepted.then_some(step), "{step} after {used}");
        }
    }

    #[test]
    fn a_part_of_a_code_is_refused() {
        let typed = code(KEY, 100);
        for wrong in [&typed[..5], &typed[1..], &format!("{typed}0")] {
            assert_eq!(verify(KEY, wrong, 100 * STEP_S, 0), None, "{wrong}");
        }
    }
}
