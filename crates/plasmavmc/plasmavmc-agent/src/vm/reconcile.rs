//! The main loop of a VM's task: takes one step towards the assignment, then waits for the next event.
//!
//! The *assignment* is the control plane's desired state of the VM. To *adopt* is to take over a guest that
//! an earlier agent process started. A sub-step that returns `Some(next)` ends the current step.

use std::time::Duration;

use hearth_service::tasks::chain;
use hearth_types::Backoff;
use plasmavmc_client::agent::{Assignment, Power, StateCause, VmState};
use plasmavmc_hypervisor::{Hypervisor, HypervisorError, Machine};
use tokio::time::Instant;

use super::{Next, VmTask, start_turn};
use crate::container;
use crate::error::VmError;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

impl VmTask {
    /// Runs until the VM is removed or the agent stops. If the agent stops, the guest keeps running.
    pub(crate) async fn run(mut self) {
        let tasks = self.node.tasks.clone();
        loop {
            let assignment = self.desired.borrow_and_update().clone();
            self.node.start_queue.update(&self.id, &assignment);
            let next = self.advance(&assignment).await;
            let is_queued = matches!(next, Ok(Next::Queued));
            self.update_start_queue(&assignment, is_queued);
            let wake_at = match next {
                Ok(Next::Queued) => Instant::now() + start_turn::POLL_INTERVAL,
                Ok(Next::Again) => continue,
                // Work on snapshots may need an earlier wake-up.
                Ok(Next::Wait(until)) => self.snapshots.wake_at(until),
                Ok(Next::Gone) => {
                    self.remove_guest_records();
                    // Withdraw all of this VM's reports of blocked snapshot merges.
                    self.node.blocked_merges.retain(&self.id, &[]);
                    self.report(&assignment, VmState::Gone, String::new());
                    let is_unregistered = self.node.vms.retire(&self.id, &mut self.desired);
                    if is_unregistered {
                        return;
                    }
                    // The VM was assigned again in the meantime, so this task starts over.
                    self.is_adopted = false;
                    continue;
                }
                Err(error) => self.record_failure(&assignment, &error),
            };

            let wake_at = self.watch_guest(wake_at).await;
            tokio::select! {
                changed = self.desired.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    // A new assignment ends the back-off.
                    self.retry_at = None;
                    self.failures = 0;
                }
                Some(command) = self.commands.recv() => self.handle_command(command).await,
                () = self.disk_lease.wait_for_release() => {}
                () = machine_changed(&mut self.machine) => {}
                () = tokio::time::sleep_until(wake_at) => continue,
                () = tasks.stopping() => return,
            }
            self.last_event_at = Instant::now();
        }
    }

    /// Compares the assignment with the actual state and takes one step.
    async fn advance(&mut self, assignment: &Assignment) -> Result<Next, VmError> {
        if let Some(retry_at) = self.retry_at
            && retry_at > Instant::now()
        {
            return Ok(Next::Wait(retry_at));
        }
        let hypervisor = self.hypervisor(assignment)?;
        if !self.is_adopted {
            match self.adopt(assignment, &*hypervisor).await {
                // A deletion must work on a full disk, because it frees space.
                Err(VmError::Hypervisor(error)) if assignment.delete && error.is_disk_full() => {}
                result => result?,
            }
        }

        // Finish or cancel the work that holds the VM's disks, before any other step uses them.
        if let Some(next) = Box::pin(self.resolve_disk_move(assignment, &*hypervisor)).await? {
            return Ok(next);
        }
        self.cancel_stale_merges(assignment).await?;
        self.reconcile_disk_lease(assignment).await?;
        match Box::pin(self.reconcile_replication(assignment, &*hypervisor)).await {
            // A damaged replica must not make the VM undeletable.
            Err(_) if assignment.delete => {}
            replication_result => replication_result?,
        }
        Box::pin(self.reconcile_trash(assignment, &*hypervisor)).await?;
        if let Some(next) = Box::pin(self.advance_rebuild(assignment, &*hypervisor)).await? {
            return Ok(next);
        }

        if assignment.delete {
            return self.remove(assignment, &*hypervisor).await;
        }
        if let Some(next) = self.advance_migration(assignment, &*hypervisor).await? {
            return Ok(next);
        }
        if assignment.power() == Power::OffForced && self.ceph_outage(assignment).is_some() {
            // Stop without querying the guest, because QEMU's monitor may be blocked on a disk.
            return self.stop(assignment).await;
        }

        // Find out whether the guest and its disks still exist.
        self.reap_machine(assignment).await?;
        self.record_disk_faults(assignment).await;
        self.inspect_disks(assignment, &*hypervisor);
        // A VM with a missing disk cannot be migrated.
        if let Some(migration) = &assignment.migrate_out
            && let Some(missing) = self.presence.missing()
        {
            self.failed_migration = Some((migration.epoch, missing.clone()));
        }

        // Snapshots, disk moves and an offline migration take precedence over a start or stop.
        if let Some(next) = Box::pin(self.advance_snapshots(assignment)).await? {
            return Ok(next);
        }
        if self.machine.is_none() {
            self.cdrom_delay = None;
            // Without a guest, requested resets count as done. Otherwise the next guest would be reset just
            // after it has booted.
            self.save_progress(self.progress.without_guest(assignment))?;
            if assignment.power() != Power::On || self.shutdown_hold.is_some() {
                self.hotplug.clear(assignment);
            }
        }
        if let Some(next) = Box::pin(self.advance_move(assignment, &*hypervisor)).await {
            return Ok(next);
        }
        if let Some(migration) = self.pending_migration(assignment)
            && migration.offline
        {
            return self.migrate_out(assignment, migration, &*hypervisor).await;
        }
        self.advance_power(assignment, &*hypervisor).await
    }

    /// Starts or stops the guest if its power state differs from the assignment, and otherwise maintains it.
    async fn advance_power(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Next, VmError> {
        let should_run = assignment.power() == Power::On && self.shutdown_hold.is_none();
        if self.machine.is_some() {
            if !should_run || self.is_outdated(assignment) {
                return self.stop(assignment).await;
            }
            if let Some(migration) = self.pending_migration(assignment) {
                return self.migrate_out(assignment, migration, hypervisor).await;
            }
            let reset_in_place = hypervisor.capabilities().reset_in_place;
            return self.keep_running(assignment, reset_in_place).await;
        }

        if !should_run {
            self.node.network.detach(&self.port()).await?;
            let reason = if self.shutdown_hold.is_some() {
                "this node is shutting down"
            } else {
                ""
            };
            let next = self
                .stay_stopped(assignment, StateCause::Other, reason.to_owned())
                .await;
            self.notify_stopped();
            return Ok(next);
        }

        // The assignment says `On`, but the guest stopped by itself, and its restart policy keeps it off.
        if self.is_left_off(assignment) {
            self.hotplug.clear(assignment);
            let (cause, reason) = match self.crash_reason {
                Some(crash_reason) => (
                    StateCause::Crashed,
                    format!("{crash_reason}; the restart policy is `never`"),
                ),
                None => {
                    let exit = container::exit_of(&self.node, &self.id);
                    (
                        StateCause::Other,
                        exit.map_or("the guest shut down".to_owned(), container::describe),
                    )
                }
            };
            return Ok(self.stay_stopped(assignment, cause, reason).await);
        }
        self.start(assignment, hypervisor).await
    }

    /// Reports the VM as stopped, and grows its volumes as assigned. A missing disk overrides `reason`.
    async fn stay_stopped(&mut self, assignment: &Assignment, cause: StateCause, reason: String) -> Next {
        let reason = self.presence.missing().cloned().unwrap_or(reason);
        // Report before growing, so that slow storage cannot delay the report of a stop. Report again if
        // growing has produced results.
        self.report_cause(assignment, VmState::Stopped, cause, reason.clone());
        let has_volume_results = Box::pin(self.grow_stopped_volumes(assignment)).await;
        if has_volume_results {
            self.report_cause(assignment, VmState::Stopped, cause, reason);
            return self.idle();
        }
        self.idle_stopped()
    }

    /// Reports a failed step, and returns the time of the next attempt, with exponential back-off.
    fn record_failure(&mut self, assignment: &Assignment, error: &VmError) -> Instant {
        let reason = match error {
            VmError::Hypervisor(error) if error.is_disk_full() => {
                format!("the disk of this node is full ({})", chain(error))
            }
            VmError::Hypervisor(HypervisorError::Timeout { .. }) => {
                self.ceph_outage(assignment).unwrap_or_else(|| chain(error))
            }
            other => chain(other),
        };
        tracing::warn!(vm = %self.id, reason, "reconciliation failed; retrying");
        self.report(assignment, VmState::Failed, reason);
        let retry_at = Instant::now() + RETRY_BACKOFF.delay(self.failures);
        self.failures += 1;
        self.retry_at = Some(retry_at);
        retry_at
    }
}

async fn machine_changed(machine: &mut Option<Box<dyn Machine>>) {
    match machine {
        Some(machine) => machine.changed().await,
        None => std::future::pending().await,
    }
}
