//! The core of every typed REST client: connections, bearer tokens, idempotency keys, retries and failover.

mod endpoints;
pub mod refusal;
pub mod tolerance;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use reqwest::redirect::Policy;
use reqwest::{Method, Request, RequestBuilder, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::endpoints::Endpoints;
use self::tolerance::{Decoder, Tolerance};
use crate::error::{ErrorDetail, ErrorKind};
use crate::tls::TlsError;

/// The request header that makes a mutation safe to repeat.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// The connect timeout with one endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The connect timeout with several, which is the cost of a dead node.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before the second round over the endpoints; it doubles with each round.
const FIRST_BACKOFF: Duration = Duration::from_millis(150);

/// Why a call did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum RestError {
    /// The CA file cannot be used, or TLS not be set up.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// No answer.
    #[error("cannot reach {} at {url}; {}", .server.name, .server.hint)]
    Unreachable {
        /// Whose.
        server: Server,
        /// Where.
        url: String,
        /// What the connection said.
        source: reqwest::Error,
    },
    /// An answer that this client does not understand.
    #[error("{} sent a response that this version cannot parse (HTTP {status})", .server.name)]
    Unexpected {
        /// Whose.
        server: Server,
        /// The HTTP status.
        status: u16,
    },
    /// A refusal: the server's of the call, or the client's of whoever answers.
    #[error("{}", .0.message)]
    Refused(ErrorDetail),
}

impl RestError {
    /// The kind, where the server gave one or it is plain.
    #[must_use]
    pub const fn kind(&self) -> Option<ErrorKind> {
        match self {
            Self::Refused(detail) => Some(detail.kind),
            Self::Unreachable { .. } => Some(ErrorKind::Unavailable),
            Self::Tls(_) | Self::Unexpected { .. } => None,
        }
    }
}

/// A server as errors tell of it.
#[derive(Clone, Copy, Debug)]
pub struct Server {
    /// Its name.
    pub name: &'static str,
    /// What to know or do when it does not answer.
    pub hint: &'static str,
}

/// The path of the GET that a response belongs to.
#[derive(Clone, Debug)]
struct ReadPath(String);

/// The whole body of a response, for [`RestClient::decode`].
#[derive(Debug)]
pub struct Payload {
    /// The body.
    pub bytes: bytes::Bytes,
    read_path: Option<ReadPath>,
}

impl Payload {
    /// Reads the body of a response from [`RestClient::send`].
    ///
    /// # Errors
    /// When the connection breaks.
    #[crate::boxed]
    pub async fn read(mut response: Response) -> reqwest::Result<Payload> {
        let read_path = response.extensions_mut().remove();
        let bytes = response.bytes().await?;
        Ok(Payload { bytes, read_path })
    }
}

/// Calls one service at one or more endpoints. Clones share the connections, the current endpoint and the unknown
/// parts of what they have read.
#[derive(Clone)]
pub struct RestClient {
    http: reqwest::Client,
    server: Server,
    endpoints: Arc<Endpoints>,
    decoder: Arc<Decoder>,
    timeout: Duration,
    rounds: u32,
    token: Option<String>,
    idempotency_key: Option<String>,
}

impl fmt::Debug for RestClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestClient")
            .field("url", &self.url())
            .finish_non_exhaustive()
    }
}

impl RestClient {
    /// A client of `server` at `url`: a base URL such as `https://127.0.0.1:8081`, or several separated by commas.
    /// Each attempt may take `timeout` and carries the bearer token `token`.
    ///
    /// # Errors
    /// [`RestError::Unreachable`] when the HTTP client cannot be built.
    pub fn new(
        server: Server,
        url: &str,
        mut tls: rustls::ClientConfig,
        token: Option<&str>,
        timeout: Duration,
    ) -> Result<Self, RestError> {
        let endpoints = Arc::new(Endpoints::parse(url));
        // reqwest as it is built here speaks HTTP/1.1 only.
        tls.alpn_protocols.clear();
        let known = endpoints.clone();
        // A file elsewhere may have moved. A redirect of the API is for a browser.
        let redirects = Policy::custom(move |attempt| match attempt.previous().first() {
            Some(first) if known.split(first).is_some() => attempt.stop(),
            _ => Policy::default().redirect(attempt),
        });
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .connect_timeout(if endpoints.len() > 1 {
                FAILOVER_TIMEOUT
            } else {
                CONNECT_TIMEOUT
            })
            .redirect(redirects)
            .no_proxy()
            .build()
            .map_err(|source| RestError::Unreachable {
                server,
                url: url.to_owned(),
                source,
            })?;
        Ok(Self {
            http,
            server,
            endpoints,
            decoder: Arc::default(),
            timeout,
            rounds: 1,
            token: token.map(str::to_owned),
            idempotency_key: None,
        })
    }

