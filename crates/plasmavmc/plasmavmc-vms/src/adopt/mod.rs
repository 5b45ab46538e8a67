//! Adopts orphans: turns each into an ordinary VM or volume record in one transaction.
//!
//! An orphan is a VM or volume that exists on a node but has no record, because the database (Chainfire) was
//! restored from an older backup.
//!
//! An orphan keeps its ID, its epoch (a counter that rises whenever another node may use it) and its claims
//! (the records that reserve its address and capacity). Its node therefore sees an ordinary update, and does
//! not restart a running guest.
//!
//! To delete an orphan, it is adopted into a placeholder project and marked for deletion. It then follows the
//! normal deletion path, even if its node is down.
//!
//! Addresses are claimed under the cluster-wide *number* of their network. An orphan has a *conflict* if its
//! address or network number now has another owner.

pub(crate) mod from_trash;
pub(crate) mod overwrite;
pub(crate) mod trash_item;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use chainfire_client::Op;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Labels, Name, ProjectId};
use plasmavmc_core::{Desired, Holder, Network, NetworkMode, OverQuota, Volume};
use plasmavmc_hub::config::PlasmaConfig;
use plasmavmc_hub::images::ImageFiles;
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::db::write_set::{create_record_writes, delete_record_writes};
use plasmavmc_store::keys::{self, NO_PROJECT};
use plasmavmc_store::network::bridge::BRIDGES;
use plasmavmc_store::network::security::{address_claim, claim_address as address_claim_writes};
use plasmavmc_store::quota::{PlacementInputs, quota_op};
use plasmavmc_store::records::{
    ClaimRecord, ImageRecord, ImageReference, NetworkNumberRecord, NetworkRecord, Port, QuotaRecord,
    SecurityGroupRecord, VmNetwork, VmRecord, VmVolume, VolumeRecord, assignment_of,
};
use plasmavmc_store::recovery::orphan::{
    OrphanVm, OrphanVolume, vm_key as orphan_vm_key, volume_key as orphan_volume_key,
};
use plasmavmc_store::recovery::spec::default_name;
use plasmavmc_store::time::{created_at_ms, now_ms};
use plasmavmc_store::volume::VolumeWrite;
use plasmavmc_store::{ABSENT_REVISION, Store, Stored, WriteSet, encode, revision_of, unchanged};

/// Builds the transaction for an adoption.
pub struct AdoptionPlan<'a> {
    pub store: &'a Store,
    pub project_id: ProjectId,
    pub project: Name,
    /// The project's quota and limits as they were read.
    placement_inputs: PlacementInputs,
    /// The project's quota, including everything adopted so far.
    pub quota: QuotaRecord,
    /// The guards and writes collected so far.
    pub change: WriteSet,
    /// Messages for the user about what had to change.
    pub notes: Vec<String>,
}

pub(crate) fn quota_exceeded_error(excess: &OverQuota) -> ApiError {
    ApiError::new(ErrorKind::ResourceExhausted, excess.to_string())
        .hint("delete unused resources, or raise the quota with `hearth quota set`")
}

pub fn precondition_error(message: String, hint: &str) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message).hint(hint.to_owned())
}

impl<'a> AdoptionPlan<'a> {
    pub async fn new(store: &'a Store, project_id: ProjectId, project: Name) -> Result<Self, ApiError> {
        let no_groups = BTreeSet::new();
        let inputs = store.placement_inputs(project_id, &no_groups).await?;
        Ok(Self {
            store,
            project_id,
            project,
            quota: inputs.quota.value.clone(),
            placement_inputs: inputs,
            change: WriteSet::default(),
            notes: Vec::new(),
        })
    }

    /// Creates a plan for deleting orphans.
    pub(crate) async fn for_deletion(store: &'a Store) -> Result<Self, ApiError> {
        Self::new(store, NO_PROJECT, default_name("orphans", NO_PROJECT.as_uuid())).await
    }

    /// Returns the transaction's guards and writes, and the notes to show to the user.
    pub fn finish(mut self) -> Result<(WriteSet, Vec<String>), ApiError> {
        let guard = unchanged(
            &keys::quota(self.project_id),
            self.placement_inputs.quota.revision,
        );
        self.change.guards.push(guard);
        self.change.writes.push(quota_op(self.project_id, &self.quota)?);
        Ok((self.change, self.notes))
    }

