//! A system boots from an ISO image under UEFI with Secure Boot and a TPM, installs itself on an empty disk, and boots from that.
//!
//! Covers: plasmavmc-hypervisor::kvm, plasmavmc-vms::cdrom, plasmavmc-vms::media, hearth::cdrom

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Platform, installer_image, leaks, send, store, wait};
use nix::sys::signal::Signal;

const BOOTED: &str = "hearth-installer: booted from disk";
const MARKED: &str = "uefi=survives tpm=survives";
const BOOT_S: u64 = 600;

#[test]
fn a_system_installs_itself_from_an_iso_and_keeps_its_firmware_state() -> Result<()> {
    if test_env::requires_full("the installation from an ISO image") {
        return Ok(());
    }
    let installer = installer_image()?;
    Platform::scenario(&[store::NEED], |platform| {
        platform.up("--no-first-vm --nodes 2")?;
        let clean = leaks::Traces::of(platform)?;
        platform
            .hearth("image import --name installer")
            .arg(&installer)
            .ok()?;
        import_drivers(platform)?;
        for (command, says) in [
            ("vm create pc --image installer", "cannot boot as a disk"),
            (
                "vm create pc --cdrom tiny --disk 1GiB",
                "is a disk, not an ISO image",
            ),
        ] {
            platform.hearth(command).refused()?.says(&[says])?;
        }

        let options = "--secure-boot --tpm --disk-bus sata --nic-model e1000 --memory 512MiB";
        platform
            .hearth(&format!(
                "vm create pc --cdrom installer --disk 1GiB {options} --wait"
            ))
            .ok()?;
        let mut console = Console::open(platform.hearth("vm console pc"))?;
        console.expect("hearth-installer: installed to /dev/sda", BOOT_S)?;
        console.expect(BOOTED, BOOT_S)?;
        shows(
            &mut console,
            "dmesg | grep -i 'secure boot'",
            "Secure boot enabled",
        )?;
        shows(
            &mut console,
            "ip link set eth0 up; udhcpc -n -q -s /bin/true",
            &platform.address("pc")?.to_string(),
        )?;
        ensure!(!console.run("marker read")?.contains("survives"));
        shows(&mut console, "marker write survives; marker read", MARKED)?;
        changes_cds(platform, &mut console).context("changing CDs")?;
        drop(console);

        platform.hearth("vm migrate pc --wait").limit_s(600).ok()?;
        let mut console = Console::open(platform.hearth("vm console pc"))?;
        shows(&mut console, "marker read", MARKED).context("after a live migration")?;
        shows(&mut console, &read_cd(1), "a driver")?;
        drop(console);

        // The guest is never resumed on the target node, but its UEFI and TPM state must be there when it
        // restarts.
        for command in ["pause pc", "migrate pc", "stop pc --force", "start pc"] {
            platform
                .hearth(&format!("vm {command} --wait"))
                .limit_s(600)
                .ok()?;
        }
        let mut console = Console::open(platform.hearth("vm console pc"))?;
        console.expect(BOOTED, BOOT_S)?;
        shows(&mut console, "marker read", MARKED).context("after a stop and a start")?;
        drop(console);

        // swtpm must not outlive a QEMU that crashes.
        let id = platform.vm("pc")?["id"].as_str().context("no id")?.to_owned();
        let crashed = platform.guest(&id)?;
        send(crashed, Signal::SIGKILL);
        wait::until_ok("a new QEMU has started", 120, || {
            ensure!(platform.guest(&id)? != crashed);
            Ok(())
        })?;
        platform.hearth("vm delete pc --wait").ok()?;
        platform.hearth("image delete drivers").ok()?;
        clean.are_all(platform, 60)?;
        leaks::no_file_names(platform, &[id])
    })
}

fn shows(console: &mut Console, line: &str, expected: &str) -> Result<()> {
    let shown = console.run(line)?;
    ensure!(shown.contains(expected), "`{line}` printed: {shown}");
    Ok(())
}

fn read_cd(drive: u8) -> String {
    format!("mount -t iso9660 -o ro /dev/sr{drive} /cd && cat /cd/driver; umount /cd")
}

fn import_drivers(platform: &Platform) -> Result<()> {
    let directory = tempfile::tempdir()?;
    fs::write(directory.path().join("driver"), "a driver\n")?;
    Cmd::new("genisoimage")
        .words("-quiet -r -o drivers.iso driver")
        .dir(directory.path())
        .ok()?;
    let import = platform
        .hearth("image import")
        .arg(directory.path().join("drivers.iso"));
    import.ok().map(drop)
}

fn changes_cds(platform: &Platform, console: &mut Console) -> Result<()> {
    platform
        .hearth("vm cdrom insert pc drivers --drive 2 --wait")
        .ok()?;
    wait::until_ok("the guest reads the new CD", 60, || {
        shows(console, &read_cd(1), "a driver")
    })?;
    for image in ["installer", "drivers"] {
        let delete = platform.hearth(&format!("image delete {image}"));
        delete.refused()?.says(&["in use by VM `pc`"])?;
    }
    platform.hearth("vm cdrom eject pc --wait").ok()?;
    shows(console, &read_cd(0), "No medium found")?;
    platform.hearth("image delete installer").ok().map(drop)
}
