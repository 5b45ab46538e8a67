//! Publishes the guest state that the hypervisor reports, and freezes the guest's file systems for snapshots.

use std::sync::Arc;
use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Power, VmState};
use plasmavmc_hypervisor::BootProgress;
use tokio::time::Instant;

use super::VmTask;
use crate::guest::{Freeze, Guest};

/// How often a guest is probed while its firmware runs.
const FIRMWARE_POLL_INTERVAL: Duration = Duration::from_millis(200);
const FREEZE_TIMEOUT: Duration = Duration::from_secs(30);

/// The VM task's handle to its entry in the node's guest registry.
#[derive(Debug, Default)]
pub(super) struct GuestLink {
    guest: Option<Arc<Guest>>,
    boot_failure: Option<&'static str>,
}

impl GuestLink {
    /// Returns the status reason to report: `reason` if it is set, and otherwise the boot failure of a
    /// running guest.
    pub(super) fn reason(&self, state: VmState, reason: String) -> String {
        match self.boot_failure {
            Some(failure) if state == VmState::Running && reason.is_empty() => failure.to_owned(),
            _ => reason,
        }
    }
}

impl VmTask {
    /// Probes the guest after a reconcile step, and updates its entry in the node's guest registry. Returns
    /// when the next step is due, which is no later than `deadline`.
    pub(super) async fn watch_guest(&mut self, deadline: Instant) -> Instant {
        let pid = self.machine.as_ref().map(|machine| machine.info().pid);
        let previous_failure = self.guest_link.boot_failure;
        // Drop the entry of a process that has exited or been replaced.
        if let Some(guest) = &self.guest_link.guest
            && Some(guest.pid) != pid
        {
            self.unregister_guest();
        }
        let Some(machine) = self.machine.as_mut() else {
            return deadline;
        };
        let probe_result = machine.probe_guest().await;
        let node = &self.node;
        let link = &mut self.guest_link;
        let guest = link
            .guest
            .get_or_insert_with(|| node.guests.add(&self.id, machine.info().pid, &node.tasks));
        match probe_result {
            Ok(probe) => guest.update(probe),
            Err(error) => tracing::debug!(vm = %self.id, error = %chain(&error), "cannot probe the guest"),
        }
        let live_config = self.progress.running.as_ref();
        guest.set_size(live_config.map(|config| (config.vcpus, config.memory_bytes)));

        // If this probe failed, the entry still holds the last successful one.
        let probe = guest.probe();
        link.boot_failure = match probe.boot {
            BootProgress::Failed(reason) => Some(reason),
            _ => None,
        };
        // A changed boot failure is reported by the next step, so run that at once.
        if link.boot_failure != previous_failure {
            Instant::now()
        } else if probe.boot == BootProgress::Firmware && probe.running {
            deadline.min(Instant::now() + FIRMWARE_POLL_INTERVAL)
        } else {
            deadline
        }
    }

    /// Cleans up after a VM that has been removed from this node.
    pub(super) fn remove_guest_records(&mut self) {
        self.unregister_guest();
        self.node.history.remove(&self.id);
    }

    fn unregister_guest(&mut self) {
        self.node.guests.remove(&self.id);
        self.guest_link = GuestLink::default();
    }

    /// Freezes the guest's file systems within a step of the VM's task. A hung guest agent delays the step by
    /// at most [`FREEZE_TIMEOUT`]. A request to stop or delete the VM ends the wait immediately.
    pub(super) async fn freeze_guest(&mut self) -> Freeze {
        // A guest that was just taken over from an earlier agent process, or resumed, has not been probed
        // yet.
        self.watch_guest(Instant::now()).await;
        let mut desired = self.desired.clone();
        tokio::select! {
            biased;
            freeze = self.node.guests.freeze(&self.id) => freeze,
            _ = desired.wait_for(|assignment| assignment.delete || assignment.power() != Power::On) => {
                Freeze::skipped("the VM is being stopped")
            }
            () = tokio::time::sleep(FREEZE_TIMEOUT) => Freeze::skipped("freezing timed out"),
        }
    }
}
