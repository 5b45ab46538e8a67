//! How VMs start and stop with their node: what the control plane, the agent and `hearth down` agree on.

use serde::{Deserialize, Serialize};

use crate::settings::VmSettings;

/// The agent follows `start_order`, `start_delay_s` and `shutdown_timeout_s`.
pub const FEATURE: &str = "start_order";
/// The beginning of the state reason of a VM that waits for its turn.
pub const WAITING: &str = "waiting for its turn in the start order";
/// The prefix of the nodes' session keys in Chainfire. Each is attached to its agent's lease.
pub const SESSIONS: &str = "/plasmavmc/v1/sessions/";

/// The published part of a session key's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Session {
    /// The node runs HA guests. Its guard kills them if Chainfire disappears.
    #[serde(default)]
    pub has_ha_guests: bool,
    /// The node is shutting down.
    #[serde(default)]
    pub is_stopping: bool,
}

/// What became of a node's guests at its shutdown, by VM id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StopReport {
    /// They shut down cleanly.
    pub stopped: Vec<String>,
    /// They were powered off.
    pub forced: Vec<String>,
    /// They were not running.
    pub were_off: Vec<String>,
    /// They may still be running.
    pub failed: Vec<String>,
    /// HA VMs with a local root disk, if the control plane could not be told to wait for them.
    pub unannounced: Vec<String>,
}

impl VmSettings {
    /// Whether any setting needs [`FEATURE`].
    #[must_use]
    pub const fn has_startup(&self) -> bool {
        self.start_order.is_some() || self.start_delay_s.is_some() || self.shutdown_timeout_s.is_some()
    }

    /// These settings with the start order, start delay and shutdown timeout of `other`.
    #[must_use]
    pub fn with_startup_of(self, other: &Self) -> Self {
        Self {
            start_order: other.start_order,
            start_delay_s: other.start_delay_s,
            shutdown_timeout_s: other.shutdown_timeout_s,
            ..self
        }
    }
}
