//! Backup, restore, and recovery from the loss of a majority. Every acknowledged write that the survivor
//! holds must be preserved, and a revision of the old cluster must never be mistaken for one of the new
//! cluster.
//!
//! A restore or recovery *bumps* the revision far ahead and compacts all history before it. It also gives the
//! cluster a new *incarnation*, a name suffix from which its new IDs are derived.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use crate::common;
use crate::common::{Cluster, WAIT_TIMEOUT, eventually};
use chainfire_client::{Client, Compare, Op, Txn, WatchUpdate};
use chainfire_server::{
    Config,
    offline::{
        self, BackupInfo, Condition, DEFAULT_BUMP, OfflineError, RecoverOptions, RestoreOptions, check_backup,
    },
};
use hearth_service::tasks::{Kind, Tasks};
use tokio::time::{sleep, timeout};

// The backup test's workload moves money between accounts. A consistent backup has the initial total.
const ACCOUNTS: usize = 8;
const INITIAL_BALANCE: i64 = 100;
/// Number of concurrent writers at the moment when the disks are lost.
const WRITERS: usize = 16;
/// An empty store is at revision 1.
const FIRST_WRITE_REVISION: i64 = 2;
const LEASE_TTL_S: i64 = 600;

// As in etcd, a backup file consists of whole sectors, followed by a SHA-256 digest.
const SECTOR_BYTES: usize = 512;
const DIGEST_BYTES: usize = 32;
/// Size limit of one message in the snapshot stream.
const MAX_CHUNK_BYTES: usize = 32 << 10;

fn account(n: usize) -> String {
    format!("bank/{n}")
}

fn config(cluster: &Cluster, n: usize) -> Config {
    hearth_service::config::load(&cluster.members[n].dir.join("conf.toml")).unwrap()
}

fn configs(cluster: &Cluster) -> Vec<Config> {
    (0..cluster.members.len()).map(|n| config(cluster, n)).collect()
}

fn data_dir(cluster: &Cluster, n: usize) -> PathBuf {
    cluster.members[n].dir.join("data")
}

fn kill_all(cluster: &mut Cluster) {
    cluster.members.iter_mut().for_each(common::Member::kill);
}

fn start_all(cluster: &mut Cluster) {
    cluster.members.iter_mut().for_each(common::Member::start);
}

fn recover_options(incarnation: &str) -> RecoverOptions {
    RecoverOptions {
        bump: DEFAULT_BUMP,
        survivor: None,
        force: false,
        incarnation: incarnation.to_owned(),
        stamp: "recovery".to_owned(),
    }
}

const RESTORE_OPTIONS: RestoreOptions = RestoreOptions {
    bump: DEFAULT_BUMP,
    token: None,
};

/// Runs an offline operation on the blocking pool, because it reads files and opens storage engines.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap()
}

/// Streams a snapshot into `file`, verifies the file and returns its summary.
async fn backup(client: &Client, file: &Path) -> BackupInfo {
    let mut chunks = client.snapshot().await.unwrap();
    let mut bytes = Vec::new();
    let mut previous_remaining = None;
    while let Some((chunk, remaining)) = chunks.next().await.unwrap() {
        assert!(chunk.len() <= MAX_CHUNK_BYTES);
        if let Some(previous_remaining) = previous_remaining {
            assert_eq!(
                previous_remaining,
                chunk.len() as u64 + remaining,
                "the remaining byte count is exact"
            );
        }
        previous_remaining = Some(remaining);
        bytes.extend_from_slice(&chunk);
    }
    assert_eq!(previous_remaining, Some(0));
    assert_eq!(
        bytes.len() % SECTOR_BYTES,
        DIGEST_BYTES,
        "etcd's clients require this length"
    );
    std::fs::write(file, bytes).unwrap();
    let file = file.to_owned();
    run_blocking(move || check_backup(&file).unwrap()).await
}

fn parse_balance(value: &[u8]) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

