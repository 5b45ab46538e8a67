//! Browser sessions: sign-in with one or two factors, session cookies and sign-out.
//!
//! Between the first and the second factor, a browser has a short-lived pending session. It is stored under a
//! separate key, so its cookie is not accepted as a full session.
//!
//! A `Browser` is one such session. Its *handle* is its ID, which is the non-secret part of its cookie.

use std::time::Duration;

use hearth_service::clock::{now_ms, now_s};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::{Secret, SecretKind};
use iam_authz::Principal;
use uuid::Uuid;

use super::passkeys::PasskeyAssertion;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::crypto::random_bytes;
use crate::sessions::browser::Browser;
use crate::sessions::revocation::RevocationAudit;
use crate::store::openid_records::{
    AuthenticationEvent, BrowserRecord, browser_key, pending_mfa_browser_key,
};
use crate::store::{Commit, StoreError, StoredEntry};
use crate::time::duration_ms;

// Authentication methods, as values of the `amr` claim (RFC 8176).
pub(crate) const AMR_PASSWORD: &str = "pwd";
const AMR_ONE_TIME_CODE: &str = "otp";
const AMR_PASSKEY: &str = "pop";
const AMR_MULTI_FACTOR: &str = "mfa";

/// How long the user has to present the second factor after the first.
const PENDING_SESSION_LIFETIME: Duration = Duration::from_secs(5 * 60);

/// The state of a sign-in after the first factor.
#[derive(Clone, Debug)]
pub enum BrowserSignIn {
    /// The user is signed in.
    Complete(Browser),
    /// A second factor is still required, and the cookie identifies the pending session. If the same user was
    /// already signed in, that earlier session stays valid under the new cookie.
    NeedsSecondFactor(Browser),
}

/// The session of a user who has just authenticated, before it is stored.
struct PreparedSession {
    /// The session, with a new cookie.
    browser: Browser,
    /// The caller's commit, with a guard on the continued session if there is one.
    commit: Commit,
    /// The previous session, if it belongs to the same user. It keeps its ID, so the user stays signed in to
    /// the applications that were opened from it.
    continued: Option<BrowserRecord>,
}

/// A user who has presented at least one factor.
#[derive(Clone, Copy)]
pub(crate) struct AuthenticatedUser<'a> {
    pub(crate) principal: PrincipalId,
    pub(crate) account: &'a Principal,
    /// Whether the user chose "Remember me".
    pub(crate) remember: bool,
}

/// What a user entered on the sign-in page.
#[derive(Clone, Copy)]
pub struct PasswordSignIn<'a> {
    pub username: &'a str,
    pub password: &'a str,
    /// Whether the user chose "Remember me". It is ignored unless the cluster offers that.
    pub remember: bool,
}

fn pending_session_end_ms() -> u64 {
    now_ms() + duration_ms(PENDING_SESSION_LIFETIME)
}

impl Aegis {
    /// Returns the session for a cookie, and renews its idle timeout. A single-factor session is rejected if
    /// the user is now required to use MFA.
    ///
    /// # Errors
    /// If the store is unavailable, or the policy snapshot is too stale to decide.
    pub async fn browser(&self, cookie: &str) -> Result<Option<Browser>, ApiError> {
        let Some((browser, stored)) = self.load_session(cookie, browser_key).await? else {
            return Ok(None);
        };
        if self.lacks_required_mfa(&browser) {
            return Ok(None);
        }
        let renewed = self.renew_browser_session(&stored, stored.read()?).await;
        Ok(renewed.map(|_| browser))
    }

    /// Returns whether `cookie` belongs to the live session `handle`. The idle timeout is not renewed, because
    /// applications ask this every few seconds while the user does nothing.
    ///
    /// # Errors
    /// Same as [`Self::browser`].
    pub async fn is_browser_session(&self, cookie: &str, handle: &str) -> Result<bool, ApiError> {
        let Some((browser, stored)) = self.load_session(cookie, browser_key).await? else {
            return Ok(false);
        };
        let is_live = now_ms() < self.current_end_ms(&stored.read()?);
        Ok(is_live && browser.handle == handle && !self.lacks_required_mfa(&browser))
    }

