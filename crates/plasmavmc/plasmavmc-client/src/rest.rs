//! [`PlasmaClient`], the typed client of the REST API: its construction, authentication, idempotency keys and
//! errors. The calls for each resource are in the other modules.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hearth_service::external_tls::{CaError, client_config_trusting};
use hearth_service::rest::{Payload, RestClient, RestError, Server, TokenRenewal, refusal};
use hearth_types::ErrorKind;
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Timeout for every call except uploads.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of passes over the endpoint list for a call that is safe to retry.
const MAX_RETRY_ROUNDS: u32 = 4;
/// Number of items requested per page by the calls that follow pagination.
pub(crate) const PAGE_SIZE: u32 = 500;
/// Error bodies are truncated to this size before parsing.
const MAX_ERROR_BYTES: usize = 64 << 10;

/// The idempotency key header. The server executes a request once per key and returns the same response to
/// retries.
pub const IDEMPOTENCY_KEY_HEADER: &str = "idempotency-key";

/// Source of bearer tokens. It is called before every request, so it can renew an expiring token.
pub trait TokenProvider: Send + Sync {
    /// Returns the token for the next request.
    fn token(&self) -> BoxFuture<'_, Result<String, String>>;
}

/// A token that never changes.
#[derive(Clone)]
pub struct StaticToken(pub String);

impl fmt::Debug for StaticToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StaticToken(..)")
    }
}

impl TokenProvider for StaticToken {
    fn token(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(async { Ok(self.0.clone()) })
    }
}

/// Errors returned by [`PlasmaClient`].
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The server responded with an error.
    #[error("{}{}", .detail.message, .detail.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default())]
    Api {
        status: StatusCode,
        detail: crate::types::ErrorDetail,
    },
    /// The server could not be reached, or the connection broke.
    #[error("cannot reach PlasmaVMC at {url}")]
    Transport {
        /// The URL that was tried.
        url: String,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// This version of the client cannot parse the response.
    #[error("cannot parse PlasmaVMC's response to {what}")]
    Answer {
        /// Description of the call, such as "reading a VM".
        what: &'static str,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The token provider failed.
    #[error("no valid sign-in: {0}")]
    Token(String),
    /// A local file could not be read.
    #[error("cannot read `{}`", .path.display())]
    File {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The CA certificate or the URL passed to the client is invalid.
    #[error("{0}")]
    Setup(String),
}

impl ClientError {
    /// Returns the error kind that the server sent or that the variant implies, if any.
    #[must_use]
    pub const fn kind(&self) -> Option<ErrorKind> {
        match self {
            Self::Api { detail, .. } => Some(detail.kind),
            Self::Transport { .. } => Some(ErrorKind::Unavailable),
            Self::Token(_) => Some(ErrorKind::Unauthenticated),
            Self::Answer { .. } | Self::File { .. } | Self::Setup(_) => None,
        }
    }

    /// Returns the `reason` code of the server's error response, such as `etag_mismatch`. Older servers send
    /// none.
    ///
    /// The reason is not stored in the error, because a new field would break callers. Instead, the process
    /// remembers the reasons of its last 1024 error responses, and this method looks one up by request id.
    #[must_use]
    pub fn reason(&self) -> Option<String> {
        match self {
            Self::Api { detail, .. } => refusal::reason_of(detail.request_id.as_ref()?),
            _ => None,
        }
    }

    /// Returns whether the requested resource does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.kind() == Some(ErrorKind::NotFound)
    }
}

/// Builds a rustls configuration that trusts only the certificates in `ca_pem`. It has no client certificate,
/// so it suits clients that authenticate with tokens.
///
/// # Errors
/// Returns [`ClientError::Setup`] if `ca_pem` contains no certificate or an invalid one.
pub fn tls_from_ca(ca_pem: &[u8]) -> Result<Arc<rustls::ClientConfig>, ClientError> {
    let setup_error = |error: &dyn fmt::Display| {
        ClientError::Setup(format!("the cluster's CA certificate cannot be used: {error}"))
    };
    match client_config_trusting(ca_pem) {
        Ok(config) => Ok(Arc::new(config)),
        Err(CaError::Empty) => Err(setup_error(&"there is none in the file")),
        Err(error) => Err(setup_error(&error)),
    }
}

/// A client of PlasmaVMC at one or more endpoints. Clones share connections and the current endpoint.
#[derive(Clone)]
pub struct PlasmaClient {
    pub(crate) rest: RestClient,
    pub(crate) tls: Arc<rustls::ClientConfig>,
    pub(crate) token: Arc<dyn TokenProvider>,
    /// Fixed idempotency key for all mutations. If `None`, each mutation gets a new key.
    idempotency_key: Option<Arc<str>>,
}

impl fmt::Debug for PlasmaClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PlasmaClient")
            .field("base", &self.base_url())
            .finish_non_exhaustive()
    }
}

