//! Tracks which of a VM's disk files have been created.
//!
//! The list is sent to the VM's node. If a listed file is absent there, the node reports it as missing
//! instead of creating a new one.
//!
//! Older releases did not record the list, so it is inferred for their VMs. One source is the *journal*, in
//! which a node's agent keeps the VMs that it has been told to run.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_client::agent::Holdings;
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_core::{Desired, Phase};

use super::{VmView, snapshot};
use crate::records::{Disk, ObservedRecord, VmRecord, vm_rewrite};
use crate::{Store, StoreError, Stored, retry};

/// A VM's generation until its record is first changed.
const INITIAL_GENERATION: u64 = 1;
/// A VM's epoch until it is first placed on another node.
const INITIAL_EPOCH: u64 = 1;

/// Whether a VM looks like a finished clone or restore, which creates the disks without starting the VM.
fn looks_cloned_or_restored(vm: &VmRecord, observed: &ObservedRecord, is_journaled: bool) -> bool {
    // A clone or restore leaves a stopped VM whose record has changed, and that no job is filling any more.
    let is_being_filled = vm.hold.is_some();
    let was_changed_while_stopped =
        !is_being_filled && vm.generation > INITIAL_GENERATION && observed.phase == Phase::Stopped;
    if !was_changed_while_stopped {
        return false;
    }

    // Other changes leave the same state, so one of three further signs is needed.
    let was_snapshotted_or_cloned = vm
        .node_requirements
        .features
        .contains(snapshot::SNAPSHOTS_FEATURE);
    let has_no_other_boot_source = vm.image.is_none() && vm.cdroms.is_empty();
    was_snapshotted_or_cloned || has_no_other_boot_source || !is_journaled
}

/// Whether an HA restart has placed the VM on its node, which may not have recreated the root disk from its
/// image yet.
fn is_restarting_from_image(vm: &VmRecord, observed: &ObservedRecord, is_journaled: bool) -> bool {
    let was_placed_again = vm.placement.epoch > INITIAL_EPOCH;
    let has_not_started = matches!(observed.phase, Phase::Preparing | Phase::Starting | Phase::Failed);
    vm.ha && was_placed_again && has_not_started && is_journaled
}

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
        // During a rebuild, the report is about files that are on their way to the trash.
        if vm.value.desired == Desired::Deleted || vm.value.disks.rebuild.is_some() {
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

        // Otherwise look for evidence. Usage counters exist only if a guest has run on this node.
        let has_usage_counters = observed.meter.is_some();
        let has_snapshots = !vm.snapshots.entries.is_empty();
        if has_usage_counters || has_snapshots || looks_cloned_or_restored(vm, observed, is_journaled) {
            return Ok(true);
        }
        if is_restarting_from_image(vm, observed, is_journaled) {
            return Ok(false);
        }
        self.has_run(vm).await
    }
}
