//! The core of every typed REST client: connections, bearer tokens, idempotency keys, retries and failover.
//!
//! An *endpoint* is one base URL of a service. A *round* tries each endpoint once. The client also downloads
//! *files* from URLs outside the API, without the bearer token or failover.

mod endpoints;
mod labeled;
pub mod refusal;
pub mod tolerance;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use hearth_types::{Backoff, ListOptions};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::redirect::Policy;
use reqwest::{Method, Request, RequestBuilder, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::endpoints::Endpoints;
pub use self::labeled::Labeled;
use self::tolerance::{Decoder, Tolerance};
use crate::error::{ErrorDetail, ErrorKind};
use crate::http_client;
use crate::tls::TlsError;

/// The request header that makes a mutation safe to repeat.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// The connect timeout with one endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The connect timeout with several endpoints. It bounds the delay that a dead node causes.
const FAILOVER_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before the second round over the endpoints; it doubles with each round.
const INITIAL_BACKOFF: Duration = Duration::from_millis(150);

/// An error from a REST call.
#[derive(Debug, thiserror::Error)]
pub enum RestError {
    /// The CA file is unusable, or TLS could not be set up.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The connection could not be established, or failed before the response was complete.
    #[error("cannot reach {} at {url}; {}", .server.name, .server.hint)]
    Unreachable {
        server: Server,
        url: String,
        source: reqwest::Error,
    },
    /// The server sent a response that this client cannot parse.
    #[error("{} sent a response that this version cannot parse (HTTP {status})", .server.name)]
    Unexpected { server: Server, status: u16 },
    /// The server rejected the request. A client also uses this for a server that it refuses to work with.
    #[error("{}", .0.message)]
    Refused(ErrorDetail),
}

impl RestError {
    /// Returns the error kind that the server reported, or `Unavailable` if the server was unreachable.
    #[must_use]
    pub const fn kind(&self) -> Option<ErrorKind> {
        match self {
            Self::Refused(detail) => Some(detail.kind),
            Self::Unreachable { .. } => Some(ErrorKind::Unavailable),
            Self::Tls(_) | Self::Unexpected { .. } => None,
        }
    }
}

/// Describes a server in error messages.
#[derive(Clone, Copy, Debug)]
pub struct Server {
    pub name: &'static str,
    /// Advice to show when the server is unreachable.
    pub hint: &'static str,
}

/// Replaces a bearer token that a server no longer accepts, for example after a key rotation.
pub trait TokenRenewal: Send + Sync {
    /// Returns the token with which to repeat a request that got a 401 with the token `rejected`. Returns
    /// `None` if there is none, or if it would be rejected too. The 401 is then the request's result.
    fn renew<'a>(&'a self, rejected: &'a str) -> BoxFuture<'a, Option<String>>;
}

/// The path of the GET that a response belongs to. [`tolerance`] remembers the response's unknown fields
/// under this path.
#[derive(Clone, Debug)]
struct ReadPath(String);

/// The whole body of a response, for [`RestClient::decode`].
#[derive(Debug)]
pub struct Payload {
    pub bytes: bytes::Bytes,
    read_path: Option<ReadPath>,
}

impl Payload {
    /// Reads the body of a response returned by [`RestClient::send`]. Fails if the connection breaks.
    #[crate::boxed]
    pub async fn read(mut response: Response) -> reqwest::Result<Payload> {
        let read_path = response.extensions_mut().remove();
        let bytes = response.bytes().await?;
        Ok(Payload { bytes, read_path })
    }
}

/// A client for one service with one or more endpoints.
///
/// Clones share the connection pool, the current endpoint and the unknown response fields that [`tolerance`]
/// preserves.
#[derive(Clone)]
pub struct RestClient {
    http: reqwest::Client,
    server: Server,
    endpoints: Arc<Endpoints>,
    decoder: Arc<Decoder>,
    timeout: Duration,
    /// Maximum number of times that each endpoint is tried.
    rounds: u32,
    /// Shared between clones, so that all of them use a renewed token.
    token: Option<Arc<ArcSwap<String>>>,
    token_renewal: Option<Arc<dyn TokenRenewal>>,
    idempotency_key: Option<String>,
    list_options: Arc<ListOptions>,
}

impl fmt::Debug for RestClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestClient")
            .field("url", &self.url())
            .finish_non_exhaustive()
    }
}

