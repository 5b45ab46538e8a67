//! The subject of a request or job: the VM, the volume, or both, that it acts on.

use chainfire_client::Compare;
use hearth_service::error::ApiError;
use hearth_types::{Name, ProjectId, VmId, VolumeId};
use plasmavmc_store::jobs::JobRecord;
use plasmavmc_store::records::VolumeRecord;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, Stored, keys, unchanged};
use serde::{Deserialize, Serialize};

use super::PlannedChange;
use crate::error::precondition;

/// Identifies a subject by id, so that a queued request never acts on a later resource of the same name.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct SubjectIds {
    pub vm: Option<VmId>,
    pub volume: Option<VolumeId>,
}

#[derive(Clone, Default)]
pub struct Subject {
    /// The VM that the request names, or else the VM that the volume is attached to.
    pub vm: Option<VmView>,
    pub volume: Option<Stored<VolumeRecord>>,
}

impl Subject {
    pub fn of_vm(view: &VmView) -> Self {
        Self {
            vm: Some(view.clone()),
            volume: None,
        }
    }

    /// Reads the subject's records. A record that one of the `planned` changes writes is replaced with its
    /// last planned version.
    #[hearth_service::boxed]
    pub(crate) async fn read(
        store: &Store,
        project: ProjectId,
        ids: SubjectIds,
        planned: &[PlannedChange],
    ) -> Result<Self, ApiError> {
        let mut subject = Self::default();
        if let Some(id) = ids.volume
            && let Some(mut volume) = store.volume(project, id).await?
        {
            let mut planned_volumes = planned.iter().flat_map(|change| &change.volume);
            if let Some(last_planned) = planned_volumes.rfind(|record| record.id == id) {
                volume.value = last_planned.clone();
            }
            subject.volume = Some(volume);
        }

        let attached_to = subject
            .volume
            .as_ref()
            .and_then(|stored| stored.value.volume.vm());
        if let Some(id) = ids.vm.or(attached_to)
            && let Some(mut vm) = store.vm(project, id).await?
        {
            let mut planned_vms = planned.iter().flat_map(|change| &change.vm);
            if let Some(last_planned) = planned_vms.rfind(|record| record.id == id) {
                vm.record.value = last_planned.clone();
            }
            subject.vm = Some(vm);
        }
        Ok(subject)
    }

    pub fn vm(&self) -> Result<&VmView, ApiError> {
        self.vm.as_ref().ok_or_else(|| precondition("the VM was deleted"))
    }

    pub fn volume(&self) -> Result<&Stored<VolumeRecord>, ApiError> {
        self.volume
            .as_ref()
            .ok_or_else(|| precondition("the volume was deleted"))
    }

    pub(crate) fn vm_id(&self) -> Option<VmId> {
        self.vm.as_ref().map(|vm| vm.record.value.id)
    }

    /// Returns the ids of the subject's volume and of all volumes attached to its VM.
    pub(crate) fn volume_ids(&self) -> Vec<VolumeId> {
        let mut ids = Vec::new();
        if let Some(vm) = &self.vm {
            ids.extend(vm.record.value.volumes.iter().map(|volume| volume.id));
        }
        if let Some(volume) = &self.volume {
            ids.push(volume.value.id);
        }
        ids
    }

    pub(crate) fn is_used_by(&self, job: &JobRecord) -> bool {
        let uses_vm = job.vm.is_some() && job.vm == self.vm_id();
        uses_vm || self.volume_ids().iter().any(|id| job.volumes.contains(id))
    }

    /// Returns guards that fail if one of the records has changed since it was read.
    pub fn guards(&self) -> Vec<Compare> {
        let mut guards = Vec::new();
        if let Some(VmView { record, .. }) = &self.vm {
            let key = keys::vm(record.value.project_id, record.value.id);
            guards.push(unchanged(&key, record.revision));
        }
        if let Some(volume) = &self.volume {
            guards.push(volume_guard(volume));
        }
        guards
    }
}

pub(crate) fn volume_guard(volume: &Stored<VolumeRecord>) -> Compare {
    unchanged(
        &keys::volume(volume.value.project_id, volume.value.id),
        volume.revision,
    )
}

/// Returns the node to which the subject's volume must move before it can be attached. That is the VM's node,
/// if the volume is detached and stored locally on another node.
pub(crate) fn required_destination(subject: &Subject) -> Option<&Name> {
    let volume = &subject.volume.as_ref()?.value.volume;
    let vm_node = &subject.vm.as_ref()?.record.value.placement.node;
    // Only a local volume has a node.
    let volume_node = volume.node.as_deref()?;
    let must_move = volume.vm().is_none() && volume_node != vm_node.as_str();
    must_move.then_some(vm_node)
}
