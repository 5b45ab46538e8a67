//! The journaled progress of a VM's pauses, resets and migrations. The `rename` attributes keep the stored field names.

use plasmavmc_client::agent::Assignment;
use plasmavmc_hypervisor::MachineId;
use serde::{Deserialize, Serialize};

/// What a restarted agent needs in order to continue an interrupted pause, reset or migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    /// Number of resets that were completed or made unnecessary by a start.
    pub(crate) resets: u64,
    /// The reset in progress: its number, and the guest's pid when it began.
    #[serde(rename = "begun")]
    pub(crate) pending_reset: Option<(u64, u32)>,
    /// The agent paused the guest: on request, for a reset or for a migration.
    #[serde(rename = "held")]
    pub(crate) paused_by_agent: bool,
    /// The guest was handed over in the migration of this epoch. It stays paused until the control plane decides where it runs.
    #[serde(rename = "handed", skip_serializing_if = "Option::is_none")]
    pub(crate) handed_over: Option<(u64, TransferStats)>,
    /// How many local volumes that migration has copied.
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
    /// How long the guest had been paused when the transfer completed.
    #[serde(rename = "stood_ms")]
    pub(crate) paused_ms: u64,
}

impl Progress {
    /// The name of the guest's network port. A migrated guest gets a new one: both ports exist for a moment, and both agents
    /// may run on one host.
    pub(crate) fn port(&self, id: &MachineId) -> MachineId {
        let incoming = self.incoming.map(|incoming| format!("{id}-{}", incoming.epoch));
        incoming
            .and_then(|name| MachineId::try_from(name).ok())
            .unwrap_or_else(|| id.clone())
    }

    /// The progress when no guest runs: pending pauses and resets are dropped.
    pub(crate) fn without_guest(&self, desired: &Assignment) -> Self {
        Self {
            resets: desired.resets,
            incoming: self.incoming,
            ..Self::default()
        }
    }

    /// The record to journal before the guest is reset, if a reset is due.
    /// An `in_place` reset keeps the hypervisor process, and pauses the guest meanwhile.
    pub(crate) fn begin_reset(&self, desired: &Assignment, pid: u32, in_place: bool) -> Option<Self> {
        if self.resets >= desired.resets {
            return None;
        }
        // When an interrupted reset is repeated, keep the pid of the first attempt.
        let pending = self.pending_reset.filter(|(number, _)| *number == desired.resets);
        Some(Self {
            pending_reset: Some(pending.unwrap_or((desired.resets, pid))),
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
