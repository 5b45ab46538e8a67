//! Password rules (NIST SP 800-63B section 5.1.1.2) and storage of new passwords.

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authn::names::FoldedName;
use iam_authn::password;
use passwords::analyzer::is_common_password;

use crate::aegis::Aegis;
use crate::crypto::random_bytes;
use crate::errors::invalid;
use crate::store::Commit;
use crate::store::records::{PasswordRecord, VERSION, password_key};

/// A common word is still refused if it is followed by at most this many digits and punctuation marks, such
/// as `2024!`.
const MAX_TRIVIAL_SUFFIX: usize = 6;

fn is_common(text: &str) -> bool {
    let folded = FoldedName::new(text);
    let folded = folded.as_str();
    let stem = folded.trim_end_matches(|c: char| !c.is_alphabetic());
    let has_trivial_suffix = (1..=MAX_TRIVIAL_SUFFIX).contains(&(folded.len() - stem.len()));
    is_common_password(folded)
        || (text != folded && is_common_password(text))
        || (has_trivial_suffix && is_common_password(stem))
}

pub(crate) fn check_new_password(text: &str, username: &str) -> Result<(), ApiError> {
    password::check(text, username).map_err(|error| invalid(error.to_string()))?;
    if is_common(text) {
        return Err(invalid(
            "the password is among the most common ones; use a few unrelated words",
        ));
    }
    Ok(())
}

impl Aegis {
    pub(crate) async fn hash_new_password(&self, text: &str, username: &str) -> Result<String, ApiError> {
        check_new_password(text, username)?;
        self.inner.hashing.hash(text, random_bytes()?).await
    }
}

impl Commit {
    pub(crate) fn put_password(self, user: PrincipalId, hash: &str) -> Self {
        let hash = hash.to_owned();
        self.put(password_key(user), &PasswordRecord { v: VERSION, hash })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_passwords_and_their_usual_variants_are_refused() {
        for text in [
            "password123",
            "1234567890",
            "qwertyuiop",
            "Password123!",
            "Sunshine2026",
            "1q2w3e4r5t",
            "QWERTYUIOP",
        ] {
            let error = check_new_password(text, "ada").unwrap_err();
            assert!(error.message.contains("most common"), "{text}: {error}");
        }
        for text in [
            "correct horse battery",
            "sunshine over the quarry",
            "x7Kq9mPw2LzR",
        ] {
            assert!(check_new_password(text, "ada").is_ok(), "{text}");
        }
    }
}
