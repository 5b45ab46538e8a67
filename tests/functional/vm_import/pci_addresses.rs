//! Tests that an imported guest finds its chipset, and its NICs at the addresses that Linux names them after.
//!
//! Covers: plasmavmc-hypervisor::kvm, plasmavmc-image, plasmavmc-agent::vm, plasmavmc-vms::vm::import, hearth::vm::nic

use anyhow::{Context, Result, ensure};
use hearth_tests::{Platform, tiny_image, wait};
use serde_json::Value;

use super::{BOOT_LIMIT_S, ImportFixture};

/// Prints each NIC's address and name. Like udev, it takes the name from a slot that has a number other than 0, or
/// else from the address.
const LIST_NICS: &str = r#"
    for nic in /sys/class/net/eth*; do
        pci=$(readlink -f $nic/device | grep -o '0000:..:..' | tail -n 1)
        bus=${pci#*:}
        slot=$(grep -l $pci /sys/bus/pci/slots/*/address | cut -d/ -f6 | grep -x '[1-9][0-9]*' || true)
        name=${slot:+ens$slot}
        echo "$(cat $nic/address) ${name:-enp$((0x${bus%:*}))s$((0x${bus#*:}))}"
    done"#;

const PROXMOX_I440FX: &str = "name: web
memory: 128
boot: order=virtio0;net0
virtio0: local:root.qcow2
ide2: none,media=cdrom
net0: virtio=BC:24:11:00:00:01,bridge=vmbr0
net3: virtio=BC:24:11:00:00:02,bridge=vmbr0
";

impl ImportFixture<'_> {
    fn wait_for_nics(&self, expected: &[&str]) -> Result<()> {
        wait::until_ok("the guest has its NICs", BOOT_LIMIT_S, || {
            let listing = self.hearth("vm exec web -- sh -ec").arg(LIST_NICS).ok()?.stdout;
            let mut nics = Vec::from_iter(
                listing
                    .lines()
                    .map(|line| line.trim_start_matches("bc:24:11:00:00:")),
            );
            nics.sort_unstable();
            ensure!(nics == expected, "the guest has {nics:?}");
            Ok(())
        })
    }

    fn check_nothing_pending(&self) -> Result<()> {
        let pending = &self.platform.json("vm show web")?["pending"];
        ensure!(*pending == Value::Null, "pending: {pending}");
        Ok(())
    }
}

#[test]
fn an_imported_guest_keeps_its_chipset_and_the_names_of_its_nics() -> Result<()> {
    let image = tiny_image()?;
    Platform::scenario(&[], |platform| {
        platform.up("--no-first-vm --nodes 2")?;
        let fixture = ImportFixture { platform };
        fixture.sh(&format!("cp {} root.qcow2", image.display()))?;
        std::fs::write(fixture.directory().join("100.conf"), PROXMOX_I440FX)?;
        fixture.hearth("vm import 100.conf --network shared").ok()?;
        fixture
            .hearth("vm start web --wait-for guest --timeout 600")
            .ok()?;
        // The primary NIC is in the boot order, so it has a ROM.
        fixture.wait_for_guest_output(
            "cat /sys/class/dmi/id/product_name; ls /sys/bus/pci/devices/0000:00:12.0",
            &["i440FX", "rom"],
        )?;
        fixture.wait_for_nics(&["01 ens18", "02 ens21"])?;

        check_hot_plug(&fixture).context("hot-plug on i440fx")?;
        check_q35(&fixture).context("q35")
    })
}

/// Plugs a disk and two NICs, migrates the guest, and unplugs them.
fn check_hot_plug(fixture: &ImportFixture<'_>) -> Result<()> {
    for command in [
        "volume create extra --size 1MiB --class shared --wait",
        "volume attach extra web --wait",
        "vm nic add web --mac bc:24:11:00:00:03 --pci-address 00:03.0 --wait",
        "vm nic add web --mac bc:24:11:00:00:04 --wait",
    ] {
        fixture.hearth(command).ok()?;
    }
    // NIC 3 would be in slot 21, which is taken, so it gets the highest one.
    let all_nics = ["01 ens18", "02 ens21", "03 ens3", "04 ens28"];
    fixture.wait_for_nics(&all_nics)?;
    fixture.check_nothing_pending()?;

    fixture.hearth("vm migrate web --wait").ok()?;
    fixture.wait_for_guest_output("dd if=/dev/vdb bs=64k iflag=direct | wc -c", &["1048576"])?;
    fixture.wait_for_nics(&all_nics)?;

    fixture.hearth("volume detach extra --wait").ok()?;
    fixture.hearth("vm nic remove web 3 --wait").ok()?;
    fixture.wait_for_guest_output("! test -e /dev/vdb", &[])?;
    fixture.wait_for_nics(&all_nics[..3])
}

/// Changes the chipset, and gives the NICs addresses as libvirt and Proxmox have them on q35.
fn check_q35(fixture: &ImportFixture<'_>) -> Result<()> {
    for index in 0..3 {
        fixture
            .hearth(&format!("vm nic update web {index} --wait --pci-address="))
            .ok()?;
    }
    for command in [
        "vm update web --chipset q35 --wait",
        "vm nic update web 0 --pci-address 01:00.0 --wait",
        "vm nic update web 1 --pci-address 06:12.0 --boot-index 3 --wait",
        "vm nic update web 2 --pci-address 08:00.0 --wait",
        "vm reboot web --wait",
    ] {
        fixture.hearth(command).ok()?;
    }
    let nics = ["01 enp1s0", "02 enp6s18", "03 enp8s0"];
    fixture.wait_for_nics(&nics)?;
    fixture.check_nothing_pending()?;
    fixture.hearth("vm migrate web --wait").ok()?;
    fixture.hearth("vm nic remove web 1 --wait").ok()?;
    fixture.wait_for_nics(&[nics[0], nics[2]])
}
