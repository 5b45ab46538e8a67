//! Tests that the leader persists state before it responds, and refuses requests that would lose data. They
//! use a real Chainfire but no running stores.

use access_test::Chainfire;
use flaredb_client::wire::own::StoreChange;

use super::*;
use crate::cluster::{DatabaseRecord, SILENT, Stage, Store};

mod records;
mod stores;

const KEYSPACE: KeyspaceId = BUILT_IN[0].1;

/// Wins the election. The term is backdated far enough for every running store to have sent a heartbeat.
async fn lead(chainfire: &Chainfire) -> Owner {
    let client = chainfire.client("operator/root");
    let lease = client.lease_grant(600).await.unwrap();
    let leadership = client.election(LEADER).campaign(&lease, "test").await.unwrap();
    let never = Duration::from_secs(3600);
    let term = Term {
        cluster: Mutex::default(),
        oracle: Mutex::new(Oracle::new(0)),
        waits: Mutex::default(),
        began: Instant::now() - 2 * SILENT,
        settings: Settings {
            replicas: 3,
            first_stores: 3,
            dead_after: never,
            merge_after: never,
        },
        lease: lease.keep_alive_in(&chainfire.tasks),
        asked: AtomicBool::new(false),
        demand: Notify::new(),
        deletions: Notify::new(),
        resignation: Notify::new(),
    };
    Owner {
        keep: Keep::new(client, &leadership),
        term: Arc::new(term),
        next_id: 1,
        ids_until: 1,
        gc_life_ms: 1000,
    }
}

/// Registers stores 1 to 4. Stores 1 to 3 have a replica of every region, and store 4 is empty.
fn set_stores(owner: &Owner, running: &[u64], draining: &[u64]) {
    let mut cluster = owner.term.cluster();
    for id in 1..=4 {
        let record = StoreRecord {
            id,
            name: format!("flaredb-1-n{id}"),
            disk: id,
            draining: draining.contains(&id),
            ..StoreRecord::default()
        };
        // A heartbeat in the future keeps the store alive however slowly the test runs.
        let heard = running
            .contains(&id)
            .then(|| Instant::now() + Duration::from_secs(3600));
        cluster.stores.insert(
            id,
            Store {
                record,
                heard,
                ..Store::default()
            },
        );
    }
    for region in layout(&[KEYSPACE], &[1, 2, 3], 100) {
        cluster.regions.load(region);
    }
}

