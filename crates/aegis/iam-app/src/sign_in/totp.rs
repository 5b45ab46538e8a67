//! TOTP as a second factor, with recovery codes for users who have lost their authenticator app.
//!
//! Every attempt, right or wrong, is one compare-and-swap on the user's record. A code therefore works only
//! once in the whole cluster, and guessing at many servers in parallel is throttled as if there were one
//! server.
//!
//! Unless stated otherwise, *factor* means the authenticator app here. A *pending session* is that of a user
//! who has presented only the first factor. *Enrolment* is the setup of an app from such a session, for a
//! user who must use a second factor and has none yet.

use std::time::Duration;

use chainfire_client::Retry;
use hearth_service::clock::{now_ms, now_s};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Backoff, PrincipalId};
use iam_authn::{SecretHash, totp};
use iam_authz::{ResourceRef, Subject};
use iam_client::OpContext;

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::crypto::random_bytes;
use crate::errors::no_such;
use crate::policy::checks::refuse_acting_as;
use crate::policy::paths::find_user;
use crate::sessions::browser::Browser;
use crate::store::records::{FactorRecord, VERSION, factor_key};
use crate::store::{ABSENT_REVISION, Commit, StoreError, StoredEntry};
use crate::time::duration_ms;

/// Number of wrong codes after which the user must wait.
const FAILURES_BEFORE_BACKOFF: u32 = 5;
/// The lockout time, which doubles with each further wrong code.
const LOCKOUT: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(32 * 60));
/// Maximum number of attempts when concurrent requests conflict on the same user's record.
const MAX_COMMIT_ATTEMPTS: u32 = 4;

/// The data that a user enters into an authenticator app.
#[derive(Clone)]
pub struct NewFactor {
    /// The key in base32, for manual entry.
    pub key: String,
    /// The `otpauth` URI with the key, issuer and account name, for a QR code.
    pub uri: String,
}

impl std::fmt::Debug for NewFactor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NewFactor { .. }")
    }
}

fn wrong_code() -> ApiError {
    ApiError::new(
        ErrorKind::Unauthenticated,
        "the code is incorrect or was already used",
    )
    .hint("wait for the next one, or use a recovery code")
}

/// Returns whether the TOTP or recovery code is valid, and if so marks it as used in `record`.
fn consume_code(record: &mut FactorRecord, entered_code: &str) -> bool {
    let parameters = record.parameters.unwrap_or_default();
    let now_s = now_s();
    // A user who was imported may have several apps, and so several keys. They share `used_step`, the time
    // step of the last accepted code. Only a code of a later step is valid.
    let mut keys = std::iter::once(&record.key).chain(&record.other_keys);
    if let Some(step) = keys.find_map(|key| parameters.verify(key, entered_code, now_s, record.used_step)) {
        record.used_step = step;
        return true;
    }

    // It is not a TOTP code. Try it as a recovery code, which is removed when it is used.
    let Some(recovery_code) = totp::normalise_recovery(entered_code) else {
        return false;
    };
    let hash = SecretHash::of(&recovery_code);
    let count_before = record.recovery.len();
    record.recovery.retain(|candidate| !candidate.matches(&hash));
    record.recovery.len() < count_before
}

impl Aegis {
    /// Reads the user's factor, whether or not its setup is confirmed.
    async fn factor(&self, user: PrincipalId) -> Result<Option<(StoredEntry, FactorRecord)>, StoreError> {
        let Some(stored) = self.store().get(&factor_key(user)).await? else {
            return Ok(None);
        };
        let record = stored.read()?;
        Ok(Some((stored, record)))
    }

    /// Returns whether the user has a confirmed authenticator app.
    pub async fn has_factor(&self, user: PrincipalId) -> Result<bool, ApiError> {
        Ok(self
            .factor(user)
            .await?
            .is_some_and(|(_, record)| record.confirmed))
    }

