//! Undoes a failed restore, and removes the VM of a boot test.
//!
//! An in-place restore overwrites an existing VM, and puts a hold on it that keeps it from starting.

use std::time::Duration;

use hearth_service::error::ApiError;
use plasmavmc_core::{Desired, OperationKind};
use plasmavmc_store::WriteSet;
use plasmavmc_store::jobs::backup::{Purpose, RestoreTask, Stage};
use plasmavmc_store::records::vm_rewrite;

use super::job::{POLL_INTERVAL, request_power, start};
use super::{boot_test, volumes};
use crate::jobs::context::Job;

const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Cleans up after a restore job, and returns once everything is removed. If an in-place restore failed,
/// appends the VM's resulting state to the error.
pub async fn run(
    job: &Job,
    task: &RestoreTask,
    outcome: &mut Result<String, String>,
) -> Result<(), ApiError> {
    let in_place = matches!(task.purpose, Purpose::InPlace { .. });
    let boot_test = matches!(task.purpose, Purpose::BootTest { .. });
    match outcome {
        Ok(_) if !boot_test => return Ok(()),
        Err(error) if in_place => error.push_str(match task.stage {
            Stage::Importing => " (the VM's disks and settings are unchanged)",
            Stage::Committing => {
                " (the VM is left stopped, with either all of its old disks or all of the restored ones)"
            }
            Stage::Committed => " (the VM is left stopped, with the restored disks and its old settings)",
        }),
        _ => {}
    }

    // Once an overwrite has begun to commit, the new volumes may belong to the VM's restored data.
    let remove_volumes = !in_place || task.stage == Stage::Importing;
    let mut retry_delay = POLL_INTERVAL;
    loop {
        let mut done = clean_up_vm(job, task).await?;
        for volume in task
            .volumes
            .iter()
            .filter(|volume| volume.created_by_job && remove_volumes)
        {
            done &= volumes::remove(job, volume).await?;
        }
        // The test's security group can be deleted only once its VM is gone.
        if done && boot_test {
            done = boot_test::remove_security_group(job).await?;
        }
        if done {
            return Ok(());
        }

        // The cleanup cannot finish while the VM's node is unreachable, so back off.
        tokio::time::sleep(retry_delay).await;
        retry_delay = (retry_delay + POLL_INTERVAL).min(MAX_RETRY_DELAY);
    }
}

/// Takes the next step to release the hold on an overwritten VM, or to delete a new VM. Returns whether that
/// is complete.
async fn clean_up_vm(job: &Job, task: &RestoreTask) -> Result<bool, ApiError> {
    let Some(view) = job.find_vm().await? else {
        return Ok(true);
    };
    let mut vm = view.record.value.clone();
    let mut change = match task.purpose {
        Purpose::InPlace { was_running } => {
            let released_hold = vm.hold.take_if(|hold| hold.id == job.record.id);
            if released_hold.is_none() {
                return Ok(true);
            }
            let has_old_disks = task.stage == Stage::Importing;
            let restart = was_running && has_old_disks && vm.desired == Desired::Stopped;
            if restart && !view.record.value.is_start_cancelled() {
                start(job, &mut vm)?
            } else {
                WriteSet::default()
            }
        }
        _ if vm.desired == Desired::Deleted => return Ok(false),
        _ => request_power(job, &mut vm, Desired::Deleted, OperationKind::Delete)?,
    };
    change.guards.push(job.leader.clone());
    job.store()
        .commit(
            "cleaning up after a restore",
            change.and(vm_rewrite(&view.record, &vm)?),
        )
        .await?;

    // The next call sees whether the change was committed and has taken effect.
    Ok(false)
}
