//! Tracks which of a VM's disk files have been created.
//!
//! The list is sent to the VM's node. If a listed file is absent there, the node reports it as missing
//! instead of creating a new one.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_client::agent::Holdings;
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_core::{Desired, Phase};

use super::{VmView, snapshot};
use crate::records::{Disk, ObservedRecord, VmRecord, vm_rewrite};
use crate::{Store, StoreError, Stored, retry};

impl VmView {
    /// Returns the disks that the VM's node last reported as missing.
    pub fn lost_disks(&self) -> Vec<Disk> {
        let volume_ids: Vec<_> = self.record.value.volumes.iter().map(|volume| volume.id).collect();
        let reported_disks = self
            .current_observation()
            .and_then(|observed| observed.disks.as_ref());
        reported_disks
            .map(|disks| disks.resolve_missing(&volume_ids))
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

impl Store {
    /// Records the files that a report lists; called before the report itself is stored. Returns true if a
    /// write was attempted, in which case the caller must read the VM's record again.
    pub(crate) async fn record_reported_disks(
        &self,
        vm: &Stored<VmRecord>,
        observed: &ObservedRecord,
    ) -> Result<bool, StoreError> {
        let Some(reported) = &observed.disks else {
            return Ok(false);
        };
        if vm.value.desired == Desired::Deleted {
            return Ok(false);
        }

        let recorded = &vm.value.disks;
        let mut files = reported.files.clone();
        // A recorded root disk stays recorded even if the report lacks it, so that it counts as missing and
        // is not created anew.
        if recorded.has_root() {
            files.insert(ROOT_FILE.to_owned());
        }
        if recorded.files.as_ref() == Some(&files) {
            return Ok(false);
        }
        let mut after = vm.value.clone();
        after.disks.files = Some(files);
        self.commit("recording a VM's disks", vm_rewrite(vm, &after)?)
            .await?;
        Ok(true)
    }

    /// Fills in the disk state of VMs whose disks an older release created. Runs before the node receives the
    /// list of VMs that it must run. `holdings` lists what the node has, according to its agent's journal.
    pub(crate) async fn infer_disks(&self, node: &Name, holdings: &Holdings) -> Result<(), StoreError> {
        const ACTION: &str = "recording the disks of an older VM";
        for vm in self.assignments(node).await?.vms {
            let is_root_recorded = vm.disks.has_root() || vm.boot_volume().is_some();
            let is_recorded = is_root_recorded && vm.volumes.iter().all(|volume| volume.exists);
            if is_recorded || vm.placement.node != *node {
                continue;
            }
            let id = vm.id.to_string();
            let is_journaled = holdings.vms.iter().any(|entry| entry.vm_id == id);
            // An attempt returns `Some(())` when it is done, and `None` after a conflict, to be run again.
            retry(ACTION, || async {
                let Some(view) = self.vm(vm.project_id, vm.id).await? else {
                    return Ok::<_, StoreError>(Some(()));
                };
                let mut after = view.record.value.clone();
                if self.had_root_disk(&view, is_journaled).await? {
                    let files = after.disks.files.get_or_insert_default();
                    files.insert(ROOT_FILE.to_owned());
                }
                for volume in &mut after.volumes {
                    let stored = self.volume(vm.project_id, volume.id).await?;
                    if stored.is_some_and(|stored| stored.value.volume.provisioned) {
                        volume.exists = true;
                    }
                }
                if after == view.record.value {
                    return Ok(Some(()));
                }
                let committed = self.commit(ACTION, vm_rewrite(&view.record, &after)?).await?;
                Ok(committed.then_some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Infers whether the local root disk of a VM from an older release has been created. `is_journaled` says
    /// whether the journal of the node's agent has an entry for the VM.
    async fn had_root_disk(&self, view: &VmView, is_journaled: bool) -> Result<bool, StoreError> {
        let vm = &view.record.value;
        // A VM with a boot volume has no root disk file, and a pending clone does not have its disks yet.
        if vm.boot_volume().is_some() || vm.snapshots.clone_source.is_some() {
            return Ok(false);
        }
        let Some(observed) = view.current_observation() else {
            // The VM has no report from its current placement. If it has no report at all, for example
            // because a cluster restore dropped the reports, the only evidence is that the VM has run.
            let has_no_information = view.observed.is_none() && vm.disks.files.is_none();
            return Ok(has_no_information && self.has_run(vm).await?);
        };
        // A report that lists the files settles the question.
        if let Some(disks) = &observed.disks {
            return Ok(disks.files.contains(ROOT_FILE));
        }

        // Otherwise look for evidence. First, usage counters exist only if a guest has run on this node.
        if observed.meter.is_some() {
            return Ok(true);
        }

        // Second, snapshots, clones and restores create the disk without starting the VM.
        if !vm.snapshots.entries.is_empty() {
            return Ok(true);
        }
        // A finished clone or restore leaves a stopped VM whose record has changed since its creation (its
        // generation is above 1) and that no job holds any more. Other changes leave the same state, so one
        // more sign is needed: the node feature that snapshots and clones add to the VM's requirements, no
        // journal entry, or nothing else to boot from.
        let was_changed_while_stopped =
            vm.hold.is_none() && vm.generation > 1 && observed.phase == Phase::Stopped;
        let needs_snapshots_feature = vm
            .node_requirements
            .features
            .contains(snapshot::SNAPSHOTS_FEATURE);
        let has_no_boot_source = vm.image.is_none() && vm.cdroms.is_empty();
        if was_changed_while_stopped && (needs_snapshots_feature || !is_journaled || has_no_boot_source) {
            return Ok(true);
        }

        // Third, a VM that has run has a disk. The exception is an HA restart onto this node, which may not
        // have recreated the disk from its image yet.
        let was_placed_again = vm.placement.epoch > 1;
        let is_reimaging = vm.ha
            && matches!(observed.phase, Phase::Preparing | Phase::Starting | Phase::Failed)
            && is_journaled
            && was_placed_again;
        Ok(!is_reimaging && self.has_run(vm).await?)
    }
}
