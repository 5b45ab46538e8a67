//! Real applications and libraries against Aegis, unmodified. Each is given the issuer, the client ID, the
//! secret and the CA, and keeps its own defaults for everything about OpenID Connect.

mod apache;
mod browser_app;
mod forward_auth;
mod gitea;
mod kubernetes;
mod nginx;
pub(crate) mod node;
mod oauth2_proxy;
pub(crate) mod process;
mod web;

use std::path::{Path, PathBuf};

use hearth_service::pki::Authority;
use hearth_service::tasks::Tasks;
use serde_json::{Value, json};

use self::web::HttpBrowser;
use crate::common::relying_party::create_user_with_profile;
use crate::common::{Server, tls};

const USER: &str = "Jane.Doe@example.org";
const EMAIL: &str = "jane@example.org";

/// An Aegis server on a loopback port, with the user [`USER`].
struct Provider {
    server: Server,
    issuer: String,
    /// The administrator's access token.
    root: String,
    /// The ID of [`USER`].
    sub: String,
    tasks: Tasks,
    dir: tempfile::TempDir,
}

impl Provider {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let (server, issuer) = tls::serve(dir.path(), "127.0.0.1", &tasks).await;
        let root = server.create_first_administrator().await;
        create_user_with_profile(&server, &root, USER, "Jane Doe", EMAIL).await;
        let sub = server.get(&format!("/v1/users/{USER}"), &root).await.str("/id");
        Self {
            server,
            issuer,
            root,
            sub,
            tasks,
            dir,
        }
    }

    fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn ca(&self) -> PathBuf {
        self.dir().join("ca.crt")
    }

    /// Creates a client and returns its secret, which is empty for a public client.
    async fn register(&self, client: Value) -> String {
        let created = self.server.post("/v1/clients", Some(&self.root), &client).await;
        assert_eq!(created.status, 201, "{}", created.text);
        created.json()["client_secret"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    /// Creates a confidential client with the default settings.
    async fn register_default(&self, name: &str, redirect_uri: &str) -> String {
        self.register(json!({"name": name, "redirect_uris": [redirect_uri]}))
            .await
    }

    /// Starts Hearth's API proxy in front of Aegis, with the certificate `api.crt`, and returns its port. The
    /// proxy believes the `X-Forwarded-For` header only from the addresses in `trusted_proxies`.
    async fn start_api_proxy(&self, trusted_proxies: &[&str]) -> u16 {
        let dir = self.dir();
        let api_port = test_env::reserve_port().unwrap();
        let authority = Authority::load(&self.server.ca_cert, &self.server.ca_key).unwrap();
        let backend = json!({"name": "aegis", "address": self.issuer.trim_start_matches("https://")});
        let config = json!({
            "service": {"name": "api", "data_dir": dir},
            "tls": tls::issue(dir, &authority, "api"),
            "api": {"listen": format!("127.0.0.1:{api_port}"), "trusted_proxies": trusted_proxies, "backends": [backend]},
        });
        hearth_proxy::run(serde_json::from_value(config).unwrap(), self.tasks.clone())
            .await
            .unwrap();
        api_port
    }

    fn new_browser(&self) -> HttpBrowser {
        HttpBrowser::new(&self.ca(), None)
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        self.tasks.stop("the test is over");
    }
}
