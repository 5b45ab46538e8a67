//! Access tokens for an application's own APIs (RFC 9068), for a user or for the client itself.

use hearth_service::clock::now_s;
use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authn::openid::ResourceClaims;
use iam_client::wire::TokenResponse;
use serde_json::Value;
use uuid::Uuid;

use super::clients::Client;
use super::custom_claims::Claims;
use super::grant_error::GrantError;
use crate::aegis::Aegis;

impl Client {
    /// Returns the `sub` of the tokens that the client obtains for itself.
    pub(crate) fn service_subject(&self) -> PrincipalId {
        self.tokens
            .service_subject
            .unwrap_or(PrincipalId::from_uuid(self.record.id))
    }

    /// Returns the value of the `chain` claim in client credentials tokens. That claim normally names the
    /// family of refresh tokens that a token comes from. These tokens have no such family, so this is a
    /// placeholder.
    pub(super) fn service_chain(&self) -> String {
        format!("client:{}", self.record.id)
    }

    /// Returns a token's audiences. As in Keycloak, they include every client whose roles the token carries.
    fn audiences(&self, claims: &Claims) -> Vec<String> {
        let mut audiences = self.tokens.audiences.clone();
        if audiences.is_empty() {
            audiences.push(self.id().to_owned());
        }
        // The keys of the claim `resource_access` are the IDs of those clients.
        let Some(roles_by_client) = claims.get("resource_access").and_then(Value::as_object) else {
            return audiences;
        };
        for client_id in roles_by_client.keys() {
            if !audiences.contains(client_id) {
                audiences.push(client_id.clone());
            }
        }
        audiences
    }
}

impl Aegis {
    /// Builds a token's claims, without a scope. `chain` identifies its refresh token family, and `subject`
    /// holds the profile, roles and custom claims.
    pub(super) fn resource_claims(
        &self,
        client: &Client,
        sub: PrincipalId,
        chain: String,
        mut subject: Claims,
    ) -> ResourceClaims {
        // `sub` has a field of its own, and must not be serialized twice.
        subject.remove("sub");
        let iat = now_s();
        ResourceClaims {
            iss: self.issuer().to_owned(),
            sub,
            aud: client.audiences(&subject),
            exp: iat + self.settings().access_token_lifetime_s,
            iat,
            jti: Uuid::now_v7().to_string(),
            client_id: client.id().to_owned(),
            azp: client.id().to_owned(),
            scope: String::new(),
            chain,
            subject,
        }
    }

    /// Handles the `client_credentials` grant for an authenticated OAuth client. `audience` restricts the
    /// token to one of the client's audiences.
    ///
    /// # Errors
    /// [`GrantError::Unauthorized`] if the grant is not enabled or the client's subject ID belongs to a
    /// principal; [`GrantError::Target`] for an audience that the client does not have.
    pub async fn client_token(
        &self,
        client: &Client,
        audience: Option<&str>,
    ) -> Result<TokenResponse, GrantError> {
        // Fail if this server's copy of the policy is stale, because the token's roles come from it.
        self.authorizer()
            .check_freshness("iam.client.get")
            .map_err(ApiError::from)?;
        let snapshot = self.authorizer().snapshot();
        let sub = client.service_subject();
        // A token whose `sub` is the ID of a user or group would impersonate it.
        let is_subject_taken = snapshot.name_of(sub).is_some();
        if !client.tokens.client_credentials || is_subject_taken {
            return Err(GrantError::Unauthorized);
        }
        let mut claims = self.resource_claims(
            client,
            sub,
            client.service_chain(),
            client.service_claims(&snapshot),
        );
        if let Some(requested) = audience
            && !requested.is_empty()
        {
            claims.aud.retain(|candidate| requested == candidate);
        }
        if claims.aud.is_empty() {
            return Err(GrantError::Target);
        }
        Ok(TokenResponse {
            access_token: self.sign_for_client(client, |signer| claims.sign(signer)).await?,
            token_type: "Bearer".to_owned(),
            expires_in: claims.exp - claims.iat,
            ..TokenResponse::default()
        })
    }
}
