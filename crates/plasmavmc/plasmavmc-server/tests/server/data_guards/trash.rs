//! Tests of which trash entries a node is ordered to purge.

use chainfire_client::Op;
use hearth_types::Name;
use plasmavmc_client::agent::{TrashEntry, TrashReport};
use plasmavmc_core::StorageClass;
use plasmavmc_store::keys;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::trash::State;
use serde_json::json;
use uuid::Uuid;

use super::{LEADER, PROJECT, Records, VM, healthy, leader, lost, trash_item, vm};

pub(super) const RETENTION_MS: i64 = 3_600_000;

/// Returns a UUIDv7 with this timestamp, for use as an item id.
pub(super) fn id_at(time_ms: i64) -> Uuid {
    uuid::Builder::from_unix_timestamp_millis(time_ms.unsigned_abs(), &[0; 10]).into_uuid()
}

impl Records {
    /// Reports `entries` as the node's trash for `class`, and returns whether the node is ordered to purge
    /// anything.
    pub(super) async fn is_purged(&self, node: &Name, class: StorageClass, entries: &[String]) -> bool {
        let entries = entries.iter().map(|name| TrashEntry {
            name: name.clone(),
            used_bytes: 0,
        });
        let report = TrashReport {
            entries: entries.collect(),
            ..TrashReport::default()
        };
        !self
            .store
            .sync_trash(node, class, &report, RETENTION_MS)
            .await
            .unwrap()
            .is_empty()
    }

    pub(super) async fn trash_states(&self) -> Vec<State> {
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
    let records = Records::start().await;
    for (changes, expires) in [
        (json!({"created_at_ms": now_ms() - RETENTION_MS}), true),
        (json!({"reason": "replaced"}), true),
        (json!({"created_at_ms": now_ms() - RETENTION_MS + 300_000}), false),
        (json!({"reason": "superseded"}), false),
        (json!({"state": {"restoring": {"at_ms": now_ms()}}}), false),
        // An abandoned restore starts a new retention period.
        (json!({"state": {"restoring": {"at_ms": 0}}}), false),
    ] {
        let item = trash_item(&changes);
        records.reset().await;
        records.write(vec![item.put().unwrap()]).await;
        let is_purged = records
            .is_purged(&lost(), StorageClass::Local, &[item.entry(VM.as_uuid())])
            .await;
        assert_eq!(is_purged, expires, "{changes}");

        records.write(vec![item.put().unwrap()]).await;
        records.store.expire_trash(RETENTION_MS, &leader()).await.unwrap();
        let expected = if expires { State::Purging } else { item.state };
        assert_eq!(records.trash_states().await, [expected], "{changes}");
    }

    records
        .write(vec![trash_item(&json!({})).put().unwrap(), Op::delete(LEADER)])
        .await;
    records.store.expire_trash(RETENTION_MS, &leader()).await.unwrap();
    assert_eq!(records.trash_states().await, [State::Kept], "a former leader");

    let item = trash_item(&json!({"state": "purging"}));
    let entry = [item.entry(VM.as_uuid())];
    records.write(vec![item.put().unwrap()]).await;
    assert!(
        !records.is_purged(&healthy(), StorageClass::Local, &entry).await,
        "another node's copy"
    );
    assert!(
        !records.is_purged(&lost(), StorageClass::Shared, &entry).await,
        "another class's copy"
    );
    assert!(records.is_purged(&lost(), StorageClass::Local, &entry).await);

    let mut evicted = plasmavmc_store::migration::evicted(&vm(&json!({})), 1);
    evicted.trash_item = Some(item.id);
    records.put(&keys::evicted(&lost(), VM), &evicted).await;
    assert!(
        !records.is_purged(&lost(), StorageClass::Local, &[]).await,
        "the node has not moved the evicted VM to the trash yet"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_without_a_record_is_destroyed_only_if_it_is_old_and_unwanted() {
    let records = Records::start().await;
    let entry = |item: Uuid, reason: &str| format!("{item}.{}.{reason}", VM.as_uuid());
    let old = id_at(now_ms() - RETENTION_MS - 1000);
    let young = id_at(now_ms() - RETENTION_MS + 300_000);
    let restoring = json!({"disks": {"restore": {"entry": entry(old, "deleted"), "replaced_item": ""}}});
    for (case, entry, owner, is_purged, items) in [
        ("old", entry(old, "deleted"), None, true, 0),
        ("young", entry(young, "deleted"), None, false, 0),
        ("superseded", entry(old, "superseded"), None, false, 0),
        ("of a known VM", entry(old, "replaced"), Some(json!({})), false, 1),
        ("being restored", entry(old, "deleted"), Some(restoring), false, 0),
        (
            "being deleted",
            entry(old, "deleted"),
            Some(json!({"disks": {"trash_item": old}})),
            false,
            0,
        ),
    ] {
        records.reset().await;
        if let Some(changes) = owner {
            records.put_vm(&vm(&changes)).await;
        }
        assert_eq!(
            records.is_purged(&lost(), StorageClass::Local, &[entry]).await,
            is_purged,
            "{case}"
        );
        assert_eq!(
            records.store.trash(Some(PROJECT)).await.unwrap().len(),
            items,
            "{case}"
        );
    }

    records.reset().await;
    let item = trash_item(&json!({"id": old, "created_at_ms": now_ms()}));
    records.write(vec![item.put().unwrap()]).await;
    let sibling = format!("{old}.{}.deleted", Uuid::max());
    assert!(
        !records.is_purged(&lost(), StorageClass::Local, &[sibling]).await,
        "the entry belongs to an item that has not expired"
    );
}