async fn open_accounts(client: &Client) {
    for n in 0..ACCOUNTS {
        client.put(account(n), INITIAL_BALANCE.to_string()).await.unwrap();
    }
}

/// Transfers money between accounts until `stop` is set. The total is the same at every revision.
async fn transfer(client: Client, seed: usize, stop: Arc<AtomicBool>) {
    let mut step = seed;
    while !stop.load(Ordering::Relaxed) {
        step += 1;
        let from = account(step % ACCOUNTS);
        let to = account((step * 3 + 1) % ACCOUNTS);
        if from == to {
            continue;
        }
        let (Ok(Some(source)), Ok(Some(destination))) = (client.get(&from).await, client.get(&to).await)
        else {
            continue;
        };
        let txn = Txn::new()
            .when([
                Compare::mod_revision(&from).equal(source.mod_revision),
                Compare::mod_revision(&to).equal(destination.mod_revision),
            ])
            .then([
                Op::put(&from, (parse_balance(&source.value) - 1).to_string()),
                Op::put(&to, (parse_balance(&destination.value) + 1).to_string()),
            ]);
        // The transaction changes both accounts or neither, so its result does not matter.
        let _ = client.txn(txn).await;
    }
}

async fn total_balance(client: &Client) -> i64 {
    let listing = client.list("bank/").await.unwrap();
    assert_eq!(listing.kvs.len(), ACCOUNTS);
    listing.kvs.iter().map(|kv| parse_balance(&kv.value)).sum()
}

/// Asserts that every member reports a compaction to a watcher that resumes after `revision` of the old
/// cluster.
async fn assert_compacted_for_old_watchers(cluster: &Cluster, revision: i64) {
    for n in 0..cluster.members.len() {
        let client = cluster.client_of(n, "operator/root");
        let mut watcher = client.watch("", revision + 1);
        let update = timeout(WAIT_TIMEOUT, watcher.next()).await.unwrap().unwrap();
        assert!(
            matches!(update, WatchUpdate::Compacted { .. }),
            "{revision}: {update:?}"
        );
    }
}

async fn wait_for_equal_state_hashes(cluster: &Cluster) {
    let mut clients = Vec::new();
    for n in 0..cluster.members.len() {
        clients.push(cluster.client_of(n, "operator/root"));
    }
    eventually("all members have the same state", async || {
        let mut state_hashes = Vec::new();
        for client in &clients {
            // Revision 0 means the latest.
            let Ok(hash) = client.state_hash(0).await else {
                return false;
            };
            state_hashes.push((hash.hash, hash.hash_revision, hash.compact_revision));
        }
        state_hashes.windows(2).all(|pair| pair.first() == pair.last())
    })
    .await;
}

/// Reads any key, because every response header contains the cluster's ID.
async fn cluster_id(cluster: &Cluster) -> u64 {
    let reply = cluster
        .client_of(0, "operator/root")
        .range(chainfire_client::wire::etcdserverpb::RangeRequest {
            key: b"x".to_vec().into(),
            ..Default::default()
        })
        .await
        .unwrap();
    reply.header.unwrap().cluster_id
}

