//! Tests that database, barrier and restore records grant only the intended access, and never release data
//! that is still needed.
//!
//! The tests call the leader of the placement driver directly. Its type is `StateOwner`, and
//! `leader.term.cluster()` locks its in-memory state for reading or writing. The leader sends every store
//! the *rules*: a list of the databases, each with its quotas and the identities that may access it.
//!
//! The leader's handlers return nested results. The first `unwrap` is for a storage failure, and the inner
//! result says whether the request was accepted.

use chainfire_client::{Op, Txn};
use flaredb_client::gateway;
use flaredb_client::wire::own::{
    AdoptOrphanRequest, ChangeRequest, Project, ReconcileRequest, Rule, Rules, Settled,
};
use flaredb_core::access::Access;

use super::{KEYSPACE as BUILT_IN_KEYSPACE, *};
use crate::storage::RESTORE_KEY;

/// The keyspace of the database "shop".
const SHOP: KeyspaceId = KeyspaceId(50);
/// An identity that the record of "shop" grants access to.
const TENANT: &str = "tenant/acme";
/// The ID of the FlareDB cluster.
const CLUSTER_ID: u64 = 7;
const ALL_STORES: [u64; 4] = [1, 2, 3, 4];

fn shop_record() -> DatabaseRecord {
    DatabaseRecord {
        id: SHOP.0,
        name: "shop".to_owned(),
        identities: vec![TENANT.to_owned()],
        generation: 1,
        ..DatabaseRecord::default()
    }
}

/// The identity in a client certificate for "shop". It includes the database's generation, so a new
/// generation revokes the earlier certificates.
fn shop_client_identity(generation: u64) -> String {
    gateway::client_identity(None, "shop", generation)
}

/// Whether the identity may access any database. Also asserts that the placement driver and the rules for the
/// stores agree on this.
fn is_admitted(leader: &StateOwner, identity: &str) -> bool {
    let cluster = leader.term.cluster();
    let rules = cluster.rules().databases;
    let is_in_rules = rules
        .iter()
        .flat_map(|rule| &rule.identities)
        .any(|known| known == identity);
    assert_eq!(
        cluster.access_index.contains_key(identity),
        is_in_rules,
        "{identity}"
    );
    is_in_rules
}

fn record_of(leader: &StateOwner, id: KeyspaceId) -> DatabaseRecord {
    leader.term.cluster().databases[&id].clone()
}

/// Registers stores 1 to 4, where store N has disk N, and the regions 100 to 104. A store that is not in
/// `running` is registered but silent: it has sent no heartbeat.
fn register_stores(leader: &StateOwner, running: &[u64]) {
    let draining = [];
    set_stores(leader, running, &draining);
}

