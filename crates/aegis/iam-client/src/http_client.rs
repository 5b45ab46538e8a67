//! The typed client for the REST API of Aegis, the identity service. The CLI uses it, and so do servers that
//! renew their certificates.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hearth_service::error::{ErrorDetail, ErrorKind};
use hearth_service::rest::{
    IDEMPOTENCY_KEY, Payload, RestClient, RestError, Server, TokenRenewal, refusal, segment,
};
use hearth_service::tls::{Identity, TlsError, anonymous_client_config};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::wire::{
    BindingView, BootstrapRequest, CertificateResponse, CheckRequest, DEVICE_GRANT, DeviceAuthorization,
    DeviceRequest, GroupMembers, GroupView, IssueRequest, NewBinding, NewDatabaseCertificate,
    NewOrganisation, NewProject, NewSecret, NewServiceAccount, NewUser, OAuthError, OrganisationView, Page,
    PasswordChange, PermissionCheckResult, ProjectView, RenewRequest, RevokeRequest, RoleView,
    ServiceAccountView, SessionRequest, TokenRequest, TokenResponse, UserChange, UserView, WhoAmI,
};
use crate::{CREDENTIALS_AUDIENCE, DEFAULT_AUDIENCE};

/// The OAuth `client_id` of the CLI, which is a public client.
pub const CLI_CLIENT: &str = "hearth-cli";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const SERVER: Server = Server {
    name: "Aegis",
    hint: "`hearth status` shows what runs",
};
/// Path prefixes of POST requests that never carry an idempotency key.
const PATHS_WITHOUT_IDEMPOTENCY_KEY: [&str; 8] = [
    // The client retries a request that has a key, but Aegis does not deduplicate these requests. A retry
    // could then fail, for example because a one-time code works only once.
    "/oauth2/",
    "/v1/sessions",
    "/v1/bootstrap",
    // These requests change nothing. They would only use up the key that a later mutation needs.
    "/v1/user-exports",
    "/v1/check",
    "/v1/search/",
    "/v1/simulate",
    "/v1/whoami/tokens",
];
/// A token is refreshed when its remaining lifetime is below this.
const REFRESH_MARGIN: Duration = Duration::from_secs(30);
/// Maximum number of pages in one listing, so that a faulty server cannot make the client loop forever.
const MAX_PAGES: usize = 1000;

/// An error from a call to Aegis.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The CA file or the certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The server did not respond.
    #[error("cannot reach Aegis at {url}; `hearth status` shows what runs")]
    Unreachable { url: String, source: reqwest::Error },
    /// The response could not be parsed.
    #[error("unexpected response from Aegis (HTTP {status})")]
    Unexpected {
        /// The HTTP status.
        status: u16,
    },
    /// The server rejected the request.
    #[error("{message}")]
    Api {
        kind: ErrorKind,
        /// What happened and why.
        message: String,
        /// What to do next.
        hint: Option<String>,
        /// The request ID in the server's log.
        request_id: Option<String>,
    },
    /// An OAuth endpoint rejected the request.
    #[error("{description}")]
    OAuth {
        /// The OAuth error code, such as `invalid_grant` or `access_denied`.
        error: String,
        /// A human-readable description.
        description: String,
    },
    /// The user did not approve the device code in time.
    #[error("the code expired before it was approved; try again")]
    DeviceExpired,
}

/// The result of one poll in the device flow.
#[derive(Debug)]
pub enum DevicePollResult {
    /// Not approved yet; poll again after this time.
    Pending(Duration),
    /// The user has approved, and these are the tokens.
    Done(TokenResponse),
}

/// The tokens that a tool stores between invocations.
#[derive(Clone, Serialize, Deserialize)]
pub struct Session {
    pub access_token: String,
    /// When the access token expires, in Unix seconds.
    pub expires_at: u64,
    /// A single-use token for getting the next token pair. After a refresh, store the new session before
    /// using it.
    pub refresh_token: Option<String>,
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session")
            .field("expires_at", &self.expires_at)
            .finish_non_exhaustive()
    }
}

