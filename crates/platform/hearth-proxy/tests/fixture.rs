//! The test fixture: a CA, mock services and a proxy.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;

use axum::routing::get;
use axum::{Json, Router};
use hearth_proxy::Config;
use hearth_service::config::TlsConfig;
use hearth_service::http_client;
use hearth_service::pki::{Authority, LEAF_LIFETIME, LeafRequest};
use hearth_service::server::{Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::{ClientAuth, Identity, anonymous_client_config};
use serde_json::{Value, json};

pub(crate) struct Fixture {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) tasks: Tasks,
    pub(crate) address: SocketAddr,
    authority: Authority,
}

pub(crate) fn free_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, test_env::reserve_port().unwrap()).into()
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let authority = Authority::create("hearth.test", SystemTime::now()).unwrap();
        std::fs::write(directory.path().join("ca.crt"), authority.cert_pem()).unwrap();
        Self {
            directory,
            tasks: Tasks::new(),
            address: free_address(),
            authority,
        }
    }

    fn certificate(&self, name: &str) -> TlsConfig {
        let request = LeafRequest {
            trust_domain: "hearth.test".to_owned(),
            path: format!("service/{name}"),
            dns: vec!["localhost".to_owned()],
            ips: vec![Ipv4Addr::LOCALHOST.into()],
            lifetime: LEAF_LIFETIME,
        };
        let issued = self.authority.issue(&request, SystemTime::now()).unwrap();
        let files = TlsConfig {
            ca: self.directory.path().join("ca.crt"),
            cert: self.directory.path().join(format!("{name}.crt")),
            key: self.directory.path().join(format!("{name}.key")),
        };
        std::fs::write(&files.cert, issued.cert_pem).unwrap();
        std::fs::write(&files.key, issued.key_pem).unwrap();
        files
    }

    /// Serves `router` as the service `name`, with an OpenAPI document that lists `paths`.
    pub(crate) async fn start_service(
        &self,
        name: &str,
        address: SocketAddr,
        paths: &[&str],
        router: Router,
    ) {
        let paths: Value = paths.iter().map(|path| (*path, json!({"get": {}}))).collect();
        let router = router
            .route("/openapi.json", get(Json(json!({ "paths": paths }))))
            .route("/readyz", get("ok"))
            .route("/metrics", get("private"));
        let options = ServeOptions::tls(
            Identity::load(&self.certificate(name)).unwrap(),
            ClientAuth::Optional,
        );
        let server = serve(
            Listener::bind(address).await.unwrap(),
            router,
            options,
            self.tasks.clone(),
        );
        self.tasks
            .spawn("service", Kind::Critical, async { Ok(server.await?) });
    }

    /// Returns a proxy configuration with a certificate for `identity`. `api` holds additional keys of the
    /// `[api]` table.
    pub(crate) fn config(&self, identity: &str, backends: &[(&str, SocketAddr)], mut api: Value) -> Config {
        api["listen"] = json!(self.address);
        api["backends"] = backends
            .iter()
            .map(|(name, address)| json!({"name": name, "address": address}))
            .collect();
        let service = json!({"name": "api", "data_dir": self.directory.path()});
        serde_json::from_value(json!({"service": service, "tls": self.certificate(identity), "api": api}))
            .unwrap()
    }

    pub(crate) async fn start_proxy(&self, backends: &[(&str, SocketAddr)], api: Value) {
        let config = self.config("api", backends, api);
        hearth_proxy::run(config, self.tasks.clone()).await.unwrap();
    }

    pub(crate) fn tls(&self, ca: &str) -> Arc<rustls::ClientConfig> {
        Arc::new(anonymous_client_config(&self.directory.path().join(ca)).unwrap())
    }

    /// Returns a client that trusts the CA file `ca` and resolves `cloud.example.com` to the proxy.
    pub(crate) fn client(&self, ca: &str) -> reqwest::Client {
        http_client::internet()
            .tls_backend_preconfigured(rustls::ClientConfig::clone(&self.tls(ca)))
            .resolve("cloud.example.com", self.address)
            .no_proxy()
            .build()
            .unwrap()
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("https://{}{path}", self.address)
    }

    pub(crate) async fn get_status(&self, path: &str) -> u16 {
        let (status, _) = self.get(path).await;
        status
    }

    pub(crate) async fn get_body(&self, path: &str) -> String {
        let (_, body) = self.get(path).await;
        body
    }

    pub(crate) async fn get(&self, path: &str) -> (u16, String) {
        let response = self.client("ca.crt").get(self.url(path)).send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    }
}
