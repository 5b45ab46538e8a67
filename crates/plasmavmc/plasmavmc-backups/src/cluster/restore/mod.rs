//! PlasmaVMC's part of `hearth cluster restore`. It starts when Chainfire's records have been restored, but
//! the images and disks are still missing.
//!
//! ```text
//!   handover file --before the server listens--> VMs held, volumes read-only, one record each     (prepare.rs)
//!                 --as each node is up---------> data imported, VM released and started            (import.rs)
//! ```
//!
//! The CLI describes the restore to this server in the *handover file*. A *hold* keeps a VM from starting.
//!
//! A VM never starts by itself on an empty disk. It is either held until its data is imported, or stopped and
//! listed as not restored.

pub mod import;
pub mod prepare;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, ProjectId, VmId, VolumeId};
use iam_client::OpContext;
use plasmavmc_client::backups::cluster::{ClusterRestore, PendingRestore};
use plasmavmc_store::Store;
use plasmavmc_store::db::codec::Record;
use plasmavmc_store::records::VmRecord;
use plasmavmc_vms::error::precondition;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::Backups;

pub use self::prepare::prepare;

const RESTORE_KEY: &str = "/plasmavmc/v1/clusterrestore/info";
const ITEMS_PREFIX: &str = "/plasmavmc/v1/clusterrestore/items/";
/// The id of the holds that a cluster restore puts on VMs. Other holds have the id of their job.
const RESTORE_HOLD_ID: Uuid = Uuid::nil();
/// The id of the single item that covers all images.
const IMAGES_ITEM_ID: Uuid = Uuid::nil();
/// The actor name of the operator certificate that `hearth cluster restore` uses.
const ROOT_OPERATOR: &str = "operator/root";

/// The most recent cluster restore, and the backup that it reads from.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct RestoreRecord {
    version: u32,
    id: String,
    target: Name,
    backup: String,
    /// One message for each thing that was not restored, apart from those that the items report.
    not_restored: Vec<String>,
    /// Whether the contents of a database were lost. `None` if an older release, which lacks this field,
    /// wrote this record or the handover file.
    data_missing: Option<bool>,
}

/// The progress of restoring one VM, one volume, or all images.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct ItemRecord {
    version: u32,
    id: Uuid,
    name: String,
    node: Option<String>,
    /// The import that remains to be done. `None` once the item is finished.
    pending: Option<PendingImport>,
    /// Why the last attempt failed or, once the item is finished, why its data was not imported.
    error: Option<String>,
    not_restored: Vec<String>,
    /// Whether the contents of a disk were not restored. `None` if an older release wrote this record.
    data_missing: Option<bool>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PendingImport {
    Images,
    Vm {
        project: ProjectId,
        vm: VmId,
        /// Whether to start the VM after the import.
        start: bool,
        /// The names of its disks and state files in the backup.
        files: Vec<String>,
    },
    Volume {
        project: ProjectId,
        volume: VolumeId,
        /// The volume's original setting, which is put back after the import.
        read_only: bool,
    },
}

impl Record for RestoreRecord {}

impl Record for ItemRecord {}

impl RestoreRecord {
    fn is_data_missing(&self) -> bool {
        self.data_missing
            .unwrap_or_else(|| legacy_data_missing(&self.not_restored))
    }
}

impl ItemRecord {
    fn is_data_missing(&self) -> bool {
        self.data_missing
            .unwrap_or_else(|| legacy_data_missing(&self.not_restored))
    }

    /// Records that the contents of a disk were not restored.
    fn report_missing_data(&mut self, message: String) {
        self.data_missing = Some(true);
        self.not_restored.push(message);
    }
}

/// Derives `data_missing` for a record of an older release (up to commit 42771329), which stored only the
/// messages.
fn legacy_data_missing(not_restored: &[String]) -> bool {
    const PREFIXES: [&str; 3] = ["the data of ", "the disks of ", "the keys of "];
    not_restored
        .iter()
        .any(|message| PREFIXES.iter().any(|prefix| message.starts_with(prefix)))
}

fn item_key(id: Uuid) -> String {
    format!("{ITEMS_PREFIX}{id}")
}

async fn load_items(store: &Store) -> Result<Vec<ItemRecord>, ApiError> {
    let items = store.list_all::<ItemRecord>(ITEMS_PREFIX).await?;
    Ok(items.into_iter().map(|stored| stored.value).collect())
}

pub(super) async fn is_pending(store: &Store, id: Uuid) -> Result<bool, ApiError> {
    let item = store.get::<ItemRecord>(&item_key(id)).await?;
    Ok(item.is_some_and(|item| item.value.pending.is_some()))
}