impl Session {
    /// Creates a session from a token response that was received at `now`.
    #[must_use]
    pub fn new(tokens: TokenResponse, now: SystemTime) -> Self {
        let now_s = now
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        Self {
            access_token: tokens.access_token,
            expires_at: now_s.saturating_add(tokens.expires_in),
            refresh_token: tokens.refresh_token,
        }
    }

    /// Creates a session that uses an API key as its bearer token. It is never refreshed; servers reject the
    /// key once it expires.
    #[must_use]
    pub const fn from_api_key(key: String) -> Self {
        Self {
            access_token: key,
            // The end of the year 9999, which every storage format can represent.
            expires_at: 253_402_300_799,
            refresh_token: None,
        }
    }

    /// Whether the access token is about to expire at `now`.
    #[must_use]
    pub fn needs_refresh(&self, now: SystemTime) -> bool {
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Duration::from_secs(self.expires_at) <= now + REFRESH_MARGIN
    }
}

impl ClientError {
    /// Returns the `reason` code of the server's error, such as `etag_mismatch`. Earlier releases send none.
    ///
    /// The code is not stored in the error, because another field would break this type's public API.
    /// Instead, the REST layer remembers the codes of the last 1024 errors by request ID. An older error
    /// therefore has no code.
    #[must_use]
    pub fn reason(&self) -> Option<String> {
        match self {
            Self::Api { request_id, .. } => refusal::reason_of(request_id.as_ref()?),
            _ => None,
        }
    }
}

impl From<RestError> for ClientError {
    fn from(error: RestError) -> Self {
        match error {
            RestError::Tls(error) => Self::Tls(error),
            RestError::Unreachable { url, source, .. } => Self::Unreachable { url, source },
            RestError::Unexpected { status, .. } => Self::Unexpected { status },
            RestError::Refused(ErrorDetail {
                kind,
                message,
                hint,
                request_id,
                ..
            }) => Self::Api {
                kind,
                message,
                hint,
                request_id,
            },
        }
    }
}

/// A client for Aegis at a base URL. With a comma-separated list of URLs, it uses the first that responds.
/// Clones share the connections.
#[derive(Clone, Debug)]
pub struct AegisClient {
    rest: RestClient,
    idempotency_key: Option<String>,
}

pub(crate) type Result<T> = std::result::Result<T, ClientError>;

impl AegisClient {
    /// Creates a client for user-facing tools. It trusts the CAs in the file `ca` and presents no client
    /// certificate.
    ///
    /// # Errors
    /// [`ClientError::Tls`] if `ca` cannot be used.
    pub fn new(url: &str, ca: &Path) -> Result<Self> {
        Self::with_tls(url, anonymous_client_config(ca)?)
    }

    /// Creates a client that presents the identity's certificate, for servers and for root on a node.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] if the HTTP client cannot be built.
    pub fn with_identity(url: &str, identity: &Identity) -> Result<Self> {
        Self::with_tls(url, rustls::ClientConfig::clone(&identity.client_config()))
    }

    fn with_tls(url: &str, tls: rustls::ClientConfig) -> Result<Self> {
        let no_token = None;
        let rest = RestClient::new(SERVER, url, tls, no_token, REQUEST_TIMEOUT)?;
        Ok(Self {
            // With the tolerance, responses of newer servers decode despite unknown fields and enum values.
            rest: rest.with_tolerance(crate::TOLERANCE),
            idempotency_key: None,
        })
    }

    /// Returns a copy of the client that sends this access token with every request.
    #[must_use]
    pub fn with_token(&self, access_token: &str) -> Self {
        Self {
            rest: self.rest.with_token(access_token),
            ..self.clone()
        }
    }

    /// Returns a client that repeats a request once if `renewal` replaces its rejected token.
    #[must_use]
    pub fn with_token_renewal(mut self, renewal: Arc<dyn TokenRenewal>) -> Self {
        self.rest = self.rest.with_token_renewal(renewal);
        self
    }

