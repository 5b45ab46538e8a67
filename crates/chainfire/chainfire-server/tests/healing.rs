//! Tests that a member with a damaged file is replaced without a command, and that nothing is lost or read
//! wrongly meanwhile.

use std::{fs, path::PathBuf};

use chainfire_client::Client;
use test_env::{
    store_files::{self, StoreFile},
    wait,
};

use crate::common::{Cluster, WAIT_TIMEOUT, eventually};

const FAST_SCRUBS: &str = "scrub_interval_s = 1";
const KEYS: u8 = 4;

/// A value that does not compress, so that it fills most of a table.
fn value(key: u8) -> Vec<u8> {
    let mut state = u64::from(key) + 1;
    let next = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        state.to_be_bytes()[0]
    };
    (0..50_000).map(next).collect()
}

/// Starts a cluster whose members have the values in their tables.
async fn start(count: usize, settings: &str) -> Cluster {
    let cluster = Cluster::start_with(count, settings).await;
    let root = cluster.client("operator/root");
    for key in 0..KEYS {
        root.put(format!("/app/{key}"), value(key)).await.unwrap();
    }
    for member in 0..count {
        let client = cluster.client_of(member, "operator/root");
        assert!(reads_values(&client).await);
        client.defragment().await.unwrap();
    }
    cluster
}

fn data_dir(cluster: &Cluster, member: usize) -> PathBuf {
    cluster.members[member].dir.join("data")
}

/// Returns false if the read fails, and panics if it is wrong.
async fn reads_values(client: &Client) -> bool {
    let Ok(listed) = client.list("/app/").await else {
        return false;
    };
    let found: Vec<Vec<u8>> = listed.kvs.iter().map(|kv| kv.value.to_vec()).collect();
    assert!(found == Vec::from_iter((0..KEYS).map(value)), "a wrong read");
    true
}

async fn member_id(cluster: &Cluster, member: usize) -> u64 {
    let members = cluster.client("operator/root").member_list().await.unwrap();
    let name = &cluster.members[member].name;
    members.iter().find(|listed| listed.name == *name).unwrap().id
}

/// Restarts the members that exit, as a supervisor does, until `condition` holds.
pub(crate) async fn supervise_until(cluster: &mut Cluster, what: &str, condition: impl Fn() -> bool) {
    wait::until_async(what, WAIT_TIMEOUT, async || {
        for member in &mut cluster.members {
            if member.has_exited() {
                member.start();
            }
        }
        wait::require(condition(), || cluster.logs())
    })
    .await;
}

/// Waits until the member has repaired itself, and checks that the cluster is whole again.
async fn expect_repair(cluster: &mut Cluster, member: usize, what: &str) {
    let dir = data_dir(cluster, member);
    supervise_until(cluster, what, || store_files::is_repaired(&dir)).await;
    let client = cluster.client_of(member, "operator/root");
    eventually(what, async || reads_values(&client).await).await;
    let members = client.member_list().await.unwrap();
    assert_eq!(members.len(), cluster.members.len(), "{what}: {members:?}");
    assert!(
        members.iter().all(|member| !member.is_learner),
        "{what}: {members:?}"
    );
    assert_eq!(store_files::archives(&dir).len(), 1, "{what}");
}

