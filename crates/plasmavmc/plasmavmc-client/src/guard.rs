//! State that a node's guard (its fencing agent) shares: a record and a lease key in Chainfire, the cluster's
//! store, for the control plane, and a local file for the node agent.
//!
//! The guard holds a lease in Chainfire. Once the lease has expired, the control plane may fence the node and
//! start its movable (highly available) guests elsewhere. So that no guest runs twice, the guard pauses or
//! kills those guests when it cannot prove that its node is not fenced.

use std::path::Path;

use serde::{Deserialize, Serialize};

/// Format version of the record and of the state file. Readers treat a higher version as unreadable.
pub const FORMAT: u32 = 1;
/// Name of the state file in the guard's data directory.
pub const STATE_FILE: &str = "guard.json";
/// Key prefix of the guards' records.
pub const RECORDS: &str = "/plasmavmc/v1/guards/";
/// Key prefix of the keys that are attached to the guards' leases.
pub const LEASES: &str = "/plasmavmc/v1/guardleases/";

/// Returns the key of a guard's record.
#[must_use]
pub fn record_key(node: &str) -> String {
    format!("{RECORDS}{node}")
}

/// Returns the key that is attached to a guard's lease, and so exists only while the lease does.
#[must_use]
pub fn lease_key(node: &str) -> String {
    format!("{LEASES}{node}")
}

/// A guard's record in Chainfire. It outlives the guard's lease, so that its revision distinguishes one
/// outage of the guard from the next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardRecord {
    /// The format version; see [`FORMAT`].
    pub version: u32,
    pub node: String,
    /// The boot id of the node's host.
    pub boot_id: String,
    /// Identifies one run of the guard process.
    pub incarnation: String,
    /// When the control plane fenced the node. From then on the node runs no movable guests, until its guard
    /// rewrites the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fenced_at_ms: Option<i64>,
}

/// A guest process that the guard has paused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedProcess {
    pub pid: u32,
    /// Start time in clock ticks since boot.
    pub start_ticks: u64,
}

/// Contents of the guard's state file. All times are milliseconds of `CLOCK_BOOTTIME` and are valid only in
/// the boot `boot_id`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardState {
    /// The format version; see [`FORMAT`].
    pub format: u32,
    /// The boot id of the node's host.
    pub boot_id: String,
    /// The last time at which the node was proven not to be fenced. A restarted guard counts its deadlines
    /// from here.
    pub basis_ms: Option<u64>,
    /// The deadline until which movable guests may be started.
    pub start_until_ms: Option<u64>,
    /// Since when the lease has been held without interruption. The node agent must not trust VM assignments
    /// that it received before this time, because the node may have been fenced in between.
    #[serde(default)]
    pub held_since_ms: Option<u64>,
    /// The guests that the guard has paused.
    #[serde(default)]
    pub stopped: Vec<StoppedProcess>,
    /// The Chainfire members, as last listed.
    #[serde(default)]
    pub members: Members,
}

/// The Chainfire members that the guard queries to find out whether the cluster has a quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The total number of members, including learners. Majorities are computed from it.
    pub count: usize,
    /// The `host:port` addresses of the voting members, which are the ones queried.
    pub asked: Vec<String>,
}

/// Reads the state file in a guard's data directory. Returns `None` if it is missing, unreadable or of a
/// newer format.
#[must_use]
pub fn read_state(data_dir: &Path) -> Option<GuardState> {
    let bytes = std::fs::read(data_dir.join(STATE_FILE)).ok()?;
    let state: GuardState = serde_json::from_slice(&bytes).ok()?;
    if state.format > FORMAT {
        return None;
    }
    Some(state)
}
