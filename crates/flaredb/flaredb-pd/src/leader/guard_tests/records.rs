//! Tests that database, barrier and restore records grant only the intended access, and never release data
//! that is still needed.
//!
//! The rules are each database's access and quotas, of which every store keeps a copy. A barrier holds back
//! garbage collection. An orphan is a keyspace that the stores have but the leader had no record of. A
//! database's generation is part of the identity in its client certificates, so a new generation revokes
//! them.
//!
//! The leader's handlers return nested results. The first `unwrap` is for a storage failure, and the inner
//! result says whether the request was accepted.

use chainfire_client::{Op, Txn};
use flaredb_client::gateway;
use flaredb_client::wire::own::{
    AdoptOrphanRequest, ChangeRequest, Project, ReconcileRequest, Rule, Rules, Settled,
};
use flaredb_core::access::Access;

use super::*;
use crate::storage::RESTORE_KEY;

const SHOP: KeyspaceId = KeyspaceId(50);
const TENANT: &str = "tenant/acme";
/// The ID of the FlareDB cluster.
const CLUSTER_ID: u64 = 7;

fn shop_record() -> DatabaseRecord {
    DatabaseRecord {
        id: SHOP.0,
        name: "shop".to_owned(),
        identities: vec![TENANT.to_owned()],
        generation: 1,
        ..DatabaseRecord::default()
    }
}

fn shop_client_identity(generation: u64) -> String {
    gateway::client_identity(None, "shop", generation)
}

