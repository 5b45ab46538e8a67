//! HTTP requests to the Redfish API of one BMC, with session or Basic authentication.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use kindling_client::bmc::{BmcAuth, Password};
use reqwest::header::{ACCEPT, HeaderMap, HeaderValue, IF_MATCH, LOCATION};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::error::{RedfishError, messages};
use super::tls::{Trust, Verifier};

pub(super) const SERVICE_ROOT: &str = "/redfish/v1/";
/// The sessions collection to use if the service root has no link to it.
const DEFAULT_SESSIONS: &str = "/redfish/v1/SessionService/Sessions";
const AUTH_TOKEN: &str = "x-auth-token";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Together with `LOGOUT_TIMEOUT`, this stays below the 60 s that clients wait for Kindling.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(50);
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const MAX_REDIRECTS: usize = 3;
const REDIRECT_STATUSES: [StatusCode; 4] = [
    StatusCode::MOVED_PERMANENTLY,
    StatusCode::FOUND,
    StatusCode::TEMPORARY_REDIRECT,
    StatusCode::PERMANENT_REDIRECT,
];

/// A BMC's address and login settings.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    /// An origin: `https://HOST[:PORT]`.
    pub(crate) address: String,
    /// How to verify the BMC's certificate. With `None`, the connection fails with an error that shows the
    /// certificate's fingerprint, which the user can then pin.
    pub(crate) trust: Option<Trust>,
    pub(crate) username: String,
    pub(crate) password: Password,
    pub(crate) auth: BmcAuth,
}

#[derive(Clone)]
enum Credential {
    Anonymous,
    Basic,
    Token(HeaderValue),
}

#[derive(Clone)]
pub(crate) struct Connection {
    http: reqwest::Client,
    verifier: Arc<Verifier>,
    target: Target,
    origin: Url,
    credential: Credential,
    /// The time by which all requests of the current operation must be done.
    pub(super) deadline: Instant,
}

/// A BMC's response.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    /// Null if the body is not JSON.
    pub(super) body: Value,
}

/// Logs in, runs `operation`, and logs out even if it fails, because BMCs allow only a few sessions.
pub(crate) async fn with_connection<T, F>(
    target: &Target,
    operation: impl FnOnce(Connection) -> F,
) -> Result<T, RedfishError>
where
    F: Future<Output = Result<T, RedfishError>>,
{
    let mut connection = Connection::new(target)?;
    let session_link = connection.log_in().await?;
    let result = operation(connection.clone()).await;
    if let Some(session_link) = session_link {
        connection.deadline = Instant::now() + LOGOUT_TIMEOUT;
        if let Err(error) = connection.send(Method::DELETE, &session_link, None, None).await {
            tracing::warn!(address = %target.address, %error, "cannot close the BMC session");
        }
    }
    result
}