/// Forgets all databases and barriers, and registers all four stores as running.
fn reset(leader: &StateOwner) {
    *leader.term.cluster() = Cluster::default();
    register_stores(leader, &ALL_STORES);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_or_unreadable_records_never_grant_access_or_release_data() {
    let chainfire = Chainfire::start().await;
    let client = chainfire.client("operator/root");
    let mut leader = become_leader(&chainfire).await;
    an_unreadable_record_ends_the_term(&leader, &client).await;

    // There is no restore record, so the leader must assume that the other records come from a backup. The
    // next two scenarios share that state: the stores report what they know, and the leader corrects its
    // records.
    let mut loaded = leader.storage.load().await.unwrap();
    loaded.cluster.record.id = CLUSTER_ID;
    restore::begin_term(&client, &leader.storage, &mut loaded, now_ms())
        .await
        .unwrap();
    *leader.term.cluster() = loaded.cluster;
    register_stores(&leader, &ALL_STORES);
    only_a_store_of_this_cluster_is_readmitted(&mut leader).await;
    only_the_newest_rules_correct_a_database(&mut leader).await;

    // Each of these scenarios starts with `reset`, so it does not depend on the earlier ones.
    moving_to_another_project_revokes_credentials_permanently(&mut leader).await;
    revocation_and_deletion_end_all_access(&mut leader).await;
    an_orphan_is_adopted_without_its_credentials(&mut leader).await;
    a_tenant_advances_and_sees_only_its_own_safe_point(&leader).await;

    // This scenario continues with the safe point that the previous one left.
    nothing_is_collected_while_a_store_runs_an_older_release(&leader).await;

    // This scenario starts with `reset` again.
    nothing_is_erased_before_every_store_has_the_rules(&mut leader);
}

async fn an_unreadable_record_ends_the_term(leader: &StateOwner, client: &Client) {
    // This is neither a number nor a protobuf message.
    let garbage = "\u{7}";
    for key in [
        "/flaredb/v1/cluster",
        "/flaredb/v1/tso",
        "/flaredb/v1/ids",
        "/flaredb/v1/gc",
        "/flaredb/v1/gckeyspaces/0",
        "/flaredb/v1/barriers/all/00",
        "/flaredb/v1/databases/00000032",
        "/flaredb/v1/stores/0000000000000001",
        "/flaredb/v1/regions/0000000000000001",
    ] {
        client.put(key, garbage).await.unwrap();
        assert!(
            matches!(leader.storage.load().await, Err(TermError::Corrupt(_))),
            "{key}"
        );
        client.txn(Txn::new().then([Op::delete(key)])).await.unwrap();
    }

    // In protobuf, this sets field 1, the record's version, to 2.
    let version_2 = "\u{8}\u{2}";
    for value in [garbage, version_2] {
        client.put(RESTORE_KEY, value).await.unwrap();
        let mut loaded = leader.storage.load().await.unwrap();
        let result = restore::begin_term(client, &leader.storage, &mut loaded, now_ms()).await;
        assert!(matches!(result, Err(TermError::Corrupt(_))), "{value:?}");
    }
    let delete = Txn::new().then([Op::delete(RESTORE_KEY)]);
    client.txn(delete).await.unwrap();
}

fn reconcile_request(store: u64, disk: u64) -> ReconcileRequest {
    ReconcileRequest {
        cluster: CLUSTER_ID,
        store: Some(JoinRequest {
            store,
            disk,
            ..JoinRequest::default()
        }),
        replicas: 1,
        rules: None,
    }
}

async fn only_a_store_of_this_cluster_is_readmitted(leader: &mut StateOwner) {
    leader.remove_store(4).await.unwrap();
    for (cluster, store, disk, is_accepted) in [
        (CLUSTER_ID, 1, 9, false),     // a member's ID with another disk
        (CLUSTER_ID, 1, 1, true),      // a member
        (CLUSTER_ID, 4, 4, false),     // removed above
        (CLUSTER_ID, 0, 5, false),     // no store ID
        (CLUSTER_ID + 1, 5, 5, false), // another cluster
        (CLUSTER_ID, 5, 5, true),      // joined after the backup
    ] {
        let request = ReconcileRequest {
            cluster,
            ..reconcile_request(store, disk)
        };
        let reply = leader.reconcile(request).await.unwrap();
        assert_eq!(
            reply.is_ok(),
            is_accepted,
            "cluster {cluster}, store {store}, disk {disk}"
        );
    }
}

async fn only_the_newest_rules_correct_a_database(leader: &mut StateOwner) {
    // A record holds the ID of the Chainfire cluster in which it was last changed. If that is not the current
    // cluster, the record counts as coming from a backup. Flipping a bit of the current ID gives another ID.
    let earlier_chainfire_id = leader.term.cluster().restore.chainfire_cluster_id ^ 1;
    let from_backup = DatabaseRecord {
        changed_in_cluster: earlier_chainfire_id,
        ..shop_record()
    };
    leader.write_database(from_backup).await.unwrap();

    // The first report sets generation 2, and neither later report changes it: store 3 has older rules, and
    // store 2 has already reported.
    for (store, revision, generation) in [(2, 200, 2), (3, 150, 3), (2, 300, 4)] {
        let rule = Rule {
            keyspace: SHOP.0,
            name: "shop".to_owned(),
            identities: vec![shop_client_identity(generation), gateway::IDENTITY.to_owned()],
            ..Rule::default()
        };
        let request = ReconcileRequest {
            rules: Some(Rules {
                revision,
                databases: vec![rule],
            }),
            // Each store's disk has the same number as the store.
            ..reconcile_request(store, store)
        };
        leader.reconcile(request).await.unwrap().unwrap();
        assert!(
            is_admitted(leader, &shop_client_identity(2)),
            "store {store}, revision {revision}"
        );
    }

    // An orphan is a keyspace that the stores have but the leader had no record of. A built-in keyspace needs
    // no record, so it never becomes an orphan.
    let unknown = KeyspaceId(60);
    for (id, is_orphan) in [(SHOP, false), (unknown, true)] {
        leader.record_if_orphan(id).await.unwrap();
        assert_eq!(record_of(leader, id).orphan, is_orphan);
    }
    assert_eq!(record_of(leader, unknown).stage(), Stage::Gone);
    leader.record_if_orphan(BUILT_IN_KEYSPACE).await.unwrap();
    assert!(!leader.term.cluster().databases.contains_key(&BUILT_IN_KEYSPACE));
}

async fn moving_to_another_project_revokes_credentials_permanently(leader: &mut StateOwner) {
    let first = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";
    let second = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2e";
    // With `None`, the request leaves the project unchanged.
    let move_to = |project: Option<&str>| ChangeRequest {
        name: "shop".to_owned(),
        project: project.map(|id| Project {
            id: id.to_owned(),
            name: "web".to_owned(),
        }),
        ..ChangeRequest::default()
    };
    reset(leader);
    leader.write_database(shop_record()).await.unwrap();

    // A name is not a project ID.
    let move_by_name = move_to(Some("web"));
    leader.change_database(move_by_name).await.unwrap().unwrap_err();

    // A certificate is issued while the database is in the first project.
    let first_move = move_to(Some(first));
    leader.change_database(first_move).await.unwrap().unwrap();
    let issued_identity = gateway::client_identity(Some(first), "shop", record_of(leader, SHOP).generation);
    for (project, is_valid) in [
        (None, true),
        (Some(first), true),
        (Some(second), false),
        // Moving back does not make the certificate valid again.
        (Some(first), false),
    ] {
        leader.change_database(move_to(project)).await.unwrap().unwrap();
        assert_eq!(is_admitted(leader, &issued_identity), is_valid, "{project:?}");
    }
}

async fn revocation_and_deletion_end_all_access(leader: &mut StateOwner) {
    let change = |revoke_credentials| ChangeRequest {
        name: "shop".to_owned(),
        revoke_credentials,
        ..ChangeRequest::default()
    };
    reset(leader);
    leader.write_database(shop_record()).await.unwrap();
    for is_revoked in [false, true] {
        leader.change_database(change(is_revoked)).await.unwrap().unwrap();
        assert_eq!(is_admitted(leader, TENANT), !is_revoked);
        assert_eq!(is_admitted(leader, &shop_client_identity(1)), !is_revoked);
    }

    // Add deleted databases of the same name, with IDs just below and above the live database's. They still
    // list the tenant, but grant it no access.
    for id in [SHOP.0 - 1, SHOP.0 + 1] {
        let same_name = DatabaseRecord {
            id,
            stage: Stage::Deleting.into(),
            ..shop_record()
        };
        leader.write_database(same_name).await.unwrap();
    }
    assert!(!is_admitted(leader, TENANT));
    assert!(is_admitted(leader, gateway::IDENTITY));

    // The deletion picks the live database. Afterwards it can be neither accessed nor changed.
    assert_eq!(leader.delete_database("shop").await.unwrap().unwrap(), SHOP);
    assert!(!is_admitted(leader, gateway::IDENTITY));
    leader.change_database(change(false)).await.unwrap().unwrap_err();
    // Only the built-in keyspaces remain.
    assert_eq!(leader.term.cluster().keyspaces().len(), BUILT_IN.len());
}

/// An orphan is a keyspace whose record was lost. Adopting it makes it a database again.
async fn an_orphan_is_adopted_without_its_credentials(leader: &mut StateOwner) {
    let adoption = |id: KeyspaceId, name: &str| AdoptOrphanRequest {
        keyspace: id.0,
        name: name.to_owned(),
        project: None,
    };
    reset(leader);
    let orphan = DatabaseRecord {
        stage: Stage::Gone.into(),
        orphan: true,
        ..shop_record()
    };
    leader.write_database(orphan).await.unwrap();

    // An orphan can be neither accessed nor deleted as a database.
    assert!(!is_admitted(leader, TENANT));
    leader.delete_database("shop").await.unwrap().unwrap_err();

    // The name "iam" is taken by a built-in keyspace.
    let under_built_in_name = adoption(SHOP, "iam");
    leader
        .adopt_orphan(under_built_in_name)
        .await
        .unwrap()
        .unwrap_err();

    // After the adoption, the gateway has access but the old credentials do not.
    leader
        .adopt_orphan(adoption(SHOP, "shop"))
        .await
        .unwrap()
        .unwrap();
    assert!(is_admitted(leader, gateway::IDENTITY));
    assert!(!is_admitted(leader, TENANT));
    assert!(!is_admitted(leader, &shop_client_identity(1)));

    let second_adoption = adoption(SHOP, "other");
    leader.adopt_orphan(second_adoption).await.unwrap().unwrap_err();
}

/// Garbage collection may remove versions up to a keyspace's safe point, and a barrier holds that point back.
/// The built-in keyspace and `SHOP` stand for the keyspaces of two tenants.
async fn a_tenant_advances_and_sees_only_its_own_safe_point(leader: &StateOwner) {
    let gc_request = |id: KeyspaceId, ts: u64| SafePointRequest {
        keyspaces: Some(vec![id]),
        ts,
        now: 100,
    };
    let set_barrier = async |id: KeyspaceId, ts: u64, service: &'static str, ttl_s: i64| {
        let barrier = BarrierRequest {
            service: service.into(),
            ttl_s,
        };
        leader
            .update_barrier(gc_request(id, ts), barrier)
            .await
            .unwrap()
            .unwrap();
    };
    let advance_safe_point = async |id: KeyspaceId, ts: u64| {
        leader
            .update_safe_point(gc_request(id, ts))
            .await
            .unwrap()
            .unwrap()
    };
    reset(leader);

    // The first tenant sets barriers at timestamps 20 and 30.
    let ttl_s = 600;
    set_barrier(BUILT_IN_KEYSPACE, 20, "backup", ttl_s).await;
    set_barrier(BUILT_IN_KEYSPACE, 30, "report", ttl_s).await;

    // Another tenant removes a barrier with the same name (by a TTL of 0) and advances its own safe point.
    set_barrier(SHOP, 20, "backup", 0).await;
    assert_eq!(advance_safe_point(SHOP, 50).await, 50);

    // The first tenant's safe point has not moved, and its barrier at 20 still holds.
    assert_eq!(leader.term.cluster().safe_point(BUILT_IN_KEYSPACE), 0);
    assert_eq!(advance_safe_point(BUILT_IN_KEYSPACE, 50).await, 20);

    // Only the operator and the first tenant see the two barriers.
    let cluster = leader.term.cluster();
    for (access, visible) in [
        (Access::All, 2),
        (Access::Some([BUILT_IN_KEYSPACE].into()), 2),
        (Access::Some([SHOP].into()), 0),
    ] {
        assert_eq!(
            crate::gc_state::barriers(&cluster, &access).count(),
            visible,
            "{access:?}"
        );
    }
}

