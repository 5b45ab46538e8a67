//! Disks of the largest size that the API accepts can be migrated, replicated and brought back from a backup.
//!
//! Covers: plasmavmc-agent::transfer, plasmavmc-agent::storage, plasmavmc-agent::copy

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Platform, backup_target};

use super::{DiskFixture, SMALL_VM_ARGS, text};

const LARGEST_SIZE: &str = "16TiB";
/// The last 64 KiB of such a disk, in `qemu-io` syntax.
const LAST_RANGE: &str = "17592185978880 64k";

#[test]
fn the_largest_disks_are_snapshotted_moved_replicated_backed_up_and_restored() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let disks = DiskFixture { platform };
        disks.run(&[
            "cluster init --nodes 2",
            "config set plasmavmc.disk_percent 1000000000",
        ])?;
        // This pool has no marker file, so it counts as not mounted.
        let unmounted = platform.data().join("unmounted");
        fs::create_dir_all(&unmounted)?;
        platform
            .hearth("config set agent.pools.spare")
            .arg(unmounted)
            .ok()?;
        platform.up("--no-first-vm --nodes 2")?;
        backup_target::directory(platform, "backups")?;

        check_unusable_pool(&disks).context("an unusable pool")?;
        check_largest_size(&disks).context("the largest size")
    })
}

fn check_unusable_pool(disks: &DiskFixture<'_>) -> Result<()> {
    let reason = "cannot use its storage pool `spare`: ";
    disks.expect_refused("volume create lost --size 1MiB --pool spare", reason)?;
    disks.expect_refused(&format!("vm create lost {SMALL_VM_ARGS} --pool spare"), reason)
}

fn volume_path(disks: &DiskFixture<'_>, name: &str) -> Result<PathBuf> {
    let volume = disks.platform.json(&format!("volume show {name}"))?;
    let storage = match volume["class"].as_str() {
        Some("shared") => "shared".to_owned(),
        _ => format!("agent-{}", text(&volume, "node")?),
    };
    let directory = format!("{storage}/volumes/{}", text(&volume, "id")?);
    Ok(disks.platform.data().join(directory).join("disk.qcow2"))
}

/// Runs `qemu-io` with `options` on the end of a root disk and of a volume, each of which has its own byte.
fn access_ends(options: &str, verb: &str, paths: [PathBuf; 2]) -> Result<()> {
    for (byte, path) in (1..).zip(paths) {
        let command = format!("{verb} -P {byte} {LAST_RANGE}");
        Cmd::new("qemu-io").words(options).arg(command).arg(path).ok()?;
    }
    Ok(())
}

fn check_largest_size(disks: &DiskFixture<'_>) -> Result<()> {
    let paths = |vm, volume| anyhow::Ok([disks.root_disk_path(vm)?, volume_path(disks, volume)?]);
    // `-r -U` opens a disk read-only, despite the lock that a running QEMU holds.
    let expect_ends = |paths| access_ends("-r -U -c", "read", paths);
    disks.run(&[
        "node cordon node02",
        &format!("vm create big --image tiny --cpus 1 --memory 128MiB --disk {LARGEST_SIZE} --wait"),
        "vm stop big --force --wait",
        &format!("volume create data --size {LARGEST_SIZE} --wait"),
        "volume attach data big --wait",
        "node uncordon node02",
    ])?;
    access_ends("-c", "write", paths("big", "data")?)?;
    disks.run(&["vm snapshot create big marked --wait"])?;
    let backup = disks.back_up("big")?;
    disks.run(&[&format!("vm restore {backup} --name copy --wait")])?;
    expect_ends(paths("copy", "copy-data")?)?;

    for step in [
        "vm migrate big --to node02 --wait",
        "vm start big --wait",
        "vm migrate big --to node01 --wait",
    ] {
        disks.run(&[step])?;
        expect_ends(paths("big", "data")?).context(step)?;
    }

    disks.run(&[
        "vm stop big --force --wait",
        "vm replication set big --to node02",
        "vm replication run big --wait",
    ])
}
