//! Starts FlareDB's processes: one Chainfire member, a placement driver, and the stores.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use flaredb_client::Raw;
use hearth_service::pki::Authority;
use tempfile::TempDir;

use super::ycsb::Database;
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
    children: Vec<Child>,
    pd: String,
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
    pub(super) fn start(count: usize, programs: &Programs) -> Result<FlareDbCluster> {
        let dir = tempfile::Builder::new()
            .prefix("bench-")
            .tempdir_in(&programs.dir)?;
        let authority = Authority::create("hearth.internal", std::time::SystemTime::now())?;
        let ports = free_ports(3 + count)?;
        let [client, peer, pd, stores @ ..] = ports.as_slice() else {
            anyhow::bail!("no ports");
        };
        let mut cluster = FlareDbCluster {
            children: Vec::new(),
            pd: format!("127.0.0.1:{pd}"),
            dir,
        };
        let member = format!("client = \"127.0.0.1:{client}\"\npeer = \"127.0.0.1:{peer}\"\n");
        let chainfire = format!(
            "[chainfire]\nmember = \"m\"\ncluster = \"bench\"\nlisten_client = \"127.0.0.1:{client}\"\n\
             listen_peer = \"127.0.0.1:{peer}\"\n[[chainfire.members]]\nname = \"m\"\n{member}"
        );
        cluster.spawn_process("chainfire", "chainfire", &authority, &chainfire, programs)?;
        let driver = format!(
            "[chainfire_client]\nendpoints = [\"127.0.0.1:{client}\"]\n[flaredb_pd]\nname = \"pd\"\n\
             listen = \"{}\"\nplaintext_loopback = true\nreplicas = {count}\n",
            cluster.pd
        );
        cluster.spawn_process("flaredb-pd", "flaredb-pd", &authority, &driver, programs)?;
        for (number, port) in stores.iter().enumerate() {
            let store = format!(
                "[flaredb]\nstore = \"s{number}\"\nlisten = \"127.0.0.1:{port}\"\npd = [\"{}\"]\n\
                 plaintext_loopback = true\n",
                cluster.pd
            );
            cluster.spawn_process(
                &format!("s{number}"),
                "flaredb-server",
                &authority,
                &store,
                programs,
            )?;
        }
        Ok(cluster)
    }

    fn spawn_process(
        &mut self,
        name: &str,
        role: &str,
        authority: &Authority,
        config_text: &str,
        programs: &Programs,
    ) -> Result<()> {
        let dir = self.dir.path();
        let identity = if role == "flaredb-server" { "flaredb" } else { role };
        let tls = write_certificate(dir, authority, name, &format!("service/{identity}"))?;
        let config_text = format!(
            "[service]\nname = \"{name}\"\ndata_dir = \"{}/{name}\"\nlog_level = \"warn\"\n{tls}{config_text}",
            dir.display()
        );
        let config = dir.join(format!("{name}.toml"));
        std::fs::write(&config, config_text)?;
        let log = std::fs::File::create(dir.join(format!("{name}.log")))?;
        let child = Command::new(&programs.hearthd)
            .arg(role)
            .arg("--config")
            .arg(config)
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

    /// Waits until the `DEFAULT` keyspace is served, and returns clients for it.
    pub(super) async fn open(&self) -> Result<Database> {
        let deadline = Instant::now() + START_TIMEOUT;
        let mut clients = Vec::new();
        while clients.len() < CONNECTIONS {
            let result = Raw::open(std::slice::from_ref(&self.pd), None, "DEFAULT").await;
            match result {
                Ok(raw) if raw.get(b"is it up?").await.is_ok() => clients.push(raw),
                result => {
                    ensure!(Instant::now() < deadline, "not serving: {:?}", result.err());
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
        Ok(Database::FlareDb(clients))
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
            Servers::FlareDb(stores) => stores.pids(),
        }
    }
}
