//! Fetches and caches the metadata and keys of external providers (OpenID Connect Discovery 1.0).
//!
//! Aegis only requests URLs that an administrator configured or that the configured issuer published.
//! Requests use TLS and do not follow redirects, and the response size is limited.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::external_tls::client_config_trusting;
use hearth_service::http_client;
use hearth_service::tasks::chain;
use hearth_types::Name;
use iam_authn::assertion::ClientKey;
use iam_authn::federation::{VerifiedClaims, verify};
use iam_authn::token::{Expectation, TokenError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::store::trust_records::ProviderRecord;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 256 << 10;
/// Maximum number of signing keys loaded per provider.
const MAX_KEYS: usize = 32;
/// How long metadata is cached, and so how long a key is still accepted after the provider withdraws it.
const METADATA_TTL: Duration = Duration::from_secs(300);
/// Minimum time between two fetches from a provider, so that unauthenticated callers cannot flood it by
/// sending invalid tokens.
const MIN_REFETCH_INTERVAL: Duration = Duration::from_secs(2);

/// The fields that Aegis uses from a discovery document.
#[derive(Deserialize)]
pub(crate) struct Endpoints {
    issuer: String,
    jwks_uri: String,
    /// Providers that only issue workload tokens have neither an authorization nor a token endpoint.
    #[serde(default)]
    pub(crate) authorization_endpoint: String,
    #[serde(default)]
    pub(crate) token_endpoint: String,
    pub(crate) userinfo_endpoint: Option<String>,
    pub(crate) scopes_supported: Option<Vec<String>>,
    pub(crate) token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

/// A provider's endpoints and signing keys, with an HTTP client that trusts the provider's CA.
pub(crate) struct ProviderMetadata {
    pub(crate) http: reqwest::Client,
    pub(crate) endpoints: Endpoints,
    keys: Vec<ClientKey>,
}

/// The last fetch from a provider. The lock is held during a fetch, so concurrent callers share its result.
type MetadataCacheEntry = tokio::sync::Mutex<Option<FetchOutcome>>;

struct FetchOutcome {
    fetched_at: Instant,
    /// The error is kept as its message, so that it can be cloned.
    result: Result<Arc<ProviderMetadata>, String>,
}

impl FetchOutcome {
    fn is_fresh(&self, max_age: Duration) -> bool {
        match self.result {
            Ok(_) => self.fetched_at.elapsed() < max_age,
            Err(_) => self.fetched_at.elapsed() < MIN_REFETCH_INTERVAL,
        }
    }
}

/// This server's cache of provider names and metadata.
#[derive(Default)]
pub(crate) struct ProviderCache(Mutex<CacheState>);

#[derive(Default)]
struct CacheState {
    /// The providers that the sign-in page offers.
    sign_in_providers: Vec<Name>,
    entries: HashMap<Uuid, Arc<MetadataCacheEntry>>,
}

impl ProviderCache {
    fn lock(&self) -> MutexGuard<'_, CacheState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the set of known providers, and evicts the metadata of all others.
    pub(crate) fn set_providers(&self, providers: &[ProviderRecord]) {
        let mut state = self.lock();
        // Users can sign in only through a provider at which Aegis is registered as an OAuth client.
        let with_sign_in = providers.iter().filter(|provider| provider.client.is_some());
        state.sign_in_providers = with_sign_in.map(|provider| provider.name.clone()).collect();
        state
            .entries
            .retain(|id, _| providers.iter().any(|provider| provider.id == *id));
    }

    pub(crate) fn sign_in_providers(&self) -> Vec<Name> {
        self.lock().sign_in_providers.clone()
    }

    pub(crate) async fn metadata(
        &self,
        provider: &ProviderRecord,
    ) -> Result<Arc<ProviderMetadata>, ApiError> {
        self.metadata_with_max_age(provider, METADATA_TTL).await
    }

    /// Returns the cached metadata if it is younger than `max_age`, and fetches it otherwise. A failure is
    /// cached for `MIN_REFETCH_INTERVAL`.
    async fn metadata_with_max_age(
        &self,
        provider: &ProviderRecord,
        max_age: Duration,
    ) -> Result<Arc<ProviderMetadata>, ApiError> {
        let entry = Arc::clone(self.lock().entries.entry(provider.id).or_default());
        let mut entry = entry.lock().await;
        let result = match &*entry {
            Some(cached) if cached.is_fresh(max_age) => cached.result.clone(),
            _ => {
                let result = discover(provider)
                    .await
                    .map(Arc::new)
                    .map_err(|error| error.message);
                *entry = Some(FetchOutcome {
                    fetched_at: Instant::now(),
                    result: result.clone(),
                });
                result
            }
        };
        result.map_err(|reason| ApiError::new(ErrorKind::Unavailable, reason))
    }

    /// Returns the token's claims if the provider signed it for `audience` and it is currently valid.
    /// Otherwise logs the reason and returns `None`.
    pub(crate) async fn verify(
        &self,
        provider: &ProviderRecord,
        token: &str,
        audience: &str,
    ) -> Result<Option<VerifiedClaims>, ApiError> {
        let expect = Expectation {
            issuer: &provider.issuer,
            audience,
        };
        let check = |metadata: Arc<ProviderMetadata>| verify(token, &metadata.keys, expect, now_s());
        let mut outcome = check(self.metadata(provider).await?);
        if matches!(outcome, Err(TokenError::Signature)) {
            // The provider may have rotated its keys. Fetch them again, unless that has just been done.
            let metadata = self.metadata_with_max_age(provider, MIN_REFETCH_INTERVAL).await?;
            outcome = check(metadata);
        }
        match outcome {
            Ok(claims) => Ok(Some(claims)),
            Err(reason) => {
                tracing::info!(provider = %provider.name, why = ?reason, "a token was rejected");
                Ok(None)
            }
        }
    }
}

fn provider_unavailable(reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        format!("the identity provider cannot be used: {reason}"),
    )
}

/// Fetches the provider's discovery document and keys, bypassing the cache.
pub(crate) async fn discover(provider: &ProviderRecord) -> Result<ProviderMetadata, ApiError> {
    #[derive(Deserialize)]
    struct Jwks {
        keys: Vec<serde_json::Value>,
    }
    let http = build_http_client(provider.ca.as_deref())?;
    let discovery_url = format!(
        "{}/.well-known/openid-configuration",
        provider.issuer.trim_end_matches('/')
    );
    let endpoints: Endpoints = fetch(http.get(discovery_url)).await?;
    // The document's issuer must match the configured one exactly (OpenID Connect Discovery, section 4.3).
    if endpoints.issuer != provider.issuer {
        return Err(provider_unavailable(format!(
            "its discovery document names the issuer `{}`",
            endpoints.issuer.escape_debug()
        )));
    }
    let sign_in_urls = [&endpoints.authorization_endpoint, &endpoints.token_endpoint];
    let is_used_for_sign_in = provider.client.is_some();
    if is_used_for_sign_in && !sign_in_urls.iter().all(|url| url.starts_with("https://")) {
        return Err(provider_unavailable(
            "it has no https authorization and token endpoints",
        ));
    }

    let jwks: Jwks = fetch(http.get(&endpoints.jwks_uri)).await?;
    let keys = jwks
        .keys
        .iter()
        .filter_map(ClientKey::from_jwk)
        .take(MAX_KEYS)
        .collect();
    Ok(ProviderMetadata {
        http,
        endpoints,
        keys,
    })
}

/// Builds a client that trusts only `ca` (PEM), if that is given.
fn build_http_client(ca: Option<&str>) -> Result<reqwest::Client, ApiError> {
    let mut builder = http_client::direct().https_only(true).timeout(REQUEST_TIMEOUT);
    if let Some(ca) = ca {
        let tls = client_config_trusting(ca.as_bytes()).map_err(provider_unavailable)?;
        builder = builder.tls_backend_preconfigured(tls);
    }
    builder
        .build()
        .map_err(|error| provider_unavailable(chain(&error)))
}

pub(crate) async fn fetch<T: DeserializeOwned>(request: reqwest::RequestBuilder) -> Result<T, ApiError> {
    let to_api_error = |error: reqwest::Error| provider_unavailable(chain(&error));
    let mut response = request.send().await.map_err(to_api_error)?;
    if !response.status().is_success() {
        return Err(provider_unavailable(format!(
            "{} responded with {}",
            response.url(),
            response.status()
        )));
    }
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(to_api_error)? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_RESPONSE_BYTES {
            return Err(provider_unavailable("its response is too large"));
        }
    }
    serde_json::from_slice(&body)
        .map_err(|_| provider_unavailable("its response is not valid OpenID Connect"))
}