impl RestClient {
    /// Creates a client for `server`. `url` is a base URL such as `https://127.0.0.1:8081`, or several
    /// separated by commas. `timeout` applies to each attempt, and `token` is sent as the bearer token.
    ///
    /// # Errors
    /// Returns [`RestError::Unreachable`] if the HTTP client cannot be built.
    pub fn new(
        server: Server,
        url: &str,
        tls: rustls::ClientConfig,
        token: Option<&str>,
        timeout: Duration,
    ) -> Result<Self, RestError> {
        let endpoints = Arc::new(Endpoints::parse(url));
        let connect_timeout = if endpoints.len() > 1 {
            FAILOVER_CONNECT_TIMEOUT
        } else {
            CONNECT_TIMEOUT
        };
        let http = http_client::direct_with_tls(&tls)
            .connect_timeout(connect_timeout)
            .redirect(redirect_policy(endpoints.clone()))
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
            token: token.map(shared_token),
            token_renewal: None,
            idempotency_key: None,
            list_options: Arc::default(),
        })
    }

    /// Sets the service's rules for decoding responses from newer releases.
    #[must_use]
    pub fn with_tolerance(self, tolerance: Tolerance) -> Self {
        Self {
            decoder: Arc::new(Decoder::new(tolerance)),
            ..self
        }
    }

    /// Returns a clone that uses another bearer token, which is not renewed.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self {
            token: Some(shared_token(token)),
            token_renewal: None,
            ..self.clone()
        }
    }

    /// Returns a clone that asks `renewal` for a new token after a 401, and then repeats the request once.
    #[must_use]
    pub fn with_token_renewal(&self, renewal: Arc<dyn TokenRenewal>) -> Self {
        Self {
            token_renewal: Some(renewal),
            ..self.clone()
        }
    }

    /// Returns the replacement for a token that a server has rejected, if there is one. [`Self::send`] calls
    /// this itself; it is public for requests that this client does not send (WebSockets).
    pub async fn renew_token(&self, rejected: &str) -> Option<String> {
        let renewed = self.token_renewal.as_ref()?.renew(rejected).await?;
        if let Some(token) = &self.token {
            token.store(Arc::new(renewed.clone()));
        }
        Some(renewed)
    }

    /// Returns a clone that sends this idempotency key with every mutation.
    #[must_use]
    pub fn with_idempotency_key(&self, key: &str) -> Self {
        Self {
            idempotency_key: Some(key.to_owned()),
            ..self.clone()
        }
    }

    /// Returns a clone whose [`Self::list_request`]s ask for these filters and this order.
    #[must_use]
    pub fn with_list_options(&self, options: ListOptions) -> Self {
        Self {
            list_options: Arc::new(options),
            ..self.clone()
        }
    }

    /// Returns a clone that tries each endpoint up to `rounds` times, with backoff between rounds. The
    /// default is one round.
    #[must_use]
    pub fn with_rounds(&self, rounds: u32) -> Self {
        Self {
            rounds: rounds.max(1),
            ..self.clone()
        }
    }

    /// Returns the base URL that responded last, or the first one if none has responded yet.
    #[must_use]
    pub fn url(&self) -> &str {
        self.endpoints.get(self.endpoints.current())
    }

    /// Returns an endpoint that responds. Used for requests that cannot fail over, because they cannot be
    /// sent twice or are not sent by this client (WebSockets).
    ///
    /// # Errors
    /// Returns [`RestError::Unreachable`] if there are several endpoints and none responds.
    pub async fn reachable_url(&self) -> Result<&str, RestError> {
        if self.endpoints.len() > 1 {
            // The probe needs no bearer token, so it is built like the request for a file. A response with
            // any status makes its endpoint the current one.
            let probe = self.file(&format!("{}/healthz", self.url()));
            let probe = probe.build().map_err(|error| self.unreachable(error))?;
            self.fail_over(probe).await?;
        }
        Ok(self.url())
    }

    /// Builds a request for an API path.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.streaming_request(method, path).timeout(self.timeout)
    }

    /// Builds the request for a list, with the options of [`Self::with_list_options`].
    pub fn list_request(&self, path: &str) -> RequestBuilder {
        self.request(Method::GET, path)
            .query(&self.list_options.query_pairs())
    }

    /// Like [`Self::request`], but without a timeout, for uploads and event streams.
    pub fn streaming_request(&self, method: Method, path: &str) -> RequestBuilder {
        let is_mutation = !method.is_safe();
        let mut request = self.http.request(method, format!("{}{path}", self.url()));
        if is_mutation && let Some(key) = &self.idempotency_key {
            request = request.header(IDEMPOTENCY_KEY, key);
        }
        match &self.token {
            Some(token) => request.bearer_auth(token.load_full()),
            None => request,
        }
    }

    /// Builds a GET request for an absolute URL, without the bearer token.
    pub fn file(&self, url: &str) -> RequestBuilder {
        self.http.get(url).timeout(self.timeout)
    }

    /// Sends a request and returns the response, whatever its status.
    ///
    /// The next endpoint is tried if the connection cannot be established. A read, or a mutation with an
    /// idempotency key, is also retried after a broken connection, a 502 or a 503. A request with a streamed
    /// body is sent only once. For a 401, see [`Self::with_token_renewal`].
    #[crate::boxed]
    pub async fn send(&self, request: RequestBuilder) -> Result<Response, RestError> {
        let mut request = request.build().map_err(|error| self.unreachable(error))?;
        // A streamed body cannot be sent twice, so first make a live endpoint the current one.
        let is_streamed = request.try_clone().is_none();
        if is_streamed {
            self.reachable_url().await?;
        }

        // The path is empty for a URL outside the API, and then matches no resource.
        let path_and_query = self.endpoints.path_and_query(request.url()).unwrap_or_default();
        let path = path_and_query.split('?').next().unwrap_or_default();
        self.restore_unknown_fields(&mut request, path);

        let is_read = request.method() == Method::GET;
        let mut response = self.send_with_renewal(request).await?;
        self.check_list_options(&response)?;
        if is_read {
            response.extensions_mut().insert(ReadPath(path.to_owned()));
        }
        Ok(response)
    }

    /// Fails if the server has ignored a list option of the request. The caller would otherwise take all items
    /// for the selected ones.
    fn check_list_options(&self, response: &Response) -> Result<(), RestError> {
        let applied = response.headers().get(ListOptions::APPLIED_HEADER);
        let applied = applied.and_then(|names| names.to_str().ok()).unwrap_or_default();
        for (option, _) in self.list_options.query_pairs() {
            let was_sent = response.url().query_pairs().any(|(name, _)| name == option);
            let was_applied = applied.split(',').any(|name| name.trim() == option);
            if response.status().is_success() && was_sent && !was_applied {
                return Err(RestError::Refused(ErrorDetail {
                    kind: ErrorKind::Unimplemented,
                    reason: None,
                    message: format!(
                        "{} is of an earlier release, whose lists have no `{option}`",
                        self.server.name
                    ),
                    hint: Some("upgrade the cluster, or list all items".to_owned()),
                    request_id: None,
                }));
            }
        }
        Ok(())
    }

    /// Sends the request, and once more if its token was rejected and has been replaced. That is safe for a
    /// mutation too, because a server does nothing for a caller that it cannot authenticate.
    async fn send_with_renewal(&self, request: Request) -> Result<Response, RestError> {
        let renewable_token = self.token_renewal.as_ref().and_then(|_| bearer_token(&request));
        let Some(token) = renewable_token else {
            return self.fail_over(request).await;
        };
        let request_copy = request.try_clone();
        let response = self.fail_over(request).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }

        // A streamed body cannot be sent again, but the next request gets the new token.
        let renewed = self.renew_token(&token).await;
        let header = renewed.and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok());
        let (Some(mut request), Some(mut header)) = (request_copy, header) else {
            return Ok(response);
        };
        header.set_sensitive(true);
        request.headers_mut().insert(AUTHORIZATION, header);
        self.fail_over(request).await
    }

    /// If the request sends back a resource that was read earlier, adds the fields that decoding dropped to
    /// its body. `path` is the request's API path.
    fn restore_unknown_fields(&self, request: &mut Request, path: &str) {
        let method = request.method().as_str();
        if let Some(body) = request.body().and_then(reqwest::Body::as_bytes)
            && let Some(restored_body) = self.decoder.restore_unknown_parts(method, path, body)
        {
            *request.body_mut() = Some(restored_body.into());
        }
    }

    /// Sends the request to each endpoint in turn, starting with the current one. A URL outside the API is
    /// requested only once.
    #[crate::boxed]
    async fn fail_over(&self, mut request: Request) -> Result<Response, RestError> {
        let Some(path) = self.endpoints.path_and_query(request.url()) else {
            return self
                .http
                .execute(request)
                .await
                .map_err(|error| self.unreachable(error));
        };
        let is_repeatable = request.method().is_safe() || request.headers().contains_key(IDEMPOTENCY_KEY);
        let first_index = self.endpoints.current();
        let mut index = first_index;
        let mut round = 1;
        let mut backoff = Backoff::new(INITIAL_BACKOFF, Duration::MAX);
        // Keep the last 502 or 503 response: it tells the caller more than a connection error from a later
        // endpoint.
        let mut last_response = None;
        loop {
            if let Ok(url) = format!("{}{path}", self.endpoints.get(index)).parse() {
                *request.url_mut() = url;
            }
            // A streamed body cannot be cloned, so such a request is never retried.
            let request_copy = request.try_clone();
            let outcome = self.http.execute(request).await;

            let next_index = (index + 1) % self.endpoints.len();
            let is_end_of_round = next_index == first_index;
            let is_last_attempt = is_end_of_round && round == self.rounds;
            let wants_retry = should_retry(&outcome, is_repeatable) && !is_last_attempt;
            let next_request = match request_copy {
                Some(copy) if wants_retry => copy,
                _ => return self.finish_attempts(index, outcome, last_response),
            };

            if let Ok(response) = outcome {
                last_response = Some(response);
            }
            if is_end_of_round {
                tokio::time::sleep(backoff.next_delay()).await;
                round += 1;
            }
            request = next_request;
            index = next_index;
        }
    }

    /// Returns the result of a call whose final attempt, at the endpoint `index`, ended with `outcome`.
    fn finish_attempts(
        &self,
        index: usize,
        outcome: reqwest::Result<Response>,
        earlier_response: Option<Response>,
    ) -> Result<Response, RestError> {
        match outcome {
            Ok(response) => {
                self.endpoints.set_current(index);
                Ok(response)
            }
            Err(error) => earlier_response.ok_or_else(|| self.unreachable(error)),
        }
    }

    /// Sends the request and returns the body of a successful response.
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
        match refusal::parse(status, &payload.bytes) {
            Some(detail) => Err(RestError::Refused(detail)),
            None => Err(self.unexpected(status.as_u16())),
        }
    }

    /// Sends the request and decodes a successful response as JSON, with [`tolerance`] for newer releases.
    pub async fn json<T: DeserializeOwned + Serialize>(
        &self,
        request: RequestBuilder,
    ) -> Result<T, RestError> {
        let payload = self.payload(request).await?;
        self.decode(&payload).map_err(|_| self.unexpected_body())
    }

    /// Like [`Self::json`], but without tolerance. Used for responses that a host acts on, such as the plan
    /// for partitioning its disks.
    pub async fn strict_json<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, RestError> {
        let payload = self.payload(request).await?;
        serde_json::from_slice(&payload.bytes).map_err(|_| self.unexpected_body())
    }

    /// Decodes a body as JSON, with [`tolerance`] for newer releases. An empty body is read as `null`, for
    /// calls that return `()`.
    ///
    /// # Errors
    /// Fails if the body is not JSON, lacks a required field or has a value of the wrong type.
    pub fn decode<T: DeserializeOwned + Serialize>(&self, payload: &Payload) -> serde_json::Result<T> {
        let path = payload.read_path.as_ref().map(|path| path.0.as_str());
        let body: &[u8] = if payload.bytes.is_empty() {
            b"null"
        } else {
            &payload.bytes
        };
        self.decoder.decode(path, body)
    }

    /// Sends the request and returns the body of a successful response as text.
    pub async fn text(&self, request: RequestBuilder) -> Result<String, RestError> {
        let body = self.body(request).await?;
        String::from_utf8(body).map_err(|_| self.unexpected_body())
    }

    /// Builds the error for a connection that could not be established or that broke.
    #[must_use]
    pub fn unreachable(&self, source: reqwest::Error) -> RestError {
        // Report the origin that was actually requested: a file may be on another host than the API.
        let origin = source.url().map(|url| url.origin().ascii_serialization());
        RestError::Unreachable {
            server: self.server,
            url: origin.unwrap_or_else(|| self.url().to_owned()),
            source,
        }
    }

    /// Builds the error for a successful response whose body cannot be parsed. Such a response comes from
    /// something other than the intended server. The error names the status 200 for every success.
    const fn unexpected_body(&self) -> RestError {
        self.unexpected(StatusCode::OK.as_u16())
    }

    /// Builds the error for a response that cannot be parsed.
    #[must_use]
    pub const fn unexpected(&self, status: u16) -> RestError {
        RestError::Unexpected {
            server: self.server,
            status,
        }
    }
}