    pub fn add(&mut self, write_set: WriteSet) {
        self.change = std::mem::take(&mut self.change).and(write_set);
    }

    pub(crate) fn name_taken(&self, kind: &str, name: &Name) -> ApiError {
        let message = format!("project `{}` already has a {kind} named `{name}`", self.project);
        ApiError::new(ErrorKind::AlreadyExists, message).hint("give it another name with `--name`")
    }

    /// Adopts a detached volume and returns its name.
    pub(crate) async fn adopt_volume(
        &mut self,
        orphan: &Stored<OrphanVolume>,
        name: Option<Name>,
    ) -> Result<Name, ApiError> {
        let mut record = self.volume_record(&orphan.value);
        record.name = name.unwrap_or(record.name);
        self.replace_orphan_volume(orphan, &record).await?;
        Ok(record.name)
    }

    pub async fn delete_volume(&mut self, orphan: &Stored<OrphanVolume>) -> Result<(), ApiError> {
        let mut record = self.volume_record(&orphan.value);
        record.volume.deleting = true;
        record.volume = record.volume.assign_reconciler(orphan.value.node.as_str());
        self.replace_orphan_volume(orphan, &record).await
    }

    fn volume_record(&self, orphan: &OrphanVolume) -> VolumeRecord {
        let volume = Volume {
            epoch: orphan.epoch,
            holder: Holder::Nobody,
            provisioned: true,
            observed_bytes: orphan.size_bytes,
            pool: orphan.pool.clone(),
            ..Volume::new(orphan.class, orphan.node.as_str(), orphan.size_bytes)
        };
        VolumeRecord {
            version: VERSION,
            id: orphan.id,
            project_id: self.project_id,
            project: self.project.clone(),
            name: default_name("volume", orphan.id.as_uuid()),
            volume,
            image: None,
            source: None,
            created_at_ms: created_at_ms(orphan.id.as_uuid()),
            operation: None,
            labels: Labels::default(),
        }
    }

    /// Replaces the orphan's record with an ordinary one.
    async fn replace_orphan_volume(
        &mut self,
        orphan: &Stored<OrphanVolume>,
        record: &VolumeRecord,
    ) -> Result<(), ApiError> {
        self.add(delete_record_writes(
            &orphan_volume_key(record.id),
            orphan.revision,
        ));
        self.add_volume(record).await
    }

    /// Adds a new volume record, and claims its name and quota.
    pub(crate) async fn add_volume(&mut self, record: &VolumeRecord) -> Result<(), ApiError> {
        let namesake = self.store.volume_by_name(self.project_id, &record.name).await?;
        if namesake.is_some() {
            return Err(self.name_taken("volume", &record.name));
        }
        let added_volumes = 1;
        let used = self.placement_inputs.limits.admit_volume(
            self.quota.used,
            added_volumes,
            record.volume.size_bytes,
        );
        self.quota.used = used.map_err(|excess| quota_exceeded_error(&excess))?;
        let volume_write = VolumeWrite {
            before: None,
            after: record,
        };
        self.add(volume_write.write_set()?);
        Ok(())
    }

    /// Adopts a VM with its volumes and returns its name.
    pub(crate) async fn adopt_vm(
        &mut self,
        orphan: &Stored<OrphanVm>,
        name: Option<Name>,
        config: &PlasmaConfig,
        files: &ImageFiles,
    ) -> Result<Name, ApiError> {
        let mut vm = self.vm_record(&orphan.value);
        vm.name = name.unwrap_or(vm.name);
        self.admit_vm(&vm).await?;
        // The node was told to stop this guest because of the conflict. Keep it stopped.
        if orphan.value.conflict {
            vm.forced = true;
            request_power_state(&mut vm, Desired::Stopped);
        }

        self.recover_image(&mut vm, files).await?;
        self.join_network(&mut vm, orphan.value.conflict).await?;
        self.join_security_groups(&vm).await?;
        self.claim_address(&mut vm, config).await?;
        let port_writes = self
            .store
            .adopt_ports(&orphan.value.vm, &mut vm, &mut self.notes)
            .await?;
        self.add(port_writes);
        let reported_volumes = std::mem::take(&mut vm.volumes);
        for reported in reported_volumes {
            match self.attach(&vm, &reported).await? {
                Some(attached) => vm.volumes.push(attached),
                None => vm.skip_volume(&reported),
            }
        }
        self.replace_orphan_vm(orphan, &vm).await?;
        Ok(vm.name)
    }

