//! What programs get for codes and refresh tokens, and what they learn with it.

use std::time::{Duration, SystemTime};

use chainfire_client::Retry;
use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authn::openid::{AppClaims, IdClaims, at_hash, sign_access, sign_id, verify_access};
use iam_authn::token::{self, Expectation};
use iam_authn::{Secret, SecretKind, pkce};
use iam_authz::Subject;
use iam_client::DEFAULT_AUDIENCE;
use iam_client::wire::TokenResponse;
use serde::Serialize;
use utoipa::ToSchema;
use uuid::Uuid;

use super::{Client, Scopes};
use crate::app::{Acting, Aegis, Caller, ms, now_ms, random};
use crate::store::openid_records::{
    BrowserRecord, ChainRecord, CodeRecord, Grant, browser_key, chain_key, code_key,
};
use crate::store::records::VERSION;
use crate::store::{Commit, StoreError, Stored};

/// A chain that is not used for this long ends.
const IDLE: Duration = Duration::from_secs(14 * 24 * 3600);
/// A chain ends after this in any case.
const LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);
/// Tries against others that use the same code or token at the same moment.
const MAX_TRIES: u32 = 4;

/// Why a program gets no tokens.
#[derive(Debug, thiserror::Error)]
pub enum GrantError {
    /// It does not prove who it is.
    #[error("unknown client or invalid client credentials")]
    Client,
    /// The code or token is unknown, was used before, has ended, or belongs to somebody else. One answer for all.
    #[error("the code or token is invalid or expired; the user must sign in again")]
    Invalid,
    /// Something else.
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl From<StoreError> for GrantError {
    fn from(error: StoreError) -> Self {
        Self::Api(error.into())
    }
}

/// Claims about the user (OpenID Connect Core section 5.3).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct UserInfo {
    /// The user's ID, which is never reused.
    #[schema(value_type = String)]
    pub sub: PrincipalId,
    /// The user's name. Requires the scope `profile`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preferred_username: Option<String>,
    /// Names of the user's groups. Requires the scope `groups`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<String>>,
}

/// A token introspection response (RFC 7662 section 2.2). For an invalid token it has only `active`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct Introspection {
    /// Whether the token is valid.
    pub active: bool,
    /// ID of the token's subject.
    #[schema(value_type = Option<String>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sub: Option<PrincipalId>,
    /// Name of the token's subject.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    /// The client that it was issued to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The token's scopes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// The audience.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aud: Option<String>,
    /// The issuer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iss: Option<String>,
    /// Always `Bearer`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_type: Option<&'static str>,
    /// Expiry time, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exp: Option<u64>,
    /// Issue time, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iat: Option<u64>,
}

