//! How often a stopped VM is polled. The poll only reports a lost disk early: every use of a disk checks it first.

use std::time::Duration;

use tokio::time::Instant;

use super::{Next, POLL_INTERVAL, VmTask};

/// How long after its last event a VM is still polled at the full rate, for the work that the event has left.
const SETTLE_TIME: Duration = Duration::from_secs(40);
/// The settled VMs of a node share one poll in this time.
const POLL_SPACING: Duration = Duration::from_millis(500);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(600);

impl VmTask {
    /// Ends a successful step of a stopped VM.
    pub(super) fn idle_stopped(&mut self) -> Next {
        let next = self.idle();
        // The next merge starts at a poll.
        if self.snapshots.is_merging() {
            self.last_event_at = Instant::now();
        }
        let is_settled = self.last_event_at.elapsed() > SETTLE_TIME
            && self.presence.missing().is_none()
            && !self.disk_lease.is_active();
        if !is_settled {
            return next;
        }
        Next::Wait(Instant::now() + settled_interval(self.node.vms.count()))
    }
}

fn settled_interval(vm_count: usize) -> Duration {
    let vm_count = u32::try_from(vm_count).unwrap_or(u32::MAX);
    let interval = POLL_SPACING.saturating_mul(vm_count);
    interval.clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_polls_two_stopped_vms_a_second() {
        let intervals_s = [1, 10, 300, 1200, usize::MAX].map(|count| settled_interval(count).as_secs());
        assert_eq!(intervals_s, [5, 5, 150, 600, 600]);
    }
}
