//! A system boots from an ISO image under UEFI with Secure Boot and a TPM, installs itself on an empty disk,
//! and boots from that disk.
//!
//! The system has a command `marker`, which writes a text to both a UEFI variable and the TPM, and reads it
//! back. The test uses it to see whether the firmware state survives. All steps work on the VM `pc`.
//!
//! Covers: plasmavmc-hypervisor::kvm, plasmavmc-vms::cdrom, plasmavmc-vms::media, hearth::cdrom,
//! hearth::vm::show, hearth::vm::hardware

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Platform, installer_image, leaks, send_signal, store, wait};
use nix::sys::signal::Signal;

const BOOTED_MESSAGE: &str = "hearth-installer: booted from disk";
/// What `marker read` prints after `marker write survives`.
const EXPECTED_MARKERS: &str = "uefi=survives tpm=survives";
const BOOT_TIMEOUT_S: u64 = 600;
/// The guest numbers its CD drives from 0, and the CLI from 1.
const INSTALLER_DRIVE: u8 = 0;
const DRIVERS_DRIVE: u8 = 1;

#[test]
fn a_system_installs_itself_from_an_iso_and_keeps_its_firmware_state() -> Result<()> {
    if test_env::requires_full("the installation from an ISO image") {
        return Ok(());
    }
    let installer = installer_image()?;
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.up("--no-first-vm --nodes 2")?;
        let baseline = leaks::VmResources::capture(platform)?;
        platform
            .hearth("image import --name installer")
            .arg(&installer)
            .ok()?;
        import_drivers(platform)?;
        check_wrong_media_are_refused(platform)?;
        install_and_write_markers(platform)?;
        check_live_migration(platform)?;
        check_paused_migration(platform)?;

        // Crash QEMU. The leak checks below would find a swtpm that has outlived it.
        let id = platform.vm("pc")?["id"].as_str().context("no id")?.to_owned();
        let old_pid = platform.guest_pid(&id)?;
        send_signal(old_pid, Signal::SIGKILL);
        wait::until_ok("a new QEMU has started", 120, || {
            ensure!(platform.guest_pid(&id)? != old_pid);
            Ok(())
        })?;

        platform.hearth("vm delete pc --wait").ok()?;
        platform.hearth("image delete drivers").ok()?;
        baseline.wait_until_restored(platform, 60)?;
        leaks::assert_no_vm_files(platform, &[id])
    })
}

fn check_wrong_media_are_refused(platform: &Platform) -> Result<()> {
    for (command, message) in [
        ("vm create pc --image installer", "cannot boot as a disk"),
        (
            "vm create pc --cdrom tiny --disk 1GiB",
            "is a disk, not an ISO image",
        ),
    ] {
        platform
            .hearth(command)
            .expect_failure()?
            .expect_text(&[message])?;
    }
    Ok(())
}

fn install_and_write_markers(platform: &Platform) -> Result<()> {
    let options = "--secure-boot --tpm --disk-bus sata --nic-model e1000 --memory 512MiB";
    platform
        .hearth(&format!(
            "vm create pc --cdrom installer --disk 1GiB {options} --wait"
        ))
        .ok()?;
    let mut console = Console::open(platform.hearth("vm console pc"))?;
    console.expect("hearth-installer: installed to /dev/sda", BOOT_TIMEOUT_S)?;
    console.expect(BOOTED_MESSAGE, BOOT_TIMEOUT_S)?;

    // The installed system uses Secure Boot, and gets its address through the emulated NIC.
    expect_output(
        &mut console,
        "dmesg | grep -i 'secure boot'",
        "Secure boot enabled",
    )?;
    expect_output(
        &mut console,
        "ip link set eth0 up; udhcpc -n -q -s /bin/true",
        &platform.address("pc")?.to_string(),
    )?;

    ensure!(!console.run("marker read")?.contains("survives"));
    expect_output(
        &mut console,
        "marker write survives; marker read",
        EXPECTED_MARKERS,
    )?;
    check_cd_changes(platform, &mut console).context("changing CDs")?;
    Ok(())
}

/// Expects the markers and the drivers CD from [`install_and_write_markers`].
fn check_live_migration(platform: &Platform) -> Result<()> {
    platform.hearth("vm migrate pc --wait").timeout_s(600).ok()?;
    let mut console = Console::open(platform.hearth("vm console pc"))?;
    expect_output(&mut console, "marker read", EXPECTED_MARKERS).context("after a live migration")?;
    expect_output(&mut console, &read_cd_command(DRIVERS_DRIVE), "a driver")?;
    Ok(())
}

/// The guest is never resumed on the target node, but its UEFI and TPM state must be there when it
/// restarts.
fn check_paused_migration(platform: &Platform) -> Result<()> {
    for command in ["pause pc", "migrate pc", "stop pc --force", "start pc"] {
        platform
            .hearth(&format!("vm {command} --wait"))
            .timeout_s(600)
            .ok()?;
    }
    let mut console = Console::open(platform.hearth("vm console pc"))?;
    console.expect(BOOTED_MESSAGE, BOOT_TIMEOUT_S)?;
    expect_output(&mut console, "marker read", EXPECTED_MARKERS).context("after a stop and a start")?;
    Ok(())
}

fn expect_output(console: &mut Console, command: &str, expected: &str) -> Result<()> {
    let output = console.run(command)?;
    ensure!(output.contains(expected), "`{command}` printed: {output}");
    Ok(())
}

/// Returns a guest command that prints the file `driver` of the CD in `drive`.
fn read_cd_command(drive: u8) -> String {
    format!("mount -t iso9660 -o ro /dev/sr{drive} /cd && cat /cd/driver; umount /cd")
}

/// Imports the ISO image `drivers`, which holds only the file `driver`.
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

/// Inserts the drivers CD, which stays in, and ejects the installer. An image cannot be deleted while it is
/// in a drive.
fn check_cd_changes(platform: &Platform, console: &mut Console) -> Result<()> {
    platform
        .hearth("vm cdrom insert pc drivers --drive 2 --wait")
        .ok()?;
    wait::until_ok("the guest reads the new CD", 60, || {
        expect_output(console, &read_cd_command(DRIVERS_DRIVE), "a driver")
    })?;
    for image in ["installer", "drivers"] {
        let delete = platform.hearth(&format!("image delete {image}"));
        delete.expect_failure()?.expect_text(&["in use by VM `pc`"])?;
    }
    platform.hearth("vm cdrom eject pc --wait").ok()?;
    expect_output(console, &read_cd_command(INSTALLER_DRIVE), "No medium found")?;
    platform.hearth("image delete installer").ok().map(drop)
}
