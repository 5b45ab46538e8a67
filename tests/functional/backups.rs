//! `hearth backup` and `hearth vm restore` with a real guest, as docs/guides/backups.md describes them.
//!
//! Covers: plasmavmc-backups, hearth-backup, plasmavmc-agent::transfer, plasmavmc-hypervisor::export,
//! plasmavmc-store::backups, hearth::backup, hearth::local_backup

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, backup_target, exec};
use serde_json::Value;

fn text(value: &Value) -> Result<&str> {
    value.as_str().context("no such field")
}

const BOOT_LIMIT_S: u64 = 180;

/// Writes `word` to the root disk and to the volume of the VM `web`.
fn write_markers(platform: &Platform, word: &str) -> Result<()> {
    exec::eventually(platform, "web", "ls /dev/vdb", "/dev/vdb", BOOT_LIMIT_S)?;
    let script = format!("echo {word}-root > /data/f; echo {word}-volume > /dev/vdb; sync");
    exec::shell(platform, "web", &script).map(drop)
}

fn expect_markers(platform: &Platform, vm: &str, word: &str) -> Result<()> {
    let script = "echo $(cat /data/f; head -n 1 /dev/vdb)";
    let expected = format!("{word}-root {word}-volume");
    exec::eventually(platform, vm, script, &expected, BOOT_LIMIT_S)
}

fn back_up(platform: &Platform, vm: &str) -> Result<Value> {
    platform.json(&format!("backup create {vm} --wait"))
}

/// `backup verify --boot` boots a temporary VM from a backup, and must leave nothing behind.
fn check_boot_tests(platform: &Platform, bootable_backup: &str) -> Result<()> {
    let before = platform.allocations()?;
    let verify = platform
        .hearth(&format!("backup verify {bootable_backup} --boot"))
        .timeout_s(300);
    verify
        .ok()?
        .expect_text(&["ok, booted", "its guest agent answered"])?;

    // The boot test of a blank disk fails.
    platform.hearth("vm create blank --disk 16MiB --wait").ok()?;
    let blank = back_up(platform, "blank")?;
    platform.hearth("vm delete blank --wait").ok()?;
    let verify = platform.hearth(&format!("backup verify {} --boot", text(&blank["id"])?));
    verify
        .timeout_s(300)
        .expect_failure()?
        .expect_text(&["the guest did not come up"])?;
    ensure!(
        platform.allocations()? == before,
        "a boot test has left a VM or a volume"
    );
    let groups = platform.hearth("security-group list").ok()?.stdout;
    ensure!(!groups.contains("boot-test"), "{groups}");
    Ok(())
}

#[test]
fn a_guest_is_restored_from_its_backups() -> Result<()> {
    if test_env::requires_full("backing up and restoring a guest") {
        return Ok(());
    }
    Platform::scenario(&[], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        let repository = platform.data().with_file_name("repository");
        let passphrase = platform.data().with_file_name("passphrase");
        fs::write(&passphrase, "correct horse\n")?;
        let create = platform
            .hearth("backup target create nas --directory")
            .arg(&repository);
        create.arg("--passphrase-file").arg(&passphrase).ok()?;
        platform.hearth("vm create web --image tiny --wait").ok()?;
        platform.hearth("volume create data --size 64MiB --wait").ok()?;
        platform.hearth("volume attach data web --wait").ok()?;

        write_markers(platform, "first")?;
        let first = back_up(platform, "web")?;
        write_markers(platform, "second")?;
        // The changes are still known after the guest has shut down and started again.
        platform.hearth("vm stop web --wait").ok()?;
        platform.hearth("vm start web --wait").ok()?;
        expect_markers(platform, "web", "second")?;
        let second = back_up(platform, "web")?;
        ensure!(
            first["incremental"] == false && second["incremental"] == true,
            "{first} {second}"
        );
        ensure!(second["consistency"] == "filesystem", "{second}");
        let first_id = text(&first["id"])?;
        let second_id = text(&second["id"])?;
        check_boot_tests(platform, second_id)?;

        platform
            .hearth(&format!("vm restore {first_id} --overwrite --wait"))
            .ok()?;
        expect_markers(platform, "web", "first")?;

        // An incremental backup needs neither its predecessor, nor its VM, nor its image.
        platform.hearth(&format!("backup delete {first_id}")).ok()?;
        platform.hearth("backup target gc nas --wait").ok()?;
        platform.hearth("vm delete web --wait").ok()?;
        platform.hearth("volume delete data --wait").ok()?;
        platform.hearth("image delete tiny").ok()?;
        platform
            .hearth(&format!("vm restore {second_id} --name copy --start --wait"))
            .ok()?;
        expect_markers(platform, "copy", "second")?;

        check_schedule_retention(platform)
    })
}

/// A schedule that keeps one backup deletes the older one.
fn check_schedule_retention(platform: &Platform) -> Result<()> {
    platform.hearth("vm stop copy --force --wait").ok()?;
    platform
        .hearth("backup schedule create nightly --schedule yearly --all --keep-last 1 --verify")
        .ok()?;
    for _ in 0..2 {
        platform.hearth("backup schedule run nightly --wait").ok()?;
    }
    let listed = platform.json("backup list --vm copy")?;
    ensure!(listed[0]["consistency"] == "stopped", "{listed}");
    ensure!(listed[0]["incremental"] == true, "{listed}");
    ensure!(listed[1].is_null(), "{listed}");
    Ok(())
}

