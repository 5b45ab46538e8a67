//! The job of a restore: stops the VM, imports the backup, and releases the VM.
//!
//! The request has put a hold on the VM, which keeps it from starting until the job releases it. A boot test
//! restores into a temporary VM, and boots that VM instead of releasing it.

use std::time::Duration;

use futures::TryStreamExt;
use hearth_backup::{Manifest, Repository, Salvaged};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_text::format::rounded_size;
use plasmavmc_core::{Desired, OperationKind, Phase};
use plasmavmc_hub::transfer::Item;
use plasmavmc_store::WriteSet;
use plasmavmc_store::jobs::Task;
use plasmavmc_store::jobs::backup::{Purpose, RestoreTask, Stage};
use plasmavmc_store::operation::create_operation_writes;
use plasmavmc_store::records::{VmRecord, vm_rewrite};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_vms::change::operation::begin;
use plasmavmc_vms::error::precondition;
use plasmavmc_vms::jobs::Success;
use plasmavmc_vms::vm::identity;
use plasmavmc_vms::vm::power::claim_for_start;
use plasmavmc_vms::vm::update::reconfigure;
use plasmavmc_vms::volume::protection;
use plasmavmc_vms::volume::replica::check_replica_not_last_copy;

use super::salvage::Losses;
use super::{boot_test, in_place, volumes};
use crate::jobs::context::Job;
use crate::jobs::verify;
use crate::metadata::{Metadata, ROOT_FILE, STATE_PREFIX, VOLUME_PREFIX};
use crate::repositories::api_error;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs one attempt of a restore. The job record stores the [`Stage`], so an attempt after a crash repeats
/// the import unless it was recorded as committed.
#[hearth_service::boxed]
pub async fn run(job: &Job, task: &RestoreTask) -> Result<Success, ApiError> {
    let (repository, backup) = job.backup().await?;
    let mut losses = task.losses.clone();
    if task.stage != Stage::Committed {
        stop_if_running(job).await?;
        for volume in &task.volumes {
            let serial = task
                .identity
                .as_ref()
                .and_then(|identity| identity.serials.get(&volume.name));
            volumes::create(job, volume, serial.cloned()).await?;
        }
        wait_until_stopped(job).await?;
        losses = match import(job, task, &repository, &backup).await {
            // The backup is damaged. A verification records that in the backup, so that later backups and
            // retention do not rely on it.
            Err(error) if error.kind == ErrorKind::DataLoss => {
                verify::check(job, &repository, &backup).await?;
                return Err(error);
            }
            import_result => import_result?,
        };
    }
    if let Purpose::BootTest { timeout_s } = task.purpose {
        let message = boot_test::run(job, &repository, &backup, timeout_s).await?;
        return Ok((message, WriteSet::default()));
    }
    let (mut result, change) = release_vm(job, task, &backup).await?;
    if let Some(losses) = losses {
        result += &format!("; {losses}");
    }
    Ok((result, change))
}

/// Returns the job's result, and the writes that apply the backup's settings, remove the hold that keeps the
/// VM stopped, and start the VM if that was requested.
async fn release_vm(job: &Job, task: &RestoreTask, backup: &Manifest) -> Result<Success, ApiError> {
    let view = job.vm().await?;
    restore_protection(job, task, &view.record.value, backup).await?;

    // A user may have asked for a stop during the restore, which cancels the start.
    let should_start = task.start && !view.record.value.is_start_cancelled();
    let capacity_error = if should_start {
        claim_capacity(job, task, &view, backup).await?
    } else {
        None
    };

    let (mut vm, mut change) = restored_record(job, task, &view, backup).await?;
    vm.hold = None;
    let state = match capacity_error {
        Some(reason) => format!("stopped, because {reason}"),
        None if should_start => {
            change = change.and(start(job, &mut vm)?);
            "starting".to_owned()
        }
        None => "stopped".to_owned(),
    };
    let size = rounded_size(backup.files.iter().map(|file| file.size_bytes).sum());
    let result = format!(
        "restored {size} from backup {}; VM `{}` is {state}",
        backup.id, vm.name
    );
    Ok((result, change.and(vm_rewrite(&view.record, &vm)?)))
}

/// Turns deletion protection back on for the restored volumes that had it. This commits its own transactions,
/// because the job's final transaction writes the volumes' serial numbers to the same records.
#[hearth_service::boxed]
async fn restore_protection(
    job: &Job,
    task: &RestoreTask,
    vm: &VmRecord,
    backup: &Manifest,
) -> Result<(), ApiError> {
    let metadata = Metadata::from_manifest(backup)?;
    for saved in metadata.volumes.iter().filter(|saved| saved.protected) {
        let file = format!("{VOLUME_PREFIX}{}", saved.name);
        let restored_id = task
            .volumes
            .iter()
            .find(|restored| restored.file == file)
            .map(|restored| restored.id);
        let change = protection::protect_volumes_of(job.store(), vm, |attached| {
            (saved.boot && attached.boot) || Some(attached.id) == restored_id
        })
        .await?;
        commit_for_job(job, change).await?;
    }
    Ok(())
}

