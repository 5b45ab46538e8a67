//! The journaled progress of a VM's pauses, resets and migrations. The `rename` attributes keep the stored
//! field names.
//!
//! An *assignment* is the control plane's desired state for a VM. It requests a reset by raising its counter
//! `resets`. Its *epoch* rises when the VM changes node, so an epoch also identifies a migration.

use plasmavmc_client::agent::Assignment;
use plasmavmc_hypervisor::MachineId;
use serde::{Deserialize, Serialize};

/// What a restarted agent needs in order to continue an interrupted pause, reset or migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    /// Number of requested resets that are done. Starting the guest counts as doing all outstanding resets.
    pub(crate) resets: u64,
    /// The reset in progress: the value that `resets` will have after it, and the pid of the hypervisor
    /// process when it began. A different pid shows that the reset has already replaced the process.
    #[serde(rename = "begun")]
    pub(crate) pending_reset: Option<(u64, u32)>,
    /// The agent paused the guest: on request, for a reset or for a migration.
    #[serde(rename = "held")]
    pub(crate) paused_by_agent: bool,
    /// Set once the guest has been transferred to another node. Holds the migration's epoch and statistics.
    /// The guest stays paused here until the control plane decides where it runs.
    #[serde(rename = "handed", skip_serializing_if = "Option::is_none")]
    pub(crate) handed_over: Option<(u64, TransferStats)>,
    /// How many local volumes the migration in `handed_over` has copied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) copied_volumes: Option<u32>,
    /// A disk move whose two copies are in sync. They stay in sync until the control plane chooses one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) held_move: Option<HeldMove>,
    /// The guest migrated to this node, or is about to.
    #[serde(rename = "came", skip_serializing_if = "Option::is_none")]
    pub(crate) incoming: Option<Incoming>,
    /// The configuration that the guest currently runs with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) running: Option<super::LiveConfig>,
}

/// A disk move that waits for the control plane to choose a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeldMove {
    pub(crate) id: String,
    /// The generation of an assignment that contains the move.
    pub(crate) generation: u64,
    /// Whether the disk is the VM's root disk.
    pub(crate) is_root: bool,
}

/// An incoming migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Incoming {
    pub(crate) epoch: u64,
    /// When the transfer completed, in milliseconds since boot.
    pub(crate) at_ms: Option<u64>,
    /// How long the guest was paused on this node; set when it resumes.
    #[serde(rename = "stood_ms")]
    pub(crate) paused_ms: Option<u64>,
}

/// Statistics of a completed outgoing transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransferStats {
    pub(crate) sent_bytes: u64,
    /// The bytes sent for disks, without the guest's memory.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) disk_bytes: u64,
    /// How long the guest had been paused when the transfer completed.
    #[serde(rename = "stood_ms")]
    pub(crate) paused_ms: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Progress {
    /// Returns the name of the guest's network port. A migrated guest's port has the migration's epoch in its
    /// name, because the old and the new port both exist for a moment, and both agents may run on one host.
    pub(crate) fn port(&self, id: &MachineId) -> MachineId {
        let Some(incoming) = self.incoming else {
            return id.clone();
        };
        let name = format!("{id}-{}", incoming.epoch);
        MachineId::try_from(name).unwrap_or_else(|_| id.clone())
    }

    /// The progress when no guest runs: pending pauses and resets are dropped.
    pub(crate) fn without_guest(&self, desired: &Assignment) -> Self {
        Self {
            resets: desired.resets,
            incoming: self.incoming,
            ..Self::default()
        }
    }

    /// Returns the record to journal before the guest is reset, or `None` if no reset is due. An `in_place`
    /// reset keeps the hypervisor process, and pauses the guest meanwhile.
    pub(crate) fn begin_reset(&self, desired: &Assignment, pid: u32, in_place: bool) -> Option<Self> {
        if self.resets >= desired.resets {
            return None;
        }
        // When an interrupted reset is repeated, keep the pid of the first attempt.
        let first_pid = match self.pending_reset {
            Some((number, first_pid)) if number == desired.resets => first_pid,
            _ => pid,
        };
        Some(Self {
            pending_reset: Some((desired.resets, first_pid)),
            paused_by_agent: self.paused_by_agent || in_place,
            ..self.clone()
        })
    }

    /// The record to journal after the reset.
    pub(crate) fn reset_done(&self, desired: &Assignment) -> Self {
        Self {
            resets: desired.resets,
            pending_reset: None,
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_field_names_are_those_of_the_first_release() {
        let stored = r#"{"resets":2,"begun":[3,4711],"held":true,"handed":[5,{"sent_bytes":1,"stood_ms":90}],"came":{"epoch":4,"at_ms":1000,"stood_ms":30}}"#;
        let progress: Progress = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&progress).unwrap(), stored);
    }
}
