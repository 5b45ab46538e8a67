//! Maps the chipset of an imported VM, and the models, PCI addresses and boot indexes of its NICs.

use plasmavmc_client::hardware::Chipset as ChipsetSetting;
use plasmavmc_client::nic_device::NicDevice;
use plasmavmc_core::pci::{Chipset, PciAddress};
use plasmavmc_image::vm::{Description, Nic};
use plasmavmc_store::vm::config::chipset;

use super::options::UNFINALIZED;
use super::plan::{ImportPlan, MODELS};

impl ImportPlan {
    pub(super) fn keep_chipset(&mut self, source: &Description) {
        if source.options.chipset != Some(Chipset::I440fx) {
            return;
        }
        if !self.has_nic_devices {
            self.warn("the chipset changes from i440fx to q35; keeping it needs `hearth cluster upgrade --finalize`");
        } else if source.secure_boot {
            self.warn("the chipset changes from i440fx to q35, which Secure Boot needs");
        } else {
            self.config.settings.chipset = Some(ChipsetSetting::I440fx);
        }
    }

    /// Sets and returns the card of the new NIC at `index`. The first NIC's model becomes the VM's default.
    pub(super) fn keep_nic_device(
        &mut self,
        source: &Description,
        nic: &Nic,
        index: u8,
        keeps_model: bool,
    ) -> NicDevice {
        let mut device = NicDevice::new(index);
        let settings = &mut self.config.settings;
        if keeps_model {
            let entry = MODELS.iter().find(|(model, _)| *model == nic.model);
            let model = entry.map(|(_, setting)| *setting);
            settings.nic_model = settings.nic_model.or(model);
            device.model = model.filter(|model| *model != settings.model_of_nic(index));
        }
        device.boot_index = nic.options.boot_index;
        if self.has_nic_devices {
            device.pci_address = self.fitting_address(source, nic).map(String::from);
        } else if !device.is_default() {
            self.warn(format!(
                "not kept: the model and boot index of NIC {}, {UNFINALIZED}",
                nic.name
            ));
            device = NicDevice::new(index);
        }
        if device.pci_address.is_none() {
            self.warn(format!(
                "not kept: the PCI address of NIC {}, so the guest may give it another name; \
                 see docs/guides/moving-from-proxmox.md",
                nic.name
            ));
        }
        self.config.settings.set_nic_device(device.clone());
        device
    }

    /// Returns the address at which the NIC keeps its name, if the new VM has that address free.
    fn fitting_address(&self, source: &Description, nic: &Nic) -> Option<PciAddress> {
        let settings = &self.config.settings;
        let mut address = nic.options.pci_address?;
        if source.options.chipset == Some(Chipset::I440fx) && !settings.is_i440fx() {
            // Linux names the interfaces on bus 1 of q35 after their slots, like those on the root bus of i440fx.
            if address.bus != 0 {
                return None;
            }
            address.bus = 1;
        }
        let taken = settings
            .nic_devices
            .iter()
            .filter_map(|device| device.pci_address.as_ref()?.parse().ok());
        let checked = chipset(settings).check_nic_address(address, &Vec::from_iter(taken));
        checked.is_ok().then_some(address)
    }
}