/// What clients know of the cluster from before the restore.
struct OldCluster {
    id: u64,
    lease_id: i64,
    /// The revision of the key `after`. It is later than every backup, so the restore loses this write.
    newest_revision: i64,
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_under_load_are_consistent_and_restore_one_or_three_members() {
    let mut cluster = Cluster::start(3).await;
    let root = cluster.client("operator/root");
    open_accounts(&root).await;
    let lease = root.lease_grant(LEASE_TTL_S).await.unwrap();
    root.put_with_lease("leased", "x", lease.id()).await.unwrap();

    // Take backups while eight clients transfer money.
    let tasks = Tasks::new();
    let stop = Arc::new(AtomicBool::new(false));
    for seed in 0..8 {
        let client = cluster.client("operator/root");
        let stop = stop.clone();
        tasks.spawn("transfers", Kind::Background, async move {
            transfer(client, seed * 7, stop).await;
            Ok(())
        });
    }

    let dir = tempfile::tempdir().unwrap();
    let backups = back_up_each_member_twice(&cluster, dir.path()).await;
    stop.store(true, Ordering::Relaxed);
    let (first_file, first_info) = &backups[0];
    let (last_file, last_info) = backups.last().unwrap();
    assert!(
        last_info.revision > first_info.revision,
        "writes were committed between the backups"
    );
    let old = OldCluster {
        id: cluster_id(&cluster).await,
        lease_id: lease.id(),
        newest_revision: root.put("after", "x").await.unwrap().revision,
    };
    kill_all(&mut cluster);

    // Each restore checks a new cluster. The last one leaves its data directories in place.
    for (file, info) in [(first_file, first_info), (last_file, last_info)] {
        restore_and_check(&mut cluster, file, info, &old).await;
    }
    assert_restore_is_idempotent(&cluster, last_file).await;
    assert_restores_a_single_member(last_file).await;
}

/// Pauses before each backup, so that transfers are committed in between.
async fn back_up_each_member_twice(cluster: &Cluster, dir: &Path) -> Vec<(PathBuf, BackupInfo)> {
    let mut backups = Vec::new();
    for n in 0..6 {
        sleep(Duration::from_millis(150)).await;
        let file = dir.join(format!("{n}.backup"));
        let info = backup(&cluster.client_of(n % 3, "operator/root"), &file).await;
        // The accounts and the leased key.
        assert_eq!(info.keys, ACCOUNTS as u64 + 1);
        assert_eq!(info.leases, 1);
        backups.push((file, info));
    }
    backups
}

/// Wipes the stopped members, restores them from `file`, checks the new cluster and stops it again.
async fn restore_and_check(cluster: &mut Cluster, file: &Path, info: &BackupInfo, old: &OldCluster) {
    for n in 0..3 {
        let _ = std::fs::remove_dir_all(data_dir(cluster, n));
    }
    let all_configs = configs(cluster);
    let backup_file = file.to_owned();
    let restored = run_blocking(move || {
        // Restore each member separately, as an operator would on three hosts.
        let mut last = None;
        for member_config in all_configs {
            last = Some(offline::restore(&backup_file, &[member_config], &RESTORE_OPTIONS).unwrap());
        }
        last.unwrap()
    })
    .await;
    assert_eq!(restored.revision, info.revision + i64::from(DEFAULT_BUMP));
    start_all(cluster);
    cluster.ready().await;
    let root = cluster.client("operator/root");
    assert_eq!(
        total_balance(&root).await,
        INITIAL_BALANCE * ACCOUNTS as i64,
        "{}",
        file.display()
    );
    assert!(root.get("after").await.unwrap().is_none());

    // The lease is restored, and nearly all of its TTL is left.
    let lease_status = root.lease_time_to_live(old.lease_id).await.unwrap();
    assert!(
        (500..=LEASE_TTL_S).contains(&lease_status.ttl) && lease_status.granted_ttl == LEASE_TTL_S,
        "{lease_status:?}"
    );

    // No revision of the old cluster is valid, whether it is from before or after the backup.
    for old_revision in [
        FIRST_WRITE_REVISION,
        info.revision,
        old.newest_revision,
        old.newest_revision + 1000,
    ] {
        assert_compacted_for_old_watchers(cluster, old_revision).await;
    }
    assert!(root.put("new", "x").await.unwrap().revision > info.revision + i64::from(DEFAULT_BUMP));
    wait_for_equal_state_hashes(cluster).await;
    let id = cluster_id(cluster).await;
    assert!(id != old.id);
    assert!(id == restored.cluster_id);
    kill_all(cluster);
}

/// A backup of three members also restores a cluster of one, but only after its old data is removed.
async fn assert_restores_a_single_member(file: &Path) {
    let mut single = Cluster::start(1).await;
    kill_all(&mut single);
    let member_config = configs(&single);
    let backup_file = file.to_owned();
    let result = {
        let member_config = member_config.clone();
        let backup_file = backup_file.clone();
        run_blocking(move || offline::restore(&backup_file, &member_config, &RESTORE_OPTIONS)).await
    };
    assert!(matches!(result, Err(OfflineError::NotEmpty { .. })), "{result:?}");
    std::fs::remove_dir_all(data_dir(&single, 0)).unwrap();
    run_blocking(move || offline::restore(&backup_file, &member_config, &RESTORE_OPTIONS).unwrap()).await;
    start_all(&mut single);
    single.ready().await;
    assert_eq!(
        total_balance(&single.client("operator/root")).await,
        INITIAL_BALANCE * ACCOUNTS as i64
    );
}

/// Expects stopped members that were restored from `file` with `RESTORE_OPTIONS`.
async fn assert_restore_is_idempotent(cluster: &Cluster, file: &Path) {
    let all_configs = configs(cluster);
    let backup_file = file.to_owned();
    let repeated =
        run_blocking(move || offline::restore(&backup_file, &all_configs, &RESTORE_OPTIONS).unwrap()).await;
    assert_eq!(repeated.members.len(), 0);
    assert_eq!(repeated.already_restored.len(), 3);

    // Another token asks for a different cluster, so the existing data is in the way.
    let all_configs = configs(cluster);
    let backup_file = file.to_owned();
    let other_token = RestoreOptions {
        token: Some("second".into()),
        ..RESTORE_OPTIONS
    };
    let result = run_blocking(move || offline::restore(&backup_file, &all_configs, &other_token)).await;
    assert!(matches!(result, Err(OfflineError::NotEmpty { .. })), "{result:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn any_corruption_of_a_backup_is_detected() {
    let cluster = Cluster::start(1).await;
    let root = cluster.client("operator/root");
    for n in 0..20 {
        root.put(format!("k/{n}"), "v".repeat(40)).await.unwrap();
    }
    root.lease_grant(60).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("sound");
    backup(&root, &file).await;
    let intact = std::fs::read(&file).unwrap();
    let corrupt_file = dir.path().join("bad");
    run_blocking(move || {
        let assert_rejected = |bytes: &[u8], description: &str| {
            std::fs::write(&corrupt_file, bytes).unwrap();
            let error = check_backup(&corrupt_file).expect_err(description).to_string();
            assert!(error.contains("bad"), "the error must name the file: {error}");
        };
        for offset in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[offset] ^= 1 << (offset % 8);
            assert_rejected(&bytes, &format!("bit flipped in byte {offset}"));
        }
        let spread_lengths = (0..intact.len()).step_by(31);
        let lengths_near_end = [intact.len() - 1, intact.len() - SECTOR_BYTES];
        for length in spread_lengths.chain(lengths_near_end) {
            assert_rejected(&intact[..length], &format!("cut at {length}"));
        }
        // Append one byte, the rest of the digest's sector, or a whole sector, which keeps the length valid.
        for extra in [1, SECTOR_BYTES - DIGEST_BYTES, SECTOR_BYTES] {
            let longer = [intact.clone(), vec![0; extra]].concat();
            assert_rejected(&longer, &format!("{extra} bytes more"));
        }
        // Remove a whole sector, so that the length check alone cannot detect the damage.
        let without_second_sector = [&intact[..SECTOR_BYTES], &intact[2 * SECTOR_BYTES..]].concat();
        assert_rejected(&without_second_sector, "a sector is missing");

        // The undamaged bytes pass under the same file name.
        std::fs::write(&corrupt_file, &intact).unwrap();
        check_backup(&corrupt_file).unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_after_losing_two_of_three_disks_keeps_acknowledged_writes() {
    let mut cluster = Cluster::start(3).await;
    let root = cluster.client("operator/root");
    let lease = root.lease_grant(LEASE_TTL_S).await.unwrap();
    root.put_with_lease("leased", "x", lease.id()).await.unwrap();
    let id_before = cluster_id(&cluster).await;
    let leader = cluster.leader().await;
    let acked = write_then_kill_cluster(&cluster, leader).await;
    // The members are already dead. This waits for their processes.
    kill_all(&mut cluster);
    let newest_acked_revision = acked.values().copied().max().unwrap();

    // Lose two disks: one is wiped, and the other's Raft files are overwritten.
    let wiped = (leader + 1) % 3;
    let corrupted = (leader + 2) % 3;
    std::fs::remove_dir_all(data_dir(&cluster, wiped)).unwrap();
    for file in std::fs::read_dir(data_dir(&cluster, corrupted).join("raft")).unwrap() {
        std::fs::write(file.unwrap().path(), "rubbish").unwrap();
    }

    // The recovery continues from the old leader, and keeps the two data directories that still exist.
    let all_configs = configs(&cluster);
    let recovered =
        run_blocking(move || offline::recover(&all_configs, &recover_options("life2")).unwrap()).await;
    assert_eq!(
        recovered.survivor.as_deref(),
        Some(cluster.members[leader].name.as_str())
    );
    assert!(
        recovered.revision >= newest_acked_revision + i64::from(DEFAULT_BUMP),
        "{recovered:?}"
    );
    assert_eq!(
        recovered.old_data_dirs.len(),
        2,
        "old data is kept: {:?}",
        recovered.old_data_dirs
    );
    start_all(&mut cluster);
    cluster.ready().await;

    // The new cluster has every acknowledged write and the lease, but a new ID and new revisions.
    let root = cluster.client("operator/root");
    let stored: BTreeMap<String, i64> = root
        .list("load/")
        .await
        .unwrap()
        .kvs
        .iter()
        .map(|kv| (kv.key_text().into_owned(), kv.mod_revision))
        .collect();
    for (key, revision) in &acked {
        assert_eq!(stored.get(key), Some(revision), "{key} was acknowledged");
    }
    assert_eq!(
        root.lease_time_to_live(lease.id()).await.unwrap().granted_ttl,
        LEASE_TTL_S
    );
    for old_revision in [
        FIRST_WRITE_REVISION,
        newest_acked_revision,
        newest_acked_revision + 10_000,
    ] {
        assert_compacted_for_old_watchers(&cluster, old_revision).await;
    }
    assert!(root.put("new", "x").await.unwrap().revision > recovered.revision);
    wait_for_equal_state_hashes(&cluster).await;
    assert_ne!(cluster_id(&cluster).await, id_before);

    // The member that was wiped now has all the data too, so it can be the next survivor.
    check_second_recovery(&mut cluster, wiped, stored.len()).await;
}

/// A recovered cluster can be recovered again. This time a single member continues alone.
async fn check_second_recovery(cluster: &mut Cluster, survivor: usize, key_count: usize) {
    kill_all(cluster);
    let single_config = vec![config(cluster, survivor)];
    let recovered =
        run_blocking(move || offline::recover(&single_config, &recover_options("life3")).unwrap()).await;
    assert_eq!(recovered.members.len(), 1);
    assert_eq!(recovered.missing.len(), 2);
    cluster.members[survivor].start();
    cluster.ready().await;
    let single = cluster.client_of(survivor, "operator/root");
    assert_eq!(single.list("load/").await.unwrap().kvs.len(), key_count);
    assert_eq!(single.member_list().await.unwrap().len(), 1);
}

/// Writes through the leader from many clients, and kills all members while the writes are in flight. Returns
/// the revision of each acknowledged key.
async fn write_then_kill_cluster(cluster: &Cluster, leader: usize) -> BTreeMap<String, i64> {
    let acked = Arc::new(Mutex::new(BTreeMap::new()));
    let tasks = Tasks::new();
    let stopped_writers = Arc::new(AtomicUsize::new(0));
    for writer in 0..WRITERS {
        let client = cluster
            .client_of(leader, "operator/root")
            .with_deadline(Duration::from_secs(2));
        let acked = acked.clone();
        let stopped_writers = stopped_writers.clone();
        tasks.spawn("load", Kind::Background, async move {
            for n in 0.. {
                let key = format!("load/{writer}/{n}");
                let Ok(put) = client.put(&key, "x").await else {
                    break;
                };
                acked.lock().unwrap().insert(key, put.revision);
            }
            stopped_writers.fetch_add(1, Ordering::Relaxed);
            Ok(())
        });
    }
    eventually("enough writes are acknowledged", async || {
        acked.lock().unwrap().len() > 500
    })
    .await;
    // Kill the members mid-write, and read the acknowledgements only afterwards. The survivor may hold more
    // than was acknowledged, but never less.
    for member in &cluster.members {
        member.signal(nix::sys::signal::Signal::SIGKILL);
    }
    // Wait for all writers to stop, so that none of them writes to the recovered cluster.
    eventually("all writers have given up", async || {
        stopped_writers.load(Ordering::Relaxed) == WRITERS
    })
    .await;
    let acked = acked.lock().unwrap();
    acked.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_is_refused_unless_a_majority_is_lost_and_a_member_survives() {
    let mut cluster = Cluster::start(3).await;
    cluster.client("operator/root").put("k", "v").await.unwrap();

    // All members are running. Member 0 also sees that the other two have a leader, until they are killed.
    let all_configs = configs(&cluster);
    let while_running = run_blocking(move || offline::recover(&all_configs, &recover_options("x"))).await;
    assert!(
        matches!(while_running, Err(OfflineError::Running { .. })),
        "{while_running:?}"
    );
    let others = offline::others_with_leader(&config(&cluster, 0)).await.unwrap();
    assert_eq!(others, ["m1", "m2"]);
    kill_all(&mut cluster);
    let others = offline::others_with_leader(&config(&cluster, 0)).await.unwrap();
    assert_eq!(others.len(), 0);

    // All members are stopped, but their data is intact.
    let all_configs = configs(&cluster);
    let with_majority = run_blocking(move || offline::recover(&all_configs, &recover_options("x"))).await;
    assert!(
        matches!(
            with_majority,
            Err(OfflineError::MajorityIntact {
                intact: 3,
                members: 3
            })
        ),
        "{with_majority:?}"
    );

    // The refused recoveries have damaged nothing. Check each data directory, then delete it.
    for n in 0..3 {
        let inspected = run_blocking({
            let config = config(&cluster, n);
            move || offline::inspect(&config)
        })
        .await;
        assert_eq!(inspected.condition, Condition::Sound);
        assert!(
            inspected.last_index >= inspected.applied && inspected.last_term >= 2,
            "{inspected:?}"
        );
        std::fs::remove_dir_all(data_dir(&cluster, n)).unwrap();
    }

    // No data is left.
    let all_configs = configs(&cluster);
    let without_survivor = run_blocking(move || offline::recover(&all_configs, &recover_options("x"))).await;
    assert!(
        matches!(without_survivor, Err(OfflineError::NoSurvivor { .. })),
        "{without_survivor:?}"
    );
}

/// Environment variable that makes a child process run a recovery. It holds the members' configuration paths,
/// separated by colons.
const RECOVER_ENV_VAR: &str = "CHAINFIRE_TEST_RECOVER";

/// Entry point of the child process that runs a recovery and gets killed. It does nothing in a normal test
/// run.
#[test]
#[ignore = "entry point of a child process"]
fn recovering_process() {
    let Some(paths) = std::env::var_os(RECOVER_ENV_VAR) else {
        return;
    };
    let paths = paths.into_string().unwrap();
    let configs: Vec<Config> = paths
        .split(':')
        .map(|path| hearth_service::config::load(Path::new(path)).unwrap())
        .collect();
    let incarnation = format!("life-{}", std::process::id());
    match offline::recover(&configs, &recover_options(&incarnation)) {
        // `MajorityIntact` means that an earlier attempt was killed after its last step. It must have
        // completed the recovery, because two of the three data directories were missing before.
        Ok(_) | Err(OfflineError::MajorityIntact { intact: 3, .. }) => {}
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_killed_at_any_moment_is_completed_by_the_next() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let root = cluster.client_of(leader, "operator/root");
    for n in 0..200 {
        root.put(format!("k/{n}"), "v".repeat(2000)).await.unwrap();
    }
    kill_all(&mut cluster);
    for n in (0..3).filter(|n| *n != leader) {
        std::fs::remove_dir_all(data_dir(&cluster, n)).unwrap();
    }

    // Run the recovery in a child process, so that it can be killed.
    let paths: Vec<String> = (0..3)
        .map(|n| cluster.members[n].dir.join("conf.toml").display().to_string())
        .collect();
    let program = std::env::current_exe().unwrap();
    let spawn_recovery = || {
        Command::new(&program)
            .args([
                "--exact",
                "recovery::recovering_process",
                "--ignored",
                "--nocapture",
            ])
            .env(RECOVER_ENV_VAR, paths.join(":"))
            .stdout(Stdio::null())
            .spawn()
            .unwrap()
    };
    let mut kills = 0;
    // Kill each attempt later than the previous one, until an attempt finishes in time.
    let mut kill_after = Duration::from_millis(20);
    for attempt in 1..60 {
        let mut child = spawn_recovery();
        let deadline = std::time::Instant::now() + kill_after;
        kill_after = kill_after * 5 / 4;
        let status = wait_or_kill(&mut child, deadline).await;
        if let Some(status) = status {
            assert!(status.success(), "attempt {attempt}: {status}");
            break;
        }
        kills += 1;
        // The survivor's data directory is always intact, in either its old or its new version.
        let survivor = config(&cluster, leader);
        let inspected = run_blocking(move || offline::inspect(&survivor)).await;
        assert_eq!(
            inspected.condition,
            Condition::Sound,
            "after {kills} kills: {inspected:?}"
        );
    }
    println!("killed {kills} times");
    start_all(&mut cluster);
    cluster.ready().await;
    assert_eq!(cluster.plain().list("k/").await.unwrap().kvs.len(), 200);
    wait_for_equal_state_hashes(&cluster).await;
}

/// Returns the exit status, or `None` if the child had to be killed at `deadline`.
async fn wait_or_kill(
    child: &mut std::process::Child,
    deadline: std::time::Instant,
) -> Option<std::process::ExitStatus> {
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            break Some(status);
        }
        if std::time::Instant::now() >= deadline {
            child.kill().unwrap();
            child.wait().unwrap();
            break None;
        }
        sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_saves_a_snapshot_that_our_tool_reads() {
    let cluster = Cluster::start(1).await;
    cluster.client("operator/root").put("k", "v").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("saved.db");
    let Some(out) = cluster.etcdctl(&["snapshot", "save", file.to_str().unwrap()]) else {
        test_env::skip("etcdctl is not installed (apt install etcd-client)");
        return;
    };
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let info = run_blocking(move || check_backup(&file).unwrap()).await;
    assert_eq!(info.revision, FIRST_WRITE_REVISION);
    assert_eq!(info.keys, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_backups_are_valid_and_rotated() {
    let dir = tempfile::tempdir().unwrap();
    let backup_config = format!(
        "backup_dir = \"{}\"\nbackup_every_s = 1\nbackup_keep = 2",
        dir.path().display()
    );
    let cluster = Cluster::start_with(1, &backup_config).await;
    let root = cluster.client("operator/root");
    root.put("k", "v").await.unwrap();
    let backups = || {
        let mut names: Vec<PathBuf> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "chainfire"))
            .collect();
        names.sort();
        names
    };
    eventually("there are backups", async || !backups().is_empty()).await;
    let first = backups().first().unwrap().clone();
    eventually("the first is gone and two are left", async || {
        let current = backups();
        current.len() == 2 && !current.contains(&first)
    })
    .await;
    drop(cluster);
    let newest = backups().last().unwrap().clone();
    let info = run_blocking(move || check_backup(&newest).unwrap()).await;
    assert_eq!(info.revision, FIRST_WRITE_REVISION);
    assert_eq!(info.keys, 1);
}
