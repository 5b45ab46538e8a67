//! Endpoints that operate on an issued token: userinfo, introspection (RFC 7662) and revocation (RFC 7009).
//!
//! A *chain* is the family of refresh and access tokens that descend from one sign-in. An access token names
//! its chain in the claim `chain`, or in Keycloak's format within `jti`. A client credentials token comes from no sign-in, so that claim holds a
//! placeholder, [`Client::service_chain`].
//!
//! A *cluster token* is a token for Hearth's own API. It is not issued to an OAuth client.

use std::time::SystemTime;

use hearth_service::clock::now_s;
use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authn::keycloak;
use iam_authn::openid::{ResourceClaims, VerificationKeys, verify_access};
use iam_authn::token::{self, Expectation};
use iam_authn::{Secret, SecretKind};
use iam_client::DEFAULT_AUDIENCE;
use iam_client::wire::ClaimTarget;
use serde::Serialize;
use utoipa::ToSchema;

use super::claim_sources::Claims;
use super::clients::Client;
use super::custom_claims::ClaimSubject;
use super::grant_error::GrantError;
use super::realm_context::ClaimedClient;
use super::scopes::Scopes;
use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::store::openid_records::Grant;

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
    /// The audience. For an application's token with several, it is a list.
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
    /// The token's claims about its subject.
    #[serde(skip)]
    pub claims: Claims,
}

impl Introspection {
    /// Returns the JSON response, with the subject's claims merged into the standard fields.
    #[must_use]
    pub fn into_json(mut self) -> Claims {
        if let serde_json::Value::Object(fields) = serde_json::json!(self) {
            self.claims.extend(fields);
        }
        self.claims
    }
}

/// A valid access token of an OAuth client.
pub(super) struct LiveAccessToken {
    pub(super) claims: ResourceClaims,
    pub(super) client: Client,
    /// The user's grant; `None` in a client credentials token.
    pub(super) grant: Option<Grant>,
}