    /// Returns a copy of the client that sends this idempotency key with its mutations. Sign-ins and
    /// authorization checks do not carry it.
    #[must_use]
    pub fn with_idempotency_key(&self, key: &str) -> Self {
        Self {
            idempotency_key: Some(key.to_owned()),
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

    /// The base URL that responded last, or the first one.
    #[must_use]
    pub fn url(&self) -> &str {
        self.rest.url()
    }

    pub(crate) fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let takes_idempotency_key = !method.is_safe()
            && !PATHS_WITHOUT_IDEMPOTENCY_KEY
                .iter()
                .any(|prefix| path.starts_with(prefix));
        let request = self.rest.request(method, path);
        match &self.idempotency_key {
            Some(key) if takes_idempotency_key => request.header(IDEMPOTENCY_KEY, key),
            _ => request,
        }
    }

    pub(crate) fn list_request(&self, path: &str) -> RequestBuilder {
        self.rest.list_request(path)
    }

    /// Sends `request` and decodes its JSON response. `T` must also be `Serialize`, because the decoder finds
    /// the response's unknown fields by serializing the result again.
    pub(crate) async fn json<T: DeserializeOwned + Serialize>(&self, request: RequestBuilder) -> Result<T> {
        let response = self.rest.send(request).await?;
        let status = response.status();
        let payload = Payload::read(response).await;
        let payload = payload.map_err(|source| self.rest.unreachable(source))?;
        if !status.is_success() {
            return Err(parse_error_response(status, &payload.bytes));
        }
        self.rest.decode(&payload).map_err(|_| ClientError::Unexpected {
            status: status.as_u16(),
        })
    }

    pub(crate) async fn get<T: DeserializeOwned + Serialize>(&self, path: &str) -> Result<T> {
        self.json(self.request(Method::GET, path)).await
    }

    /// Gets all pages of a listing.
    pub(crate) async fn list<T: DeserializeOwned + Serialize>(&self, path: &str) -> Result<Vec<T>> {
        let mut items = Vec::new();
        let mut next_page: Option<String> = None;
        for _ in 0..MAX_PAGES {
            let request = self.list_request(path);
            let request = match &next_page {
                Some(page) => request.query(&[("page", page)]),
                None => request,
            };
            let page: Page<T> = self.json(request).await?;
            items.extend(page.items);
            next_page = page.next_page;
            if next_page.is_none() {
                break;
            }
        }
        Ok(items)
    }

    pub(crate) async fn post<T: DeserializeOwned + Serialize>(
        &self,
        path: &str,
        body: &(impl Serialize + Sync),
    ) -> Result<T> {
        self.json(self.request(Method::POST, path).json(body)).await
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<()> {
        self.json(self.request(Method::DELETE, path)).await
    }

    /// Creates the first administrator. This works only once per cluster.
    ///
    /// # Errors
    /// [`ClientError::Api`] if the cluster is already bootstrapped or the token is wrong.
    pub async fn bootstrap(&self, request: &BootstrapRequest) -> Result<UserView> {
        self.post("/v1/bootstrap", request).await
    }

    /// Signs in with a password.
    ///
    /// # Errors
    /// [`ClientError::Api`] if the name or the password is wrong.
    pub async fn sign_in(&self, request: &SessionRequest) -> Result<TokenResponse> {
        self.post("/v1/sessions", request).await
    }

    /// Starts the device flow. With `max_age`, a user whose last sign-in is more than that many seconds old
    /// must sign in again.
    pub async fn device_begin(&self, max_age: Option<u64>) -> Result<DeviceAuthorization> {
        let form = DeviceRequest {
            client_id: CLI_CLIENT.to_owned(),
            scope: None,
            max_age,
        };
        let request = self.request(Method::POST, "/oauth2/device_authorization");
        self.json(request.form(&form)).await
    }

    /// Polls once for the user's approval. `interval` is the current polling interval.
    ///
    /// # Errors
    /// [`ClientError::DeviceExpired`] if the code has expired, or [`ClientError::OAuth`] if the user denied
    /// the request.
    pub async fn device_poll(&self, device_code: &str, interval: Duration) -> Result<DevicePollResult> {
        let form = TokenRequest {
            grant_type: DEVICE_GRANT.to_owned(),
            client_id: Some(CLI_CLIENT.to_owned()),
            device_code: Some(device_code.to_owned()),
            ..TokenRequest::default()
        };
        match self.token(&form).await {
            Ok(tokens) => Ok(DevicePollResult::Done(tokens)),
            Err(ClientError::OAuth { error, .. }) if error == "authorization_pending" => {
                Ok(DevicePollResult::Pending(interval))
            }
            // RFC 8628 section 3.5: increase the interval by five seconds for all further polls.
            Err(ClientError::OAuth { error, .. }) if error == "slow_down" => {
                Ok(DevicePollResult::Pending(interval + Duration::from_secs(5)))
            }
            Err(ClientError::OAuth { error, .. }) if error == "expired_token" => {
                Err(ClientError::DeviceExpired)
            }
            Err(other) => Err(other),
        }
    }

    /// Exchanges a refresh token for a new token pair. If the response is lost, repeat the call within five
    /// minutes; any other reuse of a refresh token ends the session.
    ///
    /// # Errors
    /// [`ClientError::OAuth`] `invalid_grant` when the session has ended.
    pub async fn refresh(&self, refresh_token: &str) -> Result<TokenResponse> {
        self.refresh_for(refresh_token, DEFAULT_AUDIENCE).await
    }

    /// Like [`Self::refresh`], but the access token can create long-lived credentials and is accepted only by
    /// Aegis.
    ///
    /// # Errors
    /// Those of [`Self::refresh`], and [`ClientError::OAuth`] with
    /// [`SIGN_IN_TOO_OLD`](crate::wire::SIGN_IN_TOO_OLD) if the sign-in was more than 15 minutes ago. The
    /// refresh token remains valid in that case.
    pub async fn refresh_for_credentials(&self, refresh_token: &str) -> Result<TokenResponse> {
        self.refresh_for(refresh_token, CREDENTIALS_AUDIENCE).await
    }

    /// Like [`Self::refresh`], for any audience.
    ///
    /// # Errors
    /// Those of [`Self::refresh_for_credentials`].
    pub async fn refresh_for(&self, refresh_token: &str, audience: &str) -> Result<TokenResponse> {
        let form = TokenRequest {
            grant_type: "refresh_token".to_owned(),
            client_id: Some(CLI_CLIENT.to_owned()),
            refresh_token: Some(refresh_token.to_owned()),
            audience: Some(audience.to_owned()),
            ..TokenRequest::default()
        };
        self.token(&form).await
    }

    /// Gets an access token for a service account.
    ///
    /// # Errors
    /// [`ClientError::OAuth`] when the id or the secret is wrong.
    pub async fn client_credentials(&self, client_id: &str, client_secret: &str) -> Result<TokenResponse> {
        let form = TokenRequest {
            grant_type: "client_credentials".to_owned(),
            client_id: Some(client_id.to_owned()),
            client_secret: Some(client_secret.to_owned()),
            ..TokenRequest::default()
        };
        self.token(&form).await
    }

    async fn token(&self, form: &TokenRequest) -> Result<TokenResponse> {
        self.json(self.request(Method::POST, "/oauth2/token").form(form))
            .await
    }

    /// Ends the session of a refresh token.
    pub async fn revoke(&self, refresh_token: &str) -> Result<()> {
        let form = RevokeRequest {
            token: refresh_token.to_owned(),
            ..RevokeRequest::default()
        };
        self.json(self.request(Method::POST, "/oauth2/revoke").form(&form))
            .await
    }

    /// Gets the caller's identity and role bindings.
    pub async fn whoami(&self) -> Result<WhoAmI> {
        self.get("/v1/whoami").await
    }

    /// Changes the caller's own password.
    pub async fn change_password(&self, change: &PasswordChange) -> Result<()> {
        self.post("/v1/whoami/password", change).await
    }

    /// Lists the roles.
    pub async fn roles(&self) -> Result<Vec<RoleView>> {
        self.list("/v1/roles").await
    }

    /// Lists the organisations that the caller may see.
    pub async fn organisations(&self) -> Result<Vec<OrganisationView>> {
        self.list("/v1/organisations").await
    }

    /// Creates an organisation.
    pub async fn create_organisation(&self, request: &NewOrganisation) -> Result<OrganisationView> {
        self.post("/v1/organisations", request).await
    }

    /// Lists the projects that the caller may see.
    pub async fn projects(&self) -> Result<Vec<ProjectView>> {
        self.list("/v1/projects").await
    }

    /// Creates a project.
    pub async fn create_project(&self, request: &NewProject) -> Result<ProjectView> {
        self.post("/v1/projects", request).await
    }

    /// Lists the users.
    pub async fn users(&self) -> Result<Vec<UserView>> {
        self.list("/v1/users").await
    }

    /// Creates a user.
    pub async fn create_user(&self, request: &NewUser) -> Result<UserView> {
        self.post("/v1/users", request).await
    }

    /// Disables or enables a user.
    pub async fn change_user(&self, name: &str, change: &UserChange) -> Result<UserView> {
        let path = format!("/v1/users/{}", segment(name));
        self.json(self.request(Method::PATCH, &path).json(change)).await
    }

    /// Lists the service accounts of a project.
    pub async fn service_accounts(&self, project: &str) -> Result<Vec<ServiceAccountView>> {
        self.list(&format!("/v1/projects/{project}/service-accounts"))
            .await
    }

    /// Creates a service account.
    pub async fn create_service_account(
        &self,
        project: &str,
        request: &NewServiceAccount,
    ) -> Result<ServiceAccountView> {
        self.post(&format!("/v1/projects/{project}/service-accounts"), request)
            .await
    }

    /// Deletes a service account and its secrets.
    pub async fn delete_service_account(&self, project: &str, name: &str) -> Result<()> {
        self.delete(&format!("/v1/projects/{project}/service-accounts/{name}"))
            .await
    }

    /// Creates a secret for a service account.
    pub async fn create_secret(&self, project: &str, account: &str) -> Result<NewSecret> {
        let path = format!("/v1/projects/{project}/service-accounts/{account}/secrets");
        self.json(self.request(Method::POST, &path)).await
    }

    /// Lists the groups.
    pub async fn groups(&self) -> Result<Vec<GroupView>> {
        self.list("/v1/groups").await
    }

    /// Creates a group or replaces its members.
    pub async fn put_group(&self, name: &str, members: &GroupMembers) -> Result<GroupView> {
        let path = format!("/v1/groups/{}", segment(name));
        self.json(self.request(Method::PUT, &path).json(members)).await
    }

    /// Deletes a group.
    pub async fn delete_group(&self, name: &str) -> Result<()> {
        self.delete(&format!("/v1/groups/{}", segment(name))).await
    }

    /// Lists the role bindings on the scope `on`.
    pub async fn bindings(&self, on: &str) -> Result<Vec<BindingView>> {
        self.list(&format!("/v1/bindings?on={on}")).await
    }

    /// Creates a role binding.
    pub async fn create_binding(&self, request: &NewBinding) -> Result<BindingView> {
        self.post("/v1/bindings", request).await
    }

    /// Deletes a role binding.
    pub async fn delete_binding(&self, id: &str) -> Result<()> {
        self.delete(&format!("/v1/bindings/{id}")).await
    }

    /// Checks a permission, and returns the decision with its reasons.
    pub async fn check(&self, request: &CheckRequest) -> Result<PermissionCheckResult> {
        self.post("/v1/check", request).await
    }

    /// Renews the certificate that this client presents.
    pub async fn renew_certificate(&self, request: &RenewRequest) -> Result<CertificateResponse> {
        self.post("/v1/certificates/renew", request).await
    }

    /// Issues a certificate for a process on a joining node. Only Kindling, the service that joins nodes to
    /// the cluster, may call this.
    pub async fn issue_certificate(&self, request: &IssueRequest) -> Result<CertificateResponse> {
        self.post("/v1/certificates", request).await
    }

    /// Issues a client certificate for a database. Requires a token that can create long-lived credentials.
    pub async fn create_database_certificate(
        &self,
        request: &NewDatabaseCertificate,
    ) -> Result<CertificateResponse> {
        self.post("/v1/certificates/database", request).await
    }
}

/// Parses an error response, which is in Hearth's format or in OAuth's.
fn parse_error_response(status: StatusCode, body: &[u8]) -> ClientError {
    if let Some(error) = refusal::parse(status, body) {
        return RestError::Refused(error).into();
    }
    if let Ok(OAuthError {
        error,
        error_description,
    }) = serde_json::from_slice(body)
    {
        let description = error_description.unwrap_or_else(|| error.clone());
        return ClientError::OAuth { error, description };
    }
    ClientError::Unexpected {
        status: status.as_u16(),
    }
}
