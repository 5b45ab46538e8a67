//! Waits for a VM to reach its desired state.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{Vm, VmState};

use crate::failure::fail;
use crate::output::Progress;

/// Timeout for commands that have no `--timeout` option.
pub(crate) const DEFAULT_WAIT_TIMEOUT: Duration = Duration::from_secs(300);
pub(crate) const VM_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a VM may stay in the failed state before the wait returns an error. The node keeps retrying
/// afterwards.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Polls until the VM has reached its desired state. Keeps polling while PlasmaVMC is unavailable.
pub(crate) async fn wait_settled(
    client: &PlasmaClient,
    project: &Name,
    name: &Name,
    timeout: Duration,
    progress: &mut Progress,
) -> Result<Vm> {
    let started = Instant::now();
    let mut failed_since = None;
    let mut last_state = VmState::Scheduled;
    while started.elapsed() < timeout {
        match client.get_vm(project, name).await {
            Ok(vm) if vm.is_settled() => return Ok(vm),
            Ok(vm) => {
                let reason = vm.state_reason.clone().unwrap_or_default();
                let separator = if reason.is_empty() { "" } else { ", " };
                progress.show(format!("{name}: {}{separator}{reason}", vm.state));
                last_state = vm.state;
                if vm.state == VmState::Failed {
                    let first_failure = *failed_since.get_or_insert_with(Instant::now);
                    if first_failure.elapsed() > FAILURE_GRACE_PERIOD {
                        return Err(fail(
                            ErrorKind::FailedPrecondition,
                            format!("the VM `{name}` did not reach the requested state: {reason}"),
                            format!(
                                "its node keeps retrying; check with `hearth vm show {name}`, or cancel with `hearth vm delete {name}`"
                            ),
                        ));
                    }
                } else {
                    failed_since = None;
                }
            }
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => {
                progress.show(format!("{name}: waiting for PlasmaVMC"));
            }
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(VM_POLL_INTERVAL).await;
    }

    Err(fail(
        ErrorKind::DeadlineExceeded,
        format!(
            "the VM `{name}` was still {last_state} after {} s",
            timeout.as_secs()
        ),
        format!("the request is still in progress; check with `hearth vm show {name}`, or raise --timeout"),
    ))
}
