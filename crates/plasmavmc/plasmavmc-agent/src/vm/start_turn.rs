//! A VM's side of the [start order](crate::start_order).

use std::time::{Duration, UNIX_EPOCH};

use plasmavmc_client::agent::{Assignment, Power, StateCause, VmState};
use plasmavmc_client::startup::WAITING;
use tokio::time::Instant;

use super::{VmTask, power_generation};

/// How often a waiting VM checks whether its turn has come.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl VmTask {
    /// Whether a VM that could start must not do so yet. Reports the reason.
    pub(super) fn must_wait(&mut self, wanted: &Assignment) -> bool {
        let mut cause = StateCause::Other;
        let reason = if self.node.vms.is_going_down() {
            "this node is shutting down".to_owned()
        } else if let Some(earlier) = self.node.start_queue.blocker(&self.id, Instant::now()) {
            cause = StateCause::StartOrder;
            format!("{WAITING}, after `{earlier}`; `hearth vm start` starts it now")
        } else {
            return false;
        };
        self.hotplug.clear(wanted);
        self.report_cause(wanted, VmState::Preparing, cause, reason);
        true
    }

    /// Tells the VMs behind this one what its last step has led to.
    pub(super) fn update_start_queue(&self, wanted: &Assignment, is_queued: bool) {
        let queue = &self.node.start_queue;
        let now = Instant::now();
        if wanted.delete
            || wanted.power() != Power::On
            || self.guest_off == Some((wanted.epoch, power_generation(wanted)))
        {
            queue.leave(&self.id);
        } else if let Some(machine) = &self.machine {
            // An adopted guest has already served a part of its delay.
            let started =
                Duration::from_millis(u64::try_from(machine.info().started_at_unix_ms).unwrap_or(0));
            match now.checked_sub((UNIX_EPOCH + started).elapsed().unwrap_or_default()) {
                Some(at) => queue.started(&self.id, at),
                None => queue.leave(&self.id),
            }
        } else if !is_queued {
            queue.cannot_start(&self.id, now);
        }
    }
}