    /// Verifies the second-factor code of a user whose password was correct.
    pub(crate) async fn check_factor(
        &self,
        user: PrincipalId,
        entered_code: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let mut retry = Retry::with_limit(MAX_COMMIT_ATTEMPTS);
        while retry.attempt().await.is_ok() {
            let entry = self.factor(user).await?.filter(|(_, record)| record.confirmed);
            let (stored, mut record) = entry.ok_or_else(wrong_code)?;
            let wait_ms = record.wait_until_ms.saturating_sub(now_ms());
            if wait_ms > 0 {
                let message = "too many incorrect codes for this account";
                return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                    .hint(format!("wait {} s and try again", wait_ms.div_ceil(1000))));
            }

            let is_valid = consume_code(&mut record, entered_code);
            if is_valid {
                record.failures = 0;
            } else {
                record.failures = record.failures.saturating_add(1);
                // The lockout starts with the wrong code that reaches the threshold.
                if let Some(excess_failures) = record.failures.checked_sub(FAILURES_BEFORE_BACKOFF) {
                    record.wait_until_ms = now_ms() + duration_ms(LOCKOUT.delay(excess_failures));
                }
            }

            let commit = Commit::default()
                .guard(&stored.key, stored.mod_revision)
                .put(&stored.key, &record);
            match self.store().commit(commit).await {
                Ok(_) if is_valid => return Ok(()),
                Ok(_) => {
                    self.record_failed_sign_in(Some(user), "incorrect second factor", caller)
                        .await;
                    return Err(wrong_code());
                }
                // Another attempt has changed the record. Check the code against its new state.
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(StoreError::Conflict.into())
    }

    /// Starts setting up an authenticator app. The factor becomes active only after the user confirms it with
    /// a code.
    ///
    /// # Errors
    /// 401 for a wrong password, 412 if an app is already set up.
    pub async fn begin_factor(
        &self,
        browser: &Browser,
        password: &str,
        caller: &Caller,
    ) -> Result<NewFactor, ApiError> {
        self.confirm_identity(browser, password, caller).await?;
        self.new_factor(browser).await
    }

    /// Returns whether the user has a second factor of either kind.
    async fn has_app_or_passkey(&self, user: PrincipalId) -> Result<bool, ApiError> {
        Ok(self.has_factor(user).await? || !self.passkeys(user).await?.is_empty())
    }

    /// Starts setting up an authenticator app during a sign-in. Returns `None` if the user already has a
    /// second factor and must present that instead.
    pub async fn begin_enrolment(&self, pending_session: &Browser) -> Result<Option<NewFactor>, ApiError> {
        if self.has_app_or_passkey(pending_session.principal).await? {
            return Ok(None);
        }
        self.new_factor(pending_session).await.map(Some)
    }

    /// Activates the app from [`Self::begin_enrolment`] and completes the sign-in. Returns the session and
    /// the recovery codes.
    ///
    /// # Errors
    /// 401 for a wrong code, 412 if the user has a second factor.
    pub async fn confirm_enrolment(
        &self,
        pending_session: &Browser,
        entered_code: &str,
        caller: &Caller,
    ) -> Result<(Browser, Vec<String>), ApiError> {
        // The password alone must not be enough to add a factor to an account that has a passkey.
        if self.has_app_or_passkey(pending_session.principal).await? {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                "this account already has a second factor",
            )
            .hint("sign in again"));
        }
        let codes = self.confirm_factor(pending_session, entered_code, caller).await?;
        let session = self
            .complete_sign_in(pending_session, "otp", Commit::default(), caller)
            .await?;
        Ok((session, codes))
    }

    /// Returns the factor whose setup is unfinished. The caller must already know its base32 `key`, so this
    /// never reveals a key.
    pub async fn pending_factor(&self, browser: &Browser, key: &str) -> Result<Option<NewFactor>, ApiError> {
        let Some((_, record)) = self.factor(browser.principal).await? else {
            return Ok(None);
        };
        if record.confirmed {
            return Ok(None);
        }
        let setup = self.factor_setup_data(browser, &record.key);
        if !SecretHash::of(&setup.key).matches_plaintext(key) {
            return Ok(None);
        }
        Ok(Some(setup))
    }

    fn factor_setup_data(&self, browser: &Browser, key: &[u8]) -> NewFactor {
        // In the URI, a colon separates the issuer from the account.
        let issuer = self.branding().name.replace(':', "");
        NewFactor {
            key: totp::base32(key),
            uri: totp::provisioning_uri(key, &issuer, browser.username()),
        }
    }

    /// Stores a new, unconfirmed key. It replaces that of an unfinished setup.
    async fn new_factor(&self, browser: &Browser) -> Result<NewFactor, ApiError> {
        let entry = self.factor(browser.principal).await?;
        if entry.as_ref().is_some_and(|(_, record)| record.confirmed) {
            let message = "two-factor authentication is already on";
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint("turn it off first"));
        }
        let key: [u8; totp::KEY_LENGTH] = random_bytes()?;
        let record = FactorRecord {
            v: VERSION,
            key: key.to_vec(),
            ..FactorRecord::default()
        };
        let revision = entry.map_or(ABSENT_REVISION, |(stored, _)| stored.mod_revision);
        let store_key = factor_key(browser.principal);
        self.store()
            .commit(
                Commit::default()
                    .guard(&store_key, revision)
                    .put(&store_key, &record),
            )
            .await?;
        Ok(self.factor_setup_data(browser, &key))
    }

    /// Activates the factor once a first code proves that the app has the key. Returns the recovery codes,
    /// which cannot be retrieved later.
    ///
    /// # Errors
    /// 401 for a wrong code.
    pub async fn confirm_factor(
        &self,
        browser: &Browser,
        entered_code: &str,
        caller: &Caller,
    ) -> Result<Vec<String>, ApiError> {
        let entry = self
            .factor(browser.principal)
            .await?
            .filter(|(_, record)| !record.confirmed);
        let (stored, mut record) = entry.ok_or_else(wrong_code)?;
        let no_used_step = 0;
        let step = totp::verify(&record.key, entered_code, now_s(), no_used_step).ok_or_else(wrong_code)?;

        let mut codes: Vec<String> = Vec::new();
        for _ in 0..totp::RECOVERY_CODES {
            codes.push(totp::recovery_code(&random_bytes()?));
        }
        record.confirmed = true;
        record.used_step = step;
        record.recovery = codes.iter().map(|code| SecretHash::of(code)).collect();
        let commit = Commit::default()
            .guard(&stored.key, stored.mod_revision)
            .put(&stored.key, &record);
        let audited = commit.audit(
            &browser.audit_actor(caller),
            "factor.on",
            &user_audit_target(browser.principal),
            "",
        );
        self.commit(audited).await?;
        Ok(codes)
    }

    /// Turns the factor off.
    ///
    /// # Errors
    /// 401 for a wrong password or code.
    pub async fn remove_factor(
        &self,
        browser: &Browser,
        password: &str,
        entered_code: &str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        self.confirm_identity(browser, password, caller).await?;
        self.check_factor(browser.principal, entered_code, caller).await?;
        let commit = Commit::default().delete(factor_key(browser.principal));
        let audited = commit.audit(
            &browser.audit_actor(caller),
            "factor.off",
            &user_audit_target(browser.principal),
            "",
        );
        self.commit(audited).await?;
        Ok(())
    }

    /// Removes the authenticator app and the passkeys of a user who has lost them. The password is unchanged.
    ///
    /// # Errors
    /// 403 without `iam.user.update`, or if the user holds a permission that the caller lacks.
    pub async fn reset_factor(&self, context: &OpContext, name: &str) -> Result<(), ApiError> {
        context.check("iam.user.update", &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        let (id, _) = find_user(&snapshot, name).ok_or_else(|| no_such("user", name))?;
        // Whoever removes a second factor is one step closer to signing in as that user.
        refuse_acting_as(context, &snapshot, &Subject::User(id))?;
        let commit = Commit::default().delete(factor_key(id)).delete_passkeys(id);
        let audited = commit.audit(
            &AuditActor::from_context(context),
            "factor.reset",
            &user_audit_target(id),
            name,
        );
        self.commit(audited).await?;
        Ok(())
    }
}

