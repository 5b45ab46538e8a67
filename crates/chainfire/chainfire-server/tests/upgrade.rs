//! Rolling restarts and rolling upgrades under load.
//!
//! No call may fail during a rolling restart. The upgrade test starts from an earlier release's `hearthd`,
//! found in `HEARTH_BASELINE_PROGRAMS`. Such a member may abort calls in flight when it stops. As with etcd,
//! their outcome is then unknown, and the writer retries them.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    process::{Child, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::common::{Cluster, WAIT_TIMEOUT, eventually};
use chainfire_client::{Client, ClientConfig, Error};
use hearth_service::tasks::{Kind, Tasks};
use nix::sys::signal::Signal;

/// Environment variable that names a directory with one subdirectory of programs for each release.
const BASELINE_ENV_VAR: &str = "HEARTH_BASELINE_PROGRAMS";
/// The subdirectory of the release to upgrade from. Releases are named by their commit hash.
const PREVIOUS_RELEASE: &str = "42771329";

/// Counters and stop flag of the upgrade test's writer.
#[derive(Default)]
struct WriterState {
    /// Number of acknowledged writes. It is also the number in the next key.
    acknowledged: AtomicU64,
    /// Number of writes that were repeated because their outcome was unknown.
    unknown_outcomes: AtomicU64,
    stop: AtomicBool,
}

/// State shared by the clients that run during a rolling restart.
#[derive(Default)]
struct Workload {
    written: Mutex<BTreeSet<String>>,
    reads: AtomicU64,
    failures: Mutex<Vec<String>>,
    stop: AtomicBool,
}

impl Workload {
    fn should_continue(&self) -> bool {
        !self.stop.load(Ordering::SeqCst) && self.failures.lock().unwrap().is_empty()
    }

    fn record_failure(&self, message: String) {
        self.failures.lock().unwrap().push(message);
    }

    /// Writes consecutively numbered keys, each exactly once.
    async fn write(&self, client: Client, name: String) {
        let mut n = 0;
        while self.should_continue() {
            let key = format!("r/{name}/{n:06}");
            match client.put(&key, "x").await {
                Ok(_) => {
                    self.written.lock().unwrap().insert(key);
                    n += 1;
                }
                Err(error) => self.record_failure(format!("{key}: {error}")),
            }
        }
    }

    /// Repeatedly reads the key `kept`, which exists only as long as the test's lease is renewed.
    async fn read(&self, client: Client) {
        while self.should_continue() {
            match client.get("kept").await {
                Ok(Some(_)) => {
                    self.reads.fetch_add(1, Ordering::SeqCst);
                }
                Ok(None) => self.record_failure("a key is gone".to_owned()),
                Err(error) => self.record_failure(format!("a read: {error}")),
            }
        }
    }
}

/// A child process that is killed when dropped.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Two `etcdctl` processes that run through the whole restart and must reconnect by themselves: a watch and a
/// lease keep-alive.
struct Etcdctl {
    watch_output: PathBuf,
    _watch: ChildGuard,
    keep_alive: ChildGuard,
}

impl Etcdctl {
    /// Returns `None` if etcdctl is not installed.
    fn start(cluster: &Cluster, dir: &std::path::Path, lease: i64) -> Option<Etcdctl> {
        if cluster.etcdctl(&["version"]).is_none() {
            println!("SKIPPED: etcdctl is not installed (apt install etcd-client)");
            return None;
        }
        let run = |args: &[&str], out: Stdio| {
            let endpoints = cluster.endpoints().join(",");
            let mut command = std::process::Command::new("etcdctl");
            command.env("ETCDCTL_API", "3").args(["--endpoints", &endpoints]);
            ChildGuard(command.args(args).stdout(out).spawn().unwrap())
        };
        let output_path = dir.join("seen");
        let out = std::fs::File::create(&output_path).unwrap();
        Some(Etcdctl {
            _watch: run(&["watch", "--prefix", "r/", "--rev=1"], out.into()),
            keep_alive: run(&["lease", "keep-alive", &format!("{lease:x}")], Stdio::null()),
            watch_output: output_path,
        })
    }

