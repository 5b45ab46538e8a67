//! The web origins that may call the OAuth endpoints from a script.

use std::collections::HashSet;

use url::Url;

use crate::app::Aegis;
use crate::store::StoreError;

/// The origins, and the policy revision at which they were read. Every change of a client moves that revision.
#[derive(Default)]
pub(super) struct Cache(tokio::sync::Mutex<Option<(i64, HashSet<String>)>>);

/// The origin of an http(s) URL, as a browser sends it.
pub(super) fn origin_of(url: &str) -> Option<String> {
    let url = Url::parse(url).ok()?;
    matches!(url.scheme(), "http" | "https").then(|| url.origin().ascii_serialization())
}

impl Aegis {
    /// Whether an OAuth client has registered this origin.
    ///
    /// # Errors
    /// When the store is unavailable.
    pub async fn is_client_origin(&self, origin: &str) -> Result<bool, StoreError> {
        let revision = self.authorizer().snapshot().revision();
        let mut cached = self.inner.openid.origins.0.lock().await;
        if let Some((_, origins)) = cached.as_ref().filter(|(at, _)| *at >= revision) {
            return Ok(origins.contains(origin));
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
        Ok(cached.insert((revision, origins)).1.contains(origin))
    }
}
