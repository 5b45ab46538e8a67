//! Uploads and downloads of a volume's contents.
//!
//! A volume's *holder* is the only party that may open its file: a VM, or a *keeper*, which is a node that
//! creates, resizes or deletes a detached volume. The volume's *epoch* rises whenever another node may open
//! it, which fences the previous holder.

pub(crate) mod body;
pub mod download;
pub mod upload;

use std::time::Duration;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_core::{Desired, Holder, VolumeRequestError};
use plasmavmc_store::jobs::{Task, TransferKind};
use plasmavmc_store::records::{VmRecord, VolumeRecord};
use plasmavmc_store::volume::VolumeChange;
use plasmavmc_store::volume::reconciler::choose_reconciler;
use plasmavmc_store::{StoreError, Stored, WriteSet};
use tokio::time::{Instant, sleep};

use super::capacity::no_storage_node_error;
use crate::change::admission::check_transferable;
use crate::error::volume_error;
use crate::jobs::{Transfer, new_job};
use crate::lookup::find_volume;
use crate::{App, Scope};

pub use self::download::download;
pub use self::upload::upload;

/// How long a transfer waits for a volume that is being created, resized or detached.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The VM or node through which a volume is opened for a transfer.
pub enum Opener {
    Vm(Box<VmRecord>),
    Node(Name),
}

async fn begin_transfer(
    app: &App,
    ctx: &OpContext,
    scope: &Scope<'_>,
    volume: &VolumeRecord,
    kind: TransferKind,
) -> Result<Transfer, ApiError> {
    let mut job = new_job(&scope.project, ctx.actor().name(), Task::Transfer(kind));
    job.vm = volume.volume.vm();
    job.volumes = vec![volume.id];
    Transfer::begin(app, job, &volume.name).await
}

/// Determines where a volume is opened for a transfer, waiting while it is busy:
///
/// - An attached volume is opened through its VM.
/// - A volume on which a node's work keeps failing is opened on that node.
/// - An idle volume is opened on a suitable node, in a new epoch.
pub async fn open(scope: &Scope<'_>, name: &str) -> Result<(VolumeRecord, Opener), ApiError> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        if let Some(opened) = try_open(scope, name).await? {
            return Ok(opened);
        }
        if Instant::now() >= deadline {
            let message = format!("volume `{name}` is being created, resized or detached");
            return Err(
                ApiError::new(ErrorKind::FailedPrecondition, message).hint(format!(
                    "try again when `hearth volume show {name}` shows that this has finished"
                )),
            );
        }
        sleep(BUSY_POLL_INTERVAL).await;
    }
}

/// Returns `None` if the volume is busy or changed concurrently.
async fn try_open(scope: &Scope<'_>, name: &str) -> Result<Option<(VolumeRecord, Opener)>, ApiError> {
    let before = find_volume(scope, name).await?;
    let mut record = before.value.clone();
    if record.volume.deleting {
        return Err(volume_error(&VolumeRequestError::Deleting));
    }
    match record.volume.holder {
        Holder::Vm {
            vm, leaving: false, ..
        } => {
            // If the VM is being deleted, wait until that has detached the volume.
            let Some(view) = scope.store.vm(scope.project.id, vm).await? else {
                return Ok(None);
            };
            if view.record.value.desired == Desired::Deleted {
                return Ok(None);
            }
            check_transferable(scope.store, &view.record.value).await?;
            Ok(Some((record, Opener::Vm(Box::new(view.record.value)))))
        }
        // The volume is idle: nobody holds it, and no work on it is pending.
        Holder::Nobody if !record.volume.needs_reconciler() => {
            let nodes = scope.store.nodes().await?;
            let node = choose_reconciler(&record, &nodes)
                .and_then(|node| node.parse().ok())
                .ok_or_else(|| no_storage_node_error(record.volume.class))?;
            // Two nodes must never open a volume in the same epoch.
            record.volume.epoch += 1;
            let is_stored = update(scope, &before, &record).await?;
            Ok(is_stored.then_some((record, Opener::Node(node))))
        }
        // The keeper's work keeps failing. If the cause is lost data, that work never finishes and only an
        // upload can repair the volume, so do not wait for it. The keeper locks the volume, so its retries
        // cannot overlap the transfer. The transfer either succeeds or fails with the keeper's error.
        Holder::Keeper { ref node } if record.volume.provisioned && record.volume.last_error.is_some() => {
            let node = node
                .parse()
                .map_err(|_| no_storage_node_error(record.volume.class))?;
            Ok(Some((record, Opener::Node(node))))
        }
        // The volume is being created, resized or detached.
        _ => Ok(None),
    }
}

/// Writes only the volume's record. Returns `false` if it has changed since it was read.
async fn update(
    scope: &Scope<'_>,
    before: &Stored<VolumeRecord>,
    after: &VolumeRecord,
) -> Result<bool, StoreError> {
    let change = VolumeChange {
        before: Some(before),
        after: Some(after),
        vm: None,
        quota: None,
        alloc: None,
        write_set: WriteSet::default(),
    };
    scope.store.change_volume(change).await
}
