//! Builds and signs the access token and the ID token for a user, or for the client itself.

use hearth_service::clock::now_s;
use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authn::keycloak::{self, IdTokenFields};
use iam_authn::openid::{AppClaims, IdClaims, ResourceClaims, at_hash, sign_access, sign_id};
use iam_client::wire::{ClaimTarget, TokenFormat, TokenResponse};
use serde_json::Value;
use uuid::Uuid;

use super::custom_claims::ClaimSubject;
use super::grant_error::GrantError;
use crate::aegis::Aegis;
use crate::caller::Caller;
use crate::state::clients::Client;
use crate::store::openid_records::Grant;

impl Client {
    /// Returns the `sub` of the tokens that the client obtains for itself.
    pub(crate) fn service_subject(&self) -> PrincipalId {
        self.tokens
            .service_subject
            .unwrap_or(PrincipalId::from_uuid(self.record.id))
    }

    /// Returns the chain of client credentials tokens. A chain is normally the family of refresh tokens that
    /// a token comes from. These tokens have no such family, so this is a placeholder.
    pub(super) fn service_chain(&self) -> String {
        format!("client:{}", self.record.id)
    }

    pub(super) fn has_keycloak_format(&self) -> bool {
        self.tokens.protocol.token_format == TokenFormat::Keycloak
    }
}

/// Completes the audiences of an access token outside a realm: without any, it is for the client itself. It
/// is also for every client whose roles it carries in the claim `resource_access`.
fn complete_audiences(claims: &mut ResourceClaims) {
    if claims.aud.is_empty() {
        claims.aud.push(claims.client_id.clone());
    }
    let roles_by_client = claims.subject.get("resource_access").and_then(Value::as_object);
    for client_id in roles_by_client.into_iter().flat_map(serde_json::Map::keys) {
        if !claims.aud.contains(client_id) {
            claims.aud.push(client_id.clone());
        }
    }
}

/// The tokens of one response, before they are signed.
pub(super) struct Issuance<'a> {
    aegis: &'a Aegis,
    client: &'a Client,
    subject: &'a ClaimSubject<'a>,
    /// The claims of the access token.
    access: ResourceClaims,
}

impl<'a> Issuance<'a> {
    /// `chain` identifies the family of refresh tokens.
    pub(super) fn new(
        aegis: &'a Aegis,
        client: &'a Client,
        subject: &'a ClaimSubject<'a>,
        chain: String,
    ) -> Self {
        let lifetime_s = match client.tokens.protocol.access_token_lifetime_s {
            0 => aegis.settings().access_token_lifetime_s,
            own_lifetime_s => own_lifetime_s,
        };
        let mut released = subject.release(ClaimTarget::Access);
        // `sub` has a field of its own, and must not be serialized twice.
        released.claims.remove("sub");
        let iat = now_s();
        let mut access = ResourceClaims {
            iss: aegis.issuer_for(client),
            sub: subject.id(),
            aud: released.audiences,
            exp: iat + lifetime_s,
            iat,
            jti: Uuid::now_v7().to_string(),
            client_id: client.id().to_owned(),
            azp: client.id().to_owned(),
            scope: subject.token_scope(),
            chain,
            subject: released.claims,
        };
        if client.realm.is_none() {
            complete_audiences(&mut access);
        }
        Self {
            aegis,
            client,
            subject,
            access,
        }
    }

