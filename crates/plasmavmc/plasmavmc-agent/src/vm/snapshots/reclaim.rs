//! Frees and merges the layers that no snapshot needs, in the background, one step at a time.
//!
//! To *reclaim* is to take such steps until none is left: each removes a layer or *merges* two.
//! A merge can take hours, so any other operation on the VM cancels it, and it is restarted afterwards.
//!
//! A *pin* is a file with which a snapshot keeps a layer. QEMU is *settled* when it is known to have no
//! unfinished snapshot and no merge that this task does not track. The *assignment* is the control plane's
//! desired state of the VM.

use std::time::Duration;

use hearth_service::tasks::{Kind, chain};
use plasmavmc_client::agent::{Assignment, Power, VmSpec, Volume};
use plasmavmc_hypervisor::kvm::layers::{LayeredDisk, Step};
use plasmavmc_hypervisor::space::RESERVE_BYTES;
use plasmavmc_hypervisor::{DiskId, HypervisorError, MachineId, RunState};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use super::disk_set::storage;
use super::state::Merge;
use super::storage::Storage;
use crate::error::VmError;
use crate::trash;
use crate::vm::VmTask;

/// How often the layers are examined. Polling is needed because a VM is not notified when its clone or its
/// source is deleted.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the snapshots on `disk` that do not belong to `vm`. They were left by a VM that used the volume
/// earlier, or by an interrupted clone.
fn stale_snapshots(disk: &LayeredDisk, vm: &MachineId) -> Result<Vec<DiskId>, VmError> {
    let mut stale = Vec::new();
    for id in disk.snapshots()? {
        if disk.read_pin(&id)?.is_none_or(|pin| pin.vm != *vm) {
            stale.push(id);
        }
    }
    Ok(stale)
}

/// The next merge of a disk's layers.
struct NextMerge {
    step: Step,
    /// Whether the layers are on a branch that is not below the active layer, as a rollback can leave one.
    is_off_chain: bool,
}

/// Removes unused layers until the next step is a merge. Returns `None` if there is nothing to merge.
async fn remove_unused_layers(disk: &LayeredDisk) -> Result<Option<NextMerge>, VmError> {
    loop {
        let tree = disk.tree()?;
        match tree.next_step() {
            None => return Ok(None),
            Some(step @ Step::Remove(_)) => disk.apply(&step).await?,
            Some(step) => {
                let is_off_chain =
                    matches!(&step, Step::Commit { child, .. } if !tree.chain().contains(&child));
                return Ok(Some(NextMerge { step, is_off_chain }));
            }
        }
    }
}

impl VmTask {
    /// Cancels the merge if the assignment has changed, and cleans up jobs that an earlier agent process left
    /// in QEMU. Runs before any step that touches the disks.
    pub(in crate::vm) async fn cancel_stale_merges(&mut self, desired: &Assignment) -> Result<(), VmError> {
        let reclaim = &mut self.snapshots.reclaim;
        let version = (desired.epoch, desired.generation);
        let is_unchanged = reclaim.assignment_version == version;
        reclaim.assignment_version = version;
        if is_unchanged && reclaim.settled {
            return Ok(());
        }
        let Err(error) = self.cancel_merge().await else {
            return Ok(());
        };
        // Ignore the error if the guest has exited or is to be stopped, so that an unresponsive monitor
        // cannot block the stop.
        let state = match self.machine.as_mut() {
            Some(machine) => machine.status().await.ok(),
            None => None,
        };
        let is_stopping = desired.delete || desired.power() != Power::On || state == Some(RunState::Gone);
        if is_stopping { Ok(()) } else { Err(error) }
    }

    /// Cancels the running merge, if any, and settles QEMU. The next merge may start at once.
    pub(in crate::vm) async fn cancel_merge(&mut self) -> Result<(), VmError> {
        self.cancel_merge_and_pause(Duration::ZERO).await
    }

