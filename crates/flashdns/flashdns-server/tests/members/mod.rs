//! Three members of Chainfire, each a process that can be killed: this test program again, with a configuration.
#![allow(
    unreachable_pub,
    dead_code,
    reason = "a module of helpers, of which each test uses a part"
)]

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use chainfire_client::Client;
use hearth_service::tasks::Tasks;

use crate::common::{PATIENCE, Pki, free_port};

const CONFIG: &str = "FLASHDNS_TEST_MEMBER";
const COUNT: usize = 3;

/// Not a test: the body of a member's process.
#[test]
#[ignore = "entry point of a child process"]
fn process() {
    let Ok(path) = std::env::var(CONFIG) else { return };
    let config: chainfire_server::Config = hearth_service::config::load(path.as_ref()).unwrap();
    hearth_service::telemetry::init(&config.service);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let tasks = Tasks::new();
        chainfire_server::run(config, tasks.clone()).await.unwrap();
        tasks.run_until_signal(Duration::from_secs(5)).await.unwrap();
    });
}

pub struct Members {
    children: Vec<Child>,
    pub ports: Vec<u16>,
    folder: tempfile::TempDir,
    pub kills: usize,
}

impl Drop for Members {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Members {
    pub fn start(pki: &Pki) -> Self {
        let tls = pki.issue("service/chainfire");
        let folder = tempfile::tempdir().unwrap();
        let (ports, peers) = (
            [(); COUNT].map(|()| free_port()),
            [(); COUNT].map(|()| free_port()),
        );
        let list: String = (0..COUNT)
            .map(|n| {
                let (client, peer) = (ports[n], peers[n]);
                format!(
                    "[[chainfire.members]]\nname = \"m{n}\"\nclient = \"127.0.0.1:{client}\"\npeer = \"127.0.0.1:{peer}\"\n"
                )
            })
            .collect();
        for n in 0..COUNT {
            let data = folder.path().join(format!("m{n}"));
            let text = format!(
                "[service]\nname = \"m{n}\"\ndata_dir = {data:?}\nlog_level = \"warn\"\n\
                 [tls]\nca = {:?}\ncert = {:?}\nkey = {:?}\n\
                 [chainfire]\nmember = \"m{n}\"\ncluster = \"test\"\nlisten_client = \"127.0.0.1:{}\"\n\
                 listen_peer = \"127.0.0.1:{}\"\n{list}",
                tls.ca, tls.cert, tls.key, ports[n], peers[n]
            );
            std::fs::write(config(folder.path(), n), text).unwrap();
        }
        Self {
            children: (0..COUNT).map(|n| spawn(folder.path(), n)).collect(),
            ports: ports.to_vec(),
            folder,
            kills: 0,
        }
    }

    /// SIGKILL to the leader, which is started again at once.
    pub async fn kill_leader(&mut self, store: &Client) {
        let deadline = Instant::now() + PATIENCE;
        let leader = loop {
            let all = store.status().await;
            let leads = all
                .into_iter()
                .position(|(_, status)| status.is_ok_and(|status| status.leader == status.id));
            if let Some(leader) = leads {
                break leader;
            }
            assert!(Instant::now() < deadline, "the store has no leader");
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        self.children[leader].kill().unwrap();
        self.children[leader].wait().unwrap();
        self.children[leader] = spawn(self.folder.path(), leader);
        self.kills += 1;
    }
}

fn config(folder: &Path, n: usize) -> PathBuf {
    folder.join(format!("m{n}.toml"))
}

fn spawn(folder: &Path, n: usize) -> Child {
    let log = File::options()
        .create(true)
        .append(true)
        .open(folder.join(format!("m{n}.log")))
        .unwrap();
    Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "members::process", "--ignored", "--nocapture"])
        .env(CONFIG, config(folder, n))
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap()
}
