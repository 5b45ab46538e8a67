//! What follows from a VM's configuration: the node features and the record version that it needs, and how to recreate it.

use std::collections::BTreeSet;

use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_client::types::VmCreate;
use plasmavmc_core::Desired;

use crate::records::{ImageUse, NEWEST_VERSION, VERSION, VERSION_2, VmRecord};

/// The features that a node's agent must report to run a VM with these settings.
pub fn required_features(settings: &VmSettings) -> BTreeSet<String> {
    let needs = [
        (
            settings.max_vcpus.is_some() || settings.max_memory_bytes.is_some(),
            crate::update::VM_UPDATE,
        ),
        (settings.has_startup(), plasmavmc_client::startup::FEATURE),
    ];
    let hardware = [
        (settings.has_custom_hardware(), "virtual_hardware"),
        (settings.has_uefi() && !settings.has_secure_boot(), "uefi"),
        (settings.has_secure_boot(), "secure_boot"),
        (settings.tpm == Some(true), "tpm"),
        (
            settings.has_extended_hardware(),
            plasmavmc_client::hardware::EXTENDED_FEATURE,
        ),
        (!settings.devices.is_empty(), plasmavmc_client::devices::FEATURE),
    ];
    let needed = needs.into_iter().chain(hardware).filter(|(needed, _)| *needed);
    needed.map(|(_, feature)| feature.to_owned()).collect()
}

/// The agent can make a root disk without an image.
pub const EMPTY_DISK: &str = "empty_disk";

impl VmRecord {
    /// The name of its image; empty if it has none.
    pub fn image_name(&self) -> String {
        self.image
            .as_ref()
            .map(ImageUse::display_name)
            .unwrap_or_default()
    }

    /// The version that the record is written with: the newest only if an older server would drop or misread a part of it.
    pub fn required_version(&self) -> u32 {
        let network = self.network.as_ref();
        if !self.nics.is_default() || network.is_some_and(|network| !network.options.is_default()) {
            return NEWEST_VERSION;
        }
        let newer = [
            !self.updates.is_default(),
            self.migration.as_ref().is_some_and(|moving| moving.offline),
            self.hold.is_some(),
            !self.snapshots.is_empty(),
            !self.settings.is_default(),
            self.image.is_none(),
            self.volumes
                .iter()
                .any(|volume| volume.class == plasmavmc_core::StorageClass::Rbd),
        ];
        if newer.contains(&true) { VERSION_2 } else { VERSION }
    }

    /// The request that creates a VM like this one. A root volume of its own becomes a new one; other volumes are not part
    /// of it, except that `boot_volume` names a volume that it boots from and does not own. It has no description, because
    /// snapshots and backups store it and older builds refuse that field.
    pub fn config(&self) -> VmConfig {
        let names = |names: &BTreeSet<hearth_types::Name>| names.iter().map(ToString::to_string).collect();
        let mut vm = VmCreate {
            vcpus: self.resources.vcpus,
            memory_bytes: self.resources.memory_bytes,
            disk_bytes: self.resources.disk_bytes,
            ssh_keys: self.ssh_keys.clone(),
            user_data: self.user_data.clone(),
            labels: self.labels.clone(),
            node_selector: self.wishes.node_selector.clone(),
            network_mode: self.wishes.network_mode.map(|mode| mode.as_str().to_owned()),
            hypervisor: self.hypervisor.as_str().to_owned(),
            architecture: self.wishes.architecture.clone(),
            features: self.wishes.features.iter().cloned().collect(),
            one_numa_cell: self.wishes.one_cell,
            groups: names(&self.groups),
            network: self.network.as_ref().map(|network| network.name.to_string()),
            security_groups: names(&self.security_groups),
            ha: self.ha,
            restart: Some(self.restart),
            start: self.desired == Desired::Running,
            ..VmCreate::new(self.name.to_string(), self.image_name())
        };
        match self.boot_volume() {
            Some(volume) if volume.own => {
                vm.volume_class = Some(volume.class.as_str().to_owned());
                vm.disk_bytes = volume.size_bytes;
            }
            Some(volume) => {
                vm.boot_volume = Some(volume.name.to_string());
                vm.image.clear();
            }
            None => {}
        }
        let mut config = VmConfig::from(vm);
        config.settings = self.settings.clone();
        config.nics = self.nic_requests();
        // A local root volume is recreated as a plain root disk, since its pool may be gone.
        config.volume_class.take_if(|class| class == "local");
        config
    }
}
