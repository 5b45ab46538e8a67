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
    let not_before = match host_shutdown {
        Some(begin) => match Prober::new(layout)?.listed_members(layout).await {
            Some((up, all)) if up == all / 2 + 1 => begin + LAST_HEAD_START,
            _ => begin + HEAD_START,
        },
        None => Instant::now(),
    };
    let own = format!("{SESSIONS}{}", layout.spec.name);
    let mut retry_until = not_before.min(Instant::now() + OUTAGE_LIMIT);
    while Instant::now() < deadline {
        if let Ok(mut sessions) = client.list(SESSIONS).await.map(|listing| listing.kvs) {
            retry_until = Instant::now() + OUTAGE_LIMIT;
            sessions.retain(|session| session.key_text() != own);
            let stopping = sessions.iter().find(|session| {
                serde_json::from_slice::<Session>(&session.value)
                    .is_ok_and(|session| session.stopping_ha_guests)
            });
            match stopping {
                Some(session) => progress.show(format!(
                    "waiting for {} to shut its HA guests down",
                    session.key_text().trim_start_matches(SESSIONS)
                )),
                None if sessions.is_empty() || Instant::now() >= not_before => break,
                None => progress.show("waiting in case other nodes shut down too"),
            }
        } else if Instant::now() >= retry_until {
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