/// Claims the vCPUs and memory that the VM needs to start, if it released them when it stopped. Returns
/// `None` on success, or the reason if its node lacks the capacity.
///
/// This uses a separate transaction, because applying the restored settings may write the node's claims too.
async fn claim_capacity(
    job: &Job,
    task: &RestoreTask,
    view: &VmView,
    backup: &Manifest,
) -> Result<Option<String>, ApiError> {
    let (vm, _) = Box::pin(restored_record(job, task, view, backup)).await?;
    match claim_for_start(&job.app, &vm).await {
        Err(error) if error.kind == ErrorKind::ResourceExhausted => Ok(Some(error.message)),
        Err(error) => Err(error),
        Ok(claim) => {
            commit_for_job(job, claim).await?;
            Ok(None)
        }
    }
}

/// Returns the VM's record as it will be once its disks are restored, and the accompanying writes.
async fn restored_record(
    job: &Job,
    task: &RestoreTask,
    view: &VmView,
    backup: &Manifest,
) -> Result<(VmRecord, WriteSet), ApiError> {
    let metadata = Metadata::from_manifest(backup)?;
    let config = metadata.config()?;
    let before = &view.record.value;
    let disk_options = volumes::restored_disk_options(before, &metadata, &config, &task.volumes);
    if task.replaces_lost_disks {
        // Only the disks were lost, so the VM keeps its present settings.
        return Ok((
            DesiredState::current(before).apply_to(before),
            WriteSet::default(),
        ));
    }
    if matches!(task.purpose, Purpose::InPlace { .. }) {
        let root_bytes = backup.file(ROOT_FILE).map_or(0, |root| root.size_bytes);
        let (mut vm, mut change) = reconfigure(
            &job.app,
            &job.scope(),
            view,
            &in_place::with_root_disk_size(config, root_bytes),
        )
        .await?;
        vm.disk_options = disk_options;
        if let Some(saved) = &task.identity {
            let identity_writes =
                Box::pin(identity::restore(&job.app, &job.scope(), view, &mut vm, saved)).await?;
            change = change.and(identity_writes);
        }
        return Ok((vm, change));
    }

    // A new VM already has the backup's settings, except for deletion protection. It was created without
    // that, so that a failed restore could delete it.
    let mut vm = DesiredState::current(before).apply_to(before);
    vm.disk_options = disk_options;
    vm.settings.deletion_protection |= config.settings.deletion_protection;
    let change = match &task.identity {
        Some(saved) => identity::restore_serials(job.store(), &mut vm, saved).await?,
        None => WriteSet::default(),
    };
    Ok((vm, change))
}

/// Sets the desired state of `vm` to running, and returns the writes that begin the start operation.
pub(super) fn start(job: &Job, vm: &mut VmRecord) -> Result<WriteSet, ApiError> {
    request_power(job, vm, Desired::Running, OperationKind::Start)
}

/// Sets the desired state of `vm`, and returns the writes that begin the operation `kind` on behalf of the
/// job.
pub(super) fn request_power(
    job: &Job,
    vm: &mut VmRecord,
    desired: Desired,
    kind: OperationKind,
) -> Result<WriteSet, ApiError> {
    let forced = desired == Desired::Deleted;
    *vm = DesiredState::power_change(vm, desired, forced).apply_to(vm);
    let actor = format!("operation/{}", job.record.id);
    let operation = begin(&actor, kind, vm, now_ms());
    Ok(create_operation_writes(&operation)?)
}

/// Stops a VM that the request left running because the restore had to wait for an export.
async fn stop_if_running(job: &Job) -> Result<(), ApiError> {
    let vm = job.vm().await?.record;
    if vm.value.desired == Desired::Running {
        let (stopped, _, superseded) =
            in_place::plan_stop(job.store(), &vm.value, job.record.id, &job.record.requested_by).await?;
        let change = superseded.and(vm_rewrite(&vm, &stopped)?);
        commit_for_job(job, change).await?;
    }
    Ok(())
}

