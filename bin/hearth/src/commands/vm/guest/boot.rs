//! Waits for a started VM to boot.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::guest::{BootState, GuestAgentState};

use crate::cli::vm::guest::WaitFor;
use crate::failure::fail;
use crate::output::{Progress, note};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a wait without a goal allows the firmware to find a boot device.
const FIRMWARE_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until a running VM has reached `goal`. Without a goal, waits only briefly for the firmware, and
/// reports a boot failure as a warning instead of an error.
pub(crate) async fn wait(
    client: &PlasmaClient,
    project: &Name,
    name: &Name,
    goal: Option<WaitFor>,
    timeout: Duration,
) -> Result<()> {
    match goal {
        None => {
            warn_if_boot_fails(client, project, name, timeout).await;
            Ok(())
        }
        Some(WaitFor::Running) => Ok(()),
        Some(goal) => wait_for_goal(client, project, name, goal, timeout).await,
    }
}

/// Polls briefly while the firmware runs, and prints a warning if it finds nothing to boot.
async fn warn_if_boot_fails(client: &PlasmaClient, project: &Name, name: &Name, timeout: Duration) {
    let started_at = Instant::now();
    let progress = Progress::new();
    while let Ok(guest) = client.guest_info(project, name).await {
        if let Some(failure) = guest.boot_failure {
            drop(progress);
            note(format!(
                "warning: the VM `{name}` is running but did not boot: {failure}"
            ));
            break;
        }
        if guest.boot != BootState::Firmware || started_at.elapsed() > timeout.min(FIRMWARE_TIMEOUT) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Polls until the firmware has started a boot loader or the guest agent responds, as `goal` demands.
async fn wait_for_goal(
    client: &PlasmaClient,
    project: &Name,
    name: &Name,
    goal: WaitFor,
    timeout: Duration,
) -> Result<()> {
    let started_at = Instant::now();
    let mut progress = Progress::new();
    let inspect_hint = format!("look at it with `hearth vm console {name}` or `hearth vm vnc {name}`");
    loop {
        // An arm either ends the wait, or says what is still awaited and what to advise the user if the
        // timeout has passed.
        let (status, timeout_advice) = match client.guest_info(project, name).await {
            // A guest whose agent responds has reached every goal.
            Ok(guest) if guest.agent == GuestAgentState::Connected => return Ok(()),
            Ok(guest) if goal == WaitFor::Boot && guest.boot == BootState::Started => return Ok(()),
            Ok(guest) if guest.boot == BootState::Failed => {
                let message = format!(
                    "the VM `{name}` did not boot: {}",
                    guest.boot_failure.unwrap_or_default()
                );
                let hint = format!("check its image, firmware and boot order; {inspect_hint}");
                return Err(fail(ErrorKind::FailedPrecondition, message, hint));
            }
            Ok(guest) if guest.agent == GuestAgentState::NoChannel => {
                let message =
                    format!("the VM `{name}` is running, but has no guest agent channel to wait on");
                let hint = "a QEMU VM that an older version started gets one when it is stopped and started";
                return Err(fail(ErrorKind::FailedPrecondition, message, hint));
            }
            Ok(guest) if goal == WaitFor::Boot || guest.boot == BootState::Firmware => {
                ("waiting for the firmware", "")
            }
            Ok(_) => (
                "waiting for the guest agent",
                "the guest must run qemu-guest-agent; ",
            ),
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => ("waiting for its node", ""),
            Err(error) => return Err(error.into()),
        };
        if started_at.elapsed() > timeout {
            let message = format!("the VM `{name}` is running, but timed out {status}");
            return Err(fail(
                ErrorKind::DeadlineExceeded,
                message,
                format!("{timeout_advice}{inspect_hint}, or raise --timeout"),
            ));
        }
        progress.show(format!("{name}: {status}"));
        tokio::time::sleep(SLOW_POLL_INTERVAL).await;
    }
}
