//! The kinds of request that change an existing VM or a volume, with the permission and subject of each. The
//! *subject* is the VM, the volume, or both, that a request acts on.

use hearth_service::error::ApiError;
use plasmavmc_client::migration::MigrationRequest;
use plasmavmc_client::nics::{NicCreate, NicUpdate};
use plasmavmc_client::replication::ReplicationSettings;
use plasmavmc_client::snapshots::{VmClone, VmSnapshotCreate};
use plasmavmc_client::storage::{DiskMove, VolumeConfig};
use plasmavmc_client::trash::TrashRestore;
use plasmavmc_client::types::{VmRescue, VmStop};
use plasmavmc_client::update::{VmReboot, VmRebuild, VmUpdate};
use serde::{Deserialize, Serialize};

use super::{Subject, SubjectIds};
use crate::Scope;
use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::lookup::{find_vm, find_volume};

/// A requested change. Queued requests are persisted in this form.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    Power(PowerAction),
    Update(Box<VmUpdate>),
    Rebuild(Box<VmRebuild>),
    /// Inserts a CD, or ejects it if `image` is `None`.
    Cdrom {
        drive: u8,
        image: Option<String>,
    },
    Nic(Box<NicChange>),
    Migrate(MigrationRequest),
    CreateSnapshot(VmSnapshotCreate),
    DeleteSnapshot(String),
    Rollback(String),
    Clone(VmClone),
    Volume(VolumeAction),
    CreateVolume(VolumeConfig),
    MoveVolume(DiskMove),
    MoveRoot(DiskMove),
    Replication(ReplicationAction),
    /// Swaps the current disks with those of a trash item.
    Overwrite {
        item: String,
        request: TrashRestore,
        ids: SubjectIds,
    },
}

