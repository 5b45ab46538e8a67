//! Renames a volume. Nodes, snapshots, replicas and the trash know a volume by its ID, so only the records that
//! hold its name change, all in one transaction. Backups keep the old name, and find the volume by its serial number.

use feature_tables::tables::plasmavmc::VOLUME_RENAMES;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_store::jobs::{JobRecord, Task};
use plasmavmc_store::records::{VmRecord, VolumeRecord};
use plasmavmc_store::volume::rename_volume_writes;
use plasmavmc_store::{WriteSet, encode, keys, unchanged};

use crate::Scope;
use crate::error::{invalid, precondition};

/// Gives `record` the name `text`. Returns the writes for everything but that record.
pub(super) async fn apply(
    scope: &Scope<'_>,
    record: &mut VolumeRecord,
    text: &str,
) -> Result<WriteSet, ApiError> {
    let name = text.parse::<Name>().map_err(|error| invalid(error.to_string()))?;
    if name == record.name {
        return Ok(WriteSet::default());
    }
    scope.require(&VOLUME_RENAMES).await?;
    if scope
        .store
        .volume_by_name(record.project_id, &name)
        .await?
        .is_some()
    {
        let message = format!("project `{}` already has a volume `{name}`", scope.project.name);
        return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another name"));
    }
    let jobs = scope.store.jobs(Some(record.project_id)).await?;
    if let Some(job) = jobs.records().find(|job| depends_on_name(job, record)) {
        let message = format!(
            "a backup or restore refers to volume `{}` by its name",
            record.name
        );
        return Err(precondition(message).hint(format!("try again when operation {} has finished", job.id)));
    }

    let old_name = std::mem::replace(&mut record.name, name);
    Ok(rename_volume_writes(&old_name, record)?
        .and(WriteSet::from_guards(jobs.guards))
        .and(attachment_writes(scope, record).await?)
        .and(exclusion_writes(scope, &old_name, &record.name).await?))
}

fn depends_on_name(job: &JobRecord, record: &VolumeRecord) -> bool {
    match &job.task {
        Task::Backup(task) => task.excluded_volumes.contains(&record.name),
        Task::Restore(_) => job.vm.is_some() && job.vm == record.volume.vm(),
        _ => false,
    }
}

/// Renames the volume in its VM's record. The VM's node is not told, because it does not know the name.
async fn attachment_writes(scope: &Scope<'_>, record: &VolumeRecord) -> Result<WriteSet, ApiError> {
    let Some(vm_id) = record.volume.vm() else {
        return Ok(WriteSet::default());
    };
    let key = keys::vm(record.project_id, vm_id);
    let Some(mut vm) = scope.store.get::<VmRecord>(&key).await? else {
        return Ok(WriteSet::default());
    };
    for attachment in vm
        .value
        .volumes
        .iter_mut()
        .filter(|volume| volume.id == record.id)
    {
        attachment.name.clone_from(&record.name);
    }
    Ok(WriteSet {
        guards: vec![unchanged(&key, vm.revision)],
        writes: vec![encode(&key, &vm.value)?],
    })
}

/// Keeps the volume excluded from the backup schedules that exclude it, and included in all others.
async fn exclusion_writes(scope: &Scope<'_>, old_name: &Name, new_name: &Name) -> Result<WriteSet, ApiError> {
    let mut write_set = WriteSet::default();
    for stored in scope.store.backup_schedules(Some(scope.project.id)).await? {
        let mut schedule = stored.value.clone();
        let excluded = &mut schedule.excluded_volumes;
        // A schedule may still list a deleted volume that had the new name.
        excluded.remove(new_name);
        if excluded.remove(old_name) {
            excluded.insert(new_name.clone());
        }
        if schedule.excluded_volumes != stored.value.excluded_volumes {
            write_set.guards.push(unchanged(&schedule.key(), stored.revision));
            write_set.writes.push(encode(&schedule.key(), &schedule)?);
        }
    }
    Ok(write_set)
}
