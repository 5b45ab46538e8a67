//! Test harness: a complete Aegis server over an in-memory store. Requests go directly to its router, without
//! a socket.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]
#![allow(dead_code, reason = "each test uses only part of the harness")]

pub(crate) mod browser;
pub(crate) mod members;
pub(crate) mod relying_party;
pub(crate) mod tls;

use std::time::{Duration, SystemTime};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, Request, StatusCode};
use hearth_service::pki::Authority;
use hearth_service::tasks::Tasks;
use hearth_service::tls::PeerIdentity;
use iam_client::{Authorizer, AuthorizerConfig, CREDENTIALS_AUDIENCE, Snapshot};
use iam_server::api;
use iam_server::app::{Aegis, Secrets, Settings};
use iam_server::seal::Sealer;
use iam_server::store::{MemoryStore, Store};
use serde_json::{Value, json};
use tower::ServiceExt as _;

pub(crate) const DOMAIN: &str = "hearth.test";
pub(crate) const URL: &str = "https://aegis.test";
// Some tests search the store and the log for these two secrets, so their values are distinctive.
/// The bootstrap token, which authorizes the creation of the first administrator.
pub(crate) const TOKEN: &str = "canary-bootstrap-token-0123456789";
/// The password of every user that the harness creates.
pub(crate) const PASSWORD: &str = "canary correct horse";

pub(crate) fn settings() -> Settings {
    Settings {
        incarnation: None,
        public_url: URL.to_owned(),
        console_url: None,
        public_address: None,
        domain: DOMAIN.to_owned(),
        access_token_lifetime_s: 600,
        audit_keep_days: 400,
        audit_database: None,
    }
}

/// Returns the key that encrypts the secrets in the store. It is the same for every server.
pub(crate) fn sealer() -> Sealer {
    Sealer::new([7; 32])
}

/// Returns the secrets for a server's first start. Each call creates a new CA.
pub(crate) fn secrets() -> Secrets {
    let authority = Authority::create(DOMAIN, SystemTime::now()).unwrap();
    Secrets {
        sealer: std::sync::Arc::new(sealer()),
        ca_cert: authority.cert_pem().to_owned(),
        ca_key: Some(authority.key_pem().to_owned()),
        bootstrap_token: Some(format!("{TOKEN}\n")),
    }
}

#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) aegis: Aegis,
    pub(crate) router: Router,
    pub(crate) store: MemoryStore,
    pub(crate) ca_key: String,
    pub(crate) ca_cert: String,
}

/// An HTTP response with its body read into a string.
pub(crate) struct TestResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) text: String,
}

impl TestResponse {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error} in `{}`", self.text))
    }

    /// Returns the string at a JSON pointer in the body.
    pub(crate) fn str(&self, pointer: &str) -> String {
        self.json()
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_else(|| panic!("no {pointer} in {}", self.text))
            .to_owned()
    }
}

/// Builds the API router. Its request store, which implements idempotency keys and `If-Match`, is a stub with
/// a Chainfire client that never connects. `processes.rs` tests those two features.
pub(crate) fn router(aegis: &Aegis) -> Router {
    let config =
        chainfire_client::ClientConfig::new([format!("127.0.0.1:{}", test_env::reserve_port().unwrap())]);
    let client = chainfire_client::Client::connect(&config, None).unwrap();
    let authorizer = aegis.authorizer().clone();
    let caller_scope = move |parts: &_| authorizer.caller_scope(parts);
    let requests = hearth_api::RequestStore::new(&client, "/unused/", &Tasks::new(), caller_scope);
    api::router(aegis.clone(), requests.without_audit(), Router::new())
}

pub(crate) async fn server() -> Server {
    server_at(URL).await
}

/// Starts a server without users, whose public URL is `url`.
pub(crate) async fn server_at(url: &str) -> Server {
    let config = AuthorizerConfig::new(url, DOMAIN).for_aegis();
    let authorizer = Authorizer::from_snapshot(config, Snapshot::empty(), Duration::ZERO);
    let store = MemoryStore::new(authorizer.clone());
    let secrets = secrets();
    let settings = Settings {
        public_url: url.to_owned(),
        ..settings()
    };
    let aegis = Aegis::open(store.clone().into_store(), authorizer, settings, &secrets)
        .await
        .unwrap();
    let router = router(&aegis);
    Server {
        aegis,
        router,
        store,
        ca_key: secrets.ca_key.unwrap(),
        ca_cert: secrets.ca_cert,
    }
}

impl Server {
    /// Starts another replica on the same store, with its own `public_url`.
    pub(crate) async fn replica(&self, url: &str) -> Self {
        let secrets = Secrets {
            ca_cert: self.ca_cert.clone(),
            ..secrets()
        };
        let settings = Settings {
            public_url: url.to_owned(),
            ..settings()
        };
        let authorizer = self.aegis.authorizer().clone();
        let aegis = Aegis::open(memory_store(self), authorizer, settings, &secrets)
            .await
            .unwrap();
        Self {
            router: router(&aegis),
            aegis,
            ..self.clone()
        }
    }

    /// Returns a handle to the same server that sets the `Host` header of every request to `host`.
    pub(crate) fn with_host(&self, host: &'static str) -> Self {
        let set_host = move |mut request: Request<Body>| async move {
            request.headers_mut().insert("host", host.parse().unwrap());
            request
        };
        Self {
            router: self.router.clone().layer(axum::middleware::map_request(set_host)),
            ..self.clone()
        }
    }
}

/// Starts a server and creates the first administrator, `root`. Returns the server and root's access token.
pub(crate) async fn bootstrapped() -> (Server, String) {
    let server = server().await;
    let token = server.create_first_administrator().await;
    (server, token)
}

