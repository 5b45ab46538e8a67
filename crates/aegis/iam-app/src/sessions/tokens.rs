//! Token issuance for users' sessions, with their rotating refresh tokens, and for service accounts.
//!
//! ```text
//!  sign-in ──> open ──refresh──> open (next token) ──refresh──> ...
//!                │                     │
//!                └── a token is reused, revoked, disabled, too old ──> gone
//! ```
//!
//! - A *cap* (`AccessLimit` in the API) restricts a token to one role on one scope.
//! - A token carries its principal's *epoch*, a counter that is raised to revoke all credentials.
//! - A token's *source* is the session or credential that it came from. Revoking that revokes the token.
//! - A *handle* is the non-secret part of a refresh token or secret, by which its record is found.
//! - Ordinary tokens have the default *audience*. The two other audiences allow creating long-lived
//!   credentials, so a user gets them only shortly after signing in.

use std::time::{Duration, SystemTime};

use chainfire_client::Retry;
use hearth_service::clock::{now_ms, now_s};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::token::{AccessClaims, sign};
use iam_authn::{Secret, SecretKind};
use iam_authz::{Cap, Node, Principal, PrincipalKind, Role, Subject, is_scope_visible};
use iam_client::wire::{AccessLimit, TokenResponse};
use iam_client::{
    CREDENTIALS_AUDIENCE, DEFAULT_AUDIENCE, DNS_KEYS_AUDIENCE, MAX_STALE_READ, OpContext, Snapshot,
    TokenSource,
};
use uuid::Uuid;

use super::active::session_start_ms;
use super::browser::Browser;
use super::refresh::{RefreshOutcome, TokenFamily};
use super::revocation::RevocationAudit;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::crypto::random_bytes;
use crate::errors::{invalid, no_such};
use crate::policy::paths::parse_scope;
use crate::policy::revocations::source_id;
use crate::store::records::{
    AccountSecretRecord, SESSIONS, SessionRecord, VERSION, account_secrets_prefix, session_key,
};
use crate::store::{Commit, StoreError, StoredEntry};

/// Time after a sign-in during which a session can get tokens that create credentials.
const CREDENTIALS_WINDOW_S: u64 = 15 * 60;
/// The `client_id` claim of the tokens that [`Aegis::restricted_token`] issues.
const RESTRICTED_CLIENT_ID: &str = "narrowed";
/// Maximum number of attempts when concurrent requests present the same refresh token.
const MAX_COMMIT_ATTEMPTS: u32 = 4;

/// The reasons why a token request fails.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// The refresh token is unknown, was used before, or its session has ended.
    #[error("the session has ended; sign in again with `hearth login`")]
    Ended,
    #[error("invalid client ID, secret or assertion")]
    Client,
    /// The subject token of an exchange is invalid.
    #[error("the subject token is not a valid access token or API key of this cluster")]
    Subject,
    /// A token of another issuer or of a VM does not authenticate the requested service account.
    #[error(
        "the subject token is not valid, not addressed to this issuer, or not linked to the service account in `client_id`"
    )]
    Unlinked,
    /// The requested audience is not supported.
    #[error("unsupported audience; omit it, or use `hearth`")]
    Target,
    /// The sign-in is too old for a token that can create credentials.
    #[error("creating credentials requires a recent sign-in; sign in again")]
    TooOld,
    /// An exchanged token cannot be restricted to the requested scope.
    #[error("{0}")]
    Scope(ApiError),
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl From<StoreError> for SessionError {
    fn from(error: StoreError) -> Self {
        Self::Api(error.into())
    }
}

/// The principal that a token is issued to, and when it authenticated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TokenHolder {
    pub(crate) principal: PrincipalId,
    pub(crate) epoch: u64,
    /// When a second factor was presented, in Unix seconds.
    pub(crate) mfa_at: Option<u64>,
    /// When the user last authenticated, in Unix seconds.
    pub(crate) auth_at: Option<u64>,
}

impl TokenHolder {
    /// Returns a holder that has no time of sign-in and no second factor, such as a service account.
    const fn without_sign_in(principal: PrincipalId, epoch: u64) -> Self {
        Self {
            principal,
            epoch,
            mfa_at: None,
            auth_at: None,
        }
    }
}

impl SessionRecord {
    fn holder(&self) -> TokenHolder {
        TokenHolder {
            principal: self.principal,
            epoch: self.epoch,
            mfa_at: self.mfa_at,
            auth_at: self.auth_at,
        }
    }

