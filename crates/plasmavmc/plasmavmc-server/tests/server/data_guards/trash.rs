//! Tests of which trash entries a node is ordered to purge.
//!
//! An entry is a disk in a node's trash, named `ITEM.DISK.REASON`. An item is the control plane's record of
//! the entries that were trashed together. The items in these tests are on `lost_node()`.

use chainfire_client::Op;
use hearth_types::Name;
use plasmavmc_client::agent::{TrashEntry, TrashReport};
use plasmavmc_core::StorageClass;
use plasmavmc_store::keys;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::trash::TrashItemState;
use plasmavmc_store::vm::migration;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{LEADER, PROJECT, StoreFixture, VM, healthy_node, leader_guard, lost_node, trash_item, vm};

pub(super) const RETENTION_MS: i64 = 3_600_000;
/// An item with this much time left does not expire during a test.
const EXPIRY_MARGIN_MS: i64 = 300_000;

/// Returns a UUIDv7 with this timestamp, for use as an item id.
pub(super) fn id_at(time_ms: i64) -> Uuid {
    uuid::Builder::from_unix_timestamp_millis(time_ms.unsigned_abs(), &[0; 10]).into_uuid()
}

impl StoreFixture {
    /// Reports `entries` as the node's trash for `class`, and returns whether the node is ordered to purge
    /// anything.
    pub(super) async fn is_purge_ordered(
        &self,
        node: &Name,
        class: StorageClass,
        entries: &[String],
    ) -> bool {
        let entries = entries.iter().map(|name| TrashEntry {
            name: name.clone(),
            used_bytes: 0,
        });
        let report = TrashReport {
            entries: entries.collect(),
            ..TrashReport::default()
        };
        let orders = self
            .store
            .sync_trash(node, class, &report, RETENTION_MS)
            .await
            .unwrap();
        !orders.is_empty()
    }

