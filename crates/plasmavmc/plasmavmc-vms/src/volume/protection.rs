//! Deletion protection of volumes.

use hearth_api::labels;
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::storage::{VolumeDetails, VolumeUpdate};
use plasmavmc_core::VolumeRequestError;
use plasmavmc_store::records::{VmRecord, VmVolume, VolumeRecord};
use plasmavmc_store::volume::VolumeWrite;
use plasmavmc_store::{Store, WriteSet, keys, unchanged};

use crate::app::idempotency::IdempotencyKey;
use crate::error::{precondition, volume_error};
use crate::lookup::find_volume;
use crate::{App, volume};

/// Renames a volume, or turns its deletion protection on or off. Unlike other changes, this is never queued, so it also
/// blocks a deletion that is still in the queue.
pub async fn update(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    request: &VolumeUpdate,
    key: &IdempotencyKey,
) -> Result<VolumeDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.volume.delete", project)?;
    let idempotent = scope.idempotent_request(key, "update_volume", &(name, request))?;
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    idempotent
        .run(|| async {
            let before = find_volume(&scope, name).await?;
            let mut after = before.value.clone();
            if after.volume.deleting {
                return Err(volume_error(&VolumeRequestError::Deleting));
            }
            after.labels = labels::patched(&after.labels, &request.labels)?;
            after.volume.protected = request.deletion_protection.unwrap_or(after.volume.protected);
            let rename_writes = match &request.name {
                Some(name) => volume::rename::apply(&scope, &mut after, name).await?,
                None => WriteSet::default(),
            };
            let response = volume::volume_response(&scope, &after).await?;
            let volume_write = VolumeWrite {
                before: Some(&before),
                after: &after,
            };
            let change = volume_write
                .write_set()?
                .and(rename_writes)
                .and(idempotent.write_set(&response)?);
            let committed = scope.store.commit("changing a volume", change).await?;
            // After a conflict, `None` makes `run` repeat this attempt.
            Ok(committed.then_some(response))
        })
        .await
}

/// Fails if the volume is protected from being deleted or overwritten.
pub fn check_volume(record: &VolumeRecord) -> Result<(), ApiError> {
    if !record.volume.protected {
        return Ok(());
    }
    let name = &record.name;
    Err(
        precondition(format!("volume `{name}` has deletion protection")).hint(format!(
            "turn it off with `hearth volume update {name} --deletion-protection false`"
        )),
    )
}

/// Applies [`check_volume`] to the VM's volumes that match `is_affected`. Returns guards that fail if one of
/// them changes, such as by becoming protected, before the commit.
pub async fn check_volumes_of(
    store: &Store,
    vm: &VmRecord,
    is_affected: impl Fn(&VmVolume) -> bool,
) -> Result<WriteSet, ApiError> {
    let mut write_set = WriteSet::default();
    for stored in store.volumes_of_vm(vm).await? {
        let affected = vm
            .volumes
            .iter()
            .any(|attachment| attachment.id == stored.value.id && is_affected(attachment));
        if affected {
            check_volume(&stored.value)?;
            write_set.guards.push(unchanged(
                &keys::volume(vm.project_id, stored.value.id),
                stored.revision,
            ));
        }
    }
    Ok(write_set)
}

/// Returns the writes that turn on deletion protection for the VM's volumes that match `is_affected`.
pub async fn protect_volumes_of(
    store: &Store,
    vm: &VmRecord,
    is_affected: impl Fn(&VmVolume) -> bool,
) -> Result<WriteSet, ApiError> {
    let mut change = WriteSet::default();
    for before in store.volumes_of_vm(vm).await? {
        let affected = vm
            .volumes
            .iter()
            .any(|attachment| attachment.id == before.value.id && is_affected(attachment));
        if affected {
            let mut after = before.value.clone();
            after.volume.protected = true;
            let volume_write = VolumeWrite {
                before: Some(&before),
                after: &after,
            };
            change = change.and(volume_write.write_set()?);
        }
    }
    Ok(change)
}