    fn lacks_required_mfa(&self, browser: &Browser) -> bool {
        !browser.proof.is_mfa() && self.requires_mfa(browser.principal)
    }

    /// Returns the pending session for a cookie, whose user still has to present a second factor.
    ///
    /// # Errors
    /// Same as [`Self::browser`].
    pub async fn pending_browser(&self, cookie: &str) -> Result<Option<Browser>, ApiError> {
        let loaded = self.load_session(cookie, pending_mfa_browser_key).await?;
        Ok(loaded.map(|(browser, _)| browser))
    }

    /// Returns the browser session with this ID, unless it has ended or expired. This renews its idle timeout,
    /// so that a session lasts while an application that was opened from it is in use.
    pub(crate) async fn browser_session(&self, handle: &str) -> Result<Option<BrowserRecord>, StoreError> {
        let Some(stored) = self.store().get(&browser_key(handle)).await? else {
            return Ok(None);
        };
        Ok(self.renew_browser_session(&stored, stored.read()?).await)
    }

    /// Prepares the session of a user who has just authenticated. `previous_session` is the one that the
    /// browser had before. It continues if it is live and belongs to the same user, and is ended otherwise.
    async fn prepare_session(
        &self,
        user: AuthenticatedUser<'_>,
        methods: &[&str],
        previous_session: Option<&Browser>,
        mut commit: Commit,
    ) -> Result<PreparedSession, ApiError> {
        let AuthenticatedUser {
            principal,
            account,
            mut remember,
        } = user;
        let mut handle = Uuid::now_v7().to_string();
        let mut continued = None;
        if let Some(previous_session) = previous_session
            && let Some(stored) = self.store().get(&browser_key(&previous_session.handle)).await?
        {
            let record: BrowserRecord = stored.read()?;
            // A user's epoch is raised to revoke all of that user's sessions.
            let is_live = record.epoch == account.epoch && now_ms() < record.end_ms;
            if record.principal == principal && is_live {
                // The guard keeps a concurrent sign-out from being undone.
                commit = commit.guard(stored.key, stored.mod_revision);
                handle = previous_session.handle.clone();
                // A user who is asked to authenticate again stays remembered.
                remember |= record.remembered;
                continued = Some(record);
            } else {
                self.end_browser_session(
                    record.principal,
                    &previous_session.handle,
                    &AuditActor::system(),
                    "replaced by a new session",
                )
                .await?;
            }
        }

        let browser = Browser {
            cookie: Secret::new(SecretKind::Browser, &handle, &random_bytes()?),
            handle,
            principal,
            epoch: account.epoch,
            proof: AuthenticationEvent {
                at_s: now_s(),
                methods: methods.iter().map(|&method| method.to_owned()).collect(),
            },
            name: account.name.clone(),
            username: self.username(principal),
            remembered: remember && self.offers_remember_me(),
        };
        Ok(PreparedSession {
            browser,
            commit,
            continued,
        })
    }

    /// Starts a session for a user who has presented all required factors.
    pub(crate) async fn start_session(
        &self,
        user: AuthenticatedUser<'_>,
        methods: &[&str],
        audit_detail: &str,
        previous_session: Option<&Browser>,
        commit: Commit,
        caller: &Caller,
    ) -> Result<Browser, ApiError> {
        let PreparedSession { browser, commit, .. } = self
            .prepare_session(user, methods, previous_session, commit)
            .await?;
        let end_ms = self
            .session_lifetimes()
            .browser_end_ms(browser.auth_at(), browser.remembered, now_ms());
        let commit = commit.put(browser_key(&browser.handle), &browser.record(end_ms, caller));
        let target = format!("browser/{}", browser.handle);
        self.commit(commit.audit(
            &browser.audit_actor(caller),
            "browser.sign-in",
            &target,
            audit_detail,
        ))
        .await?;
        Ok(browser)
    }