    /// The same client, with its service's rules for the responses of later releases.
    #[must_use]
    pub fn with_tolerance(self, tolerance: Tolerance) -> Self {
        Self {
            decoder: Arc::new(Decoder::new(tolerance)),
            ..self
        }
    }

    /// The same client with another bearer token.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self {
            token: Some(token.to_owned()),
            ..self.clone()
        }
    }

    /// The same client, whose mutations carry this idempotency key.
    #[must_use]
    pub fn with_idempotency_key(&self, key: &str) -> Self {
        Self {
            idempotency_key: Some(key.to_owned()),
            ..self.clone()
        }
    }

    /// The same client, which tries its endpoints up to `rounds` times with backoff. The default is once.
    #[must_use]
    pub fn with_rounds(&self, rounds: u32) -> Self {
        Self {
            rounds: rounds.max(1),
            ..self.clone()
        }
    }

    /// The base URL that responded last, or the first one.
    #[must_use]
    pub fn url(&self) -> &str {
        self.endpoints.get(self.endpoints.current())
    }

    /// Finds an endpoint that responds, for a request that cannot be sent twice or not by this client (a WebSocket).
    ///
    /// # Errors
    /// [`RestError::Unreachable`] when there are several and none responds.
    pub async fn reachable_url(&self) -> Result<&str, RestError> {
        if self.endpoints.len() > 1 {
            let probe = self.file(&format!("{}/healthz", self.url())).build();
            self.fail_over(probe.map_err(|error| self.unreachable(error))?)
                .await?;
        }
        Ok(self.url())
    }

    /// A request for a path of the API.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.streaming_request(method, path).timeout(self.timeout)
    }

    /// The same without a timeout, for uploads and event streams.
    pub fn streaming_request(&self, method: Method, path: &str) -> RequestBuilder {
        let key = self.idempotency_key.as_ref().filter(|_| !method.is_safe());
        let mut request = self.http.request(method, format!("{}{path}", self.url()));
        if let Some(key) = key {
            request = request.header(IDEMPOTENCY_KEY, key);
        }
        match &self.token {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }

    /// A request for a file at a whole URL, without the token.
    pub fn file(&self, url: &str) -> RequestBuilder {
        self.http.get(url).timeout(self.timeout)
    }

    /// Sends a request and returns the response, whatever its status.
    ///
    /// The next endpoint is tried when no connection could be made. A read, or a mutation with an idempotency key, is
    /// also repeated after a broken connection, a 502 or a 503. A request with a streamed body is sent once.
    ///
    /// # Errors
    /// [`RestError::Unreachable`].
    #[crate::boxed]
    pub async fn send(&self, request: RequestBuilder) -> Result<Response, RestError> {
        let mut request = request.build().map_err(|error| self.unreachable(error))?;
        if request.try_clone().is_none() {
            self.reachable_url().await?;
        }
        let target = self.endpoints.split(request.url()).unwrap_or_default();
        let path = target.split('?').next().unwrap_or_default();
        let body = request.body().and_then(reqwest::Body::as_bytes);
        let method = request.method().as_str();
        if let Some(completed) = body.and_then(|body| self.decoder.complete(method, path, body)) {
            *request.body_mut() = Some(completed.into());
        }
        let is_read = request.method() == Method::GET;
        let mut response = self.fail_over(request).await?;
        if is_read {
            response.extensions_mut().insert(ReadPath(path.to_owned()));
        }
        Ok(response)
    }

    #[crate::boxed]
    async fn fail_over(&self, mut request: Request) -> Result<Response, RestError> {
        let Some(path) = self.endpoints.split(request.url()) else {
            return self
                .http
                .execute(request)
                .await
                .map_err(|error| self.unreachable(error));
        };
        let repeatable = request.method().is_safe() || request.headers().contains_key(IDEMPOTENCY_KEY);
        let first = self.endpoints.current();
        let mut index = first;
        let mut round = 1;
        let mut backoff = FIRST_BACKOFF;
        // A server's own 503 explains more than the refused connection of the next endpoint.
        let mut refusal = None;
        loop {
            if let Ok(url) = format!("{}{path}", self.endpoints.get(index)).parse() {
                *request.url_mut() = url;
            }
            let copy = request.try_clone();
            let outcome = self.http.execute(request).await;
            let retry = match &outcome {
                Ok(response) => {
                    let status = response.status();
                    repeatable && matches!(status, StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE)
                }
                Err(error) => repeatable || error.is_connect(),
            };
            let next = (index + 1) % self.endpoints.len();
            let exhausted = next == first && round == self.rounds;
            let Some(copy) = copy.filter(|_| retry && !exhausted) else {
                if outcome.is_ok() {
                    self.endpoints.set_current(index);
                }
                return outcome.or_else(|error| refusal.ok_or_else(|| self.unreachable(error)));
            };
            refusal = outcome.ok().or(refusal);
            if next == first {
                tokio::time::sleep(backoff).await;
                round = round + 1;
                backoff = backoff * 2;
            }
            request = copy;
            index = next;
        }
    }

    /// The body of a successful answer.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn body(&self, request: RequestBuilder) -> Result<Vec<u8>, RestError> {
        Ok(self.payload(request).await?.bytes.into())
    }

    #[crate::boxed]
    async fn payload(&self, request: RequestBuilder) -> Result<Payload, RestError> {
        let response = self.send(request).await?;
        let status = response.status();
        let payload = Payload::read(response).await.map_err(|e| self.unreachable(e))?;
        if status.is_success() {
            return Ok(payload);
        }
        let refusal = refusal::parse(status, &payload.bytes);
        Err(refusal.map_or_else(|| self.unexpected(status.as_u16()), RestError::Refused))
    }

    /// A successful response, read as JSON with [`tolerance`] for later releases.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn json<T: DeserializeOwned + Serialize>(
        &self,
        request: RequestBuilder,
    ) -> Result<T, RestError> {
        let payload = self.payload(request).await?;
        // A success whose body is not ours comes from something else than the server.
        self.decode(&payload).map_err(|_| self.unexpected(200))
    }

    /// The same without tolerance, for a response that a machine acts on, such as the order to partition its disks.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn strict_json<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, RestError> {
        let payload = self.payload(request).await?;
        serde_json::from_slice(&payload.bytes).map_err(|_| self.unexpected(200))
    }

    /// Reads a body as JSON with [`tolerance`] for later releases. An empty body is `null`, for calls that return `()`.
    ///
    /// # Errors
    /// When it is not JSON, lacks a required field or has a value of another type.
    pub fn decode<T: DeserializeOwned + Serialize>(&self, payload: &Payload) -> serde_json::Result<T> {
        let path = payload.read_path.as_ref().map(|path| path.0.as_str());
        let body: &[u8] = if payload.bytes.is_empty() {
            b"null"
        } else {
            &payload.bytes
        };
        self.decoder.decode(path, body)
    }

    /// A successful answer that is text.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn text(&self, request: RequestBuilder) -> Result<String, RestError> {
        let body = self.body(request).await?;
        String::from_utf8(body).map_err(|_| self.unexpected(200))
    }

    /// The error of a connection that could not be made, or broke.
    #[must_use]
    pub fn unreachable(&self, source: reqwest::Error) -> RestError {
        // A file may be elsewhere.
        let asked = source.url().map(|url| url.origin().ascii_serialization());
        RestError::Unreachable {
            server: self.server,
            url: asked.unwrap_or_else(|| self.url().to_owned()),
            source,
        }
    }

    /// The error of an answer that makes no sense.
    #[must_use]
    pub const fn unexpected(&self, status: u16) -> RestError {
        RestError::Unexpected {
            server: self.server,
            status,
        }
    }
}

/// A text as one segment of a path.
#[must_use]
pub fn segment(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
    percent_encoding::utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests;
