//! Plans, creates and removes the data volumes of a restore. Only a volume that is attached to the restored
//! VM is ever overwritten.
//!
//! The disk that a VM boots from is its root disk. On shared storage or in a named pool, the root disk is a
//! volume too (the boot volume), and has the VM's name. All other volumes are data volumes.

use std::collections::BTreeSet;

use hearth_service::error::ApiError;
use hearth_types::{Labels, Name};
use plasmavmc_client::backups::BackupRestore;
use plasmavmc_client::disks::DiskOptions;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::{Desired, StorageClass, Volume};
use plasmavmc_store::WriteSet;
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::jobs::backup::RestoredVolume;
use plasmavmc_store::records::{VmRecord, VmVolume, VolumeRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::disk_list::stored_options;
use plasmavmc_store::volume::VolumeChange;
use plasmavmc_vms::error::{precondition, volume_error};
use plasmavmc_vms::placement::pools;
use plasmavmc_vms::vm::disk_list::check_volume_count;
use plasmavmc_vms::volume::actions::check_attachable;
use plasmavmc_vms::volume::capacity::{choose_reconciler_node, claim_on_named_node, quota_after_adding};
use plasmavmc_vms::volume::{new_volume_id, next_vm_generation};

use super::{DISK_SIZE_UNIT_BYTES, RestoreRequest};
use crate::jobs::context::Job;
use crate::metadata::{Metadata, SavedVolume, VOLUME_PREFIX};
use crate::name::parse_name;

/// Limit on the alternative names that are tried for a volume whose original name is taken.
const MAX_NAME_ATTEMPTS: u32 = 100;

pub(super) fn requested_class(options: &BackupRestore) -> Result<Option<StorageClass>, ApiError> {
    options
        .volume_class
        .as_deref()
        .map(str::parse)
        .transpose()
        .map_err(|reason| volume_error(&reason))
}

/// Returns the storage class of a restored volume: the `requested` one, or else its original class.
pub(super) fn restored_class(
    volume: &SavedVolume,
    requested: Option<StorageClass>,
) -> Result<StorageClass, ApiError> {
    requested.or_else(|| volume.class.parse().ok()).ok_or_else(|| {
        precondition(format!(
            "volume `{}` had the unknown storage class `{}`",
            volume.name, volume.class
        ))
        .hint("choose one with --volume-class")
    })
}

/// A disk that the restore creates on a node's local storage.
struct NewLocalDisk<'a> {
    size_bytes: u64,
    /// The `pool` field of the planned volume, or of the new VM's configuration. `None` is the default pool.
    pool: &'a mut Option<String>,
}

/// Lists the local volumes that the job creates, and the root disk of `vm_with_local_root`.
fn new_local_disks<'a>(
    volumes: &'a mut [RestoredVolume],
    vm_with_local_root: Option<&'a mut VmConfig>,
) -> Vec<NewLocalDisk<'a>> {
    let mut disks = Vec::new();
    for volume in volumes {
        if volume.created_by_job && volume.class == StorageClass::Local {
            disks.push(NewLocalDisk {
                size_bytes: volume.size_bytes,
                pool: &mut volume.pool,
            });
        }
    }
    if let Some(config) = vm_with_local_root {
        disks.push(NewLocalDisk {
            size_bytes: config.disk_bytes,
            pool: &mut config.pool,
        });
    }
    disks
}

/// Only a root disk on shared storage has its class in the VM's configuration.
fn has_local_root_disk(config: &VmConfig) -> bool {
    config.volume_class.is_none()
}

/// Returns the names for a restored volume whose own name is taken: `VM-NAME`, `VM-NAME-2` and so on.
fn alternative_names(vm: &Name, name: &Name) -> impl Iterator<Item = String> + use<> {
    let prefixed = format!("{vm}-{name}");
    // The prefix is cut so that the number fits into a name's 63 characters.
    let shortened = format!("{prefixed:.60}");
    let numbered = (2..MAX_NAME_ATTEMPTS).map(move |number| format!("{shortened}-{number}"));
    [prefixed].into_iter().chain(numbered)
}

