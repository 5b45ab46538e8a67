//! Dry-run support: a store that simulates nodes which carry out every assignment immediately.

use hearth_service::fail_points::FailPoints;
use hearth_service::tasks::Tasks;
use plasmavmc_client::agent::SnapshotReport;
use plasmavmc_core::{Desired, KeeperOutcome, KeeperReport, Listed, Phase};

use crate::records::{ObservedRecord, VERSION, VmRecord, VolumeRecord};
use crate::time::now_ms;
use crate::update::RunningRecord;
use crate::volume::VolumesSeen;
use crate::{Store, StoreError, Stored, keys};

/// Maximum number of simulation rounds. Several are needed because a report can cause further work, as when a
/// deleted VM frees its volumes.
const MAX_ROUNDS: usize = 8;

impl Store {
    #[must_use]
    pub fn for_dry_run(&self, tasks: Tasks) -> Self {
        Self::new(self.client.for_dry_run(), FailPoints::none(), tasks)
            .releasing_stopped_vms(self.release_stopped_vms)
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

    async fn simulate_vm(&self, vm: &VmRecord) -> Result<(), StoreError> {
        let node = &vm.placed.node;
        if vm.snapshots.clone_source.is_some() {
            let report = SnapshotReport {
                cloned: true,
                ..SnapshotReport::default()
            };
            return self
                .snapshots_heard(node, (vm.id, vm.placed.epoch), &report, now_ms())
                .await;
        }
        let last = self
            .get::<ObservedRecord>(&keys::observed(vm.id))
            .await?
            .map(|last| last.value);
        let phase = match vm.desired {
            Desired::Running => Phase::Running,
            Desired::Stopped => Phase::Stopped,
            Desired::Deleted => Phase::Gone,
        };
        let seen = ObservedRecord {
            version: VERSION,
            epoch: vm.placed.epoch,
            generation: vm.generation,
            phase,
            reason: String::new(),
            cause: None,
            reporter: "dry run".to_owned(),
            seq: last.as_ref().map_or(1, |last| last.seq + 1),
            pid: 0,
            started_at_ms: 0,
            accelerator: String::new(),
            paused: vm.paused,
            resets: vm.resets,
            stood_ms: 0,
            meter: None,
            running: (phase == Phase::Running).then(|| RunningRecord {
                resources: vm.resources,
                settings_json: vm.settings.to_wire(),
                name: vm.name.to_string(),
                guest_data_revision: vm.updates.guest_data_revision,
                movable: vm.ha,
                hotplug: true,
                error: String::new(),
            }),
            disks: last.and_then(|last| last.disks),
            accepted_at_ms: now_ms(),
            platform: None,
        };
        let attached = vm.volumes.iter().filter(|volume| !volume.leaving).map(|volume| {
            (
                volume.id,
                Listed {
                    epoch: volume.epoch,
                    plugged: true,
                    kept: false,
                    size_bytes: volume.size_bytes,
                    trouble: None,
                },
            )
        });
        let volumes = VolumesSeen {
            known: true,
            listed: attached.collect(),
        };
        self.observe(node, vm.id, &seen, &volumes).await.map(drop)
    }

    async fn simulate_volume(&self, stored: &Stored<VolumeRecord>) -> Result<(), StoreError> {
        let volume = &stored.value.volume;
        if let Some(moving) = &volume.moving {
            self.complete_move(stored, moving).await?;
        } else if let Some(node) = volume.keeper().and_then(|node| node.parse().ok()) {
            let report = KeeperReport {
                epoch: volume.epoch,
                generation: volume.generation,
                outcome: if volume.deleting {
                    KeeperOutcome::Gone
                } else {
                    KeeperOutcome::Ready(volume.size_bytes)
                },
            };
            self.volume_worked(&node, stored.value.id, &report, now_ms())
                .await?;
        }
        Ok(())
    }
}
