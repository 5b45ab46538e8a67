//! Plans a restore into a new VM.
//!
//! The VM's network and security groups decide who can reach it. If one of them no longer exists, the restore
//! fails unless the caller chooses a replacement. Anything else that cannot be restored causes only a
//! warning.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Labels, Name};
use plasmavmc_client::backups::{BackupJob, BackupRestore};
use plasmavmc_client::nics::NicCreate;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::MIN_VOLUME_BYTES;
use plasmavmc_core::nic::MacAddress;
use plasmavmc_core::{DEFAULT_GROUP, StorageClass};
use plasmavmc_store::jobs::backup::{Purpose, RestoredVolume};
use plasmavmc_store::node::volume_feature;
use plasmavmc_store::records::VmRecord;
use plasmavmc_vms::app::idempotency::{IdempotencyKey, IdempotentRequest};
use plasmavmc_vms::error::{contended, invalid, precondition};
use plasmavmc_vms::network::{copy, lookup};
use plasmavmc_vms::vm::create::{self, CreationExtension};

use super::{DISK_SIZE_UNIT_BYTES, LostAddress, RestorePlan, RestoreRequest, volumes};

impl RestoreRequest<'_> {
    /// Plans the restore, creates the empty VM `name`, and queues the job that imports its disks.
    pub(super) async fn new_vm(&self, name: &Name, options: &BackupRestore) -> Result<BackupJob, ApiError> {
        let mut warnings = Vec::new();
        let class = volumes::requested_class(options)?;
        let mut config = self.empty_vm_config(name, class)?;
        if let Some(volume) = &self.config.boot_volume {
            warnings.push(format!("the boot volume `{volume}` is restored as the VM's root disk, and will be deleted with the VM"));
        }
        for device in &self.config.settings.devices {
            warnings.push(format!(
                "the device `{device}` is not restored; add it with `hearth vm update --device`"
            ));
        }
        if options.any_node {
            clear_node_constraints(&mut config);
        }

        // Networking and placement.
        self.choose_network(&mut config, options).await?;
        self.choose_security_groups(&mut config, options, &mut warnings)
            .await?;
        clear_unrequestable_addresses(&mut config.nics, options);
        let requested_nics = config.nics.clone();
        copy::adapt_restored(self.app, self.scope, &mut config, &mut warnings).await?;
        let reported_losses = dropped_addresses(&requested_nics, &config.nics);
        self.keep_existing_placement_groups(&mut config, &mut warnings)
            .await?;

        // Storage.
        let attached_volumes = &[];
        let fixed_node = None;
        let mut volumes = self
            .plan_volumes(name, attached_volumes, class, &mut warnings)
            .await?;
        self.choose_pools(
            options.pool.as_deref(),
            fixed_node,
            Some(&mut config),
            &mut volumes,
            &mut warnings,
        )
        .await?;
        turn_off_ha_for_local_disks(&mut config, &volumes, &mut warnings);

        let overwritten_vm = None;
        let identity = self
            .choose_identity(overwritten_vm, options, &volumes, &mut warnings)
            .await?;
        let plan = RestorePlan {
            identity,
            purpose: Purpose::NewVm,
            start: options.start.unwrap_or(false),
            skip_damaged: options.skip_damaged,
            volumes,
            warnings,
            reported_losses,
        };
        let required_feature = None;
        self.create(&config, &plan, required_feature).await
    }

    /// Returns the configuration of the backup's VM, stopped and with an empty root disk instead of its
    /// image. `class` overrides the storage class of a boot volume.
    pub(super) fn empty_vm_config(
        &self,
        name: &Name,
        class: Option<StorageClass>,
    ) -> Result<VmConfig, ApiError> {
        let mut config = self.config.clone();

        // By default the root disk is local, in the default pool. If the VM booted from a local volume, the
        // root disk goes to that volume's pool. If it booted from a shared one, it gets that volume's class.
        config.volume_class = None;
        config.pool = None;
        if let Some(boot_volume) = self.metadata.volumes.iter().find(|volume| volume.boot) {
            let root_class = volumes::restored_class(boot_volume, class)?;
            if root_class == StorageClass::Local {
                config.pool.clone_from(&boot_volume.pool);
            } else {
                config.volume_class = Some(root_class.as_str().to_owned());
            }
        }
        config.disk_bytes = self
            .root_bytes
            .next_multiple_of(DISK_SIZE_UNIT_BYTES)
            .max(MIN_VOLUME_BYTES);
        config.exact_disk_sizes = true;
        // The job applies these once the VM has its volumes.
        config.disks.clear();
        config.name = name.to_string();
        config.image = String::new();
        config.boot_volume = None;
        // The mounts name the original volumes. `mount_restored_volumes` gives them the new ones.
        for mount in config
            .container
            .iter_mut()
            .flat_map(|container| &mut container.mounts)
        {
            mount.volume = None;
        }
        config.start = false;

        // Pin the machine type, so that the guest sees the same hardware regardless of the node's QEMU
        // version.
        if config.settings.machine_type.is_none() {
            config
                .settings
                .machine_type
                .clone_from(&self.metadata.machine_type);
        }
        config.description.clone_from(&self.metadata.vm_description);

        // The original VM may still be using these devices.
        config.settings.devices.clear();

        // The job turns protection on at the end, so that the VM of a failed restore can be deleted.
        config.settings.deletion_protection = false;
        Ok(config)
    }

    /// Applies the caller's choice of network, if any, and checks that the VM's network exists.
    async fn choose_network(&self, config: &mut VmConfig, options: &BackupRestore) -> Result<(), ApiError> {
        if options.network.is_some() && options.shared_network {
            return Err(invalid("give either a private network or the shared one"));
        }
        if options.shared_network {
            // A VM without a private network is in the shared one.
            config.network = None;
        } else if let Some(network) = &options.network {
            config.network = Some(network.clone());
        }
        match lookup::network(self.scope, config.network.as_deref()).await {
            Err(error) if error.kind == ErrorKind::NotFound && options.network.is_none() => {
                Err(precondition(format!("the VM was in a private network that is missing: {}", error.message))
                    .hint("create it with `hearth network create`, or choose another with --network or --shared-network"))
            }
            result => result.map(drop),
        }
    }

    /// Applies the caller's choice of security groups, or else checks that the saved groups still exist.
    async fn choose_security_groups(
        &self,
        config: &mut VmConfig,
        options: &BackupRestore,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        if let Some(groups) = &options.security_groups {
            config.security_groups.clone_from(groups);
            // An empty list stands for the default group.
            if groups == &[DEFAULT_GROUP] {
                config.security_groups.clear();
            }
            return Ok(());
        }

        // A VM that named no group was in the default group. The backup has saved that group's rules too, so
        // the keys of `security_rules` complete the list.
        let names = lookup::group_names(&config.security_groups)?;
        let required_groups: BTreeSet<_> = names.iter().chain(self.metadata.security_rules.keys()).collect();
        for name in required_groups {
            let Some(group) = self
                .scope
                .store
                .security_group(self.scope.project.id, name)
                .await?
            else {
                let message = format!(
                    "the VM was in security group `{name}`, which project `{}` does not have",
                    self.scope.project.name
                );
                return Err(precondition(message).hint(
                    "create it with `hearth security-group create`, or choose others with --security-group",
                ));
            };
            let saved_rules = self.metadata.security_rules.get(name);
            let has_gained_rules = saved_rules.is_some_and(|rules| !group.value.rules.is_subset(rules));
            if has_gained_rules {
                warnings.push(format!(
                    "security group `{name}` has rules that it did not have at the time of the backup; see `hearth security-group show {name}`"
                ));
            }
        }
        Ok(())
    }

    async fn keep_existing_placement_groups(
        &self,
        config: &mut VmConfig,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let names: BTreeSet<Name> = config
            .groups
            .iter()
            .filter_map(|name| name.parse().ok())
            .collect();
        let placement_inputs = self
            .scope
            .store
            .placement_inputs(self.scope.project.id, &names)
            .await?;
        let missing_groups = placement_inputs
            .groups
            .iter()
            .filter(|(_, group)| group.is_none());
        for (name, _) in missing_groups {
            config.groups.retain(|group| group != name.as_str());
            warnings.push(format!(
                "placement group `{name}` does not exist, so the VM is placed without it"
            ));
        }
        Ok(())
    }

    /// Creates the VM, with a hold that keeps it from starting, and queues its job in the same transaction.
    /// The VM is placed on a node that can take its volumes and has `required_feature`.
    pub(super) async fn create(
        &self,
        config: &VmConfig,
        plan: &RestorePlan,
        required_feature: Option<&str>,
    ) -> Result<BackupJob, ApiError> {
        self.require_permission("vmc.vm.create")?;
        self.check_new_volumes(&plan.volumes).await?;
        let features: BTreeSet<String> = plan
            .volumes
            .iter()
            .map(|volume| volume_feature(volume.class))
            .chain(required_feature.map(str::to_owned))
            .collect();
        let local_volumes = plan
            .volumes
            .iter()
            .filter(|volume| volume.class == StorageClass::Local);

        // The job can be built only once the VM's record exists. So `create::place` calls `queue_job` with
        // the new record, and commits the returned writes with it. The closure can return only those writes,
        // so it leaves the response for the client in `response_slot`.
        let response_slot = Mutex::new(None);
        let queue_job = |vm: &mut VmRecord| {
            let (response, hold, change) = self.queue(plan, vm)?;
            if let Some(identity) = &plan.identity {
                vm.inherit(identity);
            }
            self.mount_restored_volumes(vm, &plan.volumes);
            vm.hold = Some(hold);
            *response_slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(response);
            Ok(change)
        };
        let extension = CreationExtension {
            features,
            // The node must also have room for the local volumes that the job will create.
            spare_disks: local_volumes
                .map(|volume| (volume.pool.as_deref(), volume.size_bytes))
                .collect(),
            identity: plan.identity.as_ref(),
            hook: Some(&queue_job),
        };

        // The inner request has no idempotency key: `queue_job` writes the restore's own idempotency record.
        let unkeyed_request = IdempotentRequest::new(
            self.scope.store,
            None,
            &IdempotencyKey::default(),
            "create_vm",
            &(),
        )?;
        let placed = create::place(
            self.app,
            self.ctx,
            self.scope,
            config,
            &unkeyed_request,
            &extension,
        )
        .await;
        if let Err(error) = placed {
            // A concurrent retry of this request may have created the VM first. Its response then applies.
            let concurrent_response = self.idempotent.stored_response().await?;
            return concurrent_response.ok_or(error);
        }
        let response = response_slot.into_inner().unwrap_or_else(PoisonError::into_inner);
        response.ok_or_else(contended)
    }
}