    fn session(&self) -> Option<&'a str> {
        self.subject.grant().map(|grant| grant.browser.as_str())
    }

    /// Returns the user's grant if the access token is only for Aegis's own endpoints, such as userinfo. That
    /// is so unless something says that the application has APIs.
    fn userinfo_only_grant(&self) -> Option<&'a Grant> {
        let is_for_apis = self.client.has_keycloak_format()
            || !self.client.tokens.audiences.is_empty()
            || self.subject.has_client_scopes();
        self.subject.grant().filter(|_| !is_for_apis)
    }

    /// Returns the access token and its lifetime in seconds.
    async fn sign_access_token(&self) -> Result<(String, u64), ApiError> {
        let claims = &self.access;
        if let Some(grant) = self.userinfo_only_grant() {
            let lifetime_s = self.aegis.settings().access_token_lifetime_s;
            let app_claims = AppClaims {
                iss: claims.iss.clone(),
                sub: claims.sub,
                aud: claims.iss.clone(),
                exp: claims.iat + lifetime_s,
                iat: claims.iat,
                jti: claims.jti.clone(),
                client_id: claims.client_id.clone(),
                scope: claims.scope.clone(),
                epoch: grant.epoch,
                chain: claims.chain.clone(),
            };
            let token = self.aegis.sign_token(|key| sign_access(&app_claims, key))?;
            return Ok((token, lifetime_s));
        }
        let signing = self.aegis.sign_for_client(self.client, &claims.iss, |signer| {
            if self.client.has_keycloak_format() {
                keycloak::sign_access(claims, self.session(), signer)
            } else {
                claims.sign(signer)
            }
        });
        Ok((signing.await?, claims.exp - claims.iat))
    }

    async fn sign_id_token(&self, access_token: &str, nonce: Option<&str>) -> Result<String, ApiError> {
        let access = &self.access;
        let released = self.subject.release(ClaimTarget::Id);
        let at_hash = at_hash(access_token);
        let signing = self.aegis.sign_for_client(self.client, &access.iss, |signer| {
            // Only a realm's client gets an ID token for itself, and it has Keycloak's format.
            let Some(grant) = self
                .subject
                .grant()
                .filter(|_| !self.client.has_keycloak_format())
            else {
                let claims = ResourceClaims {
                    aud: released.audiences,
                    jti: Uuid::now_v7().to_string(),
                    subject: released.claims,
                    ..access.clone()
                };
                let session = self.session();
                return keycloak::sign_id(
                    &claims,
                    IdTokenFields {
                        session,
                        nonce,
                        at_hash,
                    },
                    signer,
                );
            };
            let claims = IdClaims {
                iss: &access.iss,
                aud: self.client.id(),
                exp: access.exp,
                iat: access.iat,
                auth_time: grant.proof.at_s,
                // The number of factors.
                acr: if grant.proof.is_mfa() { "2" } else { "1" },
                amr: &grant.proof.methods,
                sid: &grant.browser,
                nonce,
                at_hash,
                user: released.claims,
            };
            sign_id(&claims, signer)
        });
        signing.await
    }

    /// Signs the access token and, with the scope `openid`, an ID token.
    pub(super) async fn sign(&self, nonce: Option<&str>) -> Result<TokenResponse, ApiError> {
        let (access_token, expires_in) = self.sign_access_token().await?;
        let mut id_token = None;
        if self.subject.has_scope("openid") {
            id_token = Some(self.sign_id_token(&access_token, nonce).await?);
        }
        let has_scope = self.subject.grant().is_some() || self.subject.has_client_scopes();
        Ok(TokenResponse {
            access_token,
            token_type: "Bearer".to_owned(),
            expires_in,
            id_token,
            scope: has_scope.then(|| self.access.scope.clone()),
            ..TokenResponse::default()
        })
    }
}

/// The parameters of a `client_credentials` grant.
#[derive(Clone, Copy)]
pub struct ClientTokenRequest<'a> {
    /// Restricts the token to one of its audiences.
    pub audience: Option<&'a str>,
    /// The optional scopes, separated by spaces.
    pub scope: &'a str,
}

impl Aegis {
    /// Handles the `client_credentials` grant for an authenticated OAuth client.
    ///
    /// # Errors
    /// [`GrantError::Unauthorized`] if the grant is not enabled or the client's subject ID belongs to a
    /// principal; [`GrantError::Target`] for an audience that the client does not have.
    pub async fn client_token(
        &self,
        client: &Client,
        request: ClientTokenRequest<'_>,
        caller: &Caller,
    ) -> Result<TokenResponse, GrantError> {
        // Fail if this server's copy of the policy is stale, because the token's roles come from it.
        self.authorizer()
            .check_freshness("iam.client.get")
            .map_err(ApiError::from)?;
        let snapshot = self.authorizer().snapshot();
        // A token whose `sub` is the ID of a user or group would impersonate it.
        let is_subject_taken = snapshot.name_of(client.service_subject()).is_some();
        if !client.tokens.client_credentials || is_subject_taken {
            return Err(GrantError::Unauthorized);
        }
        if !self.accepts_scopes(client, request.scope) {
            return Err(GrantError::Scope);
        }

        let scopes = client.service_scopes(request.scope);
        let subject = ClaimSubject::service(&snapshot, client, &scopes, caller.origin.address);
        self.check_offline_access(&scopes, &subject)?;
        let mut issuance = Issuance::new(self, client, &subject, client.service_chain());
        // Keycloak ignores the parameter, and some libraries always send one.
        let audience = request.audience.filter(|_| self.realm_name().is_none());
        if let Some(requested) = audience.filter(|text| !text.is_empty()) {
            issuance.access.aud.retain(|candidate| requested == candidate);
            if issuance.access.aud.is_empty() {
                return Err(GrantError::Target);
            }
        }
        let no_nonce = None;
        Ok(issuance.sign(no_nonce).await?)
    }
}
