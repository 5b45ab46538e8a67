//! Whatever the API accepts can be moved and brought back: disks of the largest size, and the largest number
//! of disks.
//!
//! Covers: plasmavmc-agent::transfer, plasmavmc-agent::storage, plasmavmc-agent::copy

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Platform, backup_target, wait};

use super::{DiskFixture, SMALL_VM_ARGS, text};

const LARGEST_SIZE: &str = "16TiB";
/// The last 64 KiB of such a disk, in `qemu-io` syntax.
const LAST_RANGE: &str = "17592185978880 64k";
const MOST_DATA_DISKS: usize = 24;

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
        check_largest_size(&disks).context("the largest size")?;
        check_most_disks(&disks).context("the most disks")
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

/// Returns the root disk and the volume `data` in the only replica of node02.
fn replica_paths(disks: &DiskFixture<'_>) -> Result<[PathBuf; 2]> {
    let agent = disks.platform.data().join("agent-node02");
    let mut replicas = fs::read_dir(agent.join("vms/.replicas"))?;
    let replica = replicas.next().context("no replica")??;
    let volume_id = text(&disks.platform.json("volume show data")?, "id")?;
    let volume = agent
        .join("volumes/.replicas")
        .join(replica.file_name())
        .join(volume_id);
    Ok([replica.path(), volume].map(|directory| directory.join("disk.qcow2")))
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

    // The first run copies everything, and the second, after a write, compares everything.
    disks.run(&["vm stop big --force --wait", "vm replication set big --to node02"])?;
    for run in ["the first run is applied", "the second run is applied"] {
        disks.run(&["vm replication run big --wait"])?;
        // The replica's node moves a run's files into place after it has committed the run.
        wait::until_ok(run, 30, || expect_ends(replica_paths(disks)?))?;
        access_ends("-c", "write", paths("big", "data")?)?;
    }

    // The disks of `big` move while it runs, and those of `copy` while it is stopped.
    disks.run(&[
        "vm start big --wait",
        "vm replication run big --wait",
        "vm replication delete big",
    ])?;
    for (vm, volume) in [("big", "data"), ("copy", "copy-data")] {
        disks.run(&[
            &format!("volume move {volume} --class shared --wait"),
            &format!("vm move-disk {vm} --class shared --wait"),
        ])?;
        expect_ends(paths(vm, volume)?).context(vm)?;
    }
    disks.run(&["vm stop big --force --wait"])
}

fn check_most_disks(disks: &DiskFixture<'_>) -> Result<()> {
    let data_disks = "--data-disk 1MiB ".repeat(MOST_DATA_DISKS);
    disks.run(&[&format!("vm create many {SMALL_VM_ARGS} {data_disks}")])?;
    disks.mark("many", 3)?;
    let first_volume = disks.platform.vm("many")?["volumes"][0].take();
    let first_volume = first_volume.as_str().context("no volume")?;
    disks.run(&[
        "vm snapshot create many first --wait",
        "vm migrate many --wait",
        "vm replication set many",
        "vm replication run many --wait",
        "vm replication delete many",
        "vm snapshot delete many first --wait",
        // A root disk that is a volume does not count against the limit.
        "vm move-disk many --class shared --wait",
        &format!("volume detach {first_volume} --wait"),
        &format!("volume attach {first_volume} many --wait"),
        "volume create extra --size 1MiB --class shared --wait",
    ])?;
    disks.expect_refused("volume attach extra many", "limit of 24 volumes")?;
    let backup = text(&disks.platform.json("backup create many --wait")?, "id")?;
    disks.run(&[
        &format!("vm restore {backup} --overwrite --wait"),
        &format!("vm restore {backup} --name again --wait"),
    ])?;
    disks.start_and_expect_mark("again", 3)
}
