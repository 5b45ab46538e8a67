//! Disks that are missing on their node, for example because their file system is not mounted.
//!
//! The test creates the VM `web` with the volume `data` attached, the stopped VM `old`, and the detached
//! volume `spare`. The checks run in order, and each uses what the previous ones left. A *finding* is a
//! problem that `hearth status` reports; the command fails while a disk is missing.
//!
//! Covers: plasmavmc-agent::disks, plasmavmc-agent::presence, plasmavmc-agent::holdings, plasmavmc-store::disks

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, backup_target, wait};

use super::{DiskFixture, SMALL_VM_ARGS};

// The bytes with which the test fills disks, to recognize their contents later.
const ROOT_MARK: u8 = 1;
const VOLUME_MARK: u8 = 2;
const REPLACEMENT_MARK: u8 = 3;

#[test]
fn a_missing_disk_is_reported_and_never_recreated() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        backup_target::directory(platform, "backups")?;
        let disks = DiskFixture { platform };
        for vm in ["web", "old"] {
            disks.run(&[&format!("vm create {vm} {SMALL_VM_ARGS}")])?;
            disks.mark(vm, ROOT_MARK)?;
        }
        for volume in ["data", "spare"] {
            disks.run(&[&format!("volume create {volume} --size 8MiB --wait")])?;
            disks.upload(volume, VOLUME_MARK)?;
        }
        disks.run(&["volume attach data web --wait"])?;
        let backup = disks.back_up("web")?;
        check_late_mount(&disks).context("a late mount")?;
        check_lost_files(&disks, &backup).context("lost files")?;
        check_truncated_disk(&disks, &backup).context("a truncated disk")?;
        check_loss_during_resize(&disks).context("a volume lost during a resize")?;
        check_lost_firmware_state(&disks).context("lost UEFI variables")
    })
}

/// The agent starts before its file system is mounted, and recovers when the disks appear.
fn check_late_mount(disks: &DiskFixture<'_>) -> Result<()> {
    let platform = disks.platform;
    let root = disks.root_disk_path("web")?;
    let agent_dir = platform.data().join("agent-node01");
    let hidden_dir = platform.sandbox().path().join("away");
    disks.run(&["vm start web --wait"])?;

    // Restart the node with an empty agent directory.
    disks.run(&["down --guest-timeout 1"])?;
    fs::rename(&agent_dir, &hidden_dir)?;
    fs::create_dir(&agent_dir)?;
    platform.up("--no-first-vm")?;
    disks.wait_for_status(&[
        "disk-missing",
        "default/web lacks",
        "default/old lacks",
        "default/spare",
    ])?;
    disks.expect_refused("status", &root.to_string_lossy())?;
    platform.wait_until_settled("web", "failed", 30)?;
    disks
        .hearth("vm show web")
        .ok()?
        .expect_text(&[&root.to_string_lossy()])?;

    // Nothing may read the missing disks, or create empty ones in their place.
    for command in [
        "backup create web --wait",
        "backup create old --wait",
        "vm snapshot create old now --wait",
        "vm clone old twin --wait",
        "vm update old --disk 2GiB",
        "image create golden --from-vm old",
        "volume download data got",
        "volume download spare got",
    ] {
        disks.expect_refused(command, "is missing")?;
    }
    let new_files = Cmd::new("find")
        .arg(&agent_dir)
        .words("-path */vms/* -o -path */volumes/*")
        .ok()?;
    ensure!(new_files.stdout.is_empty(), "{new_files}");
    ensure!(platform.guests().is_empty(), "{new_files}");

    // To a running agent, this atomic exchange looks like a mount.
    let cwd = nix::fcntl::AT_FDCWD;
    let exchange = nix::fcntl::RenameFlags::RENAME_EXCHANGE;
    nix::fcntl::renameat2(cwd, &hidden_dir, cwd, &agent_dir, exchange)?;
    wait::until_ok("the findings are gone", 90, || disks.run(&["status"]))?;
    platform.wait_until_settled("web", "running", 60)?;
    disks.start_and_expect_mark("web", ROOT_MARK)?;
    disks.expect_volume_contents("spare", VOLUME_MARK)
}

