//! Tests of records and claims that the background tasks must not remove. The *sweep* is the leader's
//! periodic pass that deletes dangling records; a *claim* reserves an address or a node's capacity. An
//! *orphan* is a VM or volume that a node has, but that belongs to no project.
//!
//! The test VM is on `lost_node()`, which is down. `healthy_node()` is up. `vm` and `vm_report` build a
//! default record, whose fields their JSON argument replaces.

use chainfire_client::Op;
use hearth_types::{Labels, Name};
use plasmavmc_client::agent::StorageReport;
use plasmavmc_client::{guard, names};
use plasmavmc_core::storage::{Location, Move};
use plasmavmc_core::{StorageClass, default_rules};
use plasmavmc_networks::security_deferred::delete_unused;
use plasmavmc_store::db::deferred::{DeferredDeletion, SECURITY_GROUPS};
use plasmavmc_store::keys;
use plasmavmc_store::network::security::address_claim;
use plasmavmc_store::records::{Replication, SecurityGroupRecord, assignment_of};
use serde_json::json;

use super::compares::migration_to_healthy_node;
use super::copies::vm_report;
use super::{
    IMAGE, LEADER, PROJECT, StoreFixture, VM, VOLUME, healthy_node, leader_guard, lost_node, vm, volume,
};
use crate::harness::name;

const NOW_MS: i64 = 0;
const REPLICATION_INTERVAL_S: u32 = 60;
/// An argument of the sweep that no test depends on, because no time passes.
const STUCK_TIMEOUT_MS: i64 = 60_000;
/// A record that this release cannot read, because its version is too new.
const FUTURE_VERSION_RECORD: &str = r#"{"version": 99}"#;

impl StoreFixture {
    async fn sweep(&self) {
        self.store
            .sweep(&leader_guard(), NOW_MS, STUCK_TIMEOUT_MS)
            .await
            .unwrap();
    }