/// Moves the start of the term into the future, so that it counts as too recent for all stores to have
/// reported, however slowly the test runs.
fn restart_term(owner: &mut Owner) {
    Arc::get_mut(&mut owner.term).unwrap().began = Instant::now() + Duration::from_secs(3600);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_successor_finds_all_that_was_given_out_and_a_deposed_leader_gives_out_nothing() {
    let chainfire = Chainfire::start().await;
    let mut owner = lead(&chainfire).await;
    let id = owner.alloc(10).await.unwrap().unwrap();
    let before_ms = now_ms();
    renew_window(&owner.keep, &owner.term).await.unwrap();
    let grant = lock(&owner.term.oracle).grant(1, before_ms).unwrap();
    let kept = owner.keep.load().await.unwrap();
    assert!(kept.next_id > id);
    assert!(kept.tso_until_ms >= grant.physical_ms);

    let client = chainfire.client("operator/root");
    client
        .txn(chainfire_client::Txn::new().then([chainfire_client::Op::delete(LEADER)]))
        .await
        .unwrap();
    let successor = lead(&chainfire).await;
    assert!(matches!(owner.alloc(MAX_IDS).await, Err(KeepError::Deposed)));
    *lock(&owner.term.oracle) = Oracle::new(0);
    assert!(matches!(
        renew_window(&owner.keep, &owner.term).await,
        Err(KeepError::Deposed)
    ));
    assert!(lock(&owner.term.oracle).grant(1, now_ms()).is_err());

    client.put("/flaredb/v1/format", "2").await.unwrap();
    assert_eq!(successor.keep.load().await.unwrap().next_id, kept.next_id);
    client.put("/flaredb/v1/format", "99").await.unwrap();
    assert!(matches!(successor.keep.load().await, Err(KeepError::Version(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_safe_point_stops_at_barriers_and_never_goes_back() {
    let chainfire = Chainfire::start().await;
    let owner = lead(&chainfire).await;
    let at = |second: u64| compose(second * 1000, 0);
    let wish = |second| Wish {
        of: Some(vec![KEYSPACE]),
        ts: at(second),
        now: at(100),
    };
    let hold = async |second, ttl_s| {
        let service = BarrierWish {
            service: "backup".into(),
            ttl_s,
        };
        owner.barrier(wish(second), service).await.unwrap().unwrap()
    };
    let stored = async || owner.keep.load().await.unwrap().cluster;

    owner.gc(wish(101)).await.unwrap().unwrap_err();
    assert_eq!(owner.gc(wish(10)).await.unwrap().unwrap(), at(10));
    assert_eq!(owner.gc(wish(5)).await.unwrap().unwrap(), at(10));
    assert_eq!(stored().await.safe_point(KEYSPACE), at(10));
    assert_eq!(
        hold(9, 600).await,
        at(10),
        "a barrier below the safe point must get the safe point back"
    );

    assert_eq!(hold(20, 600).await, at(20));
    assert_eq!(stored().await.barriers.len(), 1);
    assert_eq!(owner.gc(wish(30)).await.unwrap().unwrap(), at(20));
    owner.gc(Wish { of: None, ..wish(30) }).await.unwrap().unwrap();
    owner
        .settle(SettleRequest::default(), at(100))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(stored().await.safe_point(KEYSPACE), at(20));

    hold(20, 0).await;
    owner
        .settle(SettleRequest::default(), at(100))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(stored().await.gc_safe_point, at(99));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_store_or_database_is_given_up_while_it_may_have_data() {
    let chainfire = Chainfire::start().await;
    let mut owner = lead(&chainfire).await;
    for (change, store, running, draining, is_allowed) in [
        (StoreChange::Drain, 1, &[1, 2, 3, 4][..], &[][..], true),
        (StoreChange::Drain, 1, &[1, 2, 3], &[], false),
        (StoreChange::Remove, 4, &[1, 2, 3, 4], &[4], true),
        (StoreChange::Remove, 4, &[1, 2, 3, 4], &[], false),
        (StoreChange::Remove, 1, &[1, 2, 3, 4], &[1], false),
    ] {
        set_stores(&owner, running, draining);
        let request = ChangeStoreRequest {
            store: store.to_string(),
            change: change.into(),
        };
        let outcome = owner.change_store(request).await.unwrap();
        assert_eq!(
            outcome.is_ok(),
            is_allowed,
            "{change:?} {store}, {running:?}, {draining:?}: {outcome:?}"
        );
    }

    for (store, is_removed) in [(1, false), (4, true)] {
        set_stores(&owner, &[1, 2, 3, 4], &[]);
        let request = RetireRequest {
            node: format!("n{store}"),
            address: String::new(),
            remove: true,
        };
        owner.retire(request).await.unwrap().unwrap();
        assert_eq!(!owner.term.cluster().stores.contains_key(&store), is_removed);
    }

    for (running, is_allowed) in [(&[3, 4][..], true), (&[2, 3, 4], false), (&[4], false)] {
        set_stores(&owner, running, &[]);
        let request = RecoverRegionsRequest {
            stores: vec!["1".to_owned(), "2".to_owned()],
            dry_run: true,
        };
        assert_eq!(
            owner.recover_regions(request).await.unwrap().is_ok(),
            is_allowed,
            "{running:?}"
        );
        assert!(
            owner.term.cluster().regions.get(100).is_some(),
            "a dry run replaces nothing"
        );
    }

    for (disk, store, is_known) in [(1, 1, true), (9, 1, false)] {
        let request = JoinRequest {
            name: "store".to_owned(),
            address: "192.0.2.1:1".to_owned(),
            disk,
            store,
            ..JoinRequest::default()
        };
        assert_eq!(owner.join(request).await.unwrap().is_ok(), is_known);
    }

    let id = KeyspaceId(50);
    for (is_orphan, stage) in [(false, Stage::Enabled), (true, Stage::Gone)] {
        owner
            .write_database(DatabaseRecord {
                id: id.0,
                orphan: is_orphan,
                ..DatabaseRecord::default()
            })
            .await
            .unwrap();
        assert_eq!(owner.delete_orphan(id).await.unwrap().is_ok(), is_orphan);
        owner.erased(id).await.unwrap().unwrap();
        assert_eq!(
            owner.keep.load().await.unwrap().cluster.databases[&id].stage(),
            stage
        );
    }
}
