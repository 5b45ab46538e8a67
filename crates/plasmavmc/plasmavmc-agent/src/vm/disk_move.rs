//! Moves one of the VM's disks to different storage on this node.
//!
//! ```text
//!   copy the files ─> mirror the active layer ─> HELD ──committed──> the guest uses the new copy
//!         └──────────── any failure ──────────────┴────aborted─────> it keeps the old one
//! ```
//!
//! In the state HELD, the guest's disk requests are blocked and both copies are identical, so the control
//! plane may choose either. HELD is written to the agent's journal before it is reported. The choice arrives
//! in the *assignment*, the control plane's desired state of the VM, whose *generation* counts its changes.

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, MoveDisk, StorageReport, VmSpec, VmState, Volume};
use plasmavmc_hypervisor::{Hypervisor, RunState};
use tokio::sync::watch;

use super::migration::wait_for_cancellation;
use super::{Next, VmTask};
use crate::command::{StopOutcome, next_interruption};
use crate::error::{MigrationError, VmError};
use crate::journal::{HeldMove, Progress};
use crate::storage::Reporter;
use crate::storage::copies::{self, SourceDisk};
use crate::transfer::volumes_of;
use crate::{copy, disks, trash};

/// The copy of the disk that the guest uses after a move has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeptCopy {
    Old,
    New,
}

fn planned_move(assignment: &Assignment) -> Option<&MoveDisk> {
    assignment.disks.as_ref()?.moving.as_ref()
}

fn has_move(assignment: &Assignment, id: &str) -> bool {
    planned_move(assignment).is_some_and(|moving| moving.id == id)
}

/// Waits until the control plane shows that it is reachable: reports a random number, and waits for an
/// assignment that echoes it.
async fn wait_for_control_plane(
    reporter: &Reporter,
    desired: &mut watch::Receiver<Assignment>,
) -> Result<(), VmError> {
    let (_, nonce) = uuid::Uuid::now_v7().as_u64_pair();
    reporter.put(StorageReport {
        request: nonce,
        ..Default::default()
    });
    let echoes_nonce =
        |assignment: &Assignment| planned_move(assignment).is_some_and(|plan| plan.request == nonce);
    if desired.wait_for(echoes_nonce).await.is_err() {
        return Err(MigrationError::Cancelled.into());
    }
    Ok(())
}

impl VmTask {
    fn move_reporter(&mut self, id: &str) -> &Reporter {
        self.disk_move
            .get_or_insert_with(|| Reporter::new(&self.node.storage, id, self.id.as_str()))
    }