impl Aegis {
    /// Tokens for the code that a browser brought. Of any number that try, one gets them; that the others tried ends
    /// what the one got (RFC 6749 section 4.1.2).
    ///
    /// # Errors
    /// [`GrantError`].
    pub async fn redeem_code(
        &self,
        client: &Client,
        code: &str,
        redirect_uri: Option<&str>,
        verifier: &str,
        caller: &Caller,
    ) -> Result<TokenResponse, GrantError> {
        let given = Secret::parse(SecretKind::AuthorizationCode, code).map_err(|_| GrantError::Invalid)?;
        let mut retry = Retry::with_limit(MAX_TRIES);
        while retry.attempt().await.is_ok() {
            let stored = self.store().get(&code_key(given.handle())).await?;
            let stored = stored.ok_or(GrantError::Invalid)?;
            let record: CodeRecord = stored.read()?;
            if !record.code.matches(&given.hash()) || record.grant.client != client.record.id {
                return Err(GrantError::Invalid);
            }
            if let Some(chain) = &record.chain {
                self.end_chain(chain, &record.grant, "client.code-reuse", caller)
                    .await?;
                return Err(GrantError::Invalid);
            }
            let is_here = redirect_uri.is_none_or(|uri| uri == record.redirect_uri);
            if now_ms() >= record.end_ms || !is_here || !pkce::fits(&record.challenge, verifier) {
                return Err(GrantError::Invalid);
            }
            if self
                .current(record.grant.principal, record.grant.epoch)?
                .is_none()
            {
                return Err(GrantError::Invalid);
            }
            let handle = Uuid::now_v7().to_string();
            let refresh = Secret::new(SecretKind::AppRefresh, &handle, &random()?);
            let now = now_ms();
            let chain = ChainRecord {
                v: VERSION,
                current: refresh.hash(),
                grant: record.grant.clone(),
                offline: Scopes::parse(&record.grant.scope).has("offline_access"),
                idle_end_ms: now + ms(IDLE),
                end_ms: now + ms(LIFETIME),
            };
            let used = CodeRecord {
                chain: Some(handle.clone()),
                ..record.clone()
            };
            let detail = format!("to {}", record.grant.client_name);
            let commit = Commit::default()
                .guard(&stored.key, stored.mod_revision)
                .put(&stored.key, &used)
                .put(chain_key(&handle), &chain)
                .audit(
                    &self.person(&record.grant, caller),
                    "client.sign-in",
                    &format!("chain/{handle}"),
                    &detail,
                );
            // Signed first: when that fails, the code must stay good.
            let tokens = self.app_tokens(&record.grant, &refresh, record.nonce)?;
            match self.commit(commit).await {
                Ok(_) => return Ok(tokens),
                // Somebody used the same code at the same moment: the next round sees it.
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(GrantError::Invalid)
    }

    /// The next tokens of a chain. As with the cluster's own sessions, a token that is used twice ends all.
    ///
    /// # Errors
    /// [`GrantError`].
    pub async fn refresh_app(
        &self,
        client: &Client,
        token: &str,
        caller: &Caller,
    ) -> Result<TokenResponse, GrantError> {
        let given = Secret::parse(SecretKind::AppRefresh, token).map_err(|_| GrantError::Invalid)?;
        let mut retry = Retry::with_limit(MAX_TRIES);
        while retry.attempt().await.is_ok() {
            let (stored, record) = self.chain(given.handle()).await?.ok_or(GrantError::Invalid)?;
            // Another program's: it does not learn more, and cannot end what is not its own.
            if record.grant.client != client.record.id {
                return Err(GrantError::Invalid);
            }
            if !record.current.matches(&given.hash()) {
                self.end_chain(given.handle(), &record.grant, "client.refresh-reuse", caller)
                    .await?;
                return Err(GrantError::Invalid);
            }
            if !self.is_live(&record).await? {
                self.end_chain(given.handle(), &record.grant, "client.end-revoked", caller)
                    .await?;
                return Err(GrantError::Invalid);
            }
            let next = Secret::new(SecretKind::AppRefresh, given.handle(), &random()?);
            let renewed = ChainRecord {
                current: next.hash(),
                idle_end_ms: now_ms() + ms(IDLE),
                ..record.clone()
            };
            let commit = Commit::default()
                .guard(&stored.key, stored.mod_revision)
                .put(&stored.key, &renewed);
            let tokens = self.app_tokens(&record.grant, &next, None)?;
            match self.store().commit(commit).await {
                Ok(_) => return Ok(tokens),
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(GrantError::Invalid)
    }

    async fn chain(&self, handle: &str) -> Result<Option<(Stored, ChainRecord)>, StoreError> {
        let Some(stored) = self.store().get(&chain_key(handle)).await? else {
            return Ok(None);
        };
        let record = stored.read()?;
        Ok(Some((stored, record)))
    }

    /// Whether a chain still gives tokens: its time is not over, the person may sign in, and has not signed out.
    async fn is_live(&self, chain: &ChainRecord) -> Result<bool, ApiError> {
        let now = now_ms();
        if now >= chain.end_ms || now >= chain.idle_end_ms {
            return Ok(false);
        }
        if self.current(chain.grant.principal, chain.grant.epoch)?.is_none() {
            return Ok(false);
        }
        if chain.offline {
            return Ok(true);
        }
        let Some(stored) = self.store().get(&browser_key(&chain.grant.browser)).await? else {
            return Ok(false);
        };
        Ok(now < stored.read::<BrowserRecord>()?.end_ms)
    }

    fn person(&self, grant: &Grant, caller: &Caller) -> Acting {
        let snapshot = self.authorizer().snapshot();
        let person = snapshot.world().principal(grant.principal);
        let name = person.map_or("", |person| person.name.as_str());
        Acting::principal(&Subject::User(grant.principal), name, caller)
    }

    async fn end_chain(
        &self,
        handle: &str,
        grant: &Grant,
        act: &'static str,
        caller: &Caller,
    ) -> Result<(), StoreError> {
        let by = self.person(grant, caller);
        let detail = format!("to {}", grant.client_name);
        // Not guarded by the revision: whatever it has become, it ends.
        let commit =
            Commit::default()
                .delete(chain_key(handle))
                .audit(&by, act, &format!("chain/{handle}"), &detail);
        self.commit(commit).await?;
        self.inner.metrics.session_ended(act);
        tracing::warn!(
            chain = handle,
            client = grant.client_name.as_str(),
            act,
            "an OAuth client's refresh tokens were revoked"
        );
        Ok(())
    }

    fn known_as(&self, person: PrincipalId, scopes: Scopes) -> UserInfo {
        let snapshot = self.authorizer().snapshot();
        let world = snapshot.world();
        let name = || world.principal(person).map(|person| person.name.to_string());
        let groups = || {
            let subjects = world.subjects_of(&Subject::User(person)).unwrap_or_default();
            let named = subjects.iter().filter_map(|subject| match subject {
                Subject::Group(id) => world.group(*id).map(|group| group.name.to_string()),
                Subject::User(_) | Subject::ServiceAccount(_) | Subject::Workload(_) => None,
            });
            let mut named: Vec<String> = named.collect();
            named.sort();
            named
        };
        UserInfo {
            sub: person,
            preferred_username: scopes.has("profile").then(name).flatten(),
            groups: scopes.has("groups").then(groups),
        }
    }

    fn app_tokens(
        &self,
        grant: &Grant,
        refresh: &Secret,
        nonce: Option<String>,
    ) -> Result<TokenResponse, ApiError> {
        let settings = self.settings();
        let lifetime = settings.access_token_lifetime_s;
        let iat = now_ms() / 1000;
        let access = AppClaims {
            iss: self.issuer().to_owned(),
            sub: grant.principal,
            aud: self.issuer().to_owned(),
            exp: iat + lifetime,
            iat,
            jti: Uuid::now_v7().to_string(),
            client_id: grant.client_name.to_string(),
            scope: grant.scope.clone(),
            epoch: grant.epoch,
            chain: refresh.handle().to_owned(),
        };
        let access = self.signed(|key| sign_access(&access, key))?;
        let known = self.known_as(grant.principal, Scopes::parse(&grant.scope));
        let two = grant.proof.methods.len() > 1;
        let id = IdClaims {
            iss: self.issuer().to_owned(),
            sub: grant.principal,
            aud: grant.client_name.to_string(),
            exp: iat + lifetime,
            iat,
            auth_time: grant.proof.at_s,
            acr: if two { "2" } else { "1" }.to_owned(),
            amr: grant.proof.methods.clone(),
            sid: grant.browser.clone(),
            nonce,
            at_hash: Some(at_hash(&access)),
            preferred_username: known.preferred_username,
            groups: known.groups,
        };
        Ok(TokenResponse {
            access_token: access,
            token_type: "Bearer".to_owned(),
            expires_in: lifetime,
            refresh_token: Some(refresh.reveal()),
            id_token: Some(self.signed(|key| sign_id(&id, key))?),
            scope: Some(grant.scope.clone()),
            issued_token_type: None,
        })
    }

    /// The claims of a program's access token, while all that it stands on is there.
    async fn live_access(&self, token: &str) -> Result<Option<AppClaims>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let now_s = now_ms() / 1000;
        let Ok(claims) = verify_access(token, snapshot.keys(), &self.expected_issuer(token), now_s) else {
            return Ok(None);
        };
        let Some((_, chain)) = self.chain(&claims.chain).await? else {
            return Ok(None);
        };
        let client = self.find_client(&claims.client_id).await?;
        let is_there = client.is_some_and(|(_, client)| client.id == chain.grant.client);
        Ok((is_there && self.is_live(&chain).await?).then_some(claims))
    }

    /// What the holder of a program's access token may know of the person.
    ///
    /// # Errors
    /// [`GrantError::Invalid`].
    pub async fn user_info(&self, token: &str) -> Result<UserInfo, GrantError> {
        let claims = self.live_access(token).await?.ok_or(GrantError::Invalid)?;
        Ok(self.known_as(claims.sub, Scopes::parse(&claims.scope)))
    }

    /// What a token is, for a program that was shown one.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn introspect(&self, client: &Client, text: &str) -> Result<Introspection, GrantError> {
        let issuer = self.expected_issuer(text);
        let name = |id| self.known_as(id, Scopes::parse("profile")).preferred_username;
        if let Some(claims) = self.live_access(text).await? {
            return Ok(Introspection {
                active: true,
                sub: Some(claims.sub),
                username: name(claims.sub),
                client_id: Some(claims.client_id),
                scope: Some(claims.scope),
                aud: Some(claims.aud),
                iss: Some(issuer),
                token_type: Some("Bearer"),
                exp: Some(claims.exp),
                iat: Some(claims.iat),
            });
        }
        if let Ok(secret) = Secret::parse(SecretKind::AppRefresh, text) {
            return self.introspect_refresh(client, &secret).await;
        }
        // An access token of the cluster. The authorizer knows whether it opens anything.
        if self.authorizer().authenticate(text, SystemTime::now()).is_err() {
            return Ok(Introspection::default());
        }
        let expect = Expectation {
            issuer: &issuer,
            audience: DEFAULT_AUDIENCE,
        };
        let snapshot = self.authorizer().snapshot();
        let Ok(claims) = token::verify(text, snapshot.keys(), expect, now_ms() / 1000) else {
            return Ok(Introspection::default());
        };
        Ok(Introspection {
            active: true,
            sub: Some(claims.sub),
            username: name(claims.sub),
            client_id: Some(claims.client_id),
            scope: claims.scope,
            aud: Some(claims.aud),
            iss: Some(issuer.clone()),
            token_type: Some("Bearer"),
            exp: Some(claims.exp),
            iat: Some(claims.iat),
        })
    }

    /// Of refresh tokens, a program learns about its own.
    async fn introspect_refresh(
        &self,
        client: &Client,
        secret: &Secret,
    ) -> Result<Introspection, GrantError> {
        let found = self.chain(secret.handle()).await?;
        let Some((_, chain)) = found.filter(|(_, chain)| {
            chain.grant.client == client.record.id && chain.current.matches(&secret.hash())
        }) else {
            return Ok(Introspection::default());
        };
        if !self.is_live(&chain).await? {
            return Ok(Introspection::default());
        }
        Ok(Introspection {
            active: true,
            sub: Some(chain.grant.principal),
            client_id: Some(chain.grant.client_name.to_string()),
            scope: Some(chain.grant.scope),
            iss: Some(self.issuer().to_owned()),
            exp: Some(chain.end_ms.min(chain.idle_end_ms) / 1000),
            ..Introspection::default()
        })
    }

    /// Ends the chain of a program's refresh or access token. What is unknown, or another program's, is no error (RFC
    /// 7009 section 2.2).
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn revoke_app(&self, client: &Client, text: &str, caller: &Caller) -> Result<(), GrantError> {
        let (handle, hash) = match Secret::parse(SecretKind::AppRefresh, text) {
            Ok(secret) => (secret.handle().to_owned(), Some(secret.hash())),
            Err(_) => match self.live_access(text).await? {
                Some(claims) => (claims.chain, None),
                None => return Ok(()),
            },
        };
        let Some((_, chain)) = self.chain(&handle).await? else {
            return Ok(());
        };
        let is_its = hash.is_none_or(|hash| chain.current.matches(&hash));
        if chain.grant.client == client.record.id && is_its {
            self.end_chain(&handle, &chain.grant, "client.revoke", caller)
                .await?;
        }
        Ok(())
    }
}
