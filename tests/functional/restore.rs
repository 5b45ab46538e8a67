//! Restores Chainfire as docs/guides/chainfire.md describes, when a database, a VM, its image and its volumes
//! are newer than the backup.
//!
//! After the restore, those resources are orphans: their data exists, but Chainfire has no record of them.
//! The project `blue` owned them, and the project `red` must not get at them.
//!
//! Covers: chainfire-server::offline, plasmavmc-backups, flaredb-pd, plasmavmc-store::recovery, plasmavmc-vms::jobs,
//! plasmavmc-vms::orphan, plasmavmc-vms::adopt, hearth::chainfire, hearth::orphan, hearth::db::backup

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Platform, wait};
use serde_json::Value;

use crate::security::rights::https_with;

/// Shell command that waits for the tiny guest's `/data`. The guest's root file system is in memory.
const WAIT_FOR_DATA_DISK: &str = "until [ -e /data/boots ]; do sleep 1; done";

#[test]
fn resources_newer_than_the_backup_are_reported_and_adopted() -> Result<()> {
    Platform::scenario(&[], |platform| {
        platform.up("--no-first-vm --nodes 1")?;

        // The backup is taken while the cluster is empty.
        let backup = platform.data().join("early.backup");
        platform.hearth("image delete tiny").ok()?;
        platform.hearth("chainfire backup").arg(&backup).ok()?;
        let blue_key = create_tenant(platform, "blue")?;
        let red_key = create_tenant(platform, "red")?;
        let original_vm = create_resources(platform, &blue_key)?;

        // Set Chainfire's data aside, and restore the backup.
        platform.hearth("down").ok()?;
        let set_aside_dir = platform.data().join("old");
        fs::create_dir(&set_aside_dir)?;
        fs::rename(
            platform.data().join("chainfire-1"),
            set_aside_dir.join("chainfire-1"),
        )?;
        platform.hearth("chainfire restore").arg(&backup).ok()?;
        let up = platform.up_command("--no-first-vm --nodes 1").ok()?;
        let orphan_report = ["1 VM, 2 volumes, 1 database", "orphan list"];
        up.expect_text(&orphan_report)?;

        // The orphaned database is not served, and a new database does not inherit its entries.
        platform.hearth("db create shop --project red").ok()?;
        let (status, _) = request_salary(platform, "GET", "shop", &red_key)?;
        ensure!(status == 404, "red reads blue's key");
        let (status, _) = request_salary(platform, "GET", "payroll", &blue_key)?;
        ensure!(status == 404, "an orphan is served");
        platform.hearth("doctor").run()?.expect_text(&orphan_report)?;
        // The orphaned VM still counts against its node's capacity.
        ensure!(platform.json("node list")?[0]["vcpus_claimed"] == 1);

        adopt_database(platform, &blue_key)?;
        adopt_vm(platform, &original_vm)?;
        delete_orphaned_volume(platform)
    })
}

/// Creates a project and returns an API key for it.
fn create_tenant(platform: &Platform, project: &str) -> Result<String> {
    platform.hearth(&format!("iam project create {project}")).ok()?;
    platform.create_key(&format!(
        "iam key create {project} --role operator --on project/{project}"
    ))
}

/// Sends a request for the entry `salary` of `database`, and returns the status and body. A PUT writes the
/// value `secret`.
fn request_salary(platform: &Platform, method: &str, database: &str, api_key: &str) -> Result<(u16, String)> {
    let url = format!("https://127.0.0.1:8448/v1/databases/{database}/keys/salary");
    let body: &[&str] = if method == "PUT" {
        &["--data-binary", "secret"]
    } else {
        &[]
    };
    https_with(platform, method, &url, Some(api_key), body)
}

fn in_blue(platform: &Platform, args: &str) -> Cmd {
    platform.hearth(&format!("--project blue {args}"))
}

fn console(platform: &Platform) -> Result<Console> {
    let mut console = Console::open(in_blue(platform, "vm console web"))?;
    console.log_in("web")?;
    Ok(console)
}

