//! Client for the control sockets of agents and guards. They serve HTTP over a Unix socket, to the local
//! operator only.
//!
//! An agent runs a node's guests. A guard is the node's fencing agent: it holds a lease, and pauses or kills
//! the node's HA guests when it cannot renew the lease.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use monitor_probe::control::request;
use plasmavmc_client::startup::StopReport;
use serde::Deserialize;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns whether the agent responds to a request. Connecting is not enough, because a hung agent still
/// accepts connections.
pub(crate) async fn responds(socket: &Path) -> bool {
    matches!(
        tokio::time::timeout(RESPONSE_TIMEOUT, request(socket, "GET", "/guests")).await,
        Ok(Ok(_))
    )
}

/// Returns whether the agent's node is registered with the cluster, or `None` if the request fails or the
/// agent is too old to report it.
pub(crate) async fn is_registered(socket: &Path) -> Option<bool> {
    let response = monitor_probe::control::is_registered(socket, RESPONSE_TIMEOUT).await;
    response.ok().flatten()
}

/// Shuts down the agent's guests, and powers off those that exceed the per-guest or the total timeout.
pub(crate) async fn stop_guests(
    socket: &Path,
    guest_timeout_s: u64,
    total_timeout_s: u64,
) -> Result<StopReport> {
    // Older agents reject the `total_s` parameter. They are recognised by not reporting their registration.
    let supports_total_timeout = is_registered(socket).await.is_some();
    let path = if supports_total_timeout {
        format!("/stop-guests?deadline_s={guest_timeout_s}&total_s={total_timeout_s}")
    } else {
        format!("/stop-guests?deadline_s={}", guest_timeout_s.min(total_timeout_s))
    };
    let body = tokio::time::timeout(
        Duration::from_secs(total_timeout_s) + RESPONSE_TIMEOUT,
        request(socket, "POST", &path),
    )
    .await
    .context("the agent did not respond in time")??;
    serde_json::from_str(&body).with_context(|| format!("cannot parse the agent's response: {body}"))
}

/// A guard's response to `GET /status`.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct GuardStatus {
    /// Says whether the guard has locked its memory against swapping.
    pub(crate) memory: String,
    #[serde(rename = "standing")]
    pub(crate) fencing: GuardFencingState,
}

/// The state of the node's fencing lease and of its HA guests.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct GuardFencingState {
    /// What the guard enforces on HA guests: `run`, `pause` or `kill`.
    pub(crate) level: String,
    pub(crate) lease_held: bool,
    pub(crate) fenced: bool,
    #[serde(rename = "movable_guests")]
    pub(crate) ha_guests: u64,
    #[serde(rename = "guests_still")]
    pub(crate) paused_guests: u64,
    #[serde(rename = "trouble")]
    pub(crate) lease_error: String,
    /// The state of the node's watchdog, as text. Empty for an older guard.
    #[serde(default)]
    pub(crate) watchdog: String,
}

impl GuardFencingState {
    /// Returns a one-line summary for display.
    pub(crate) fn summary(&self) -> String {
        let lease = if self.fenced {
            "fenced: its HA guests may run elsewhere".to_owned()
        } else if self.lease_held {
            "holds its lease".to_owned()
        } else {
            format!("does not hold its lease: {}", self.lease_error)
        };
        let guests = match (self.ha_guests, self.paused_guests) {
            (0, _) => "no HA guests".to_owned(),
            (total, 0) => format!("{total} HA guests"),
            (total, paused) => format!("{total} HA guests, {paused} paused"),
        };
        match self.watchdog.as_str() {
            "" | "off (not configured)" => format!("{lease}; {guests}"),
            watchdog => format!("{lease}; {guests}; watchdog {watchdog}"),
        }
    }
}

pub(crate) async fn guard_status(socket: &Path) -> Result<GuardStatus> {
    let call = request(socket, "GET", "/status");
    let body = tokio::time::timeout(Duration::from_secs(2), call)
        .await
        .context("the guard did not respond in time")??;
    serde_json::from_str(&body).with_context(|| format!("cannot parse the guard's response: {body}"))
}