async fn check_every_kind_of_file(is_running: bool) {
    let mut cluster = start(3, FAST_SCRUBS).await;
    let mended_in_place = ["member", "raft/DISK"].map(StoreFile::Named);
    for (round, file) in StoreFile::REBUILT.into_iter().chain(mended_in_place).enumerate() {
        // Each member takes its turn, so the leader does too, and in the end no founder is left.
        let member = round % 3;
        let dir = data_dir(&cluster, member);
        let old_id = member_id(&cluster, member).await;
        if !is_running {
            cluster.members[member].stop().await;
        }
        let path = file.flip_bit(&dir).unwrap();
        if !is_running {
            cluster.members[member].start();
        }
        expect_repair(&mut cluster, member, &format!("{file:?} is repaired")).await;

        let is_rebuilt = StoreFile::REBUILT.contains(&file);
        assert_eq!(
            member_id(&cluster, member).await != old_id,
            is_rebuilt,
            "{file:?}"
        );
        if is_rebuilt {
            let kept = store_files::archives(&dir)[0].join(path.strip_prefix(&dir).unwrap());
            assert!(kept.exists(), "{kept:?}");
        }
        store_files::delete_archives(&dir).unwrap();
    }

    // These files are rewritten, or have a second slot, so their damage needs no repair.
    cluster.members[0].stop().await;
    for name in ["raft/MARK", "peers", "identity-copy"] {
        StoreFile::Named(name).flip_bit(&data_dir(&cluster, 0)).unwrap();
    }
    cluster.members[0].start();
    cluster.ready().await;
    assert!(reads_values(&cluster.client_of(0, "operator/root")).await);
    assert!(store_files::archives(&data_dir(&cluster, 0)).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_finds_a_flipped_bit_in_every_kind_of_file() {
    let is_running = false;
    check_every_kind_of_file(is_running).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scrub_finds_a_flipped_bit_in_every_kind_of_file() {
    let is_running = true;
    check_every_kind_of_file(is_running).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_read_starts_a_rebuild_that_survives_a_crash_at_every_step() {
    let mut cluster = start(3, "scrub_interval_s = 0").await;
    // The restart empties the member's caches.
    cluster.members[0].stop().await;
    let dir = data_dir(&cluster, 0);
    let fail_points = dir.join("fail-points");
    fs::create_dir(&fail_points).unwrap();
    for point in [
        "leaving",
        "left",
        "moved-one",
        "set-aside",
        "added",
        "caught-up",
        "promoted",
    ] {
        fs::write(fail_points.join(format!("repair.{point}")), "").unwrap();
    }
    cluster.members[0].start();
    cluster.ready().await;
    StoreFile::Table.flip_bit(&dir).unwrap();

    // The client begins with the damaged member, and moves on to another.
    assert!(reads_values(&cluster.client("operator/root")).await);
    expect_repair(&mut cluster, 0, "the member is rebuilt").await;
    assert_eq!(
        fs::read_dir(fail_points).unwrap().count(),
        0,
        "a step was not reached"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn without_an_intact_majority_the_files_stay_and_the_cluster_serves() {
    let mut cluster = start(3, FAST_SCRUBS).await;
    let dirs = [0, 1].map(|member| data_dir(&cluster, member));
    for (member, dir) in dirs.iter().enumerate() {
        cluster.members[member].stop().await;
        StoreFile::Table.flip_bit(dir).unwrap();
    }
    for member in 0..2 {
        cluster.members[member].start();
    }
    cluster.ready().await;
    let root = cluster.client("operator/root");
    root.put("/later", "kept").await.unwrap();
    assert!(reads_values(&root).await);
    for dir in &dirs {
        assert!(store_files::is_blocked_by(dir, "no_majority"));
        assert!(store_files::archives(dir).is_empty());
    }

    // Once one of them is intact again, the other is rebuilt.
    cluster.members[1].stop().await;
    StoreFile::Table.flip_bit(&dirs[1]).unwrap();
    cluster.members[1].start();
    expect_repair(&mut cluster, 0, "the damaged member is rebuilt").await;
    assert!(store_files::archives(&dirs[1]).is_empty());
    assert!(root.get("/later").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_one_or_two_keeps_its_files_and_its_vote() {
    for (count, obstacle) in [(1, "only_copy"), (2, "no_majority")] {
        let mut cluster = start(count, FAST_SCRUBS).await;
        let dir = data_dir(&cluster, 0);
        let table = StoreFile::Table.flip_bit(&dir).unwrap();
        eventually(obstacle, async || store_files::is_blocked_by(&dir, obstacle)).await;
        cluster
            .client("operator/root")
            .put("/later", "kept")
            .await
            .unwrap();
        cluster.members[0].assert_alive();
        assert!(table.exists());

        let url = format!("http://{}/health", cluster.members[0].client);
        let mut curl = std::process::Command::new("curl");
        let health = curl.args(["-s", &url]).env("no_proxy", "*").output().unwrap();
        assert!(
            String::from_utf8_lossy(&health.stdout).contains("CORRUPT"),
            "{health:?}"
        );
    }
}
