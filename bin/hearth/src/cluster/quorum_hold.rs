//! Keeps this node's Chainfire member up while other nodes shut their HA guests down.
//!
//! A guard cannot tell powered-off members from a partition, so it would kill those guests in the middle of their shutdown.

use std::time::{Duration, Instant};

use anyhow::Result;
use chainfire_client::{Client, ClientConfig};
use hearth_service::tls::Identity;
use plasmavmc_client::startup::{SESSIONS, Session};

use super::layout::Layout;
use super::status::Prober;
use crate::output::Progress;

/// How much later than this machine the others may be told to power off.
const HEAD_START: Duration = Duration::from_secs(15);
/// The same, if the quorum ends with this member.
const LAST_HEAD_START: Duration = Duration::from_secs(60);
const READ_LIMIT: Duration = Duration::from_secs(3);
/// Enough for an election. After that there is no quorum left to hold.
const OUTAGE_LIMIT: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_millis(500);

/// `host_shutdown` is when this machine began to power off, if it does.
pub(super) async fn wait(
    layout: &Layout,
    host_shutdown: Option<Instant>,
    deadline: Instant,
    progress: &mut Progress,
) -> Result<()> {
    let mut members = layout.processes_of("chainfire").into_iter();
    if layout.spec.address.is_none()
        || !members.any(|member| crate::processes::Known::from_file(&layout.pid_file(&member.name)).is_some())
    {
        return Ok(());
    }
    let identity = Identity::load(&layout.tls(&layout.operator()))?;
    let client = Client::connect(&ClientConfig::new(layout.chainfire_endpoints()), Some(identity))?
        .with_deadline(READ_LIMIT);
    let own = format!("{SESSIONS}{}", layout.spec.name);
    let mut retry_until = Instant::now() + host_shutdown.map_or(Duration::ZERO, |_| OUTAGE_LIMIT);
    while Instant::now() < deadline {
        if let Ok(sessions) = client.list(SESSIONS).await {
            retry_until = Instant::now() + OUTAGE_LIMIT;
            let others = sessions.kvs.iter().filter(|entry| entry.key_text() != own);
            let others = others.filter_map(|entry| serde_json::from_slice::<Session>(&entry.value).ok());
            match others
                .filter(|other| other.has_ha_guests)
                .map(|other| other.is_stopping)
                .max()
            {
                Some(true) => progress.show("waiting for other nodes to shut their HA guests down"),
                Some(false) if is_early(layout, host_shutdown).await? => {
                    progress.show("waiting in case other nodes shut down too")
                }
                _ => break,
            }
        } else if Instant::now() >= retry_until {
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

async fn is_early(layout: &Layout, host_shutdown: Option<Instant>) -> Result<bool> {
    let Some(waited) = host_shutdown
        .map(|begin| begin.elapsed())
        .filter(|waited| *waited < LAST_HEAD_START)
    else {
        return Ok(false);
    };
    Ok(waited < HEAD_START
        || Prober::new(layout)?
            .listed_members(layout)
            .await
            .is_none_or(|(up, all)| up <= all / 2 + 1))
}
