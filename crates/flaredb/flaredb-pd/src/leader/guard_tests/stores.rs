//! Tests of when a store may leave the cluster, and of how the leader validates joins and heartbeats.
//!
//! The fixture has stores 1 to 4, and store N is on the machine `nN`. *Retiring* a machine drains its stores,
//! and removes them once they are empty. A region is *unreported* if it was split off but is not in the
//! leader's map yet, so its replicas may be on any store.
//!
//! The leader's type is `StateOwner`. Its handlers return nested results. The first `unwrap` is for a storage
//! failure, and the inner result says whether the request was accepted.

use flaredb_client::wire::own::{ChangeStoreReply, HeartbeatRequest, RegionReport};
use flaredb_core::map::RegionMap;
use flaredb_core::region::{Region, Replica};
use prost::Message;

use super::*;
use crate::members::Member;
use crate::placement::PlacementService;

const ALL_STORES: &[u64] = &[1, 2, 3, 4];
const FIRST_REGION_ID: u64 = 100;

/// The stores that have a voting replica of each region.
#[derive(Clone, Copy)]
struct Voters<'a>(&'a [u64]);

/// The stores that send heartbeats.
#[derive(Clone, Copy)]
struct Running<'a>(&'a [u64]);

/// What a request did to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The request failed, and the store is unchanged.
    Refused,
    /// The store is neither draining nor removed.
    Unchanged,
    Draining,
    Removed,
}

/// Resets the cluster to regions 100 to 104, replicated on `voters`. Stores that are not `running` have been
/// silent for a minute, which is long enough to count as lost.
fn reset(leader: &mut StateOwner, Voters(voters): Voters<'_>, Running(running): Running<'_>) {
    Arc::get_mut(&mut leader.term).unwrap().started_at = Instant::now() - Duration::from_secs(60);
    *leader.term.cluster() = Cluster::default();
    set_stores(leader, running, NONE_DRAINING);
    let mut cluster = leader.term.cluster();
    cluster.record.bootstrapped = true;
    for region in initial_layout(&[KEYSPACE], voters, FIRST_REGION_ID) {
        cluster.regions.load(region);
    }
}

/// Resets the cluster to regions on stores 1 to 3, with all stores running.
fn reset_healthy(leader: &mut StateOwner) {
    reset(leader, Voters(&[1, 2, 3]), Running(ALL_STORES));
}

/// Replaces the region map with one that has a gap at the `unreported` region, if there is one.
fn report_all_regions_except(leader: &StateOwner, unreported: Option<u64>) {
    let mut map = RegionMap::default();
    for region in initial_layout(&[KEYSPACE], &[1, 2, 3], FIRST_REGION_ID) {
        if Some(region.id) != unreported {
            map.load(region);
        }
    }
    leader.term.cluster().regions = map;
}

fn edit_store(leader: &StateOwner, id: u64, edit: impl FnOnce(&mut Store)) {
    edit(leader.term.cluster().stores.get_mut(&id).unwrap());
}

fn edit_region(leader: &StateOwner, id: u64, edit: impl FnOnce(&mut Region)) {
    let mut cluster = leader.term.cluster();
    let mut region = cluster.regions.get(id).unwrap().region.clone();
    edit(&mut region);
    cluster.regions.load(region);
}

fn state_of(leader: &StateOwner, id: u64) -> Outcome {
    let cluster = leader.term.cluster();
    match cluster.stores.get(&id) {
        None => Outcome::Removed,
        Some(store) if store.record.draining => Outcome::Draining,
        Some(_) => Outcome::Unchanged,
    }
}

fn removal_request(id: u64) -> RetireRequest {
    RetireRequest {
        node: format!("n{id}"),
        address: String::new(),
        remove: true,
    }
}

/// Asks to retire a machine's stores, and returns the effect on store `id`. Also asserts that the store's name
/// is recorded exactly if the store is removed, and that a refusal changes nothing.
async fn retire(leader: &mut StateOwner, id: u64, request: RetireRequest) -> Outcome {
    let reply = leader.retire(request).await.unwrap();
    let state = state_of(leader, id);
    let is_recorded_as_retired = !leader.term.cluster().record.retired.is_empty();
    assert_eq!(is_recorded_as_retired, state == Outcome::Removed, "{reply:?}");
    if reply.is_ok() {
        return state;
    }
    assert_eq!(state, Outcome::Unchanged, "{reply:?}");
    Outcome::Refused
}

