//! Starts FlareDB's processes: one Chainfire member, a placement driver, and the stores.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use chainfire_client::{Client, ClientConfig};
use flaredb_client::{Mode, Raw};
use hearth_service::{config::TlsConfig, pki::Authority, tls::Identity};
use iam_client::feature_level::{self, FeatureLevelRecord};
use tempfile::TempDir;

use crate::bench::cluster::{Cluster, free_ports, write_certificate};
use crate::bench::programs::Programs;

/// Number of clients, each with its own connections. It equals the number of connections in the etcd
/// benchmark.
const CONNECTIONS: usize = 10;
/// Maximum time for the database to start serving.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running FlareDB cluster. Dropping it kills the processes and deletes their data.
#[derive(Debug)]
pub(super) struct FlareDbCluster {
    /// Chainfire, the placement driver and the stores, in this order.
    children: Vec<Child>,
    /// The address of the placement driver.
    pd_address: String,
    v1_raw_port: u16,
    v1_txn_port: u16,
    dir: TempDir,
}

impl Drop for FlareDbCluster {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl FlareDbCluster {
    pub(super) fn start(store_count: usize, programs: &Programs) -> Result<FlareDbCluster> {
        let dir = tempfile::Builder::new()
            .prefix("bench-")
            .tempdir_in(&programs.dir)?;
        let authority = Authority::create("hearth.internal", std::time::SystemTime::now())?;
        let ports = free_ports(5 + store_count)?;
        let [
            chainfire_port,
            chainfire_peer_port,
            pd_port,
            v1_raw_port,
            v1_txn_port,
            store_ports @ ..,
        ] = ports.as_slice()
        else {
            anyhow::bail!("no ports");
        };
        let chainfire_address = format!("127.0.0.1:{chainfire_port}");
        let peer_address = format!("127.0.0.1:{chainfire_peer_port}");
        let pd_address = format!("127.0.0.1:{pd_port}");
        let mut cluster = FlareDbCluster {
            children: Vec::new(),
            pd_address: pd_address.clone(),
            v1_raw_port: *v1_raw_port,
            v1_txn_port: *v1_txn_port,
            dir,
        };

        let chainfire_config = format!(
            "[chainfire]\nmember = \"m\"\ncluster = \"bench\"\n\
             listen_client = \"{chainfire_address}\"\nlisten_peer = \"{peer_address}\"\n\
             [[chainfire.members]]\nname = \"m\"\n\
             client = \"{chainfire_address}\"\npeer = \"{peer_address}\"\n"
        );
        cluster.spawn_process("chainfire", "chainfire", &authority, &chainfire_config, programs)?;
        cluster.finalize(&chainfire_address, &authority)?;

        let pd_config = format!(
            "[chainfire_client]\nendpoints = [\"{chainfire_address}\"]\n\
             [flaredb_pd]\nname = \"pd\"\nlisten = \"{pd_address}\"\n\
             v1_raw_port = {v1_raw_port}\nv1_txn_port = {v1_txn_port}\n\
             plaintext_loopback = true\nreplicas = {store_count}\n"
        );
        cluster.spawn_process("flaredb-pd", "flaredb-pd", &authority, &pd_config, programs)?;

        for (number, port) in store_ports.iter().enumerate() {
            let name = format!("s{number}");
            let store_config = format!(
                "[flaredb]\nstore = \"{name}\"\nlisten = \"127.0.0.1:{port}\"\npd = [\"{pd_address}\"]\n\
                 plaintext_loopback = true\n"
            );
            cluster.spawn_process(&name, "flaredb-server", &authority, &store_config, programs)?;
        }
        Ok(cluster)
    }

