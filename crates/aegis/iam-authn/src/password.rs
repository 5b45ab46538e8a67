//! Password policy and hashing with argon2id (RFC 9106).

use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use argon2::{Algorithm, Argon2, Params, Version};
use unicode_normalization::UnicodeNormalization as _;

use crate::names::FoldedName;

/// Memory cost of one hash. With two passes, this is the second of OWASP's recommended minimum
/// configurations.
const MEMORY_KIB: u32 = 19 * 1024;
const PASSES: u32 = 2;
const LANES: u32 = 1;
/// Minimum password length, in characters.
pub const MIN_LENGTH: usize = 10;
const MIN_DISTINCT_CHARS: usize = 4;
/// Maximum password length, in bytes. It bounds the hashing work that a request can cause.
pub const MAX_LENGTH: usize = 256;
/// Salt length, in bytes.
pub const SALT_LENGTH: usize = 16;

/// The reason why a password is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    #[error("the password is shorter than {MIN_LENGTH} characters; use a few words")]
    TooShort,
    #[error("the password is longer than {MAX_LENGTH} bytes")]
    TooLong,
    #[error("the password contains the user's name; choose another")]
    ContainsName,
    #[error("the password has too few distinct characters; use a few words")]
    TooFewDistinctCharacters,
    /// The argon2 library returned an error.
    #[error("the password could not be hashed")]
    Hash,
}

/// Checks a new password against the password policy.
pub fn check(password: &str, username: &str) -> Result<(), PasswordError> {
    if password.len() > MAX_LENGTH {
        return Err(PasswordError::TooLong);
    }
    if password.nfc().count() < MIN_LENGTH {
        return Err(PasswordError::TooShort);
    }
    let username = FoldedName::new(username);
    let folded_password = FoldedName::new(password);
    if !username.as_str().is_empty() && folded_password.as_str().contains(username.as_str()) {
        return Err(PasswordError::ContainsName);
    }
    let distinct: std::collections::BTreeSet<char> = password.chars().collect();
    if distinct.len() < MIN_DISTINCT_CHARS {
        return Err(PasswordError::TooFewDistinctCharacters);
    }
    Ok(())
}

fn argon2() -> Result<Argon2<'static>, PasswordError> {
    let params = Params::new(MEMORY_KIB, PASSES, LANES, None).map_err(|_| PasswordError::Hash)?;
    Ok(Argon2::new(Algorithm::Argon2id, Version::V0x13, params))
}

/// Hashes a password into a PHC string, which includes the parameters. `salt` must be fresh random bytes.
/// Hashing takes tens of milliseconds and 19 MiB, so callers must limit concurrency.
pub fn hash(password: &str, salt: &[u8; SALT_LENGTH]) -> Result<String, PasswordError> {
    if password.len() > MAX_LENGTH {
        return Err(PasswordError::TooLong);
    }
    let normalized: String = password.nfc().collect();
    let hash: PasswordHash = argon2()?
        .hash_password_with_salt(normalized.as_bytes(), salt)
        .map_err(|_| PasswordError::Hash)?;
    Ok(hash.to_string())
}

/// Returns whether a stored hash uses the current algorithm and cost parameters of [`hash`].
#[must_use]
pub fn is_current(stored: &str) -> bool {
    stored.starts_with(&format!("$argon2id$v=19$m={MEMORY_KIB},t={PASSES},p={LANES}$"))
}

/// Returns whether `password` matches the stored hash. If `stored` is `None` (no such user), returns false
/// after the same amount of work, so that timing does not reveal which users exist.
#[must_use]
pub fn verify(password: &str, stored: Option<&str>) -> bool {
    if password.len() > MAX_LENGTH {
        return false;
    }
    // New hashes use the NFC form. The first release hashed a password as it was typed, so also try the input
    // unchanged and its decomposed form.
    let mut forms: Vec<String> = vec![
        password.nfc().collect(),
        password.to_owned(),
        password.nfd().collect(),
    ];
    forms.dedup();
    forms.iter().any(|form| verify_form(form, stored))
}

fn verify_form(password: &str, stored: Option<&str>) -> bool {
    let Some(parsed) = stored.and_then(|stored| PasswordHash::new(stored).ok()) else {
        // There is no usable hash. Compute a dummy hash, which takes as long as a verification.
        let _same_work = hash("", &[0; SALT_LENGTH]);
        return false;
    };
    argon2().is_ok_and(|argon2| argon2.verify_password(password.as_bytes(), &parsed).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_password_verifies() {
        let stored = hash("correct horse battery", &[7; SALT_LENGTH]).unwrap();
        assert!(stored.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"), "{stored}");
        assert!(!stored.contains("horse"));
        assert!(verify("correct horse battery", Some(&stored)));
        assert!(!verify("correct horse batterz", Some(&stored)));
        assert!(!verify("", Some(&stored)));
        assert!(!verify("correct horse battery", None));
        assert!(!verify("correct horse battery", Some("$argon2id$nonsense")));
        assert!(!verify(&"x".repeat(MAX_LENGTH + 1), Some(&stored)));
        assert_ne!(stored, hash("correct horse battery", &[8; SALT_LENGTH]).unwrap());
    }

    #[test]
    fn verification_ignores_unicode_normalization() {
        let composed = "grüne Wiese";
        let decomposed = "gru\u{308}ne Wiese";
        assert!(verify(
            composed,
            Some(&hash(decomposed, &[7; SALT_LENGTH]).unwrap())
        ));

        // A hash as the first release wrote it.
        let unnormalized_hash: PasswordHash = argon2()
            .unwrap()
            .hash_password_with_salt(decomposed.as_bytes(), &[7; SALT_LENGTH])
            .unwrap();
        assert!(verify(composed, Some(&unnormalized_hash.to_string())));
    }

    #[test]
    fn weak_passwords_are_refused_with_a_reason() {
        assert_eq!(check("short", "ada"), Err(PasswordError::TooShort));
        assert_eq!(
            check("aaaaaaaaaaaaa", "bob"),
            Err(PasswordError::TooFewDistinctCharacters)
        );
        assert_eq!(
            check("my-name-is-Ada-yes", "ada"),
            Err(PasswordError::ContainsName)
        );
        assert_eq!(check(&"xyzw".repeat(100), "ada"), Err(PasswordError::TooLong));
        assert_eq!(check("correct horse battery", "ada"), Ok(()));
    }
}