async fn drain(leader: &mut StateOwner, name: &str) -> Result<ChangeStoreReply, Status> {
    let request = ChangeStoreRequest {
        store: name.to_owned(),
        change: StoreChange::Drain.into(),
    };
    leader.change_store(request).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_leaves_only_when_other_stores_have_all_its_data() {
    let chainfire = Chainfire::start().await;
    let mut leader = become_leader(&chainfire).await;
    unreported_regions_delay_a_removal(&mut leader).await;
    only_a_lost_store_is_removed_despite_unreported_regions(&mut leader).await;
    only_the_named_machine_is_removed(&mut leader).await;
    a_removal_loses_no_write(&mut leader).await;
    a_removal_waits_for_stores_that_may_come_back(&mut leader).await;
    a_drain_needs_other_stores_and_an_unambiguous_name(&mut leader).await;
    a_recovery_skips_regions_with_a_quorum(&mut leader).await;
    a_rejoining_store_is_given_only_unchanged_initial_regions(&mut leader).await;
    only_current_reports_of_known_stores_are_stored(&mut leader).await;
    a_removed_leader_resigns_if_it_has_a_successor(&leader, chainfire.client("operator/root")).await;
}

async fn unreported_regions_delay_a_removal(leader: &mut StateOwner) {
    // Store 4 has no known replica. The gap is at the start, in the middle or at the end of the map.
    for (unreported, expected) in [
        (Some(100), Outcome::Draining),
        (Some(102), Outcome::Draining),
        (Some(104), Outcome::Draining),
        (None, Outcome::Removed),
    ] {
        reset_healthy(leader);
        report_all_regions_except(leader, unreported);
        let reply = leader.retire(removal_request(4)).await.unwrap().unwrap();
        let regions_that_may_need_the_store = reply.regions;
        assert_eq!(regions_that_may_need_the_store, u32::from(unreported.is_some()));
        assert_eq!(state_of(leader, 4), expected, "{unreported:?}");
    }

    // A learner delays the removal too.
    reset_healthy(leader);
    edit_region(leader, 100, |region| {
        region.replicas.push(Replica {
            store: 4,
            learner: true,
        });
    });
    assert_eq!(retire(leader, 4, removal_request(4)).await, Outcome::Draining);
}

async fn only_a_lost_store_is_removed_despite_unreported_regions(leader: &mut StateOwner) {
    // Store 4 is already draining, so `Draining` means that its removal was refused.
    for (unreported, running, expected) in [
        (Some(102), ALL_STORES, Outcome::Draining),
        (Some(102), &[1, 2, 3][..], Outcome::Removed),
        (None, ALL_STORES, Outcome::Removed),
    ] {
        reset(leader, Voters(&[1, 2, 3]), Running(running));
        edit_store(leader, 4, |store| store.record.draining = true);
        report_all_regions_except(leader, unreported);
        let request = ChangeStoreRequest {
            store: "4".to_owned(),
            change: StoreChange::Remove.into(),
        };
        let reply = leader.change_store(request).await.unwrap();
        assert_eq!(reply.is_ok(), expected == Outcome::Removed, "{reply:?}");
        assert_eq!(
            state_of(leader, 4),
            expected,
            "{unreported:?}, running {running:?}"
        );
    }
}

async fn only_the_named_machine_is_removed(leader: &mut StateOwner) {
    // Store 4 is on the machine `n4`, at 192.0.2.4.
    for (node, address, remove, expected) in [
        // The name matches, but the request asks only for a drain.
        ("n4", "", false, Outcome::Draining),
        // A part of the machine's name does not match.
        ("n", "192.0.2.5", true, Outcome::Unchanged),
        ("4", "", true, Outcome::Unchanged),
        // The address alone is enough for a match.
        ("other", "192.0.2.4", true, Outcome::Removed),
    ] {
        reset_healthy(leader);
        edit_store(leader, 4, |store| store.record.address = "192.0.2.4:1".to_owned());
        let request = RetireRequest {
            node: node.to_owned(),
            address: address.to_owned(),
            remove,
        };
        assert_eq!(retire(leader, 4, request).await, expected, "{node}, {address}");
    }
}

async fn a_removal_loses_no_write(leader: &mut StateOwner) {
    // Store 1 is to be removed.
    for (voters, running, expected) in [
        // The regions have a quorum, whether or not store 1 runs.
        (Voters(&[1, 2, 3]), Running(ALL_STORES), Outcome::Draining),
        (Voters(&[1, 2, 3]), Running(&[2, 3, 4]), Outcome::Draining),
        // Store 4, which would take the replicas, is down.
        (Voters(&[1, 2, 3]), Running(&[1, 2, 3]), Outcome::Refused),
        // Stores 1 and 2 are down. The only survivor of three voters may have missed writes.
        (Voters(&[1, 2, 3]), Running(&[3, 4]), Outcome::Refused),
        // The survivor of two voters has every write, because each write needed both.
        (Voters(&[1, 2]), Running(&[2, 3, 4]), Outcome::Removed),
        // No voter that stays is running.
        (Voters(&[1, 2]), Running(&[1, 3, 4]), Outcome::Refused),
        (Voters(&[1, 2]), Running(&[3, 4]), Outcome::Refused),
        (Voters(&[1]), Running(&[2, 3, 4]), Outcome::Refused),
    ] {
        reset(leader, voters, running);
        let outcome = retire(leader, 1, removal_request(1)).await;
        assert_eq!(
            outcome, expected,
            "voters {:?}, running {:?}",
            voters.0, running.0
        );
    }

    // Region 102 has only a learner on the surviving store 2. A learner may lack writes, and one such region
    // is enough for a refusal.
    reset(leader, Voters(&[1, 2]), Running(&[2, 3, 4]));
    edit_region(leader, 102, |region| region.replicas[1].learner = true);
    assert_eq!(retire(leader, 1, removal_request(1)).await, Outcome::Refused);
}

async fn a_removal_waits_for_stores_that_may_come_back(leader: &mut StateOwner) {
    // Store 1 is to be removed. `Unchanged` means that the leader waits instead of refusing or recovering.
    for (voters, running, restarting) in [
        // The store to be removed has only just fallen silent.
        (Voters(&[1, 2]), Running(&[2, 3, 4]), 1),
        (Voters(&[1, 2]), Running(&[2, 3]), 1),
        // The store that would take its replicas has only just fallen silent.
        (Voters(&[1, 2, 3]), Running(&[1, 2, 3]), 4),
    ] {
        reset(leader, voters, running);
        edit_store(leader, restarting, |store| {
            store.last_heartbeat = Some(Instant::now() - HEARTBEAT_TIMEOUT)
        });
        let outcome = retire(leader, 1, removal_request(1)).await;
        assert_eq!(
            outcome,
            Outcome::Unchanged,
            "voters {:?}, running {:?}",
            voters.0,
            running.0
        );
    }

    // A new leader waits too, because store 1 may not have sent its first heartbeat yet.
    reset(leader, Voters(&[1, 2, 3]), Running(&[2, 3, 4]));
    restart_term(leader);
    assert_eq!(retire(leader, 1, removal_request(1)).await, Outcome::Unchanged);
}

async fn a_drain_needs_other_stores_and_an_unambiguous_name(leader: &mut StateOwner) {
    // Store 4 cannot take the replicas while it is draining or stopping.
    reset_healthy(leader);
    edit_store(leader, 4, |store| store.record.draining = true);
    drain(leader, "1").await.unwrap_err();

    reset_healthy(leader);
    edit_store(leader, 4, |store| store.stopping = true);
    drain(leader, "1").await.unwrap_err();

    // A name that two running stores share is ambiguous.
    let name = "flaredb-1-n1";
    reset_healthy(leader);
    edit_store(leader, 4, |store| store.record.name = name.to_owned());
    drain(leader, name).await.unwrap_err();

    // Once store 1 is silent, the name refers to it, even if a retired store had that name too.
    edit_store(leader, 1, |store| store.last_heartbeat = None);
    leader.term.cluster().record.retired = vec![name.to_owned()];
    drain(leader, name).await.unwrap();
    assert_eq!(state_of(leader, 1), Outcome::Draining);
    assert_eq!(state_of(leader, 4), Outcome::Unchanged);
}

async fn a_recovery_skips_regions_with_a_quorum(leader: &mut StateOwner) {
    // Store 1 is down. A new leader refuses to recover, because it cannot tell yet which stores are lost.
    reset(leader, Voters(&[1, 2, 3]), Running(&[2, 3, 4]));
    restart_term(leader);
    let request = RecoverRegionsRequest::default();
    leader
        .recover_regions(request.clone())
        .await
        .unwrap()
        .unwrap_err();

    // Region 102 has only the voters 1 and 2, so it alone loses its quorum. The other regions still list
    // store 1, which is therefore drained and not removed.
    reset(leader, Voters(&[1, 2, 3]), Running(&[2, 3, 4]));
    edit_region(leader, 102, |region| region.replicas.truncate(2));
    let reply = leader.recover_regions(request).await.unwrap().unwrap();
    assert_eq!(reply.stores, [1]);
    assert_eq!(reply.regions.len(), 1);
    assert_eq!(state_of(leader, 1), Outcome::Draining);

    let cluster = leader.term.cluster();
    assert!(cluster.regions.get(102).is_none());
    // Region 102 lies between the raw keys (prefix `r`) and the transactional keys (prefix `x`).
    let key_in_region_102 = b"s";
    let replacement = &cluster.regions.find(key_in_region_102).unwrap().region;
    assert_eq!(replacement.replicas[0].store, 2, "the survivor has the data");
}

async fn a_rejoining_store_is_given_only_unchanged_initial_regions(leader: &mut StateOwner) {
    // Regions 100 to 102 have changed since they were created, so store 1 is given only 103 and 104.
    reset_healthy(leader);
    edit_store(leader, 1, |store| store.record.draining = true);
    edit_region(leader, 100, |region| region.epoch.version = 2);
    edit_region(leader, 101, |region| region.epoch.conf_ver = 2);
    edit_region(leader, 102, |region| {
        region.replicas.retain(|replica| replica.store != 1)
    });
    let request = JoinRequest {
        name: "flaredb-1-n1".to_owned(),
        address: "192.0.2.1:1".to_owned(),
        disk: 1,
        store: 1,
        ..JoinRequest::default()
    };
    let reply = leader.join(request.clone()).await.unwrap().unwrap();
    let ids: Vec<u64> = reply
        .regions
        .into_iter()
        .map(|bytes| Region::decode(bytes).unwrap().id)
        .collect();
    assert_eq!(ids, [103, 104]);
    assert_eq!(state_of(leader, 1), Outcome::Draining);

    // A store with a new disk has lost its Raft votes, so it must not get its old ID back.
    let replaced = JoinRequest {
        disk: 9,
        store: 0, // no ID yet
        ..request
    };
    // Use up IDs 1 to 4, which the fixture's stores took without allocating them.
    leader.alloc(4).await.unwrap().unwrap();
    let reply = leader.join(replaced).await.unwrap().unwrap();
    assert!(!ALL_STORES.contains(&reply.store));
    assert!(reply.regions.is_empty());
}

async fn only_current_reports_of_known_stores_are_stored(leader: &mut StateOwner) {
    // Only this step persists region 103, so the region is in storage only if the report was accepted.
    for (store, version, is_stored) in [
        (9, 3, false), // an unknown store
        (1, 1, false), // older than the map's version 2
        (1, 3, true),
    ] {
        reset_healthy(leader);
        edit_region(leader, 103, |region| region.epoch.version = 2);
        let mut region = leader.term.cluster().regions.get(103).unwrap().region.clone();
        region.epoch.version = version;
        let report = RegionReport {
            region: region.encode_to_vec().into(),
            ..RegionReport::default()
        };
        let request = HeartbeatRequest {
            store,
            regions: vec![report],
            ..HeartbeatRequest::default()
        };
        let is_known_store = ALL_STORES.contains(&store);
        assert_eq!(leader.heartbeat(request).await.unwrap().is_ok(), is_known_store);
        let stored = leader.storage.load().await.unwrap().cluster;
        assert_eq!(
            stored.regions.get(103).is_some(),
            is_stored,
            "store {store}, version {version}"
        );
    }
}

/// Must run last: it overwrites the election key, so `leader` cannot persist anything afterwards.
async fn a_removed_leader_resigns_if_it_has_a_successor(leader: &StateOwner, client: Client) {
    let own_member = r#"{"name":"flaredb-pd-n1","address":"192.0.2.1:1"}"#;
    let successor = r#"{"name":"flaredb-pd-n2","address":"192.0.2.2:1"}"#;
    client.put(LEADER_KEY, own_member).await.unwrap();
    let (shared, _events) = Shared::new();
    shared.set_term(Some(Arc::clone(&leader.term)));
    let service = PlacementService {
        shared,
        client: client.clone(),
        this_member: serde_json::from_str::<Member>(own_member).unwrap(),
        grants: Arc::default(),
    };
    // Without a successor, the leader stays.
    service.hand_over_if_removed(&removal_request(1)).await.unwrap();

    client
        .put("/flaredb/v1/members/192.0.2.2:1", successor)
        .await
        .unwrap();
    for (machine, remove, resigns) in [
        (2, true, false),  // another machine is removed
        (1, false, false), // the leader's machine is only drained
        (1, true, true),
    ] {
        let request = RetireRequest {
            remove,
            ..removal_request(machine)
        };
        // A leader that resigns fails the request, so that the client retries at the successor.
        let reply = service.hand_over_if_removed(&request).await;
        assert_eq!(reply.is_err(), resigns, "{request:?}");
        // A timeout of zero checks for the notification without waiting.
        let resignation = tokio::time::timeout(Duration::ZERO, leader.term.resignation.notified()).await;
        assert_eq!(resignation.is_ok(), resigns, "{request:?}");
    }
}
