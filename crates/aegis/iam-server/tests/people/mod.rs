//! User management and user sources: names, password links, required MFA, the account page, CSV import, LDAP
//! and SCIM.

mod account;
mod client_scopes;
mod default_groups;
mod import;
mod imported_email;
mod ldap;
mod lifetimes;
mod links;
mod mfa;
mod realm;
mod realm_tokens;
mod registration;
mod samba;
mod scim;
mod users;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use hearth_service::pki::{Authority, LeafRequest};
use iam_server::store::Commit;
use serde_json::{Value, json};

use crate::common::browser::{Browser, field};
use crate::common::{DOMAIN, RequestAuth, Server, TestResponse, memory_store};

const NEW_PASSWORD: &str = "canary staple of the week";
const SSH_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGCSLepQd+6TnlADzy7nZI9VNQmvkSViPRrMFuj5UiRP ada@laptop";

/// An API client for tests: the server and the caller's token.
#[derive(Clone, Copy)]
struct Api<'a> {
    server: &'a Server,
    token: &'a str,
}

impl<'a> Api<'a> {
    const fn new(server: &'a Server, token: &'a str) -> Self {
        Self { server, token }
    }

    /// Sends `request`, such as `GET /v1/users`, and checks the status. `Value::Null` sends no body.
    async fn expect(self, status: u16, request: &str, body: Value) -> TestResponse {
        let (method, path) = request.split_once(' ').unwrap();
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let response = self
            .server
            .send_json(method, path, &RequestAuth::Token(self.token.to_owned()), body)
            .await;
        assert_eq!(response.status, status, "{request}: {}", response.text);
        response
    }

    async fn get(self, path: &str) -> Value {
        self.expect(200, &format!("GET {path}"), Value::Null).await.json()
    }

    async fn change_settings(self, settings: Value) -> Value {
        self.expect(200, "PATCH /v1/sign-in-settings", settings)
            .await
            .json()
    }

    /// Creates the user `desk`, who may only administer users, groups and providers, and returns its token.
    async fn create_help_desk_user(self) -> String {
        let token = self.server.create_user(self.token, "desk").await;
        let actions = [
            "iam.user.create",
            "iam.user.list",
            "iam.user.get",
            "iam.user.update",
            "iam.group.create",
            "iam.group.list",
            "iam.group.update",
            "iam.provider.set",
        ];
        self.expect(
            201,
            "POST /v1/roles",
            json!({"name": "help-desk", "actions": actions}),
        )
        .await;
        self.server
            .bind(self.token, "user/desk", "help-desk", "root")
            .await;
        token
    }
}

async fn sign_in(server: &Server, username: &str, password: &str) -> TestResponse {
    server
        .post(
            "/v1/sessions",
            None,
            &json!({"username": username, "password": password}),
        )
        .await
}

/// Submits the sign-in form as `name` in a new browser. Returns the browser and the response.
async fn open_browser(server: &Server, name: &str) -> (Browser, TestResponse) {
    let mut browser = Browser::default();
    let page = browser.get(server, "/account").await;
    let response = browser.sign_in(server, &page, name).await;
    (browser, response)
}

/// Sets the cluster's feature level. Level 1 is that of an upgrade that is not finalized.
async fn set_feature_level(server: &Server, level: u32) {
    let commit = Commit::default().put(iam_client::feature_level::KEY, &json!({"v": 1, "level": level}));
    memory_store(server).commit(commit).await.unwrap();
}

/// Submits a form on the account page, adding its CSRF token.
async fn submit_account_form(
    server: &Server,
    browser: &mut Browser,
    fields: &[(&str, &str)],
) -> TestResponse {
    let page = browser.get(server, "/account").await;
    let token = field(&page.text, "token").unwrap();
    let mut all_fields = vec![("token", token.as_str())];
    all_fields.extend_from_slice(fields);
    browser.submit(server, "/account", &all_fields).await
}

/// Writes a `localhost` certificate issued by the server's CA, and its key. Returns both paths.
fn localhost_certificate(server: &Server, dir: &Path) -> (PathBuf, PathBuf) {
    let request = LeafRequest {
        trust_domain: DOMAIN.to_owned(),
        path: "service/other".to_owned(),
        dns: vec!["localhost".to_owned()],
        ips: vec![std::net::Ipv4Addr::LOCALHOST.into()],
        lifetime: Duration::from_secs(3600),
    };
    let issued = Authority::load(&server.ca_cert, &server.ca_key)
        .unwrap()
        .issue(&request, SystemTime::now())
        .unwrap();
    let cert_path = dir.join("server.crt");
    let key_path = dir.join("server.key");
    std::fs::write(&cert_path, issued.cert_pem).unwrap();
    std::fs::write(&key_path, issued.key_pem).unwrap();
    (cert_path, key_path)
}