/// Plans to overwrite an `attached` volume with the backup's `file`.
fn plan_overwrite(attached: &VmVolume, file: String) -> RestoredVolume {
    RestoredVolume {
        file,
        id: attached.id,
        name: attached.name.clone(),
        class: attached.class,
        size_bytes: attached.size_bytes,
        created_by_job: false,
        pool: None,
        delete_with_vm: false,
    }
}

impl RestoreRequest<'_> {
    /// Plans where each data volume is restored: into the matching volume among those `attached` to the VM,
    /// or else into a new volume. `requested_class` overrides the storage class of the new volumes.
    pub(super) async fn plan_volumes(
        &self,
        vm: &Name,
        attached: &[VmVolume],
        requested_class: Option<StorageClass>,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<RestoredVolume>, ApiError> {
        let mut unmatched: Vec<&VmVolume> = attached
            .iter()
            .filter(|volume| !volume.boot && !volume.detaching)
            .collect();
        let mut planned: Vec<RestoredVolume> = Vec::new();
        for saved in self.metadata.volumes.iter().filter(|volume| !volume.boot) {
            let file = format!("{VOLUME_PREFIX}{}", saved.name);

            // A volume that was being detached may not have been exported.
            let Some(size_bytes) = self.backup.file(&file).map(|file| file.size_bytes) else {
                warnings.push(format!("the backup does not hold volume `{}`", saved.name));
                continue;
            };
            let counterpart = self
                .metadata
                .find_counterpart(saved.name.as_str(), size_bytes, &unmatched)
                .or_else(|| self.find_earlier_copy(vm, &saved.name, size_bytes, &unmatched));
            let volume = if let Some(index) = counterpart {
                plan_overwrite(unmatched.remove(index), file)
            } else {
                // Create a new volume.
                let name = self.unused_volume_name(vm, &saved.name, &planned).await?;
                if name != saved.name {
                    warnings.push(format!(
                        "volume `{}` is restored as `{name}`, because its name is taken",
                        saved.name
                    ));
                }
                let class = restored_class(saved, requested_class)?;
                let size_bytes = size_bytes.next_multiple_of(DISK_SIZE_UNIT_BYTES);
                RestoredVolume {
                    file,
                    id: new_volume_id(),
                    name,
                    class,
                    size_bytes,
                    created_by_job: true,
                    pool: match class {
                        StorageClass::Local => saved.pool.clone(),
                        _ => None,
                    },
                    delete_with_vm: saved.delete_with_vm,
                }
            };
            planned.push(volume);
        }

        let new_volume_count = planned.iter().filter(|volume| volume.created_by_job).count();
        let attached_count = attached.iter().filter(|volume| !volume.boot).count();
        check_volume_count(
            self.scope,
            &self.config.hypervisor,
            attached_count + new_volume_count,
        )
        .await?;
        warnings.extend(unmatched.iter().map(|volume| {
            format!(
                "volume `{}` is not in the backup, and stays attached as it is",
                volume.name
            )
        }));
        Ok(planned)
    }

    /// Returns the index of the one among `volumes` that an earlier restore has made from the saved volume
    /// `name`. A copy beside its original has another serial number, and one of the alternative names.
    fn find_earlier_copy(
        &self,
        vm: &Name,
        name: &Name,
        size_bytes: u64,
        volumes: &[&VmVolume],
    ) -> Option<usize> {
        let is_in_backup = |volume: &VmVolume| {
            self.metadata.volumes.iter().any(|saved| {
                let serial = self.metadata.serial_of(saved.name.as_str());
                saved.name == volume.name || serial == Some(&volume.guest_serial())
            })
        };
        alternative_names(vm, name).find_map(|candidate| {
            volumes.iter().position(|volume| {
                volume.name.as_str() == candidate && volume.size_bytes >= size_bytes && !is_in_backup(volume)
            })
        })
    }

    /// Mounts each restored volume of a container where its original was mounted.
    pub(super) fn mount_restored_volumes(&self, vm: &mut VmRecord, volumes: &[RestoredVolume]) {
        for mount in self
            .config
            .container
            .iter()
            .flat_map(|container| &container.mounts)
        {
            let file = mount.volume.as_ref().map(|name| format!("{VOLUME_PREFIX}{name}"));
            if let Some(volume) = volumes.iter().find(|volume| file.as_ref() == Some(&volume.file)) {
                vm.mount_at(&mount.path, volume.id);
            }
        }
    }

    /// Chooses storage pools for the new local disks: the `requested_pool`, or else their original pools if
    /// one node has room in all of them, or else the default pool. The choice is written to the `pool`
    /// fields of `volumes` and `new_vm_config`.
    ///
    /// For an existing VM, pass its node as `fixed_node`. For a new VM, pass `new_vm_config`, because its
    /// root disk needs a pool too.
    pub(super) async fn choose_pools(
        &self,
        requested_pool: Option<&str>,
        fixed_node: Option<&Name>,
        new_vm_config: Option<&mut VmConfig>,
        volumes: &mut [RestoredVolume],
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let user_chose_pool = requested_pool.is_some();
        let mut vm_with_local_root = new_vm_config.filter(|config| has_local_root_disk(config));
        if let Some(config) = &mut vm_with_local_root
            && !user_chose_pool
            && config.pool.is_some()
        {
            self.clear_root_pool_if_name_is_taken(config, warnings).await?;
        }

        // Each disk starts with its original pool, which the user's choice replaces.
        let mut disks = new_local_disks(volumes, vm_with_local_root);
        if user_chose_pool {
            let pool = pools::parse(requested_pool, StorageClass::Local)?;
            for disk in &mut disks {
                disk.pool.clone_from(&pool);
            }
        }

        // Only the disks in named pools are checked for room here.
        disks.retain(|disk| disk.pool.is_some());
        if disks.is_empty() || self.any_node_has_room(&disks, fixed_node).await? {
            return Ok(());
        }

        // Fall back to the default pool, unless the user chose the pool.
        let pool_names = BTreeSet::from_iter(disks.iter().filter_map(|disk| disk.pool.as_deref()));
        let message = format!(
            "no usable node has room in a storage pool `{}`",
            Vec::from_iter(pool_names).join("` and `")
        );
        if user_chose_pool {
            return Err(precondition(message).hint("`hearth node pools` lists the pools"));
        }
        warnings.push(format!(
            "{message}, so the disks are restored to the default pool"
        ));
        for disk in disks {
            *disk.pool = None;
        }
        Ok(())
    }

    /// Whether all `disks` fit on one node. If there is a `fixed_node`, no other node is considered.
    async fn any_node_has_room(
        &self,
        disks: &[NewLocalDisk<'_>],
        fixed_node: Option<&Name>,
    ) -> Result<bool, ApiError> {
        let nodes = self.scope.store.nodes().await?;
        let policy = self.app.config().policy();
        let has_room = nodes.iter().any(|node| {
            let is_usable = match fixed_node {
                Some(name) => node.name == *name,
                None => node.alive && node.info.value.schedulable,
            };
            // Try the claims on a copy of the node's allocations. Nothing is reserved yet.
            let mut trial_alloc = node.alloc.value.alloc.clone();
            is_usable
                && disks.iter().all(|disk| {
                    let pool = disk.pool.as_deref();
                    node.claim_disk(&policy, &mut trial_alloc, pool, new_volume_id(), disk.size_bytes)
                })
        });
        Ok(has_room)
    }

    /// Moves the root disk to the default pool if a volume already has the VM's name. In a named pool, the
    /// root disk would be a volume with that name.
    async fn clear_root_pool_if_name_is_taken(
        &self,
        config: &mut VmConfig,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let name = parse_name(&config.name)?;
        let store = self.scope.store;
        if store
            .volume_by_name(self.scope.project.id, &name)
            .await?
            .is_some()
        {
            config.pool = None;
            warnings.push(format!(
                "the root disk is restored to the default pool, because the volume `{}` exists",
                config.name
            ));
        }
        Ok(())
    }

    /// Returns the first free name among `NAME`, `VM-NAME`, `VM-NAME-2` and so on.
    async fn unused_volume_name(
        &self,
        vm: &Name,
        original_name: &Name,
        planned: &[RestoredVolume],
    ) -> Result<Name, ApiError> {
        let mut reserved: BTreeSet<&Name> = planned.iter().map(|volume| &volume.name).collect();
        // A boot volume is restored under the name of its VM.
        if self.metadata.volumes.iter().any(|volume| volume.boot) {
            reserved.insert(vm);
        }

        let mut candidates = Vec::new();
        // A boot test restores a backup into a temporary VM. It must not use the original name, which a real
        // restore may need while the test runs.
        if !super::boot_test::is_test_name(vm) {
            candidates.push(original_name.to_string());
        }
        candidates.extend(alternative_names(vm, original_name));

        for name in candidates {
            if let Ok(name) = parse_name(&name)
                && !reserved.contains(&name)
                && self
                    .scope
                    .store
                    .volume_by_name(self.scope.project.id, &name)
                    .await?
                    .is_none()
            {
                return Ok(name);
            }
        }
        Err(
            precondition(format!("no free name was found for volume `{original_name}`"))
                .hint("restore under another name"),
        )
    }

    /// Checks that the caller's permissions and the project's quota allow the job's new volumes.
    pub(super) async fn check_new_volumes(&self, volumes: &[RestoredVolume]) -> Result<(), ApiError> {
        let mut count = 0;
        let mut bytes = 0;
        for volume in volumes.iter().filter(|volume| volume.created_by_job) {
            count += 1;
            bytes += volume.size_bytes;
        }
        if count > 0 {
            self.require_permission("vmc.volume.create")?;
            self.require_permission("vmc.volume.attach")?;
            quota_after_adding(self.scope, count, bytes).await?;
        }
        Ok(())
    }
}

/// Returns the disk options that `vm` has after the restore. Each `restored` volume gets those of its original.
pub(super) fn restored_disk_options(
    vm: &VmRecord,
    metadata: &Metadata,
    config: &VmConfig,
    restored: &[RestoredVolume],
) -> Vec<DiskOptions> {
    let saved_options = |position: usize| config.disks.get(position).copied().unwrap_or_default();
    let saved_position = |volume: &VmVolume| {
        let file = &restored.iter().find(|restored| restored.id == volume.id)?.file;
        let mut saved_volumes = metadata.volumes.iter().filter(|saved| !saved.boot);
        let index = saved_volumes.position(|saved| *file == format!("{VOLUME_PREFIX}{}", saved.name))?;
        Some(index + 1)
    };
    let of_volumes = vm
        .further_disks()
        .map(|(position, volume)| match saved_position(volume) {
            Some(saved) => saved_options(saved),
            None => vm.options_of_disk(position),
        });
    stored_options([saved_options(0)].into_iter().chain(of_volumes))
}

/// Creates a new volume attached to the job's VM, unless an earlier attempt has already done so.
pub(super) async fn create(
    job: &Job,
    planned: &RestoredVolume,
    serial: Option<String>,
) -> Result<(), ApiError> {
    // The node's reports change the same records. Retry conflicts here, so that they do not use up the job's
    // attempts.
    plasmavmc_store::retry("creating a restored volume", || {
        try_create(job, planned, serial.clone())
    })
    .await
}

/// Makes one attempt of [`create`]. Returns `None` if its transaction lost a race.
async fn try_create(
    job: &Job,
    planned: &RestoredVolume,
    serial: Option<String>,
) -> Result<Option<()>, ApiError> {
    let scope = job.scope();
    let view = job.vm().await?;
    let vm = &view.record.value;
    let name = &planned.name;
    let is_attached = vm
        .volumes
        .iter()
        .any(|volume| volume.id == planned.id && !volume.detaching);
    if is_attached {
        return Ok(Some(()));
    }

    // Fail if another request has changed the volumes since the restore was planned.
    let conflict_error = || {
        precondition(format!(
            "volume `{name}` was detached or created by another request"
        ))
        .hint("restore again")
    };
    if !planned.created_by_job {
        // The plan was to overwrite an attached volume, but that volume is no longer attached.
        return Err(conflict_error());
    }
    let is_name_taken = scope.store.volume_by_name(vm.project_id, name).await?.is_some();
    if is_name_taken {
        return Err(conflict_error());
    }

    let node = vm.placement.node.as_str();
    let volume = Volume {
        serial,
        pool: planned.pool.clone(),
        ..Volume::new(planned.class, node, planned.size_bytes)
    }
    .attach(vm.id, node);
    let record = VolumeRecord {
        version: VERSION,
        id: planned.id,
        project_id: vm.project_id,
        project: vm.project.clone(),
        name: name.clone(),
        volume: volume.map_err(|reason| volume_error(&reason))?,
        image: None,
        source: None,
        created_at_ms: now_ms(),
        operation: None,
        labels: Labels::default(),
    };

    // Ignore the hold that locks the VM during the restore, because it belongs to this job.
    let vm_without_hold = VmRecord {
        hold: None,
        ..vm.clone()
    };
    check_attachable(&scope, &vm_without_hold, &record).await?;

    // One transaction creates the volume, attaches it, charges the quota, and claims local disk space.
    let (stored_quota, new_usage) = quota_after_adding(&scope, 1, planned.size_bytes).await?;
    let node_claim = if planned.class == StorageClass::Local {
        Some(claim_on_named_node(&job.app, &scope, node, &record).await?)
    } else {
        None
    };
    let updated_vm = next_vm_generation(vm, |vm| {
        vm.volumes.push(VmVolume {
            // This flag marks every disk that is deleted with its VM, including data disks.
            is_root_disk: planned.delete_with_vm,
            ..record.new_attachment(vm.generation)
        })
    });
    let alloc_change = node_claim.as_ref().map(|(node, alloc_after)| {
        let alloc_before = &node.alloc;
        (&node.name, alloc_before, alloc_after)
    });
    let change = VolumeChange {
        before: None,
        after: Some(&record),
        vm: Some((&view.record, &updated_vm)),
        quota: Some((&stored_quota, new_usage)),
        alloc: alloc_change,
        write_set: WriteSet {
            guards: job.guards().await?,
            writes: Vec::new(),
        },
    };
    let committed = scope.store.change_volume(change).await?;
    Ok(if committed { Some(()) } else { None })
}

/// Takes the next step towards deleting a volume that the job created. Returns whether nothing is left to do.
pub(super) async fn remove(job: &Job, planned: &RestoredVolume) -> Result<bool, ApiError> {
    let scope = job.scope();
    let Some(before) = scope.store.volume(scope.project.id, planned.id).await? else {
        return Ok(true);
    };
    let mut after = before.value.clone();
    // The VM's record before and after the change, if the volume must be detached.
    let mut vm_update = None;
    match after.volume.vm() {
        // A user has attached the volume to another VM, so it must not be deleted.
        Some(holder) if Some(holder) != job.record.vm => return Ok(true),
        // Detach the volume first. A later call deletes it.
        Some(holder) => {
            let view = scope.store.vm(scope.project.id, holder).await?;
            let Some(view) = view.filter(|view| view.record.value.desired != Desired::Deleted) else {
                // The VM is being deleted, so wait until it no longer holds the volume.
                return Ok(false);
            };
            after.volume = after.volume.detach().map_err(|reason| volume_error(&reason))?;
            let updated_vm = next_vm_generation(&view.record.value, |vm| {
                let detaching = true;
                let detaching_volume = after.to_vm_volume(vm.generation, detaching);
                for volume in &mut vm.volumes {
                    if volume.id == detaching_volume.id {
                        *volume = detaching_volume.clone();
                    }
                }
            });
            vm_update = Some((view.record, updated_vm));
        }
        // The volume is detached. It is kept if it has deletion protection.
        None if after.volume.protected => return Ok(true),
        // Its deletion was already requested. Wait until the record is gone.
        None if after.volume.deleting => return Ok(false),
        // Request the deletion. A detached volume needs a node, its reconciler, to carry that out.
        None => {
            let reconciler = choose_reconciler_node(&scope, &after).await?;
            let deleting = after.volume.delete().map_err(|reason| volume_error(&reason))?;
            after.volume = deleting.assign_reconciler(&reconciler);
        }
    }
    if after != before.value {
        let change = VolumeChange {
            before: Some(&before),
            after: Some(&after),
            vm: vm_update.as_ref().map(|(before, after)| (before, after)),
            quota: None,
            alloc: None,
            write_set: WriteSet {
                guards: vec![job.leader.clone()],
                writes: Vec::new(),
            },
        };
        scope.store.change_volume(change).await?;
    }
    Ok(false)
}