/// Creates the database `payroll`, an image, the VM `web` with the volume `data`, and the unattached volume
/// `junk`, all in `blue`. Writes data to the database and the VM, and returns the VM.
fn create_resources(platform: &Platform, api_key: &str) -> Result<Value> {
    platform.hearth("db create payroll --project blue").ok()?;
    let (status, _) = request_salary(platform, "PUT", "payroll", api_key)?;
    ensure!(status == 204);
    platform
        .hearth("image import --name newer --project blue")
        .arg(platform.image())
        .ok()?;
    for args in [
        "vm create web --image newer --cpus 1 --memory 96MiB --wait",
        "volume create data --size 8MiB --wait",
        "volume create junk --size 8MiB --wait",
        "volume attach data web --wait",
    ] {
        in_blue(platform, args).timeout_s(180).ok()?;
    }

    let mut console = console(platform)?;
    let disk = volume_device(&mut console)?;
    console.run(WAIT_FOR_DATA_DISK)?;
    console.run("echo on the disk > /data/note; sync")?;
    console.run(&format!(
        "echo on the volume | dd of={disk} conv=sync,fsync 2>/dev/null"
    ))?;
    in_blue(platform, "vm show web -o json").ok()?.json()
}

fn volume_device(console: &mut Console) -> Result<String> {
    // The volume is recognized by its size: 8 MiB in sectors of 512 bytes.
    let find_device = "for d in /sys/block/vd*; do [ $(cat $d/size) = 16384 ] && echo /dev/${d##*/}; done";
    wait::until("the guest sees its volume", 30, || {
        let device = console.run(find_device)?;
        if device.is_empty() {
            return Ok(None);
        }
        Ok(Some(device))
    })
}

fn adopt_database(platform: &Platform, blue_key: &str) -> Result<()> {
    platform
        .hearth("orphan list")
        .ok()?
        .expect_text(&["payroll", "web", "blue", "attached to"])?;

    // `red` has taken the name `shop`.
    let name_conflict = platform
        .hearth("orphan adopt payroll --name shop")
        .expect_failure()?;
    name_conflict.expect_text(&["already", "--name"])?;

    // The database goes back to its former project, whichever project is the current one.
    platform
        .hearth("orphan adopt payroll")
        .env("HEARTH_PROJECT", "red")
        .ok()?;
    let read = request_salary(platform, "GET", "payroll", blue_key)?;
    ensure!(read == (200, "secret".to_owned()), "{read:?}");
    Ok(())
}

fn adopt_vm(platform: &Platform, original_vm: &Value) -> Result<()> {
    platform
        .hearth("orphan adopt web")
        .ok()?
        .expect_text(&["registered its image", "adopted its volume"])?;
    // The VM's image is registered again under a generated name.
    in_blue(platform, "image list").ok()?.expect_text(&["image-"])?;
    wait::until_ok("the VM runs as before", 120, || {
        let vm = in_blue(platform, "vm show web -o json").ok()?.json()?;
        let is_unchanged = ["id", "address", "state"]
            .iter()
            .all(|field| vm[field] == original_vm[field]);
        ensure!(is_unchanged, "{vm}");
        Ok(())
    })?;

    let mut console = console(platform)?;
    let disk = volume_device(&mut console)?;
    console.run(WAIT_FOR_DATA_DISK)?;
    ensure!(console.run("cat /data/note")? == "on the disk");
    // 14 bytes are the text and its newline. Zeros follow.
    ensure!(console.run(&format!("head -c 14 {disk}"))? == "on the volume");
    Ok(())
}

/// Expects that the volume `junk` is the only orphan left.
fn delete_orphaned_volume(platform: &Platform) -> Result<()> {
    let orphans = platform.json("orphan list")?;
    let junk_id = orphans[0]["id"].as_str().context("no orphan is left")?;
    let directory = platform.data().join("agent-node01/volumes").join(junk_id);
    ensure!(directory.exists(), "{orphans}");
    platform.hearth(&format!("orphan delete {junk_id}")).ok()?;
    wait::until_true(
        "the orphan's directory is removed",
        30,
        || Ok(!directory.exists()),
    )?;
    ensure!(platform.json("orphan list")? == Value::Array(vec![]));
    Ok(())
}
