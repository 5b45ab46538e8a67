//! Keeps this node's Chainfire (Raft) member running while other nodes shut down their HA guests.
//!
//! Each node's fencing agent kills its HA guests when it cannot reach a quorum, because it cannot distinguish
//! powered-off members from a network partition. If this member stopped too early and the quorum were lost,
//! other nodes' guests would be killed in the middle of their shutdown.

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
    let is_single_machine = layout.spec.address.is_none();
    if is_single_machine || !has_running_member(layout) {
        return Ok(());
    }
    let identity = Identity::load(&layout.tls(&layout.operator()))?;
    let client = Client::connect(&ClientConfig::new(layout.chainfire_endpoints()), Some(identity))?
        .with_deadline(READ_TIMEOUT);
    // Each running agent publishes its state under a session key.
    let own_session_key = format!("{SESSIONS}{}", layout.spec.name);
    // Failed reads are retried until `retry_until`, which each successful read extends. If the very first
    // read fails, it is retried only while the host is powering off.
    let mut retry_until = Instant::now();
    if host_shutdown.is_some() {
        retry_until += OUTAGE_TIMEOUT;
    }

    while Instant::now() < deadline {
        if let Ok(sessions) = client.list(SESSIONS).await {
            retry_until = Instant::now() + OUTAGE_TIMEOUT;
            let other_ha_nodes: Vec<Session> = sessions
                .kvs
                .iter()
                .filter(|entry| entry.key_text() != own_session_key)
                .filter_map(|entry| serde_json::from_slice::<Session>(&entry.value).ok())
                .filter(|session| session.has_ha_guests)
                .collect();
            if other_ha_nodes.iter().any(|session| session.is_stopping) {
                progress.show("waiting for other nodes to shut their HA guests down");
            } else if !other_ha_nodes.is_empty() && is_within_grace_period(layout, host_shutdown).await? {
                progress.show("waiting in case other nodes shut down too");
            } else {
                break;
            }
        } else if Instant::now() >= retry_until {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns whether to keep waiting for other nodes to begin their shutdown. The longer period applies if the
/// quorum depends on this member, or if the members cannot be listed.
async fn is_within_grace_period(layout: &Layout, host_shutdown: Option<Instant>) -> Result<bool> {
    let Some(started) = host_shutdown else {
        return Ok(false);
    };
    let waited = started.elapsed();
    if waited < SHUTDOWN_GRACE_PERIOD {
        return Ok(true);
    }
    if waited >= LAST_MEMBER_GRACE_PERIOD {
        return Ok(false);
    }
    let Some(members) = Prober::new(layout)?.count_members(layout).await else {
        return Ok(true);
    };
    let quorum = members.total / 2 + 1;
    let is_member_needed = members.reachable <= quorum;
    Ok(is_member_needed)
}

fn has_running_member(layout: &Layout) -> bool {
    let members = layout.processes_of("chainfire");
    members
        .iter()
        .any(|member| crate::processes::ProcessHandle::from_file(&layout.pid_file(&member.name)).is_some())
}