    /// Claims the VM's name and quota.
    pub(crate) async fn admit_vm(&mut self, vm: &VmRecord) -> Result<(), ApiError> {
        if self.store.vm_by_name(self.project_id, &vm.name).await?.is_some() {
            return Err(self.name_taken("VM", &vm.name));
        }
        let used = self.placement_inputs.limits.admit(self.quota.used, vm.resources);
        self.quota.used = used.map_err(|excess| quota_exceeded_error(&excess))?;
        // A name claim is the same kind of record as an address claim, without the network fields.
        let name_claim = ClaimRecord {
            security_groups: BTreeSet::new(),
            ipv6: None,
            ..address_claim(vm)
        };
        let name_key = keys::vm_name(self.project_id, &vm.name);
        self.add(create_record_writes(&name_key, &name_claim)?);
        Ok(())
    }

    /// Marks an orphaned VM for deletion. As with any deleted VM, its volumes are kept.
    pub async fn delete_vm(&mut self, orphan: &Stored<OrphanVm>) -> Result<(), ApiError> {
        let mut vm = self.vm_record(&orphan.value);
        request_power_state(&mut vm, Desired::Deleted);
        vm.ha = false;
        vm.volumes.clear();
        vm.security_groups.clear();
        if orphan.value.conflict {
            // Releasing this VM must not free the address that now belongs to another VM.
            vm.placement.address = Ipv4Addr::UNSPECIFIED;
        }
        self.quota.used = self.quota.used.with(vm.resources);
        self.replace_orphan_vm(orphan, &vm).await
    }

    fn vm_record(&self, orphan: &OrphanVm) -> VmRecord {
        VmRecord {
            project_id: self.project_id,
            project: self.project.clone(),
            generation: orphan.vm.generation + 1,
            ..orphan.vm.clone()
        }
    }

    /// Replaces the orphan's record with an ordinary one, keeping its claim on the node.
    async fn replace_orphan_vm(&mut self, orphan: &Stored<OrphanVm>, vm: &VmRecord) -> Result<(), ApiError> {
        let claim_writes = self
            .store
            .update_claims_writes(&vm.placement.node, |alloc| alloc.restore(vm.id, vm.resources))
            .await?;
        self.add(claim_writes);
        self.add(delete_record_writes(&orphan_vm_key(vm.id), orphan.revision));
        self.add_vm(vm)
    }

    /// Adds a new VM record, and the assignment that sends it to its node.
    pub(crate) fn add_vm(&mut self, vm: &VmRecord) -> Result<(), ApiError> {
        self.add(create_record_writes(&keys::vm(vm.project_id, vm.id), vm)?);
        let assign = encode(&keys::assign(&vm.placement.node, vm.id), &assignment_of(vm))?;
        self.change.writes.push(assign);
        Ok(())
    }

    /// If the VM's image is newer than the backup, registers it as a private image of the project, so that
    /// every server keeps a copy again.
    async fn recover_image(&mut self, vm: &mut VmRecord, files: &ImageFiles) -> Result<(), ApiError> {
        let Some(image) = vm.image.clone() else {
            return Ok(());
        };
        let images = self.store.images().await?;
        if let Some(registered) = images.iter().find(|registered| registered.value.id == image.id) {
            vm.image = Some(ImageReference::from(&registered.value));
            return Ok(());
        }
        let project = Some(self.project_id);
        let name_is_free = self.store.image_by_name(project, &image.name).await?.is_none();
        // A boot volume is a full copy of the image, so its VM does not need the image any more.
        if vm.boot_volume().is_some() {
            return Ok(());
        }
        // If the image cannot be registered, the VM still runs, because its node caches the file.
        let can_register = name_is_free && files.path(&image.sha256).exists();
        if !can_register {
            return Ok(());
        }

        let record = ImageRecord {
            version: VERSION,
            id: image.id,
            name: image.name.clone(),
            format: image.format,
            sha256: image.sha256.clone(),
            size_bytes: image.size_bytes,
            // An upper bound: the VM's disk is at least as large as its image.
            virtual_size_bytes: vm.resources.disk_bytes,
            created_at_ms: created_at_ms(image.id.as_uuid()),
            deleting: false,
            project,
            dotted_name: None,
            source: None,
            warnings: Vec::new(),
            kind: Default::default(),
            defaults: Default::default(),
            labels: Labels::default(),
        };
        self.add(WriteSet {
            guards: vec![unchanged(
                &keys::image_name(project, &record.name),
                ABSENT_REVISION,
            )],
            writes: record.writes()?.into(),
        });
        self.notes
            .push(format!("registered its image as `{}`", record.name));
        Ok(())
    }

