//! PlasmaVMC's part of `hearth cluster restore`. It starts when Chainfire's records have been restored, but
//! the images and disks are still missing.
//!
//! ```text
//!   handover file --before the server listens--> VMs held, volumes read-only, one record each     (prepare.rs)
//!                 --as each node is up---------> data imported, VM released and started            (import.rs)
//! ```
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
/// Prefixes of the stored `not_restored` messages that report lost user data.
const MISSING_DATA_PREFIXES: [&str; 3] = ["the data of ", "the disks of ", "the keys of "];
const ROOT_OPERATOR: &str = "operator/root";

/// The most recent cluster restore, and the backup that it reads from.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct RestoreRecord {
    version: u32,
    id: String,
    target: Name,
    backup: String,
    not_restored: Vec<String>,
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
    error: Option<String>,
    not_restored: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PendingImport {
    Images,
    Vm {
        project: ProjectId,
        vm: VmId,
        start: bool,
        files: Vec<String>,
    },
    Volume {
        project: ProjectId,
        volume: VolumeId,
        read_only: bool,
    },
}

impl Record for RestoreRecord {}

impl Record for ItemRecord {}

fn item_key(id: Uuid) -> String {
    format!("{ITEMS_PREFIX}{id}")
}

async fn load_items(store: &Store) -> Result<Vec<ItemRecord>, ApiError> {
    Ok(store
        .list_all(ITEMS_PREFIX)
        .await?
        .into_iter()
        .map(|stored| stored.value)
        .collect())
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
        Some(hold) if hold.id == RESTORE_HOLD_ID => Err(precondition(format!("the VM is {}", hold.reason))),
        _ => Ok(()),
    }
}

#[hearth_service::boxed]
pub async fn get(app: &Backups, ctx: &OpContext) -> Result<ClusterRestore, ApiError> {
    // `hearth cluster restore` polls the progress with the operator certificate, before any user has signed
    // in.
    if ctx.actor().workload().is_none() || ctx.actor().name() != ROOT_OPERATOR {
        app.in_cluster(ctx, super::permissions::LIST_PERMISSION)?;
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
    let mut response = ClusterRestore::default();
    response.backup = restore.backup;
    response.not_restored = restore.not_restored;
    for item in load_items(app.store()).await? {
        response.not_restored.extend(item.not_restored);
        if item.pending.is_some() {
            let mut pending = PendingRestore::default();
            pending.name = item.name;
            pending.node = item.node;
            pending.error = item.error;
            response.pending.push(pending);
        }
    }
    response.data_missing = response.not_restored.iter().any(|message| {
        MISSING_DATA_PREFIXES
            .iter()
            .any(|prefix| message.starts_with(prefix))
    });
    Ok(response)
}
