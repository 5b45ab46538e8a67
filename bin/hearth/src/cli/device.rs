//! Arguments of `hearth node device`.

use clap::{Args, Subcommand};
use hearth_types::Name;
use plasmavmc_client::devices::MappedDevice;

#[derive(Subcommand)]
pub(crate) enum Device {
    /// List a node's PCI and USB devices, with their IOMMU groups
    Scan {
        /// Name of the node
        node: Name,
    },
    /// Create a mapping, which offers interchangeable devices under a name
    Create(DeviceSettings),
    /// List the mappings
    List,
    /// Show a mapping, and which VMs have its devices
    Show {
        /// Name of the mapping
        name: Name,
    },
    /// Change a mapping
    Update {
        #[command(flatten)]
        settings: DeviceSettings,
        /// Withdraw the device that has this address (repeatable)
        #[arg(long, value_name = "NODE=ADDRESS", value_parser = parse_device)]
        remove: Vec<MappedDevice>,
    },
    /// Delete a mapping that no VM uses
    Delete {
        /// Name of the mapping
        name: Name,
    },
}

#[derive(Args)]
pub(crate) struct DeviceSettings {
    /// Name of the mapping
    pub(crate) name: Name,
    /// One device: all PCI functions of its IOMMU group, such as node01=01:00.0,01:00.1, or a USB port, such as node01=1-2 (repeatable)
    #[arg(long, value_name = "NODE=ADDRESSES", value_parser = parse_device)]
    pub(crate) add: Vec<MappedDevice>,
    /// Project that may use the devices (repeatable; replaces the list; default: the current project)
    #[arg(long, value_name = "PROJECT")]
    pub(crate) allow_project: Vec<String>,
    /// Every project may use the devices
    #[arg(long, conflicts_with = "allow_project")]
    pub(crate) all_projects: bool,
}

fn parse_device(text: &str) -> Result<MappedDevice, &'static str> {
    let (node, addresses) = text.split_once('=').ok_or("write it like node01=0000:01:00.0")?;
    // lspci omits the PCI domain.
    let normalize_address = |address: &str| {
        let is_short_pci_address = address.matches(':').count() == 1 && address.contains('.');
        let domain = if is_short_pci_address { "0000:" } else { "" };
        format!("{domain}{}", address.trim().to_ascii_lowercase())
    };
    let mut device = MappedDevice::default();
    device.node = node.to_owned();
    device.addresses = addresses.split(',').map(normalize_address).collect();
    Ok(device)
}