    /// Puts the VM into the project's counterpart of its former network. A VM in the cluster's shared network
    /// has no `network`, and stays there.
    pub(crate) async fn join_network(
        &mut self,
        vm: &mut VmRecord,
        has_conflict: bool,
    ) -> Result<(), ApiError> {
        let Some(former) = vm.network.clone() else {
            return Ok(());
        };
        if former.options.bridge.is_some() {
            return self.join_bridge(vm, &former).await;
        }
        vm.network = Some(self.find_or_recreate_network(vm, &former, has_conflict).await?);

        let has_new_number = vm.network_number() != Some(former.number);
        if has_new_number {
            // Release the address under the old number. After a conflict, the VM has no such claim.
            if !has_conflict {
                let old_claim_key = keys::address(Some(former.number), vm.placement.address);
                self.change.writes.push(Op::delete(old_claim_key));
            }
            self.schedule_restart(vm, "it has joined another network");
        }
        Ok(())
    }

    /// Returns the project's private network with the subnet of `former`, and creates it if there is none.
    async fn find_or_recreate_network(
        &mut self,
        vm: &VmRecord,
        former: &VmNetwork,
        has_conflict: bool,
    ) -> Result<VmNetwork, ApiError> {
        let clash_error = |message: String| {
            precondition_error(message, "delete that network, or adopt it into another project")
        };
        let networks_key = keys::networks(self.project_id);
        let mut stored = self.store.networks(self.project_id).await?;
        self.change.guards.push(unchanged(&networks_key, stored.revision));
        let project_networks = &mut stored.value.networks;

        // A network that is marked for deletion may share its subnet with its replacement.
        let overlapping = project_networks
            .iter()
            .filter(|(_, network)| network.subnet.overlaps(former.subnet))
            .max_by_key(|(_, network)| (network.number == former.number, network.created_at_ms));
        if let Some((name, network)) = overlapping {
            if !network.subnet.includes(former.subnet) {
                return Err(clash_error(format!(
                    "its network {} overlaps network `{name}` of project `{}`",
                    former.subnet, self.project
                )));
            }
            return Ok(network.to_vm_network(name));
        }

        // Recreate the network, and claim its number.
        let number = self
            .choose_network_number(vm, former.number, has_conflict)
            .await?;
        let record = NetworkRecord {
            number,
            subnet: former.subnet,
            created_at_ms: now_ms(),
            options: former.options.clone(),
            labels: Labels::default(),
        };
        let namesake = project_networks.insert(former.name.clone(), record);
        if namesake.is_some() {
            return Err(clash_error(format!(
                "project `{}` has a different network named `{}`",
                self.project, former.name
            )));
        }
        let claim = NetworkNumberRecord {
            version: VERSION,
            project_id: self.project_id,
        };
        self.add(create_record_writes(&keys::network_number(number), &claim)?);
        self.change.writes.push(encode(&networks_key, &stored.value)?);
        self.notes.push(format!(
            "created the network `{}` ({})",
            former.name, former.subnet
        ));
        Ok(VmNetwork {
            number,
            ..former.clone()
        })
    }

    /// Returns the number for a recreated network. That is `former` if no other project can be using that
    /// number, and otherwise a free number.
    async fn choose_network_number(
        &self,
        vm: &VmRecord,
        former: u16,
        has_conflict: bool,
    ) -> Result<u16, ApiError> {
        let is_in_use = self.store.network_numbers().await?.contains(&former);
        if !is_in_use && !has_conflict && !self.shares_network_with_other_projects(vm).await? {
            return Ok(former);
        }
        // A number that looks free may be in use on a node that has not reported its VMs yet.
        self.store.check_all_reported().await?;
        let free_number = self.store.free_network_number().await?;
        free_number
            .ok_or_else(|| precondition_error("no network number is free".to_owned(), "delete a network"))
    }

