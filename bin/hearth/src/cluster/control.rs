//! The control sockets of agents and guards: HTTP over a Unix socket, for the local operator only.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use monitor_probe::control::request;
use plasmavmc_client::startup::StopReport;
use serde::Deserialize;

const RESPONSE_LIMIT: Duration = Duration::from_secs(20);

/// Whether the agent responds. One that hangs still accepts connections.
pub(crate) async fn responds(socket: &Path) -> bool {
    matches!(
        tokio::time::timeout(RESPONSE_LIMIT, request(socket, "GET", "/guests")).await,
        Ok(Ok(_))
    )
}

/// Whether the cluster lists the agent's node. `None` if the agent does not say, as an older one.
pub(crate) async fn is_registered(socket: &Path) -> Option<bool> {
    monitor_probe::control::is_registered(socket, RESPONSE_LIMIT)
        .await
        .ok()?
}

/// Shuts the agent's guests down, and powers off those that take too long.
pub(crate) async fn stop_guests(socket: &Path, guest_s: u64, total_s: u64) -> Result<StopReport> {
    // An older agent refuses the second parameter.
    let path = match is_registered(socket).await {
        Some(_) => format!("/stop-guests?deadline_s={guest_s}&total_s={total_s}"),
        None => format!("/stop-guests?deadline_s={}", guest_s.min(total_s)),
    };
    let body = tokio::time::timeout(
        Duration::from_secs(total_s) + RESPONSE_LIMIT,
        request(socket, "POST", &path),
    )
    .await
    .context("the agent did not respond in time")??;
    serde_json::from_str(&body).with_context(|| format!("cannot parse the agent's response: {body}"))
}

/// What a guard says of itself.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct GuardStatus {
    pub(crate) memory: String,
    pub(crate) standing: GuardStanding,
}

/// How it stands with the node's lease and its movable guests.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct GuardStanding {
    pub(crate) level: String,
    pub(crate) lease_held: bool,
    pub(crate) fenced: bool,
    pub(crate) movable_guests: u64,
    pub(crate) guests_still: u64,
    pub(crate) trouble: String,
    /// Empty for an older guard.
    #[serde(default)]
    pub(crate) watchdog: String,
}

impl GuardStanding {
    /// In one line, for people.
    pub(crate) fn line(&self) -> String {
        let lease = match (self.fenced, self.lease_held) {
            (true, _) => "fenced: its HA guests may run elsewhere".to_owned(),
            (false, true) => "holds its lease".to_owned(),
            (false, false) => format!("does not hold its lease: {}", self.trouble),
        };
        let guests = match (self.movable_guests, self.guests_still) {
            (0, _) => "no HA guests".to_owned(),
            (all, 0) => format!("{all} HA guests"),
            (all, still) => format!("{all} HA guests, {still} paused"),
        };
        match self.watchdog.as_str() {
            "" | "off (not configured)" => format!("{lease}; {guests}"),
            watchdog => format!("{lease}; {guests}; watchdog {watchdog}"),
        }
    }
}

/// Asks a guard how it stands.
pub(crate) async fn guard_status(socket: &Path) -> Result<GuardStatus> {
    let call = request(socket, "GET", "/status");
    let body = tokio::time::timeout(Duration::from_secs(2), call)
        .await
        .context("the guard did not respond in time")??;
    serde_json::from_str(&body).with_context(|| format!("cannot parse the guard's response: {body}"))
}
