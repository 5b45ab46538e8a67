//! The network card and its backend.

use super::Launch;
use crate::{NetBackend, NicSpec};

pub(super) fn add(launch: &mut Launch<'_>) {
    let Some(nic) = &launch.spec.nic else { return };
    launch.add(&["-netdev", &netdev(nic)]);
    if launch.spec.hardware.e1000 {
        launch.add(&["-device", &super::hardware::e1000(&nic.mac)]);
        return;
    }
    let bus = launch.board.bus(2);
    let device = format!("virtio-net-pci,netdev=net0,mac={},bus={bus},romfile=", nic.mac);
    launch.add(&["-device", &device]);
}

fn netdev(nic: &NicSpec) -> String {
    match &nic.backend {
        NetBackend::Tap { ifname } => format!("tap,id=net0,ifname={ifname},script=no,downscript=no"),
        NetBackend::User { forwards, outbound } => {
            let restrict = if *outbound { "off" } else { "on" };
            let mut text = format!("user,id=net0,restrict={restrict}");
            for forward in forwards {
                text.push_str(&format!(",hostfwd=tcp:{}-:{}", forward.host, forward.guest_port));
            }
            text
        }
    }
}