    /// Brings the node's volume claims up to date, and returns whether it has any. A claim prevents the node
    /// from being removed.
    async fn has_claim_after_reconciling(&self, node: &Name) -> bool {
        self.store.reconcile_volume_claims(node).await.unwrap();
        self.node(node).await.alloc.value.alloc.volumes().count() > 0
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sweep_frees_only_resources_known_to_have_no_owner() {
    let fixture = StoreFixture::start().await;
    check_address_and_capacity(&fixture).await;
    check_unreadable_dns_record(&fixture).await;
    check_deleted_vm(&fixture).await;
    check_assignments(&fixture).await;
    check_replica_tasks(&fixture).await;
    check_reconciler_of_shared_volume(&fixture).await;
}

/// The state of the store in which the sweep finds a VM's claims.
#[derive(Clone, Copy, Debug, PartialEq)]
enum ClaimCase {
    VmIsGone,
    VmExists,
    VmIsOrphan,
    VmIsUnreadable,
    /// The VM is gone, but the server that sweeps is no longer the leader.
    LeaderIsDeposed,
}

/// An address and a node's capacity are freed only by the leader, and only if their VM is certainly gone.
async fn check_address_and_capacity(fixture: &StoreFixture) {
    let store = &fixture.store;
    let web = vm(&json!({}));
    let vm_key = keys::vm(PROJECT, VM);
    let shared_network = None;
    let address_key = keys::address(shared_network, web.placement.address);

    for case in [
        ClaimCase::VmIsGone,
        ClaimCase::VmExists,
        ClaimCase::VmIsOrphan,
        ClaimCase::VmIsUnreadable,
        ClaimCase::LeaderIsDeposed,
    ] {
        // Claim an address and some of the node's capacity for the VM.
        fixture.reset().await;
        fixture.put(&address_key, &address_claim(&web)).await;
        let claim_capacity = store
            .update_claims_writes(&lost_node(), |alloc| alloc.restore(VM, web.resources))
            .await
            .unwrap();
        assert!(fixture.commit(claim_capacity).await);

        match case {
            ClaimCase::VmIsGone => {}
            ClaimCase::VmExists => fixture.put_vm(&web).await,
            ClaimCase::VmIsOrphan => fixture.put_orphan_vm(web.clone()).await,
            ClaimCase::VmIsUnreadable => fixture.put_text(&vm_key, FUTURE_VERSION_RECORD).await,
            ClaimCase::LeaderIsDeposed => fixture.write(vec![Op::delete(LEADER)]).await,
        }

        let outcome = store.sweep(&leader_guard(), NOW_MS, STUCK_TIMEOUT_MS).await;
        assert_eq!(outcome.is_err(), case == ClaimCase::VmIsUnreadable, "{case:?}");
        let is_kept = case != ClaimCase::VmIsGone;
        assert_eq!(fixture.has_key(&address_key).await, is_kept, "{case:?}");
        let claims = fixture.node(&lost_node()).await.alloc.value.alloc;
        assert_eq!(claims.claim_of(VM).is_some(), is_kept, "{case:?}");
    }
}

/// An unreadable DNS record is kept.
async fn check_unreadable_dns_record(fixture: &StoreFixture) {
    fixture.reset().await;
    let dns_key = format!("{}default/web", names::PREFIX);
    fixture.put_text(&dns_key, "unreadable").await;
    fixture.sweep().await;
    assert!(fixture.has_key(&dns_key).await);
}

/// A deleted VM is released only if it was reported gone in its current epoch, which counts its placements.
async fn check_deleted_vm(fixture: &StoreFixture) {
    let vm_key = keys::vm(PROJECT, VM);
    fixture.reset().await;
    fixture.put_vm(&vm(&json!({"desired": "deleted"}))).await;
    let current_epoch = 3;
    for (epoch, is_kept) in [(current_epoch - 1, true), (current_epoch, false)] {
        let gone = vm_report(&json!({"phase": "gone", "epoch": epoch}));
        fixture.put(&keys::observed(VM), &gone).await;
        fixture.sweep().await;
        assert_eq!(fixture.has_key(&vm_key).await, is_kept, "gone in epoch {epoch}");
    }
}

/// An assignment key ties a VM to a node. The target of a migration keeps its assignment, while the sweep
/// removes that of an unrelated node.
async fn check_assignments(fixture: &StoreFixture) {
    let store = &fixture.store;
    let web = vm(&json!({}));
    fixture.reset().await;
    // The migration's source must be up, so give the lost node a session.
    fixture.put_text(&keys::session(&lost_node()), "{}").await;
    fixture
        .put_vm(&vm(&json!({"migration": migration_to_healthy_node()})))
        .await;
    for (node, is_migration_target) in [(healthy_node(), true), (name("former"), false)] {
        let key = keys::assign(&node, VM);
        fixture.put(&key, &assignment_of(&web)).await;
        assert_eq!(
            store.assignments(&node).await.unwrap().vms.len(),
            usize::from(is_migration_target),
            "{node}"
        );
        assert_eq!(
            store.assigned_vm(PROJECT, VM, &node).await.unwrap().is_some(),
            is_migration_target,
            "{node}"
        );
        // The VM is not placed on either node, because the migration has not finished.
        assert!(store.vms_on(&node).await.unwrap().is_empty(), "{node}");
        fixture.sweep().await;
        assert_eq!(fixture.has_key(&key).await, is_migration_target, "{node}");
    }
}

/// A node that is shutting down may still have a shared volume open, so it keeps the volume until its session
/// ends.
async fn check_reconciler_of_shared_volume(fixture: &StoreFixture) {
    fixture.reset().await;
    let mut shared = volume(StorageClass::Shared);
    shared.volume = shared.volume.assign_reconciler(lost_node().as_str());
    fixture.put_volume(&shared).await;
    let reconciler_after_sweep = async || {
        fixture.sweep().await;
        name(fixture.volume().await.value.volume.reconciler().unwrap())
    };

    let session_key = keys::session(&lost_node());
    fixture.put_text(&session_key, r#"{"is_stopping": true}"#).await;
    assert_eq!(reconciler_after_sweep().await, lost_node());

    fixture.write(vec![Op::delete(session_key)]).await;
    assert_eq!(reconciler_after_sweep().await, healthy_node());
}

/// The task that deletes a replica remains until it is done or its node is removed.
async fn check_replica_tasks(fixture: &StoreFixture) {
    let store = &fixture.store;
    let web = vm(&json!({}));
    fixture.reset().await;

    // The node gets two tasks: to keep one replica and to delete another.
    let replica = Replication::new(lost_node(), REPLICATION_INTERVAL_S);
    let obsolete = Replication::new(lost_node(), REPLICATION_INTERVAL_S);
    fixture
        .write(vec![
            replica.keep_replica_op(&web).unwrap(),
            obsolete.delete_replica_op().unwrap(),
        ])
        .await;

    // A report without `done` ends neither task.
    let unfinished = StorageReport {
        id: obsolete.id.clone(),
        ..StorageReport::default()
    };
    store
        .apply_storage_report(&lost_node(), &unfinished)
        .await
        .unwrap();
    fixture.sweep().await;
    assert_eq!(fixture.tasks(&lost_node()).await.len(), 2);

    // Once the node is removed, the sweep drops only the deletion task.
    fixture
        .write(vec![Op::delete(keys::node_info(&lost_node()))])
        .await;
    fixture.sweep().await;
    let tasks = fixture.tasks(&lost_node()).await;
    assert_eq!(tasks.len(), 1);
    assert_eq!(
        tasks[0].id, replica.id,
        "a removed node may join again with its replica"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_copy_that_may_be_needed_has_a_claim_on_its_node() {
    let fixture = StoreFixture::start().await;
    fixture.reset().await;
    let mut local = volume(StorageClass::Local);
    fixture.put_volume(&local).await;
    assert!(fixture.has_claim_after_reconciling(&lost_node()).await);
    assert!(!fixture.has_claim_after_reconciling(&healthy_node()).await);

    // A copy that is being made has a claim too, whether for a move of the volume or a migration of its VM.
    let to = Location {
        node: Some(healthy_node().to_string()),
        ..local.volume.location()
    };
    let copy_epoch = 2;
    let mut migrating = migration_to_healthy_node();
    migrating.volumes.push(local.copy_at(to.clone(), copy_epoch));
    local.volume.moving = Some(Box::new(Move {
        id: "move".to_owned(),
        to,
        epoch: copy_epoch,
        sender: lost_node().to_string(),
    }));
    fixture.put_volume(&local).await;
    assert!(
        fixture.has_claim_after_reconciling(&healthy_node()).await,
        "the target of a move"
    );
    assert!(
        fixture.has_claim_after_reconciling(&lost_node()).await,
        "the source of a move"
    );

    // The migration, in a store that no longer has the move.
    fixture.reset().await;
    fixture.put_vm(&vm(&json!({"migration": migrating}))).await;
    assert!(
        fixture.has_claim_after_reconciling(&healthy_node()).await,
        "the target of a migration"
    );

    // An orphan volume has a claim only if it is stored on the node itself.
    for (class, is_claimed) in [(StorageClass::Local, true), (StorageClass::Shared, false)] {
        fixture.put_orphan_volume(class).await;
        assert_eq!(
            fixture.has_claim_after_reconciling(&lost_node()).await,
            is_claimed,
            "an orphan, {class:?}"
        );
    }

    check_replica_claims(&fixture).await;
}

/// A replica has a claim unless its node is down while the VM's node is up.
async fn check_replica_claims(fixture: &StoreFixture) {
    // A node is up if it has a session key.
    let node_with_session = name("also-healthy");
    let node_without_session = name("also-lost");
    for (vm_node, replica_node, is_claimed) in [
        (node_with_session.clone(), healthy_node(), true),
        (node_without_session, lost_node(), true),
        (healthy_node(), lost_node(), false),
    ] {
        fixture.reset().await;
        fixture.put_text(&keys::session(&node_with_session), "{}").await;
        let replication = Replication::new(replica_node.clone(), REPLICATION_INTERVAL_S);
        let mut replicated = vm(&json!({"disks": {"replication": replication}}));
        replicated.placement.node = vm_node.clone();
        fixture.put_vm(&replicated).await;
        assert_eq!(
            fixture.has_claim_after_reconciling(&replica_node).await,
            is_claimed,
            "from {vm_node} to {replica_node}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_record_is_not_treated_as_absent() {
    let fixture = StoreFixture::start().await;
    let store = &fixture.store;
    fixture.reset().await;
    // Without any records, the searches succeed and find nothing.
    assert!(store.find_vm_using_image(IMAGE).await.unwrap().is_none());
    assert!(store.find_volume_awaiting_image(IMAGE).await.unwrap().is_none());
    assert!(store.owners().await.unwrap().is_empty());

    // A project counts as an owner of resources even if its only record is unreadable.
    for key in [
        keys::vm(PROJECT, VM),
        keys::volume(PROJECT, VOLUME),
        keys::image(Some(PROJECT), IMAGE),
        keys::networks(PROJECT),
    ] {
        fixture.reset().await;
        fixture.put_text(&key, FUTURE_VERSION_RECORD).await;
        assert!(store.owners().await.unwrap().contains(&PROJECT), "{key}");
    }

    // A search fails if it meets an unreadable record.
    fixture
        .put_text(&keys::vm(PROJECT, VM), FUTURE_VERSION_RECORD)
        .await;
    assert!(store.find_vm_using_image(IMAGE).await.is_err());
    assert!(store.vms_of(PROJECT).await.is_err());
    fixture
        .put_text(&keys::volume(PROJECT, VOLUME), FUTURE_VERSION_RECORD)
        .await;
    assert!(store.find_volume_awaiting_image(IMAGE).await.is_err());
    let public_image_key = keys::image(None, IMAGE);
    fixture.put_text(&public_image_key, FUTURE_VERSION_RECORD).await;
    assert!(store.images().await.is_err());

    check_unreadable_fencing_record(&fixture).await;
}

/// A node cannot be fenced if the record of its fencing agent, which is called its guard, is unreadable.
async fn check_unreadable_fencing_record(fixture: &StoreFixture) {
    let store = &fixture.store;
    let key = guard::record_key(lost_node().as_str());
    let future_version = 99;
    let current_version = 1;
    for (version, is_readable) in [(future_version, false), (current_version, true)] {
        let record = json!({"version": version, "node": lost_node(), "boot_id": "", "incarnation": ""});
        fixture.put_text(&key, &record.to_string()).await;
        assert_eq!(
            store.guards().await.unwrap()[&lost_node()].record.is_some(),
            is_readable
        );
        let revision = store.client().get(&key).await.unwrap().unwrap().mod_revision;
        // An error counts as not fenced.
        let is_fenced = store
            .fence(&lost_node(), revision, NOW_MS, &leader_guard())
            .await
            .unwrap_or(false);
        assert_eq!(is_fenced, is_readable, "version {version}");
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum GroupCase {
    Unused,
    /// A newer group has the same name.
    CreatedAgain,
    HasVm,
    NamedByRuleOfAnotherGroup,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deferred_deletion_spares_a_security_group_that_is_used_or_newer() {
    let fixture = StoreFixture::start().await;
    let web = name("web");
    let key = keys::security_group(PROJECT, &web);

    let created_at_ms = 5;
    // Every group built here has a rule that refers to the group `web`.
    let group = |group_name: &str| SecurityGroupRecord {
        version: 1,
        name: name(group_name),
        rules: default_rules(&web).into_iter().collect(),
        created_at_ms,
        labels: Labels::default(),
    };

    // The marker asks for the group with this name and creation time to be deleted once it is unused.
    for case in [
        GroupCase::Unused,
        GroupCase::CreatedAgain,
        GroupCase::HasVm,
        GroupCase::NamedByRuleOfAnotherGroup,
    ] {
        fixture.reset().await;
        let marker = DeferredDeletion::new(Some(PROJECT), &web, created_at_ms);
        fixture.write(vec![marker.write(SECURITY_GROUPS).unwrap()]).await;
        let mut marked = group("web");
        match case {
            GroupCase::Unused => {}
            GroupCase::CreatedAgain => marked.created_at_ms = created_at_ms + 1,
            GroupCase::HasVm => fixture.put_vm(&vm(&json!({"security_groups": [web]}))).await,
            GroupCase::NamedByRuleOfAnotherGroup => {
                let db_key = keys::security_group(PROJECT, &name("db"));
                fixture.put(&db_key, &group("db")).await;
            }
        }
        fixture.put(&key, &marked).await;
        delete_unused(&fixture.store, Some(PROJECT)).await.unwrap();
        let is_kept = case != GroupCase::Unused;
        assert_eq!(fixture.has_key(&key).await, is_kept, "{case:?}");
    }
}
