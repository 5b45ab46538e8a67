//! Tests that wall-clock jumps on individual members, simulated with libfaketime, neither shorten nor extend
//! leases and do not stall the cluster. If libfaketime is not installed, the test prints a message and is
//! skipped.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, SystemTime},
};

use crate::common::{Cluster, PATIENCE, eventually};
use chainfire_client::{Client, WatchUpdate};
use tokio::time::{Instant, sleep, timeout};

const LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
/// The clock offsets of the three members in each round, in seconds. None is negative, because the
/// certificates would not be valid yet.
const JUMPS: [[i64; 3]; 4] = [[1800, 0, 0], [1800, 1800, 3000], [0, 3000, 60], [0, 0, 0]];
/// Time to live of the lease that is left to expire.
const SHORT: i64 = 4;

/// Returns the environment that makes a process offset its wall clock by the value in `file`. The monotonic
/// clock is unaffected.
fn environment(file: &Path) -> Vec<(&'static str, String)> {
    let one = || "1".to_owned();
    vec![
        ("LD_PRELOAD", LIBRARY.into()),
        ("FAKETIME_TIMESTAMP_FILE", file.display().to_string()),
        ("FAKETIME_NO_CACHE", one()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", one()),
        ("DONT_FAKE_MONOTONIC", one()),
    ]
}

fn set(file: &Path, offset_s: i64) {
    // Replace the file atomically, because a member may read it at any time.
    let fresh = file.with_extension("fresh");
    std::fs::write(&fresh, format!("{offset_s:+}\n")).unwrap();
    std::fs::rename(fresh, file).unwrap();
}

/// Measures how many seconds the clock of a process in that environment is ahead of the real clock.
fn offset(file: &Path) -> i64 {
    let out = Command::new("date")
        .arg("+%s")
        .envs(environment(file))
        .output()
        .unwrap();
    let text = String::from_utf8(out.stdout).unwrap();
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    text.trim().parse::<i64>().unwrap() - i64::try_from(now.as_secs()).unwrap()
}

/// Grants a lease without renewing it, and asserts that it expires neither early nor much too late.
async fn runs_out(client: &Client) {
    let granted = Instant::now();
    let lease = client.lease_grant(SHORT).await.unwrap().id();
    let life = Duration::from_secs(SHORT.unsigned_abs());
    client.put_with_lease("short", "x", lease).await.unwrap();
    loop {
        let is_there = client.get("short").await.unwrap().is_some();
        let age = granted.elapsed();
        assert!(is_there || age >= life, "the lease expired after only {age:?}");
        assert!(
            !is_there || age < life + PATIENCE,
            "the lease still exists after {age:?}"
        );
        if !is_there {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clocks_of_day_that_jump_change_nothing() {
    if !Path::new(LIBRARY).is_file() {
        println!("SKIPPED: libfaketime is not installed (apt install --no-install-recommends faketime)");
        return;
    }
    let mut cluster = Cluster::start(3).await;
    let mut files: Vec<PathBuf> = Vec::new();
    for member in &mut cluster.members {
        let file = member.dir.join("clock");
        set(&file, 0);
        member.kill();
        member.environment = environment(&file);
        member.start();
        files.push(file);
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
    let client = cluster.plain();
    let kept = client.lease_grant(6).await.unwrap();
    client.put_with_lease("kept", "x", kept.id()).await.unwrap();
    // This lease is never renewed, but is far from expiring during the test.
    let long = client.lease_grant(600).await.unwrap();
    client.put_with_lease("long", "x", long.id()).await.unwrap();
    let first = client.put("k", "begin").await.unwrap().revision;
    let mut watcher = client.watch("k", first);
    let mut puts = 1;
    for jump in JUMPS {
        for (file, offset_s) in files.iter().zip(jump) {
            set(file, offset_s);
            assert!((offset(file) - offset_s).abs() < 60, "the clock did not jump");
        }
        for _ in 0..20 {
            assert_eq!(client.lease_keep_alive_once(kept.id()).await, Ok(6));
            client.put("k", "x").await.unwrap();
            puts += 1;
        }
        let renewing = async {
            loop {
                assert_eq!(client.lease_keep_alive_once(kept.id()).await, Ok(6));
                sleep(Duration::from_millis(500)).await;
            }
        };
        tokio::select! {
            () = runs_out(&client) => {}
            () = renewing => {}
        }
        assert!(client.get("kept").await.unwrap().is_some());
        let left = client.lease_time_to_live(long.id()).await.unwrap().ttl;
        assert!((300..=600).contains(&left), "{left} s are left of 600");
    }
    let mut seen = 0;
    while seen < puts {
        let update = timeout(PATIENCE, watcher.next())
            .await
            .expect("the watch missed an event")
            .unwrap();
        if let WatchUpdate::Events { events, .. } = update {
            seen += events.len();
        }
    }
    assert_eq!(seen, puts);
    // Restart the leader with a wrong clock.
    let leader = cluster.leader().await;
    set(&files[leader], 2400);
    cluster.members[leader].kill();
    cluster.members[leader].start();
    cluster.ready().await;
    eventually("writes succeed again", async || {
        client.put("k", "end").await.is_ok()
    })
    .await;
}
