//! The installer on disks and controllers that servers have, with Debian's full kernel.

use anyhow::{Result, ensure};
use hearth_tests::machines::Machines;
use hearth_tests::metal::{self, Controller, Firmware, Metal};
use hearth_tests::{Cmd, metal_image_for_servers};

/// Installs beside a disk with other data, boots, and erases.
fn install_and_erase(firmware: Firmware, controller: Controller) -> Result<()> {
    if test_env::requires_full("an installation with the full kernel") {
        return Ok(());
    }
    let files = metal_image_for_servers()?;
    Machines::scenario(1, &[metal::NEED], |machines| {
        let first = machines.get(1)?;
        metal::lead_here(first, &files, metal::ADDRESSES)?;
        let mut metal = Metal::new(machines, 7, firmware, 1)?;
        metal.controller = controller;
        let (mac, disks) = (metal.mac.clone(), ["OLDER", "DISK7"]);
        Cmd::new("mke2fs")
            .words("-q -t ext4 -L hearth")
            .arg(metal.disk("OLDER")?)
            .ok()?;
        let older = metal.disk("OLDER")?.metadata()?.modified()?;
        metal.switch_on(&disks)?;
        metal.until_says("booting from the local disk")?;
        first.done(&format!(
            "metal approve {mac} --as node07 --disk DISK7 --roles compute"
        ))?;
        metal.until_says("hearth: node07 runs")?;
        if matches!(firmware, Firmware::Uefi) {
            first
                .done(&format!("metal log {mac}"))?
                .says(&["added the UEFI boot entry"])?;
        }
        let search = || Cmd::new("grep").words("-c -m 1 -a -F").arg("PRIVATE KEY-----");
        search().arg(metal.disk("DISK7")?).limit_s(600).ok()?;

        metal.cut_power();
        first.done("node remove node07 --force")?;
        first.done(&format!("metal wipe {mac}"))?;
        metal.switch_on(&disks)?;
        metal.until_says("disk DISK7 is erased")?;
        metal.cut_power();
        let zeros = Cmd::new("cmp")
            .words("--bytes 8G /dev/zero")
            .arg(metal.disk("DISK7")?);
        zeros.limit_s(600).ok()?;
        ensure!(
            metal.disk("OLDER")?.metadata()?.modified()? == older,
            "the other disk was written to"
        );
        Ok(())
    })
}

#[test]
fn a_4kn_nvme_disk_under_uefi() -> Result<()> {
    install_and_erase(Firmware::Uefi, Controller::Nvme4Kn)
}

#[test]
fn a_disk_behind_a_megaraid_controller() -> Result<()> {
    install_and_erase(Firmware::Bios, Controller::MegaRaid)
}