fn shared_token(token: &str) -> Arc<ArcSwap<String>> {
    Arc::new(ArcSwap::from_pointee(token.to_owned()))
}

fn bearer_token(request: &Request) -> Option<String> {
    let header = request.headers().get(AUTHORIZATION)?.to_str().ok()?;
    header.strip_prefix("Bearer ").map(str::to_owned)
}

/// Follows redirects for files on other hosts, which may have moved. Does not follow the API's own redirects,
/// which are meant for browsers.
fn redirect_policy(endpoints: Arc<Endpoints>) -> Policy {
    Policy::custom(move |attempt| {
        let requested_url = attempt.previous().first();
        let is_api_request = requested_url.is_some_and(|url| endpoints.path_and_query(url).is_some());
        if is_api_request {
            attempt.stop()
        } else {
            Policy::default().redirect(attempt)
        }
    })
}

/// A request that is not safe to repeat is retried only if it cannot have reached a server.
fn should_retry(outcome: &reqwest::Result<Response>, is_repeatable: bool) -> bool {
    match outcome {
        Ok(response) => {
            let status = response.status();
            is_repeatable && matches!(status, StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE)
        }
        Err(error) => is_repeatable || error.is_connect(),
    }
}

/// Percent-encodes `text` for use as one segment of a URL path.
#[must_use]
pub fn segment(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
    percent_encoding::utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests;
