//! HTTP requests to one BMC, with session or Basic authentication.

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
    /// With `None`, the connection fails with an error that shows the certificate's fingerprint.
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
    let session = connection.log_in().await?;
    let result = operation(connection.clone()).await;
    if let Some(session) = session {
        connection.deadline = Instant::now() + LOGOUT_TIMEOUT;
        if let Err(error) = connection.send(Method::DELETE, &session, None, None).await {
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

impl Connection {
    fn new(target: &Target) -> Result<Self, RedfishError> {
        let setup_error = |error: &(dyn Error + 'static)| RedfishError::Unreachable(root_cause(error));
        let verifier = Verifier::new(target.trust.clone());
        let tls = verifier.client_config().map_err(|error| setup_error(&error))?;
        // `send` follows redirects itself, because reqwest would turn a redirected POST into a GET, and send
        // the session token to another host.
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

    /// Returns the link of the session, if one was created.
    async fn log_in(&mut self) -> Result<Option<String>, RedfishError> {
        let auth = self.target.auth;
        let sessions = match auth {
            BmcAuth::Basic => None,
            BmcAuth::Auto => self.sessions_link().await?,
            BmcAuth::Session => Some(
                self.sessions_link()
                    .await?
                    .unwrap_or_else(|| DEFAULT_SESSIONS.into()),
            ),
        };
        if let Some(sessions) = sessions {
            match self.create_session(&sessions).await {
                Ok(session) => return Ok(session),
                Err(error) if auth == BmcAuth::Session => return Err(error),
                // Sessions are disabled or exhausted, so fall back to Basic. A wrong password is not tried
                // again, because each attempt counts towards a lockout.
                Err(RedfishError::Refused { status, .. }) if status != StatusCode::UNAUTHORIZED => {}
                Err(RedfishError::Invalid(_)) => {}
                Err(error) => return Err(error),
            }
        }
        self.credential = Credential::Basic;
        Ok(None)
    }

    async fn sessions_link(&self) -> Result<Option<String>, RedfishError> {
        match self.get(SERVICE_ROOT).await {
            Ok(root) => Ok(root.body["Links"]["Sessions"]["@odata.id"]
                .as_str()
                .map(str::to_owned)),
            // The specification requires the service root to be public, but some BMCs demand authentication.
            Err(error) if error.status() == Some(StatusCode::UNAUTHORIZED) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn create_session(&mut self, sessions: &str) -> Result<Option<String>, RedfishError> {
        let login = json!({"UserName": self.target.username, "Password": self.target.password.0});
        let reply = self.send(Method::POST, sessions, Some(&login), None).await?;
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
            let next = url
                .join(redirect)
                .ok()
                .filter(|next| next.origin() == url.origin());
            url = next.ok_or_else(|| {
                RedfishError::Invalid(format!("it redirects to another address, `{redirect}`"))
            })?;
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
        // Redfish messages quote the values that they reject.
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

    fn transport_error(&self, error: &reqwest::Error) -> RedfishError {
        match self.verifier.take_rejection() {
            Some(rejection) => RedfishError::Untrusted(rejection),
            None if error.is_connect() => RedfishError::Unreachable(root_cause(error)),
            None => RedfishError::NoResponse(root_cause(error)),
        }
    }
}
