//! Tracks which of a VM's disk files have been created.
//!
//! The list is sent to the VM's node. If a listed file is absent there, the node reports it as missing
//! instead of creating a new one.

use std::collections::BTreeSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VolumeId};
use plasmavmc_client::agent::{DiskReport, Holdings, MissingDisks};
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_core::{Desired, Phase, TrashSource};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::power::assignment_of;
use crate::records::{ObservedRecord, VmRecord};
use crate::requests::WriteSet;
use crate::storage::moves::DiskMove;
use crate::storage::replication::{Promotion, Replication};
use crate::vm::VmView;
use crate::{Store, StoreError, Stored, encode, keys, retry, unchanged};

/// Maximum number of files, messages and volume IDs that are taken from one report.
const MAX_REPORTED_ITEMS: usize = 16;

/// The control plane's record of a VM's directory on its node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskState {
    /// The root disk and firmware state files that have been created. `None` in a record that an older server
    /// wrote.
    pub files: Option<BTreeSet<String>>,
    /// While the VM is being deleted, the trash item that receives its data. With `None` the data is
    /// destroyed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trash_item: Option<Uuid>,
    /// The VM's last restore from the trash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<TrashSource>>,
    /// The disk move that is in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "moving")]
    pub current_move: Option<Box<DiskMove>>,
    /// The ID of the last committed disk move.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "moved")]
    pub last_move_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Box<Replication>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "promoted")]
    pub promotion: Option<Box<Promotion>>,
}

impl DiskState {
    /// Returns the state of a VM that has no files yet.
    pub fn new() -> Self {
        Self {
            files: Some(BTreeSet::new()),
            ..Self::default()
        }
    }

    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    fn has_root(&self) -> bool {
        self.files.as_ref().is_some_and(|files| files.contains(ROOT_FILE))
    }
}

/// The stored form of the agent protocol's `DiskReport`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisksSeen {
    files: BTreeSet<String>,
    /// Human-readable messages about missing disks.
    pub missing: Vec<String>,
    /// The missing disks. Empty if the report had only messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    missing_disks: Vec<Disk>,
}

/// A part of a VM's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Disk {
    /// The root disk or a firmware state file.
    #[serde(rename = "own_file")]
    VmFile,
    Volume(VolumeId),
}

impl DisksSeen {
    /// Returns the missing disks of a VM that has these `volumes`.
    fn resolve_missing(&self, volumes: &[VolumeId]) -> Vec<Disk> {
        if !self.missing_disks.is_empty() {
            return self.missing_disks.clone();
        }
        // Agents up to release 42771329 send only messages, and servers of that release store only those.
        // Each message about a volume contains the volume's ID.
        let classify = |message: &String| {
            let volume_id = volumes.iter().find(|id| message.contains(&id.to_string()));
            volume_id.map_or(Disk::VmFile, |id| Disk::Volume(*id))
        };
        self.missing.iter().map(classify).collect()
    }
}

fn parse_missing_disks(missing: &MissingDisks) -> Vec<Disk> {
    let vm_file = missing.own_files.then_some(Disk::VmFile);
    // An unparsable ID is treated as a missing VM file. That is the safe choice: every replica holds the VM's
    // files, so the replica stays protected.
    let volumes = missing.volume_ids.iter().take(MAX_REPORTED_ITEMS);
    let volumes = volumes.map(|id| id.parse().map_or(Disk::VmFile, Disk::Volume));
    vm_file.into_iter().chain(volumes).collect()
}

impl From<&DiskReport> for DisksSeen {
    fn from(report: &DiskReport) -> Self {
        Self {
            files: report.files.iter().take(MAX_REPORTED_ITEMS).cloned().collect(),
            missing: report.missing.iter().take(MAX_REPORTED_ITEMS).cloned().collect(),
            missing_disks: report
                .missing_disks
                .as_ref()
                .map(parse_missing_disks)
                .unwrap_or_default(),
        }
    }
}

impl VmView {
    /// Returns the disks that the VM's node last reported as missing.
    pub fn lost_disks(&self) -> Vec<Disk> {
        let volumes = Vec::from_iter(self.record.value.volumes.iter().map(|volume| volume.id));
        let observed = self
            .current_observation()
            .and_then(|observed| observed.disks.as_ref());
        observed
            .map(|disks| disks.resolve_missing(&volumes))
            .unwrap_or_default()
    }

    /// The node's messages about [`Self::lost_disks`].
    pub fn missing_disk_messages(&self) -> &[String] {
        self.current_observation()
            .and_then(|observed| observed.disks.as_ref())
            .map_or(&[], |disks| &disks.missing)
    }

    pub fn check_disks_present(&self) -> Result<(), ApiError> {
        let Some(missing) = self.missing_disk_messages().first() else {
            return Ok(());
        };
        let message = format!("VM `{}` lacks a disk: {missing}", self.record.value.name);
        Err(ApiError::new(ErrorKind::FailedPrecondition, message)
            .hint("`hearth status` lists all missing disks"))
    }
}

/// Returns the writes that store `after` and update its node's assignment, guarded on the VM still being at
/// the revision of `before`.
pub fn vm_rewrite(before: &Stored<VmRecord>, after: &VmRecord) -> Result<WriteSet, StoreError> {
    let key = keys::vm(after.project_id, after.id);
    Ok(WriteSet {
        guards: vec![unchanged(&key, before.revision)],
        writes: vec![
            encode(&key, after)?,
            encode(
                &keys::assign(&after.placement.node, after.id),
                &assignment_of(after),
            )?,
        ],
    })
}