    /// Returns the live session that the cookie identifies, with its entry in the store. `key_for_handle`
    /// selects full or pending sessions.
    async fn load_session(
        &self,
        cookie: &str,
        key_for_handle: fn(&str) -> String,
    ) -> Result<Option<(Browser, StoredEntry)>, ApiError> {
        let Ok(cookie) = Secret::parse(SecretKind::Browser, cookie) else {
            return Ok(None);
        };
        let Some(stored) = self.store().get(&key_for_handle(cookie.handle())).await? else {
            return Ok(None);
        };
        let record: BrowserRecord = stored.read()?;
        if !record.cookie.matches(&cookie.hash()) || now_ms() >= record.end_ms {
            return Ok(None);
        }
        let Some(account) = self.active_principal(record.principal, record.epoch)? else {
            return Ok(None);
        };
        let browser = Browser {
            handle: cookie.handle().to_owned(),
            principal: record.principal,
            epoch: record.epoch,
            proof: record.proof,
            username: self.username(record.principal),
            name: account.name,
            cookie,
            remembered: record.remembered,
        };
        Ok(Some((browser, stored)))
    }

    /// Signs a browser in with a password. The cookie is always replaced, which prevents session fixation.
    /// Another user's session in that browser is ended.
    ///
    /// # Errors
    /// 401 for wrong credentials, or 429 after too many failures from the same address.
    pub async fn sign_in_browser(
        &self,
        form: PasswordSignIn<'_>,
        previous_session: Option<&Browser>,
        caller: &Caller,
    ) -> Result<BrowserSignIn, ApiError> {
        let (principal, account) = self.verify_password(form.username, form.password, caller).await?;
        let user = AuthenticatedUser {
            principal,
            account: &account,
            remember: form.remember,
        };
        self.after_first_factor(user, AMR_PASSWORD, "by password", previous_session, caller)
            .await
    }

    /// Continues a sign-in after the first factor: starts a session, or a pending session if a second factor
    /// is needed. `method` is the factor's `amr` value.
    pub(crate) async fn after_first_factor(
        &self,
        user: AuthenticatedUser<'_>,
        method: &str,
        audit_detail: &str,
        previous_session: Option<&Browser>,
        caller: &Caller,
    ) -> Result<BrowserSignIn, ApiError> {
        let principal = user.principal;
        let methods = [method];
        let needs_second_factor = self.requires_mfa(principal) || self.has_factor(principal).await?;
        if !needs_second_factor {
            let browser = self
                .start_session(
                    user,
                    &methods,
                    audit_detail,
                    previous_session,
                    Commit::default(),
                    caller,
                )
                .await?;
            return Ok(BrowserSignIn::Complete(browser));
        }

        let PreparedSession {
            browser: pending,
            mut commit,
            continued,
        } = self
            .prepare_session(user, &methods, previous_session, Commit::default())
            .await?;
        if let Some(mut session) = continued {
            // The existing session moves to the new cookie, and keeps its earlier authentication until the
            // second factor is presented.
            session.cookie = pending.cookie.hash();
            commit = commit.put(browser_key(&pending.handle), &session);
        }
        let commit = commit.put(
            pending_mfa_browser_key(&pending.handle),
            &pending.record(pending_session_end_ms(), caller),
        );
        self.store().commit(commit).await?;
        Ok(BrowserSignIn::NeedsSecondFactor(pending))
    }

    /// Lets a user who is signed in with one factor present a second one. This stores a pending session
    /// beside the full one, under the same cookie.
    pub async fn step_up(&self, browser: &Browser, caller: &Caller) -> Result<(), ApiError> {
        let record = browser.record(pending_session_end_ms(), caller);
        self.store()
            .commit(Commit::default().put(pending_mfa_browser_key(&browser.handle), &record))
            .await?;
        Ok(())
    }

    /// Turns a pending session into a full one after the second factor `method`, atomically with `commit`.
    pub(crate) async fn complete_sign_in(
        &self,
        pending: &Browser,
        method: &str,
        commit: Commit,
        caller: &Caller,
    ) -> Result<Browser, ApiError> {
        let account = self.active_principal(pending.principal, pending.epoch)?;
        let account = account.ok_or_else(|| ApiError::new(ErrorKind::FailedPrecondition, "sign in again"))?;
        let methods = [pending.first_method(), method, AMR_MULTI_FACTOR];
        let audit_detail = pending.describe_two_factors("code");
        let commit = commit.delete(pending_mfa_browser_key(&pending.handle));
        let user = AuthenticatedUser {
            principal: pending.principal,
            account: &account,
            remember: pending.remembered,
        };
        // A full session with the same handle, if there is one, continues as the previous session.
        let previous_session = Some(pending);
        self.start_session(user, &methods, &audit_detail, previous_session, commit, caller)
            .await
    }