impl PlasmaClient {
    /// Creates a client for the server at `base_url`, such as `https://127.0.0.1:8444`. If `base_url` is a
    /// comma-separated list, the client fails over between the URLs. It verifies the server with `tls` and
    /// authenticates with tokens from `token`.
    ///
    /// # Errors
    /// Returns [`ClientError::Setup`] if a URL does not start with `https://` or TLS cannot be set up.
    pub fn new(
        base_url: &str,
        tls: Arc<rustls::ClientConfig>,
        token: Arc<dyn TokenProvider>,
    ) -> Result<Self, ClientError> {
        let mut urls = base_url.trim_matches([',', ' ']).split(',').map(str::trim);
        if let Some(url) = urls.find(|url| !url.starts_with("https://")) {
            return Err(ClientError::Setup(format!(
                "the URL `{url}` does not begin with https://, which PlasmaVMC requires"
            )));
        }
        // Without ALPN, connections use HTTP/1.1, which WebSockets need.
        let mut config = rustls::ClientConfig::clone(&tls);
        config.alpn_protocols.clear();
        let server = Server {
            name: "PlasmaVMC",
            hint: "`hearth status` shows whether it is running",
        };
        // Tokens expire, so `send` adds a current token to each request.
        let fixed_token = None;
        let rest = RestClient::new(server, base_url, config.clone(), fixed_token, CALL_TIMEOUT)
            .map_err(|error| ClientError::Setup(format!("cannot set up the HTTP client: {error}")))?;
        Ok(Self {
            rest: rest
                .with_rounds(MAX_RETRY_ROUNDS)
                .with_tolerance(crate::TOLERANCE),
            tls: Arc::new(config),
            token,
            idempotency_key: None,
        })
    }

    /// Returns a client that repeats a request once if `renewal` replaces its rejected token.
    #[must_use]
    pub fn with_token_renewal(mut self, renewal: Arc<dyn TokenRenewal>) -> Self {
        self.rest = self.rest.with_token_renewal(renewal);
        self
    }

    /// Returns a client that sends `key` as the idempotency key of every mutation, so that even another
    /// process can retry a mutation without repeating its effect. By default, each call generates a key that
    /// covers only its own retries.
    #[must_use]
    pub fn with_idempotency_key(&self, key: &str) -> Self {
        Self {
            idempotency_key: Some(key.into()),
            ..self.clone()
        }
    }

    /// Returns a client whose list methods ask for these filters and this order. They fail with
    /// `Unimplemented` if the server is too old to apply them.
    #[must_use]
    pub fn with_list_options(&self, options: hearth_types::ListOptions) -> Self {
        Self {
            rest: self.rest.with_list_options(options),
            ..self.clone()
        }
    }

    /// Returns the idempotency key for a mutation: the fixed key if one is set, otherwise a new UUID.
    pub(crate) fn mutation_key(&self) -> Arc<str> {
        self.idempotency_key
            .clone()
            .unwrap_or_else(|| uuid::Uuid::now_v7().to_string().into())
    }

    /// Sends a mutation with an idempotency key, so that it takes effect once however often it is retried.
    pub(crate) async fn mutate<T: DeserializeOwned + Serialize>(
        &self,
        action: &'static str,
        request: RequestBuilder,
    ) -> Result<T, ClientError> {
        self.call(
            action,
            request.header(IDEMPOTENCY_KEY_HEADER, &*self.mutation_key()),
        )
        .await
    }

    /// Sends a DELETE request with an idempotency key and ignores the response body.
    pub(crate) async fn send_delete(&self, path: &str) -> Result<(), ClientError> {
        let request = self.rest.request(Method::DELETE, path);
        self.send(request.header(IDEMPOTENCY_KEY_HEADER, &*self.mutation_key()))
            .await
            .map(drop)
    }

