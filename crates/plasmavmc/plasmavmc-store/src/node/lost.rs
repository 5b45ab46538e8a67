//! Reports on behalf of a node that was removed for good, so that nothing waits for its agent.
//!
//! The reports take the same path as an agent's. They finish deletions, stops and detachments, withdraw DNS
//! names and end the metering of usage. They delete nothing that a user has not deleted.

use hearth_types::Name;
use plasmavmc_core::{Desired, Phase, ReconcilerOutcome, ReconcilerReport};

use crate::db::codec::VERSION;
use crate::records::{ObservedRecord, StateCause, VolumeRecord};
use crate::time::now_ms;
use crate::vm::VmView;
use crate::volume::attached::ReportedVolumes;
use crate::{Store, StoreError, Stored, keys};

/// The `reporter` of these reports.
const REPORTER: &str = "node removal";

impl VmView {
    /// Whether the VM's node was removed for good, and no other machine has taken its name.
    pub fn is_on_removed_node(&self) -> bool {
        let observation = self.current_observation();
        !self.node_alive
            && observation.is_some_and(|observed| observed.cause == Some(StateCause::NodeRemoved))
    }

    /// Returns the report that the VM's removed node would send, or `None` if the last one still holds.
    fn report_of_removed_node(&self) -> Option<ObservedRecord> {
        let vm = &self.record.value;
        let phase = match vm.desired {
            Desired::Running => Phase::Failed,
            Desired::Stopped => Phase::Stopped,
            Desired::Deleted => Phase::Gone,
        };
        let previous = self.current_observation();
        let is_current =
            previous.is_some_and(|previous| previous.generation == vm.generation && previous.phase == phase);
        // No phase may follow `Gone`.
        let is_final = self.phase() == Phase::Gone && phase != Phase::Gone;
        if is_final || (is_current && self.is_on_removed_node()) {
            return None;
        }
        Some(ObservedRecord {
            version: VERSION,
            epoch: vm.placement.epoch,
            generation: vm.generation,
            phase,
            reason: format!(
                "its node {} was removed; restore or delete the VM",
                vm.placement.node
            ),
            cause: Some(StateCause::NodeRemoved),
            reporter: REPORTER.to_owned(),
            seq: previous.map_or(1, |previous| previous.seq + 1),
            pid: 0,
            started_at_ms: 0,
            accelerator: String::new(),
            paused: false,
            resets: vm.resets,
            downtime_ms: 0,
            meter: previous.and_then(|previous| previous.meter),
            running: None,
            disks: previous.and_then(|previous| previous.disks.clone()),
            accepted_at_ms: now_ms(),
            platform: None,
        })
    }
}

impl Store {
    /// Returns the volumes whose only copy is on `node`.
    pub async fn local_volumes_on(&self, node: &Name) -> Result<Vec<Stored<VolumeRecord>>, StoreError> {
        let mut volumes = self.list_all::<VolumeRecord>(keys::VOLUMES).await?;
        volumes.retain(|stored| stored.value.local_node() == Some(node.as_str()));
        Ok(volumes)
    }

    /// Sends the reports that are due from a removed node, and drops what its trash held. A report that loses a
    /// conflict is sent by the next call.
    #[hearth_service::boxed]
    pub async fn report_for_removed_node(&self, node: &Name) -> Result<(), StoreError> {
        for view in self.vms_on(node).await? {
            // Another machine has taken the node's name, and reports by itself.
            if view.node_alive {
                return Ok(());
            }
            self.report_lost_vm(node, &view).await?;
        }
        for stored in self.local_volumes_on(node).await? {
            self.report_lost_volume(node, &stored).await?;
        }
        self.abandon_trash_on(node).await
    }

    async fn report_lost_vm(&self, node: &Name, view: &VmView) -> Result<(), StoreError> {
        let vm = &view.record.value;
        let reason = format!("node {node} was removed");
        if vm.migration.is_some() {
            let leader_guard = None;
            self.abort_migration(&view.record, &reason, leader_guard, now_ms())
                .await?;
        } else if vm.disks.current_move.is_some() {
            self.abort_move_of(vm, &reason).await?;
        } else if let Some(report) = view.report_of_removed_node() {
            let no_open_volumes = ReportedVolumes {
                is_complete: true,
                ..ReportedVolumes::default()
            };
            self.observe(node, vm.id, &report, &no_open_volumes).await?;
        }
        Ok(())
    }

    /// Finishes the deletion of a detached volume, or records that it is lost.
    async fn report_lost_volume(&self, node: &Name, stored: &Stored<VolumeRecord>) -> Result<(), StoreError> {
        let volume = &stored.value.volume;
        if volume.vm().is_some() || volume.moving.is_some() {
            return Ok(());
        }
        if volume.deleting {
            let report = ReconcilerReport {
                epoch: volume.epoch,
                generation: volume.generation,
                outcome: ReconcilerOutcome::Gone,
            };
            self.apply_volume_report(node, stored.value.id, &report, now_ms())
                .await?;
            return Ok(());
        }
        let mut after = stored.value.clone();
        after.volume.last_error = Some(format!("its node {node} was removed, and its data is lost"));
        if after != stored.value {
            let change = self.replace_volume_writes(stored, &after, now_ms()).await?;
            self.commit("marking a volume as lost", change).await?;
        }
        Ok(())
    }
}