    /// Waits for the control plane's decision on a held move and applies it, or rolls back an interrupted
    /// move. Runs before every other step that touches the disks.
    /// Returns `Some` while the decision is pending, which keeps those steps from running.
    pub(super) async fn resolve_disk_move(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Option<Next>, VmError> {
        // Withdraw the report of a move that is no longer assigned.
        if let Some(reporter) = &self.disk_move
            && !has_move(assignment, reporter.id())
        {
            self.disk_move = None;
        }
        let Some(held) = self.progress.held_move.clone() else {
            // No move is held, so any mirror in the guest is left from a failed or interrupted move.
            self.end_move(assignment, KeptCopy::Old).await?;
            return Ok(None);
        };
        // Only a newer assignment that no longer contains the move is a decision. Until then, keep reporting
        // the move as held.
        let is_decided = assignment.generation > held.generation && !has_move(assignment, &held.id);
        if !is_decided && !assignment.delete {
            self.report_held_move(assignment, &held).await?;
            return Ok(Some(self.idle()));
        }
        self.apply_move_decision(assignment, &held, hypervisor).await?;
        Ok(None)
    }

    /// Reports that the move awaits a decision, and kills the guest if the node is shutting down.
    async fn report_held_move(&mut self, assignment: &Assignment, held: &HeldMove) -> Result<(), VmError> {
        self.move_reporter(&held.id).put(StorageReport {
            done: true,
            ..Default::default()
        });
        if self.shutdown_hold.is_some() {
            // The guest's disk requests are blocked, so it cannot shut down cleanly.
            if let Some(mut machine) = self.machine.take() {
                machine.end().await?;
                self.stop_outcome = StopOutcome::Forced;
            }
            self.notify_stopped();
        }
        // Report the VM even while waiting: a restarted agent connects to the control plane only after it
        // has observed every VM.
        if !self.node.observations.all().contains_key(&self.id) {
            let state = if self.machine.is_some() {
                VmState::Running
            } else {
                VmState::Stopped
            };
            self.report(assignment, state, String::new());
        }
        Ok(())
    }

    /// Commits or aborts a held move. The journal is cleared last, so that this is repeated after a crash.
    async fn apply_move_decision(
        &mut self,
        assignment: &Assignment,
        held: &HeldMove,
        hypervisor: &dyn Hypervisor,
    ) -> Result<(), VmError> {
        let is_committed = assignment
            .disks
            .as_ref()
            .is_some_and(|plan| plan.moved == held.id);
        let kept = if is_committed {
            KeptCopy::New
        } else {
            KeptCopy::Old
        };
        self.end_move(assignment, kept).await?;
        self.node.fail_points.reach("agent.move.switched").await;
        self.hotplug.invalidate();
        // After a commit, remove the old copy of a moved root disk. Also mark the new copy as the volume
        // itself, so that it no longer counts as unfinished.
        if let Some(spec) = &assignment.spec
            && is_committed
        {
            if let Some(root) = hypervisor.root_disk(&self.id)
                && held.is_root
            {
                trash::remove_moved_root(root.dir()).await?;
            }
            for volume in volumes_of(spec) {
                self.node.volumes.confirm_copy(volume).await?;
            }
        }
        self.save_progress(Progress {
            held_move: None,
            ..self.progress.clone()
        })
    }

    /// Ends the mirror of a running guest, which continues on the `kept` copy.
    async fn end_move(&mut self, assignment: &Assignment, kept: KeptCopy) -> Result<(), VmError> {
        let Some(machine) = self.machine.as_mut() else {
            return Ok(());
        };
        let Some(mirrors) = machine.mirrors() else {
            return Ok(());
        };
        let switch_to_new = kept == KeptCopy::New;
        let Err(error) = mirrors.end_move(switch_to_new).await else {
            return Ok(());
        };
        // QEMU's monitor has failed. That must not block a forced stop, so kill the guest in that case.
        // Once the guest has exited, the failure no longer matters.
        if assignment.power() == plasmavmc_client::agent::Power::OffForced {
            machine.end().await?;
        }
        if machine.status().await? == RunState::Gone {
            Ok(())
        } else {
            Err(error.into())
        }
    }

    /// Prepares a volume for copying by creating it if it has never been used. Returns whether the guest has
    /// it open.
    pub(super) async fn prepare_to_copy(&mut self, volume: &Volume) -> Result<bool, VmError> {
        if let Some(machine) = &mut self.machine
            && machine
                .disks()
                .await?
                .iter()
                .any(|disk| disk.id.as_str() == volume.volume_id)
        {
            return Ok(true);
        }
        Box::pin(disks::prepare_volume(&self.node, volume)).await?;
        Ok(false)
    }

    /// Copies the disk that the assignment moves, unless this move has already been attempted.
    /// Returns `None` if there was nothing to do.
    pub(super) async fn advance_move(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Option<Next> {
        // Require an assignment from the control plane, because one from the journal may be outdated.
        let is_from_control_plane = || self.node.vms.assigned_ms(&self.id).is_some();
        let was_attempted = self.disk_move.is_some();
        let is_due = !was_attempted && self.shutdown_hold.is_none() && is_from_control_plane();
        if !is_due || self.presence.is_disk_creation_unconfirmed() {
            return None;
        }
        let plan = planned_move(assignment)?;
        let reporter = Reporter::new(&self.node.storage, &plan.id, self.id.as_str());
        // Report that the move has begun, with no bytes copied yet.
        reporter.progress(0, 0);
        if let Err(error) = self.copy_disk(assignment, plan, hypervisor, &reporter).await {
            reporter.fail(chain(&error));
        }
        self.disk_move = Some(reporter);
        Some(Next::Again)
    }

    /// Returns the disk that is to become the volume `volume_id`: that volume if the VM has it, and otherwise
    /// the root disk. A disk that has never been used is created first.
    async fn prepare_move_source(
        &mut self,
        spec: &VmSpec,
        volume_id: &str,
        hypervisor: &dyn Hypervisor,
    ) -> Result<SourceDisk, VmError> {
        if let Some(volume) = volumes_of(spec).find(|volume| volume.volume_id == volume_id) {
            return Ok(SourceDisk {
                is_open: self.prepare_to_copy(volume).await?,
                ..SourceDisk::of_volume(self.node.volumes.disk(volume)?)
            });
        }
        // A VM that boots from a volume has no root disk that could be moved.
        if spec.boot_volume.is_some() {
            return Err(MigrationError::Cancelled.into());
        }
        let files = hypervisor.root_disk(&self.id).ok_or(MigrationError::Cancelled)?;
        let (image, _) = Box::pin(disks::root_disk(&self.node, spec)).await?;
        files.create_root(&image).await?;
        Ok(SourceDisk {
            files,
            rbd: None,
            image: Some(image),
            is_open: self.machine.is_some(),
        })
    }

    /// Copies the disk until both copies are identical, and journals the move as held.
    async fn copy_disk(
        &mut self,
        assignment: &Assignment,
        plan: &MoveDisk,
        hypervisor: &dyn Hypervisor,
        reporter: &Reporter,
    ) -> Result<(), VmError> {
        let node = self.node.clone();
        let port = self.port();
        let (Some(spec), Some(target_copy)) = (&assignment.spec, &plan.to) else {
            return Err(MigrationError::Cancelled.into());
        };
        self.presence.check()?;
        // A background merge must not rewrite the layers while they are copied.
        self.cancel_merge().await?;
        let source_disk = self
            .prepare_move_source(spec, &target_copy.volume_id, hypervisor)
            .await?;
        // The active layer needs a mirror only if a running guest writes to it.
        let mirrors = match &mut self.machine {
            Some(machine) if source_disk.is_open => machine.mirrors(),
            _ => None,
        };

        let mut desired = self.desired.clone();
        let copying = Box::pin(async {
            let target = copies::begin(&node, target_copy).await?;
            let copied_bytes = source_disk
                .copy_to(&target.disk, target_copy, &|sent, left| {
                    reporter.progress(sent, left)
                })
                .await?;
            if let Some(mirrors) = mirrors {
                mirrors.start_move(&source_disk.files, &target.disk).await?;
                copy::wait_for_mirrors(mirrors, &|sent, left| {
                    reporter.progress(copied_bytes + sent, left)
                })
                .await?;
                node.fail_points.reach("agent.move.mirrored").await;
                // Holding the move blocks the guest's disk requests until the control plane decides. If the
                // control plane is unreachable, let the guest keep writing to both copies instead.
                wait_for_control_plane(reporter, &mut desired).await?;
                mirrors.hold_move().await?;
            }
            Ok::<_, VmError>(())
        });

        // Run the copy until it completes, the pool is nearly full, or something interrupts it.
        let is_still_assigned = |assignment: &Assignment| has_move(assignment, &plan.id);
        let new_copies = std::slice::from_ref(target_copy);
        let mut interrupting_command = None;
        let copy_result = tokio::select! {
            copy_result = copies::within_reserve(&node, new_copies, copying) => copy_result,
            () = wait_for_cancellation(&mut self.desired, is_still_assigned, &node, &port) => {
                Err(MigrationError::Cancelled.into())
            }
            Some(command) = next_interruption(&mut self.commands) => {
                interrupting_command = Some(command);
                Err(MigrationError::Cancelled.into())
            }
            () = node.tasks.stopping() => Err(MigrationError::Cancelled.into()),
        };
        if let Some(command) = interrupting_command {
            self.end_move(assignment, KeptCopy::Old).await?;
            Box::pin(self.handle_command(command)).await;
        }
        copy_result?;
        node.fail_points.reach("agent.move.copied").await;

        let held_move = HeldMove {
            id: plan.id.clone(),
            generation: assignment.generation,
            // `prepare_move_source` sets the image only for the root disk.
            is_root: source_disk.image.is_some(),
        };
        self.save_progress(Progress {
            held_move: Some(held_move),
            ..self.progress.clone()
        })?;
        node.fail_points.reach("agent.move.held").await;
        Ok(())
    }
}
