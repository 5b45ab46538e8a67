//! A single-member Chainfire cluster that runs inside the test process.

use std::path::Path;
use std::time::Duration;

use chainfire_client::Client;
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use test_env::wait;
use tokio::runtime::Runtime;

use crate::{DOMAIN, Member, Pki, child};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running Chainfire member, which is stopped on drop.
#[derive(Debug)]
pub struct Chainfire {
    /// The address on which the member listens for clients.
    pub address: String,
    /// The member's task group. Servers that a test spawns in it stop together with the member.
    pub tasks: Tasks,
    /// The cluster's CA.
    pub pki: Pki,
    /// The member runs on its own threads, so a test that blocks does not stall it.
    runtime: Option<Runtime>,
}

impl Chainfire {
    /// Starts the member and waits until it serves requests.
    pub async fn start() -> Self {
        let pki = Pki::new(DOMAIN);
        let member = Member::new(&pki, "m0");
        let config = toml::from_str(&member.config_text(&pki, [&member], "")).unwrap();
        let tasks = Tasks::new();
        let runtime = child::runtime();
        let startup = runtime.spawn(chainfire_server::run(config, tasks.clone()));
        let chainfire = Self {
            address: member.client,
            tasks,
            pki,
            runtime: Some(runtime),
        };
        startup.await.unwrap().expect("Chainfire starts");
        let client = chainfire.client("operator/root");
        wait::until_async("Chainfire serves", START_TIMEOUT, async || client.get("/").await).await;
        chainfire
    }

    /// Returns a temporary directory that lives as long as the member.
    pub fn directory(&self) -> &Path {
        self.pki.dir.path()
    }

    /// Returns the `service` and `tls` tables for a service's configuration file.
    pub fn config_header(&self, service: &str) -> String {
        let data_dir = self.directory().join(service);
        self.pki
            .config_header(service, &format!("service/{service}"), &data_dir)
    }

    /// Issues and loads a certificate for an identity path such as `service/kindling`.
    pub fn identity(&self, path: &str) -> Identity {
        self.pki.identity(path)
    }

    /// Connects to the member with a new certificate for the identity `path`.
    pub fn client(&self, path: &str) -> Client {
        self.pki.client([self.address.clone()], path)
    }
}

impl Drop for Chainfire {
    fn drop(&mut self) {
        self.tasks.stop("the test has ended");
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
