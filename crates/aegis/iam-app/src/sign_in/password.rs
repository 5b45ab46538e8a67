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
use crate::policy::paths::{find_by_email, find_user};
use crate::sessions::tokens::TokenHolder;
use crate::store::records::{PasswordRecord, password_key};
use crate::store::{ABSENT_REVISION, Commit};

/// The single error for an unknown user, a wrong password and a disabled user, so that callers cannot tell
/// them apart.
fn invalid_credentials() -> ApiError {
    ApiError::new(ErrorKind::Unauthenticated, "incorrect username or password")
}

impl Aegis {
    /// Verifies a password for a username or verified email address, locally or at the user's directory, and
    /// returns the user. An unknown name takes equally long.
    pub(crate) async fn verify_password(
        &self,
        username: &str,
        password: &str,
        caller: &Caller,
    ) -> Result<(PrincipalId, Principal), ApiError> {
        // Rate-limit by the folded name, so that another spelling gets no extra attempts.
        let address = caller.origin.address;
        let folded_name = FoldedName::new(username);
        let failures = &self.inner.failure_limiter;
        refuse_when_limited(failures.wait_time(address, folded_name.as_str(), Instant::now()))?;
        let count_failure = || failures.record_failure(address, folded_name.as_str(), Instant::now());

        let snapshot = self.inner.authorizer.snapshot();
        let user = find_user(&snapshot, username).or_else(|| find_by_email(&snapshot, username));
        let user_id = user.map(|(id, _)| id);
        // Do the same reads for an unknown name, so that timing does not reveal whether the user exists.
        let key = password_key(user_id.unwrap_or(PrincipalId::from_uuid(uuid::Uuid::nil())));
        let stored = self.store().get(&key).await?;
        let revision = stored
            .as_ref()
            .map_or(ABSENT_REVISION, |stored| stored.mod_revision);
        let stored = stored.map(|stored| stored.read::<PasswordRecord>()).transpose()?;
        let is_imported = stored
            .as_ref()
            .is_some_and(|record| !password::is_current(&record.hash));
        let ldap = Ldap::new(self);
        let directories = ldap.stored_directories().await?;
        let password_matches = self
            .inner
            .hashing
            .verify(password, stored.map(|record| record.hash))
            .await?;

        // A directory checks the password of its own users, and of names that Aegis does not know yet.
        let is_local = |id| {
            snapshot
                .profile(id)
                .is_none_or(|profile| profile.directory.is_none())
        };
        let verified = match user {
            Some((id, user)) if is_local(id) => password_matches.then(|| (id, user.clone())),
            _ => {
                let verified_id = ldap
                    .verify_password(&directories, user_id, username, password)
                    .await
                    .inspect_err(|_| count_failure())?;
                // The directory may have just created or updated the user.
                let latest = self.inner.authorizer.snapshot();
                verified_id.and_then(|id| Some((id, latest.world().principal(id)?.clone())))
            }
        };

        let (id, reason) = match verified {
            Some((id, user)) if !user.disabled => {
                self.inner.metrics.record_sign_in(true);
                if password_matches
                    && is_imported
                    && let Err(error) = self.rehash(id, password, revision).await
                {
                    tracing::info!(%error, "an imported password hash stays until the next sign-in");
                }
                return Ok((id, user));
            }
            Some((id, _)) => (Some(id), "the user is disabled"),
            None if user_id.is_some() => (user_id, "incorrect password"),
            None => (None, "unknown username"),
        };
        count_failure();
        self.inner.metrics.record_sign_in(false);
        self.record_failed_sign_in(id, reason, caller).await;
        Err(invalid_credentials())
    }

    /// Replaces an imported hash, unless the password has changed since `revision`.
    async fn rehash(&self, user: PrincipalId, password: &str, revision: i64) -> Result<(), ApiError> {
        let hash = self.inner.hashing.hash(password, random_bytes()?).await?;
        let commit = Commit::default().guard(password_key(user), revision);
        self.store().commit(commit.put_password(user, &hash)).await?;
        Ok(())
    }

    /// Signs in with a password.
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
        let mfa_at = match (self.has_factor(id).await?, request.code.as_deref()) {
            (false, _) if self.requires_mfa(id) => {
                let message = "this account requires a second factor and has no authenticator app";
                return Err(ApiError::new(ErrorKind::Unauthenticated, message).hint(
                    "sign in with `hearth login` alone; the browser asks for a passkey or sets up the app",
                ));
            }
            (false, _) => None,
            (true, Some(code)) => {
                self.check_factor(id, code, caller).await?;
                Some(now_s())
            }
            (true, None) => {
                let message = "this account also requires a code from its authenticator app";
                return Err(ApiError::new(ErrorKind::Unauthenticated, message)
                    .hint("add `--code CODE`, or sign in with `hearth login` alone"));
            }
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
