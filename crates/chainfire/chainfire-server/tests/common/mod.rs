//! Test fixture: a cluster of `test_cluster` members, with support for adding members, injecting disk faults
//! and bugs, and running etcdctl.
//!
//! Each member is a process that runs this test binary again, with [`child`] as its entry point.
#![allow(
    dead_code,
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests"
)]

pub mod disk;

mod identities;

use std::{
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use chainfire_client::{Client, ClientConfig};
use hearth_service::config::TlsConfig;
pub use test_cluster::Member;
use test_cluster::Pki;
use test_env::wait;

/// Default timeout for waits in these tests.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Environment variable that names the bug to inject into a member.
const MEMBER_BUG_ENV_VAR: &str = "CHAINFIRE_TEST_MEMBER_BUG";
/// The configuration line that lets clients on loopback connect without TLS.
const ALLOW_PLAINTEXT: &str = "plaintext_loopback = true";

pub struct Cluster {
    pub members: Vec<Member>,
    pki: Pki,
}

impl Cluster {
    /// Starts `count` members and waits until they serve.
    pub async fn start(count: usize) -> Cluster {
        Cluster::start_with(count, "").await
    }

    /// Like `start`, with extra lines for the `[chainfire]` table.
    pub async fn start_with(count: usize, extra_config: &str) -> Cluster {
        Cluster::start_in(tempfile::tempdir().unwrap(), count, extra_config, None).await
    }

    /// Like `start_with`, with the data in `dir` and an optional bug injected into the members.
    pub async fn start_in(
        dir: tempfile::TempDir,
        count: usize,
        extra_config: &str,
        bug: Option<&str>,
    ) -> Cluster {
        Cluster::start_release(dir, count, extra_config, bug, None).await
    }

    /// Like `start_in`, but runs the `hearthd` of another release if `release` is set.
    pub async fn start_release(
        dir: tempfile::TempDir,
        count: usize,
        extra_config: &str,
        bug: Option<&str>,
        release: Option<PathBuf>,
    ) -> Cluster {
        let mut cluster = Cluster {
            members: Vec::new(),
            pki: Pki::in_dir(dir, "hearth.internal"),
        };
        for _ in 0..count {
            cluster.add_spare();
        }
        for member in &cluster.members {
            member.configure(
                &cluster.pki,
                &cluster.members,
                &format!("{ALLOW_PLAINTEXT}\n{extra_config}"),
            );
        }
        for member in &mut cluster.members {
            if let Some(bug) = bug {
                member.environment.push((MEMBER_BUG_ENV_VAR, bug.to_owned()));
            }
            member.release.clone_from(&release);
            member.start();
        }
        cluster.ready().await;
        cluster
    }

    /// Allocates a directory and ports for a new member without starting it, and returns its index.
    pub fn add_spare(&mut self) -> usize {
        let n = self.members.len();
        let mut member = Member::new(&self.pki, &format!("m{n}"));
        if nix::unistd::geteuid().is_root() {
            // The member runs with a Unix group id of its own, for which its unique peer port serves. Tests
            // that partition the network select its packets by that id.
            member.group = member.peer_port().into();
        }
        self.members.push(member);
        n
    }

    /// Writes the configuration with which a member joins the running members.
    pub fn configure_joining(&self, joining: usize, extra_config: &str) {
        let joining = &self.members[joining];
        let settings = format!("{ALLOW_PLAINTEXT}\ninitial_cluster_state = \"existing\"\n{extra_config}");
        let listed = self
            .members
            .iter()
            .filter(|member| member.name == joining.name || member.is_started());
        joining.configure(&self.pki, listed, &settings);
    }

    /// Issues a client certificate that has a common name but no Hearth identity.
    pub fn issue_certificate(&self, common_name: &str) -> TlsConfig {
        self.pki.issue_named(common_name)
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client.clone()).collect()
    }

    /// A client with an identity (`operator/root`, `service/aegis`, ...).
    pub fn client(&self, identity: &str) -> Client {
        self.pki.client(self.endpoints(), identity)
    }

    /// A client with an identity that talks to one member only.
    pub fn client_of(&self, member: usize, identity: &str) -> Client {
        self.pki.client([self.members[member].client.clone()], identity)
    }

    /// A client without a certificate, like etcdctl.
    pub fn plain(&self) -> Client {
        Client::connect(&ClientConfig::new(self.endpoints()), None).unwrap()
    }

    /// Waits until every running member answers a linearizable read.
    pub async fn ready(&self) {
        for member in self.members.iter().filter(|member| member.is_started()) {
            let client = Client::connect(&ClientConfig::new([member.client.clone()]), None).unwrap();
            eventually(&format!("{} serves", member.name), async || {
                client.get("ready").await.is_ok()
            })
            .await;
        }
    }

    /// Returns the index of the leader.
    pub async fn leader(&self) -> usize {
        let leader = test_cluster::leader(&self.plain()).await;
        leader.unwrap_or_else(|timeout| panic!("{timeout}\n{}", self.logs()))
    }

    pub fn logs(&self) -> String {
        self.members
            .iter()
            .map(|member| format!("--- {}\n{}", member.name, member.log()))
            .collect()
    }

    /// Builds an etcdctl command that connects to all members over TLS.
    pub fn etcdctl_command(&self) -> Command {
        let endpoints: Vec<String> = self
            .members
            .iter()
            .map(|member| format!("https://{}", member.client))
            .collect();
        let mut command = Command::new("etcdctl");
        command
            .env("ETCDCTL_API", "3")
            .arg(format!("--endpoints={}", endpoints.join(",")));
        command
    }

    /// Runs etcdctl against all members over TLS.
    pub fn etcdctl_tls(&self, args: &[&str]) -> std::process::Output {
        self.etcdctl_command().args(args).output().unwrap()
    }

    /// Runs etcdctl against all members in plain text. Returns `None` if etcdctl is not installed.
    pub fn etcdctl(&self, args: &[&str]) -> Option<std::process::Output> {
        Command::new("etcdctl")
            .env("ETCDCTL_API", "3")
            .arg(format!("--endpoints={}", self.endpoints().join(",")))
            .args(args)
            .output()
            .ok()
    }
}

/// Runs one member, on a disk that can inject faults.
#[test]
#[ignore = "entry point of a child process"]
fn child() {
    test_cluster::child::run(WAIT_TIMEOUT, async |_, config_path, tasks| {
        if let Ok(bug) = std::env::var(MEMBER_BUG_ENV_VAR) {
            assert!(chainfire_core::planted::plant(&bug), "no such bug: {bug}");
        }
        let config: chainfire_server::Config = hearth_service::config::load(config_path)?;
        hearth_service::telemetry::init(&config.service);
        let fault_file = config_path.with_file_name(disk::FAULT_FILE_NAME);
        let disk = std::sync::Arc::new(disk::FaultyDisk { fault_file });
        Ok(chainfire_server::run_on(config, tasks, disk).await?)
    });
}

/// Runs a command with text on its standard input.
pub fn run_with_stdin(mut command: Command, input: &str) -> std::process::Output {
    use std::io::Write;
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

/// Returns `count` distinct free ports.
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| test_env::reserve_port().unwrap()).collect()
}

/// Throttles a background client, which would otherwise use a whole core. `./test --full` does not throttle.
pub async fn pace() {
    if test_env::Level::current() != test_env::Level::Full {
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
}

/// Waits until `check` holds.
pub async fn eventually(description: &str, check: impl AsyncFnMut() -> bool) {
    wait::until_async(description, WAIT_TIMEOUT, check).await;
}
