//! Tests the cost of an idle server: its memory use, and how often its threads wake up.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::common::{TestCluster, dig_until};
use flashdns_server::{Config, Server};
use hearth_service::tasks::Tasks;

/// Limit for the idle process's private memory.
const MAX_MEMORY_KIB: u64 = 30 * 1024;
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(10);
const CONFIG_ENV_VAR: &str = "FLASHDNS_IDLE_CONFIG";

/// Not a test: the entry point of the server process that the test below measures. That test runs this binary
/// again, with the configuration's path in the environment.
#[tokio::test]
#[ignore = "entry point of a child process"]
async fn child() {
    let Ok(path) = std::env::var(CONFIG_ENV_VAR) else {
        return;
    };
    let config: Config = hearth_service::config::load(path.as_ref()).unwrap();
    let server = Server::bind(&config).await.unwrap();
    // The test harness has printed the test's name without a line break, so start a new line.
    println!("\nlistening {}", server.dns_addresses()[0]);
    let tasks = Tasks::new();
    server.start(&tasks, None);
    tasks.stopping().await;
}

struct ServerProcess(Child);

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the number that follows `field` in the text of a `status` file of `/proc`.
fn status_number(status: &str, field: &str) -> u64 {
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

impl ServerProcess {
    fn memory_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap();
        status_number(&status, "RssAnon:")
    }

    /// Returns each thread's name and number of voluntary context switches. The key is the thread ID, because
    /// threads of the blocking pool start and exit during the test.
    fn context_switches(&self) -> BTreeMap<OsString, (String, u64)> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.0.id())).unwrap();
        let mut threads = BTreeMap::new();
        for task in tasks {
            let task = task.unwrap();
            let name = fs::read_to_string(task.path().join("comm")).unwrap();
            let status = fs::read_to_string(task.path().join("status")).unwrap();
            let switches = status_number(&status, "voluntary_ctxt_switches");
            threads.insert(task.file_name(), (name.trim().to_owned(), switches));
        }
        threads
    }
}

#[tokio::test]
async fn an_idle_server_is_small_and_sleeps() {
    let Some(cluster) = TestCluster::new() else { return };
    cluster.wait_until_ready().await;
    cluster.publish("web", &["10.77.0.5"]).await;

    // Run the server in a process of its own, so that only its threads are measured.
    let config = cluster.config(cluster.data.path().join("flashdns"));
    let file = cluster.data.path().join("flashdns.toml");
    fs::write(&file, toml::to_string(&config).unwrap()).unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args([
            "idle::child",
            "--exact",
            "--ignored",
            "--nocapture",
            "--test-threads",
            "1",
        ])
        .env(CONFIG_ENV_VAR, &file)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    let server = ServerProcess(child);
    let mut lines = output.lines().map(Result::unwrap);
    let line = lines.find(|line| line.starts_with("listening ")).unwrap();
    let dns = line.strip_prefix("listening ").unwrap().parse().unwrap();
    dig_until(dns, &["web.default.hearth.internal", "A"], |answer| {
        answer.answer.len() == 1
    })
    .await;

    // Let the start-up work finish before measuring.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let before = server.context_switches();
    tokio::time::sleep(MEASUREMENT_WINDOW).await;
    let after = server.context_switches();
    let memory = server.memory_kib();
    let mut wakeups = Vec::new();
    for (id, (name, final_count)) in &after {
        let initial_count = before.get(id).map_or(0, |(_, count)| *count);
        wakeups.push((name.clone(), final_count - initial_count));
    }

    println!("idle: {memory} KiB private; wake-ups in {MEASUREMENT_WINDOW:?}: {wakeups:?}");
    assert!(memory < MAX_MEMORY_KIB, "{memory} KiB");

    // The only periodic work is the watch of the access policy, which checks its freshness once a second. Its
    // timer, request and reply each cause a wake-up. The limit of eight per second leaves a margin.
    let total_wakeups: u64 = wakeups.iter().map(|(_, count)| count).sum();
    assert!(total_wakeups <= 8 * MEASUREMENT_WINDOW.as_secs(), "{wakeups:?}");
    for (name, count) in &wakeups {
        assert!(
            name != "dns-udp" || *count == 0,
            "a UDP thread woke without a query: {wakeups:?}"
        );
    }
}