    /// Completes a pending sign-in with a one-time code.
    ///
    /// # Errors
    /// 401 for a wrong code, 412 if the pending session has expired, 429 after too many wrong codes.
    pub async fn sign_in_with_code(
        &self,
        cookie: &str,
        code: &str,
        caller: &Caller,
    ) -> Result<Browser, ApiError> {
        let pending = self.pending_browser(cookie).await?.ok_or_else(|| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                "the sign-in has expired; sign in again",
            )
        })?;
        self.check_factor(pending.principal, code, caller).await?;
        self.complete_sign_in(&pending, AMR_ONE_TIME_CODE, Commit::default(), caller)
            .await
    }

    /// Signs a browser in with a passkey, either alone or as the second factor of the pending session whose
    /// cookie is given. The authenticator has verified the user, so both cases count as two factors.
    ///
    /// # Errors
    /// 401 if the passkey is rejected, or 429 after too many failures from the same address.
    pub async fn sign_in_with_passkey(
        &self,
        assertion: &PasskeyAssertion<'_>,
        pending_cookie: Option<&str>,
        mut remember: bool,
        previous_session: Option<&Browser>,
        caller: &Caller,
    ) -> Result<Browser, ApiError> {
        let pending = match pending_cookie {
            Some(cookie) => self.pending_browser(cookie).await?,
            None => None,
        };
        let (principal, mut commit) = self.check_passkey(assertion, caller).await?;
        let account = self
            .enabled_principal(principal)?
            .ok_or_else(|| ApiError::new(ErrorKind::Unauthenticated, "this passkey's account is disabled"))?;

        let mut methods = vec![AMR_PASSKEY, AMR_MULTI_FACTOR];
        let mut audit_detail = "by passkey".to_owned();
        if let Some(pending) = &pending {
            commit = commit.delete(pending_mfa_browser_key(&pending.handle));
            // The pending session's first factor counts only if the passkey belongs to the same user.
            if pending.principal == principal {
                methods.insert(0, pending.first_method());
                audit_detail = pending.describe_two_factors("passkey");
                remember |= pending.remembered;
            }
        }
        // A user who signs in again has a pending session beside the full one, under the same cookie.
        if let Some(previous_session) = previous_session
            && previous_session.principal == principal
            && let Some(repeated) = self.pending_browser(&previous_session.cookie()).await?
        {
            remember |= repeated.remembered;
        }
        let user = AuthenticatedUser {
            principal,
            account: &account,
            remember,
        };
        let browser = self
            .start_session(user, &methods, &audit_detail, previous_session, commit, caller)
            .await?;
        self.inner.metrics.record_sign_in(true);
        Ok(browser)
    }

    /// Signs a browser out. This also ends the refresh tokens that OAuth clients got through its session,
    /// except those for offline access.
    pub async fn sign_out_browser(&self, browser: &Browser, caller: &Caller) -> Result<(), ApiError> {
        let no_detail = "";
        self.end_browser_session(
            browser.principal,
            &browser.handle,
            &browser.audit_actor(caller),
            no_detail,
        )
        .await
    }

    pub(crate) async fn end_browser_session(
        &self,
        user: PrincipalId,
        handle: &str,
        actor: &AuditActor,
        detail: &str,
    ) -> Result<(), ApiError> {
        let commit = Commit::default()
            .delete(browser_key(handle))
            .delete(pending_mfa_browser_key(handle));
        let audit = RevocationAudit {
            action: "browser.sign-out",
            target: &format!("browser/{handle}"),
            detail,
        };
        self.revoke_session(user, handle, commit, actor, audit).await?;
        self.notify_session_ended();
        Ok(())
    }
}
