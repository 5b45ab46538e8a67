//! Tests a single node, which holds the only copy of all data.
//!
//! Covers: flaredb-pd, flaredb-server, hearth-node, hearthd::store_check, hearth::missing_data, hearth::db::recover,
//! hearth::db, hearth::db::backup, hearth::cli::monitoring

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Platform, wait};

const MIB: u64 = 1 << 20;

#[test]
fn missing_data_is_reported_and_never_created_again() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let data = platform.data();
        // The checks make data go missing by moving it to this path, and move it back afterwards.
        let aside = platform.sandbox().path().join("aside");
        platform.up("--nodes 1 --no-first-vm")?;
        platform.hearth("db put DEFAULT k kept").ok()?;
        platform.hearth("down").ok()?;
        // `conf/.stores` records which stores the node has created. Remove it to imitate an earlier release,
        // which kept no such records.
        let _ = fs::remove_dir_all(data.join("conf/.stores"));

        check_chainfire_waits_for_its_data(platform, &aside)?;
        platform.hearth("down").ok()?;

        check_missing_parts_are_reported(platform, &aside)?;
        check_empty_data_dir_is_reported(platform, &aside)?;

        recover_from_permanent_loss(platform)?;

        check_reset_spares_backups(platform)
    })
}

/// Replaces Chainfire's directory with an empty one, as if its file system were not mounted. Chainfire must
/// wait, and start once its data appears.
fn check_chainfire_waits_for_its_data(platform: &Platform, aside: &Path) -> Result<()> {
    let data = platform.data();
    fs::rename(data.join("chainfire-1"), aside)?;
    fs::create_dir(data.join("chainfire-1"))?;
    platform
        .up_command("")
        .expect_failure()?
        .expect_text(&["critical: data-missing", "chainfire-1 is missing"])?;
    wait::until_ok("the Chainfire member waits for its data", 60, || {
        platform
            .hearth("logs chainfire-1 -n 1")
            .ok()?
            .expect_text(&["waiting"])
            .map(drop)
    })?;
    platform
        .hearth("status")
        .expect_failure()?
        .expect_text(&["critical: data-missing"])?;
    // The monitor does not wait for Chainfire's stage, as Aegis does.
    platform.pid("monitor")?;
    ensure!(platform.pid("aegis").is_err());
    // The rename fails unless Chainfire has left the directory empty.
    fs::rename(aside, data.join("chainfire-1"))?;
    platform.wait_until_healthy(120)?;
    platform.hearth("db get DEFAULT k").ok()?.expect_text(&["kept"])?;
    Ok(())
}

/// Removes one directory or key at a time. The command must report the loss, and must not create the part
/// again.
fn check_missing_parts_are_reported(platform: &Platform, aside: &Path) -> Result<()> {
    let data = platform.data();
    for (part, command) in [
        ("chainfire-1/raft", "status"),
        ("chainfire-1/state", "status"),
        ("flaredb-1", "status"),
        ("flaredb-1/raft", "status"),
        ("pki", "up"),
        ("pki/seal.key", "up"),
        ("pki/dns-seal.key", "up"),
        ("conf", "up"),
    ] {
        fs::rename(data.join(part), aside)?;
        platform
            .hearth(command)
            .expect_failure()?
            .expect_text(&["mount its file system"])
            .context(part)?;
        ensure!(!data.join(part).exists(), "{part} was created again");
        fs::rename(aside, data.join(part))?;
    }
    Ok(())
}

fn check_empty_data_dir_is_reported(platform: &Platform, aside: &Path) -> Result<()> {
    let data = platform.data();
    fs::rename(data, aside)?;
    fs::create_dir(data)?;
    platform
        .up_command("")
        .expect_failure()?
        .expect_text(&["held a cluster"])?;
    fs::rename(aside, data)?;
    Ok(())
}

/// A reset spares a backup repository in the data directory.
fn check_reset_spares_backups(platform: &Platform) -> Result<()> {
    let data = platform.data();
    let backups = data.join("plasmavmc/backups/repository.json");
    fs::create_dir(data.join("plasmavmc/backups"))?;
    fs::write(&backups, "{}")?;
    platform.hearth("reset --yes").ok()?;
    ensure!(backups.exists());
    ensure!(!data.join("plasmavmc/images").exists());
    Ok(())
}

/// Deletes data for good. The node starts again only after the operator has accepted each loss.
fn recover_from_permanent_loss(platform: &Platform) -> Result<()> {
    for lost in ["flaredb-1/state", "plasmavmc/images"] {
        fs::remove_dir_all(platform.data().join(lost))?;
    }
    platform
        .up_command("")
        .expect_failure()?
        .expect_text(&["hearth db recover", "--accept-data-loss plasmavmc"])?;
    platform
        .hearth("db recover")
        .expect_failure()?
        .expect_text(&["nothing was changed"])?;
    platform.hearth("db recover --yes").ok()?;
    platform.up("--accept-data-loss plasmavmc")?;
    platform.hearth("db put DEFAULT k new").ok().map(drop)
}

#[test]
fn an_administrator_deletes_a_vm_while_another_program_takes_all_free_space() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        // The file system is larger with `--full`, where the image has a disk of 512 MiB.
        let disk_bytes = test_env::size(400, 1024) * MIB;
        platform.sandbox().mount_tmpfs(platform.data(), disk_bytes)?;
        platform.up("--nodes 1 --no-first-vm")?;
        platform.hearth("vm create big --image tiny --wait").ok()?;

        let credentials = fs::read_to_string(platform.data().join("admin-credentials"))?;
        let password = credentials
            .lines()
            .find_map(|line| line.strip_prefix("password: "))
            .context("no password")?;
        let sign_in = || {
            platform
                .hearth("login --username admin --password-stdin")
                .stdin(password)
                .ok()
        };

        // Sign in repeatedly while a thread takes all space that becomes free.
        let chainfire_pid = platform.pid("chainfire-1")?;
        let filler = File::create(platform.data().join("filler"))?;
        let fill_disk = || {
            let mut writer = &filler;
            // The copy ends with an error once the disk is full.
            let _ = io::copy(&mut io::repeat(1).take(disk_bytes), &mut writer);
        };
        let done = AtomicBool::new(false);
        fill_disk();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    fill_disk();
                    std::thread::sleep(Duration::from_millis(10));
                }
            });
            let sign_in_result = (0..12).try_for_each(|_| sign_in().map(drop));
            done.store(true, Ordering::Relaxed);
            sign_in_result
        })?;
        ensure!(
            platform.pid("chainfire-1")? == chainfire_pid,
            "Chainfire has exited"
        );

        // The node also starts on the full disk, and the administrator can still sign in and delete the VM.
        platform.hearth("down --guest-timeout 1").ok()?;
        fill_disk();
        platform.up_command("").ok()?;
        fill_disk();
        sign_in()?;
        platform.hearth("vm delete big --wait").ok().map(drop)
    })
}
