//! Tests restoring a cluster when only its backup and the passphrase survive.
//!
//! Covers: plasmavmc-backups, hearth-backup, chainfire-server::offline, flaredb-client, plasmavmc-store::recovery,
//! hearth::cluster_restore, hearth::cluster_backup, hearth::backup::cluster

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Platform, backup_target, wait};
use test_env::S3Server;

use super::inventory::Inventory;
use super::runbook::Runbook;
use super::{destroy, join, scenario, sign_in, wait_for_replicas};

/// The backup directory and the passphrase file.
struct Offsite(String, String);

impl Offsite {
    fn new(machines: &Machines) -> Result<Self> {
        let [directory, passphrase] =
            ["offsite", "passphrase"].map(|name| machines.path().join(name).display().to_string());
        fs::write(&passphrase, "correct horse\n")?;
        Ok(Self(directory, passphrase))
    }

    /// Renames the repository's directory, because after a disaster it may be mounted at another path.
    fn moved(self) -> Result<Self> {
        let directory = format!("{}-moved", self.0);
        fs::rename(&self.0, &directory)?;
        Ok(Self(directory, self.1))
    }

    fn variables<'a>(&'a self, first: &'a Machine) -> [(&'a str, &'a str); 3] {
        [
            ("BACKUPS", &self.0),
            ("PASSPHRASE_FILE", &self.1),
            ("ADDRESS", &first.address),
        ]
    }

    fn restore(&self) -> String {
        format!(
            "cluster restore --directory {} --passphrase-file {}",
            self.0, self.1
        )
    }
}

#[test]
fn a_cluster_comes_back_on_another_machine() -> Result<()> {
    scenario(2, |machines| {
        let old = machines.get(1)?;
        let new = machines.get(2)?;
        let runbook = Runbook::open("lost-cluster")?;
        let offsite = Offsite::new(machines)?;
        old.hearth(&format!("up --no-first-vm --address {}", old.address))
            .ok()?;
        let inventory = Inventory::create(old, "node01")?;
        order_wipe(old)?;
        runbook.run("Before the disaster", old, &offsite.variables(old))?;
        old.hearth("backup target delete offsite")
            .refused()?
            .says(&["cluster backups use"])?;
        old.hearth(&offsite.restore())
            .refused()?
            .says(&["already belongs to a cluster"])?;
        destroy(old, machines)?;

        let offsite = offsite.moved()?;
        refusals(new, &offsite, machines)?;
        let restored = runbook.run("Restore the first machine", new, &offsite.variables(new))?;
        restored.says(&[
            "snapshot tuesday of VM default/web",
            "stored metrics",
            "token issuer",
        ])?;
        ensure!(!restored.stdout.contains("pending"), "{restored}");
        runbook
            .run("Check the result", new, &[])?
            .says(&["daily 02:30"])?;
        inventory.check(new)?;
        for words in ["metal list", &format!("metal show {METAL}")] {
            new.done(words)?
                .says(&["discovered"])
                .context("the backup's wipe is still pending")?;
        }
        let listed = new.done("-o json node machines")?.stdout;
        ensure!(
            listed.contains(&new.address) && !listed.contains(&old.address),
            "{listed}"
        );
        ensure!(fs::read_to_string(new.data().join("pki/refused-machines"))?.contains("node01-first"));
        life_cycle(new, &offsite)
    })
}

const METAL: &str = "52-54-00-00-00-07";

/// Stores a record of an installed bare-metal machine and schedules it to be erased at its next network boot.
fn order_wipe(on: &Machine) -> Result<()> {
    let record = serde_json::json!({
        "v": 1, "seen_s": 5, "stage": {"installed": {"node": "node07", "disk": "A", "wipe": false, "begun": true}},
        "facts": {"model": "m", "serial": "", "firmware": "bios", "cpus": 1, "memory_bytes": 2, "disks": []},
    });
    on.shell(&format!(
        "cd $HEARTH_DATA_DIR/pki; etcdctl --endpoints https://127.0.0.1:2379 --cacert ca.crt --cert kindling.crt --key kindling.key \
         put /kindling/v1/metal/{METAL} '{record}'"
    ))
    .ok()?;
    on.done(&format!("metal wipe {METAL}"))?;
    on.done("metal list")?.says(&["to be erased"]).map(drop)
}

/// Checks that invalid restore commands fail without leaving state that would block the real restore.
fn refusals(on: &Machine, offsite: &Offsite, machines: &Machines) -> Result<()> {
    let wrong = machines.path().join("wrong").display().to_string();
    fs::write(&wrong, "another passphrase\n")?;
    on.hearth(&Offsite(offsite.0.clone(), wrong).restore())
        .refused()?
        .says(&["wrong passphrase"])?;
    on.hearth(&offsite.restore()).refused()?.says(&["--address"])?;
    on.hearth(&offsite.restore())
        .arg("ghost")
        .refused()?
        .says(&["no readable cluster backup `ghost`"])?;
    ensure!(!on.data().join("pki").exists());
    Ok(())
}

