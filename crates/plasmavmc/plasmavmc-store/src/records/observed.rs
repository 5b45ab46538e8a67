//! Observations: the status of a VM as the agent on its node last reported it.

use plasmavmc_client::{agent, startup};
use plasmavmc_core::{CounterReading, Phase, Resources};
use serde::{Deserialize, Serialize};

use super::disks::DisksSeen;
use crate::db::codec::Record;

/// The last accepted status report for a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedRecord {
    pub version: u32,
    /// The placement that the report is about. A VM's epoch rises whenever it is placed on another node.
    pub epoch: u64,
    /// The version of the VM's desired state that the report is about.
    pub generation: u64,
    pub phase: Phase,
    pub reason: String,
    /// `None` from an older agent. [`Self::state_cause`] then infers the cause from `reason`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<StateCause>,
    /// Identifies the agent process that sent the report.
    pub reporter: String,
    /// Orders the reports of one `reporter`.
    pub seq: u64,
    pub pid: u32,
    pub started_at_ms: i64,
    pub accelerator: String,
    /// The guest is running with its vCPUs paused.
    #[serde(default)]
    pub paused: bool,
    /// Number of resets performed.
    #[serde(default)]
    pub resets: u64,
    /// How long the guest was paused on this node after migrating here.
    #[serde(default)]
    #[serde(rename = "stood_ms")]
    pub downtime_ms: u64,
    /// The usage counters of the VM's latest hypervisor process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meter: Option<CounterReading>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running: Option<RunningRecord>,
    /// `None` from an older agent, or before the disks were inspected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disks: Option<DisksSeen>,
    /// When the report was accepted, by the server's clock. Used for display and to detect stuck VMs.
    pub accepted_at_ms: i64,
    /// The CPU model, machine type and QEMU of the running guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<plasmavmc_core::platform::GuestPlatform>,
}

impl Record for ObservedRecord {}

/// The configuration of a running guest; see `RunningConfig` in the agent protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningRecord {
    pub resources: Resources,
    pub settings_json: String,
    pub name: String,
    pub guest_data_revision: u32,
    /// Whether the node stops the guest when it loses its lease, so that another node can restart it.
    pub movable: bool,
    /// Whether the guest has room for more vCPUs or memory.
    pub hotplug: bool,
    /// The boot indexes that the disks had at the start, by volume ID. The first disk has an empty ID.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub boot_indexes: std::collections::BTreeMap<String, u32>,
    /// Why a change to the running guest failed, or empty.
    pub error: String,
}

impl From<&agent::RunningConfig> for RunningRecord {
    fn from(running: &agent::RunningConfig) -> Self {
        Self {
            resources: Resources {
                vcpus: running.vcpus,
                memory_bytes: running.memory_bytes,
                disk_bytes: running.disk_bytes,
            },
            settings_json: running.settings_json.clone(),
            name: running.name.clone(),
            guest_data_revision: running.guest_data_revision,
            movable: running.movable,
            hotplug: running.hotplug,
            boot_indexes: running.boot_indexes.clone().into_iter().collect(),
            error: running.error.clone(),
        }
    }
}

/// The machine-readable form of an observation's `reason`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StateCause {
    /// The VM waits for its turn in the start order.
    StartOrder,
    /// The guest crashed, and its restart policy leaves it stopped.
    Crashed,
    /// The VM's node was removed for good.
    NodeRemoved,
    #[serde(other)]
    Other,
}

impl StateCause {
    /// Returns the cause in a report, or `None` if an older agent sent it.
    pub fn from_report(report: &agent::Observed) -> Option<Self> {
        match report.cause() {
            agent::StateCause::Unspecified => None,
            agent::StateCause::Other => Some(Self::Other),
            agent::StateCause::StartOrder => Some(Self::StartOrder),
            agent::StateCause::Crashed => Some(Self::Crashed),
        }
    }

    /// Infers the cause from the reason text. Older agents send only that text, and older servers store
    /// nothing else. The last such release is commit 42771329.
    fn from_reason(reason: &str) -> Self {
        if reason.starts_with(startup::WAITING_REASON_PREFIX) {
            Self::StartOrder
        } else if reason.ends_with("the restart policy is `never`") {
            Self::Crashed
        } else {
            Self::Other
        }
    }
}

impl ObservedRecord {
    pub fn state_cause(&self) -> StateCause {
        self.cause
            .unwrap_or_else(|| StateCause::from_reason(&self.reason))
    }
}