    fn watched_keys(&self) -> Vec<String> {
        let text = std::fs::read_to_string(&self.watch_output).unwrap();
        let keys = text.lines().filter(|line| line.starts_with("r/"));
        keys.map(str::to_owned).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_restart_one_by_one_and_no_call_fails() {
    let mut cluster = Cluster::start(3).await;
    let dir = tempfile::tempdir().unwrap();
    let root = cluster.client("operator/root").with_deadline(WAIT_TIMEOUT);
    let lease = root.lease_grant(60).await.unwrap();
    root.put_with_lease("kept", "x", lease.id()).await.unwrap();
    let mut etcdctl = Etcdctl::start(&cluster, dir.path(), lease.id());
    let tasks = Tasks::new();
    // Without etcdctl, the test renews the lease itself.
    if etcdctl.is_none() {
        lease.keep_alive_in(&tasks);
    }

    let workload = Arc::new(Workload::default());
    spawn_clients(&cluster, &tasks, &workload);
    let write_count = || workload.written.lock().unwrap().len();
    eventually("every client writes", async || write_count() > 50).await;

    let mut stops = 0;
    let mut leadership_transfers = 0;
    // Restart every member once. Then restart the current leader until a log shows that a leader was stopped.
    // That may take several tries, because leadership can change between looking it up and stopping it.
    while stops < 3 || leadership_transfers == 0 {
        let n = if stops < 3 { stops } else { cluster.leader().await };
        cluster.members[n].signal(Signal::SIGTERM);
        cluster.members[n].wait_for_exit().await;
        cluster.members[n].start();
        cluster.ready().await;
        let before = write_count();
        // A failure stops the clients. End the wait then, so that the assertion below reports it.
        eventually("writes resume", async || {
            write_count() > before + 50 || !workload.should_continue()
        })
        .await;
        stops += 1;
        leadership_transfers = cluster
            .logs()
            .matches("transferred leadership before shutdown")
            .count();
        let failed = workload.failures.lock().unwrap().clone();
        assert!(failed.is_empty(), "{failed:#?}\n{}", cluster.logs());
    }
    workload.stop.store(true, Ordering::SeqCst);
    tasks.stop("the workload is finished");
    assert!(tasks.finished(WAIT_TIMEOUT).await);

    // Every acknowledged write must be stored, and must have reached the watch.
    let written = workload.written.lock().unwrap().clone();
    let stored = root.list("r/").await.unwrap();
    let stored: Vec<String> = stored.kvs.iter().map(|kv| kv.key_text().into_owned()).collect();
    assert_eq!(stored, written.iter().cloned().collect::<Vec<_>>());
    if let Some(etcdctl) = &mut etcdctl {
        eventually("etcdctl's watch sees every write", async || {
            etcdctl.watched_keys().len() >= written.len()
        })
        .await;
        let mut seen = etcdctl.watched_keys();
        seen.sort();
        assert_eq!(seen, stored, "the watch must see each key once");
        assert!(
            etcdctl.keep_alive.0.try_wait().unwrap().is_none(),
            "the keep-alive process has exited"
        );
    }
    assert!(root.get("kept").await.unwrap().is_some(), "the lease has expired");
    println!(
        "{stops} stops, {leadership_transfers} of them a leader's; {} writes and {} reads, none failed",
        written.len(),
        workload.reads.load(Ordering::SeqCst)
    );
}

/// Starts four writers and two readers.
fn spawn_clients(cluster: &Cluster, tasks: &Tasks, workload: &Arc<Workload>) {
    for n in 0..6 {
        // Make the clients start with different members.
        let mut endpoints = cluster.endpoints();
        endpoints.rotate_left(n % 3);
        let client = Client::connect(&ClientConfig::new(endpoints), None)
            .unwrap()
            .with_deadline(WAIT_TIMEOUT);
        let workload = workload.clone();
        tasks.spawn("client", Kind::Background, async move {
            let is_writer = n < 4;
            if is_writer {
                workload.write(client, n.to_string()).await;
            } else {
                workload.read(client).await;
            }
            Ok(())
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_upgrade_from_the_previous_release_and_roll_back_without_a_lost_write() {
    if test_env::requires_full("the upgrade from the baseline release") {
        return;
    }
    let Some(baseline_dir) = std::env::var_os(BASELINE_ENV_VAR) else {
        return test_env::skip(format_args!(
            "{BASELINE_ENV_VAR} is not set; ./test --full sets it"
        ));
    };
    let old_program = PathBuf::from(baseline_dir).join(PREVIOUS_RELEASE).join("hearthd");

    // Start three members of the previous release, with a lease and a continuous writer.
    let cluster_dir = tempfile::tempdir().unwrap();
    let extra_config = "";
    let injected_bug = None;
    let mut cluster = Cluster::start_release(
        cluster_dir,
        3,
        extra_config,
        injected_bug,
        Some(old_program.clone()),
    )
    .await;
    let root = cluster.client("operator/root");
    let lease = root.lease_grant(600).await.unwrap();
    root.put_with_lease("kept", "x", lease.id()).await.unwrap();

    let tasks = Tasks::new();
    let writer_state = Arc::new(WriterState::default());
    spawn_writer(&tasks, cluster.client("operator/root"), writer_state.clone());

    upgrade_each_member(&mut cluster, &writer_state).await;
    wait_for_raised_feature_level(&cluster).await;
    writer_state.stop.store(true, Ordering::SeqCst);
    tasks.stop("the upgrade is finished");
    assert!(tasks.finished(WAIT_TIMEOUT).await);
    let unknown = writer_state.unknown_outcomes.load(Ordering::SeqCst);
    assert!(
        unknown <= 6,
        "{unknown} writes were aborted; each stop may abort one, and an election another"
    );

    // The upgraded cluster has every write and the lease.
    let write_count = writer_state.acknowledged.load(Ordering::SeqCst);
    let stored = root.list("w/").await.unwrap();
    assert_eq!(
        stored.kvs.len() as u64,
        write_count,
        "an acknowledged write is gone"
    );
    let lease_status = root.lease_time_to_live(lease.id()).await.unwrap();
    assert!(
        lease_status.ttl > 0 && lease_status.granted_ttl == 600,
        "{lease_status:?}"
    );
    // A lease that was granted by the earlier release can be revoked, which deletes its key.
    root.lease_revoke(lease.id()).await.unwrap();
    assert!(root.get("kept").await.unwrap().is_none());
    check_state_hashes_agree(&cluster, &root).await;
    println!("{write_count} writes, none lost, {unknown} repeated");

    roll_back_each_member(&mut cluster, &old_program, write_count).await;
}

/// Starts a task that writes numbered keys under `w/`, and repeats each write whose outcome is unknown.
fn spawn_writer(tasks: &Tasks, writer: Client, writer_state: Arc<WriterState>) {
    tasks.spawn("writer", Kind::Background, async move {
        while !writer_state.stop.load(Ordering::SeqCst) {
            let n = writer_state.acknowledged.load(Ordering::SeqCst);
            match writer.put(format!("w/{n:06}"), "x").await {
                Ok(_) => {
                    writer_state.acknowledged.fetch_add(1, Ordering::SeqCst);
                }
                Err(Error::UnknownOutcome { detail }) => {
                    println!("w/{n:06} is repeated: {detail}");
                    writer_state.unknown_outcomes.fetch_add(1, Ordering::SeqCst);
                }
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    });
}

/// Upgrades the followers first and the leader last.
async fn upgrade_each_member(cluster: &mut Cluster, writer_state: &WriterState) {
    let leader = cluster.leader().await;
    let order: Vec<usize> = (0..3).filter(|n| *n != leader).chain([leader]).collect();
    for (done, n) in order.into_iter().enumerate() {
        cluster.members[n].signal(Signal::SIGTERM);
        cluster.members[n].wait_for_exit().await;
        // `release` is the path of another release's program. Without it, the member runs this build.
        cluster.members[n].release = None;
        cluster.members[n].start();
        cluster.ready().await;
        let before = writer_state.acknowledged.load(Ordering::SeqCst);
        eventually("writes resume", async || {
            writer_state.acknowledged.load(Ordering::SeqCst) > before + 50
        })
        .await;
        println!("{} of 3 members updated, {before} writes", done + 1);
    }
}

/// The cluster's *feature level* selects the features that all members support. It is raised once every
/// member has been upgraded.
async fn wait_for_raised_feature_level(cluster: &Cluster) {
    eventually("the level is raised", async || {
        // The previous release may support the same level as this build. In that case, it has already raised
        // the level, and has logged that in its own wording, which is the second message.
        let logs = cluster.logs();
        logs.contains("raised the cluster's feature level")
            || logs.contains("all members understand this: the cluster's level is raised")
    })
    .await;
}

async fn check_state_hashes_agree(cluster: &Cluster, root: &Client) {
    let revision = root.put("last", "x").await.unwrap().revision;
    let mut hashes = Vec::new();
    for n in 0..3 {
        let client = cluster.client_of(n, "operator/root");
        hashes.push(client.state_hash(revision).await.unwrap().hash);
    }
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "{hashes:?}");
}

/// Moves each member back to the previous release. The member is first defragmented and killed, so the old
/// program must read tables that this build has rewritten, and recover from a crash of this build.
async fn roll_back_each_member(cluster: &mut Cluster, old_program: &std::path::Path, write_count: u64) {
    for n in 0..3 {
        let member = cluster.client_of(n, "operator/root").with_deadline(WAIT_TIMEOUT);
        member.defragment().await.unwrap();
        member.put(format!("back/{n}"), "x").await.unwrap();
        cluster.members[n].kill();
        cluster.members[n].release = Some(old_program.to_owned());
        cluster.members[n].start();
        cluster.ready().await;
        assert_eq!(member.list("w/").await.unwrap().kvs.len() as u64, write_count);
        assert_eq!(member.list("back/").await.unwrap().kvs.len(), n + 1);
    }
}
