//! Keeps this node's Chainfire member running while other nodes shut down their HA guests.
//!
//! A guard (fencing agent) cannot distinguish powered-off members from a network partition. If the quorum
//! were lost too early, it would kill those guests in the middle of their shutdown.

use std::time::{Duration, Instant};

use anyhow::Result;
use chainfire_client::{Client, ClientConfig};
use hearth_service::tls::Identity;
use plasmavmc_client::startup::{SESSIONS, Session};

use super::layout::Layout;
use super::status::Prober;
use crate::output::Progress;

/// How long to wait, from the start of this host's shutdown, for other nodes to begin theirs.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// The longer grace period that applies if stopping this member would lose the quorum.
const LAST_MEMBER_GRACE_PERIOD: Duration = Duration::from_secs(60);
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long reads may keep failing. This allows for a leader election; a longer outage means that the quorum
/// is already lost.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits, at most until `deadline`, while another node with HA guests is stopping or may be about to.
/// `host_shutdown` is the time at which this host began to power off, or `None` if it is not powering off.
pub(super) async fn wait(
    layout: &Layout,
    host_shutdown: Option<Instant>,
    deadline: Instant,
    progress: &mut Progress,
) -> Result<()> {
    let mut members = layout.processes_of("chainfire").into_iter();
    if layout.spec.address.is_none()
        || !members.any(|member| {
            crate::processes::ProcessHandle::from_file(&layout.pid_file(&member.name)).is_some()
        })
    {
        return Ok(());
    }
    let identity = Identity::load(&layout.tls(&layout.operator()))?;
    let client = Client::connect(&ClientConfig::new(layout.chainfire_endpoints()), Some(identity))?
        .with_deadline(READ_TIMEOUT);
    let own_session_key = format!("{SESSIONS}{}", layout.spec.name);
    let mut retry_until = Instant::now() + host_shutdown.map_or(Duration::ZERO, |_| OUTAGE_TIMEOUT);
    while Instant::now() < deadline {
        if let Ok(sessions) = client.list(SESSIONS).await {
            retry_until = Instant::now() + OUTAGE_TIMEOUT;
            let others = sessions
                .kvs
                .iter()
                .filter(|entry| entry.key_text() != own_session_key);
            let others = others.filter_map(|entry| serde_json::from_slice::<Session>(&entry.value).ok());
            // `None`: no other node has HA guests. `Some(true)`: at least one such node is stopping.
            match others
                .filter(|other| other.has_ha_guests)
                .map(|other| other.is_stopping)
                .max()
            {
                Some(true) => progress.show("waiting for other nodes to shut their HA guests down"),
                Some(false) if is_within_grace_period(layout, host_shutdown).await? => {
                    progress.show("waiting in case other nodes shut down too")
                }
                _ => break,
            }
        } else if Instant::now() >= retry_until {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns whether other nodes may still begin to shut down. The longer period applies if no member can be
/// spared, or if the members cannot be listed.
async fn is_within_grace_period(layout: &Layout, host_shutdown: Option<Instant>) -> Result<bool> {
    let Some(waited) = host_shutdown
        .map(|started| started.elapsed())
        .filter(|waited| *waited < LAST_MEMBER_GRACE_PERIOD)
    else {
        return Ok(false);
    };
    Ok(waited < SHUTDOWN_GRACE_PERIOD
        || Prober::new(layout)?
            .count_members(layout)
            .await
            .is_none_or(|(up, total)| up <= total / 2 + 1))
}