/// Whether the identity may access any database. Also asserts that the placement driver and the rules for the
/// stores agree on this.
fn is_admitted(owner: &StateOwner, identity: &str) -> bool {
    let cluster = owner.term.cluster();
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

fn record_of(owner: &StateOwner, id: KeyspaceId) -> DatabaseRecord {
    owner.term.cluster().databases[&id].clone()
}

/// Forgets all databases and barriers, and registers the running stores 1 to 4. Store N has disk N.
fn reset(owner: &StateOwner) {
    *owner.term.cluster() = Cluster::default();
    set_stores(owner, &[1, 2, 3, 4], &[]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_or_unreadable_records_never_grant_access_or_release_data() {
    let chainfire = Chainfire::start().await;
    let client = chainfire.client("operator/root");
    let mut owner = become_leader(&chainfire).await;
    an_unreadable_record_ends_the_term(&owner, &client).await;

    // There is no restore record, so the leader must assume that the other records come from a backup. In the
    // next two steps, the stores report what they know and the leader corrects its records.
    let mut loaded = owner.storage.load().await.unwrap();
    loaded.cluster.record.id = CLUSTER_ID;
    restore::begin_term(&client, &owner.storage, &mut loaded, now_ms())
        .await
        .unwrap();
    *owner.term.cluster() = loaded.cluster;
    set_stores(&owner, &[1, 2, 3, 4], &[]);
    only_a_store_of_this_cluster_is_readmitted(&mut owner).await;
    only_the_newest_rules_correct_a_database(&mut owner).await;

    moving_to_another_project_revokes_credentials_permanently(&mut owner).await;
    revocation_and_deletion_end_all_access(&mut owner).await;
    an_orphan_is_adopted_without_its_credentials(&mut owner).await;
    a_tenant_advances_and_sees_only_its_own_safe_point(&owner).await;
    nothing_is_collected_while_a_store_runs_an_older_release(&owner).await;
    nothing_is_erased_before_every_store_has_the_rules(&mut owner);
}

async fn an_unreadable_record_ends_the_term(owner: &StateOwner, client: &Client) {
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
            matches!(owner.storage.load().await, Err(TermError::Corrupt(_))),
            "{key}"
        );
        client.txn(Txn::new().then([Op::delete(key)])).await.unwrap();
    }

    // In protobuf, this sets field 1, the record's version, to 2.
    let version_2 = "\u{8}\u{2}";
    for value in [garbage, version_2] {
        client.put(RESTORE_KEY, value).await.unwrap();
        let mut loaded = owner.storage.load().await.unwrap();
        let result = restore::begin_term(client, &owner.storage, &mut loaded, now_ms()).await;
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

async fn only_a_store_of_this_cluster_is_readmitted(owner: &mut StateOwner) {
    owner.remove_store(4).await.unwrap();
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
        let reply = owner.reconcile(request).await.unwrap();
        assert_eq!(
            reply.is_ok(),
            is_accepted,
            "cluster {cluster}, store {store}, disk {disk}"
        );
    }
}

async fn only_the_newest_rules_correct_a_database(owner: &mut StateOwner) {
    // The record was changed in another Chainfire cluster, so it counts as coming from a backup. Flipping a
    // bit yields such an ID.
    let earlier_chainfire_id = owner.term.cluster().restore.chainfire_cluster_id ^ 1;
    let from_backup = DatabaseRecord {
        changed_in_cluster: earlier_chainfire_id,
        ..shop_record()
    };
    owner.write_database(from_backup).await.unwrap();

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
        owner.reconcile(request).await.unwrap().unwrap();
        assert!(
            is_admitted(owner, &shop_client_identity(2)),
            "store {store}, revision {revision}"
        );
    }

    // Only a keyspace without a record becomes an orphan. A built-in keyspace needs no record.
    let unknown = KeyspaceId(60);
    for (id, is_orphan) in [(SHOP, false), (unknown, true)] {
        owner.record_if_orphan(id).await.unwrap();
        assert_eq!(record_of(owner, id).orphan, is_orphan);
    }
    assert_eq!(record_of(owner, unknown).stage(), Stage::Gone);
    owner.record_if_orphan(KEYSPACE).await.unwrap();
    assert!(!owner.term.cluster().databases.contains_key(&KEYSPACE));
}

async fn moving_to_another_project_revokes_credentials_permanently(owner: &mut StateOwner) {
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
    reset(owner);
    owner.write_database(shop_record()).await.unwrap();

    // A name is not a project ID.
    let move_by_name = move_to(Some("web"));
    owner.change_database(move_by_name).await.unwrap().unwrap_err();

    // A certificate is issued while the database is in the first project.
    let first_move = move_to(Some(first));
    owner.change_database(first_move).await.unwrap().unwrap();
    let issued_identity = gateway::client_identity(Some(first), "shop", record_of(owner, SHOP).generation);
    for (project, is_valid) in [
        (None, true),
        (Some(first), true),
        (Some(second), false),
        // Moving back does not make the certificate valid again.
        (Some(first), false),
    ] {
        owner.change_database(move_to(project)).await.unwrap().unwrap();
        assert_eq!(is_admitted(owner, &issued_identity), is_valid, "{project:?}");
    }
}

async fn revocation_and_deletion_end_all_access(owner: &mut StateOwner) {
    let change = |revoke_credentials| ChangeRequest {
        name: "shop".to_owned(),
        revoke_credentials,
        ..ChangeRequest::default()
    };
    reset(owner);
    owner.write_database(shop_record()).await.unwrap();
    for is_revoked in [false, true] {
        owner.change_database(change(is_revoked)).await.unwrap().unwrap();
        assert_eq!(is_admitted(owner, TENANT), !is_revoked);
        assert_eq!(is_admitted(owner, &shop_client_identity(1)), !is_revoked);
    }

    // Add deleted databases of the same name, with IDs just below and above the live database's. They still
    // list the tenant, but grant it no access.
    for id in [SHOP.0 - 1, SHOP.0 + 1] {
        let same_name = DatabaseRecord {
            id,
            stage: Stage::Deleting.into(),
            ..shop_record()
        };
        owner.write_database(same_name).await.unwrap();
    }
    assert!(!is_admitted(owner, TENANT));
    assert!(is_admitted(owner, gateway::IDENTITY));

    // The deletion picks the live database. Afterwards it can be neither accessed nor changed.
    assert_eq!(owner.delete_database("shop").await.unwrap().unwrap(), SHOP);
    assert!(!is_admitted(owner, gateway::IDENTITY));
    owner.change_database(change(false)).await.unwrap().unwrap_err();
    assert_eq!(owner.term.cluster().keyspaces().len(), BUILT_IN.len());
}

async fn an_orphan_is_adopted_without_its_credentials(owner: &mut StateOwner) {
    let adoption = |id: KeyspaceId, name: &str| AdoptOrphanRequest {
        keyspace: id.0,
        name: name.to_owned(),
        project: None,
    };
    reset(owner);
    let orphan = DatabaseRecord {
        stage: Stage::Gone.into(),
        orphan: true,
        ..shop_record()
    };
    owner.write_database(orphan).await.unwrap();

    // An orphan can be neither accessed nor deleted as a database.
    assert!(!is_admitted(owner, TENANT));
    owner.delete_database("shop").await.unwrap().unwrap_err();

    let under_built_in_name = adoption(SHOP, "iam");
    owner
        .adopt_orphan(under_built_in_name)
        .await
        .unwrap()
        .unwrap_err();

    // After the adoption, the gateway has access but the old credentials do not.
    owner.adopt_orphan(adoption(SHOP, "shop")).await.unwrap().unwrap();
    assert!(is_admitted(owner, gateway::IDENTITY));
    assert!(!is_admitted(owner, TENANT));
    assert!(!is_admitted(owner, &shop_client_identity(1)));

    let second_adoption = adoption(SHOP, "other");
    owner.adopt_orphan(second_adoption).await.unwrap().unwrap_err();
}

async fn a_tenant_advances_and_sees_only_its_own_safe_point(owner: &StateOwner) {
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
        owner
            .update_barrier(gc_request(id, ts), barrier)
            .await
            .unwrap()
            .unwrap();
    };
    let advance_safe_point = async |id: KeyspaceId, ts: u64| {
        owner
            .update_safe_point(gc_request(id, ts))
            .await
            .unwrap()
            .unwrap()
    };
    reset(owner);

    // The tenant of `KEYSPACE` sets barriers at timestamps 20 and 30.
    let ttl_s = 600;
    set_barrier(KEYSPACE, 20, "backup", ttl_s).await;
    set_barrier(KEYSPACE, 30, "report", ttl_s).await;

    // Another tenant removes a barrier with the same name (by a TTL of 0) and advances its own safe point.
    set_barrier(SHOP, 20, "backup", 0).await;
    assert_eq!(advance_safe_point(SHOP, 50).await, 50);

    // The first tenant's safe point has not moved, and its barrier at 20 still holds.
    assert_eq!(owner.term.cluster().safe_point(KEYSPACE), 0);
    assert_eq!(advance_safe_point(KEYSPACE, 50).await, 20);

    // Only the operator and the first tenant see the two barriers.
    let cluster = owner.term.cluster();
    for (access, visible) in [
        (Access::All, 2),
        (Access::Some([KEYSPACE].into()), 2),
        (Access::Some([SHOP].into()), 0),
    ] {
        assert_eq!(
            crate::gc_state::barriers(&cluster, &access).count(),
            visible,
            "{access:?}"
        );
    }
}