impl Aegis {
    /// Checks the signature, the issuer and the expiry of an OAuth client's access token.
    async fn verify_client_token(&self, token: &str) -> Result<Option<(ResourceClaims, Client)>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let now_s = now_s();
        // Only the tokens for an application's APIs name their client in `azp`.
        let Some(ClaimedClient { client, issuer }) = self.claimed_client(token).await? else {
            let Ok(claims) = verify_access(token, snapshot.keys(), &self.expected_issuer(token), now_s)
            else {
                return Ok(None);
            };
            let client = self.find_protocol_client(&claims.client_id).await?;
            return Ok(client.map(|client| (claims.into(), client)));
        };
        let rsa_keys = self.rsa_keys_for(&client, &issuer).await?;
        let rsa_keys: Vec<_> = rsa_keys.iter().map(AsRef::as_ref).collect();
        let keys = VerificationKeys {
            cluster: snapshot.keys(),
            rsa: &rsa_keys,
        };
        // The client's format may have changed since the token was issued, so the token decides.
        let claims = if ResourceClaims::looks_like_resource_token(token) {
            ResourceClaims::verify(token, keys.cluster, keys.rsa, &issuer, now_s)
        } else {
            keycloak::verify_access(token, keys, &issuer, now_s)
        };
        Ok(claims.map(|claims| (claims, client)))
    }

    /// Verifies an OAuth client's access token. Returns `None` if the token is invalid, its client was
    /// deleted, or its chain is no longer live.
    pub(super) async fn verify_live_access_token(
        &self,
        token: &str,
    ) -> Result<Option<LiveAccessToken>, ApiError> {
        let Some((claims, client)) = self.verify_client_token(token).await? else {
            return Ok(None);
        };
        let chain = self.chain(&claims.chain).await?.map(|(_, chain)| chain);
        // The subject is compared too, because a key that was imported from Keycloak is not Aegis's alone.
        let is_live = match &chain {
            Some(chain) => chain.grant.principal == claims.sub && self.is_live(&client, chain).await?,
            // Without a stored chain, only a client credentials token is live, while the client may use that
            // grant.
            None => {
                client.tokens.client_credentials
                    && claims.chain == client.service_chain()
                    && claims.sub == client.service_subject()
            }
        };
        let grant = chain.map(|chain| chain.grant);
        Ok(is_live.then_some(LiveAccessToken {
            claims,
            client,
            grant,
        }))
    }

    /// Returns the claims about the user that an access token may read.
    ///
    /// # Errors
    /// [`GrantError::Invalid`] if the token is invalid or does not represent a user.
    pub async fn user_info(&self, token: &str, caller: &Caller) -> Result<Claims, GrantError> {
        let verified = self.verify_live_access_token(token).await?;
        let LiveAccessToken {
            claims,
            client,
            grant,
        } = verified.ok_or(GrantError::Invalid)?;
        if self.realm_name().is_some() && !Scopes::parse(&claims.scope).has("openid") {
            return Err(GrantError::Invalid);
        }
        let snapshot = self.authorizer().snapshot();
        let is_in_realm = client.realm.is_some();
        let Some(mut grant) = grant else {
            // Keycloak represents a client's own identity as a user.
            if !is_in_realm {
                return Err(GrantError::Invalid);
            }
            let scopes = client.service_scopes(&claims.scope);
            let subject = ClaimSubject::service(&snapshot, &client, &scopes, caller.origin.address);
            return Ok(subject.release(ClaimTarget::Userinfo).claims);
        };
        // Keycloak knows only the optional scopes that the token names.
        if is_in_realm {
            grant.scope = client.scopes(&claims.scope).to_string();
        }
        let subject = self.claim_subject(&snapshot, &client, &grant).await?;
        Ok(subject.release(ClaimTarget::Userinfo).claims)
    }

    /// Introspects a token on behalf of `client`. The subject's claims are included only if the token was
    /// issued to that client or has it as an audience. A realm calls every other token inactive.
    pub async fn introspect(&self, client: &Client, text: &str) -> Result<Introspection, GrantError> {
        if let Some(token) = self.verify_live_access_token(text).await? {
            return Ok(self.describe_client_token(client, token.claims));
        }
        if let Ok(secret) = Secret::parse(SecretKind::AppRefresh, text) {
            return self.introspect_refresh(client, &secret).await;
        }
        if self.realm_name().is_some() {
            return Ok(Introspection::default());
        }
        Ok(self.introspect_cluster_token(text, &self.expected_issuer(text)))
    }

    /// Describes a verified access token of any OAuth client to the client `requester`.
    fn describe_client_token(&self, requester: &Client, mut claims: ResourceClaims) -> Introspection {
        let is_audience = claims.aud.iter().any(|audience| audience == requester.id());
        let is_owner = claims.client_id == requester.id();
        // `claims.subject` holds the claims about the subject: the profile, the roles and the custom claims.
        if !is_audience && !is_owner {
            if self.realm_name().is_some() {
                return Introspection::default();
            }
            claims.subject.clear();
        }
        let mut username = self.token_subject_name(claims.sub);
        if self.realm_name().is_some() {
            let preferred = claims
                .subject
                .get("preferred_username")
                .and_then(|name| name.as_str());
            username = preferred.map(str::to_owned).or(username);
            claims.subject.insert("azp".to_owned(), claims.azp.into());
            claims.subject.insert(
                "jti".to_owned(),
                keycloak::token_id(&claims.chain, &claims.jti).into(),
            );
        }
        // `Introspection::aud` holds only one audience. A list of several goes with the other claims instead.
        let single_audience = if claims.aud.len() > 1 {
            claims.subject.insert("aud".to_owned(), claims.aud.into());
            None
        } else {
            claims.aud.pop()
        };
        Introspection {
            active: true,
            sub: Some(claims.sub),
            username,
            client_id: Some(claims.client_id),
            scope: Some(claims.scope),
            aud: single_audience,
            claims: claims.subject,
            iss: Some(claims.iss),
            token_type: Some("Bearer"),
            exp: Some(claims.exp),
            iat: Some(claims.iat),
        }
    }

    fn token_subject_name(&self, id: PrincipalId) -> Option<String> {
        self.authorizer().snapshot().name_of(id).map(str::to_owned)
    }

    /// Introspects an access token for the cluster's own API. The authorizer decides whether it is still valid.
    fn introspect_cluster_token(&self, text: &str, issuer: &str) -> Introspection {
        if self.authorizer().authenticate(text, SystemTime::now()).is_err() {
            return Introspection::default();
        }
        let expect = Expectation {
            issuer,
            audience: DEFAULT_AUDIENCE,
        };
        let snapshot = self.authorizer().snapshot();
        let Ok(claims) = token::verify(text, snapshot.keys(), expect, now_s()) else {
            return Introspection::default();
        };
        Introspection {
            active: true,
            sub: Some(claims.sub),
            username: self.token_subject_name(claims.sub),
            client_id: Some(claims.client_id),
            scope: claims.scope,
            aud: Some(claims.aud),
            claims: Claims::new(),
            iss: Some(issuer.to_owned()),
            token_type: Some("Bearer"),
            exp: Some(claims.exp),
            iat: Some(claims.iat),
        }
    }

    /// Introspects a refresh token. It is reported as active only to the client that owns it.
    async fn introspect_refresh(
        &self,
        client: &Client,
        secret: &Secret,
    ) -> Result<Introspection, GrantError> {
        let Some((_, chain)) = self.chain(secret.handle()).await? else {
            return Ok(Introspection::default());
        };
        let is_owner = chain.grant.client == client.record.id;
        let is_current_token = chain.current.matches(&secret.hash());
        if !is_owner || !is_current_token || !self.is_live(client, &chain).await? {
            return Ok(Introspection::default());
        }
        Ok(Introspection {
            active: true,
            sub: Some(chain.grant.principal),
            client_id: Some(client.id().to_owned()),
            scope: Some(chain.grant.scope),
            iss: Some(self.issuer_for(client)),
            exp: Some(chain.end_ms.min(chain.idle_end_ms) / 1000),
            ..Introspection::default()
        })
    }

    /// Revokes a refresh token or a client's access token, together with its whole chain. `client` is `None`
    /// for the CLI.
    ///
    /// Revoking an invalid token succeeds (RFC 7009 section 2.2). The request fails only for a token that
    /// would stay valid.
    ///
    /// # Errors
    /// [`GrantError::OtherClient`] if the token belongs to another client; [`GrantError::NotRevocable`] if
    /// this kind of token cannot be revoked here.
    pub async fn revoke_token(
        &self,
        client: Option<&Client>,
        text: &str,
        caller: &Caller,
    ) -> Result<(), GrantError> {
        // `Refresh` tokens belong to the cluster's own sessions, and `AppRefresh` tokens to OAuth clients.
        if Secret::parse(SecretKind::Refresh, text).is_ok() {
            if client.is_some() {
                return Err(GrantError::OtherClient);
            }
            return Ok(self.revoke(text, caller).await?);
        }

        // Find the token's chain. A refresh token is not compared with the chain's current token: a
        // superseded token must end the chain too, because an attacker may hold the current token.
        let chain_handle = if let Ok(secret) = Secret::parse(SecretKind::AppRefresh, text) {
            secret.handle().to_owned()
        } else if let Some(token) = self.verify_live_access_token(text).await? {
            if token.grant.is_none() {
                return Err(GrantError::NotRevocable);
            }
            token.claims.chain
        } else if self.is_irrevocable(text).await {
            return Err(GrantError::NotRevocable);
        } else {
            return Ok(());
        };

        let Some((_, chain)) = self.chain(&chain_handle).await? else {
            return Ok(());
        };
        if client.is_none_or(|client| client.record.id != chain.grant.client) {
            return Err(GrantError::OtherClient);
        }
        Ok(self
            .end_chain(&chain_handle, &chain.grant, "client.revoke", caller)
            .await?)
    }

    /// Returns whether `text` is a credential that this endpoint cannot revoke. Secrets are recognised by
    /// their format only, so that the endpoint cannot be used to test whether they are valid.
    async fn is_irrevocable(&self, text: &str) -> bool {
        let kinds = [SecretKind::ApiKey, SecretKind::ServiceAccount, SecretKind::Client];
        let is_long_lived_secret = kinds.iter().any(|kind| Secret::parse(*kind, text).is_ok());
        if is_long_lived_secret {
            return true;
        }
        let is_cluster_token = self.authorizer().authenticate(text, SystemTime::now()).is_ok();
        is_cluster_token || self.verify_id_token_hint(text).await.is_some()
    }
}
