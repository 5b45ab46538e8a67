//! Serves a request as a realm, if it came to a path below `/realms/NAME/`.
//!
//! A realm's clients also work at the cluster's own endpoints. The path decides only the issuer, and with it
//! the signing key. No other client, and no token of the cluster, is known below a realm's path.

use std::sync::Arc;

use hearth_service::error::ApiError;
use iam_authn::assertion::unverified_claims;
use iam_authn::redirect::encode;
use serde_json::Value;

use super::custom_claims::ClaimSubject;
use super::grant_error::GrantError;
use super::scopes::Scopes;
use crate::aegis::Aegis;
use crate::errors::no_such;
use crate::state::clients::{Client, Realm};
use crate::store::StoreError;
use crate::store::realm_records::{RealmRecord, realm_key};

impl RealmRecord {
    /// Returns the realm's URL on the server at `base_url`, unless the realm keeps a URL of its own.
    pub(crate) fn url(&self, base_url: &str) -> String {
        match &self.issuer {
            Some(issuer) => issuer.clone(),
            None => format!("{base_url}/realms/{}", encode(&self.name)),
        }
    }
}

/// The client and the issuer that a token names. The token has not been verified yet.
pub(super) struct ClaimedClient {
    pub(super) client: Client,
    /// One of the issuers that the client's tokens may have.
    pub(super) issuer: String,
}

impl Aegis {
    /// Returns the client that a token names in `azp`, if the token's issuer is possible for that client.
    pub(super) async fn claimed_client(&self, token: &str) -> Result<Option<ClaimedClient>, StoreError> {
        let claims = unverified_claims(token).unwrap_or_default();
        let text = |name: &str| claims.get(name).and_then(Value::as_str);
        let Some((client_id, issuer)) = text("azp").zip(text("iss")) else {
            return Ok(None);
        };
        let Some(client) = self.find_protocol_client(client_id).await? else {
            return Ok(None);
        };
        let issuer = self.issuers_of(&client).into_iter().find(|url| url == issuer);
        Ok(issuer.map(|issuer| ClaimedClient { client, issuer }))
    }

    /// Returns a copy of this `Aegis` that serves a request to the realm `name`.
    #[must_use]
    pub(crate) fn in_realm(&self, name: Option<&str>) -> Self {
        Self {
            realm: name.map(Arc::from),
            ..self.clone()
        }
    }

    /// Returns the realm whose path the current request came to.
    #[must_use]
    pub fn realm_name(&self) -> Option<&str> {
        self.realm.as_deref()
    }

    pub(crate) async fn load_realm(&self, name: &str) -> Result<Option<Arc<Realm>>, StoreError> {
        let policy_revision = self.policy_version().await?.revision;
        let cache = &self.inner.openid.realms;
        if let Some(realm) = cache.get(policy_revision, name) {
            return Ok(Some(realm));
        }
        let Some(stored) = self.store().get(&realm_key(name)).await? else {
            return Ok(None);
        };
        let realm = Arc::new(Realm::new(stored.read()?)?);
        cache.insert(policy_revision, name, &realm);
        Ok(Some(realm))
    }

    /// Loads the realm of the current request, if it has one.
    ///
    /// # Errors
    /// 404 if the realm does not exist.
    pub(crate) async fn current_realm(&self) -> Result<Option<Arc<Realm>>, ApiError> {
        let Some(name) = self.realm_name() else {
            return Ok(None);
        };
        let realm = self.load_realm(name).await?;
        Ok(Some(realm.ok_or_else(|| no_such("realm", name))?))
    }

    /// Loads the client that a protocol request names, if it can use the endpoint that the request came to.
    pub(super) async fn find_protocol_client(&self, client_id: &str) -> Result<Option<Client>, StoreError> {
        let client = self.load_client(client_id).await?;
        Ok(client.filter(|client| {
            let own_realm = client.tokens.protocol.realm.as_deref();
            let has_lost_realm = own_realm.is_some() && client.realm.is_none();
            let is_served_here = self.realm_name().is_none_or(|name| own_realm == Some(name));
            // `load_client` also finds a client by its name, but the protocol accepts only the client ID.
            client.id() == client_id && is_served_here && !has_lost_realm
        }))
    }

    /// Returns the issuer of the tokens that `client` gets in the current request.
    pub(super) fn issuer_for(&self, client: &Client) -> String {
        match &client.realm {
            Some(realm) if self.realm_name().is_some() => realm.record.url(self.issuer()),
            _ => self.issuer().to_owned(),
        }
    }

    /// Returns every issuer that a token of `client` may have.
    pub(super) fn issuers_of(&self, client: &Client) -> Vec<String> {
        let mut issuers = self.accepted_issuers();
        if let Some(realm) = &client.realm {
            let realm_issuers = Vec::from_iter(issuers.iter().map(|url| realm.record.url(url)));
            issuers.extend(realm_issuers);
        }
        issuers
    }

    /// Returns the URLs of the client's realm to which the client may address an assertion.
    pub(super) fn realm_audiences(&self, client: &Client) -> Vec<String> {
        let Some(realm) = &client.realm else {
            return Vec::new();
        };
        let urls = self
            .accepted_issuers()
            .into_iter()
            .map(|url| realm.record.url(&url));
        urls.flat_map(|url| [format!("{url}/protocol/openid-connect/token"), url])
            .collect()
    }

    /// Returns whether a request for these scopes can go on. A realm refuses unknown scopes, as Keycloak does.
    pub(super) fn accepts_scopes(&self, client: &Client, requested: &str) -> bool {
        self.realm_name().is_none() || client.has_all_scopes(requested)
    }

    /// Refuses offline access to a subject that lacks the role for it, as Keycloak does. Other scopes that
    /// require a role are only left out.
    pub(super) fn check_offline_access(
        &self,
        granted: &Scopes,
        subject: &ClaimSubject<'_>,
    ) -> Result<(), GrantError> {
        let is_refused = granted.has("offline_access") && !subject.has_scope("offline_access");
        if is_refused && self.realm_name().is_some() {
            return Err(GrantError::Offline);
        }
        Ok(())
    }
}
