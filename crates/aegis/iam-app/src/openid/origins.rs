//! The web origins that may make cross-origin (CORS) requests to the OAuth endpoints.

use std::collections::HashMap;

use hearth_service::error::ApiError;
use url::Url;

use super::clients::Client;
use crate::aegis::Aegis;
use crate::state::openid::{CachedOrigins, OriginAccess};
use crate::store::StoreError;

/// Returns the origin of an http(s) URL, serialized as in a browser's `Origin` header.
pub(crate) fn origin_of(url: &str) -> Option<String> {
    let url = Url::parse(url).ok()?;
    matches!(url.scheme(), "http" | "https").then(|| url.origin().ascii_serialization())
}

impl Client {
    /// Returns the origins of the client's redirect URIs, and its further origins.
    fn origins(&self) -> impl Iterator<Item = String> {
        let redirect_origins = self.record.redirect_uris.iter().filter_map(|uri| origin_of(uri));
        redirect_origins.chain(self.options.allowed_origins.iter().cloned())
    }

    /// keycloak-js sends its token requests with credentials, and fails unless the response allows them.
    fn origin_access(&self) -> OriginAccess {
        if self.has_keycloak_format() {
            OriginAccess::WithCredentials
        } else {
            OriginAccess::WithoutCredentials
        }
    }
}

impl Aegis {
    /// Returns whether pages of `origin` may watch the user's session from a frame, on behalf of this client.
    pub async fn allows_silent_sign_in(&self, client_id: &str, origin: &str) -> Result<bool, ApiError> {
        let client = self.find_protocol_client(client_id).await?;
        Ok(client.is_some_and(|client| {
            client.tokens.protocol.browser.silent_sign_in && client.origins().any(|own| own == origin)
        }))
    }

    /// Returns the most that any OAuth client allows this origin.
    pub(crate) async fn origin_access(&self, origin: &str) -> Result<OriginAccess, StoreError> {
        // Every change of a client is a change of the policy, so the cache is valid until the policy's
        // revision advances.
        let revision = self.authorizer().snapshot().revision();
        let mut cache = self.inner.openid.origins.lock().await;
        if let Some(cached) = &*cache
            && cached.revision >= revision
        {
            return Ok(cached.origins.get(origin).copied().unwrap_or_default());
        }

        let mut origins = HashMap::new();
        for client in self.all_clients().await? {
            for client_origin in client.origins() {
                let access = origins.entry(client_origin).or_default();
                *access = client.origin_access().max(*access);
            }
        }
        let access = origins.get(origin).copied().unwrap_or_default();
        *cache = Some(CachedOrigins { revision, origins });
        Ok(access)
    }
}
