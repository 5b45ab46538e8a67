//! Tests PCI and USB passthrough on the emulated node's IOMMU.
//!
//! Covers: plasmavmc-hypervisor::passthrough, plasmavmc-vms::devices, plasmavmc-vms::device_mappings,
//! plasmavmc-store::devices, hearth::device, hearth::vm::hardware

use super::*;

/// An IOMMU and the devices to pass through: QEMU's `edu` test device (PCI ID 1234:11e8, at 00:10.0), and a
/// USB keyboard (at port 1-1).
const HARDWARE: &str =
    "-device intel-iommu,intremap=on,caching-mode=on -device edu,addr=0x10 -device qemu-xhci -device usb-kbd";

#[test]
fn a_guest_under_kvm_gets_pci_and_usb_devices() -> Result<()> {
    if test_env::requires_full("KVM inside an emulated machine") {
        return Ok(());
    }
    let kernel = tempfile::tempdir()?;
    node::download_kernel(kernel.path())?;
    Machines::scenario(1, &[], |machines| {
        let mut node = Node::boot(machines, kernel.path(), HARDWARE)?;
        check_passthrough(machines.get(1)?, &mut node).inspect_err(|_| node.show_logs())
    })
}

fn check_passthrough(control: &Machine, node: &mut Node) -> Result<()> {
    // Wait until the node has found the keyboard.
    node.run("modprobe -a xhci_pci usbhid; until [ -e /sys/bus/usb/devices/1-1 ]; do sleep 1; done")?;
    join_cluster(control, node).context("joining")?;
    control
        .hearth("device scan nested")
        .ok()?
        .expect_text(&["1234:11e8", "QEMU USB Keyboard"])?;

    // Devices that the host uses cannot be passed through.
    for (path, expected_error) in [
        ("block/vda", "the host uses its disk vda"),
        ("net/eth0", "the host uses its interface eth0"),
    ] {
        // The parent of a virtio device in sysfs is named after its PCI address.
        let address = node.run(&format!("basename $(realpath /sys/class/{path}/device/..)"))?;
        control
            .hearth(&format!("device create own --add nested={address}"))
            .expect_failure()?
            .expect_text(&[expected_error])?;
    }

    // The VM `web` gets both devices.
    control.hearth("device create edu --add nested=00:10.0").ok()?;
    control.hearth("device create keyboard --add nested=1-1").ok()?;
    boot_linux_guest(control, "--device edu --device keyboard").context("booting Linux")?;
    wait_for_guest_output(control, "cat /sys/bus/pci/devices/*/uevent", "PCI_ID=1234:11E8")?;
    // The guest's kernel has no USB drivers, so look at the node instead. QEMU claims the keyboard through
    // `usbfs` when the guest's firmware configures it.
    node.run("readlink /sys/bus/usb/devices/1-1:1.0/driver | grep usbfs")?;

    // QEMU's sandbox has only the VFIO container, the VFIO group of `edu`, and the keyboard.
    check_confinement(node)?;
    let device_nodes = in_qemu_process(node, "find root/dev/vfio root/dev/bus -type c")?;
    ensure!(
        device_nodes.lines().count() == 3,
        "the sandbox has {device_nodes}"
    );

    // A device serves one VM at a time.
    let create_second = "vm create second --image tiny --memory 128MiB --device edu --wait-for running";
    control
        .hearth(create_second)
        .expect_failure()?
        .expect_text(&["no free device `edu`"])?;
    control.hearth("vm delete web --wait").ok()?;
    control.hearth(create_second).ok()?;
    control.hearth("vm delete second --wait").ok().map(drop)
}