/// Returns the target and id of the backup being restored, as long as any item is pending.
pub(super) async fn needed_backup(store: &Store) -> Result<Option<(Name, String)>, ApiError> {
    let Some(restore) = store.get::<RestoreRecord>(RESTORE_KEY).await? else {
        return Ok(None);
    };
    let is_needed = load_items(store).await?.iter().any(|item| item.pending.is_some());
    Ok(is_needed.then_some((restore.value.target, restore.value.backup)))
}

/// Fails if the VM is still waiting for its disks. Its backup would be empty, and retention would delete good
/// backups in its favour.
pub(crate) fn check_has_disks(vm: &VmRecord) -> Result<(), ApiError> {
    match &vm.hold {
        Some(hold) if hold.warm_import.is_some() => vm.check_has_data(),
        Some(hold) if hold.id == RESTORE_HOLD_ID => Err(precondition(format!("the VM is {}", hold.reason))),
        _ => Ok(()),
    }
}

#[hearth_service::boxed]
pub async fn get(app: &Backups, ctx: &OpContext) -> Result<ClusterRestore, ApiError> {
    // `hearth cluster restore` polls the progress with the operator certificate, before any user has signed
    // in.
    let is_root_operator = ctx.actor().workload().is_some() && ctx.actor().name() == ROOT_OPERATOR;
    if !is_root_operator {
        app.authorize_in_cluster(ctx, super::permissions::LIST_PERMISSION)?;
    }
    let not_found = || {
        ApiError::new(
            ErrorKind::NotFound,
            "this cluster was not restored from a cluster backup",
        )
    };
    let restore = app
        .store()
        .get::<RestoreRecord>(RESTORE_KEY)
        .await?
        .ok_or_else(not_found)?
        .value;
    Ok(restore_view(restore, load_items(app.store()).await?))
}

fn restore_view(restore: RestoreRecord, items: Vec<ItemRecord>) -> ClusterRestore {
    let mut response = ClusterRestore::default();
    response.data_missing = restore.is_data_missing() || items.iter().any(ItemRecord::is_data_missing);
    response.backup = restore.backup;
    response.not_restored = restore.not_restored;
    for item in items {
        response.not_restored.extend(item.not_restored);
        if item.pending.is_some() {
            let mut pending = PendingRestore::default();
            pending.name = item.name;
            pending.node = item.node;
            pending.error = item.error;
            response.pending.push(pending);
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Returns a restore record as older releases stored it, without `data_missing`.
    fn legacy_restore(not_restored: &[&str]) -> Value {
        json!({"version": 1, "id": "1", "target": "nas", "backup": "2", "not_restored": not_restored})
    }

    /// Returns an item record as older releases stored it, without `data_missing`.
    fn legacy_item(not_restored: &[&str]) -> Value {
        json!({"version": 1, "id": Uuid::nil(), "name": "VM shop/web", "not_restored": not_restored})
    }

    fn data_missing(restore: Value, item: Value) -> bool {
        restore_view(from_value(restore).unwrap(), vec![from_value(item).unwrap()]).data_missing
    }

    #[test]
    fn legacy_records_are_read_by_their_messages() {
        for (message, expected) in [
            ("the data of volume shop/db: it is not in the backup", true),
            ("the disks of VM shop/web: they are not all in the backup", true),
            ("the keys of database orders: damaged", true),
            ("image debian: it is not in the backup", false),
            ("the replication of VM shop/web: there is no second node", false),
        ] {
            let in_restore = data_missing(legacy_restore(&[message]), legacy_item(&[]));
            assert_eq!(in_restore, expected, "{message}");
            let in_item = data_missing(legacy_restore(&[]), legacy_item(&[message]));
            assert_eq!(in_item, expected, "{message}");
        }
    }

    #[test]
    fn new_records_are_read_by_their_field() {
        // Each message suggests the opposite of the field.
        for (message, is_missing) in [("any wording", true), ("the data of no user", false)] {
            let mut restore = legacy_restore(&[message]);
            restore["data_missing"] = is_missing.into();
            assert_eq!(data_missing(restore, legacy_item(&[])), is_missing);

            let mut item = legacy_item(&[message]);
            item["data_missing"] = is_missing.into();
            assert_eq!(data_missing(legacy_restore(&[]), item), is_missing);
        }
    }

    #[test]
    fn a_loss_that_is_added_to_a_legacy_item_is_stored_as_a_field() {
        let mut item: ItemRecord = from_value(legacy_item(&[])).unwrap();
        item.report_missing_data("any wording".to_owned());
        assert!(data_missing(legacy_restore(&[]), json!(item)));
    }
}
