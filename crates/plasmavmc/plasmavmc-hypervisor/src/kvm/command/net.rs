//! The network cards and their backends.

use std::fs::File;
use std::io;

use super::builder::{Board, Launch, NIC_PORT};
use super::disks::FIRST_VOLUME_PORT;
use crate::kvm::nics::{self, VHOST_NET};
use crate::kvm::pci_layout::{self, ROOT_PORTS};
use crate::kvm::profile::BASIC_VOLUME_PORTS;
use crate::{BootEntry, Forward, HypervisorError, NetBackend, NicModel, tap};

/// The size to which a card's boot ROM is padded. A migration fails if the size differs on its target, and the
/// ROMs grow with the host's packages.
const BOOT_ROM_BYTES: u32 = 1 << 20;

/// Adds the primary NIC, and records its actual number of queues for a later migration.
pub(super) fn add(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let Some(nic) = &launch.spec.nic else {
        return Ok(());
    };
    let hardware = &launch.spec.hardware;
    let model = hardware.nic_model(launch.profile.guest.chipset(), 0, hardware.primary_nic);
    if model != NicModel::Virtio {
        // Only virtio-net supports several queues.
        launch.profile.guest.net_queues = 1;
    }
    let requested_queues = launch.profile.guest.net_queues.max(1);
    let (netdev, queues) = match &nic.backend {
        NetBackend::Tap { ifname } => tap_backend(launch, "net0", ifname, requested_queues, model)?,
        NetBackend::User { forwards, outbound } => (user_backend(forwards, *outbound), 1),
    };
    launch.profile.guest.net_queues = queues;
    launch.add(&["-netdev", &netdev]);

    let location = match launch.profile.guest.address_of_nic(0) {
        Some(address) => launch.locate(&pci_layout::port_at_address(address)).to_string(),
        // The e1000 is a conventional PCI device, so it is on the root bus and not behind a PCIe port.
        None if model == NicModel::E1000 => "bus=pcie.0,addr=0x1c".to_owned(),
        None => launch.locate_number(NIC_PORT).to_string(),
    };
    let rom = match hardware.entry_boot_index(&BootEntry::Nic(0)) {
        Some(boot_index) => format!("romsize={BOOT_ROM_BYTES},bootindex={boot_index}"),
        None => "romfile=".to_owned(),
    };
    let mut device = format!("{},netdev=net0,mac={},{location},{rom}", model.driver(), nic.mac);
    if queues > 1 {
        // One MSI-X vector for each receive and transmit queue, one for the control queue and one for
        // configuration changes.
        device += &format!(",mq=on,vectors={}", 2 * queues + 2);
    }
    launch.add(&["-device", &device]);
    Ok(())
}

/// Adds the secondary NICs. Guests name interfaces after their port, so each NIC without an address has a preferred
/// port, which it gets unless a volume occupies it. In an incoming migration, each NIC gets the port that it has
/// on the source.
pub(super) fn add_secondary(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let spec = launch.spec;
    let preferred_ports: Vec<String> = spec
        .hardware
        .nics
        .iter()
        .map(|nic| nics::preferred_port(nic.id))
        .collect();

    // Of the ports that volumes leave free, those that a NIC prefers are reserved, and the others are spare.
    let first_free_port = FIRST_VOLUME_PORT + spec.volumes.len().min(BASIC_VOLUME_PORTS);
    let free_ports = (first_free_port..ROOT_PORTS).map(|port| launch.board.port(port));
    let (reserved, mut spare): (Vec<String>, Vec<String>) =
        free_ports.partition(|port| preferred_ports.contains(port));

    for (nic, preferred_port) in spec.hardware.nics.iter().zip(preferred_ports) {
        let port = if let Board::Pc(Some(source)) = launch.board {
            let source_nic = source.nics.iter().find(|(id, _)| *id == nic.id);
            source_nic.map(|(_, port)| port.clone())
        } else if let Some(address) = launch.profile.guest.address_of_nic(nic.id.index) {
            Some(pci_layout::port_at_address(address))
        } else if reserved.contains(&preferred_port) {
            Some(preferred_port)
        } else {
            spare.pop()
        };
        let port = port.ok_or_else(nics::no_free_port_error)?;
        let model = spec
            .hardware
            .nic_model(launch.profile.guest.chipset(), nic.id.index, nic.device);
        let queues = 1;
        let (netdev, _) = tap_backend(launch, &nics::netdev_id(nic.id), &nic.tap, queues, model)?;
        launch.add(&["-netdev", &netdev]);
        let mut device = nics::device(nic, &port, model);
        if let Some(boot_index) = spec.hardware.entry_boot_index(&BootEntry::Nic(nic.id.index))
            && let Some(properties) = device.as_object_mut()
        {
            properties.remove("romfile");
            properties.insert("romsize".to_owned(), BOOT_ROM_BYTES.into());
            properties.insert("bootindex".to_owned(), boot_index.into());
        }
        launch.device(device);
    }
    Ok(())
}

/// Opens the tap device and returns the `-netdev` value and the number of queues that were opened.
fn tap_backend(
    launch: &mut Launch<'_>,
    id: &str,
    ifname: &str,
    requested_queues: u32,
    model: NicModel,
) -> Result<(String, u32), HypervisorError> {
    let taps = tap::open_queues(ifname, requested_queues)
        .map_err(HypervisorError::io("open the tap device", ifname))?;
    let queues = u32::try_from(taps.len()).unwrap_or(requested_queues);
    // A tap device without multiqueue gives one queue. A booting guest can adapt to that; a migrating guest
    // cannot.
    let is_incoming_migration = matches!(launch.board, Board::Pc(Some(_)));
    if queues != requested_queues && is_incoming_migration {
        let message =
            format!("the guest has {requested_queues} network queues, but its tap device here has one");
        return Err(HypervisorError::Invalid(message));
    }
    // QEMU takes `fd=` for one descriptor, and `fds=` for several.
    let plural = if queues > 1 { "s" } else { "" };
    let mut option = format!("tap,id={id},fd{plural}={}", launch.inherit(taps));
    if launch.profile.guest.vhost_net && model == NicModel::Virtio {
        let open = |_| File::options().read(true).write(true).open(VHOST_NET);
        let vhost_files: io::Result<Vec<File>> = (0..queues).map(open).collect();
        let vhost_files = vhost_files.map_err(HypervisorError::io("open", VHOST_NET))?;
        let vhost_fds = launch.inherit(vhost_files);
        option += &format!(",vhost=on,vhostfd{plural}={vhost_fds}");
    }
    Ok((option, queues))
}

fn user_backend(forwards: &[Forward], outbound: bool) -> String {
    let restrict = if outbound { "off" } else { "on" };
    let mut option = format!("user,id=net0,restrict={restrict}");
    for forward in forwards {
        option.push_str(&format!(",hostfwd=tcp:{}-:{}", forward.host, forward.guest_port));
    }
    option
}