    /// Stores the newest feature level, as Aegis does in a new cluster. Without it, the stores behave as during
    /// an upgrade.
    fn finalize(&self, chainfire_address: &str, authority: &Authority) -> Result<()> {
        let dir = self.dir.path();
        write_certificate(dir, authority, "operator", "operator/root")?;
        let identity = Identity::load(&TlsConfig {
            ca: dir.join("ca"),
            cert: dir.join("operator.crt"),
            key: dir.join("operator.key"),
        })?;
        let record = serde_json::to_vec(&FeatureLevelRecord::NEWEST)?;
        let store_level = async {
            let client = Client::connect(&ClientConfig::new([chainfire_address.to_owned()]), Some(identity))?;
            let deadline = Instant::now() + START_TIMEOUT;
            loop {
                match client.put(feature_level::KEY, record.clone()).await {
                    Ok(_) => return Ok(()),
                    Err(error) if Instant::now() >= deadline => {
                        return Err(error).context("cannot store the feature level");
                    }
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            }
        };
        // The caller may be inside a runtime, where another one cannot run.
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| tokio::runtime::Runtime::new()?.block_on(store_level));
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Starts `hearthd ROLE`. `name` names the process and its files, and `role_config` holds the role's own
    /// tables of the configuration.
    fn spawn_process(
        &mut self,
        name: &str,
        role: &str,
        authority: &Authority,
        role_config: &str,
        programs: &Programs,
    ) -> Result<()> {
        let dir = self.dir.path();
        // A service's certificate carries the name of its role, except for a store's.
        let identity = if role == "flaredb-server" { "flaredb" } else { role };
        let tls = write_certificate(dir, authority, name, &format!("service/{identity}"))?;
        let config_text = format!(
            "[service]\nname = \"{name}\"\ndata_dir = \"{}/{name}\"\nlog_level = \"warn\"\n{tls}{role_config}",
            dir.display()
        );
        let config_file = dir.join(format!("{name}.toml"));
        std::fs::write(&config_file, config_text)?;
        let log = std::fs::File::create(dir.join(format!("{name}.log")))?;
        let child = Command::new(&programs.hearthd)
            .arg(role)
            .arg("--config")
            .arg(config_file)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn();
        self.children
            .push(child.with_context(|| format!("cannot start {name}"))?);
        Ok(())
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.children.iter().map(Child::id).collect()
    }

    pub(super) fn driver_and_store_pids(&self) -> Vec<u32> {
        self.pids().split_off(1)
    }

    pub(super) fn store_pids(&self) -> Vec<u32> {
        self.pids().split_off(2)
    }

    /// Returns the placement driver's address for clients of API V1.
    pub(super) fn v1_address(&self, mode: Mode) -> String {
        let port = match mode {
            Mode::Raw => self.v1_raw_port,
            Mode::Txn => self.v1_txn_port,
        };
        format!("127.0.0.1:{port}")
    }

    /// Waits until the `DEFAULT` keyspace is served, and returns clients for it.
    pub(super) async fn open(&self) -> Result<Vec<Raw>> {
        let deadline = Instant::now() + START_TIMEOUT;
        let mut clients = Vec::new();
        while clients.len() < CONNECTIONS {
            match self.connect().await {
                Ok(raw) => clients.push(raw),
                Err(error) if Instant::now() >= deadline => return Err(error).context("not serving"),
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        Ok(clients)
    }

    async fn connect(&self) -> Result<Raw> {
        // The connections are plaintext, so the client has no TLS identity.
        let raw = Raw::open(std::slice::from_ref(&self.pd_address), None, "DEFAULT").await?;
        // Opening only asks the placement driver, so a read checks that the stores serve too.
        raw.get(b"is it up?").await?;
        Ok(raw)
    }
}

/// The server processes of a database, which are stopped on drop.
pub(super) enum Servers {
    Etcd(Cluster),
    FlareDb(FlareDbCluster),
}

impl Servers {
    pub(super) fn pids(&self) -> Vec<u32> {
        match self {
            Servers::Etcd(cluster) => cluster.pids(),
            Servers::FlareDb(cluster) => cluster.pids(),
        }
    }
}