/// Waits until the VM has stopped. This needs no timeout, because the node powers the guest off after the
/// VM's stop timeout.
async fn wait_until_stopped(job: &Job) -> Result<(), ApiError> {
    loop {
        let view = job.vm().await?;
        if view.is_on_removed_node() {
            let message = format!("node {} was removed", view.record.value.placement.node);
            return Err(precondition(message).hint("repeat the restore, which then uses another node"));
        }
        if matches!(view.phase(), Phase::Stopped | Phase::Failed) {
            return Ok(());
        }
        if !view.node_alive {
            return Err(ApiError::new(
                ErrorKind::Unavailable,
                format!("node {} is unreachable", view.record.value.placement.node),
            ));
        }
        job.step("waiting for the VM", None).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Commits `change` on behalf of the job, without editing the job's record or its operation.
pub(super) async fn commit_for_job(job: &Job, change: WriteSet) -> Result<(), ApiError> {
    job.update(change, &|_, _| {}).await.map(drop)
}

async fn set_stage(job: &Job, stage: Stage, losses: Option<&str>) -> Result<(), ApiError> {
    job.update(WriteSet::default(), &|record, _operation| {
        if let Task::Restore(task) = &mut record.task {
            task.stage = stage;
            task.losses = losses.map(str::to_owned);
        }
    })
    .await
    .map(drop)
}

/// Returns the disk or piece of VM state that a file of the backup is restored to, or `None` if the file is
/// unknown.
fn destination_of(task: &RestoreTask, file: &str) -> Option<Item> {
    if let Some(name) = file.strip_prefix(STATE_PREFIX) {
        return Some(Item::State(name.to_owned()));
    }
    if file == ROOT_FILE {
        return Some(Item::Root);
    }
    let volume = task.volumes.iter().find(|volume| volume.file == file)?;
    Some(Item::Volume(volume.id))
}

/// Streams the backup to the VM's node, which replaces all disks or none. [`Stage::Committing`] is stored
/// before the commit, so that after a crash the cleanup knows that the disks may have been replaced. Returns a
/// description of the damaged parts that were left out.
async fn import(
    job: &Job,
    task: &RestoreTask,
    repository: &Repository,
    backup: &Manifest,
) -> Result<Option<String>, ApiError> {
    let mut losses = Losses::default();
    let mut files = if task.skip_damaged {
        losses.usable_files(repository, backup).await?
    } else {
        backup.files.iter().collect()
    };
    files.retain(|file| !task.skipped_files.contains(&file.name));
    let mut items = Vec::new();
    for file in &files {
        let Some(item) = destination_of(task, &file.name) else {
            return Err(precondition(format!(
                "this build cannot restore `{}` of the backup",
                file.name
            )));
        };
        items.push((item, file.size_bytes));
    }

    let is_overwrite = matches!(task.purpose, Purpose::InPlace { .. });
    let mut done_bytes = 0;
    let total_bytes = items.iter().map(|(_, size)| size).sum();
    let vm = job.vm().await?.record.value;
    let mut import = job.app.hub().import_vm(&vm, &items).await?;
    for (index, file) in files.iter().enumerate() {
        let report_progress = |offset| job.progress("restoring", done_bytes + offset, total_bytes);
        if task.skip_damaged {
            // The server checks each chunk in full, because it must know which ones to leave out.
            let mut parts = repository.salvage(backup, &file.name).await.map_err(api_error)?;
            while let Some(part) = parts.try_next().await.map_err(api_error)? {
                match part {
                    Salvaged::Data(offset, data) => {
                        import.write(index, offset, data).await?;
                        report_progress(offset).await;
                    }
                    Salvaged::Lost(range) if is_overwrite && range == (0..file.size_bytes) => {
                        let message = format!("nothing is left of `{}` in the backup", file.name);
                        return Err(precondition(message).hint("restore the other disks under another name"));
                    }
                    Salvaged::Lost(range) => losses.add_range(&file.name, range),
                }
            }
        } else {
            let mut chunks = repository
                .read_compressed(backup, &file.name)
                .await
                .map_err(api_error)?;
            while let Some((offset, compressed)) = chunks.try_next().await.map_err(api_error)? {
                import.write_chunk(index, offset, compressed).await?;
                report_progress(offset).await;
            }
        }
        done_bytes += file.size_bytes;
    }

    check_before_commit(job, task, &vm, backup).await?;
    job.store().fail_points().reach("restore.copied").await;
    let losses = losses.describe();
    set_stage(job, Stage::Committing, losses.as_deref()).await?;
    import.commit().await?;
    job.store().fail_points().reach("restore.committed").await;
    set_stage(job, Stage::Committed, losses.as_deref()).await?;
    Ok(losses)
}

/// Repeats the request's checks, because the VM may have changed during the transfer.
async fn check_before_commit(
    job: &Job,
    task: &RestoreTask,
    vm: &VmRecord,
    backup: &Manifest,
) -> Result<(), ApiError> {
    // Check the settings once more. This is the last point at which rejecting them leaves the VM untouched.
    let view = job.vm().await?;
    restored_record(job, task, &view, backup).await?;

    // The VM may have lost a disk since the request, which makes its replica on another node the last copy.
    // The check is skipped in two cases. An interrupted commit must be finished in any case. And if the node
    // is disconnected, the job is retried anyway.
    let is_resuming_commit = matches!(task.stage, Stage::Committing);
    if view.node_alive && !is_resuming_commit {
        check_replica_not_last_copy(&view)?;
    }

    // Refuse to overwrite a volume that has been given deletion protection. A lost one has nothing to protect.
    if task.replaces_lost_disks {
        return Ok(());
    }
    protection::check_volumes_of(job.store(), vm, |attached| {
        attached.boot || task.volumes.iter().any(|restored| restored.id == attached.id)
    })
    .await?;
    Ok(())
}
