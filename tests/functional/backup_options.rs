//! Backup options: excluded volumes, downloads, restoring one VM from a cluster backup, schedules for
//! snapshots and databases, preserving a guest's identity, and copies on a second target.
//!
//! The test starts with the VM `web` and its volumes `data` and `cache`. The checks run in order, and each
//! uses what the previous ones left.
//!
//! Covers: plasmavmc-backups, hearth-backup, plasmavmc-store::backups, hearth::backup, hearth::local_backup,
//! plasmavmc-agent::transfer, plasmavmc-hub::transfer, plasmavmc-hypervisor::export, plasmavmc-image

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::wait::until;
use hearth_tests::{Cmd, Platform, backup_target};
use serde_json::Value;

// The letters that fill the volumes `data` and `cache` when they are backed up, and afterwards.
const DATA_FILL: u8 = b'd';
const CACHE_FILL: u8 = b'c';
const LATER_DATA_FILL: u8 = b'x';
const LATER_CACHE_FILL: u8 = b'y';

fn run(platform: &Platform, commands: &[&str]) -> Result<()> {
    for args in commands {
        platform.hearth(args).dir(platform.sandbox().path()).ok()?;
    }
    Ok(())
}

fn id(value: &Value) -> Result<String> {
    Ok(value["id"]
        .as_str()
        .with_context(|| format!("no id in {value}"))?
        .to_owned())
}

/// Returns one string field of each object in a JSON array.
fn column(list: &Value, field: &str) -> Vec<String> {
    list.as_array()
        .into_iter()
        .flatten()
        .filter_map(|item| item[field].as_str().map(str::to_owned))
        .collect()
}

/// Fills a volume of 1 MiB with one letter.
fn fill(platform: &Platform, volume: &str, letter: u8) -> Result<()> {
    fs::write(platform.sandbox().path().join("disk"), vec![letter; 1 << 20])?;
    run(platform, &[&format!("volume upload {volume} disk --raw")])
}

/// Runs the command `download`, and checks that it writes a file of 1 MiB that is filled with `letter`.
fn expect_download(platform: &Platform, download: &str, letter: u8) -> Result<()> {
    run(platform, &[&format!("{download} disk --force")])?;
    ensure!(
        fs::read(platform.sandbox().path().join("disk"))? == vec![letter; 1 << 20],
        "`{download}` returned the wrong bytes"
    );
    Ok(())
}

fn check_excluded_volumes(platform: &Platform) -> Result<()> {
    platform
        .hearth("backup create web --exclude-volume typo")
        .expect_failure()?
        .expect_text(&["no data volume `typo`"])?;
    run(platform, &["vm start web --wait"])?;
    let partial = platform.json("backup create web --exclude-volume cache --wait")?;
    ensure!(column(&partial["disks"], "name") == ["root", "data"], "{partial}");
    // The next backup is incremental, and its predecessor lacks `cache`. It must still contain all of
    // `cache`.
    let complete_backup = id(&platform.json("backup create web --wait")?)?;
    expect_download(
        platform,
        &format!("backup download {complete_backup} --volume cache"),
        CACHE_FILL,
    )?;

    // An in-place restore leaves the excluded volume as it is.
    run(platform, &["vm stop web --force --wait"])?;
    fill(platform, "data", LATER_DATA_FILL)?;
    fill(platform, "cache", LATER_CACHE_FILL)?;
    platform
        .hearth(&format!("vm restore {} --overwrite --wait", id(&partial)?))
        .ok()?
        .expect_text(&["excluded volume `cache`"])?;
    expect_download(platform, "volume download data", DATA_FILL)?;
    expect_download(platform, "volume download cache", LATER_CACHE_FILL)
}

/// Deletes `web` and restores it from a backup of the whole cluster. Returns the CLI arguments that select
/// `web` in that backup.
fn check_restore_from_cluster_backup(platform: &Platform) -> Result<String> {
    run(platform, &["cluster backup create --disks --wait"])?;
    let before = platform.vm("web")?;
    let backup = platform.json("cluster backup list")?[0].take();
    ensure!(backup["vms"][0] == "default/web", "{backup}");
    let source_args = format!("{} --from-vm default/web", id(&backup)?);
    platform
        .hearth(&format!("backup delete {source_args}"))
        .expect_failure()?
        .expect_text(&["cannot delete one VM"])?;
    // The appended `x` misspells the VM's name.
    platform
        .hearth(&format!("vm restore {source_args}x"))
        .expect_failure()?
        .expect_text(&["`default/webx` not found"])?;
    run(
        platform,
        &[
            "vm delete web --purge --wait",
            "volume delete data --purge --wait",
            &format!("vm restore {source_args} --wait"),
        ],
    )?;
    ensure!(platform.vm("web")?["address"] == before["address"]);
    expect_download(platform, "volume download data", DATA_FILL)?;
    // The restore has not changed the backup.
    ensure!(platform.json("cluster backup list")?[0] == backup);
    Ok(source_args)
}

