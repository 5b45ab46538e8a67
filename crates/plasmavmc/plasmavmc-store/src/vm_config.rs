//! What follows from a VM's configuration: the host features that it needs, and how to recreate it.

use std::collections::BTreeSet;

use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_client::types::VmCreate;
use plasmavmc_core::Desired;

use crate::records::{ImageUse, VmRecord};

/// The host features that a node must report to run a VM with these settings.
pub fn required_features(settings: &VmSettings) -> BTreeSet<String> {
    let hardware = [
        (settings.has_uefi() && !settings.has_secure_boot(), "uefi"),
        (settings.has_secure_boot(), "secure_boot"),
        (settings.tpm == Some(true), "tpm"),
    ];
    let needed = hardware.into_iter().filter(|(needed, _)| *needed);
    needed.map(|(_, feature)| feature.to_owned()).collect()
}

impl VmRecord {
    /// The name of its image; empty if it has none.
    pub fn image_name(&self) -> String {
        self.image
            .as_ref()
            .map(ImageUse::display_name)
            .unwrap_or_default()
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