impl Change {
    /// Returns the permission that is needed to submit or cancel the request.
    pub(crate) const fn permission(&self) -> &'static str {
        match self {
            Self::Power(PowerAction::Start | PowerAction::Resume) | Self::Migrate(_) => "vmc.vm.start",
            Self::Power(
                PowerAction::Stop(_) | PowerAction::Pause | PowerAction::Reset | PowerAction::Reboot(_),
            ) => "vmc.vm.stop",
            Self::Power(PowerAction::Delete { .. }) => "vmc.vm.delete",
            // A caller who chooses what boots from a disk can read that disk, so these need the permission to
            // create VMs.
            Self::Power(PowerAction::Rescue(_)) | Self::Clone(_) | Self::Rebuild(_) => "vmc.vm.create",
            // An overwrite without a VM replaces only the content of a volume.
            Self::Overwrite { ids, .. } if ids.vm.is_none() => "vmc.volume.upload",
            Self::Update(_)
            | Self::Cdrom { .. }
            | Self::Nic(_)
            | Self::MoveRoot(_)
            | Self::Replication(_)
            | Self::Overwrite { .. } => "vmc.vm.update",
            Self::CreateSnapshot(_) => "vmc.snapshot.create",
            Self::DeleteSnapshot(_) => "vmc.snapshot.delete",
            Self::Rollback(_) => "vmc.snapshot.rollback",
            Self::Volume(VolumeAction::Attach(_)) => "vmc.volume.attach",
            Self::Volume(VolumeAction::Detach) => "vmc.volume.detach",
            Self::Volume(VolumeAction::Resize(_)) | Self::MoveVolume(_) => "vmc.volume.resize",
            Self::Volume(VolumeAction::Delete { .. }) => "vmc.volume.delete",
            Self::CreateVolume(_) => "vmc.volume.create",
        }
    }

    /// Returns the permissions that are needed besides [`Self::permission`], whatever the subject's state.
    pub(crate) fn further_permissions(&self) -> &'static [&'static str] {
        match self {
            // A rebuild does what deleting the VM and creating another would do.
            Self::Rebuild(request) if request.start == Some(true) => {
                &["vmc.vm.delete", "vmc.vm.update", "vmc.vm.start"]
            }
            Self::Rebuild(_) => &["vmc.vm.delete", "vmc.vm.update"],
            _ => &[],
        }
    }

    /// Returns the request's idempotency state. `name` is the VM or volume that the request names. Digests of
    /// the call names and arguments are persisted, so both must stay the same across releases.
    pub(crate) fn idempotent_request<'a>(
        &self,
        scope: &Scope<'a>,
        key: &IdempotencyKey,
        name: &str,
    ) -> Result<IdempotentRequest<'a>, ApiError> {
        match self {
            Self::Power(action) => match action {
                PowerAction::Start => scope.idempotent_request(key, "start_vm", &name),
                PowerAction::Stop(options) => scope.idempotent_request(key, "stop_vm", &(name, options)),
                PowerAction::Pause => scope.idempotent_request(key, "pause_vm", &name),
                PowerAction::Resume => scope.idempotent_request(key, "resume_vm", &name),
                PowerAction::Reset => scope.idempotent_request(key, "reset_vm", &name),
                PowerAction::Reboot(options) => scope.idempotent_request(key, "reboot_vm", &(name, options)),
                PowerAction::Rescue(options) => scope.idempotent_request(key, "rescue_vm", &(name, options)),
                PowerAction::Delete { purge: true } => scope.idempotent_request(key, "purge_vm", &name),
                PowerAction::Delete { purge: false } => scope.idempotent_request(key, "delete_vm", &name),
            },
            Self::Update(request) => scope.idempotent_request(key, "update_vm", &(name, request)),
            Self::Rebuild(request) => scope.idempotent_request(key, "rebuild_vm", &(name, request)),
            Self::Cdrom { drive, image } => {
                scope.idempotent_request(key, "change_cdrom", &(name, drive, image))
            }
            Self::Nic(change) => scope.idempotent_request(key, "change_nic", &(name, change)),
            Self::Migrate(request) => scope.idempotent_request(key, "migrate_vm", &(name, request)),
            Self::CreateSnapshot(request) => {
                scope.idempotent_request(key, "create_vm_snapshot", &(name, request))
            }
            Self::DeleteSnapshot(snapshot) => {
                scope.idempotent_request(key, "delete_vm_snapshot", &(name, snapshot))
            }
            Self::Rollback(snapshot) => scope.idempotent_request(key, "roll_back_vm", &(name, snapshot)),
            Self::Clone(request) => scope.idempotent_request(key, "clone_vm", &(name, request)),
            Self::Volume(action) => match action {
                VolumeAction::Attach(vm) => scope.idempotent_request(key, "attach_volume", &(name, vm)),
                VolumeAction::Detach => scope.idempotent_request(key, "detach_volume", &name),
                VolumeAction::Resize(bytes) => scope.idempotent_request(key, "resize_volume", &(name, bytes)),
                VolumeAction::Delete { purge: true } => scope.idempotent_request(key, "purge_volume", &name),
                VolumeAction::Delete { purge: false } => {
                    scope.idempotent_request(key, "delete_volume", &name)
                }
            },
            Self::MoveVolume(to) => scope.idempotent_request(key, "move_volume", &(name, to)),
            Self::MoveRoot(to) => scope.idempotent_request(key, "move_root_disk", &(name, to)),
            Self::Replication(action) => scope.idempotent_request(key, "change_replication", &(name, action)),
            Self::CreateVolume(request) => scope.idempotent_request(key, "create_volume", request),
            Self::Overwrite { item, request, .. } => {
                scope.idempotent_request(key, "restore_trash_item", &(item, request))
            }
        }
    }

    /// Looks up the VM and volume that the change applies to. The returned ids cover only those that the
    /// request names. The subject also includes the VM that a named volume is attached to.
    pub(crate) async fn find_subject(
        &self,
        scope: &Scope<'_>,
        name: &str,
    ) -> Result<(SubjectIds, Subject), ApiError> {
        let (vm_name, volume_name) = match self {
            Self::Volume(VolumeAction::Attach(vm)) => (Some(vm.as_str()), Some(name)),
            Self::Rebuild(request) => (Some(name), request.boot_volume.as_deref()),
            Self::Volume(_) | Self::MoveVolume(_) => (None, Some(name)),
            // The new volume does not exist yet. The subject is the volume that it is copied from, if any.
            Self::CreateVolume(request) => (None, request.source.as_deref()),
            Self::Overwrite { ids, .. } => {
                let subject = Subject::read(scope.store, scope.project.id, *ids, &[]).await?;
                return Ok((*ids, subject));
            }
            _ => (Some(name), None),
        };

        let mut ids = SubjectIds::default();
        let mut subject = Subject::default();
        if let Some(volume_name) = volume_name {
            let stored = find_volume(scope, volume_name).await?;
            ids.volume = Some(stored.value.id);
            subject.volume = Some(stored);
        }
        if let Some(vm_name) = vm_name {
            let view = find_vm(scope, vm_name).await?;
            ids.vm = Some(view.record.value.id);
            subject.vm = Some(view);
        } else if let Some(stored) = &subject.volume
            && let Some(attached_to) = stored.value.volume.vm()
        {
            subject.vm = scope.store.vm(scope.project.id, attached_to).await?;
        }
        Ok((ids, subject))
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PowerAction {
    Start,
    Stop(VmStop),
    Pause,
    Resume,
    Reset,
    /// Restarts the guest in a new process, which applies its pending changes.
    Reboot(VmReboot),
    /// Boots from a rescue image, or from the root disk again if `None`.
    Rescue(Option<VmRescue>),
    Delete {
        /// Destroys the data instead of moving it to the trash.
        purge: bool,
    },
}

/// A change to a VM's NICs. A `String` is the NIC's index, unparsed from the URL path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum NicChange {
    Add(NicCreate),
    Update(String, NicUpdate),
    Remove(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationAction {
    Set(ReplicationSettings),
    Run,
    Delete,
    Failover,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeAction {
    /// Attaches the volume to the VM of this name.
    Attach(String),
    Detach,
    /// Holds the new size in bytes.
    Resize(u64),
    Delete {
        /// Destroys the data instead of moving it to the trash.
        purge: bool,
    },
}
