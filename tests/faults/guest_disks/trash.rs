//! Deleted and overwritten disks can be restored from the trash.
//!
//! Each version of a disk is marked with its own byte, which shows which version a restore has
//! brought back. The checks run in order, and each uses what the previous ones left.
//!
//! `trash restore --overwrite` swaps disks: the disks that it replaces go into the trash in turn.
//!
//! Covers: plasmavmc-agent::trash, plasmavmc-vms::trash, plasmavmc-store::trash, hearth::trash

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, backup_target, leaks, store, wait};

use super::{DiskFixture, SMALL_VM_ARGS, text};

// The byte that marks each version of a disk.
const ORIGINAL: u8 = 1;
const AFTER_SNAPSHOT: u8 = 2;
const AFTER_BACKUP: u8 = 3;
const SHARED_ROOT: u8 = 4;
const UPLOADED: u8 = 5;

#[test]
fn deleted_and_replaced_disks_are_restored_from_the_trash() -> Result<()> {
    Platform::light_scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.hearth("cluster init --nodes 1").ok()?;
        // The volumes get a small file system, which `check_low_disk_space` fills.
        platform
            .sandbox()
            .mount_tmpfs(&platform.data().join("agent-node01/volumes"), 400 << 20)?;
        platform.up("--no-first-vm --nodes 1")?;
        backup_target::directory(platform, "backups")?;
        let disks = DiskFixture { platform };
        check_deleted_vm(&disks).context("a deleted VM")?;
        check_overwritten_vm(&disks).context("an overwritten VM")?;
        check_shared_root(&disks).context("a shared root disk")?;
        check_volumes(&disks).context("volumes")?;
        check_deleted_image(&disks).context("a deleted image")?;
        check_shares(&disks).context("the projects' shares")?;
        check_low_disk_space(&disks).context("low disk space")
    })
}

/// Leaves the VM `web` with two NICs, the volume `data` and the snapshot `first`. Both disks are `ORIGINAL`.
fn check_deleted_vm(disks: &DiskFixture<'_>) -> Result<()> {
    disks.run(&[
        "network create back --subnet 10.9.0.0/24",
        &format!("vm create web {SMALL_VM_ARGS} --label tier=front --nic network=back"),
        "volume create data --size 8MiB --wait",
    ])?;
    disks.upload("data", ORIGINAL)?;
    disks.mark("web", ORIGINAL)?;
    disks.run(&[
        "volume attach data web --wait",
        "vm snapshot create web first --wait",
    ])?;
    disks.mark("web", AFTER_SNAPSHOT)?;
    let before = disks.platform.vm("web")?;

    // A new VM takes the deleted VM's name and the last of the quota.
    disks.run(&[
        "quota set --vms 1",
        "vm delete web --wait",
        &format!("vm create web {SMALL_VM_ARGS}"),
        "project create other",
    ])?;
    disks.expect_trash(&["web deleted"])?;
    disks.expect_refused("--project other trash restore web", "not in the trash")?;
    disks.expect_refused("trash restore web", "--name")?;
    disks.expect_refused("trash restore web --name www", "quota")?;

    // Once the name and the quota are free, the VM returns with its identity, disk and snapshot.
    disks.run(&[
        "quota set --vms 9",
        "vm delete web --purge --wait",
        "trash restore web",
    ])?;
    disks.expect_trash(&[])?;
    let after = disks.platform.vm("web")?;
    for field in ["id", "nics", "labels", "volumes"] {
        ensure!(
            after[field] == before[field],
            "{field} of {before} became {after}"
        );
    }
    disks.start_and_expect_mark("web", AFTER_SNAPSHOT)?;
    disks.run(&["vm snapshot rollback web first --wait"])?;
    disks.start_and_expect_mark("web", ORIGINAL)
}

