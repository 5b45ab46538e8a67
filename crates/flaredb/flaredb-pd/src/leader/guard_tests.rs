//! Tests that the leader persists state before it responds, and refuses requests that would lose data. They
//! use a real Chainfire but no running stores.
//!
//! The leader's type is `StateOwner`. Its handlers return nested results. The first `unwrap` is for a storage
//! failure, and the inner result says whether the request was accepted.

use access_test::Chainfire;
use flaredb_client::wire::own::{
    ChangeStoreRequest, JoinRequest, RecoverRegionsRequest, RetireRequest, SettleRequest, StoreChange,
};
use flaredb_core::keys::{BUILT_IN, KeyspaceId};
use flaredb_core::region::initial_layout;
use flaredb_core::tso::{Oracle, compose};
use tokio::time::Instant;

use super::*;
use crate::cluster::{Cluster, DatabaseRecord, HEARTBEAT_TIMEOUT, Stage, Store, StoreRecord};
use crate::event::{BarrierRequest, SafePointRequest};
use crate::state_owner::MAX_IDS;

mod records;
mod stores;

/// The built-in keyspace `DEFAULT`.
const KEYSPACE: KeyspaceId = BUILT_IN[0].1;
const NONE_DRAINING: &[u64] = &[];

/// Wins the election. The term is backdated far enough for every running store to have sent a heartbeat.
async fn become_leader(chainfire: &Chainfire) -> StateOwner {
    let client = chainfire.client("operator/root");
    let lease = client.lease_grant(600).await.unwrap();
    let leadership = client
        .election(LEADER_KEY)
        .campaign(&lease, "test")
        .await
        .unwrap();
    let never = Duration::from_secs(3600);
    let settings = Settings {
        replicas: 3,
        first_stores: 3,
        dead_after: never,
        merge_after: never,
    };
    let tso_until_ms = 0;
    let mut term = Term::new(
        Cluster::default(),
        tso_until_ms,
        settings,
        lease.keep_alive_in(&chainfire.tasks),
    );
    term.started_at -= 2 * HEARTBEAT_TIMEOUT;
    let next_id = 1;
    let gc_life_ms = 1000;
    StateOwner::new(
        Storage::new(client, &leadership),
        Arc::new(term),
        next_id,
        gc_life_ms,
    )
}

/// Registers stores 1 to 4, where store N has disk N and is on the machine `nN`. Stores 1 to 3 have a replica
/// of each of the regions 100 to 104, and store 4 is empty. Only the `running` stores have sent a heartbeat.
fn set_stores(leader: &StateOwner, running: &[u64], draining: &[u64]) {
    let mut cluster = leader.term.cluster();
    for id in 1..=4 {
        let record = StoreRecord {
            id,
            name: format!("flaredb-1-n{id}"),
            disk: id,
            draining: draining.contains(&id),
            ..StoreRecord::default()
        };

        // A heartbeat in the future keeps the store alive however slowly the test runs.
        let last_heartbeat = running
            .contains(&id)
            .then(|| Instant::now() + Duration::from_secs(3600));
        cluster.stores.insert(
            id,
            Store {
                record,
                last_heartbeat,
                ..Store::default()
            },
        );
    }
    let first_region_id = 100;
    for region in initial_layout(&[KEYSPACE], &[1, 2, 3], first_region_id) {
        cluster.regions.load(region);
    }
}

