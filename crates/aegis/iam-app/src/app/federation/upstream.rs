//! Fetches and caches the metadata and keys of external providers (OpenID Connect Discovery 1.0).
//!
//! Aegis only requests URLs that an administrator configured or that the configured issuer published.
//! Requests use TLS and do not follow redirects, and the response size is limited.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use hearth_types::Name;
use iam_authn::assertion::ClientKey;
use iam_authn::federation::{Vouched, verify};
use iam_authn::token::{Expectation, TokenError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::app::now_ms;
use crate::store::trust_records::ProviderRecord;

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ANSWER: usize = 256 << 10;
/// Maximum number of signing keys loaded per provider.
const MAX_KEYS: usize = 32;
/// How long metadata is cached, and so how long a key is still accepted after the provider withdraws it.
const KEPT: Duration = Duration::from_secs(300);
/// Minimum time between two fetches from a provider, so that unauthenticated callers cannot flood it by
/// sending invalid tokens.
const PACE: Duration = Duration::from_secs(2);

/// The fields that Aegis uses from a discovery document.
#[derive(Deserialize)]
pub(super) struct Endpoints {
    issuer: String,
    jwks_uri: String,
    /// Providers that only issue workload tokens have neither an authorization nor a token endpoint.
    #[serde(default)]
    pub(super) authorization_endpoint: String,
    #[serde(default)]
    pub(super) token_endpoint: String,
    pub(super) userinfo_endpoint: Option<String>,
    pub(super) scopes_supported: Option<Vec<String>>,
    pub(super) token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

/// A provider's endpoints and signing keys, with an HTTP client that trusts the provider's CA.
pub(super) struct Published {
    pub(super) http: reqwest::Client,
    pub(super) endpoints: Endpoints,
    keys: Vec<ClientKey>,
}

/// The time and result of the last fetch from a provider. The lock is held during a fetch, so concurrent
/// callers share its result.
type Asked = tokio::sync::Mutex<Option<(Instant, Result<Arc<Published>, String>)>>;

/// This server's cache of provider names and metadata.
#[derive(Default)]
pub(in crate::app) struct Upstream(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// The providers that the sign-in page offers.
    offered: Vec<Name>,
    asked: HashMap<Uuid, Arc<Asked>>,
}

impl Upstream {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the set of known providers, and evicts the metadata of all others.
    pub(super) fn keep(&self, providers: &[ProviderRecord]) {
        let mut known = self.known();
        let for_people = providers.iter().filter(|one| one.client.is_some());
        known.offered = for_people.map(|one| one.name.clone()).collect();
        known
            .asked
            .retain(|id, _| providers.iter().any(|one| one.id == *id));
    }

    pub(super) fn offered(&self) -> Vec<Name> {
        self.known().offered.clone()
    }

    pub(super) async fn published(&self, provider: &ProviderRecord) -> Result<Arc<Published>, ApiError> {
        self.no_older(provider, KEPT).await
    }

    /// Returns the cached metadata if it is younger than `age`, and fetches it otherwise. A failure is cached
    /// for `PACE`.
    async fn no_older(&self, provider: &ProviderRecord, age: Duration) -> Result<Arc<Published>, ApiError> {
        let asked = Arc::clone(self.known().asked.entry(provider.id).or_default());
        let mut asked = asked.lock().await;
        let answer = match &*asked {
            Some((at, answer)) if at.elapsed() < if answer.is_ok() { age } else { PACE } => answer.clone(),
            _ => {
                let answer = discover(provider)
                    .await
                    .map(Arc::new)
                    .map_err(|error| error.message);
                asked.insert((Instant::now(), answer)).1.clone()
            }
        };
        answer.map_err(|why| ApiError::new(ErrorKind::Unavailable, why))
    }

    /// Returns the token's claims if the provider signed it for `audience` and it is currently valid.
    /// Otherwise logs the reason and returns `None`.
    pub(super) async fn verify(
        &self,
        provider: &ProviderRecord,
        token: &str,
        audience: &str,
    ) -> Result<Option<Vouched>, ApiError> {
        let expect = Expectation {
            issuer: &provider.issuer,
            audience,
        };
        let check = |published: Arc<Published>| verify(token, &published.keys, expect, now_ms() / 1000);
        let outcome = match check(self.published(provider).await?) {
            // The provider may have rotated its keys.
            Err(TokenError::Signature) => check(self.no_older(provider, PACE).await?),
            outcome => outcome,
        };
        Ok(outcome
            .inspect_err(|why| tracing::info!(provider = %provider.name, ?why, "a token was rejected"))
            .ok())
    }
}

fn unusable(why: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        format!("the identity provider cannot be used: {why}"),
    )
}

/// Fetches the provider's discovery document and keys, bypassing the cache.
pub(super) async fn discover(provider: &ProviderRecord) -> Result<Published, ApiError> {
    #[derive(Deserialize)]
    struct Jwks {
        keys: Vec<serde_json::Value>,
    }
    let http = client(provider.ca.as_deref()).map_err(|error| unusable(chain(&error)))?;
    let document = format!(
        "{}/.well-known/openid-configuration",
        provider.issuer.trim_end_matches('/')
    );
    let endpoints: Endpoints = fetch(http.get(document)).await?;
    // Section 4.3: the document's issuer must match the configured one exactly.
    if endpoints.issuer != provider.issuer {
        return Err(unusable(format!(
            "its discovery document names the issuer `{}`",
            endpoints.issuer.escape_debug()
        )));
    }
    let for_people = [&endpoints.authorization_endpoint, &endpoints.token_endpoint];
    if provider.client.is_some() && !for_people.iter().all(|url| url.starts_with("https://")) {
        return Err(unusable("it has no https authorization and token endpoints"));
    }
    let jwks: Jwks = fetch(http.get(&endpoints.jwks_uri)).await?;
    let keys = jwks
        .keys
        .iter()
        .filter_map(ClientKey::from_jwk)
        .take(MAX_KEYS)
        .collect();
    Ok(Published {
        http,
        endpoints,
        keys,
    })
}

/// Returns a builder for outbound HTTP clients that use no proxy and do not follow redirects.
pub(in crate::app) fn http_client() -> reqwest::ClientBuilder {
    // This only fails if a crypto provider is already installed, which is fine.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    reqwest::Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .no_proxy()
}

fn client(ca: Option<&str>) -> reqwest::Result<reqwest::Client> {
    let mut builder = http_client().https_only(true).timeout(TIMEOUT);
    if let Some(ca) = ca {
        builder = builder.tls_certs_only(reqwest::Certificate::from_pem_bundle(ca.as_bytes())?);
    }
    builder.build()
}

pub(super) async fn fetch<T: DeserializeOwned>(request: reqwest::RequestBuilder) -> Result<T, ApiError> {
    let failed = |error: reqwest::Error| unusable(chain(&error));
    let mut response = request.send().await.map_err(failed)?;
    if !response.status().is_success() {
        return Err(unusable(format!(
            "{} responded with {}",
            response.url(),
            response.status()
        )));
    }
    let mut body = Vec::new();
    while let Some(piece) = response.chunk().await.map_err(failed)? {
        body.extend_from_slice(&piece);
        if body.len() > MAX_ANSWER {
            return Err(unusable("its response is too large"));
        }
    }
    serde_json::from_slice(&body).map_err(|_| unusable("its response is not valid OpenID Connect"))
}
