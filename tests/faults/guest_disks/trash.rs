//! Deleted and overwritten disks can be restored from the trash.
//!
//! Covers: plasmavmc-agent::trash, plasmavmc-vms::trash, plasmavmc-store::trash, hearth::trash

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, backup_target, leaks, store, wait};

use super::{Disks, SMALL, text};

#[test]
fn deleted_and_replaced_disks_are_restored_from_the_trash() -> Result<()> {
    Platform::light_scenario(&[store::NEED], |platform| {
        platform.hearth("cluster init --nodes 1").ok()?;
        platform
            .sandbox()
            .mount_small(&platform.data().join("agent-node01/volumes"), 400 << 20)?;
        platform.up("--no-first-vm --nodes 1")?;
        backup_target::directory(platform, "backups")?;
        let disks = Disks(platform);
        deleted_vm(&disks).context("a deleted VM")?;
        overwritten_vm(&disks).context("an overwritten VM")?;
        shared_root(&disks).context("a shared root disk")?;
        volumes(&disks).context("volumes")?;
        short_of_space(&disks).context("low disk space")
    })
}

fn deleted_vm(disks: &Disks<'_>) -> Result<()> {
    disks.run(&[
        "network create back --subnet 10.9.0.0/24",
        &format!("vm create web {SMALL} --label tier=front --nic network=back"),
        "volume create data --size 8MiB --wait",
    ])?;
    disks.upload("data", 1)?;
    disks.mark("web", 1)?;
    disks.run(&[
        "volume attach data web --wait",
        "vm snapshot create web first --wait",
    ])?;
    disks.mark("web", 2)?;
    let before = disks.0.vm("web")?;
    disks.run(&[
        "quota set --vms 1",
        "vm delete web --wait",
        &format!("vm create web {SMALL}"),
        "project create other",
    ])?;
    disks.trash_is(&["web deleted"])?;
    disks.refuses("--project other trash restore web", "not in the trash")?;
    disks.refuses("trash restore web", "--name")?;
    disks.refuses("trash restore web --name www", "quota")?;
    disks.run(&[
        "quota set --vms 9",
        "vm delete web --purge --wait",
        "trash restore web",
    ])?;
    disks.trash_is(&[])?;
    let after = disks.0.vm("web")?;
    for field in ["id", "nics", "labels", "volumes"] {
        ensure!(
            after[field] == before[field],
            "{field} of {before} became {after}"
        );
    }
    disks.starts_with("web", 2)?;
    disks.run(&["vm snapshot rollback web first --wait"])?;
    disks.starts_with("web", 1)
}

fn overwritten_vm(disks: &Disks<'_>) -> Result<()> {
    let backup = disks.back_up("web")?;
    disks.mark("web", 3)?;
    disks.upload("data", 3)?;
    disks.run(&[
        "trash purge data",
        &format!("vm restore {backup} --overwrite --wait"),
        &format!("vm restore {backup} --name new --wait"),
    ])?;
    disks.trash_is(&["web replaced"])?;
    disks.refuses("trash restore web", "--overwrite")?;
    disks.run(&["vm snapshot create web later --wait"])?;
    disks.refuses("trash restore web --overwrite", "`later`")?;
    disks.run(&["vm snapshot delete web later --wait"])?;
    disks.0.settled("web", "stopped", 30)?;
    disks.run(&["trash restore web --overwrite"])?;
    disks.starts_with("web", 3)?;
    disks.volume_has("data", 3)?;
    wait::until_ok("the swapped disks are in the trash", 30, || {
        ensure!(disks.0.json("trash show web")?["volumes"][0] == "data");
        Ok(())
    })?;
    disks.run(&["trash restore web --name copy"])?;
    disks.starts_with("copy", 1)?;
    let copy = disks.0.vm("copy")?;
    ensure!(copy["nics"].as_array().map(Vec::len) == Some(2), "{copy}");
    disks.volume_has(copy["volumes"][0].as_str().context("no volume")?, 1)?;
    let ids = [text(&disks.0.vm("web")?, "id")?, text(&copy, "id")?];
    disks.run(&[
        "vm snapshot rollback copy first --wait",
        "vm delete copy --wait",
        "vm delete web --wait",
        "vm delete new --wait",
    ])?;
    leaks::no_file_names(disks.0, &ids)?;
    let pins = Cmd::new("find")
        .arg(disks.0.data().join("agent-node01/volumes"))
        .words("-name pin.json")
        .ok()?;
    ensure!(pins.stdout.is_empty(), "{pins}");
    Ok(())
}

fn shared_root(disks: &Disks<'_>) -> Result<()> {
    disks.run(&[&format!("vm create db {SMALL} --volume-class shared")])?;
    disks.mark("db", 4)?;
    let before = disks.0.vm("db")?;
    // Another VM takes the address while `db` is in the trash.
    let heir = format!("vm create heir {SMALL} --address {}", text(&before, "address")?);
    disks.run(&["vm delete db --wait", &heir, "trash restore db"])?;
    let after = disks.0.vm("db")?;
    ensure!(
        after["address"] != before["address"] && after["nics"][0]["mac"] == before["nics"][0]["mac"],
        "{after}"
    );
    disks.starts_with("db", 4)?;
    let id = text(&disks.0.json("volume show db")?, "id")?;
    disks.run(&["vm delete db --wait"])?;
    leaks::no_file_names(disks.0, &[id])
}

fn volumes(disks: &Disks<'_>) -> Result<()> {
    let id = text(&disks.0.json("volume show data")?, "id")?;
    disks.run(&[
        "volume delete data --wait",
        "volume create data --size 8MiB --wait",
    ])?;
    ensure!(disks.0.json("trash restore data --name former")?["id"] == id);
    disks.volume_has("former", 3)?;
    disks.upload("former", 5)?;
    disks.run(&["trash restore former --overwrite"])?;
    disks.volume_has("former", 3)?;
    wait::until_ok("the swapped disk is in the trash", 30, || {
        disks.trash_is(&["former replaced"])
    })
}

/// The trash is emptied when space runs low, and a volume can be purged even on a full file system.
fn short_of_space(disks: &Disks<'_>) -> Result<()> {
    disks.run(&["volume delete former --wait"])?;
    let filler = disks.0.data().join("agent-node01/volumes/filler");
    fs::write(&filler, vec![1; 32 << 20])?;
    wait::until_ok("the trash is emptied", 30, || disks.trash_is(&[]))?;
    Cmd::new("dd")
        .words("if=/dev/zero bs=1M")
        .arg(format!("of={}", filler.display()))
        .refused()?;
    disks.run(&["volume delete data --purge --wait"])
}