    /// Returns the URL of the endpoint that responded last, or the first endpoint if none has responded.
    #[must_use]
    pub fn base_url(&self) -> &str {
        self.rest.url()
    }

    /// Sends a request and decodes its JSON response. `action` describes the call in error messages.
    pub(crate) async fn call<T: DeserializeOwned + Serialize>(
        &self,
        action: &'static str,
        request: RequestBuilder,
    ) -> Result<T, ClientError> {
        let response = self.send(request).await?;
        self.decode(action, response).await
    }

    pub(crate) async fn decode<T: DeserializeOwned + Serialize>(
        &self,
        action: &'static str,
        response: Response,
    ) -> Result<T, ClientError> {
        let payload = Payload::read(response)
            .await
            .map_err(|e| self.transport_error(e))?;
        self.rest.decode(&payload).map_err(|e| ClientError::Answer {
            what: action,
            source: e.into(),
        })
    }

    /// Sends a request with a current token, with the retries and failover of [`RestClient::send`].
    pub(crate) async fn send(&self, request: RequestBuilder) -> Result<Response, ClientError> {
        let token = self.token.token().await.map_err(ClientError::Token)?;
        // A client without a token is known by its certificate.
        let request = if token.is_empty() {
            request
        } else {
            request.bearer_auth(token)
        };
        let response = self.rest.send(request).await;
        let response = response.map_err(|error| self.map_rest_error(error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let bytes = response.bytes().await.map_err(|e| self.transport_error(e))?;
        Err(error_from_response(status, &bytes))
    }

    pub(crate) fn map_rest_error(&self, error: RestError) -> ClientError {
        match error {
            RestError::Unreachable { url, source, .. } => ClientError::Transport {
                url,
                source: source.into(),
            },
            // The client itself refuses a list whose options the server has ignored.
            RestError::Refused(detail) => ClientError::Api {
                status: StatusCode::NOT_IMPLEMENTED,
                detail: crate::types::ErrorDetail {
                    kind: detail.kind,
                    message: detail.message,
                    hint: detail.hint,
                    request_id: None,
                },
            },
            other => self.transport_error(other),
        }
    }

    pub(crate) fn transport_error(
        &self,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> ClientError {
        ClientError::Transport {
            url: self.base_url().to_owned(),
            source: source.into(),
        }
    }
}

/// Converts an error response into a [`ClientError`]. If the body is not in Hearth's error format, for
/// example because a proxy produced it, the error kind is derived from the status code.
pub(crate) fn error_from_response(status: StatusCode, body: &[u8]) -> ClientError {
    let body = body.get(..MAX_ERROR_BYTES).unwrap_or(body);
    let detail = match refusal::parse(status, body) {
        Some(detail) => crate::types::ErrorDetail {
            kind: detail.kind,
            message: detail.message,
            hint: detail.hint,
            request_id: detail.request_id,
        },
        None => crate::types::ErrorDetail {
            kind: refusal::kind_of(status),
            message: format!("the server responded with {status}"),
            hint: None,
            request_id: None,
        },
    };
    ClientError::Api { status, detail }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_api_and_proxy_error_bodies() {
        let api_body = br#"{"error":{"kind":"not_found","message":"no VM `web`","hint":"list them","reason":"gone","request_id":"1"}}"#;
        let error = error_from_response(StatusCode::NOT_FOUND, api_body);
        assert!(error.is_not_found());
        assert_eq!(error.reason().as_deref(), Some("gone"));
        assert_eq!(error.to_string(), "no VM `web`; list them");
        let proxy_error = error_from_response(StatusCode::BAD_GATEWAY, b"<html>");
        assert_eq!(proxy_error.kind(), Some(ErrorKind::Unavailable));
    }

    #[test]
    fn rejects_non_https_url_and_empty_ca() {
        assert!(matches!(tls_from_ca(b"nothing"), Err(ClientError::Setup(_))));
        let roots = rustls::RootCertStore::empty();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let token = Arc::new(StaticToken("secret".to_owned()));
        assert!(!format!("{token:?}").contains("secret"));
        let result = PlasmaClient::new("http://127.0.0.1:8444", Arc::new(tls), token);
        assert!(matches!(result, Err(ClientError::Setup(_))));
    }
}
