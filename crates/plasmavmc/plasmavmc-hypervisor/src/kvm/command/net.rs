//! The network cards and their backends.

use std::fs::File;
use std::io;

use super::builder::{Board, Launch, NIC_PORT};
use super::disks::FIRST_VOLUME_PORT;
use crate::kvm::nics::{self, VHOST_NET};
use crate::kvm::ports::ROOT_PORTS;
use crate::kvm::profile::BASIC_VOLUME_PORTS;
use crate::{Forward, HypervisorError, NetBackend, tap};

/// Adds the primary NIC, and records its actual number of queues for a later migration.
pub(super) fn add(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let Some(nic) = &launch.spec.nic else {
        return Ok(());
    };
    let emulated_driver = launch.spec.hardware.emulated_nic();
    if emulated_driver.is_some() {
        // Only virtio-net supports several queues and vhost.
        launch.profile.guest.net_queues = 1;
        launch.profile.guest.vhost_net = false;
    }
    let requested_queues = launch.profile.guest.net_queues.max(1);
    let (netdev, queues) = match &nic.backend {
        NetBackend::Tap { ifname } => tap_backend(launch, "net0", ifname, requested_queues)?,
        NetBackend::User { forwards, outbound } => (user_backend(forwards, *outbound), 1),
    };
    launch.profile.guest.net_queues = queues;
    launch.add(&["-netdev", &netdev]);

    if launch.spec.hardware.e1000 {
        launch.add(&["-device", &super::hardware::e1000(&nic.mac)]);
        return Ok(());
    }
    let bus = launch.board.bus(NIC_PORT);
    let driver = emulated_driver.unwrap_or("virtio-net-pci");
    let mut device = format!("{driver},netdev=net0,mac={},bus={bus},romfile=", nic.mac);
    if queues > 1 {
        // One MSI-X vector for each receive and transmit queue, one for the control queue and one for
        // configuration changes.
        device += &format!(",mq=on,vectors={}", 2 * queues + 2);
    }
    launch.add(&["-device", &device]);
    Ok(())
}

/// Adds the secondary NICs. Guests name interfaces after their port, so each NIC has a preferred port, which
/// it gets unless a volume occupies it. In an incoming migration, each NIC gets the port that it has on the
/// source.
pub(super) fn add_secondary(launch: &mut Launch<'_>) -> Result<(), HypervisorError> {
    let spec = launch.spec;
    let emulated_driver = launch.spec.hardware.emulated_nic();
    let preferred_ports: Vec<String> = spec
        .hardware
        .nics
        .iter()
        .map(|nic| nics::preferred_port(nic.id))
        .collect();

    // Of the ports that volumes leave free, those that a NIC prefers are reserved, and the others are spare.
    let first_free_port = FIRST_VOLUME_PORT + spec.volumes.len().min(BASIC_VOLUME_PORTS);
    let free_ports = (first_free_port..ROOT_PORTS).map(|port| launch.board.bus(port));
    let (reserved, mut spare): (Vec<String>, Vec<String>) =
        free_ports.partition(|port| preferred_ports.contains(port));

    for (nic, preferred_port) in spec.hardware.nics.iter().zip(preferred_ports) {
        let port = if let Board::Q35(Some(source)) = launch.board {
            let source_nic = source.nics.iter().find(|(id, _)| *id == nic.id);
            source_nic.map(|(_, port)| port.clone())
        } else if reserved.contains(&preferred_port) {
            Some(preferred_port)
        } else {
            spare.pop()
        };
        let port = port.ok_or_else(nics::no_free_port_error)?;
        let queues = 1;
        let (netdev, _) = tap_backend(launch, &nics::netdev_id(nic.id), &nic.tap, queues)?;
        launch.add(&["-netdev", &netdev]);
        launch.device(nics::device(nic, &port, emulated_driver));
    }
    Ok(())
}

/// Opens the tap device and returns the `-netdev` value and the number of queues that were opened.
fn tap_backend(
    launch: &mut Launch<'_>,
    id: &str,
    ifname: &str,
    requested_queues: u32,
) -> Result<(String, u32), HypervisorError> {
    let taps = tap::open_queues(ifname, requested_queues)
        .map_err(HypervisorError::io("open the tap device", ifname))?;
    let queues = u32::try_from(taps.len()).unwrap_or(requested_queues);
    // A tap device without multiqueue gives one queue. A booting guest can adapt to that; a migrating guest
    // cannot.
    let is_incoming_migration = matches!(launch.board, Board::Q35(Some(_)));
    if queues != requested_queues && is_incoming_migration {
        let message =
            format!("the guest has {requested_queues} network queues, but its tap device here has one");
        return Err(HypervisorError::Invalid(message));
    }
    // QEMU takes `fd=` for one descriptor, and `fds=` for several.
    let plural = if queues > 1 { "s" } else { "" };
    let mut option = format!("tap,id={id},fd{plural}={}", launch.inherit(taps));
    if launch.profile.guest.vhost_net {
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