    /// Finds the VM's bridged network, which only an administrator can create.
    async fn join_bridge(&mut self, vm: &mut VmRecord, reported: &VmNetwork) -> Result<(), ApiError> {
        let bridges = self.store.bridges().await?;
        self.change.guards.push(unchanged(BRIDGES, bridges.revision));
        let bridge = bridges.value.networks.get(&reported.name);
        let Some(bridge) = bridge.filter(|bridge| bridge.is_offered_to(self.project_id)) else {
            let message = format!(
                "its bridged network `{}` is not offered to project `{}`",
                reported.name, self.project
            );
            return Err(precondition_error(
                message,
                "offer it with `hearth bridge create` or `hearth bridge update`",
            ));
        };
        // If the network has a new number, release the VM's address claim under the old number.
        if bridge.number != reported.number {
            let key = keys::address(Some(reported.number), vm.placement.address);
            let holder = self.store.get::<ClaimRecord>(&key).await?;
            if holder.is_some_and(|holder| holder.value.vm == vm.id) {
                self.change.writes.push(Op::delete(key));
            }
            self.schedule_restart(vm, "its bridged network was created anew");
        }
        vm.network = Some(bridge.to_vm_network(&reported.name));
        Ok(())
    }

    /// Whether the VM's network contains other orphans that belong to a different project than the adopting
    /// one.
    async fn shares_network_with_other_projects(&self, vm: &VmRecord) -> Result<bool, ApiError> {
        let orphans = self.store.orphan_vms().await?;
        let Some(number) = vm.network_number() else {
            return Ok(false);
        };
        let mut others = orphans.iter().map(|orphan| &orphan.value.vm);
        Ok(others.any(|other| {
            other.id != vm.id && other.is_in_network(number) && other.project_id != vm.project_id
        }))
    }

    /// Schedules a restart of the VM, because NICs are configured only when the guest starts.
    fn schedule_restart(&mut self, vm: &mut VmRecord, reason: &str) {
        // The node restarts a guest whose `boot_generation` is raised to the VM's current generation.
        let is_already_scheduled = vm.boot_generation == vm.generation;
        if vm.desired == Desired::Running && !is_already_scheduled {
            self.notes.push(format!("it is restarted because {reason}"));
        }
        vm.boot_generation = vm.generation;
    }

    /// Recreates missing security groups without rules, so that the VM is never more exposed than it was.
    pub(crate) async fn join_security_groups(&mut self, vm: &VmRecord) -> Result<(), ApiError> {
        for name in &vm.security_groups {
            let key = keys::security_group(self.project_id, name);
            if let Some(group) = self.store.security_group(self.project_id, name).await? {
                self.change.guards.push(unchanged(&key, group.revision));
                continue;
            }
            let group = SecurityGroupRecord {
                version: VERSION,
                name: name.clone(),
                rules: BTreeSet::new(),
                created_at_ms: now_ms(),
                labels: Labels::default(),
            };
            self.add(create_record_writes(&key, &group)?);
            self.notes.push(format!(
                "created the security group `{name}` without rules; add them again"
            ));
        }
        Ok(())
    }

    /// Claims the VM's address, or a new one if another VM now holds it.
    pub(crate) async fn claim_address(
        &mut self,
        vm: &mut VmRecord,
        config: &PlasmaConfig,
    ) -> Result<(), ApiError> {
        let number = vm.network_number();
        let holder = self
            .store
            .get::<ClaimRecord>(&keys::address(number, vm.placement.address))
            .await?;
        let mut claim_revision = revision_of(holder.as_ref());
        if holder.is_some_and(|holder| holder.value.vm != vm.id) {
            // An address that looks free may be in use on a node that has not reported its VMs yet.
            self.store.check_all_reported().await?;
            let subnet = subnet_of(vm, config);
            let taken = self.store.taken_addresses(number).await?;
            let Some(new) = replacement_address(&vm.primary_port(), subnet, &taken) else {
                return Err(precondition_error(
                    format!("its address and all others in {subnet} are in use"),
                    "delete a VM in that network",
                ));
            };
            let old = vm.placement.address;
            self.notes.push(format!(
                "its address {old} is used by another VM; its new address is {new}"
            ));
            vm.placement.address = new;
            claim_revision = ABSENT_REVISION;
            self.schedule_restart(vm, "its address has changed");
        }

        // The IPv6 address follows from the IPv4 address, which may have changed.
        let mut port = vm.primary_port();
        let ipv6_subnet = port.options.ipv6.map(plasmavmc_core::Subnet6::of);
        port.derive_ipv6(ipv6_subnet);
        vm.set_port(port);
        let key = keys::address(number, vm.placement.address);
        self.change.guards.push(unchanged(&key, claim_revision));
        self.change.writes.extend(address_claim_writes(vm)?);
        Ok(())
    }

