//! Derives the host features that a VM needs, and the request that would recreate it.

use std::collections::BTreeSet;

use plasmavmc_client::hardware::PINNED_CPUS_FEATURE;
use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_client::types::VmCreate;
use plasmavmc_core::Desired;
use plasmavmc_core::pci::Chipset;

use crate::records::{ImageReference, VmRecord};

/// Returns the host features that a node must report to run a VM with these settings.
pub fn required_features(settings: &VmSettings) -> BTreeSet<String> {
    let mut features = BTreeSet::new();
    if settings.has_secure_boot() {
        features.insert("secure_boot".to_owned());
    } else if settings.has_uefi() {
        features.insert("uefi".to_owned());
    }
    if settings.tpm == Some(true) {
        features.insert("tpm".to_owned());
    }
    features.extend(settings.huge_pages.map(|size| size.feature().to_owned()));
    if settings.pinned_cpus {
        features.insert(PINNED_CPUS_FEATURE.to_owned());
    }
    features
}

pub fn chipset(settings: &VmSettings) -> Chipset {
    if settings.is_i440fx() {
        Chipset::I440fx
    } else {
        Chipset::Q35
    }
}

impl VmRecord {
    /// Returns the machine type that the guest last ran with, unless the VM has got another chipset since.
    pub fn last_machine_type(&self) -> Option<&str> {
        let pinned = self.pinned_machine_type.as_deref();
        pinned.filter(|name| chipset(&self.settings).has_machine_type(name))
    }

    /// Returns the name of the VM's image, or an empty string if it has none.
    pub fn image_name(&self) -> String {
        self.image
            .as_ref()
            .map(ImageReference::display_name)
            .unwrap_or_default()
    }

    /// Returns the request that would recreate this VM.
    ///
    /// A root volume that the VM owns is requested as a new volume. Other volumes are omitted, except that
    /// `boot_volume` names a boot volume that the VM does not own. The description is omitted too, because
    /// snapshots and backups store this value and older builds reject that field.
    pub fn config(&self) -> VmConfig {
        let to_strings =
            |names: &BTreeSet<hearth_types::Name>| names.iter().map(ToString::to_string).collect();
        let mut request = VmCreate {
            vcpus: self.resources.vcpus,
            memory_bytes: self.resources.memory_bytes,
            disk_bytes: self.resources.disk_bytes,
            ssh_keys: self.ssh_keys.clone(),
            user_data: self.user_data.clone(),
            labels: self.labels.clone(),
            node_selector: self.node_requirements.node_selector.clone(),
            network_mode: self
                .node_requirements
                .network_mode
                .map(|mode| mode.as_str().to_owned()),
            hypervisor: self.hypervisor.as_str().to_owned(),
            architecture: self.node_requirements.architecture.clone(),
            features: self.node_requirements.features.iter().cloned().collect(),
            one_numa_cell: self.node_requirements.one_cell,
            groups: to_strings(&self.groups),
            network: self.network.as_ref().map(|network| network.name.to_string()),
            security_groups: to_strings(&self.security_groups),
            ha: self.ha,
            restart: Some(self.restart),
            start: self.desired == Desired::Running,
            ..VmCreate::new(self.name.to_string(), self.image_name())
        };
        match self.boot_volume() {
            Some(volume) if volume.is_root_disk => {
                request.volume_class = Some(volume.class.as_str().to_owned());
                request.disk_bytes = volume.size_bytes;
            }
            Some(volume) => {
                request.boot_volume = Some(volume.name.to_string());
                request.image.clear();
            }
            None => {}
        }
        let mut config = VmConfig::from(request);
        config.settings = self.settings.clone();
        config.disks.clone_from(&self.disk_options);
        config.nics = self.nic_requests();
        config.kernel = self.microvm.kernel.as_ref().map(ImageReference::display_name);
        config.container = self.container_settings();
        // A local root volume is recreated as a plain root disk, since its pool may be gone.
        if config.volume_class.as_deref() == Some("local") {
            config.volume_class = None;
        }
        config
    }
}
