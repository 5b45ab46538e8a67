//! Undoes a failed restore, and removes the VM of a boot test.
//!
//! A failed restore into a new VM deletes that VM. So does a boot test, which restores into a temporary VM,
//! even if it succeeds. An in-place restore overwrites an existing VM, and puts a hold on it that keeps it
//! from starting. If that restore fails, the VM is kept and the hold is released.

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

/// Cleans up after a restore job, and returns once everything is removed. `outcome` holds the job's result
/// message or error message. If an in-place restore failed, the VM's resulting state is appended to the
/// error.
pub async fn run(
    job: &Job,
    task: &RestoreTask,
    outcome: &mut Result<String, String>,
) -> Result<(), ApiError> {
    let is_in_place = matches!(task.purpose, Purpose::InPlace { .. });
    let is_boot_test = matches!(task.purpose, Purpose::BootTest { .. });
    if outcome.is_ok() && !is_boot_test {
        return Ok(());
    }
    if is_in_place && let Err(error) = outcome {
        error.push_str(match task.stage {
            Stage::Importing => " (the VM's disks and settings are unchanged)",
            Stage::Committing => {
                " (the VM is left stopped, with either all of its old disks or all of the restored ones)"
            }
            Stage::Committed => " (the VM is left stopped, with the restored disks and its old settings)",
        });
    }

    // Once an in-place restore has begun to commit, the VM may depend on the volumes that the job created.
    let keeps_new_volumes = is_in_place && task.stage != Stage::Importing;
    let mut retry_delay = POLL_INTERVAL;
    loop {
        let mut done = clean_up_vm(job, task).await?;
        if !keeps_new_volumes {
            for volume in task.volumes.iter().filter(|volume| volume.created_by_job) {
                done &= volumes::remove(job, volume).await?;
            }
        }
        // The test's security group can be deleted only once its VM is gone.
        if done && is_boot_test {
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
            let is_held_by_job = vm.hold.as_ref().is_some_and(|hold| hold.id == job.record.id);
            if !is_held_by_job {
                return Ok(true);
            }
            vm.hold = None;

            // Start the VM again if the restore stopped it and left its disks untouched, unless a user has
            // asked for a stop in the meantime.
            let has_old_disks = task.stage == Stage::Importing;
            let restart = was_running && has_old_disks && vm.desired == Desired::Stopped;
            if restart && !view.record.value.is_start_cancelled() {
                start(job, &mut vm)?
            } else {
                WriteSet::default()
            }
        }
        // The deletion was already requested. Wait until the VM's record is gone.
        Purpose::NewVm | Purpose::BootTest { .. } if vm.desired == Desired::Deleted => return Ok(false),
        Purpose::NewVm | Purpose::BootTest { .. } => {
            request_power(job, &mut vm, Desired::Deleted, OperationKind::Delete)?
        }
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