/// Restoring a backup over `web` puts its disks into the trash, so the overwrite can be undone.
fn check_overwritten_vm(disks: &DiskFixture<'_>) -> Result<()> {
    let backup = disks.back_up("web")?;
    disks.mark("web", AFTER_BACKUP)?;
    disks.upload("data", AFTER_BACKUP)?;
    // The upload has put the volume's old contents into the trash, so they are purged first. The restore as
    // a new VM overwrites nothing, and so adds nothing to the trash.
    disks.run(&[
        "trash purge data",
        &format!("vm restore {backup} --overwrite --wait"),
        &format!("vm restore {backup} --name new --wait"),
    ])?;
    disks.expect_trash(&["web replaced"])?;

    // Undoing the overwrite is refused while it would lose a snapshot.
    disks.expect_refused("trash restore web", "--overwrite")?;
    disks.run(&["vm snapshot create web later --wait"])?;
    disks.expect_refused("trash restore web --overwrite", "`later`")?;
    disks.run(&["vm snapshot delete web later --wait"])?;
    disks.platform.wait_until_settled("web", "stopped", 30)?;
    disks.run(&["trash restore web --overwrite"])?;
    disks.start_and_expect_mark("web", AFTER_BACKUP)?;
    disks.expect_volume_contents("data", AFTER_BACKUP)?;

    // The disks that the undo replaced hold the backup's contents. They can be restored as another VM.
    wait::until_ok("the swapped disks are in the trash", 30, || {
        ensure!(disks.platform.json("trash show web")?["volumes"][0] == "data");
        Ok(())
    })?;
    disks.run(&["trash restore web --name copy"])?;
    disks.start_and_expect_mark("copy", ORIGINAL)?;
    let copy = disks.platform.vm("copy")?;
    ensure!(copy["nics"].as_array().map(Vec::len) == Some(2), "{copy}");
    let copied_volume = copy["volumes"][0].as_str().context("no volume")?;
    disks.expect_volume_contents(copied_volume, ORIGINAL)?;

    // Once the VMs are deleted, nothing is left of them. That includes `pin.json`, which records that a
    // snapshot needs a volume's layers.
    let ids = [text(&disks.platform.vm("web")?, "id")?, text(&copy, "id")?];
    disks.run(&[
        "vm snapshot rollback copy first --wait",
        "vm delete copy --wait",
        "vm delete web --wait",
        "vm delete new --wait",
    ])?;
    leaks::assert_no_vm_files(disks.platform, &ids)?;
    let pins = Cmd::new("find")
        .arg(disks.platform.data().join("agent-node01/volumes"))
        .words("-name pin.json")
        .ok()?;
    ensure!(pins.stdout.is_empty(), "{pins}");
    Ok(())
}

/// A VM whose root disk is a shared volume returns with its disk and MAC address, even if its IP address is
/// taken.
fn check_shared_root(disks: &DiskFixture<'_>) -> Result<()> {
    disks.run(&[&format!("vm create db {SMALL_VM_ARGS} --volume-class shared")])?;
    disks.mark("db", SHARED_ROOT)?;
    let before = disks.platform.vm("db")?;
    // Another VM takes the address while `db` is in the trash.
    let create_successor = format!(
        "vm create heir {SMALL_VM_ARGS} --address {}",
        text(&before, "address")?
    );
    disks.run(&["vm delete db --wait", &create_successor, "trash restore db"])?;
    let after = disks.platform.vm("db")?;
    ensure!(after["address"] != before["address"], "{after}");
    ensure!(after["nics"][0]["mac"] == before["nics"][0]["mac"], "{after}");
    disks.start_and_expect_mark("db", SHARED_ROOT)?;
    let id = text(&disks.platform.json("volume show db")?, "id")?;
    disks.run(&["vm delete db --wait"])?;
    leaks::assert_no_vm_files(disks.platform, &[id])
}

/// A volume is restored after a deletion, and after an upload. `data` holds `AFTER_BACKUP` at the start.
fn check_volumes(disks: &DiskFixture<'_>) -> Result<()> {
    // A new volume takes the name, so the deleted volume returns as `former`.
    let id = text(&disks.platform.json("volume show data")?, "id")?;
    disks.run(&[
        "volume delete data --wait",
        "volume create data --size 8MiB --wait",
    ])?;
    ensure!(disks.platform.json("trash restore data --name former")?["id"] == id);
    disks.expect_volume_contents("former", AFTER_BACKUP)?;

    // Undo an upload.
    disks.upload("former", UPLOADED)?;
    disks.run(&["trash restore former --overwrite"])?;
    disks.expect_volume_contents("former", AFTER_BACKUP)?;
    wait::until_ok("the swapped disk is in the trash", 30, || {
        disks.expect_trash(&["former replaced"])
    })
}