/// The credentials that a test request carries.
#[derive(Clone, Debug)]
pub(crate) enum RequestAuth {
    Anonymous,
    Token(String),
    /// A client certificate with this identity path.
    Certificate(&'static str),
}

impl Server {
    /// Bootstraps the administrator `root` and returns its access token.
    pub(crate) async fn create_first_administrator(&self) -> String {
        let body = json!({"token": TOKEN, "username": "root", "password": PASSWORD});
        let response = self.post("/v1/bootstrap", None, &body).await;
        assert_eq!(response.status, StatusCode::CREATED, "{}", response.text);
        self.sign_in("root").await
    }

    /// Sends a request to the router. An empty `content_type` leaves out that header.
    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        auth: &RequestAuth,
        content_type: &str,
        body: String,
    ) -> TestResponse {
        let mut request = Request::builder().method(method).uri(path);
        if !content_type.is_empty() {
            request = request.header("content-type", content_type);
        }
        if let RequestAuth::Token(token) = auth {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let mut request = request.body(Body::from(body)).unwrap();
        if let RequestAuth::Certificate(path) = auth {
            let peer = PeerIdentity {
                trust_domain: DOMAIN.to_owned(),
                path: (*path).to_owned(),
            };
            request.extensions_mut().insert(peer);
        }
        let response = self.router.clone().oneshot(request).await.unwrap();
        let status = response.status();
        let headers = response.headers().clone();
        let bytes = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        TestResponse {
            status,
            headers,
            text: String::from_utf8(bytes.to_vec()).unwrap(),
        }
    }

    pub(crate) async fn send_json(
        &self,
        method: &str,
        path: &str,
        auth: &RequestAuth,
        body: String,
    ) -> TestResponse {
        self.send(method, path, auth, "application/json", body).await
    }

    pub(crate) async fn send_without_body(
        &self,
        method: &str,
        path: &str,
        auth: &RequestAuth,
    ) -> TestResponse {
        self.send(method, path, auth, "", String::new()).await
    }

    pub(crate) async fn post(&self, path: &str, token: Option<&str>, body: &Value) -> TestResponse {
        let auth = token.map_or(RequestAuth::Anonymous, |token| {
            RequestAuth::Token(token.to_owned())
        });
        self.send_json("POST", path, &auth, body.to_string()).await
    }

    pub(crate) async fn post_form(&self, path: &str, body: &str) -> TestResponse {
        self.send(
            "POST",
            path,
            &RequestAuth::Anonymous,
            "application/x-www-form-urlencoded",
            body.to_owned(),
        )
        .await
    }

    pub(crate) async fn get(&self, path: &str, token: &str) -> TestResponse {
        self.send_without_body("GET", path, &RequestAuth::Token(token.to_owned()))
            .await
    }

    /// Signs in with `PASSWORD` and returns the token response.
    pub(crate) async fn session_tokens(&self, username: &str) -> TestResponse {
        let response = self
            .post(
                "/v1/sessions",
                None,
                &json!({"username": username, "password": PASSWORD}),
            )
            .await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text);
        response
    }

    /// Signs in and returns an access token that is valid for every request, including those that create
    /// credentials.
    pub(crate) async fn sign_in(&self, username: &str) -> String {
        let refresh_token = self.session_tokens(username).await.str("/refresh_token");
        let response = self.token_for_credentials(&refresh_token).await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text);
        response.str("/access_token")
    }

    /// Redeems a refresh token for an access token with the audience that creating credentials requires.
    pub(crate) async fn token_for_credentials(&self, refresh_token: &str) -> TestResponse {
        let form =
            format!("grant_type=refresh_token&refresh_token={refresh_token}&audience={CREDENTIALS_AUDIENCE}");
        self.post_form("/oauth2/token", &form).await
    }

    /// Creates a user with `PASSWORD` and returns its access token.
    pub(crate) async fn create_user(&self, root: &str, name: &str) -> String {
        let response = self
            .post(
                "/v1/users",
                Some(root),
                &json!({"name": name, "password": PASSWORD}),
            )
            .await;
        assert_eq!(response.status, StatusCode::CREATED, "{}", response.text);
        self.sign_in(name).await
    }

    /// Creates a role binding and returns its ID.
    pub(crate) async fn bind(&self, root: &str, subject: &str, role: &str, scope: &str) -> String {
        let body = json!({"subject": subject, "role": role, "on": scope});
        let response = self.post("/v1/bindings", Some(root), &body).await;
        assert_eq!(response.status, StatusCode::CREATED, "{}", response.text);
        response.str("/id")
    }

    pub(crate) async fn create_project(&self, root: &str, name: &str) {
        let response = self
            .post("/v1/projects", Some(root), &json!({"name": name}))
            .await;
        assert_eq!(response.status, StatusCode::CREATED, "{}", response.text);
    }
}

pub(crate) fn memory_store(server: &Server) -> Store {
    server.store.clone().into_store()
}

/// Asserts that every field of `settings` is in the OpenAPI schema `schema` of an earlier release, whose
/// clients reject unknown fields. That release is named after its commit, 2da93797.
pub(crate) fn assert_readable_by_released_clients(schema: &str, settings: &Value) {
    let document = include_str!("../../../../base/api-baseline/baseline/2da93797/openapi/aegis.json");
    let document: Value = serde_json::from_str(document).unwrap();
    let known_fields = &document["components"]["schemas"][schema]["properties"];
    for field in settings.as_object().unwrap().keys() {
        assert!(
            !known_fields[field].is_null(),
            "`{schema}` has the unused field `{field}`"
        );
    }
}

/// Runs a Chainfire member. Tests that need a cluster start this test binary again to run only this function.
#[test]
#[ignore = "entry point of a child process"]
fn child() {
    test_cluster::child::run_chainfire();
}
