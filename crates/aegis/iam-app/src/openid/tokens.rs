//! Issues tokens to OAuth clients in exchange for authorization codes and refresh tokens.
//!
//! A token chain is the family of refresh and access tokens that descend from one sign-in. It is stored as
//! one [`ChainRecord`], and deleting that record revokes the chain. A *handle* is the non-secret part of a
//! code or refresh token, by which its record is found.
//!
//! A [`Grant`] records who signed in to which client, how, and with which scopes.

use std::time::Duration;

use chainfire_client::Retry;
use hearth_service::clock::now_ms;
use hearth_service::error::ApiError;
use iam_authn::{Secret, SecretKind, pkce};
use iam_authz::Subject;
use iam_client::wire::TokenResponse;
use uuid::Uuid;

use super::clients::Client;
use super::custom_claims::ClaimSubject;
use super::grant_error::GrantError;
use super::issuance::Issuance;
use super::scopes::Scopes;
use crate::aegis::Aegis;
use crate::audit_log::Audited;
use crate::audit_log::actor::AuditActor;
use crate::caller::Caller;
use crate::crypto::random_bytes;
use crate::errors::invalid;
use crate::sessions::browser::Browser;
use crate::sessions::refresh::{RefreshOutcome, TokenFamily};
use crate::store::openid_records::{
    ChainRecord, CodeRecord, Grant, LogoutRecord, chain_key, code_key, logout_key,
};
use crate::store::records::VERSION;
use crate::store::{Commit, StoreError, StoredEntry};
use crate::time::duration_ms;

/// A token chain expires if it is not refreshed for this long.
const CHAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(14 * 24 * 3600);
/// The absolute lifetime of a token chain.
const CHAIN_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);
/// Attempts to commit when concurrent requests use the same code or token.
const MAX_COMMIT_ATTEMPTS: u32 = 4;

impl ChainRecord {
    /// Returns the state that decides whether a presented refresh token is accepted or counts as reused.
    fn family(&self) -> TokenFamily<'_> {
        TokenFamily {
            kind: SecretKind::AppRefresh,
            current: &self.current,
            rotation: self.rotation.as_ref(),
        }
    }
}

/// Checks the PKCE verifier. A verifier for a code that has no challenge is rejected, because it indicates a
/// PKCE downgrade attack (RFC 9700 section 4.8.2). `challenge` is empty if the code has none.
fn check_verifier(challenge: &str, verifier: Option<&str>) -> Result<(), GrantError> {
    match (challenge, verifier) {
        // The sign-in did not use PKCE.
        ("", None | Some("")) => Ok(()),
        // There is a challenge, but no verifier.
        (_, None) => Err(invalid("this grant type requires `code_verifier`").into()),
        // No verifier matches an empty challenge, so a downgrade ends in the last arm.
        (_, Some(verifier)) if pkce::verify(challenge, verifier) => Ok(()),
        _ => Err(GrantError::Invalid),
    }
}

