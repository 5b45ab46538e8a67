//! An HTTPS client that authenticates with a cluster certificate.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hearth_service::http_client;
use hearth_service::tls::Identity;
use reqwest::StatusCode;
use rustls::ClientConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) const TIMED_OUT: &str = "timed out";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 128 << 20;
/// For requests without a query.
pub(crate) const NO_QUERY: &[(&str, &str)] = &[];

/// A client, with the TLS configuration that it was built from.
type CachedClient = (Arc<ClientConfig>, reqwest::Client);

pub(crate) struct Response {
    pub(crate) status: StatusCode,
    pub(crate) waiting_for: Option<String>,
    pub(crate) body: String,
}

/// Why a request did not succeed.
#[derive(Debug, Default)]
pub(crate) struct Failure {
    pub(crate) message: String,
    pub(crate) timed_out: bool,
    /// The dependencies that an API proxy is waiting for, from the header
    /// [`hearth_service::health::WAITING_FOR`].
    pub(crate) waiting_for: Option<String>,
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self {
            message,
            ..Self::default()
        }
    }
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        Self {
            message: describe(&error),
            timed_out: error.is_timeout(),
            waiting_for: None,
        }
    }
}

/// An HTTPS client whose clones share one connection pool. The default value has no certificate, and all its
/// requests fail.
#[derive(Clone, Debug, Default)]
pub struct Http {
    pub(crate) identity: Option<Identity>,
    cached_client: Arc<Mutex<Option<CachedClient>>>,
}

impl Http {
    /// Creates a client for this identity. The client picks up renewed certificates.
    #[must_use]
    pub fn new(identity: Identity) -> Self {
        Self {
            identity: Some(identity),
            cached_client: Arc::default(),
        }
    }

    /// Returns the cached client, and rebuilds it if the identity's TLS configuration has changed.
    fn client(&self) -> Result<reqwest::Client, String> {
        let identity = self.identity.as_ref().ok_or("no usable certificate")?;
        let current = identity.client_config();
        let mut cache = self.cached_client.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((config, client)) = cache.as_ref()
            && Arc::ptr_eq(config, &current)
        {
            return Ok(client.clone());
        }
        let client = http_client::direct_with_tls(&current)
            .connect_timeout(CONNECT_TIMEOUT)
            .build()
            .map_err(|error| describe(&error))?;
        *cache = Some((current, client.clone()));
        Ok(client)
    }

    /// Sends a GET request. Any HTTP status counts as a response.
    pub(crate) async fn get(
        &self,
        address: SocketAddr,
        path: &str,
        query: &(impl Serialize + Sync + ?Sized),
        timeout: Duration,
    ) -> Result<Response, Failure> {
        let request = self.client()?.get(format!("https://{address}{path}"));
        let mut response = request.query(query).timeout(timeout).send().await?;
        let mut body = vec![];
        while let Some(chunk) = response.chunk().await? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err("the response is too large".to_owned().into());
            }
            body.extend_from_slice(&chunk);
        }
        let header = response.headers().get(hearth_service::health::WAITING_FOR);
        Ok(Response {
            status: response.status(),
            waiting_for: header.and_then(|list| list.to_str().ok()).map(str::to_owned),
            body: String::from_utf8_lossy(&body).into_owned(),
        })
    }

    /// Sends a GET request and returns the body. An unsuccessful status is an error.
    pub(crate) async fn text(
        &self,
        address: SocketAddr,
        path: &str,
        query: &(impl Serialize + Sync + ?Sized),
        timeout: Duration,
    ) -> Result<String, String> {
        let response = self.get(address, path, query, timeout).await;
        let Response { status, body, .. } = response.map_err(|failure| failure.message)?;
        if status.is_success() {
            return Ok(body);
        }
        match parse::<hearth_service::error::ErrorBody>(&body) {
            Ok(error_body) => Err(error_body.error.message),
            Err(_) => Err(format!("HTTP {status}")),
        }
    }
}

pub(crate) fn parse<T: DeserializeOwned>(body: &str) -> Result<T, String> {
    serde_json::from_str(body).map_err(|error| format!("invalid response: {error}"))
}

/// Returns the message of the innermost cause, because the outer errors only repeat the URL.
fn describe(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return TIMED_OUT.to_owned();
    }
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    match cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
        Some(std::io::ErrorKind::ConnectionRefused) => "not listening".to_owned(),
        _ => cause.to_string(),
    }
}

/// Whether `address` accepts TCP connections.
pub(crate) async fn is_listening(address: SocketAddr) -> bool {
    let connect = tokio::net::TcpStream::connect(address);
    matches!(
        tokio::time::timeout(Duration::from_secs(2), connect).await,
        Ok(Ok(_))
    )
}
