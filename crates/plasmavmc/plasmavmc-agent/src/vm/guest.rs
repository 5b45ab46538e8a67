//! Publishes what the hypervisor sees of the guest, and freezes it without blocking the VM's task.

use std::sync::Arc;
use std::time::Duration;

use hearth_service::tasks::{Kind, chain};
use plasmavmc_client::agent::VmState;
use plasmavmc_hypervisor::BootProgress;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use super::VmTask;
use crate::guest::{Freeze, Guest, GuestError};

/// How often a guest is probed while its firmware runs.
const FIRMWARE_POLL: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct GuestLink {
    guest: Option<Arc<Guest>>,
    boot_failure: Option<&'static str>,
    freezing: Option<oneshot::Receiver<Freeze>>,
    /// The last step asked for the freeze.
    freeze_wanted: bool,
}

impl GuestLink {
    /// The status reason: `reason`, or else why a running guest does not boot.
    pub(super) fn reason(&self, state: VmState, reason: String) -> String {
        match self.boot_failure {
            Some(failure) if state == VmState::Running && reason.is_empty() => failure.to_owned(),
            _ => reason,
        }
    }
}

impl VmTask {
    /// Probes the guest after a step. Returns when the next step is due, at the latest at `wait`.
    pub(super) async fn watch_guest(&mut self, wait: Instant) -> Instant {
        if !std::mem::take(&mut self.guest_link.freeze_wanted) {
            self.guest_link.freezing = None;
        }
        let pid = self.machine.as_ref().map(|machine| machine.info().pid);
        let reported = self.guest_link.boot_failure;
        if self
            .guest_link
            .guest
            .as_ref()
            .is_some_and(|guest| Some(guest.pid) != pid)
        {
            self.unregister_guest();
        }
        let Some(machine) = self.machine.as_mut() else {
            return wait;
        };
        let probe = machine.probe_guest().await;
        let (node, link) = (&self.node, &mut self.guest_link);
        let guest = link
            .guest
            .get_or_insert_with(|| node.guests.add(&self.id, machine.info().pid, &node.tasks));
        match probe {
            Ok(probe) => guest.update(probe),
            Err(error) => tracing::debug!(vm = %self.id, error = %chain(&error), "cannot probe the guest"),
        }
        let probe = guest.probe();
        link.boot_failure = match probe.boot {
            BootProgress::Failed(why) => Some(why),
            _ => None,
        };
        if link.boot_failure != reported {
            Instant::now()
        } else if probe.boot == BootProgress::Firmware && probe.running {
            wait.min(Instant::now() + FIRMWARE_POLL)
        } else {
            wait
        }
    }

    /// Cleans up after a VM that has been removed from this node.
    pub(super) fn forget_guest(&mut self) {
        self.unregister_guest();
        self.node.history.remove(&self.id);
    }

    fn unregister_guest(&mut self) {
        self.node.guests.remove(&self.id);
        self.guest_link = GuestLink::default();
    }

    /// Starts to freeze the guest, and returns the freeze once that has succeeded or failed. Until then every step must call
    /// this, about every 100 ms; a step that does not abandons the freeze.
    pub(super) fn poll_freeze(&mut self) -> Option<Freeze> {
        let Some(machine) = &self.machine else {
            return Some(Freeze::skipped(GuestError::NotRunning));
        };
        let link = &mut self.guest_link;
        // A guest that was just started or adopted has not been probed yet.
        link.guest
            .as_ref()
            .filter(|guest| guest.pid == machine.info().pid)?;
        link.freeze_wanted = true;
        let freezing = link.freezing.get_or_insert_with(|| {
            let (done, freezing) = oneshot::channel();
            let (node, id) = (self.node.clone(), self.id.clone());
            self.node.tasks.spawn("freeze", Kind::Background, async move {
                tokio::select! {
                    // If nobody waits any more, dropping the freeze thaws the guest.
                    freeze = node.guests.freeze(&id) => drop(done.send(freeze)),
                    () = node.tasks.stopping() => {}
                }
                Ok(())
            });
            freezing
        });
        let freeze = match freezing.try_recv() {
            Ok(freeze) => freeze,
            Err(TryRecvError::Empty) => return None,
            Err(TryRecvError::Closed) => Freeze::skipped("the node's agent is stopping"),
        };
        link.freezing = None;
        Some(freeze)
    }
}