impl Aegis {
    /// Exchanges an authorization code for tokens.
    ///
    /// The code is marked as used in the same guarded commit that creates the token chain, so only one of
    /// several concurrent requests succeeds. Any further use of the code revokes that chain (RFC 6749 section
    /// 4.1.2).
    pub async fn redeem_code(
        &self,
        client: &Client,
        code: &str,
        redirect_uri: &str,
        verifier: Option<&str>,
        caller: &Caller,
    ) -> Result<TokenResponse, GrantError> {
        let presented =
            Secret::parse(SecretKind::AuthorizationCode, code).map_err(|_| GrantError::Invalid)?;
        let mut retry = Retry::with_limit(MAX_COMMIT_ATTEMPTS);
        while retry.attempt().await.is_ok() {
            let stored = self.store().get(&code_key(presented.handle())).await?;
            let stored = stored.ok_or(GrantError::Invalid)?;
            let record: CodeRecord = stored.read()?;
            if !record.code.matches(&presented.hash()) || record.grant.client != client.record.id {
                return Err(GrantError::Invalid);
            }
            // A code that already has a chain is being used for the second time.
            if let Some(chain) = &record.chain {
                self.end_chain(chain, &record.grant, "client.code-reuse", caller)
                    .await?;
                return Err(GrantError::Invalid);
            }
            if now_ms() >= record.end_ms || redirect_uri != record.redirect_uri {
                return Err(GrantError::Invalid);
            }
            check_verifier(&record.challenge, verifier)?;

            let handle = Uuid::now_v7().to_string();
            let used_code = CodeRecord {
                chain: Some(handle.clone()),
                ..record.clone()
            };
            let commit = Commit::default()
                .guard(&stored.key, stored.mod_revision)
                .put(&stored.key, &used_code);
            let nonce = record.nonce.as_deref();
            let (tokens, commit) = self
                .start_chain(client, &handle, &record.grant, nonce, commit, caller)
                .await?;
            match self.commit(commit).await {
                Ok(_) => return Ok(tokens),
                // A concurrent request used the same code. The next attempt detects the reuse.
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(GrantError::Invalid)
    }

    /// Returns the first tokens of a grant, and `commit` extended with the writes that make them valid. The
    /// caller commits it afterwards, so a failure to sign the tokens does not consume the code.
    pub(super) async fn start_chain(
        &self,
        client: &Client,
        handle: &str,
        grant: &Grant,
        nonce: Option<&str>,
        mut commit: Commit,
        caller: &Caller,
    ) -> Result<(TokenResponse, Audited), GrantError> {
        let session = self
            .browser_session(&grant.browser)
            .await?
            .ok_or(GrantError::Invalid)?;
        if !self.is_grant_valid(client, grant)? {
            return Err(GrantError::Invalid);
        }

        let refresh = Secret::new(SecretKind::AppRefresh, handle, &random_bytes()?);
        let snapshot = self.authorizer().snapshot();
        let subject = self.claim_subject(&snapshot, client, grant).await?;
        self.check_offline_access(&Scopes::parse(&grant.scope), &subject)?;
        let now = now_ms();
        let chain = ChainRecord {
            v: VERSION,
            current: refresh.hash(),
            grant: grant.clone(),
            offline: subject.has_scope("offline_access"),
            idle_end_ms: now + duration_ms(CHAIN_IDLE_TIMEOUT),
            end_ms: now + duration_ms(CHAIN_LIFETIME),
            rotation: None,
        };
        // Remember the sign-in, so that the client can be notified when the browser session ends.
        if client.options.backchannel_logout_uri.is_some() {
            let logout = LogoutRecord {
                v: VERSION,
                grant: grant.clone(),
                issuer: self.issuer_for(client),
                session_end_ms: session.end_ms,
                ended: false,
                attempts: 0,
                retry_ms: 0,
            };
            commit = commit.put(logout_key(grant), &logout);
        }

        let target = format!("chain/{handle}");
        let detail = format!("to {}", grant.client_name);
        let actor = self.user_actor(grant.principal, caller);
        let commit = commit
            .put(chain_key(handle), &chain)
            .audit(&actor, "client.sign-in", &target, &detail);
        let tokens = self
            .issue_client_tokens(client, &subject, &refresh, nonce)
            .await?;
        Ok((tokens, commit))
    }

    /// Exchanges a refresh token for new tokens. Reusing a token after the grace period revokes the chain.
    pub async fn refresh_client_tokens(
        &self,
        client: &Client,
        token: &str,
        scope: Option<&str>,
        caller: &Caller,
    ) -> Result<TokenResponse, GrantError> {
        let presented = Secret::parse(SecretKind::AppRefresh, token).map_err(|_| GrantError::Invalid)?;
        let mut retry = Retry::with_limit(MAX_COMMIT_ATTEMPTS);
        while retry.attempt().await.is_ok() {
            let (stored, record) = self.chain(presented.handle()).await?.ok_or(GrantError::Invalid)?;
            // Check ownership first, so that a client can neither learn about nor revoke another client's
            // chain.
            if record.grant.client != client.record.id {
                return Err(GrantError::Invalid);
            }

            let outcome = record.family().refresh(&presented, now_ms(), random_bytes()?);
            let Some(RefreshOutcome { next, rotation }) = outcome else {
                // The token was superseded and its grace period is over, so it may have been stolen.
                self.end_chain(presented.handle(), &record.grant, "client.refresh-reuse", caller)
                    .await?;
                return Err(GrantError::Invalid);
            };
            if !self.is_live(client, &record).await? {
                self.end_chain(presented.handle(), &record.grant, "client.end-revoked", caller)
                    .await?;
                return Err(GrantError::Invalid);
            }

            let no_nonce = None;
            let snapshot = self.authorizer().snapshot();
            let grant = self.narrowed_grant(&record.grant, scope);
            let subject = self.claim_subject(&snapshot, client, &grant).await?;
            let tokens = self
                .issue_client_tokens(client, &subject, &next, no_nonce)
                .await?;
            // A retry within the grace period gets the same successor again. That successor is already
            // stored, so there is no rotation to write.
            if rotation.is_none() {
                return Ok(tokens);
            }
            let renewed = ChainRecord {
                current: next.hash(),
                rotation,
                idle_end_ms: now_ms() + duration_ms(CHAIN_IDLE_TIMEOUT),
                ..record.clone()
            };
            let commit = Commit::default()
                .guard(&stored.key, stored.mod_revision)
                .put(&stored.key, &renewed);
            match self.store().commit(commit).await {
                Ok(_) => return Ok(tokens),
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(GrantError::Invalid)
    }

    /// Returns the grant for the tokens of one refresh. In a realm, a request that names scopes drops the other
    /// optional ones, as in Keycloak.
    fn narrowed_grant(&self, grant: &Grant, scope: Option<&str>) -> Grant {
        let mut grant = grant.clone();
        if let Some(scope) = scope.filter(|scope| !scope.is_empty() && self.realm_name().is_some()) {
            let requested = Scopes::parse(scope);
            let kept = grant
                .scope
                .split(' ')
                .filter(|name| *name == "openid" || requested.has(name));
            grant.scope = Scopes::from_iter(kept).to_string();
        }
        grant
    }

    pub(crate) async fn chain(&self, handle: &str) -> Result<Option<(StoredEntry, ChainRecord)>, StoreError> {
        let Some(stored) = self.store().get(&chain_key(handle)).await? else {
            return Ok(None);
        };
        let record = stored.read()?;
        Ok(Some((stored, record)))
    }

    /// Returns whether the grant belongs to this client and its user may still sign in to the client.
    ///
    /// The user must be enabled and still at the grant's epoch, a counter that is raised to revoke all of the
    /// user's credentials. The sign-in must have used a second factor if the user must now have one.
    pub(super) fn is_grant_valid(&self, client: &Client, grant: &Grant) -> Result<bool, ApiError> {
        let snapshot = self.authorizer().snapshot();
        Ok(self.active_principal(grant.principal, grant.epoch)?.is_some()
            && grant.client == client.record.id
            && (grant.proof.is_mfa() || !self.requires_mfa(grant.principal))
            && client
                .check_access(&snapshot, grant.principal, &grant.proof)
                .is_ok())
    }

    /// Returns whether a chain can still issue tokens. It must be unexpired and have a valid grant. Its
    /// browser session must still exist too, unless the chain has the scope `offline_access` and its user
    /// still has the role that this scope may require.
    pub(super) async fn is_live(&self, client: &Client, chain: &ChainRecord) -> Result<bool, ApiError> {
        if now_ms() >= chain.end_ms.min(chain.idle_end_ms) || !self.is_grant_valid(client, &chain.grant)? {
            return Ok(false);
        }
        let is_offline = chain.offline && {
            let snapshot = self.authorizer().snapshot();
            ClaimSubject::user(&snapshot, client, &chain.grant).has_scope("offline_access")
        };
        Ok(is_offline || self.browser_session(&chain.grant.browser).await?.is_some())
    }

    /// Returns the user as the actor of an audit event.
    pub(super) fn user_actor(&self, user: hearth_types::PrincipalId, caller: &Caller) -> AuditActor {
        let snapshot = self.authorizer().snapshot();
        AuditActor::principal(
            &Subject::User(user),
            snapshot.name_of(user).unwrap_or_default(),
            caller,
        )
    }

    /// Revokes a chain. `action` is the reason, as the audit log and the metrics record it.
    pub(super) async fn end_chain(
        &self,
        handle: &str,
        grant: &Grant,
        action: &'static str,
        caller: &Caller,
    ) -> Result<(), StoreError> {
        let actor = self.user_actor(grant.principal, caller);
        let detail = format!("to {}", grant.client_name);
        // No revision guard: the chain must be deleted even if a concurrent refresh has just changed it.
        let commit = Commit::default().delete(chain_key(handle)).audit(
            &actor,
            action,
            &format!("chain/{handle}"),
            &detail,
        );
        self.commit(commit).await?;
        self.inner.metrics.record_session_end(action);
        tracing::warn!(
            chain = handle,
            client = grant.client_name.as_str(),
            act = action,
            "an OAuth client's refresh tokens were revoked"
        );
        Ok(())
    }

    /// Signs an access token and, with the scope `openid`, an ID token. Returns them together with `refresh`.
    async fn issue_client_tokens(
        &self,
        client: &Client,
        subject: &ClaimSubject<'_>,
        refresh: &Secret,
        nonce: Option<&str>,
    ) -> Result<TokenResponse, ApiError> {
        let issuance = Issuance::new(self, client, subject, refresh.handle().to_owned());
        let refresh_token = if client.has_keycloak_format() {
            refresh.reveal_as_jwt()
        } else {
            refresh.reveal()
        };
        Ok(TokenResponse {
            refresh_token: Some(refresh_token),
            ..issuance.sign(nonce).await?
        })
    }

    /// Ends the browser session that a refresh token comes from, and the token's chain.
    pub(crate) async fn sign_out_by_refresh_token(
        &self,
        client: &Client,
        token: &str,
        caller: &Caller,
    ) -> Result<(), GrantError> {
        let presented = Secret::parse(SecretKind::AppRefresh, token).map_err(|_| GrantError::Invalid)?;
        let (_, record) = self.chain(presented.handle()).await?.ok_or(GrantError::Invalid)?;
        // The chain's handle is in every access token, so the token's secret must be right too.
        let is_valid = record
            .family()
            .refresh(&presented, now_ms(), random_bytes()?)
            .is_some();
        let grant = &record.grant;
        if !is_valid || grant.client != client.record.id {
            return Err(GrantError::Invalid);
        }
        if self.browser_session(&grant.browser).await?.is_some() {
            let actor = self.user_actor(grant.principal, caller);
            let detail = format!("requested by {}", client.id());
            self.end_browser_session(grant.principal, &grant.browser, &actor, &detail)
                .await?;
        }
        Ok(self
            .end_chain(presented.handle(), grant, "client.revoke", caller)
            .await?)
    }
}

impl Browser {
    /// Builds the grant that this session's user gives to `client`.
    pub(crate) fn grant(&self, client: &Client, scope: String) -> Grant {
        Grant {
            client: client.record.id,
            client_name: client.record.name.clone(),
            principal: self.principal,
            epoch: self.epoch,
            proof: self.proof.clone(),
            scope,
            browser: self.handle.clone(),
            reuses_session: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifier_is_required_exactly_when_there_is_a_challenge() {
        // RFC 7636 appendix B.
        let verifier = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk";
        let challenge = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM";
        assert!(check_verifier(challenge, Some(verifier)).is_ok());
        assert!(check_verifier("", None).is_ok());
        assert!(check_verifier("", Some(verifier)).is_err());
        for wrong in [None, Some(""), Some(challenge)] {
            assert!(check_verifier(challenge, wrong).is_err(), "{wrong:?}");
        }
    }
}