    /// Like [`Self::cancel_merge`], but delays the next merge by `pause`. Disks that have failed are tried
    /// again.
    async fn cancel_merge_and_pause(&mut self, pause: Duration) -> Result<(), VmError> {
        let reclaim = &mut self.snapshots.reclaim;
        reclaim.not_before = Some(Instant::now() + pause);
        reclaim.failed_disks.clear();
        if let Some(Merge::Offline { cancel, result }) = reclaim.merge.take() {
            // Dropping the sender cancels the merge.
            drop(cancel);
            // Wait for the task to end. Its result is irrelevant, because the next step is derived from the
            // files.
            let _ = result.await;
        }
        // Make QEMU end its own merge and any unfinished snapshot. If that fails, it stays unsettled.
        reclaim.settled = false;
        if let Some(layers) = self.machine.as_mut().and_then(|machine| machine.layers()) {
            layers.reconcile_layers().await?;
        }
        reclaim.settled = true;
        Ok(())
    }

    /// Cancels merging so that a copy or export can use the disks. An error is only logged, because the copy
    /// or export then fails on its own locks.
    pub(in crate::vm) async fn postpone_merges(&mut self) {
        if let Err(error) = self.cancel_merge_and_pause(RECLAIM_INTERVAL).await {
            tracing::warn!(vm = %self.id, error = %chain(&error), "cannot cancel a merge");
        }
    }

    /// Advances reclamation, continuing with the other disks if one fails. Returns whether a merge is in
    /// progress.
    pub(super) async fn reclaim(&mut self, assignment: &Assignment, spec: &VmSpec) -> bool {
        loop {
            let error = match self.poll_or_start_merge(assignment, spec).await {
                Ok(merging) => return merging,
                Err(error) => error,
            };
            if let VmError::Hypervisor(HypervisorError::NoSpace {
                path, needed_bytes, ..
            }) = &error
            {
                // The result is ignored: the next attempt shows whether enough space was freed.
                trash::ensure_free_space(&self.node, path, needed_bytes + RESERVE_BYTES).await;
            }
            let error = chain(&error);
            tracing::warn!(vm = %self.id, error, "cannot merge the disk's layers; retrying later");
            let reclaim = &mut self.snapshots.reclaim;
            reclaim.merge = None;
            let failed_disk = reclaim.current_disk.take();
            // Save the list of failed disks, because the cancellation clears it.
            let mut failed_disks = std::mem::take(&mut reclaim.failed_disks);
            let settled = self.cancel_merge_and_pause(RECLAIM_INTERVAL).await.is_ok();
            if !settled {
                return false;
            }
            // If the error does not belong to one disk, there is nothing to skip, so give up for now.
            let Some(disk) = failed_disk else {
                return false;
            };

            // Report the failed disk, and continue with the others without a pause.
            let cause = format!("VM {}: {error}", spec.name);
            self.node.blocked_merges.insert(&self.id, &disk, cause);
            failed_disks.push(disk);
            let reclaim = &mut self.snapshots.reclaim;
            reclaim.failed_disks = failed_disks;
            reclaim.not_before = None;
        }
    }

    /// Polls the current merge, and returns whether it has ended.
    async fn has_merge_ended(&mut self) -> Result<bool, VmError> {
        match &mut self.snapshots.reclaim.merge {
            None => Ok(true),
            Some(Merge::InQemu) => match self.machine.as_mut().and_then(|machine| machine.layers()) {
                Some(layers) => Ok(layers.merge_is_done().await?),
                // The merge ended together with the guest.
                None => Ok(true),
            },
            Some(Merge::Offline { result, .. }) => match result.try_recv() {
                Ok(merge_result) => {
                    merge_result?;
                    Ok(true)
                }
                Err(TryRecvError::Empty) => Ok(false),
                // The merge's task has ended without a result.
                Err(TryRecvError::Closed) => Ok(true),
            },
        }
    }

