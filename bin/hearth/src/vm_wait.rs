//! Waits for a VM to reach its desired state.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{Vm, VmState};

use crate::failure::fail;
use crate::output::Progress;

/// Timeout for commands that have no `--timeout` option.
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(300);
pub(crate) const POLL: Duration = Duration::from_millis(250);
/// How long a VM may stay in the failed state before the wait returns an error. The node keeps retrying
/// afterwards.
const FAILED_FOR: Duration = Duration::from_secs(10);

/// Polls until the VM has reached its desired state. Keeps polling while PlasmaVMC is unavailable.
pub(crate) async fn wait_settled(
    client: &PlasmaClient,
    project: &Name,
    name: &Name,
    limit: Duration,
    progress: &mut Progress,
) -> Result<Vm> {
    let begin = Instant::now();
    let mut failed_since = None;
    let mut last = VmState::Scheduled;
    while begin.elapsed() < limit {
        match client.get_vm(project, name).await {
            Ok(vm) if vm.is_settled() => return Ok(vm),
            Ok(vm) => {
                let why = vm.state_reason.clone().unwrap_or_default();
                progress.show(format!(
                    "{name}: {}{}{why}",
                    vm.state,
                    if why.is_empty() { "" } else { ", " }
                ));
                last = vm.state;
                if vm.state != VmState::Failed {
                    failed_since = None;
                } else if failed_since.get_or_insert_with(Instant::now).elapsed() > FAILED_FOR {
                    return Err(fail(
                        ErrorKind::FailedPrecondition,
                        format!("the VM `{name}` did not reach the requested state: {why}"),
                        format!(
                            "its node keeps retrying; check with `hearth vm show {name}`, or cancel with `hearth vm delete {name}`"
                        ),
                    ));
                }
            }
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => {
                progress.show(format!("{name}: waiting for PlasmaVMC"));
            }
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL).await;
    }
    Err(fail(
        ErrorKind::DeadlineExceeded,
        format!("the VM `{name}` was still {last} after {} s", limit.as_secs()),
        format!("the request is still in progress; check with `hearth vm show {name}`, or raise --timeout"),
    ))
}
