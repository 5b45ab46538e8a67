//! Tests the attributes for a VM's chipset, the options of its disks and the cards of its NICs.
//!
//! Covers: sdk/, terraform/

use anyhow::Result;
use hearth_tests::Platform;
use serde_json::{Value, json};

use super::tofu::{self, Tofu};
use super::{check_actions, check_cli_values_in, read_configuration};

#[test]
fn opentofu_manages_virtual_hardware() -> Result<()> {
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    Platform::scenario(&[], |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        let check = |values: &[(&str, Value)]| {
            let checks = values
                .iter()
                .map(|(pointer, value)| ("vm show files", *pointer, value.clone()));
            check_cli_values_in(platform, "default", &Vec::from_iter(checks))
        };
        let main = read_configuration("hardware/main.tf")?;
        let tofu = Tofu::init(platform, &mirror, "hardware", &[("main.tf", &main)])?;
        tofu.converge()?;
        let cards = json!([
            {"index": 0, "pci_address": "00:03.0"},
            {"index": 1, "model": "e1000", "pci_address": "00:04.0", "boot_index": 3},
        ]);
        check(&[
            ("/settings/chipset", json!("i440fx")),
            ("/settings/nic_devices", cards),
            ("/disks/0/max_iops", json!(100)),
            ("/disks/1/boot_index", json!(2)),
        ])?;

        // The second disk leaves `disk_options`, and the NICs give up their addresses.
        tofu.write("changed.auto.tfvars", "changed = true")?;
        check_actions(&tofu.converge()?, &[("update", "vm.files vm_nic.back")])?;
        let plain_disk = json!({"volume": "files-disk2", "size_bytes": 1 << 20, "bus": "virtio"});
        check(&[
            (
                "/settings/nic_devices",
                json!([{"index": 0, "boot_index": 1}, {"index": 1, "model": "vmxnet3"}]),
            ),
            ("/disks/0/max_iops", json!(200)),
            ("/disks/1", plain_disk),
        ])?;

        // Drift is undone on a listed disk, and left alone on another.
        platform
            .hearth("vm disk update files 1 --max-iops 0 --wait")
            .ok()?;
        platform
            .hearth("vm disk update files 2 --max-iops 50 --wait")
            .ok()?;
        check_actions(&tofu.converge()?, &[("update", "vm.files")])?;
        check(&[
            ("/disks/0/max_iops", json!(200)),
            ("/disks/1/max_iops", json!(50)),
        ])?;

        // The provider sends the request for dedicated resources, which this project may not have.
        tofu.write("pinned.auto.tfvars", "pinned = true")?;
        tofu::expect_failure(tofu.command("apply -auto-approve"))?
            .expect_text(&["may not use huge pages"])?;
        Ok(())
    })
}