fn user_audit_target(user: PrincipalId) -> String {
    format!("user/{user}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_step_is_refused_for_every_key() {
        let mut record = FactorRecord {
            key: b"first".to_vec(),
            other_keys: vec![b"second".to_vec()],
            ..FactorRecord::default()
        };
        // A TOTP step lasts 30 s.
        let step = now_ms() / 30_000;
        assert!(consume_code(&mut record, &totp::code(b"second", step)));
        assert!(!consume_code(&mut record, &totp::code(b"second", step)));
        assert!(!consume_code(&mut record, &totp::code(b"first", step)));
        assert!(consume_code(&mut record, &totp::code(b"first", step + 1)));
    }

    #[test]
    fn a_recovery_code_uses_up_only_itself() {
        let code = |byte: u8| totp::recovery_code(&[byte; totp::RECOVERY_BYTES]);
        let mut record = FactorRecord {
            key: b"first".to_vec(),
            recovery: vec![SecretHash::of(&code(1)), SecretHash::of(&code(2))],
            ..FactorRecord::default()
        };
        // Code 3 was never issued. Codes 1 and 2 work once each.
        for (byte, is_accepted) in [(3, false), (1, true), (1, false), (2, true), (2, false)] {
            assert_eq!(consume_code(&mut record, &code(byte)), is_accepted, "{byte}");
        }
    }
}
