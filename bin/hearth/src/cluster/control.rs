//! The control sockets of agents and guards: HTTP over a Unix socket, for the local operator only.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
pub(crate) use monitor_probe::control::accepts as answers;
use monitor_probe::control::request;
use serde::Deserialize;

/// What became of the guests, by their ids.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct StopReport {
    pub(crate) stopped: Vec<String>,
    pub(crate) forced: Vec<String>,
    pub(crate) failed: Vec<String>,
    /// HA VMs with a local root disk, if the control plane could not be told to wait for them.
    #[serde(default)]
    pub(crate) unannounced: Vec<String>,
}

/// Stops the agent's guests: asks them, and switches them off at the deadline.
pub(crate) async fn stop_guests(socket: &Path, deadline: Duration) -> Result<StopReport> {
    let path = format!("/stop-guests?deadline_s={}", deadline.as_secs());
    let call = request(socket, "POST", &path);
    let body = tokio::time::timeout(deadline + Duration::from_secs(20), call)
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
