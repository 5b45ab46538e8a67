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
        let user = find_user(&snapshot, username).or_else(|| find_by_email(&snapshot, username));
        let user_id = user.map(|(id, _)| id);

        // Check the local password. An unknown name causes the same reads, with an ID that no user has, and
        // the same hashing. The response time therefore does not reveal whether the user exists.
        let nobody = PrincipalId::from_uuid(uuid::Uuid::nil());
        let key = password_key(user_id.unwrap_or(nobody));
        let stored = self.store().get(&key).await?;
        let password_revision = stored
            .as_ref()
            .map_or(ABSENT_REVISION, |stored| stored.mod_revision);
        let record = match stored {
            Some(stored) => Some(stored.read::<PasswordRecord>()?),
            None => None,
        };
        // An imported hash uses another algorithm or cost than Aegis does.
        let is_imported_hash = record
            .as_ref()
            .is_some_and(|record| !password::is_current(&record.hash));
        let ldap = Ldap::new(self);
        let directories = ldap.stored_directories().await?;
        let local_password_matches = self
            .inner
            .hashing
            .verify(password, record.map(|record| record.hash))
            .await?;

        // Decide whose password this is, if anyone's. The local check counts only for local users. A
        // directory checks the password of its own users, and of names that Aegis does not know yet.
        let is_local = |id| {
            snapshot
                .profile(id)
                .is_none_or(|profile| profile.directory.is_none())
        };
        let verified = match user {
            Some((id, user)) if is_local(id) => {
                if local_password_matches {
                    Some((id, user.clone()))
                } else {
                    None
                }
            }
            _ => {
                let verified_id = ldap
                    .verify_password(&directories, user_id, username, password)
                    .await
                    .inspect_err(|_| count_failure())?;
                // The directory may have just created or updated the user.
                let latest = self.inner.authorizer.snapshot();
                match verified_id {
                    Some(id) => latest.world().principal(id).map(|user| (id, user.clone())),
                    None => None,
                }
            }
        };

        // Return on success. Otherwise find the user and the reason for the audit log.
        let (failed_user, reason) = match verified {
            Some((id, user)) if !user.disabled => {
                self.inner.metrics.record_sign_in(true);
                let needs_rehash = local_password_matches && is_imported_hash;
                if needs_rehash && let Err(error) = self.rehash(id, password, password_revision).await {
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
        self.record_failed_sign_in(failed_user, reason, caller).await;
        Err(invalid_credentials())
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
