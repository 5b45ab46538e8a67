//! Tests that a store with a damaged file is replaced without a command, and that nothing is lost or read
//! wrongly meanwhile.

use std::fs;
use std::path::PathBuf;

use flaredb_client::Raw;
use flaredb_core::region::Region;
use prost::Message;
use test_env::store_files::{self, StoreFile};
use test_env::wait;

use crate::common::{Cluster, Options, WAIT_TIMEOUT, retry_transient, until};

const NO_TTL: u64 = 0;

fn start() -> Cluster {
    Cluster::start(&Options {
        scrub_interval_s: Some(1),
        ..Options::default()
    })
}

fn data_dir(cluster: &Cluster, store: usize) -> PathBuf {
    cluster.dir.path().join(&cluster.stores[store].name)
}

/// Writes the key `round`, and checks it and all earlier ones.
async fn write_and_check(db: &Raw, round: u8) {
    let key = [round];
    retry_transient(|| db.put(&key, &key, NO_TTL)).await.unwrap();
    let pairs = retry_transient(|| db.scan(&[0], &[255], 255)).await.unwrap();
    let values: Vec<u8> = pairs.iter().map(|pair| pair.value[0]).collect();
    assert_eq!(values, Vec::from_iter(0..=round));
}

/// Restarts the stores that exit, as a supervisor does, until `store` has repaired itself and every region has
/// three voters on the only three stores. Returns the store's ID.
async fn expect_repair(cluster: &mut Cluster, store: usize, what: &str) -> u64 {
    let dir = data_dir(cluster, store);
    let pd = cluster.pd();
    let status = wait::until_async(what, WAIT_TIMEOUT, async || {
        for server in &mut cluster.stores {
            if server.has_exited() {
                server.start();
            }
        }
        wait::require(store_files::is_repaired(&dir), || cluster.stores[store].log())?;
        let status = pd.status().await.map_err(|error| error.to_string())?;
        let has_all_voters = |region: Region| {
            let voters = region.replicas.iter().filter(|replica| !replica.learner);
            let listed = voters.filter(|voter| status.stores.iter().any(|store| store.store == voter.store));
            listed.count() == 3
        };
        let mut regions = status
            .regions
            .iter()
            .map(|entry| Region::decode(entry.region.clone()).unwrap());
        wait::require(regions.all(has_all_voters), || format!("{status:?}"))?;
        Ok::<_, String>(status)
    })
    .await;
    assert_eq!(status.stores.len(), 3, "{what}: {status:?}");
    assert!(
        status.stores.iter().all(|store| !store.draining),
        "{what}: {status:?}"
    );
    let name = &cluster.stores[store].name;
    status
        .stores
        .iter()
        .find(|store| store.name == *name)
        .unwrap()
        .store
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_in_every_kind_of_file_is_repaired() {
    let mut cluster = start();
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    write_and_check(&db, 0).await;
    let dir = data_dir(&cluster, 0);
    until("the store has its rules", async || dir.join("rules").exists()).await;
    // The rules are damaged while the store is stopped: a running one may just be receiving them again.
    let mended_in_place = ["rules", "store"].map(StoreFile::Named);
    // Chainfire's tests damage every kind of file of the storage that both services use.
    let rebuilt = &StoreFile::REBUILT[test_env::size(3, 0)..test_env::size(5, 6)];
    let mut old_id = None;
    for (file, round) in mended_in_place.iter().chain(rebuilt).zip(1..) {
        // The scrub and the start take turns in finding the damage.
        let is_stopped = round % 2 == 1;
        if is_stopped {
            cluster.stores[0].stop().await;
        }
        file.flip_bit(&dir).unwrap();
        if is_stopped {
            cluster.stores[0].start();
        }
        write_and_check(&db, round).await;
        let id = expect_repair(&mut cluster, 0, &format!("{file:?} is repaired")).await;
        let has_new_id = old_id.replace(id).is_some_and(|old_id| old_id != id);
        assert_eq!(has_new_id, rebuilt.contains(file), "{file:?}");
        store_files::delete_archives(&dir).unwrap();
    }

    // The rebuilt store is now needed for every quorum.
    cluster.stores[1].kill();
    write_and_check(&db, u8::try_from(rebuilt.len()).unwrap() + 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_waits_for_an_intact_majority_and_survives_a_crash_at_every_step() {
    let mut cluster = start();
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    write_and_check(&db, 0).await;
    let dir = data_dir(&cluster, 0);
    let fail_points = dir.join("fail-points");
    fs::create_dir(&fail_points).unwrap();
    for point in ["leaving", "left", "moved-one", "set-aside"] {
        fs::write(fail_points.join(format!("repair.{point}")), "").unwrap();
    }

    // With another store down, the damaged one keeps its files, and its vote lets the next write commit.
    cluster.stores[1].kill();
    let table = StoreFile::Table.flip_bit(&dir).unwrap();
    until("the rebuild is blocked", async || {
        store_files::is_blocked_by(&dir, "no_majority")
    })
    .await;
    write_and_check(&db, 1).await;
    assert!(table.exists());

    cluster.stores[1].start();
    expect_repair(&mut cluster, 0, "the store is rebuilt").await;
    assert_eq!(
        fs::read_dir(fail_points).unwrap().count(),
        0,
        "a step was not reached"
    );
    assert_eq!(store_files::archives(&dir).len(), 1);
    write_and_check(&db, 2).await;
}