    pub(super) async fn trash_states(&self) -> Vec<TrashItemState> {
        self.store
            .trash(None)
            .await
            .unwrap()
            .iter()
            .map(|item| item.value.state)
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_items_that_have_expired_or_were_purged_are_destroyed() {
    let fixture = StoreFixture::start().await;
    check_expiry(&fixture).await;
    check_former_leader_expires_nothing(&fixture).await;
    check_purge_order_recipient(&fixture).await;
}

/// An item can expire in two ways, which must agree: when its node reports the entry, and in the leader's
/// periodic pass.
async fn check_expiry(fixture: &StoreFixture) {
    // An item is created at time 0, long before the retention period, unless the row says otherwise.
    for (changes, expires) in [
        (json!({"created_at_ms": now_ms() - RETENTION_MS}), true),
        (json!({"reason": "replaced"}), true),
        (
            json!({"created_at_ms": now_ms() - RETENTION_MS + EXPIRY_MARGIN_MS}),
            false,
        ),
        // The disks that a failover left behind never expire.
        (json!({"reason": "superseded"}), false),
        (json!({"state": {"restoring": {"at_ms": now_ms()}}}), false),
        // An abandoned restore starts a new retention period.
        (json!({"state": {"restoring": {"at_ms": 0}}}), false),
    ] {
        // The node reports the entry.
        let item = trash_item(&changes);
        fixture.reset().await;
        fixture.write(vec![item.put().unwrap()]).await;
        let is_purged = fixture
            .is_purge_ordered(&lost_node(), StorageClass::Local, &[item.entry(VM.as_uuid())])
            .await;
        assert_eq!(is_purged, expires, "{changes}");

        // The leader's pass, on a fresh copy of the item.
        fixture.write(vec![item.put().unwrap()]).await;
        fixture
            .store
            .expire_trash(RETENTION_MS, &leader_guard())
            .await
            .unwrap();
        let expected = if expires {
            TrashItemState::Purging
        } else {
            item.state
        };
        assert_eq!(fixture.trash_states().await, [expected], "{changes}");
    }
}

/// Deleting the key `LEADER` deposes the leader, so the old item stays.
async fn check_former_leader_expires_nothing(fixture: &StoreFixture) {
    fixture
        .write(vec![trash_item(&json!({})).put().unwrap(), Op::delete(LEADER)])
        .await;
    fixture
        .store
        .expire_trash(RETENTION_MS, &leader_guard())
        .await
        .unwrap();
    assert_eq!(
        fixture.trash_states().await,
        [TrashItemState::Retained],
        "a former leader"
    );
}

/// A purge order goes only to the node and the storage class that hold the item.
async fn check_purge_order_recipient(fixture: &StoreFixture) {
    let item = trash_item(&json!({"state": "purging"}));
    let entry = [item.entry(VM.as_uuid())];
    fixture.write(vec![item.put().unwrap()]).await;
    assert!(
        !fixture
            .is_purge_ordered(&healthy_node(), StorageClass::Local, &entry)
            .await,
        "another node's copy"
    );
    assert!(
        !fixture
            .is_purge_ordered(&lost_node(), StorageClass::Shared, &entry)
            .await,
        "another class's copy"
    );
    assert!(
        fixture
            .is_purge_ordered(&lost_node(), StorageClass::Local, &entry)
            .await
    );

    // An eviction record tells the node to move its copy of the VM into this item.
    let evicted_epoch = 1;
    let mut evicted = migration::migration_eviction_record(&vm(&json!({})), evicted_epoch);
    evicted.trash_item = Some(item.id);
    fixture.put(&keys::evicted(&lost_node(), VM), &evicted).await;
    assert!(
        !fixture
            .is_purge_ordered(&lost_node(), StorageClass::Local, &[])
            .await,
        "the node has not moved the evicted VM to the trash yet"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrecorded_entry_is_destroyed_only_if_it_is_expired_and_unowned() {
    let fixture = StoreFixture::start().await;

    // An unrecorded entry has no item in the store, so its age is taken from the item id in its name.
    let entry = |item: Uuid, reason: &str| format!("{item}.{}.{reason}", VM.as_uuid());
    let expired_id = id_at(now_ms() - RETENTION_MS - 1000);
    let recent_id = id_at(now_ms() - RETENTION_MS + EXPIRY_MARGIN_MS);
    let restoring =
        json!({"disks": {"restore": {"entry": entry(expired_id, "deleted"), "replaced_item": ""}}});

    struct Case {
        case: &'static str,
        entry: String,
        /// The record fields of the VM that the entry's disk belongs to. `None` if that VM does not exist.
        owner: Option<Value>,
        is_purged: bool,
        /// The number of items that the store creates to record the entry.
        new_items: usize,
    }
    let cases = [
        Case {
            case: "old",
            entry: entry(expired_id, "deleted"),
            owner: None,
            is_purged: true,
            new_items: 0,
        },
        Case {
            case: "young",
            entry: entry(recent_id, "deleted"),
            owner: None,
            is_purged: false,
            new_items: 0,
        },
        Case {
            case: "superseded",
            entry: entry(expired_id, "superseded"),
            owner: None,
            is_purged: false,
            new_items: 0,
        },
        Case {
            case: "of a known VM",
            entry: entry(expired_id, "replaced"),
            owner: Some(json!({})),
            is_purged: false,
            new_items: 1,
        },
        Case {
            case: "being restored",
            entry: entry(expired_id, "deleted"),
            owner: Some(restoring),
            is_purged: false,
            new_items: 0,
        },
        Case {
            case: "being deleted",
            entry: entry(expired_id, "deleted"),
            owner: Some(json!({"disks": {"trash_item": expired_id}})),
            is_purged: false,
            new_items: 0,
        },
    ];
    for Case {
        case,
        entry,
        owner,
        is_purged,
        new_items,
    } in cases
    {
        fixture.reset().await;
        if let Some(changes) = owner {
            fixture.put_vm(&vm(&changes)).await;
        }
        assert_eq!(
            fixture
                .is_purge_ordered(&lost_node(), StorageClass::Local, &[entry])
                .await,
            is_purged,
            "{case}"
        );
        assert_eq!(
            fixture.store.trash(Some(PROJECT)).await.unwrap().len(),
            new_items,
            "{case}"
        );
    }

    check_entry_of_unexpired_item_is_kept(&fixture, expired_id).await;
}

/// If an entry's item exists, the item's creation time counts, not the time in its id. This holds even for an
/// entry that the item does not list.
async fn check_entry_of_unexpired_item_is_kept(fixture: &StoreFixture, expired_id: Uuid) {
    fixture.reset().await;
    let item = trash_item(&json!({"id": expired_id, "created_at_ms": now_ms()}));
    fixture.write(vec![item.put().unwrap()]).await;
    let unlisted_entry = format!("{expired_id}.{}.deleted", Uuid::max());
    assert!(
        !fixture
            .is_purge_ordered(&lost_node(), StorageClass::Local, &[unlisted_entry])
            .await,
        "the entry belongs to an item that has not expired"
    );
}