/// Stores report up to which timestamp each region is *settled*, that is, free of locks. The leader replies
/// with a settled timestamp for each keyspace, up to which the stores may collect garbage.
///
/// Expects the built-in keyspace to have a safe point above timestamp 5.
async fn nothing_is_collected_while_a_store_runs_an_older_release(leader: &StateOwner) {
    // Store 4 is silent, but it may come back, so the feature level of its release still counts.
    let running = [1, 2, 3];
    register_stores(leader, &running);
    // Collection needs feature level 1 on every store. Without it, the reply allows collection only up to
    // timestamp 0.
    for (oldest_level, collectable_ts) in [(0, 0), (1, 5)] {
        for (id, store) in &mut leader.term.cluster().stores {
            store.feature_level = if *id == 4 { oldest_level } else { 1 };
        }
        // Of the fixture's regions, only 103 holds transactional data of the built-in keyspace. It has no
        // locks up to timestamp 5.
        let report = Settled {
            region: 103,
            until: 5,
            version: 1,
        };
        let request = SettleRequest {
            regions: vec![report],
        };
        let now_ts = 100;
        let reply = leader.settle(request, now_ts).await.unwrap().unwrap();
        assert_eq!(reply.keyspaces[0].settled, collectable_ts);
    }
}

fn nothing_is_erased_before_every_store_has_the_rules(leader: &mut StateOwner) {
    reset(leader);
    leader.term.cluster().rules_revision = 1;
    for id in 1..=4 {
        assert!(!leader.term.all_stores_have_current_rules());
        leader.term.cluster().stores.get_mut(&id).unwrap().rules_revision = 1;
    }
    assert!(leader.term.all_stores_have_current_rules());

    // A new leader cannot be sure yet that it has heard from every live store.
    restart_term(leader);
    assert!(!leader.term.all_stores_have_current_rules());
}