/// The trash holds the image of a deleted VM, until the last item that needs it is gone.
fn check_deleted_image(disks: &DiskFixture<'_>) -> Result<()> {
    let platform = disks.platform;
    let import = platform.hearth("image import").arg(platform.image());
    import.words("--name own").ok()?;
    let image_names = || -> Result<Vec<String>> {
        let images = platform.json("image list")?;
        let images = images.as_array().context("no list")?.iter();
        images.map(|image| text(image, "name")).collect()
    };
    disks.run(&[
        "vm create heavy --image own --cpus 1 --memory 128MiB --wait",
        "vm delete heavy --wait",
        "image delete own",
    ])?;
    ensure!(image_names()? == ["tiny"]);
    ensure!(used_quota(disks, "default", "images")? == 0);

    disks.run(&["trash restore heavy"])?;
    let retired = image_names()?.remove(0);
    ensure!(retired.starts_with("own-retired-"), "{retired}");
    disks.run(&["vm delete heavy --wait"])?;
    let show_retired = format!("image show {retired}");
    disks.run(&[&show_retired, "trash purge heavy"])?;
    // Each deletion of an image also deletes the retired ones that have become unused.
    let import = platform.hearth("image import").arg(platform.image());
    import.words("--name own").ok()?;
    disks.run(&["image delete own"])?;
    disks.expect_refused(&show_retired, "not found")
}

fn used_quota(disks: &DiskFixture<'_>, project: &str, kind: &str) -> Result<u64> {
    let quota = disks.platform.json(&format!("--project {project} quota show"))?;
    let mut resources = quota["resources"].as_array().context("no resources")?.iter();
    let resource = resources.find(|resource| resource["kind"] == kind);
    resource
        .and_then(|resource| resource["used"].as_u64())
        .with_context(|| format!("no usage of {kind} in {quota}"))
}

/// A project that fills the trash loses its own items, although another project's item is older.
fn check_shares(disks: &DiskFixture<'_>) -> Result<()> {
    const MIB: u64 = 1 << 20;
    let upload = disks.platform.sandbox().path().join("large");
    fs::write(&upload, vec![UPLOADED; 2 << 20])?;
    disks.run(&["--project other volume create busy --size 2MiB --wait"])?;
    let overwrite = "--project other volume upload busy large --raw";
    disks.run(&[overwrite; 3])?;
    wait::until_true("the replaced disks are counted", 30, || {
        Ok(used_quota(disks, "other", "trash_bytes")? >= 4 * MIB)
    })?;
    let other_items = || {
        let items = disks.platform.json("--project other trash list")?;
        anyhow::Ok(items.as_array().map(Vec::len))
    };
    ensure!(other_items()? == Some(2));

    // Leave 1 MiB less than the 384 MiB that the agent keeps free.
    let volumes = disks.platform.data().join("agent-node01/volumes");
    let free_blocks = Cmd::new("stat").words("-f -c %a").arg(&volumes).ok()?;
    let free_bytes = free_blocks.stdout.trim().parse::<u64>()? * 4096;
    let filler_bytes = free_bytes
        .checked_sub(383 * MIB)
        .context("space is short already")?;
    fs::write(volumes.join("filler"), vec![1; usize::try_from(filler_bytes)?])?;
    wait::until_true("an item of `other` is purged", 30, || {
        Ok(other_items()? == Some(1))
    })?;
    disks.expect_trash(&["former replaced"])?;
    fs::remove_file(volumes.join("filler"))?;
    disks.run(&["--project other volume delete busy --purge --wait"])
}

/// The trash is emptied when space runs low, and a volume can be purged even on a full file system.
fn check_low_disk_space(disks: &DiskFixture<'_>) -> Result<()> {
    disks.run(&["volume delete former --wait"])?;
    let filler = disks.platform.data().join("agent-node01/volumes/filler");
    // The agent purges the trash to keep 384 MiB free. The file system has 400 MiB, so 32 MiB trigger a
    // purge.
    fs::write(&filler, vec![1; 32 << 20])?;
    wait::until_ok("the trash is emptied", 30, || disks.expect_trash(&[]))?;

    // `dd` fails when it has filled the file system.
    Cmd::new("dd")
        .words("if=/dev/zero bs=1M")
        .arg(format!("of={}", filler.display()))
        .expect_failure()?;
    disks.run(&["volume delete data --purge --wait"])
}