/// QEMU would read the missing end of a disk as zeroes. Nothing may copy it, whether or not its guest runs.
fn check_truncated_disk(disks: &DiskFixture<'_>, backup: &str) -> Result<()> {
    let root = fs::File::options()
        .write(true)
        .open(disks.root_disk_path("web")?)?;
    let length = root.metadata()?.len();
    root.set_len(length / 2)?;
    disks.expect_refused("backup create web --wait", "is truncated")?;
    // The guest's next allocation would extend the file like this.
    root.set_len(length + (16 << 20))?;
    disks.run(&["vm stop web --force --wait"])?;
    disks.expect_refused("backup create web --wait", "is truncated")?;
    disks.wait_for_status(&["default/web lacks", "is truncated"])?;
    disks.run(&[&format!("vm restore {backup} --overwrite --wait")])?;
    disks.start_and_expect_mark("web", ROOT_MARK)
}

/// Files are lost for good. A backup brings back `web` and `data`; `old` and `spare` can still be deleted.
fn check_lost_files(disks: &DiskFixture<'_>, backup: &str) -> Result<()> {
    disks.run(&[
        "vm stop web --force --wait",
        "volume attach spare old --wait",
        "vm snapshot create old kept --wait",
    ])?;
    let volumes = disks.platform.data().join("agent-node01/volumes");
    let volume_dir = |name| {
        let volume = disks.platform.json(&format!("volume show {name}"))?;
        anyhow::Ok(volumes.join(super::text(&volume, "id")?))
    };

    // Damage each of the four disks in a different way.
    fs::remove_dir_all(volume_dir("data")?)?;
    fs::write(volume_dir("spare")?.join("disk.qcow2"), "")?;
    fs::remove_file(disks.root_disk_path("web")?)?;
    // `old` loses the layer below its active one, which holds the snapshot.
    let old_vm_dir = disks.root_disk_path("old")?.with_file_name("");
    Cmd::new("find")
        .arg(old_vm_dir)
        .words("-name layer-* -delete")
        .ok()?;
    disks.wait_for_status(&["default/web lacks", "/layer-", "no valid qcow2 header"])?;

    disks.run(&[
        &format!("vm restore {backup} --overwrite --wait"),
        "vm snapshot delete old kept --wait",
        "volume detach spare --wait",
        "vm delete old --wait",
        "volume delete spare --wait",
    ])?;
    disks.start_and_expect_mark("web", ROOT_MARK)?;
    disks.expect_volume_contents("data", VOLUME_MARK)?;
    disks.run(&["status"])
}

/// The resize of a lost volume cannot finish, but must not block an upload that replaces the volume's
/// contents.
fn check_loss_during_resize(disks: &DiskFixture<'_>) -> Result<()> {
    disks.run(&["volume create grown --size 8MiB --wait"])?;
    let id = super::text(&disks.platform.json("volume show grown")?, "id")?;
    fs::remove_dir_all(disks.platform.data().join("agent-node01/volumes").join(id))?;
    disks.run(&["volume resize grown 16MiB"])?;
    disks.expect_refused("volume download grown got", "is missing")?;
    disks.upload("grown", REPLACEMENT_MARK)?;
    disks.expect_volume_contents("grown", REPLACEMENT_MARK)?;
    // `expect_volume_contents` has left the volume in the file `download`. It has the new size.
    let download = disks.platform.sandbox().path().join("download");
    ensure!(fs::metadata(download)?.len() == 16 << 20);
    Ok(())
}

/// A VM that has lost its UEFI variables does not start until the operator accepts the loss.
fn check_lost_firmware_state(disks: &DiskFixture<'_>) -> Result<()> {
    let boot_once_with_uefi = [
        "vm update web --firmware uefi",
        "vm start web --wait",
        "vm stop web --force --wait",
    ];
    disks.run(&["vm stop web --force --wait", "vm snapshot create web bios --wait"])?;
    disks.run(&boot_once_with_uefi)?;
    // A rollback to the BIOS snapshot removes the UEFI variables deliberately, so this does not count as a
    // loss.
    disks.run(&["vm snapshot rollback web bios --wait"])?;
    disks.run(&boot_once_with_uefi)?;

    // Deleting the file does count. The loss is reported, and the file is not recreated.
    let variables = disks.root_disk_path("web")?.with_file_name("efivars.fd");
    fs::remove_file(&variables)?;
    disks.run(&["vm start web"])?;
    disks.wait_for_status(&["efivars.fd"])?;
    ensure!(!variables.exists());
    // With this file, the operator accepts the loss and lets the VM start with new variables.
    fs::write(variables.with_file_name("firmware-reset"), "")?;
    disks.platform.wait_until_settled("web", "running", 30)?;
    // The firmware ignores the power button, and would keep a core busy during the shutdown.
    disks.run(&["vm stop web --force --wait"])
}