/// Moves the start of the term into the future, so that it counts as too recent for all stores to have
/// reported, however slowly the test runs.
fn restart_term(leader: &mut StateOwner) {
    Arc::get_mut(&mut leader.term).unwrap().started_at = Instant::now() + Duration::from_secs(3600);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ids_and_timestamps_are_persisted_and_a_deposed_leader_issues_none() {
    let chainfire = Chainfire::start().await;
    let mut leader = become_leader(&chainfire).await;

    // Issue IDs and a timestamp. The persisted limits must already cover them. The limit for timestamps is
    // the end of a *window*, which the leader reserves ahead of time.
    let id = leader.alloc(10).await.unwrap().unwrap();
    let before_ms = now_ms();
    renew_window(&leader.storage, &leader.term).await.unwrap();
    let grant = leader.term.oracle().grant(1, before_ms).unwrap();
    let stored = leader.storage.load().await.unwrap();
    assert!(stored.next_id > id);
    assert!(stored.tso_until_ms >= grant.physical_ms);

    // Depose the leader by deleting the election key. It can then reserve neither IDs nor timestamps.
    let client = chainfire.client("operator/root");
    let delete_leader = chainfire_client::Txn::new().then([chainfire_client::Op::delete(LEADER_KEY)]);
    client.txn(delete_leader).await.unwrap();
    let successor = become_leader(&chainfire).await;
    assert!(matches!(leader.alloc(MAX_IDS).await, Err(TermError::Deposed)));
    // An oracle whose window has ended forces the renewal to write.
    let window_end_ms = 0;
    *leader.term.oracle() = Oracle::new(window_end_ms);
    assert!(matches!(
        renew_window(&leader.storage, &leader.term).await,
        Err(TermError::Deposed)
    ));
    assert!(leader.term.oracle().grant(1, now_ms()).is_err());

    // The successor loads the state in the known storage format 2, but refuses an unknown format.
    client.put("/flaredb/v1/format", "2").await.unwrap();
    assert_eq!(successor.storage.load().await.unwrap().next_id, stored.next_id);
    client.put("/flaredb/v1/format", "99").await.unwrap();
    assert!(matches!(
        successor.storage.load().await,
        Err(TermError::Version(_))
    ));
}

/// Garbage collection may remove versions up to the safe point, and a barrier holds that point back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn safe_point_stops_at_barriers_and_never_decreases() {
    let chainfire = Chainfire::start().await;
    let leader = become_leader(&chainfire).await;
    let ts_at = |second: u64| compose(second * 1000, 0);
    let gc_request = |second| SafePointRequest {
        keyspaces: Some(vec![KEYSPACE]),
        ts: ts_at(second),
        now: ts_at(100),
    };
    // Sets a barrier for `ttl_s` seconds. Returns the earliest timestamp that is still readable.
    let set_barrier = async |second, ttl_s| {
        let service = BarrierRequest {
            service: "backup".into(),
            ttl_s,
        };
        leader
            .update_barrier(gc_request(second), service)
            .await
            .unwrap()
            .unwrap()
    };
    let advance_safe_point = async |second| leader.update_safe_point(gc_request(second)).await.unwrap();
    let run_gc_round = async || {
        leader
            .settle(SettleRequest::default(), ts_at(100))
            .await
            .unwrap()
            .unwrap();
    };
    let load_stored = async || leader.storage.load().await.unwrap().cluster;
    let long_ttl_s = 600;

    // The time is second 100. The safe point moves neither into the future nor back.
    advance_safe_point(101).await.unwrap_err();
    assert_eq!(advance_safe_point(10).await.unwrap(), ts_at(10));
    assert_eq!(advance_safe_point(5).await.unwrap(), ts_at(10));
    assert_eq!(load_stored().await.safe_point(KEYSPACE), ts_at(10));
    assert_eq!(
        set_barrier(9, long_ttl_s).await,
        ts_at(10),
        "a barrier below the safe point must get the safe point back"
    );

    // A barrier stops requests for its keyspace, requests for all keyspaces, and the stores' GC rounds.
    assert_eq!(set_barrier(20, long_ttl_s).await, ts_at(20));
    assert_eq!(load_stored().await.barriers.len(), 1);
    assert_eq!(advance_safe_point(30).await.unwrap(), ts_at(20));
    let for_all_keyspaces = SafePointRequest {
        keyspaces: None,
        ..gc_request(30)
    };
    leader
        .update_safe_point(for_all_keyspaces)
        .await
        .unwrap()
        .unwrap();
    run_gc_round().await;
    assert_eq!(load_stored().await.safe_point(KEYSPACE), ts_at(20));

    // A TTL of 0 removes the barrier. The safe point then trails the clock by the GC life time of 1 s.
    set_barrier(20, 0).await;
    run_gc_round().await;
    assert_eq!(load_stored().await.gc_safe_point, ts_at(99));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_and_databases_are_not_removed_while_they_may_hold_data() {
    let chainfire = Chainfire::start().await;
    let mut leader = become_leader(&chainfire).await;
    a_drain_or_removal_leaves_enough_replicas(&mut leader).await;
    retiring_a_machine_removes_only_an_empty_store(&mut leader).await;
    a_recovery_needs_lost_stores_down_and_a_survivor_running(&mut leader).await;
    a_store_cannot_use_its_id_with_another_disk(&mut leader).await;
    a_live_database_is_neither_deleted_as_an_orphan_nor_erased(&mut leader).await;
}

async fn change_store(leader: &mut StateOwner, change: StoreChange, store: u64) -> Result<(), Status> {
    let request = ChangeStoreRequest {
        store: store.to_string(),
        change: change.into(),
    };
    leader.change_store(request).await.unwrap().map(drop)
}

async fn a_drain_or_removal_leaves_enough_replicas(leader: &mut StateOwner) {
    use StoreChange::{Drain, Remove};

    // A drain needs three other running stores.
    set_stores(leader, &[1, 2, 3, 4], NONE_DRAINING);
    change_store(leader, Drain, 1).await.unwrap();
    set_stores(leader, &[1, 2, 3], NONE_DRAINING);
    change_store(leader, Drain, 1).await.unwrap_err();

    // The empty store 4 is removed only if it is draining.
    let draining = [4];
    set_stores(leader, &[1, 2, 3, 4], &draining);
    change_store(leader, Remove, 4).await.unwrap();
    set_stores(leader, &[1, 2, 3, 4], NONE_DRAINING);
    change_store(leader, Remove, 4).await.unwrap_err();

    // Store 1 is draining, but it still has replicas.
    let draining = [1];
    set_stores(leader, &[1, 2, 3, 4], &draining);
    change_store(leader, Remove, 1).await.unwrap_err();
}

async fn retiring_a_machine_removes_only_an_empty_store(leader: &mut StateOwner) {
    // Store 1 has replicas, and store 4 is empty.
    for (store, is_removed) in [(1, false), (4, true)] {
        set_stores(leader, &[1, 2, 3, 4], NONE_DRAINING);
        let request = RetireRequest {
            node: format!("n{store}"),
            // The name alone identifies the machine.
            address: String::new(),
            remove: true,
        };
        leader.retire(request).await.unwrap().unwrap();
        assert_eq!(!leader.term.cluster().stores.contains_key(&store), is_removed);
    }
}

async fn a_recovery_needs_lost_stores_down_and_a_survivor_running(leader: &mut StateOwner) {
    // The request declares stores 1 and 2 lost.
    for (running, is_allowed) in [
        (&[3, 4][..], true),
        (&[2, 3, 4], false), // store 2 is not lost
        (&[4], false),       // the survivor, store 3, is down
    ] {
        set_stores(leader, running, NONE_DRAINING);
        let request = RecoverRegionsRequest {
            stores: vec!["1".to_owned(), "2".to_owned()],
            dry_run: true,
        };
        let outcome = leader.recover_regions(request).await.unwrap();
        assert_eq!(outcome.is_ok(), is_allowed, "{running:?}");
        assert!(
            leader.term.cluster().regions.get(100).is_some(),
            "a dry run replaces nothing"
        );
    }
}

async fn a_store_cannot_use_its_id_with_another_disk(leader: &mut StateOwner) {
    // Store 1 is still registered with disk 1 from the previous step.
    for (disk, is_known) in [(1, true), (9, false)] {
        let request = JoinRequest {
            name: "store".to_owned(),
            address: "192.0.2.1:1".to_owned(),
            disk,
            store: 1,
            ..JoinRequest::default()
        };
        assert_eq!(leader.join(request).await.unwrap().is_ok(), is_known);
    }
}

/// An orphan is a keyspace that was found on the stores without a record. Only an orphan may be deleted as
/// such, and only a deleted database may be marked as erased.
async fn a_live_database_is_neither_deleted_as_an_orphan_nor_erased(leader: &mut StateOwner) {
    let id = KeyspaceId(50);
    // Both requests are made for a live database, which stays, and for an orphan, which ends up erased.
    for (is_orphan, expected_stage) in [(false, Stage::Enabled), (true, Stage::Gone)] {
        let record = DatabaseRecord {
            id: id.0,
            orphan: is_orphan,
            ..DatabaseRecord::default()
        };
        leader.write_database(record).await.unwrap();
        assert_eq!(leader.delete_orphan(id).await.unwrap().is_ok(), is_orphan);
        leader.mark_erased(id).await.unwrap().unwrap();
        let stored = leader.storage.load().await.unwrap().cluster;
        assert_eq!(stored.databases[&id].stage(), expected_stage);
    }
}