    fn family(&self) -> TokenFamily<'_> {
        TokenFamily {
            kind: SecretKind::Refresh,
            current: &self.current,
            rotation: self.rotation.as_ref(),
        }
    }
}

/// Returns the cap that allows the most. Like every cap, it keeps a token from creating API keys.
fn widest_cap() -> Cap {
    Cap {
        role: Role::Admin.into(),
        node: Node::Root,
    }
}

/// Returns whether a sign-in is recent enough for a token that creates credentials.
const fn is_recent_sign_in(auth_at_s: u64, now_ms: u64) -> bool {
    now_ms / 1000 < auth_at_s + CREDENTIALS_WINDOW_S
}

/// Validates the audience that a client requests.
fn parse_audience(requested: Option<&str>) -> Result<&'static str, SessionError> {
    match requested {
        None | Some("" | DEFAULT_AUDIENCE) => Ok(DEFAULT_AUDIENCE),
        Some(CREDENTIALS_AUDIENCE) => Ok(CREDENTIALS_AUDIENCE),
        Some(DNS_KEYS_AUDIENCE) => Ok(DNS_KEYS_AUDIENCE),
        Some(_) => Err(SessionError::Target),
    }
}

impl Aegis {
    /// Issues a token for the caller that is restricted to a built-in role on a scope and its descendants.
    /// The token expires no later than the caller's and grants no additional permission. Without `limit` it
    /// has the same permissions as the caller's.
    ///
    /// # Errors
    /// 400 for a custom role (its permissions could grow later), 403 for a limit wider than the caller's own,
    /// 404 for an unknown scope, 412 for a caller without a token.
    pub fn restricted_token(
        &self,
        context: &OpContext,
        limit: Option<&AccessLimit>,
    ) -> Result<TokenResponse, ApiError> {
        let actor = context.actor();
        let (Some(id), Some(end)) = (actor.subject().id(), actor.expires_s()) else {
            let message = "only a token can be restricted";
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message));
        };
        let snapshot = self.authorizer().snapshot();
        let is_uncapped_api_key = actor.cap().is_none() && actor.api_key().is_some();
        let cap = if let Some(limit) = limit {
            Some(self.validate_cap(context, &snapshot, limit)?)
        } else if is_uncapped_api_key {
            // A token that is derived from an API key must not create further keys, so it always gets a cap.
            Some(widest_cap())
        } else {
            actor.cap()
        };
        let now = now_s();
        let end = end.min(now + self.inner.settings.access_token_lifetime_s);
        let claims = AccessClaims {
            iss: self.issuer().to_owned(),
            sub: id,
            aud: DEFAULT_AUDIENCE.to_owned(),
            exp: end,
            iat: now,
            jti: TokenSource::token_id(actor.credential().source(), Uuid::now_v7()),
            client_id: RESTRICTED_CLIENT_ID.to_owned(),
            epoch: actor.credential().epoch(),
            scope: cap.map(|cap| cap.to_string()),
            mfa_at: actor.mfa_at(),
        };
        Ok(TokenResponse {
            access_token: self.sign_token(|key| sign(&claims, key))?,
            token_type: "Bearer".to_owned(),
            expires_in: end.saturating_sub(now),
            ..TokenResponse::default()
        })
    }

    /// Validates the restriction for a token or API key. The role must be built in, because a custom role
    /// could grow later. The scope must be visible to the caller, and the restriction must lie within that of
    /// the caller's own token.
    pub(crate) fn validate_cap(
        &self,
        context: &OpContext,
        snapshot: &Snapshot,
        limit: &AccessLimit,
    ) -> Result<Cap, ApiError> {
        let actor = context.actor();
        let world = snapshot.world();
        let role: Role = limit.role.parse().map_err(|error: iam_authz::RoleError| {
            invalid(error.to_string()).hint("tokens and API keys can be restricted only to a built-in role")
        })?;
        let node = parse_scope(snapshot, &limit.on)?;
        if !is_scope_visible(world, actor.subject(), &node.as_resource(), actor.context()) {
            return Err(no_such("scope", &limit.on));
        }
        if let Some(callers_cap) = actor.cap() {
            let scope_and_ancestors = world.chain(node).unwrap_or_default();
            let is_within_callers_cap = scope_and_ancestors.contains(&callers_cap.node)
                && role
                    .actions()
                    .all(|action| world.role_has(callers_cap.role, action.name));
            if !is_within_callers_cap {
                let message = "the token is already restricted to less than that";
                return Err(ApiError::new(ErrorKind::PermissionDenied, message));
            }
        }
        Ok(Cap {
            role: role.into(),
            node,
        })
    }

    /// Signs an access token issued at the given time, without a second factor. The caller must have
    /// authenticated the principal.
    ///
    /// # Errors
    /// Fails if the time is before 1970 or the signing key is unusable.
    pub fn access_token_at(
        &self,
        principal: PrincipalId,
        epoch: u64,
        client_id: &str,
        issued_at: SystemTime,
    ) -> Result<String, ApiError> {
        let holder = TokenHolder::without_sign_in(principal, epoch);
        let no_source = None;
        self.sign_access_token(holder, no_source, client_id, DEFAULT_AUDIENCE, issued_at)
    }

    /// Signs an access token for one request of the web console. If the request creates credentials, the
    /// caller passes the audience that it needs. The token gets that audience only if the user signed in
    /// recently.
    ///
    /// # Errors
    /// Fails if the signing key is unusable.
    pub fn console_token(
        &self,
        browser: &Browser,
        credentials_audience: Option<&'static str>,
    ) -> Result<String, ApiError> {
        let holder = TokenHolder {
            principal: browser.principal,
            epoch: browser.epoch,
            mfa_at: browser.mfa_at(),
            auth_at: Some(browser.auth_at()),
        };
        let now = now_ms();
        let audience = match credentials_audience {
            Some(audience) if is_recent_sign_in(browser.auth_at(), now) => audience,
            _ => DEFAULT_AUDIENCE,
        };
        self.sign_access_token(
            holder,
            Some(browser.handle()),
            "console",
            audience,
            SystemTime::UNIX_EPOCH + Duration::from_millis(now),
        )
    }

    fn sign_access_token(
        &self,
        holder: TokenHolder,
        source: Option<&str>,
        client_id: &str,
        audience: &str,
        issued_at: SystemTime,
    ) -> Result<String, ApiError> {
        let settings = &self.inner.settings;
        let since_epoch = issued_at.duration_since(SystemTime::UNIX_EPOCH);
        let iat = since_epoch
            .map_err(|error| ApiError::internal("reading the clock", error))?
            .as_secs();
        // The token's ID names its source, so that services can refuse the token once the source is revoked.
        // Every source here is recorded as a `Session`, even a service account's secret or key.
        let source = source.map(source_id).map(TokenSource::Session);
        let claims = AccessClaims {
            iss: self.issuer().to_owned(),
            sub: holder.principal,
            aud: audience.to_owned(),
            exp: iat + settings.access_token_lifetime_s,
            iat,
            jti: TokenSource::token_id(source, Uuid::now_v7()),
            client_id: client_id.to_owned(),
            epoch: holder.epoch,
            scope: None,
            mfa_at: holder.mfa_at,
        };
        self.sign_token(|key| sign(&claims, key))
    }

    /// Creates a session and its audit record in one transaction with `commit`.
    pub(crate) async fn open_session(
        &self,
        holder: TokenHolder,
        client_id: &str,
        commit: Commit,
        actor: &AuditActor,
        audit_detail: &str,
    ) -> Result<TokenResponse, ApiError> {
        let handle = Uuid::now_v7().to_string();
        let secret = Secret::new(SecretKind::Refresh, &handle, &random_bytes()?);
        let now = now_ms();
        let lifetimes = self.session_lifetimes();
        let record = SessionRecord {
            v: VERSION,
            principal: holder.principal,
            client_id: client_id.to_owned(),
            current: secret.hash(),
            epoch: holder.epoch,
            mfa_at: holder.mfa_at,
            auth_at: holder.auth_at,
            idle_end_ms: now + lifetimes.cli_idle_s * 1000,
            end_ms: now + lifetimes.cli_s * 1000,
            rotation: None,
        };
        let key = session_key(&handle);
        let commit = commit.guard_absent(&key).put(&key, &record).audit(
            actor,
            "session.open",
            &format!("session/{handle}"),
            audit_detail,
        );
        // `commit` may delete the device code that the user signed in with. Sign the tokens first, so that
        // the code is not used up if signing fails.
        let tokens = self.token_response(holder, &handle, client_id, DEFAULT_AUDIENCE, Some(&secret))?;
        self.commit(commit).await?;
        Ok(tokens)
    }

    fn token_response(
        &self,
        holder: TokenHolder,
        source: &str,
        client_id: &str,
        audience: &str,
        refresh: Option<&Secret>,
    ) -> Result<TokenResponse, ApiError> {
        let access_token =
            self.sign_access_token(holder, Some(source), client_id, audience, SystemTime::now())?;
        Ok(TokenResponse {
            access_token,
            token_type: "Bearer".to_owned(),
            expires_in: self.inner.settings.access_token_lifetime_s,
            refresh_token: refresh.map(Secret::reveal),
            ..TokenResponse::default()
        })
    }

    /// Returns the principal if it is enabled and still at `epoch`. Fails if this server's snapshot of the
    /// policy is too stale to tell.
    pub(crate) fn active_principal(
        &self,
        id: PrincipalId,
        epoch: u64,
    ) -> Result<Option<Principal>, ApiError> {
        let is_fresh = self
            .inner
            .authorizer
            .staleness()
            .is_some_and(|age| age <= MAX_STALE_READ);
        if !is_fresh {
            return Err(iam_client::Denied::Stale.into());
        }
        let snapshot = self.inner.authorizer.snapshot();
        let principal = snapshot.world().principal(id);
        Ok(principal
            .filter(|principal| !principal.disabled && principal.epoch == epoch)
            .cloned())
    }

    /// Returns the principal if it is enabled, whatever its epoch. This is the check for a new sign-in.
    pub(crate) fn enabled_principal(&self, id: PrincipalId) -> Result<Option<Principal>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let current_epoch = snapshot.world().principal(id).map(|principal| principal.epoch);
        // For an unknown principal the result is `None` with any epoch.
        self.active_principal(id, current_epoch.unwrap_or_default())
    }

    /// Exchanges a refresh token for a new access token and refresh token. A request may be repeated for a
    /// short time; any other reuse of a token ends the session.
    ///
    /// # Errors
    /// [`SessionError::Ended`], or [`SessionError::TooOld`] if the audience requires a recent sign-in. In the
    /// latter case the refresh token stays valid.
    pub async fn refresh(
        &self,
        token: &str,
        requested_audience: Option<&str>,
        caller: &Caller,
    ) -> Result<TokenResponse, SessionError> {
        let audience = parse_audience(requested_audience)?;
        let presented = Secret::parse(SecretKind::Refresh, token).map_err(|_| SessionError::Ended)?;
        let key = session_key(presented.handle());
        let mut retry = Retry::with_limit(MAX_COMMIT_ATTEMPTS);
        while retry.attempt().await.is_ok() {
            let stored = self.store().get(&key).await?.ok_or(SessionError::Ended)?;
            let mut record: SessionRecord = stored.read()?;
            // The lifetime may have been shortened since the sign-in.
            let lifetimes = self.session_lifetimes();
            if let Some(start_ms) = session_start_ms(presented.handle()) {
                record.end_ms = record.end_ms.min(start_ms + lifetimes.cli_s * 1000);
            }
            let now = now_ms();
            if now >= record.idle_end_ms || now >= record.end_ms {
                return Err(SessionError::Ended);
            }

            let outcome = record.family().refresh(&presented, now, random_bytes()?);
            let Some(RefreshOutcome { next, rotation }) = outcome else {
                // The token has been used before, so it may have been stolen.
                self.end_session_and_audit(&stored, &record, "session.refresh-reuse", caller)
                    .await?;
                return Err(SessionError::Ended);
            };

            // End the session if the user has lost access, or must now use a second factor.
            let lacks_mfa = record.mfa_at.is_none() && self.requires_mfa(record.principal);
            let is_revoked = self.active_principal(record.principal, record.epoch)?.is_none();
            if is_revoked || lacks_mfa {
                self.end_session_and_audit(&stored, &record, "session.end-revoked", caller)
                    .await?;
                return Err(SessionError::Ended);
            }

            let signed_in_recently = record
                .auth_at
                .is_some_and(|auth_at| is_recent_sign_in(auth_at, now));
            let creates_credentials = audience != DEFAULT_AUDIENCE;
            if creates_credentials && !signed_in_recently {
                return Err(SessionError::TooOld);
            }

            // Sign before committing, so that the caller's refresh token stays valid if signing fails.
            let tokens = self.token_response(
                record.holder(),
                presented.handle(),
                &record.client_id,
                audience,
                Some(&next),
            )?;
            // A parallel request or immediate retry gets the same successor, which is already stored.
            let is_already_stored = rotation.is_none();
            if is_already_stored {
                return Ok(tokens);
            }

            let renewed = SessionRecord {
                current: next.hash(),
                rotation,
                idle_end_ms: now + lifetimes.cli_idle_s * 1000,
                ..record
            };
            let commit = Commit::default()
                .guard(&key, stored.mod_revision)
                .put(&key, &renewed);
            match self.store().commit(commit).await {
                Ok(_) => return Ok(tokens),
                // Another request used the same token concurrently. The next attempt reads its result.
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(SessionError::Ended)
    }

    async fn end_session_and_audit(
        &self,
        stored: &StoredEntry,
        record: &SessionRecord,
        action: &'static str,
        caller: &Caller,
    ) -> Result<(), ApiError> {
        let subject = Subject::User(record.principal);
        // The audit log fills in the user's name.
        let no_name = "";
        let actor = AuditActor::principal(&subject, no_name, caller);
        let handle = stored.key.trim_start_matches(SESSIONS);
        // No revision guard: the session must end even if it was refreshed in the meantime.
        let commit = Commit::default().delete(&stored.key);
        let audit = RevocationAudit {
            action,
            target: &format!("session/{handle}"),
            detail: "",
        };
        self.revoke_session(record.principal, handle, commit, &actor, audit)
            .await?;
        self.inner.metrics.record_session_end(action);
        tracing::warn!(session = handle, act = action, "a session was revoked");
        Ok(())
    }

    /// Ends the session of a refresh token. An unknown token is not an error (RFC 7009 section 2.2).
    pub async fn revoke(&self, token: &str, caller: &Caller) -> Result<(), ApiError> {
        let Ok(presented) = Secret::parse(SecretKind::Refresh, token) else {
            return Ok(());
        };
        let Some(stored) = self.store().get(&session_key(presented.handle())).await? else {
            return Ok(());
        };
        let record: SessionRecord = stored.read()?;
        // The token is not compared with the session's current one. A superseded token must end the session
        // too, because a thief may hold the current token.
        self.end_session_and_audit(&stored, &record, "session.revoke", caller)
            .await
    }

    /// Issues an access token to a service account that presents its secret.
    ///
    /// # Errors
    /// [`SessionError::Client`] if the account or secret is invalid.
    pub async fn client_credentials(
        &self,
        client_id: &str,
        secret: &str,
        requested_audience: Option<&str>,
    ) -> Result<TokenResponse, SessionError> {
        let audience = parse_audience(requested_audience)?;
        let id: PrincipalId = client_id.parse().map_err(|_| SessionError::Client)?;
        let presented =
            Secret::parse(SecretKind::ServiceAccount, secret).map_err(|_| SessionError::Client)?;
        let key = format!("{}{}", account_secrets_prefix(id), presented.handle());
        let stored = self.store().get(&key).await?.ok_or(SessionError::Client)?;
        let record: AccountSecretRecord = stored.read()?;
        if !record.hash.matches(&presented.hash()) {
            return Err(SessionError::Client);
        }
        self.account_tokens(id, presented.handle(), audience)
    }

    /// Issues an access token to a service account that presents a signed assertion.
    ///
    /// # Errors
    /// [`SessionError::Client`] if the account or assertion is invalid.
    pub async fn client_assertion(
        &self,
        client_id: &str,
        assertion: &str,
        requested_audience: Option<&str>,
    ) -> Result<TokenResponse, SessionError> {
        let audience = parse_audience(requested_audience)?;
        let id: PrincipalId = client_id.parse().map_err(|_| SessionError::Client)?;
        // Try one key at a time, because the matching key becomes the token's source.
        for public_key in self.account_keys(id).await? {
            let only_this_key = std::slice::from_ref(&public_key);
            if self
                .accepts_assertion(&id.to_string(), only_this_key, assertion)
                .await?
            {
                return self.account_tokens(id, &public_key, audience);
            }
        }
        Err(SessionError::Client)
    }

    /// Issues an access token to a service account that has authenticated with the credential `source`.
    pub(crate) fn account_tokens(
        &self,
        id: PrincipalId,
        source: &str,
        audience: &str,
    ) -> Result<TokenResponse, SessionError> {
        let snapshot = self.inner.authorizer.snapshot();
        let epoch = snapshot
            .world()
            .principal(id)
            .map(|account| account.epoch)
            .ok_or(SessionError::Client)?;
        let account = self.active_principal(id, epoch)?.ok_or(SessionError::Client)?;
        if account.kind != PrincipalKind::ServiceAccount {
            return Err(SessionError::Client);
        }
        let holder = TokenHolder::without_sign_in(id, epoch);
        let no_refresh_token = None;
        Ok(self.token_response(holder, source, &id.to_string(), audience, no_refresh_token)?)
    }
}
