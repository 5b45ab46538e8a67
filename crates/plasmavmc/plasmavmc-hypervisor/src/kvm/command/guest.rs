//! The guest agent channel, and the port that SeaBIOS logs to.

use super::builder::{Board, Launch};
use crate::guest_agent::SOCKET;
use crate::kvm::guest::{AGENT_CHARDEV, BIOS_CHARDEV, FIRMWARE_LOG_BYTES};

pub(super) fn add(launch: &mut Launch<'_>) {
    // The target of a migration must not have devices that its source lacks.
    if matches!(launch.board, Board::Pc(Some(source)) if !source.guest_agent) {
        return;
    }
    let socket = format!("socket,id={AGENT_CHARDEV},path={SOCKET},server=on,wait=off");
    let bus = format!(
        "virtio-serial-pci,id=serial-bus,bus={},addr=0x18,max_ports=2,disable-legacy=on",
        launch.fixed_bus()
    );
    let port = format!("virtserialport,bus=serial-bus.0,chardev={AGENT_CHARDEV},name=org.qemu.guest_agent.0");
    launch.add(&["-chardev", &socket, "-device", &bus, "-device", &port]);
    if matches!(launch.board, Board::Pc(_)) {
        // A ring buffer, because the guest can write to the port without limit.
        let log = format!("ringbuf,id={BIOS_CHARDEV},size={FIRMWARE_LOG_BYTES}");
        let port = format!("isa-debugcon,iobase=0x402,chardev={BIOS_CHARDEV}");
        launch.add(&["-chardev", &log, "-device", &port]);
    }
}