async fn nothing_is_collected_while_a_store_runs_an_older_release(owner: &StateOwner) {
    // Store 4 is silent, but it may come back, so the feature level of its release still counts.
    set_stores(owner, &[1, 2, 3], &[]);
    // Collection needs feature level 1 on every store. Without it, the reply allows collection only up to
    // timestamp 0.
    for (oldest_level, collectable_ts) in [(0, 0), (1, 5)] {
        for (id, store) in &mut owner.term.cluster().stores {
            store.feature_level = if *id == 4 { oldest_level } else { 1 };
        }
        // Region 103, the only transactional region of `KEYSPACE`, has no locks up to timestamp 5.
        let report = Settled {
            region: 103,
            until: 5,
            version: 1,
        };
        let request = SettleRequest {
            regions: vec![report],
        };
        let now_ts = 100;
        let reply = owner.settle(request, now_ts).await.unwrap().unwrap();
        assert_eq!(reply.keyspaces[0].settled, collectable_ts);
    }
}

fn nothing_is_erased_before_every_store_has_the_rules(owner: &mut StateOwner) {
    reset(owner);
    owner.term.cluster().rules_revision = 1;
    for id in 1..=4 {
        assert!(!owner.term.all_stores_have_current_rules());
        owner.term.cluster().stores.get_mut(&id).unwrap().rules_revision = 1;
    }
    assert!(owner.term.all_stores_have_current_rules());

    // A new leader cannot be sure yet that it has heard from every live store.
    restart_term(owner);
    assert!(!owner.term.all_stores_have_current_rules());
}
