//! Releases the node resources of stopped VMs.
//!
//! With `release_stopped_vms`, a stopped VM is "idle": it claims only disk space on its node. It still counts
//! against its project's quota.

use plasmavmc_core::{Desired, Phase};

use crate::records::{AllocRecord, ObservedRecord, VmRecord};
use crate::{Store, StoreError, Stored, WriteSet, encode, keys, unchanged};

impl Store {
    #[must_use]
    pub fn with_release_stopped_vms(mut self, release_stopped_vms: bool) -> Self {
        self.release_stopped_vms = release_stopped_vms;
        self
    }

    /// Returns whether the VM should claim only its disk space, or `None` to leave the claim unchanged.
    ///
    /// The claim stays unchanged until the node has confirmed the stop. It also stays unchanged while a job
    /// such as a restore holds the VM, because that job may start the VM again.
    pub(crate) fn should_idle(&self, vm: &VmRecord, observed: Option<&ObservedRecord>) -> Option<bool> {
        if !self.release_stopped_vms || vm.desired == Desired::Running {
            return Some(false);
        }
        let is_stopped = observed.is_some_and(|observed| {
            observed.phase == Phase::Stopped
                && observed.epoch == vm.placement.epoch
                && observed.generation >= vm.generation
        });
        if is_stopped && vm.hold.is_none() {
            Some(true)
        } else {
            None
        }
    }

    /// Returns the writes that update the VM's claim on its node to match its last report. They are empty if
    /// the claim is already correct.
    pub(crate) async fn idle_claim_writes(
        &self,
        vm: &Stored<VmRecord>,
        observed: Option<&ObservedRecord>,
    ) -> Result<WriteSet, StoreError> {
        let record = &vm.value;
        let Some(idle) = self.should_idle(record, observed) else {
            return Ok(WriteSet::default());
        };
        let alloc_key = keys::node_alloc(&record.placement.node);
        let Some(mut claims) = self.get::<AllocRecord>(&alloc_key).await? else {
            return Ok(WriteSet::default());
        };
        let has_changed = claims.value.alloc.set_idle(record.id, idle);
        if !has_changed {
            return Ok(WriteSet::default());
        }
        Ok(WriteSet {
            guards: vec![
                unchanged(&alloc_key, claims.revision),
                unchanged(&keys::vm(record.project_id, record.id), vm.revision),
            ],
            writes: vec![encode(&alloc_key, &claims.value)?],
        })
    }
}
