//! Stops and restarts a node's services while its guests keep running. Also renews lapsed certificates before
//! a start: those that have expired, are not yet valid, or no longer match the node.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_node::pki;
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use nix::sys::signal::Signal;

use super::down::wait_for_exit;
use super::layout::Layout;
use super::supervisor;
use crate::failure::fail;
use crate::output::Progress;
use crate::processes::ProcessHandle;

const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a process may take to exit during a restart before it is killed.
const RESTART_STOP_TIMEOUT: Duration = Duration::from_secs(30);
const REISSUE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Stops the supervisor and every process. Guests keep running.
pub(crate) async fn stop(layout: &Layout) -> Result<()> {
    let processes = layout.processes().into_iter().rev().map(|process| process.name);
    for name in std::iter::once("supervisor".to_owned()).chain(processes) {
        let Some(process) = ProcessHandle::from_file(&layout.pid_file(&name)) else {
            continue;
        };
        process.signal(Signal::SIGTERM);
        if !wait_for_exit(process, STOP_TIMEOUT).await {
            let message = format!("{name} (pid {}) does not stop", process.pid);
            return Err(fail(
                ErrorKind::FailedPrecondition,
                message,
                "run `hearth down`, then this command again",
            ));
        }
    }
    Ok(())
}

/// Restarts these processes one at a time. HA guests are killed if their node cannot renew its lease, so the
/// services must not all be down at once.
pub(super) async fn restart(layout: &Layout, processes: &[hearth_node::Process]) -> Result<()> {
    supervisor::start(layout)?;
    let has_units = super::systemd::runs_per_process_units(layout);
    for process in processes {
        crate::output::note(format!("restarting {}", process.name));
        if has_units {
            super::systemd::restart(process)?;
        } else if let Some(running) = ProcessHandle::from_file(&layout.pid_file(&process.name)) {
            // The supervisor restarts the process when it exits.
            running.signal(Signal::SIGTERM);
            if !wait_for_exit(running, RESTART_STOP_TIMEOUT).await {
                running.signal(Signal::SIGKILL);
            }
        }
        supervisor::wait_for(layout, std::slice::from_ref(process)).await?;
    }
    supervisor::wait_ready(layout).await?;
    if processes.iter().any(|process| process.role.name == "agent") {
        supervisor::wait_registered(layout).await;
    }
    Ok(())
}

/// Renews certificates that peers would reject, and waits until the operator certificate, which the readiness
/// checks use, is valid.
///
/// A node without the CA key cannot issue certificates itself. In that case this starts the supervisor, so
/// that the process which owns the certificate requests a new one from the cluster.
pub(crate) async fn renew_lapsed_certificates(layout: &Layout) -> Result<()> {
    pki::renew_lapsed(layout)?;
    let certificate_name = layout.operator();
    let is_lapsed = || {
        Identity::load(&layout.tls(&certificate_name)).is_ok_and(|identity| pki::is_lapsed(layout, &identity))
    };
    if !is_lapsed() {
        return Ok(());
    }
    supervisor::start(layout)?;
    let started = Instant::now();
    let mut progress = Progress::new();
    while is_lapsed() {
        if started.elapsed() > REISSUE_TIMEOUT {
            return Err(fail(
                ErrorKind::Unavailable,
                "this node's certificates are not valid at its time or address, and the cluster has not replaced them",
                format!(
                    "check the clock and start a majority of the control-plane nodes; the reason is in {}",
                    layout.log(&certificate_name).display()
                ),
            ));
        }
        progress.show("waiting for the cluster to replace this node's certificates");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
