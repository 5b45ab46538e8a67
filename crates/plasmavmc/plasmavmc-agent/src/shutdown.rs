//! Stops a node's guests in the reverse of their start order. Projects do not wait for each other.

use std::collections::BTreeMap;
use std::time::Duration;

use plasmavmc_client::agent::Assignment;
use plasmavmc_client::startup::StopReport;
use plasmavmc_hypervisor::MachineId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::command::StopOutcome;
use crate::start_order::StartPosition;

/// How often the power button is pressed again: a guest that is still booting ignores it.
pub(crate) const POWER_BUTTON_INTERVAL: Duration = Duration::from_secs(3);

/// How long guests may take to shut down with their node.
#[derive(Debug, Clone, Copy)]
pub struct ShutdownLimits {
    /// The timeout for a VM that does not set its own.
    pub guest: Duration,
    /// The timeout for all guests together.
    pub total: Duration,
}

/// How each guest was stopped; `None` if stopping it failed.
pub(crate) type Outcomes = BTreeMap<MachineId, Option<StopOutcome>>;

/// Calls `stop` for each VM, with its grace period. Each VM first waits until the VMs of its project with a
/// later start order have stopped, but gives up waiting when the total timeout draws near.
pub(crate) async fn stop_in_order<F: Future<Output = Option<StopOutcome>>>(
    vms: &[(MachineId, Assignment)],
    limits: ShutdownLimits,
    stop: impl Fn(MachineId, Duration) -> F,
) -> Outcomes {
    let deadline = Instant::now() + limits.total;
    let positions: BTreeMap<_, _> = vms
        .iter()
        .map(|(id, vm)| (id.clone(), StartPosition::from_assignment(vm)))
        .collect();
    let not_stopped = &watch::Sender::new(positions.clone());
    let stop = &stop;
    let stops = positions.into_iter().map(|(id, position)| async move {
        let timeout = position.shutdown_timeout.unwrap_or(limits.guest);
        // Slow guests must not use up the time of those that stop after them, which are often the databases.
        // This VM therefore reserves its own timeout, up to half of the total.
        let reserved = timeout.min(limits.total / 2);
        let mut receiver = not_stopped.subscribe();
        let later_vms_stopped =
            receiver.wait_for(|others| !others.values().any(|other| position.is_before(other)));
        // The VM is stopped whether or not the wait times out.
        drop(timeout_at(deadline - reserved, later_vms_stopped).await);

        let grace = timeout.min(deadline.saturating_duration_since(Instant::now()));
        let outcome = stop(id.clone(), grace).await;
        not_stopped.send_modify(|vms| {
            vms.remove(&id);
        });
        (id, outcome)
    });
    futures::future::join_all(stops).await.into_iter().collect()
}

/// Summarizes a shutdown. If the control plane could not be told of it, the report also lists the highly
/// available (`movable`) VMs whose root disk is local, because the control plane may not wait for this node
/// to return.
pub(crate) fn report(outcomes: Outcomes, vms: &[Assignment], is_announced: bool) -> StopReport {
    let mut report = StopReport::default();
    for (id, outcome) in outcomes {
        let list = match outcome {
            Some(StopOutcome::PoweredOff) => &mut report.stopped,
            Some(StopOutcome::Forced) => &mut report.forced,
            Some(StopOutcome::WasOff) => &mut report.were_off,
            None => &mut report.failed,
        };
        list.push(id.to_string());
    }
    if !is_announced {
        let local_ha_vms = vms.iter().filter(|vm| {
            vm.spec
                .as_ref()
                .is_some_and(|spec| spec.movable && spec.boot_volume.is_none())
        });
        report.unannounced = local_ha_vms.map(|vm| vm.vm_id.clone()).collect();
    }
    report
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::start_order::tests::vm;

    /// Returns the guests and their grace periods in seconds, in the order in which they stop. `app` hangs
    /// until the guest `app_waits_for` has stopped.
    async fn stop_order(app_waits_for: &str, total: Duration) -> Vec<(String, u64)> {
        let vms = [
            vm("a/db", r#""start_order":1,"shutdown_timeout_s":100"#),
            vm("a/app", r#""start_order":2,"shutdown_timeout_s":900"#),
            vm("a/plain", ""),
            vm("b/other", r#""start_order":1"#),
        ];
        let log = &RefCell::new(Vec::<(String, u64)>::new());
        let shutdown = stop_in_order(
            &vms,
            ShutdownLimits {
                guest: Duration::from_secs(30),
                total,
            },
            |id, grace| async move {
                while id.as_str() == "app" && !log.borrow().iter().any(|(name, _)| name == app_waits_for) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                log.borrow_mut().push((id.to_string(), grace.as_secs()));
                Some(StopOutcome::PoweredOff)
            },
        );
        tokio::time::timeout(Duration::from_secs(60), shutdown)
            .await
            .unwrap();
        log.take()
    }

    #[tokio::test]
    async fn each_project_stops_in_reverse() {
        // `other` is in another project, so it stops while `app` hangs. `plain` has no start order, so it
        // starts last and stops first.
        let finished = stop_order("other", Duration::from_secs(3600)).await;
        assert_eq!(
            format!("{finished:?}"),
            r#"[("other", 30), ("plain", 30), ("app", 900), ("db", 100)]"#
        );
    }

    #[tokio::test]
    async fn guest_is_stopped_out_of_order_when_time_runs_out() {
        // `db` should stop after `app`, which hangs until `db` has stopped. Only the timeout resolves that.
        let finished = stop_order("db", Duration::from_millis(200)).await;
        let (last_guest, _) = finished.last().unwrap();
        assert_eq!(last_guest, "app");
    }
}