impl Store {
    /// Records the files that a report lists; called before the report itself is stored. Returns true if a
    /// write was attempted, in which case the caller must read the VM's record again.
    pub(super) async fn record_reported_disks(
        &self,
        vm: &Stored<VmRecord>,
        observed: &ObservedRecord,
    ) -> Result<bool, StoreError> {
        let Some(observed) = observed
            .disks
            .as_ref()
            .filter(|_| vm.value.desired != Desired::Deleted)
        else {
            return Ok(false);
        };
        let recorded = &vm.value.disks;
        let mut files = observed.files.clone();
        // A recorded root disk stays recorded even if the report lacks it, so that it counts as missing and
        // is not created anew.
        files.extend(recorded.has_root().then(|| ROOT_FILE.to_owned()));
        if recorded.files.as_ref() == Some(&files) {
            return Ok(false);
        }
        let mut after = vm.value.clone();
        after.disks.files = Some(files);
        self.commit("recording a VM's disks", vm_rewrite(vm, &after)?)
            .await?;
        Ok(true)
    }

    /// Fills in the disk state of VMs whose disks an older release created. Runs before the node receives its
    /// assignments.
    pub(crate) async fn infer_disks(&self, node: &Name, holdings: &Holdings) -> Result<(), StoreError> {
        const ACTION: &str = "recording the disks of an older VM";
        for vm in self.assignments(node).await?.vms {
            let is_recorded = (vm.disks.has_root() || vm.boot_volume().is_some())
                && vm.volumes.iter().all(|volume| volume.exists);
            if is_recorded || vm.placement.node != *node {
                continue;
            }
            let id = vm.id.to_string();
            let is_journaled = holdings.vms.iter().any(|entry| entry.vm_id == id);
            retry(ACTION, || async {
                let Some(view) = self.vm(vm.project_id, vm.id).await? else {
                    return Ok::<_, StoreError>(Some(()));
                };
                let mut after = view.record.value.clone();
                if self.had_root_disk(&view, is_journaled).await? {
                    after
                        .disks
                        .files
                        .get_or_insert_default()
                        .insert(ROOT_FILE.to_owned());
                }
                for volume in &mut after.volumes {
                    volume.exists |= self
                        .volume(vm.project_id, volume.id)
                        .await?
                        .is_some_and(|stored| stored.value.volume.provisioned);
                }
                let is_done = after == view.record.value
                    || self.commit(ACTION, vm_rewrite(&view.record, &after)?).await?;
                Ok(is_done.then_some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Infers whether the local root disk of a VM from an older release has been created. `is_journaled` says
    /// whether the node's agent has an entry for the VM.
    async fn had_root_disk(&self, view: &VmView, is_journaled: bool) -> Result<bool, StoreError> {
        let vm = &view.record.value;
        if vm.boot_volume().is_some() || vm.snapshots.clone_source.is_some() {
            return Ok(false);
        }
        let Some(observed) = view.current_observation() else {
            // There is no report, for example because a cluster restore dropped them.
            return Ok(view.observed.is_none() && vm.disks.files.is_none() && self.has_run(vm).await?);
        };
        if let Some(disks) = &observed.disks {
            return Ok(disks.files.contains(ROOT_FILE));
        }
        // An HA restart onto this node may not have recreated the disk from its image yet.
        let is_reimaging = vm.ha
            && matches!(observed.phase, Phase::Preparing | Phase::Starting | Phase::Failed)
            && is_journaled
            && vm.placement.epoch > 1;
        // Snapshots, clones and restores create a disk without starting the VM. Snapshots and clones leave a
        // required node feature as evidence. A restore leaves only a higher generation, which counts as
        // evidence if the node has no entry for the VM or the VM has nothing else to boot from.
        let is_layered = vm
            .node_requirements
            .features
            .contains(crate::snapshot::SNAPSHOTS_FEATURE);
        let was_filled = !vm.snapshots.entries.is_empty()
            || ((is_layered || !is_journaled || (vm.image.is_none() && vm.cdroms.is_empty()))
                && vm.hold.is_none()
                && vm.generation > 1
                && observed.phase == Phase::Stopped);
        Ok(observed.meter.is_some() || was_filled || (!is_reimaging && self.has_run(vm).await?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_decide_what_is_missing_only_in_the_report_of_an_older_agent() {
        let volume = VolumeId::from_uuid(Uuid::from_u128(7));
        let missing = |message: String, missing_disks| {
            let report = DiskReport {
                missing: vec![message],
                missing_disks,
                ..DiskReport::default()
            };
            DisksSeen::from(&report).resolve_missing(&[volume])
        };
        let root_missing = MissingDisks {
            own_files: true,
            volume_ids: vec![],
        };
        let volume_missing = MissingDisks {
            own_files: false,
            volume_ids: vec![volume.to_string()],
        };
        assert_eq!(
            missing(format!("a layer from {volume} is gone"), Some(root_missing)),
            [Disk::VmFile]
        );
        assert_eq!(
            missing("gone".to_owned(), Some(volume_missing)),
            [Disk::Volume(volume)]
        );
        assert_eq!(
            missing(format!("volume {volume}: gone"), None),
            [Disk::Volume(volume)]
        );
        assert_eq!(missing("gone".to_owned(), None), [Disk::VmFile]);

        let invalid = MissingDisks {
            own_files: false,
            volume_ids: vec![volume.to_string(), "no id".to_owned()],
        };
        assert_eq!(
            missing("gone".to_owned(), Some(invalid)),
            [Disk::Volume(volume), Disk::VmFile]
        );
    }
}
