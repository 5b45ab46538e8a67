//! The root disk of a new VM. It is a file on the VM's node, a new volume that the VM owns, or an existing
//! volume. The first two are created either from an image or empty.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Labels;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_client::types::VmCreate;
use plasmavmc_core::{
    Hypervisor, OverQuota, Placement, Resources, StorageClass, Usage, VmRequest, Volume, VolumeRequestError,
    check_volume_size,
};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::node::volume_feature;
use plasmavmc_store::quota::PlacementInputs;
use plasmavmc_store::records::{ImageReference, VmRecord, VolumeRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::volume::VolumeWrite;
use plasmavmc_store::{Stored, WriteSet, unchanged};

use super::create::microvm::Boot;
use crate::Scope;
use crate::error::{invalid, volume_error};
use crate::image::usable::usable_disk;
use crate::lookup::find_volume;
use crate::volume::new_volume_id;

const MIB: u64 = 1 << 20;

const SECTOR_BYTES: u64 = 512;

/// The validated root disk of a VM that is being created.
#[derive(Debug)]
pub struct RootDisk {
    /// `None` if the disk starts empty.
    pub image: Option<ImageReference>,
    /// Minimum size of the disk.
    pub min_size_bytes: u64,
    /// A guard that fails the transaction if the image has changed since it was read.
    image_guard: WriteSet,
    kind: Kind,
    /// The size of a new root volume is rounded up to a multiple of this.
    size_unit_bytes: u64,
    /// What a VM without firmware boots.
    pub boot: Boot,
}

#[derive(Debug)]
enum Kind {
    /// A file in the VM's directory on its node. With an image, it stores only what differs from that image.
    LocalFile,
    /// A new volume that the VM owns, with its class and, for a local volume, its pool.
    NewVolume {
        class: StorageClass,
        pool: Option<String>,
    },
    /// An existing volume.
    ExistingVolume(Box<Stored<VolumeRecord>>),
}

impl Kind {
    fn of_new_disk(request: &VmConfig) -> Result<Self, ApiError> {
        let has_named_pool = request
            .pool
            .as_ref()
            .is_some_and(|pool| pool != plasmavmc_client::storage::DEFAULT_POOL);
        match request.volume_class.as_deref() {
            // Only a volume can be in a named pool.
            None if has_named_pool => Ok(Self::NewVolume {
                class: StorageClass::Local,
                pool: request.pool.clone(),
            }),
            None => Ok(Self::LocalFile),
            Some("shared") => Ok(Self::NewVolume {
                class: StorageClass::Shared,
                pool: None,
            }),
            Some("rbd") => Ok(Self::NewVolume {
                class: StorageClass::Rbd,
                pool: None,
            }),
            Some(other) => Err(invalid(format!("invalid root disk class `{other}`"))
                .hint("use `shared` or `rbd`, or omit the class for a disk on the VM's node")),
        }
    }
}

impl RootDisk {
    pub async fn from_request(scope: &Scope<'_>, request: &VmConfig) -> Result<Self, ApiError> {
        let boot = Boot::from_request(scope, request).await?;
        let mut root = Self::without_boot(scope, request).await?;
        root.image_guard
            .guards
            .extend(boot.image_guards.guards.iter().cloned());
        root.boot = boot;
        if request.exact_disk_sizes {
            root.size_unit_bytes = SECTOR_BYTES;
        }
        Ok(root)
    }

    async fn without_boot(scope: &Scope<'_>, request: &VmConfig) -> Result<Self, ApiError> {
        if let Some(name) = &request.boot_volume {
            return Self::from_volume(scope, request, name).await;
        }
        let kind = Kind::of_new_disk(request)?;
        if request.image.is_empty() {
            return Self::empty(request, kind);
        }
        let image = usable_disk(scope, &request.image).await?;
        Ok(Self {
            min_size_bytes: image.value.virtual_size_bytes,
            image_guard: WriteSet::from_guards(vec![unchanged(&image.value.key(), image.revision)]),
            image: Some(ImageReference::from(&image.value)),
            kind,
            size_unit_bytes: MIB,
            boot: Boot::default(),
        })
    }

    fn empty(request: &VmCreate, kind: Kind) -> Result<Self, ApiError> {
        if request.disk_bytes == 0 {
            return Err(
                invalid("a VM needs an image, a boot volume, or the size of an empty root disk")
                    .hint("name an image from `hearth image list`, or give a size such as `--disk 20GiB`"),
            );
        }
        if request.disk_bytes < MIB || !request.disk_bytes.is_multiple_of(SECTOR_BYTES) {
            let message = format!("an empty root disk cannot have {} bytes", request.disk_bytes);
            return Err(invalid(message).hint("give at least 1 MiB, in a multiple of 512 bytes"));
        }
        Ok(Self {
            image: None,
            min_size_bytes: 0,
            image_guard: WriteSet::default(),
            kind,
            size_unit_bytes: MIB,
            boot: Boot::default(),
        })
    }

    async fn from_volume(scope: &Scope<'_>, request: &VmCreate, name: &str) -> Result<Self, ApiError> {
        if !request.image.is_empty() || request.volume_class.is_some() || request.disk_bytes != 0 {
            return Err(invalid(
                "a boot volume cannot be combined with an image, a volume class or a disk size",
            )
            .hint("omit either those or the boot volume"));
        }
        let volume = find_volume(scope, name).await?;
        let image = volume.value.image.clone();
        if request.ha && volume.value.volume.class == StorageClass::Local {
            return Err(volume_error(&VolumeRequestError::PinsHaVm));
        }
        Ok(Self {
            min_size_bytes: volume.value.volume.size_bytes,
            image_guard: WriteSet::default(),
            image,
            kind: Kind::ExistingVolume(Box::new(volume)),
            size_unit_bytes: MIB,
            boot: Boot::default(),
        })
    }

    const fn volume_size(&self, disk_bytes: u64) -> u64 {
        disk_bytes.next_multiple_of(self.size_unit_bytes)
    }

    /// Returns the storage class of the root volume, or `None` if the root disk is not a volume.
    fn volume_class(&self) -> Option<StorageClass> {
        match &self.kind {
            Kind::LocalFile => None,
            Kind::NewVolume { class, .. } => Some(*class),
            Kind::ExistingVolume(volume) => Some(volume.value.volume.class),
        }
    }

    /// Adds the root disk's requirements to the scheduler's placement request.
    pub fn extend_placement(&self, mut placement: Placement) -> Placement {
        let microvm = &self.boot.microvm;
        placement
            .features
            .extend(microvm.required_feature(&placement.hypervisor));
        if let Some(image) = microvm.container_image() {
            placement.image = Some(image.sha256.clone());
        }
        if let Kind::NewVolume { pool: Some(pool), .. } = &self.kind {
            let size_bytes = self.volume_size(placement.resources.disk_bytes);
            placement.pools.insert(pool.clone(), size_bytes);
        }
        if let Some(class) = self.volume_class() {
            // A volume needs no space in the VM's directory.
            placement.resources.disk_bytes = 0;
            placement.features.insert(volume_feature(class));
        }
        if let Kind::ExistingVolume(volume) = &self.kind {
            // A local volume ties the VM to its node. A shared volume has no node.
            placement.node.clone_from(&volume.value.volume.node);
        }
        placement
    }

    /// Returns the resources that are charged to the VM itself. A root volume is charged separately, so its
    /// size is left out.
    pub fn resources(&self, requested: Resources) -> Resources {
        match self.kind {
            Kind::LocalFile => requested,
            Kind::NewVolume { .. } | Kind::ExistingVolume(_) => Resources {
                disk_bytes: 0,
                ..requested
            },
        }
    }

    /// Returns the quota usage after adding a new root volume to `used`, or an error if that exceeds the
    /// quota.
    pub fn admit(&self, inputs: &PlacementInputs, used: Usage, disk_bytes: u64) -> Result<Usage, OverQuota> {
        match &self.kind {
            Kind::NewVolume { .. } => {
                let added_volumes = 1;
                inputs
                    .limits
                    .admit_volume(used, added_volumes, self.volume_size(disk_bytes))
            }
            Kind::LocalFile | Kind::ExistingVolume(_) => Ok(used),
        }
    }

    /// Attaches the root volume, if any, to the VM. Returns the guards and writes for the transaction that
    /// creates the VM.
    pub fn attach_to(&self, vm: &mut VmRecord, disk_bytes: u64) -> Result<WriteSet, ApiError> {
        vm.microvm.clone_from(&self.boot.microvm);
        if vm.microvm.container.is_some() && vm.ports().iter().any(|port| port.bridge().is_some()) {
            return Err(
                invalid("a container cannot use a bridged network, because it has no DHCP client")
                    .hint("use the shared network or a private one, with a floating IP"),
            );
        }
        let node = vm.placement.node.as_str();
        match &self.kind {
            Kind::LocalFile => Ok(self.image_guard.clone()),
            Kind::NewVolume { class, pool } => {
                let mut volume = Volume::new_attached(vm.id, node, self.volume_size(disk_bytes));
                volume.class = *class;
                volume.node = (*class == StorageClass::Local).then(|| node.to_owned());
                volume.pool.clone_from(pool);
                let record = self.new_volume_record(vm, volume);
                self.attach_volume(
                    vm,
                    VolumeWrite {
                        before: None,
                        after: &record,
                    },
                )
            }
            Kind::ExistingVolume(stored) => {
                let mut record = stored.value.clone();
                record.volume = record
                    .volume
                    .attach(vm.id, node)
                    .map_err(|error| volume_error(&error))?;
                self.attach_volume(
                    vm,
                    VolumeWrite {
                        before: Some(stored.as_ref()),
                        after: &record,
                    },
                )
            }
        }
    }

    /// Returns the record of a new root volume, which is named after its VM.
    fn new_volume_record(&self, vm: &VmRecord, volume: Volume) -> VolumeRecord {
        VolumeRecord {
            version: VERSION,
            id: new_volume_id(),
            project_id: vm.project_id,
            project: vm.project.clone(),
            name: vm.name.clone(),
            volume,
            image: self.image.clone(),
            source: None,
            created_at_ms: now_ms(),
            operation: None,
            labels: Labels::default(),
        }
    }

    /// Lists the written volume in `vm` as its boot volume, and returns the guards and writes.
    fn attach_volume(&self, vm: &mut VmRecord, volume_write: VolumeWrite<'_>) -> Result<WriteSet, ApiError> {
        let is_deleted_with_vm = matches!(self.kind, Kind::NewVolume { .. });
        let mut attachment = volume_write.after.new_attachment(vm.generation);
        attachment.boot = true;
        attachment.is_root_disk = is_deleted_with_vm;
        vm.volumes.push(attachment);
        Ok(self.image_guard.clone().and(volume_write.write_set()?))
    }

    /// Checks that the VM's hypervisor can boot from a volume, and that a new root volume has a valid size
    /// and a free name.
    pub async fn validate(&self, scope: &Scope<'_>, validated: &VmRequest) -> Result<(), ApiError> {
        let vm = &validated.name;
        let is_volume = self.volume_class().is_some();
        if is_volume && validated.hypervisor != Hypervisor::KVM {
            let text = format!(
                "a VM on {} cannot boot from a volume",
                validated.hypervisor.as_str()
            );
            return Err(
                invalid(text).hint("use the hypervisor `kvm`, or omit the boot volume and the storage class")
            );
        }
        if !matches!(self.kind, Kind::NewVolume { .. }) {
            return Ok(());
        }

        check_volume_size(validated.resources.disk_bytes.next_multiple_of(MIB))
            .map_err(|error| volume_error(&error))?;
        if let Some(existing) = scope.store.volume_by_name(scope.project.id, vm).await? {
            if existing.value.volume.deleting {
                let message = format!(
                    "the VM's root volume would be named `{vm}`, \
                     but a volume of that name is still being deleted"
                );
                return Err(
                    ApiError::new(ErrorKind::FailedPrecondition, message).hint("try again in a few seconds")
                );
            }
            let message = format!(
                "project `{}` already has a volume `{vm}` ({}), and the VM's root volume needs that name",
                scope.project.name, existing.value.id
            );
            return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                .hint("choose another name, or delete that volume first"));
        }
        Ok(())
    }
}
