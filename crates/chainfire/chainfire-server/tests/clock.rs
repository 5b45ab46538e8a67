//! Tests that wall-clock jumps on individual members, simulated with libfaketime, neither shorten nor extend
//! leases and do not stall the cluster. If libfaketime is not installed, the test prints a message and is
//! skipped.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, SystemTime},
};

use crate::common::{Cluster, WAIT_TIMEOUT, eventually};
use chainfire_client::{Client, WatchUpdate};
use tokio::time::{Instant, sleep, timeout};

const LIBFAKETIME_PATH: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
/// The clock offsets of the three members in each round, in seconds. None is negative, because the
/// certificates would not be valid yet.
const CLOCK_OFFSETS_S: [[i64; 3]; 4] = [[1800, 0, 0], [1800, 1800, 3000], [0, 3000, 60], [0, 0, 0]];
/// Time to live of the lease that is left to expire.
const SHORT_TTL_S: i64 = 4;
const RENEWED_TTL_S: i64 = 6;
/// Time to live of the lease that is never renewed, but is far from expiring during the test.
const LONG_TTL_S: i64 = 600;

/// Returns the environment that makes a process offset its wall clock by the value in `file`. The monotonic
/// clock is unaffected.
fn faketime_env(file: &Path) -> Vec<(&'static str, String)> {
    let enabled = || "1".to_owned();
    vec![
        ("LD_PRELOAD", LIBFAKETIME_PATH.into()),
        ("FAKETIME_TIMESTAMP_FILE", file.display().to_string()),
        ("FAKETIME_NO_CACHE", enabled()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", enabled()),
        ("DONT_FAKE_MONOTONIC", enabled()),
    ]
}

fn set_offset(file: &Path, offset_s: i64) {
    // Replace the file atomically, because a member may read it at any time.
    let temp_path = file.with_extension("fresh");
    std::fs::write(&temp_path, format!("{offset_s:+}\n")).unwrap();
    std::fs::rename(temp_path, file).unwrap();
}

/// Measures how many seconds the clock of a process in that environment is ahead of the real clock.
fn measure_offset(file: &Path) -> i64 {
    let out = Command::new("date")
        .arg("+%s")
        .envs(faketime_env(file))
        .output()
        .unwrap();
    let text = String::from_utf8(out.stdout).unwrap();
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    text.trim().parse::<i64>().unwrap() - i64::try_from(now.as_secs()).unwrap()
}

/// Grants a lease without renewing it, and asserts that it expires neither early nor much too late.
async fn assert_lease_expires_on_time(client: &Client) {
    let granted_at = Instant::now();
    let lease = client.lease_grant(SHORT_TTL_S).await.unwrap().id();
    let ttl = Duration::from_secs(SHORT_TTL_S.unsigned_abs());
    client.put_with_lease("short", "x", lease).await.unwrap();
    loop {
        let key_exists = client.get("short").await.unwrap().is_some();
        let age = granted_at.elapsed();
        assert!(key_exists || age >= ttl, "the lease expired after only {age:?}");
        assert!(
            !key_exists || age < ttl + WAIT_TIMEOUT,
            "the lease still exists after {age:?}"
        );
        if !key_exists {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wall_clock_jumps_do_not_affect_leases_or_writes() {
    if !Path::new(LIBFAKETIME_PATH).is_file() {
        println!("SKIPPED: libfaketime is not installed (apt install --no-install-recommends faketime)");
        return;
    }

    let mut cluster = Cluster::start(3).await;
    let offset_files = restart_under_faketime(&mut cluster).await;

    let client = cluster.plain();
    let renewed = client.lease_grant(RENEWED_TTL_S).await.unwrap();
    client.put_with_lease("kept", "x", renewed.id()).await.unwrap();
    let long_lease = client.lease_grant(LONG_TTL_S).await.unwrap();
    client.put_with_lease("long", "x", long_lease.id()).await.unwrap();
    let first_revision = client.put("k", "begin").await.unwrap().revision;
    let mut watcher = client.watch("k", first_revision);
    let mut puts = 1;

    // After each jump, renewals and writes succeed, and an unrenewed lease expires on time.
    for jump in CLOCK_OFFSETS_S {
        for (file, offset_s) in offset_files.iter().zip(jump) {
            set_offset(file, offset_s);
            assert!(
                (measure_offset(file) - offset_s).abs() < 60,
                "the clock did not jump"
            );
        }
        for _ in 0..20 {
            assert_eq!(
                client.lease_keep_alive_once(renewed.id()).await,
                Ok(RENEWED_TTL_S)
            );
            client.put("k", "x").await.unwrap();
            puts += 1;
        }

        // Keep renewing one lease while another expires. `renewing` never ends, so the expiry ends the
        // `select!`.
        let renewing = async {
            loop {
                assert_eq!(
                    client.lease_keep_alive_once(renewed.id()).await,
                    Ok(RENEWED_TTL_S)
                );
                sleep(Duration::from_millis(500)).await;
            }
        };
        tokio::select! {
            () = assert_lease_expires_on_time(&client) => {}
            () = renewing => {}
        }
        assert!(client.get("kept").await.unwrap().is_some());
        let remaining_s = client.lease_time_to_live(long_lease.id()).await.unwrap().ttl;
        assert!(
            (LONG_TTL_S / 2..=LONG_TTL_S).contains(&remaining_s),
            "{remaining_s} s are left of {LONG_TTL_S}"
        );
    }

    assert_each_put_is_seen_once(&mut watcher, puts).await;
    restart_leader_with_a_wrong_clock(&mut cluster, &offset_files, &client).await;
}

/// Restarts every member with libfaketime and an offset of 0. Returns the clock offset file of each member.
async fn restart_under_faketime(cluster: &mut Cluster) -> Vec<PathBuf> {
    let mut offset_files: Vec<PathBuf> = Vec::new();
    for member in &mut cluster.members {
        let file = member.dir.join("clock");
        set_offset(&file, 0);
        member.kill();
        member.environment = faketime_env(&file);
        member.start();
        offset_files.push(file);
    }
    cluster.ready().await;
    for member in &cluster.members {
        let maps = std::fs::read_to_string(format!("/proc/{}/maps", member.pid())).unwrap();
        assert!(
            maps.contains("libfaketime"),
            "{} has not loaded libfaketime",
            member.name
        );
    }
    offset_files
}

/// Reads events until `puts` of them have arrived.
async fn assert_each_put_is_seen_once(watcher: &mut chainfire_client::Watcher, puts: usize) {
    let mut seen = 0;
    while seen < puts {
        let update = timeout(WAIT_TIMEOUT, watcher.next())
            .await
            .expect("the watch missed an event")
            .unwrap();
        if let WatchUpdate::Events { events, .. } = update {
            seen += events.len();
        }
    }
    assert_eq!(seen, puts);
}

/// Restarts the leader with its clock 40 minutes ahead, and waits until writes succeed again.
async fn restart_leader_with_a_wrong_clock(cluster: &mut Cluster, offset_files: &[PathBuf], client: &Client) {
    let leader = cluster.leader().await;
    set_offset(&offset_files[leader], 2400);
    cluster.members[leader].kill();
    cluster.members[leader].start();
    cluster.ready().await;
    eventually("writes succeed again", async || {
        client.put("k", "end").await.is_ok()
    })
    .await;
}
