//! Starts etcd and Chainfire clusters on the same disk, and connects clients to them.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use chainfire_client::wire::etcdserverpb::{RangeRequest, kv_client::KvClient};
use hearth_service::pki::{Authority, LEAF_LIFETIME, LeafRequest};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use super::procfs::{Usage, usage};
use super::programs::Programs;

/// Number of client connections, spread over the members.
const CONNECTIONS: usize = 10;
/// Maximum time for a cluster to start serving.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The key that is read to see whether a member serves. It need not exist.
const PROBE_KEY: &str = "bench/00000000";
/// Maximum response size. It fits a range of 1000 pairs and a snapshot of many events.
pub(super) const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(super) fn free_ports(count: usize) -> Result<Vec<u16>> {
    (0..count).map(|_| Ok(test_env::reserve_port()?)).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Product {
    Etcd,
    Chainfire,
}

/// A running cluster. Dropping it kills the servers and deletes their data.
#[derive(Debug)]
pub(super) struct Cluster {
    children: Vec<Child>,
    client_ports: Vec<u16>,
    dir: TempDir,
}

/// Issues a certificate for one process, writes it to `dir`, and returns the `[tls]` configuration table that
/// refers to it.
pub(super) fn write_certificate(
    dir: &Path,
    authority: &Authority,
    process_name: &str,
    identity_path: &str,
) -> Result<String> {
    let request = LeafRequest {
        trust_domain: "hearth.internal".into(),
        path: identity_path.into(),
        dns: vec!["localhost".into()],
        ips: vec![Ipv4Addr::LOCALHOST.into()],
        lifetime: LEAF_LIFETIME,
    };
    let issued = authority.issue(&request, SystemTime::now())?;
    // Write the CA file only once, because a process that started earlier may be reading it.
    if !dir.join("ca").exists() {
        std::fs::write(dir.join("ca"), authority.cert_pem())?;
    }
    std::fs::write(dir.join(format!("{process_name}.crt")), issued.cert_pem)?;
    std::fs::write(dir.join(format!("{process_name}.key")), issued.key_pem)?;
    let dir = dir.display();
    Ok(format!(
        "[tls]\nca = \"{dir}/ca\"\ncert = \"{dir}/{process_name}.crt\"\nkey = \"{dir}/{process_name}.key\"\n"
    ))
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Cluster {
    pub(super) fn start(product: Product, members: usize, programs: &Programs) -> Result<Cluster> {
        let ports = free_ports(2 * members)?;
        let (client_ports, peer_ports) = ports.split_at(members);
        let dir = tempfile::Builder::new()
            .prefix("bench-")
            .tempdir_in(&programs.dir)?;
        let mut cluster = Cluster {
            children: Vec::new(),
            client_ports: client_ports.to_vec(),
            dir,
        };
        // All Chainfire members share the certificate `m`. etcd runs without TLS.
        let mut tls_config = String::new();
        if product == Product::Chainfire {
            let authority = Authority::create("hearth.internal", SystemTime::now())?;
            let cert_dir = cluster.dir.path();
            tls_config = write_certificate(cert_dir, &authority, "m", "service/chainfire")?;
            // The DNS benchmark needs certificates for FlashDNS and for the operator who writes its records.
            write_certificate(cert_dir, &authority, "flashdns", "service/flashdns")?;
            write_certificate(cert_dir, &authority, "operator", "operator/root")?;
        }
        for index in 0..members {
            let mut command = match product {
                Product::Etcd => cluster.etcd_command(index, peer_ports, &programs.etcd),
                Product::Chainfire => {
                    cluster.chainfire_command(index, peer_ports, &programs.hearthd, &tls_config)?
                }
            };
            let log = std::fs::File::create(cluster.dir.path().join(format!("{index}.log")))?;
            let child = command
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log)
                .spawn();
            cluster
                .children
                .push(child.with_context(|| format!("cannot start {product:?}"))?);
        }
        Ok(cluster)
    }

    fn etcd_command(&self, index: usize, peer_ports: &[u16], program: &Path) -> Command {
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let initial_cluster: Vec<String> = peer_ports
            .iter()
            .enumerate()
            .map(|(other, port)| format!("m{other}={}", url(*port)))
            .collect();
        let mut command = Command::new(program);
        command
            .args([
                "--log-level",
                "error",
                "--name",
                &format!("m{index}"),
                "--data-dir",
            ])
            .arg(self.dir.path().join(format!("m{index}")))
            .args([
                "--listen-client-urls",
                &url(self.client_ports[index]),
                "--advertise-client-urls",
                &url(self.client_ports[index]),
            ])
            .args([
                "--listen-peer-urls",
                &url(peer_ports[index]),
                "--initial-advertise-peer-urls",
                &url(peer_ports[index]),
            ])
            .args(["--initial-cluster", &initial_cluster.join(",")]);
        command
    }

    fn chainfire_command(
        &self,
        index: usize,
        peer_ports: &[u16],
        hearthd: &Path,
        tls_config: &str,
    ) -> Result<Command> {
        let dir = self.dir.path().display();
        let mut text = format!(
            "[service]\nname = \"m{index}\"\ndata_dir = \"{dir}/m{index}\"\nlog_level = \"warn\"\nshutdown_grace_s = 5\n\
             {tls_config}[chainfire]\nmember = \"m{index}\"\ncluster = \"bench\"\nlisten_client = \"127.0.0.1:{}\"\n\
             listen_peer = \"127.0.0.1:{}\"\nplaintext_loopback = true\n",
            self.client_ports[index], peer_ports[index]
        );
        for (other, (client, peer)) in self.client_ports.iter().zip(peer_ports).enumerate() {
            text += &format!(
                "[[chainfire.members]]\nname = \"m{other}\"\nclient = \"127.0.0.1:{client}\"\npeer = \"127.0.0.1:{peer}\"\n"
            );
        }
        let path = self.dir.path().join(format!("m{index}.toml"));
        std::fs::write(&path, text)?;
        let mut command = Command::new(hearthd);
        command.arg("chainfire").arg("--config").arg(path);
        Ok(command)
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.children.iter().map(Child::id).collect()
    }

    /// Returns the directory that holds the cluster's data and certificates.
    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the client address of the first member.
    pub(super) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client_ports[0])
    }

    /// Returns the client addresses of all members.
    pub(super) fn endpoints(&self) -> Vec<String> {
        self.client_ports
            .iter()
            .map(|port| format!("127.0.0.1:{port}"))
            .collect()
    }

    /// Returns the servers' resource usage so far.
    pub(super) fn usage(&self) -> Result<Usage> {
        usage(&self.pids())
    }

    /// Opens connections to the members round-robin, and waits until each connection serves a read.
    pub(super) async fn connect(&self) -> Result<Vec<Channel>> {
        let mut channels = Vec::new();
        for n in 0..CONNECTIONS.max(self.client_ports.len()) {
            let port = self.client_ports[n % self.client_ports.len()];
            let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?.tcp_nodelay(true);
            channels.push(endpoint.timeout(Duration::from_secs(20)).connect_lazy());
        }
        let deadline = Instant::now() + START_TIMEOUT;
        for channel in &channels {
            let mut kv = KvClient::new(channel.clone());
            let probe = RangeRequest {
                key: PROBE_KEY.into(),
                ..Default::default()
            };
            while let Err(status) = kv.range(probe.clone()).await {
                ensure!(
                    Instant::now() < deadline,
                    "not serving: {status}; logs in {}",
                    self.dir.path().display()
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(channels)
    }
}