fn root_cause(mut error: &(dyn Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

fn location(headers: &HeaderMap) -> Option<&str> {
    headers.get(LOCATION)?.to_str().ok()
}

/// Returns whether Basic authentication is worth trying after a session could not be created, as when
/// sessions are disabled or exhausted. A wrong password is not tried again, because each attempt counts
/// towards a lockout.
fn may_fall_back_to_basic(error: &RedfishError) -> bool {
    match error {
        RedfishError::Refused { status, .. } => *status != StatusCode::UNAUTHORIZED,
        RedfishError::Invalid(_) => true,
        _ => false,
    }
}

impl Connection {
    fn new(target: &Target) -> Result<Self, RedfishError> {
        let setup_error = |error: &(dyn Error + 'static)| RedfishError::Unreachable(root_cause(error));
        let verifier = Verifier::new(target.trust.clone());
        let tls = verifier.client_config().map_err(|error| setup_error(&error))?;
        // This client follows no redirects; `Self::send` does. Otherwise reqwest would turn a redirected POST
        // into a GET, and could send the session token to another host.
        let http = hearth_service::http_client::direct_with_tls(&tls)
            .connect_timeout(CONNECT_TIMEOUT)
            // Some BMCs mishandle persistent connections or lower-case header names.
            .pool_max_idle_per_host(0)
            .http1_title_case_headers()
            .build()
            .map_err(|error| setup_error(&error))?;
        Ok(Self {
            http,
            verifier,
            target: target.clone(),
            origin: Url::parse(&target.address).map_err(|error| setup_error(&error))?,
            credential: Credential::Anonymous,
            deadline: Instant::now() + OPERATION_TIMEOUT,
        })
    }

    /// Sets the credential for later requests. Returns the link to delete at logout, or `None` if Basic
    /// authentication is used or the BMC gave no link.
    async fn log_in(&mut self) -> Result<Option<String>, RedfishError> {
        let auth = self.target.auth;
        let session_collection = match auth {
            BmcAuth::Basic => None,
            BmcAuth::Auto => self.find_session_collection().await?,
            BmcAuth::Session => {
                let advertised = self.find_session_collection().await?;
                Some(advertised.unwrap_or_else(|| DEFAULT_SESSIONS.into()))
            }
        };
        if let Some(collection) = session_collection {
            match self.create_session(&collection).await {
                Ok(session_link) => return Ok(session_link),
                Err(error) if auth == BmcAuth::Auto && may_fall_back_to_basic(&error) => {}
                Err(error) => return Err(error),
            }
        }
        self.credential = Credential::Basic;
        Ok(None)
    }

    /// Returns the link of the sessions collection, if the service root shows it without a login.
    async fn find_session_collection(&self) -> Result<Option<String>, RedfishError> {
        match self.get(SERVICE_ROOT).await {
            Ok(root) => Ok(root.body["Links"]["Sessions"]["@odata.id"]
                .as_str()
                .map(str::to_owned)),
            // The specification requires the service root to be public, but some BMCs demand authentication.
            Err(error) if error.status() == Some(StatusCode::UNAUTHORIZED) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates a session and uses its token from now on. Returns the session's link, if the BMC gives it.
    async fn create_session(&mut self, collection: &str) -> Result<Option<String>, RedfishError> {
        let login = json!({"UserName": self.target.username, "Password": self.target.password.0});
        let reply = self.send(Method::POST, collection, Some(&login), None).await?;
        let token = reply.headers.get(AUTH_TOKEN).cloned();
        let mut token = token.ok_or_else(|| RedfishError::Invalid("the session has no token".into()))?;
        token.set_sensitive(true);
        self.credential = Credential::Token(token);
        let link = location(&reply.headers).or_else(|| reply.body["@odata.id"].as_str());
        Ok(link.map(str::to_owned))
    }

    /// Reads a resource.
    pub(super) async fn get(&self, link: &str) -> Result<Reply, RedfishError> {
        let reply = self.send(Method::GET, link, None, None).await?;
        if !reply.body.is_object() {
            return Err(RedfishError::Invalid(format!("`{link}` is not a JSON object")));
        }
        Ok(reply)
    }

    /// Resolves a link against the registered origin. The link's host is ignored: a BMC behind NAT reports
    /// its internal address, and credentials must never be sent to another host.
    pub(super) fn resolve(&self, link: &str) -> Result<Url, RedfishError> {
        let linked = self.origin.join(link);
        let linked = linked.map_err(|_| RedfishError::Invalid(format!("`{link}` is not a URL")))?;
        let mut url = self.origin.clone();
        url.set_path(linked.path());
        url.set_query(linked.query());
        Ok(url)
    }

    /// Sends a request, and follows redirects within the BMC's origin.
    pub(super) async fn send(
        &self,
        method: Method,
        link: &str,
        body: Option<&Value>,
        if_match: Option<&str>,
    ) -> Result<Reply, RedfishError> {
        let mut url = self.resolve(link)?;
        for _ in 0..=MAX_REDIRECTS {
            let request = self.request(method.clone(), url.clone(), body, if_match);
            let response = request
                .send()
                .await
                .map_err(|error| self.transport_error(&error))?;
            let reply = self.read(response).await?;
            if reply.status.is_success() {
                return Ok(reply);
            }
            if !REDIRECT_STATUSES.contains(&reply.status) {
                return Err(self.refusal(&method, &url, &reply));
            }
            let Some(redirect) = location(&reply.headers) else {
                return Err(self.refusal(&method, &url, &reply));
            };
            url = match url.join(redirect) {
                Ok(next) if next.origin() == url.origin() => next,
                _ => {
                    let reason = format!("it redirects to another address, `{redirect}`");
                    return Err(RedfishError::Invalid(reason));
                }
            };
        }
        Err(RedfishError::Invalid("too many redirects".into()))
    }

    fn request(
        &self,
        method: Method,
        url: Url,
        body: Option<&Value>,
        if_match: Option<&str>,
    ) -> RequestBuilder {
        let mut request = self
            .http
            .request(method, url)
            .timeout(self.deadline.saturating_duration_since(Instant::now()))
            .header(ACCEPT, "application/json")
            .header("odata-version", "4.0");
        if let Some(body) = body {
            request = request.json(body);
        }
        if let Some(etag) = if_match {
            request = request.header(IF_MATCH, etag);
        }
        match &self.credential {
            Credential::Anonymous => request,
            Credential::Basic => request.basic_auth(&self.target.username, Some(&self.target.password.0)),
            Credential::Token(token) => request.header(AUTH_TOKEN, token.clone()),
        }
    }

    async fn read(&self, mut response: Response) -> Result<Reply, RedfishError> {
        let mut bytes = vec![];
        while let Some(chunk) = response
            .chunk()
            .await
            .map_err(|error| self.transport_error(&error))?
        {
            if bytes.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(RedfishError::Invalid("it is larger than 1 MiB".into()));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(Reply {
            status: response.status(),
            headers: response.headers().clone(),
            body: serde_json::from_slice(&bytes).unwrap_or_default(),
        })
    }

    fn refusal(&self, method: &Method, url: &Url, reply: &Reply) -> RedfishError {
        // Redfish messages quote the values that they reject, so the password must be masked.
        let text = messages(&reply.body).replace(&self.target.password.0, "***");
        RedfishError::Refused {
            request: format!("{method} {}", url.path()),
            status: reply.status,
            detail: if text.is_empty() {
                text
            } else {
                format!(": {text}")
            },
        }
    }

    /// Classifies a failed request. If the certificate was the cause, the TLS verifier has recorded why.
    fn transport_error(&self, error: &reqwest::Error) -> RedfishError {
        match self.verifier.take_rejection() {
            Some(rejection) => RedfishError::Untrusted(rejection),
            None if error.is_connect() => RedfishError::Unreachable(root_cause(error)),
            None => RedfishError::NoResponse(root_cause(error)),
        }
    }
}