    /// Starts the next merge once the current one has ended. Returns whether one is in progress.
    async fn poll_or_start_merge(&mut self, assignment: &Assignment, spec: &VmSpec) -> Result<bool, VmError> {
        if !self.has_merge_ended().await? {
            return Ok(true);
        }
        self.snapshots.reclaim.merge = None;

        // Start the next merge, unless the guest is about to start or stop.
        let should_run = assignment.power() == Power::On && !self.is_left_off(assignment);
        let is_power_state_stable = self.shutdown_hold.is_none() && should_run == self.machine.is_some();
        let reclaim = &self.snapshots.reclaim;
        let is_postponed = reclaim
            .not_before
            .is_some_and(|earliest| earliest > Instant::now());
        if !is_power_state_stable || !reclaim.settled || is_postponed {
            return Ok(false);
        }
        let Ok(root) = self.root_disk(spec) else {
            // The hypervisor has no layered disks.
            return Ok(false);
        };
        if spec.boot_volume.is_none() && self.start_disk_merge(&root, None).await? {
            return Ok(true);
        }
        for volume in spec.boot_volume.iter().chain(&spec.volumes) {
            if let Storage::File(disk) = storage(&self.node, volume)?
                && self.start_disk_merge(&disk, Some(volume)).await?
            {
                return Ok(true);
            }
        }
        // Every disk has now been merged or has failed. Only the failed ones stay in the health report.
        let reclaim = &mut self.snapshots.reclaim;
        let failed_disks = std::mem::take(&mut reclaim.failed_disks);
        self.node.blocked_merges.retain(&self.id, &failed_disks);
        reclaim.not_before = Some(Instant::now() + RECLAIM_INTERVAL);
        Ok(false)
    }

    /// Removes a disk's unused layers and starts its next merge. `volume` is `None` for the root disk.
    /// Returns whether a merge was started.
    async fn start_disk_merge(
        &mut self,
        disk: &LayeredDisk,
        volume: Option<&Volume>,
    ) -> Result<bool, VmError> {
        let reclaim = &mut self.snapshots.reclaim;
        let directory = disk.dir().to_owned();
        if reclaim.failed_disks.contains(&directory) {
            return Ok(false);
        }
        // `Self::reclaim` attributes any error from here on to this disk.
        reclaim.current_disk = Some(directory);
        let stale = stale_snapshots(disk, &self.id)?;
        if stale.is_empty() && disk.tree()?.next_step().is_none() {
            return Ok(false);
        }
        // Lock the volume only now that there is work to do.
        let claim = match volume {
            Some(volume) => Some(self.node.volumes.claim(volume).await?),
            None => None,
        };
        stale.iter().try_for_each(|id| disk.unpin(id))?;

        let Some(NextMerge { step, is_off_chain }) = remove_unused_layers(disk).await? else {
            return Ok(false);
        };
        tracing::info!(vm = %self.id, volume = ?disk.volume, ?step, "merging layers");
        // A running guest has its backing chain open, so QEMU must merge the layers of that chain.
        if !is_off_chain
            && let Some(machine) = &mut self.machine
            && let Some(layers) = machine.layers()
        {
            let is_started = layers.begin_merge(disk, &step).await?;
            self.snapshots.reclaim.merge = is_started.then_some(Merge::InQemu);
            self.node.fail_points.reach("agent.snapshot.merging").await;
            return Ok(is_started);
        }

        // `qemu-img` merges all other layers, in a task that holds the volume's lock until it ends.
        let (cancel, cancelled) = oneshot::channel::<()>();
        let (done, result) = oneshot::channel();
        let disk = disk.clone();
        self.node.tasks.spawn("merge", Kind::Background, async move {
            // Nothing is sent on this channel. Dropping `cancel` closes it, which ends the wait.
            let cancellation = async { cancelled.await.unwrap_or(()) };
            let merge_result = disk.apply_until(&step, cancellation).await;
            drop(claim);
            // The VM's task may have ended.
            let _ = done.send(merge_result);
            Ok(())
        });
        self.snapshots.reclaim.merge = Some(Merge::Offline { cancel, result });
        Ok(true)
    }
}
