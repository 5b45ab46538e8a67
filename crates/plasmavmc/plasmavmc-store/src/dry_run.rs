//! Dry-run support: a store that simulates nodes which carry out every assignment immediately.
//!
//! A dry run shows what a request would do. Its writes stay in memory, so no real node sees them or reports
//! back. This module makes up those reports.

use hearth_service::fail_points::FailPoints;
use hearth_service::tasks::Tasks;
use plasmavmc_client::agent::SnapshotReport;
use plasmavmc_core::{Desired, Phase, ReconcilerOutcome, ReconcilerReport, ReportedAttachment};

use crate::db::codec::VERSION;
use crate::records::{ObservedRecord, RunningRecord, VmRecord, VolumeRecord};
use crate::time::now_ms;
use crate::volume::attached::ReportedVolumes;
use crate::{Store, StoreError, Stored, keys};

/// Maximum number of simulation rounds. Several are needed because a report can cause further work, as when a
/// deleted VM frees its volumes.
const MAX_ROUNDS: usize = 8;

/// Returns the report of a node that has plugged in all of the VM's volumes, except those being detached.
fn simulated_volumes(vm: &VmRecord) -> ReportedVolumes {
    let mut report = ReportedVolumes {
        is_complete: true,
        ..ReportedVolumes::default()
    };
    for volume in vm.volumes.iter().filter(|volume| !volume.detaching) {
        let attachment = ReportedAttachment {
            epoch: volume.epoch,
            plugged: true,
            detach_refused: false,
            size_bytes: volume.size_bytes,
            error: None,
        };
        report.listed.insert(volume.id, attachment);
    }
    report
}

impl Store {
    /// Returns a store that reads the real data but keeps its writes in memory.
    #[must_use]
    pub fn for_dry_run(&self, tasks: Tasks) -> Self {
        Self::new(self.client.for_dry_run(), FailPoints::none(), tasks)
            .with_release_stopped_vms(self.release_stopped_vms)
    }

    pub fn is_dry_run(&self) -> bool {
        self.client.is_dry_run()
    }

    /// Applies the reports that nodes would send for the VMs and volumes that the dry run has changed.
    #[hearth_service::boxed]
    pub async fn simulate_nodes(&self) -> Result<(), StoreError> {
        for _ in 0..MAX_ROUNDS {
            for key in self.client.take_changed_keys().await {
                let key = String::from_utf8_lossy(&key);
                if key.starts_with(keys::VMS)
                    && let Some(vm) = self.get::<VmRecord>(&key).await?
                {
                    self.simulate_vm(&vm.value).await?;
                } else if key.starts_with(keys::VOLUMES)
                    && let Some(volume) = self.get(&key).await?
                {
                    self.simulate_volume(&volume).await?;
                }
            }
        }
        Ok(())
    }

    /// Reports that the VM's node has taken the next step: finished cloning, or reached the desired state.
    async fn simulate_vm(&self, vm: &VmRecord) -> Result<(), StoreError> {
        let node = &vm.placement.node;
        // This report changes the VM's record, so the next round simulates the VM again.
        let is_being_rebuilt = vm.disks.rebuild.is_some();
        let is_being_cloned = vm.snapshots.clone_source.is_some() && !is_being_rebuilt;
        if is_being_cloned {
            let report = SnapshotReport {
                cloned: true,
                ..SnapshotReport::default()
            };
            return self
                .apply_snapshot_report(node, vm.id, vm.placement.epoch, &report, now_ms())
                .await;
        }

        let previous = self
            .get::<ObservedRecord>(&keys::observed(vm.id))
            .await?
            .map(|previous| previous.value);
        let phase = match vm.desired {
            Desired::Running if is_being_rebuilt => Phase::Stopped,
            Desired::Running => Phase::Running,
            Desired::Stopped => Phase::Stopped,
            Desired::Deleted => Phase::Gone,
        };
        let observed = ObservedRecord {
            version: VERSION,
            epoch: vm.placement.epoch,
            generation: vm.generation,
            phase,
            reason: String::new(),
            cause: None,
            reporter: "dry run".to_owned(),
            seq: previous.as_ref().map_or(1, |previous| previous.seq + 1),
            pid: 0,
            started_at_ms: 0,
            accelerator: String::new(),
            paused: vm.paused,
            resets: vm.resets,
            downtime_ms: 0,
            meter: None,
            running: (phase == Phase::Running).then(|| RunningRecord {
                resources: vm.resources,
                settings_json: vm.settings.to_wire(),
                name: vm.name.to_string(),
                guest_data_revision: vm.updates.guest_data_revision,
                movable: vm.ha,
                hotplug: true,
                boot_indexes: vm
                    .boot_indexes()
                    .filter_map(|(id, index)| Some((id, index?.into())))
                    .collect(),
                error: String::new(),
            }),
            disks: previous.and_then(|previous| previous.disks),
            accepted_at_ms: now_ms(),
            platform: None,
        };
        let volumes = simulated_volumes(vm);
        self.observe(node, vm.id, &observed, &volumes).await.map(drop)
    }

    /// Completes the volume's move, or else reports that its node has created, resized or deleted it.
    async fn simulate_volume(&self, stored: &Stored<VolumeRecord>) -> Result<(), StoreError> {
        let volume = &stored.value.volume;
        if let Some(volume_move) = &volume.moving {
            self.complete_move(stored, volume_move).await?;
        } else if let Some(node) = volume.reconciler().and_then(|node| node.parse().ok()) {
            let report = ReconcilerReport {
                epoch: volume.epoch,
                generation: volume.generation,
                outcome: if volume.deleting {
                    ReconcilerOutcome::Gone
                } else {
                    ReconcilerOutcome::Ready(volume.size_bytes)
                },
            };
            self.apply_volume_report(&node, stored.value.id, &report, now_ms())
                .await?;
        }
        Ok(())
    }
}