    /// Attaches a volume that the node reported for the VM. The volume must be an orphan too, or a detached
    /// volume of the project.
    ///
    /// Otherwise the VM loses the volume, and this returns `None`. Losing the boot volume is an error.
    pub async fn attach(&mut self, vm: &VmRecord, reported: &VmVolume) -> Result<Option<VmVolume>, ApiError> {
        let stored = self.store.volume(self.project_id, reported.id).await?;
        let detached = stored
            .filter(|stored| stored.value.volume.holder == Holder::Nobody && !stored.value.volume.deleting);
        let orphan = self
            .store
            .get::<OrphanVolume>(&orphan_volume_key(reported.id))
            .await?;

        let record = if let Some(orphan) = orphan {
            let record = attached_record(self.volume_record(&orphan.value), vm, reported);
            self.replace_orphan_volume(&orphan, &record).await?;
            self.notes
                .push(format!("adopted its volume as `{}`", record.name));
            record
        } else if let Some(detached) = detached {
            let record = attached_record(detached.value.clone(), vm, reported);
            let volume_write = VolumeWrite {
                before: Some(&detached),
                after: &record,
            };
            self.add(volume_write.write_set()?);
            record
        } else if reported.boot {
            let message = format!(
                "it boots from volume {}, which is not a free volume of project `{}`",
                reported.id, self.project
            );
            return Err(precondition_error(
                message,
                "adopt it into the volume's project, after deleting any VM that has the volume there",
            ));
        } else {
            self.notes.push(format!(
                "volume {} is not a free volume of the project, and is detached",
                reported.id
            ));
            return Ok(None);
        };
        Ok(Some(VmVolume {
            boot: reported.boot,
            ..record.new_attachment(vm.generation)
        }))
    }
}

/// Sets the VM's desired state, as a new request that was made in its current generation.
fn request_power_state(vm: &mut VmRecord, desired: Desired) {
    vm.desired = desired;
    vm.power_generation = vm.generation;
}

/// Returns `record` with `vm` as its holder, as the node has `reported` it.
fn attached_record(mut record: VolumeRecord, vm: &VmRecord, reported: &VmVolume) -> VolumeRecord {
    if record.volume.epoch > reported.epoch {
        // Another node may have used the volume since. Move on to an epoch that no node has used.
        record.volume.epoch += 1;
    } else {
        // Keep the epoch in which the VM's node has the volume open.
        record.volume.epoch = reported.epoch;
    }
    record.volume.holder = Holder::Vm {
        vm: vm.id,
        node: vm.placement.node.to_string(),
        leaving: false,
        plugged: false,
    };
    if reported.boot && record.image.is_none() {
        record.image.clone_from(&vm.image);
    }
    record
}

/// Chooses another address for a port, or returns `None` if no address is free.
fn replacement_address(port: &Port, subnet: Network, taken: &BTreeSet<Ipv4Addr>) -> Option<Ipv4Addr> {
    let Some(bridge) = port.bridge() else {
        let mut taken = taken.clone();
        taken.extend(port.network.as_ref().map(VmNetwork::gateway));
        return subnet.choose(&taken, rand::random());
    };
    match &bridge.addresses {
        Some(range) => range.choose(taken, rand::random()),
        // The LAN's DHCP server assigns the address.
        None => Some(Ipv4Addr::UNSPECIFIED),
    }
}

fn subnet_of(vm: &VmRecord, config: &PlasmaConfig) -> Network {
    match (&vm.network, vm.placement.network_mode) {
        (Some(network), _) => network.subnet,
        (None, NetworkMode::Routed) => config.routed_network,
        (None, NetworkMode::User) => config.user_network,
    }
}
