//! The web origins that may make cross-origin (CORS) requests to the OAuth endpoints.

use std::collections::HashSet;

use url::Url;

use crate::aegis::Aegis;
use crate::state::openid::CachedOrigins;
use crate::store::StoreError;

/// Returns the origin of an http(s) URL, serialized as in a browser's `Origin` header.
pub(super) fn origin_of(url: &str) -> Option<String> {
    let url = Url::parse(url).ok()?;
    matches!(url.scheme(), "http" | "https").then(|| url.origin().ascii_serialization())
}

impl Aegis {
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
            origins.extend(
                client
                    .record
                    .redirect_uris
                    .iter()
                    .filter_map(|uri| origin_of(uri)),
            );
            origins.extend(client.options.allowed_origins);
        }
        let is_registered = origins.contains(origin);
        *cache = Some(CachedOrigins { revision, origins });
        Ok(is_registered)
    }
}