fn check_scheduled_snapshots(platform: &Platform) -> Result<()> {
    let create = "backup schedule create snap --snapshot --all --schedule yearly";
    platform
        .hearth(create)
        .expect_failure()?
        .expect_text(&["must keep 1 to 31"])?;
    run(
        platform,
        &[
            "vm snapshot create web snap-20200101-000000 --wait",
            &format!("{create} --keep-last 1"),
            "backup schedule run snap --wait",
        ],
    )?;

    // Retention replaces the scheduled snapshot, and spares the manual one despite its similar name.
    let snapshot_ids = || anyhow::Ok(column(&platform.json("vm snapshot list web")?, "id"));
    let before = snapshot_ids()?;
    run(platform, &["backup schedule run snap --wait"])?;
    let after = until("the expired snapshot is deleted", 60, || {
        let ids = snapshot_ids()?;
        Ok((ids.len() == 2).then_some(ids))
    })?;
    let [manual, scheduled] = before.as_slice() else {
        anyhow::bail!("expected two snapshots: {before:?}");
    };
    ensure!(after[0] == *manual, "the manual snapshot is gone: {after:?}");
    ensure!(
        after[1] != *scheduled,
        "the scheduled snapshot was not replaced: {after:?}"
    );
    Ok(())
}

/// Returns the id of a backup of the database `orders`.
fn check_scheduled_databases(platform: &Platform) -> Result<String> {
    run(
        platform,
        &[
            "--project default db create orders",
            "--project default db create stock",
            "backup schedule create dbs --database orders --database stock --schedule yearly --keep-last 1 --verify",
            "backup schedule run dbs --wait",
            "db put orders key value",
            "backup schedule run dbs --wait",
        ],
    )?;
    // Retention has kept one backup of each database.
    let list = platform.json("backup list")?;
    ensure!(column(&list, "database") == ["orders", "stock"], "{list}");
    let backups = list.as_array().context("no backup")?;
    let orders_backup = backups.iter().find(|backup| backup["database"] == "orders");
    let orders_backup_id = id(orders_backup.context("no backup")?)?;
    platform
        .hearth(&format!("vm restore {orders_backup_id}"))
        .expect_failure()?
        .expect_text(&["hearth db restore"])?;

    // The backup outlives its database.
    run(platform, &["db delete orders"])?;
    platform
        .hearth("backup schedule run dbs --wait")
        .expect_failure()?
        .expect_text(&["orders: the project no longer has"])?;
    run(
        platform,
        &[
            &format!("backup download {orders_backup_id} orders.bak"),
            "db restore copy orders.bak",
        ],
    )?;
    platform.hearth("db get copy key").ok()?.expect_text(&["value"])?;
    Ok(orders_backup_id)
}

/// `from_cluster` holds the arguments that select a VM in a cluster backup.
fn check_tenant_isolation(platform: &Platform, from_cluster: &str, database_backup_id: &str) -> Result<()> {
    sign_in_eve_as_admin_of_another_project(platform)?;

    // The nodes that cache a public image show where other projects' VMs run.
    platform
        .hearth("image show tiny")
        .ok()?
        .expect_text(&["on node node01"])?;
    let image = platform
        .hearth_as("eve", "--project other image show tiny")
        .ok()?
        .stdout;
    ensure!(
        image.contains("integrity") && !image.contains("node01"),
        "{image}"
    );

    // The administrator of another project reaches none of this project's backups. Reading a cluster backup
    // takes `vmc.backuptarget.set`, the permission to manage backup targets.
    for (args, message) in [
        (format!("vm restore {from_cluster}"), "vmc.backuptarget.set"),
        (
            format!("backup download {from_cluster} stolen"),
            "vmc.backuptarget.set",
        ),
        (
            format!("backup download {database_backup_id} stolen"),
            "not found",
        ),
        ("backup create --database stock".to_owned(), "not found"),
        (
            "backup schedule create s --database stock --schedule daily".to_owned(),
            "not found",
        ),
    ] {
        platform
            .hearth_as("eve", "--project other")
            .words(&args)
            .dir(platform.sandbox().path())
            .expect_failure()?
            .expect_text(&[message])?;
    }
    // Even the cluster's administrator cannot overwrite the VM from another project.
    platform
        .hearth(&format!("--project other vm restore {from_cluster} --overwrite"))
        .expect_failure()?
        .expect_text(&["--project default"])?;

    check_backup_permissions_grant_no_data(platform, database_backup_id)
}

