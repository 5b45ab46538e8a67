//! The web origins that may make cross-origin (CORS) requests to the OAuth endpoints.

use std::collections::HashSet;

use hearth_service::error::ApiError;
use url::Url;

use super::clients::Client;
use crate::aegis::Aegis;
use crate::state::openid::CachedOrigins;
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
}

impl Aegis {
    /// Returns whether pages of `origin` may watch the user's session from a frame, on behalf of this client.
    pub async fn allows_silent_sign_in(&self, client_id: &str, origin: &str) -> Result<bool, ApiError> {
        let client = self.find_protocol_client(client_id).await?;
        Ok(client.is_some_and(|client| {
            client.tokens.protocol.browser.silent_sign_in && client.origins().any(|own| own == origin)
        }))
    }

    /// Returns whether any OAuth client has registered this origin.
    pub async fn is_client_origin(&self, origin: &str) -> Result<bool, StoreError> {
        // Every change of a client is a change of the policy, so the cache is valid until the policy's
        // revision advances.
        let revision = self.authorizer().snapshot().revision();
        let mut cache = self.inner.openid.origins.lock().await;
        if let Some(cached) = &*cache
            && cached.revision >= revision
        {
            return Ok(cached.origins.contains(origin));
        }

        let mut origins = HashSet::new();
        for client in self.all_clients().await? {
            origins.extend(client.origins());
        }
        let is_registered = origins.contains(origin);
        *cache = Some(CachedOrigins { revision, origins });
        Ok(is_registered)
    }
}
