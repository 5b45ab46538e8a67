//! Definitions that the control plane, the agent and `hearth down` share for starting and stopping VMs with
//! their node.

use serde::{Deserialize, Serialize};

use crate::settings::VmSettings;

#[expect(
    deprecated,
    reason = "callers may still import the former name from this module"
)]
pub use crate::deprecated::WAITING;

/// Agent feature flag for `start_order`, `start_delay_s` and `shutdown_timeout_s`.
pub const FEATURE: &str = "start_order";
/// Prefix of the `state_reason` of a VM that must wait until the VMs before it in the start order have
/// started.
pub const WAITING_REASON_PREFIX: &str = "waiting for its turn in the start order";
/// Prefix of the nodes' session keys in Chainfire, the cluster's key-value store. A node's agent attaches its
/// key to a lease, so the key disappears when the agent is gone.
pub const SESSIONS: &str = "/plasmavmc/v1/sessions/";

/// The fields of a session key's value that other components may read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Session {
    /// Whether the node runs HA guests. Its guard (the fencing agent) kills them if Chainfire becomes
    /// unreachable.
    #[serde(default)]
    pub has_ha_guests: bool,
    /// Whether the node is shutting down.
    #[serde(default)]
    pub is_stopping: bool,
}

/// The outcome of stopping a node's guests at shutdown. Each field lists VM ids.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StopReport {
    /// VMs that shut down cleanly.
    pub stopped: Vec<String>,
    /// VMs that were powered off forcibly.
    pub forced: Vec<String>,
    /// VMs that were already stopped.
    pub were_off: Vec<String>,
    /// VMs that could not be stopped and may still be running.
    pub failed: Vec<String>,
    /// High-availability VMs with a local root disk. The list is empty unless the agent failed to announce
    /// the shutdown. The control plane may then restart these VMs elsewhere instead of waiting for the node.
    pub unannounced: Vec<String>,
}

impl VmSettings {
    /// Returns whether any setting requires the agent feature [`FEATURE`].
    #[must_use]
    pub const fn has_startup(&self) -> bool {
        self.start_order.is_some() || self.start_delay_s.is_some() || self.shutdown_timeout_s.is_some()
    }

    /// Returns these settings with the start order, start delay and shutdown timeout taken from `other`.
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