/// Checks that the restored cluster finds its backup at the new location, detects corruption in it, and can
/// delete it.
fn life_cycle(on: &Machine, offsite: &Offsite) -> Result<()> {
    let listed = on.done("-o json cluster backup list")?.json()?;
    ensure!(
        listed[0]["state"] == "ok" && listed[0]["disks"] == true,
        "{listed}"
    );
    let id = listed[0]["id"].as_str().context("no id")?;
    on.shell(&format!(
        "truncate -s -1 $(ls -S {}/chunks/cluster-*/*/* | sed -n 1p)",
        offsite.0
    ))
    .ok()?;
    on.hearth(&format!("cluster backup verify {id}"))
        .refused()?
        .says(&["corrupt"])?;
    on.done(&format!("cluster backup delete {id}"))?;
    on.hearth(&format!("cluster backup show {id}"))
        .refused()?
        .says(&["not found"])
        .map(drop)
}

#[test]
fn three_machines_come_back_at_other_addresses() -> Result<()> {
    if test_env::requires_full("restoring three machines") {
        return Ok(());
    }
    scenario(6, |machines| {
        let old = machines.get(1)?;
        let new = machines.get(4)?;
        let runbook = Runbook::open("lost-cluster")?;
        let offsite = Offsite::new(machines)?;
        // Start as a single machine without an address, then grow into a cluster.
        old.hearth("up --no-first-vm --nodes 1").ok()?;
        let growth = Runbook::open("address-change")?;
        growth.run("Change the address", old, &[("ADDRESS", &old.address)])?;
        growth.finish()?;
        join(machines.get(2)?, old, "")?;
        join(machines.get(3)?, old, "")?;
        let inventory = Inventory::create(old, "node02")?;
        let password = old.password()?;
        old.done("vm create idle --disk 16MiB --memory 96MiB --node-label place=here --wait")?;
        runbook.run("Before the disaster", old, &offsite.variables(old))?;
        (1..=3).try_for_each(|number| destroy(machines.get(number)?, machines))?;

        let restored = runbook.run("Restore the first machine", new, &offsite.variables(new))?;
        restored.says(&["VM default/web", "pending", "--name node02", "--name node03"])?;
        sign_in(new, &password)?;
        new.hearth("vm start web")
            .refused()?
            .says(&["waiting for its disks"])?;
        new.hearth("backup create web --wait")
            .refused()?
            .says(&["waiting for its disks"])?;
        new.done("vm stop idle")?;
        for (node, number) in [("node02", 5), ("node03", 6)] {
            let token = runbook
                .run("Create a token for each other machine", new, &[("NODE", node)])?
                .stdout;
            let variables = [("ADDRESS", new.address.as_str()), ("TOKEN", token.trim())];
            runbook.run("Join each other machine", machines.get(number)?, &variables)?;
        }
        wait::until_ok("nothing is pending", 300, || {
            let status = new.done("-o json cluster restore-status")?.json()?;
            ensure!(status["pending"] == serde_json::json!([]), "{status}");
            Ok(())
        })?;
        runbook.run("Check the result", new, &[])?;
        inventory.check(new)?;
        wait_for_replicas(new, 3)?;
        let idle = new.done("-o json vm show idle")?.json()?;
        ensure!(idle["state"] == "stopped", "the restore undid a stop: {idle}");
        runbook.finish()
    })
}