fn sign_in_eve_as_admin_of_another_project(platform: &Platform) -> Result<()> {
    run(platform, &["project create other"])?;
    let password = "a long enough password";
    platform
        .hearth("iam user create eve --password-stdin")
        .stdin(password)
        .ok()?;
    run(
        platform,
        &["iam binding create user/eve admin --on project/other"],
    )?;
    platform
        .hearth_as(
            "eve",
            "login --url https://127.0.0.1:8440 --username eve --password-stdin --ca",
        )
        .arg(platform.data().join("pki/ca.crt"))
        .stdin(password)
        .ok()?;
    Ok(())
}

/// Permissions on backups do not include reading the data in them.
fn check_backup_permissions_grant_no_data(platform: &Platform, database_backup_id: &str) -> Result<()> {
    run(
        platform,
        &[
            "iam role create restorer vmc.backup.list vmc.backup.restore vmc.vm.backup vmc.backupschedule.set",
            "iam binding create user/eve restorer --on project/default",
        ],
    )?;
    for args in [
        "backup create --database stock",
        "backup schedule create s --database stock --schedule daily",
    ] {
        let backup = platform.hearth_as("eve", "--project default").words(args);
        backup.expect_failure()?.expect_text(&["db.key.read"])?;
    }
    let vm_backup_id = id(&platform.json("backup list --vm web")?[0])?;
    for (backup, permission) in [
        (database_backup_id, "db.key.read"),
        (vm_backup_id.as_str(), "vmc.volume.download"),
    ] {
        let download = platform.hearth_as(
            "eve",
            &format!("--project default backup download {backup} stolen"),
        );
        download
            .dir(platform.sandbox().path())
            .expect_failure()?
            .expect_text(&[permission])?;
    }
    Ok(())
}

/// A download names the damage that it meets, and a schedule's copy on a second target still has the data.
fn check_copy_replaces_damaged_backup(platform: &Platform) -> Result<()> {
    let primary = backup_target::directory(platform, "primary")?;
    backup_target::directory(platform, "offsite")?;
    // Only the last chunk is large, so a download is well under way when it reaches that one.
    let mut contents = vec![DATA_FILL; 9 << 20];
    rand::fill(&mut contents[8 << 20..]);
    let file = platform.sandbox().path().join("disk");
    fs::write(&file, &contents)?;
    run(
        platform,
        &[
            "vm create blank --disk 1MiB --memory 96MiB --no-start --wait",
            "volume create noise --size 9MiB --wait",
            "volume upload noise disk --raw",
            "volume attach noise blank --wait",
            "backup schedule create twice --vm blank --schedule yearly --target primary --copy-target offsite",
            "backup schedule run twice --wait",
        ],
    )?;
    let backup = id(&platform.json("backup list --target offsite")?[0])?;
    Cmd::new("find")
        .arg(primary.join("chunks"))
        .words("-size +512k -delete")
        .ok()?;

    let download = format!("backup download {backup} disk --force --volume noise");
    let damaged = platform.hearth(&download).dir(platform.sandbox().path());
    damaged
        .expect_failure()?
        .expect_text(&["is damaged", "is missing"])?;
    fs::remove_file(&file)?;
    run(platform, &[&format!("{download} --target offsite")])?;
    ensure!(fs::read(&file)? == contents, "the copy has other contents");

    let schedule = platform.json("backup schedule update twice --no-copy-target")?;
    ensure!(schedule["copy_target"].is_null(), "{schedule}");
    run(platform, &["backup target delete offsite"])
}

#[test]
fn partial_backups_are_restored_only_for_authorized_users() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        backup_target::directory(platform, "nas")?;

        // A bandwidth limit has a minimum, and 0 means no limit.
        platform
            .hearth("backup target update nas --upload-limit 1KiB")
            .expect_failure()?
            .expect_text(&["at least 1MiB"])?;
        let target = platform.json("backup target update nas --upload-limit 50MiB --download-limit 0")?;
        ensure!(target["upload_limit"] == 50 << 20, "{target}");
        ensure!(target["download_limit"].is_null(), "{target}");

        run(
            platform,
            &[
                "vm create web --image tiny --memory 96MiB --wait",
                "vm stop web --force --wait",
            ],
        )?;
        for (volume, letter) in [("data", DATA_FILL), ("cache", CACHE_FILL)] {
            run(
                platform,
                &[
                    &format!("volume create {volume} --size 1MiB --wait"),
                    &format!("volume attach {volume} web --wait"),
                ],
            )?;
            fill(platform, volume, letter)?;
        }

        check_excluded_volumes(platform)?;
        let from_cluster = check_restore_from_cluster_backup(platform)?;
        check_scheduled_snapshots(platform)?;
        let database_backup_id = check_scheduled_databases(platform)?;
        check_tenant_isolation(platform, &from_cluster, &database_backup_id)?;
        super::backups::check_identity_survives_rollback_and_restore(platform)
            .context("a guest's identity")?;
        super::backup_traffic::check_only_missing_chunks_travel(platform).context("traffic")?;
        check_copy_replaces_damaged_backup(platform).context("a damaged backup and its copy")
    })
}