/// Returns the identity of the guest `app`: its address, the UUID, MAC address and disk serials that QEMU
/// gives it, and the instance id on its cloud-init seed drive.
fn identity(platform: &Platform) -> Result<Vec<String>> {
    // The text that precedes each value in QEMU's command line or in the seed drive.
    const UUID_PREFIX: &str = "-uuid ";
    const MAC_PREFIX: &str = "52:54:";
    const SERIAL_PREFIX: &str = r#""serial":""#;
    const INSTANCE_ID_PREFIX: &str = r#""instance-id": ""#;

    let mut processes = platform.sandbox().processes().into_iter();
    let (_, command_line) = processes
        .find(|(_, line)| line.contains("guest=app"))
        .context("no guest runs")?;
    let vm = platform.json("vm show app")?;
    let seed_path = format!("agent-node01/seeds/{}.iso", text(&vm["id"])?);
    let seed = fs::read(platform.data().join(seed_path))?;
    let command_line_and_seed = format!("{command_line} {}", String::from_utf8_lossy(&seed));

    let mut values = vec![
        vm["address"].to_string(),
        platform.json("volume show state")?["serial"].to_string(),
    ];
    for prefix in [UUID_PREFIX, MAC_PREFIX, SERIAL_PREFIX, INSTANCE_ID_PREFIX] {
        ensure!(
            command_line_and_seed.contains(prefix),
            "no {prefix} in {command_line}"
        );
        values.extend(words_after(prefix, &command_line_and_seed));
    }
    Ok(values)
}

/// Returns the word that follows each occurrence of `prefix`.
fn words_after(prefix: &str, haystack: &str) -> Vec<String> {
    haystack
        .split(prefix)
        .skip(1)
        .filter_map(|rest| rest.split([' ', ',', '"']).next())
        .map(str::to_owned)
        .collect()
}

/// Checks that the VM `app` keeps its [`identity`] through a rollback and two restores. Then adds a second
/// backup target for [`check_backup_stops_at_reserve`].
///
/// The test in `backup_options.rs` calls this on a cluster that has one backup target.
pub(super) fn check_identity_survives_rollback_and_restore(platform: &Platform) -> Result<()> {
    let run_and_wait = |commands: &[&str]| -> Result<()> {
        for args in commands {
            platform.hearth(args).arg("--wait").ok()?;
        }
        Ok(())
    };
    let create_stopped = [
        "vm create app --image tiny --memory 96MiB --volume-class shared",
        "vm stop app --force",
        "volume create state --size 1MiB",
        "volume attach state app",
    ];
    let delete = ["vm delete app", "volume delete state"];
    run_and_wait(&create_stopped)?;
    run_and_wait(&["vm start app"])?;
    let original = identity(platform)?;
    let backup = back_up(platform, "app")?;
    let expect_original_identity = |after: &str| {
        let current = identity(platform)?;
        ensure!(
            current == original,
            "after {after}: {current:?} instead of {original:?}"
        );
        Ok(())
    };

    // New user data would change the instance id. The rollback must bring the original back.
    let user_data = platform.sandbox().path().join("user-data");
    fs::write(&user_data, "#!/bin/sh\n")?;
    run_and_wait(&[
        "vm snapshot create app before",
        &format!("vm update app --user-data {}", user_data.display()),
        "vm snapshot rollback app before",
    ])?;
    expect_original_identity("a rollback")?;

    // Restore the deleted VM, to another storage class.
    let restore = format!("vm restore {}", text(&backup["id"])?);
    run_and_wait(&delete)?;
    run_and_wait(&[&format!("{restore} --volume-class local"), "vm start app"])?;
    expect_original_identity("a restore")?;

    // Restore over a new VM that has the same name but its own identity.
    run_and_wait(&delete)?;
    run_and_wait(&create_stopped)?;
    run_and_wait(&[&format!("{restore} --overwrite"), "vm start app"])?;
    expect_original_identity("a restore into another VM")?;
    check_backup_stops_at_reserve(platform)
}

/// A backup fails rather than use the reserve, the space that is kept free on the target's file system.
fn check_backup_stops_at_reserve(platform: &Platform) -> Result<()> {
    // The target is a 16 MiB file system on a loop device.
    let create_and_mount = [
        "truncate -s 16M small.img",
        "mkfs.ext4 -q -m 0 small.img",
        "mkdir small",
        "mount -o loop small.img small",
    ];
    if sandbox_shell(platform, &create_and_mount.join("; ")).run()?.code != Some(0) {
        test_env::unsupported("cannot mount a loop device");
        return Ok(());
    }
    // The file system is unmounted even if the check fails.
    let result = expect_backup_to_full_target_fails(platform);
    sandbox_shell(platform, "umount --lazy small").ok()?;
    result
}

/// Makes the mounted directory `small` a backup target, fills 11 MiB of it, and tries to back up `app`.
fn expect_backup_to_full_target_fails(platform: &Platform) -> Result<()> {
    backup_target::directory(platform, "small")?;
    sandbox_shell(platform, "fallocate -l 11M small/other").ok()?;
    platform
        .hearth("backup create app --target small --wait")
        .expect_failure()?
        .expect_text(&["no space left for backups"])
        .map(drop)
}

fn sandbox_shell(platform: &Platform, script: &str) -> Cmd {
    Cmd::new("sh")
        .arg("-ec")
        .arg(script)
        .dir(platform.sandbox().path())
}