/// Clears the saved addresses that the new VM must not request. With a new identity, that is all of them.
fn clear_unrequestable_addresses(nics: &mut [NicCreate], options: &BackupRestore) {
    for nic in nics {
        // MAC addresses that the cluster generates are in a reserved range, and cannot be requested. They are
        // restored as part of the guest's identity instead.
        let has_generated_mac = nic
            .mac
            .as_ref()
            .is_some_and(|mac| mac.parse().is_ok_and(MacAddress::is_reserved));
        if options.new_identity {
            nic.mac = None;
            nic.address = None;
        } else if has_generated_mac {
            nic.mac = None;
        }
    }
}

fn turn_off_ha_for_local_disks(
    config: &mut VmConfig,
    volumes: &[RestoredVolume],
    warnings: &mut Vec<String>,
) {
    // `volume_class` is set only for a root disk on shared storage.
    let has_local_root = config.volume_class.is_none();
    let has_local_volume = volumes.iter().any(|volume| volume.class == StorageClass::Local);
    if config.ha && (has_local_root || has_local_volume) {
        config.ha = false;
        warnings.push(
            "high availability is turned off, because another node could not recreate the VM's local disks"
                .to_owned(),
        );
    }
}

/// Returns the IP and MAC addresses that [`copy::adapt_restored`] has removed from the NICs that it kept.
/// That function has already warned about them.
fn dropped_addresses(requested: &[NicCreate], adapted: &[NicCreate]) -> Vec<LostAddress> {
    let mut dropped = Vec::new();
    for after in adapted {
        let Some(before) = requested.iter().find(|nic| nic.index == after.index) else {
            continue;
        };

        // NIC 0 is the primary NIC. `adapt_restored` treats a NIC without an index as NIC 1.
        let index = after.index.unwrap_or(1);
        if after.address != before.address {
            dropped.push(LostAddress::Ip(index));
        }
        if after.mac != before.mac {
            dropped.push(LostAddress::Mac(index));
        }
    }
    dropped
}

fn clear_node_constraints(config: &mut VmConfig) {
    config.node_selector = Labels::default();
    config.features.clear();
    config.settings.cpu_model = None;
    config.settings.machine_type = None;
    config.settings.huge_pages = None;
    config.settings.pinned_cpus = false;
    config.network_mode = None;
    config.one_numa_cell = false;
}
