//! The CDs, data disks and existing volumes that a VM is created with.
//!
//! A *data disk* is a volume that is created and deleted with its VM. An *appliance* is an image that brings
//! data disks along, as further images.

use std::collections::BTreeMap;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Labels, Name};
use plasmavmc_client::container::KERNEL_FEATURE;
use plasmavmc_client::hardware::{DataDisk, MAX_DATA_DISKS};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::{
    Alloc, Hypervisor, OverQuota, Placement, Resources, StorageClass, Usage, VmRequest, Volume,
    VolumeRequestError, check_volume_size,
};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::node::volume_feature;
use plasmavmc_store::quota::PlacementInputs;
use plasmavmc_store::records::{ImageRecord, ImageReference, VmRecord, VolumeRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::volume::VolumeWrite;
use plasmavmc_store::{Stored, WriteSet, unchanged};

use super::microvm::Boot;
use crate::error::{invalid, precondition, volume_error};
use crate::image::contents::data_disk_name;
use crate::image::usable::{usable_image, usable_iso};
use crate::lookup::find_volume;
use crate::placement::pools;
use crate::vm::disk_list::check_volume_count;
use crate::volume::actions::check_hypervisor_takes;
use crate::volume::new_volume_id;
use crate::{App, Scope};

// The client crate cannot see the core's limit. A VM that is created with more disks could not be restored.
const _: () = assert!(MAX_DATA_DISKS == plasmavmc_core::MAX_VOLUMES_OF_VM);

const MIB: u64 = 1 << 20;

/// The validated CDs and data disks of a VM that is being created.
#[derive(Debug)]
pub struct Media {
    cdroms: BTreeMap<u8, ImageReference>,
    disks: Vec<Disk>,
    /// The existing volumes that a container mounts.
    volumes: Vec<Stored<VolumeRecord>>,
    /// The storage class and pool of all data disks. `None` is the default pool.
    class: StorageClass,
    pool: Option<String>,
    /// Guards that fail the transaction if one of the images has changed since it was read.
    image_guards: WriteSet,
}

/// A validated data disk.
#[derive(Debug)]
pub(crate) struct Disk {
    name: Name,
    image: Option<ImageReference>,
    size_bytes: u64,
}

impl Disk {
    /// Validates a data disk. Also returns a guard that fails if its image changes.
    pub(crate) async fn from_request(
        scope: &Scope<'_>,
        name: Name,
        request: &DataDisk,
    ) -> Result<(Self, WriteSet), ApiError> {
        let mut image = None;
        let mut image_guard = WriteSet::default();
        let mut size_bytes = request.size_bytes;
        if let Some(source) = &request.image {
            let source = usable_image(scope, source)
                .await
                .map_err(|error| match error.kind {
                    // This error means that the project sees no image of that name.
                    ErrorKind::InvalidArgument => error.hint(
                        "it is a data disk of this VM; an appliance's images must all be published together",
                    ),
                    _ => error,
                })?;
            size_bytes = size_bytes.max(source.value.virtual_size_bytes);
            image_guard
                .guards
                .push(unchanged(&source.value.key(), source.revision));
            image = Some(ImageReference::from(&source.value));
        }
        let size_bytes = volume_size(size_bytes)?;
        Ok((
            Self {
                name,
                image,
                size_bytes,
            },
            image_guard,
        ))
    }

    /// Returns the record of the disk's volume, which is attached to `vm` from the start.
    pub(crate) fn record(&self, vm: &VmRecord, class: StorageClass, pool: Option<String>) -> VolumeRecord {
        let node = vm.placement.node.as_str();
        VolumeRecord {
            version: VERSION,
            id: new_volume_id(),
            project_id: vm.project_id,
            project: vm.project.clone(),
            name: self.name.clone(),
            volume: Volume {
                holder: Volume::new_attached(vm.id, node, self.size_bytes).holder,
                pool,
                ..Volume::new(class, node, self.size_bytes)
            },
            image: self.image.clone(),
            source: None,
            created_at_ms: now_ms(),
            operation: None,
            labels: Labels::default(),
        }
    }
}

/// Rounds a data disk's size up to whole MiB, and checks it.
pub(crate) fn volume_size(bytes: u64) -> Result<u64, ApiError> {
    let size_bytes = bytes.checked_next_multiple_of(MIB).unwrap_or(bytes);
    check_volume_size(size_bytes).map_err(|error| volume_error(&error))?;
    Ok(size_bytes)
}

impl Media {
    /// Validates the request's CDs and data disks and looks up their images.
    pub async fn from_request(
        app: &App,
        scope: &Scope<'_>,
        request: &VmConfig,
        validated: &VmRequest,
        boot: &Boot,
    ) -> Result<Self, ApiError> {
        let class = match request.volume_class.as_deref() {
            Some(class) => class.parse().map_err(|error| volume_error(&error))?,
            // A highly available VM needs disks that another node can open.
            None if request.ha && request.pool.is_none() => StorageClass::Shared,
            None => StorageClass::Local,
        };
        let pool = pools::parse(request.pool.as_deref(), class)?;
        if request.pool.is_some() && request.boot_volume.is_some() {
            return Err(invalid("a boot volume cannot be combined with a pool")
                .hint("move the volume with `hearth volume move`"));
        }
        let mut media = Self {
            pool,
            cdroms: BTreeMap::new(),
            disks: Vec::new(),
            volumes: Vec::new(),
            class,
            image_guards: WriteSet::default(),
        };

        let drives = request.settings.cdrom_drives.unwrap_or(0);
        if request.cdroms.len() > drives.into() {
            let message = format!(
                "{} CDs do not fit into {drives} CD-ROM drives",
                request.cdroms.len()
            );
            return Err(invalid(message).hint("insert the others later with `hearth vm cdrom insert`"));
        }
        // Drives are numbered from 1.
        for (name, drive) in request.cdroms.iter().zip(1..) {
            let iso = usable_iso(app, scope, name).await?;
            let image = media.use_image(&iso);
            media.cdroms.insert(drive, image);
        }

        let disks = request.data_disks.as_deref().unwrap_or_default();
        if disks.len() + boot.volumes.len() > MAX_DATA_DISKS {
            return Err(invalid(format!(
                "a VM is created with at most {MAX_DATA_DISKS} data disks and volumes"
            )));
        }
        check_volume_count(
            scope,
            validated.hypervisor.as_str(),
            disks.len() + boot.volumes.len(),
        )
        .await?;
        if !disks.is_empty() {
            check_hypervisor_takes(scope, &validated.hypervisor, request.ha, class).await?;
        }
        for name in &boot.volumes {
            media
                .add_volume(scope, name, &validated.hypervisor, request.ha)
                .await?;
        }
        for (index, disk) in disks.iter().enumerate() {
            let name = data_disk_name(validated.name.as_str(), index);
            let mut new_disk = media.new_disk(scope, &name, disk).await?;
            if request.exact_disk_sizes {
                new_disk.size_bytes = disk.size_bytes;
            }
            media.disks.push(new_disk);
        }
        Ok(media)
    }

    /// Returns a reference to the image, and adds a guard against its change.
    fn use_image(&mut self, image: &Stored<ImageRecord>) -> ImageReference {
        self.image_guards
            .guards
            .push(unchanged(&image.value.key(), image.revision));
        ImageReference::from(&image.value)
    }

    async fn add_volume(
        &mut self,
        scope: &Scope<'_>,
        name: &str,
        hypervisor: &Hypervisor,
        ha: bool,
    ) -> Result<(), ApiError> {
        let stored = find_volume(scope, name).await?;
        let volume = &stored.value.volume;
        check_hypervisor_takes(scope, hypervisor, ha, volume.class).await?;
        if ha && volume.class == StorageClass::Local {
            return Err(volume_error(&VolumeRequestError::PinsHaVm));
        }
        if let (Some(node), Some(other)) = (&volume.node, self.node_of_volumes())
            && node != other
        {
            return Err(
                precondition(format!("the volumes are on two nodes, {other} and {node}")).hint(format!(
                    "move one with `hearth volume move {name} --node {other}`"
                )),
            );
        }
        self.volumes.push(stored);
        Ok(())
    }

    /// Returns the node to which a local volume ties the VM.
    fn node_of_volumes(&self) -> Option<&String> {
        self.volumes
            .iter()
            .find_map(|stored| stored.value.volume.node.as_ref())
    }

    async fn new_disk(&mut self, scope: &Scope<'_>, name: &str, disk: &DataDisk) -> Result<Disk, ApiError> {
        let name: Name = name.parse().map_err(|_| {
            invalid(format!(
                "the VM's data disk would be named `{name}`, which is too long"
            ))
            .hint("choose a shorter name for the VM")
        })?;
        let existing = scope.store.volume_by_name(scope.project.id, &name).await?;
        if existing.is_some() {
            let message =
                format!("the VM's data disk needs the name `{name}`, but a volume of that name exists");
            return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                .hint("choose another name for the VM, or delete that volume first"));
        }

        let (disk, image_guard) = Disk::from_request(scope, name, disk).await?;
        self.image_guards.guards.extend(image_guard.guards);
        Ok(disk)
    }

    /// Returns the quota usage after adding the data disks to `used`, or an error if that exceeds the quota.
    pub fn admit(&self, inputs: &PlacementInputs, used: Usage) -> Result<Usage, OverQuota> {
        let volume_count = 1;
        let mut new_usage = used;
        for disk in &self.disks {
            new_usage = inputs
                .limits
                .admit_volume(new_usage, volume_count, disk.size_bytes)?;
        }
        Ok(new_usage)
    }

    /// Adds the data disks' requirements to the scheduler's placement request.
    pub fn extend_placement(&self, mut placement: Placement) -> Placement {
        let classes = self.volumes.iter().map(|stored| stored.value.volume.class);
        placement.features.extend(classes.map(volume_feature));
        placement.node = placement.node.or_else(|| self.node_of_volumes().cloned());
        if !self.disks.is_empty() && placement.hypervisor != Hypervisor::KVM {
            placement.features.insert(KERNEL_FEATURE.to_owned());
        }
        for disk in &self.disks {
            placement.features.insert(volume_feature(self.class));
            if self.class == StorageClass::Local {
                pools::require(&mut placement, self.pool.as_deref(), disk.size_bytes);
            }
        }
        placement
    }

    /// Adds the CDs and data disks to the VM, and claims their space in `alloc`, the claims on its node.
    /// Returns the writes for the transaction that creates the VM, or `None` if the node lacks the capacity.
    pub fn attach_to(
        &self,
        vm: &mut VmRecord,
        alloc: &mut Alloc,
        capacity: Resources,
    ) -> Result<Option<WriteSet>, ApiError> {
        vm.cdroms.clone_from(&self.cdroms);
        let mut write_set = self.image_guards.clone();
        for stored in &self.volumes {
            let mut record = stored.value.clone();
            let attached = record.volume.attach(vm.id, vm.placement.node.as_str());
            record.volume = attached.map_err(|error| volume_error(&error))?;
            vm.volumes.push(record.new_attachment(vm.generation));
            vm.assign_mount(record.id);
            let volume_write = VolumeWrite {
                before: Some(stored),
                after: &record,
            };
            write_set = write_set.and(volume_write.write_set()?);
        }
        for disk in &self.disks {
            let record = disk.record(vm, self.class, self.pool.clone());
            let is_in_default_pool = self.class == StorageClass::Local && self.pool.is_none();
            if is_in_default_pool && !alloc.claim_volume(record.id, disk.size_bytes, capacity) {
                return Ok(None);
            }
            let mut attachment = record.new_attachment(vm.generation);
            // This flag means that the volume is deleted with its VM. It applies to data disks too.
            attachment.is_root_disk = true;
            vm.volumes.push(attachment);
            vm.assign_mount(record.id);
            let volume_write = VolumeWrite {
                before: None,
                after: &record,
            };
            write_set = write_set.and(volume_write.write_set()?);
        }

        // Claim the space in named pools, including that of the root volume. This needs no check, because the
        // scheduler has already checked the capacity of those pools.
        for volume in vm.volumes.iter().filter(|volume| volume.pool.is_some()) {
            alloc.set_volume(volume.pool.as_deref(), volume.id, volume.size_bytes);
        }
        Ok(Some(write_set))
    }
}