#[test]
fn a_scheduled_backup_without_disks_restores_onto_one_node() -> Result<()> {
    if test_env::requires_full("waiting for scheduled cluster backups") {
        return Ok(());
    }
    scenario(2, |machines| {
        let old = machines.get(1)?;
        let new = machines.get(2)?;
        let offsite = Offsite::new(machines)?;
        old.hearth("up --no-first-vm --nodes 2").ok()?;
        old.hearth(&format!("up --address {}", old.address))
            .refused()?
            .says(&["hearth cluster restore --address"])?;
        old.done(&format!(
            "backup target create offsite --directory {} --passphrase-file {}",
            offsite.0, offsite.1
        ))?;
        old.done("node cordon node01")?;
        old.done("vm create blank --disk 16MiB --memory 96MiB --wait")?;
        old.done("node uncordon node01")?;
        old.done("backup schedule create nightly --schedule yearly --all --keep-last 1")?;
        let vm_backup = old.done("-o json backup create blank --wait")?.json()?;
        old.hearth("cluster backup schedule set --keep-last 1 --schedule")
            .arg("* * * * *")
            .ok()?;
        wait::until_ok("the second scheduled backup has replaced the first", 300, || {
            let runs = old.done("-o json cluster backup status")?.json()?["runs"].take();
            let listed = old.done("-o json cluster backup list")?.json()?;
            ensure!(
                runs[0]["state"] == "succeeded" && runs[1]["state"] == "succeeded",
                "{runs}"
            );
            ensure!(
                listed[0]["id"] == runs[0]["backup"] && listed[1].is_null(),
                "{listed}"
            );
            Ok(())
        })?;
        destroy(old, machines)?;

        let restore = format!("{} --address {}", offsite.restore(), new.address);
        interrupt(new, &restore)?;
        new.hearth("up").refused()?.says(&["was interrupted"])?;
        new.hearth(&restore)
            .limit_s(600)
            .ok()?
            .says(&["the disks of VM default/blank", "backup schedule nightly"])?;
        ensure!(new.done("-o json backup schedule show nightly")?.json()?["enabled"] == false);
        let nodes = new.done("-o json node list")?.json()?;
        ensure!(nodes[0]["name"] == "node01" && nodes[1].is_null(), "{nodes}");
        let vm = new.done("-o json vm show blank")?.json()?;
        ensure!(vm["node"] == "node01" && vm["state"] != "running", "{vm}");
        new.done(&format!(
            "vm restore {} --overwrite --start --wait",
            vm_backup["id"].as_str().context("no id")?
        ))?;
        check_restored_retention(new)
    })
}

/// Checks that the restored schedule (keep one backup, run every minute) prunes pre-restore backups only
/// after the schedule has been set again.
fn check_restored_retention(new: &Machine) -> Result<()> {
    let source = new.done("-o json cluster restore-status")?.json()?["backup"].take();
    let newest_run = || anyhow::Ok(new.done("-o json cluster backup status")?.json()?["runs"][0].take());
    let is_source_kept_by_next_run = || {
        let before = newest_run()?;
        wait::until_ok("a scheduled backup succeeds", 300, || {
            let run = newest_run()?;
            ensure!(
                run["backup"] != before["backup"] && run["state"] == "succeeded",
                "{run}"
            );
            Ok(())
        })?;
        let listed = new.done("-o json cluster backup list")?.json()?;
        anyhow::Ok(
            listed
                .as_array()
                .context("no list")?
                .iter()
                .any(|backup| backup["id"] == source),
        )
    };
    ensure!(
        is_source_kept_by_next_run()?,
        "the restored schedule pruned {source}"
    );
    new.done("cluster backup status")?
        .says(&["all before the restore"])?;
    new.hearth("cluster backup schedule set --keep-last 1 --schedule")
        .arg("* * * * *")
        .ok()?;
    ensure!(!is_source_kept_by_next_run()?, "{source} is still kept");
    Ok(())
}

/// Starts the restore command and kills it once it has started the first services.
fn interrupt(on: &Machine, restore: &str) -> Result<()> {
    let mut child = on.hearth(restore).into_command().spawn()?;
    let started = wait::until_ok("FlareDB runs", 300, || on.pid("flaredb-1").map(drop));
    let early_exit = child.try_wait()?;
    child.kill()?;
    child.wait()?;
    ensure!(early_exit.is_none(), "the restore ended before it was killed");
    started
}

#[test]
fn a_backup_outlives_a_crash_of_its_server_and_restores_from_s3() -> Result<()> {
    if test_env::requires_full("restoring a cluster from S3") {
        return Ok(());
    }
    Platform::scenario(&[], |platform| {
        let crash = platform.data().join("plasmavmc/fail-points/clusterbackup.copied");
        fs::create_dir_all(platform.data().join("plasmavmc/fail-points"))?;
        platform.up("--no-first-vm --nodes 1")?;
        let Some(server) = backup_target::s3_or_directory(platform, "offsite")? else {
            return Ok(());
        };
        platform.hearth("db create shop").ok()?;
        fs::write(&crash, "")?;
        platform.hearth("cluster backup create").ok()?;
        wait::until_ok("the restarted server completes the backup", 300, || {
            let runs = platform.json("cluster backup status")?["runs"].take();
            ensure!(runs[0]["state"] == "succeeded" && !crash.exists(), "{runs}");
            Ok(())
        })?;
        platform.hearth("down").ok()?;
        fs::remove_dir_all(platform.data())?;

        let sandbox = platform.sandbox().path();
        let endpoint = server.endpoint();
        let key = S3Server::ACCESS_KEY;
        platform
            .hearth(&format!("cluster restore --revoke-credentials --s3-endpoint {endpoint} --s3-bucket backups --s3-access-key {key}"))
            .words("--s3-secret-key-file s3-secret --passphrase-file passphrase")
            .dir(sandbox)
            .limit_s(600)
            .ok()?;
        platform.hearth("db list").ok()?.says(&["shop"])?;
        platform.hearth("cluster backup create --wait").ok().map(drop)
    })
}
