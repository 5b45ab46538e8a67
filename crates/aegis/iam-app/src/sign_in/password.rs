//! Sign-in with a password, which is checked locally or by an LDAP directory.

use std::time::Instant;

use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::names::FoldedName;
use iam_authn::password;
use iam_authz::{Principal, Subject};
use iam_client::CLI_CLIENT;
use iam_client::wire::{SessionRequest, TokenResponse};

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::crypto::random_bytes;
use crate::ldap::Ldap;
use crate::limiter::refuse_when_limited;
use crate::policy::paths::find_by_login_name;
use crate::sessions::tokens::TokenHolder;
use crate::store::records::{PasswordRecord, password_key};
use crate::store::{ABSENT_REVISION, Commit};

/// The single error for an unknown user, a wrong password and a disabled user, so that callers cannot tell
/// them apart.
fn invalid_credentials() -> ApiError {
    ApiError::new(ErrorKind::Unauthenticated, "incorrect username or password")
        .hint("try again, or ask an administrator to reset the password")
}

/// The result of comparing a password with the hash that Aegis stores.
struct LocalCheck {
    matches: bool,
    /// The stored hash was imported, and uses another algorithm or cost than Aegis does.
    is_imported_hash: bool,
}

impl Aegis {
    /// Verifies a password for a username or email address, locally or at the user's directory, and
    /// returns the user. An unknown name takes as long as a wrong password.
    pub(crate) async fn verify_password(
        &self,
        username: &str,
        password: &str,
        caller: &Caller,
    ) -> Result<(PrincipalId, Principal), ApiError> {
        // Rate-limit by the case-folded name, so that another spelling gets no extra attempts.
        let address = caller.origin.address;
        let folded_name = FoldedName::new(username);
        let failures = &self.inner.failure_limiter;
        refuse_when_limited(failures.wait_time(address, folded_name.as_str(), Instant::now()))?;
        let count_failure = || failures.record_failure(address, folded_name.as_str(), Instant::now());

        let snapshot = self.inner.authorizer.snapshot();
        let user = find_by_login_name(&snapshot, username);
        let user_id = user.map(|(id, _)| id);

        // An unknown name causes the same reads, with an ID that no user has, and the same hashing. The
        // response time therefore does not reveal whether the user exists.
        let nobody = PrincipalId::from_uuid(uuid::Uuid::nil());
        let (record, password_revision) = self.read_password_record(user_id.unwrap_or(nobody)).await?;
        let ldap = Ldap::new(self);
        let directories = ldap.stored_directories().await?;
        let local_check = self.check_local_password(password, record).await?;

        // The local check counts only for local users. A directory checks the password of its own users, and
        // of names that Aegis does not know yet.
        let is_local = |id| {
            snapshot
                .profile(id)
                .is_none_or(|profile| profile.directory.is_none())
        };
        let mut verified_user = None;
        if let Some((id, user)) = user
            && is_local(id)
        {
            if local_check.matches {
                verified_user = Some((id, user.clone()));
            }
        } else {
            let verified_id = ldap
                .verify_password(&directories, user_id, username, password)
                .await
                .inspect_err(|_| count_failure())?;
            // The directory may have just created or updated the user.
            let latest = self.inner.authorizer.snapshot();
            if let Some(id) = verified_id
                && let Some(user) = latest.world().principal(id)
            {
                verified_user = Some((id, user.clone()));
            }
        }

        if let Some((id, user)) = &verified_user
            && !user.disabled
        {
            self.inner.metrics.record_sign_in(true);
            let needs_rehash = local_check.matches && local_check.is_imported_hash;
            if needs_rehash && let Err(error) = self.rehash(*id, password, password_revision).await {
                tracing::info!(%error, "an imported password hash stays until the next sign-in");
            }
            return Ok((*id, user.clone()));
        }

        // The sign-in has failed. Only the audit log learns why.
        let (failed_user, reason) = match verified_user {
            Some((id, _)) => (Some(id), "the user is disabled"),
            None if user_id.is_some() => (user_id, "incorrect password"),
            None => (None, "unknown username"),
        };
        count_failure();
        self.inner.metrics.record_sign_in(false);
        self.record_failed_sign_in(failed_user, reason, caller).await;
        Err(invalid_credentials())
    }

    /// Returns the user's password record, if there is one, and the revision that guards a write of it.
    async fn read_password_record(
        &self,
        user: PrincipalId,
    ) -> Result<(Option<PasswordRecord>, i64), ApiError> {
        match self.store().get(&password_key(user)).await? {
            Some(stored) => Ok((Some(stored.read()?), stored.mod_revision)),
            None => Ok((None, ABSENT_REVISION)),
        }
    }

    /// Compares the password with the stored hash. Without a record, this takes as long and does not match.
    async fn check_local_password(
        &self,
        password: &str,
        record: Option<PasswordRecord>,
    ) -> Result<LocalCheck, ApiError> {
        let hash = record.map(|record| record.hash);
        let is_imported_hash = hash.as_ref().is_some_and(|hash| !password::is_current(hash));
        let matches = self.inner.hashing.verify(password, hash).await?;
        Ok(LocalCheck {
            matches,
            is_imported_hash,
        })
    }

    /// Replaces an imported hash with one of Aegis's own, unless the password has changed since it was read.
    async fn rehash(
        &self,
        user: PrincipalId,
        password: &str,
        password_revision: i64,
    ) -> Result<(), ApiError> {
        let hash = self.inner.hashing.hash(password, random_bytes()?).await?;
        let commit = Commit::default().guard(password_key(user), password_revision);
        self.store().commit(commit.put_password(user, &hash)).await?;
        Ok(())
    }

    /// Signs the CLI in with a password, and with a one-time code if the user has an authenticator app.
    ///
    /// # Errors
    /// 401 for invalid credentials, 429 after too many failures from the same address.
    pub async fn sign_in(
        &self,
        request: &SessionRequest,
        caller: &Caller,
    ) -> Result<TokenResponse, ApiError> {
        let (id, principal) = self
            .verify_password(&request.username, &request.password, caller)
            .await?;
        let has_authenticator_app = self.has_factor(id).await?;
        let mfa_at = if has_authenticator_app {
            let Some(code) = request.code.as_deref() else {
                let message = "this account also requires a code from its authenticator app";
                return Err(ApiError::new(ErrorKind::Unauthenticated, message)
                    .hint("add `--code CODE`, or sign in with `hearth login` alone"));
            };
            self.check_factor(id, code, caller).await?;
            Some(now_s())
        } else if self.requires_mfa(id) {
            let message = "this account requires a second factor and has no authenticator app";
            return Err(ApiError::new(ErrorKind::Unauthenticated, message).hint(
                "sign in with `hearth login` alone; the browser asks for a passkey or sets up the app",
            ));
        } else {
            None
        };

        let actor = AuditActor::principal(&Subject::User(id), principal.name.as_str(), caller);
        self.open_session(
            TokenHolder {
                principal: id,
                epoch: principal.epoch,
                mfa_at,
                auth_at: Some(now_s()),
            },
            CLI_CLIENT,
            Commit::default(),
            &actor,
            "by password",
        )
        .await
    }
}
