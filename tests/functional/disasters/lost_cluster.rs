//! Tests restoring a cluster when only its backup and the passphrase survive.
//!
//! `runbook.run` runs the commands under a heading of a page in `docs/runbooks`. An `Inventory` creates a
//! resource of every kind, and checks them all after the restore.
//!
//! Covers: plasmavmc-backups, hearth-backup, chainfire-server::offline, flaredb-client, plasmavmc-store::recovery,
//! hearth::cluster::restore, hearth::cluster::backup

use std::fs;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{Platform, backup_target, wait};
use test_env::S3Server;

use super::inventory::Inventory;
use super::{destroy, join, scenario, sign_in, wait_for_replicas};
use crate::functional::manual::ManualPage;

/// The MAC address of a bare-metal machine that exists only as a record.
const METAL_MACHINE: &str = "52-54-00-00-00-07";

/// All that survives the loss of the cluster.
struct OffsiteRepository {
    directory: String,
    passphrase_file: String,
}

impl OffsiteRepository {
    fn new(machines: &Machines) -> Result<Self> {
        let [directory, passphrase] =
            ["offsite", "passphrase"].map(|name| machines.path().join(name).display().to_string());
        fs::write(&passphrase, "correct horse\n")?;
        Ok(Self {
            directory,
            passphrase_file: passphrase,
        })
    }

    /// Renames the repository's directory, because after a disaster it may be mounted at another path.
    fn relocate(self) -> Result<Self> {
        let directory = format!("{}-moved", self.directory);
        fs::rename(&self.directory, &directory)?;
        Ok(Self {
            directory,
            passphrase_file: self.passphrase_file,
        })
    }

    fn runbook_variables<'a>(&'a self, first: &'a Machine) -> [(&'a str, &'a str); 3] {
        [
            ("BACKUPS", &self.directory),
            ("PASSPHRASE_FILE", &self.passphrase_file),
            ("ADDRESS", &first.address),
        ]
    }

    fn restore_command(&self) -> String {
        format!(
            "cluster restore --directory {} --passphrase-file {}",
            self.directory, self.passphrase_file
        )
    }
}

#[test]
fn cluster_is_restored_on_another_machine() -> Result<()> {
    scenario(2, |machines| {
        let old = machines.get(1)?;
        let new = machines.get(2)?;
        let runbook = ManualPage::open("docs/runbooks/lost-cluster.md")?;
        let offsite = OffsiteRepository::new(machines)?;

        old.hearth(&format!("up --no-first-vm --address {}", old.address))
            .ok()?;
        let inventory = Inventory::create(old, "node01")?;
        schedule_wipe(old)?;
        runbook.run("Before the disaster", old, &offsite.runbook_variables(old))?;
        // The backup target is now in use, and a live cluster cannot be restored over.
        old.hearth("backup target delete offsite")
            .expect_failure()?
            .expect_text(&["cluster backups use"])?;
        old.hearth(&offsite.restore_command())
            .expect_failure()?
            .expect_text(&["already belongs to a cluster"])?;
        destroy(old, machines)?;

        let offsite = offsite.relocate()?;
        check_invalid_restores(new, &offsite, machines)?;
        let output = runbook.run("Restore the first machine", new, &offsite.runbook_variables(new))?;
        // The restore lists what it could not bring back unchanged.
        output.expect_text(&[
            "snapshot tuesday of VM default/web",
            "stored metrics",
            "token issuer",
        ])?;
        ensure!(!output.stdout.contains("pending"), "{output}");
        runbook
            .run("Check the result", new, &[])?
            .expect_text(&["daily 02:30"])?;
        inventory.check(new)?;

        // The restore has cancelled the pending wipe, so the bare-metal machine is merely `discovered`.
        for words in ["metal list", &format!("metal show {METAL_MACHINE}")] {
            new.hearth_ok(words)?
                .expect_text(&["discovered"])
                .context("the backup's wipe is still pending")?;
        }

        // The old machine is no longer a member, and is refused. Its machine name was `node01-first`.
        let machine_list = new.hearth_ok("-o json node machines")?.stdout;
        ensure!(machine_list.contains(&new.address), "{machine_list}");
        ensure!(!machine_list.contains(&old.address), "{machine_list}");
        let refused_machines = fs::read_to_string(new.data().join("pki/refused-machines"))?;
        ensure!(refused_machines.contains("node01-first"));
        check_backup_lifecycle(new, &offsite)
    })
}

/// Stores a record of an installed bare-metal machine and schedules it to be erased at its next network boot.
fn schedule_wipe(machine: &Machine) -> Result<()> {
    let record = serde_json::json!({
        "v": 1, "seen_s": 5, "stage": {"installed": {"node": "node07", "disk": "A", "wipe": false, "begun": true}},
        "facts": {"model": "m", "serial": "", "firmware": "bios", "cpus": 1, "memory_bytes": 2, "disks": []},
    });
    machine.shell(&format!(
        "cd $HEARTH_DATA_DIR/pki; etcdctl --endpoints https://127.0.0.1:2379 --cacert ca.crt --cert kindling.crt --key kindling.key \
         put /kindling/v1/metal/{METAL_MACHINE} '{record}'"
    ))
    .ok()?;
    machine.hearth_ok(&format!("metal wipe {METAL_MACHINE}"))?;
    machine
        .hearth_ok("metal list")?
        .expect_text(&["to be erased"])
        .map(drop)
}

/// Checks that invalid restore commands fail without leaving state that would block the real restore.
fn check_invalid_restores(machine: &Machine, offsite: &OffsiteRepository, machines: &Machines) -> Result<()> {
    let wrong_passphrase_file = machines.path().join("wrong").display().to_string();
    fs::write(&wrong_passphrase_file, "another passphrase\n")?;
    let with_wrong_passphrase = OffsiteRepository {
        directory: offsite.directory.clone(),
        passphrase_file: wrong_passphrase_file,
    };
    machine
        .hearth(&with_wrong_passphrase.restore_command())
        .expect_failure()?
        .expect_text(&["wrong passphrase"])?;
    machine
        .hearth(&offsite.restore_command())
        .expect_failure()?
        .expect_text(&["--address"])?;
    machine
        .hearth(&offsite.restore_command())
        .arg("ghost")
        .expect_failure()?
        .expect_text(&["no readable cluster backup `ghost`"])?;
    ensure!(!machine.data().join("pki").exists());
    Ok(())
}

/// Checks that the restored cluster finds its backup at the new location, detects corruption in it, and can
/// delete it.
fn check_backup_lifecycle(machine: &Machine, offsite: &OffsiteRepository) -> Result<()> {
    let backups = machine.hearth_ok("-o json cluster backup list")?.json()?;
    ensure!(backups[0]["state"] == "ok", "{backups}");
    ensure!(backups[0]["disks"] == true, "{backups}");
    let id = backups[0]["id"].as_str().context("no id")?;
    // Cut one byte off the largest chunk.
    machine
        .shell(&format!(
            "truncate -s -1 $(ls -S {}/chunks/cluster-*/*/* | sed -n 1p)",
            offsite.directory
        ))
        .ok()?;
    machine
        .hearth(&format!("cluster backup verify {id}"))
        .expect_failure()?
        .expect_text(&["corrupt"])?;
    machine.hearth_ok(&format!("cluster backup delete {id}"))?;
    machine
        .hearth(&format!("cluster backup show {id}"))
        .expect_failure()?
        .expect_text(&["not found"])
        .map(drop)
}

#[test]
fn three_machines_are_restored_at_new_addresses() -> Result<()> {
    if test_env::requires_full("restoring three machines") {
        return Ok(());
    }
    scenario(6, |machines| {
        let old = machines.get(1)?;
        let new = machines.get(4)?;
        let runbook = ManualPage::open("docs/runbooks/lost-cluster.md")?;
        let offsite = OffsiteRepository::new(machines)?;
        // Start as a single machine without an address, then grow into a cluster.
        old.hearth("up --no-first-vm --nodes 1").ok()?;
        let address_runbook = ManualPage::open("docs/runbooks/address-change.md")?;
        address_runbook.run("Change the address", old, &[("ADDRESS", &old.address)])?;
        address_runbook.finish()?;
        join(machines.get(2)?, old, "")?;
        join(machines.get(3)?, old, "")?;
        let inventory = Inventory::create(old, "node02")?;
        let password = old.password()?;
        old.hearth_ok("vm create idle --disk 16MiB --memory 96MiB --node-label place=here --wait")?;
        runbook.run("Before the disaster", old, &offsite.runbook_variables(old))?;

        for number in 1..=3 {
            destroy(machines.get(number)?, machines)?;
        }

        // VMs of the other nodes wait for their disks until those nodes have joined.
        let output = runbook.run("Restore the first machine", new, &offsite.runbook_variables(new))?;
        output.expect_text(&["VM default/web", "pending", "--name node02", "--name node03"])?;
        sign_in(new, &password)?;
        new.hearth("vm start web")
            .expect_failure()?
            .expect_text(&["waiting for its disks"])?;
        new.hearth("backup create web --wait")
            .expect_failure()?
            .expect_text(&["waiting for its disks"])?;
        // This stop must still hold once the VM's disk has been restored.
        new.hearth_ok("vm stop idle")?;

        for (node, number) in [("node02", 5), ("node03", 6)] {
            let token = runbook
                .run("Create a token for each other machine", new, &[("NODE", node)])?
                .stdout;
            let variables = [("ADDRESS", new.address.as_str()), ("TOKEN", token.trim())];
            runbook.run("Join each other machine", machines.get(number)?, &variables)?;
        }
        wait::until_ok("nothing is pending", 300, || {
            let status = new.hearth_ok("-o json cluster restore-status")?.json()?;
            ensure!(status["pending"] == serde_json::json!([]), "{status}");
            Ok(())
        })?;

        runbook.run("Check the result", new, &[])?;
        inventory.check(new)?;
        wait_for_replicas(new, 3)?;
        let idle = new.hearth_ok("-o json vm show idle")?.json()?;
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
        let offsite = OffsiteRepository::new(machines)?;
        old.hearth("up --no-first-vm --nodes 2").ok()?;
        // A cluster of two nodes on one machine can get a LAN address only through a restore.
        old.hearth(&format!("up --address {}", old.address))
            .expect_failure()?
            .expect_text(&["hearth cluster restore --address"])?;
        old.hearth_ok(&format!(
            "backup target create offsite --directory {} --passphrase-file {}",
            offsite.directory, offsite.passphrase_file
        ))?;

        // Place a VM on node02, which the restored cluster will not have.
        old.hearth_ok("node cordon node01")?;
        old.hearth_ok("vm create blank --disk 16MiB --memory 96MiB --wait")?;
        old.hearth_ok("node uncordon node01")?;
        old.hearth_ok("backup schedule create nightly --schedule yearly --all --keep-last 1")?;
        let vm_backup = old.hearth_ok("-o json backup create blank --wait")?.json()?;

        take_two_scheduled_backups(old)?;
        destroy(old, machines)?;

        restore_with_interruption(new, &offsite)?;

        // The VM now belongs to node01, and gets its disk from its own backup.
        let nodes = new.hearth_ok("-o json node list")?.json()?;
        ensure!(nodes[0]["name"] == "node01" && nodes[1].is_null(), "{nodes}");
        let vm = new.hearth_ok("-o json vm show blank")?.json()?;
        ensure!(vm["node"] == "node01" && vm["state"] != "running", "{vm}");
        new.hearth_ok(&format!(
            "vm restore {} --overwrite --start --wait",
            vm_backup["id"].as_str().context("no id")?
        ))?;
        check_restored_retention(new)
    })
}

fn take_two_scheduled_backups(old: &Machine) -> Result<()> {
    old.hearth("cluster backup schedule set --keep-last 1 --schedule")
        .arg("* * * * *")
        .ok()?;
    wait::until_ok("the second scheduled backup has replaced the first", 300, || {
        let mut status = old.hearth_ok("-o json cluster backup status")?.json()?;
        // The newest run is first.
        let runs = status["runs"].take();
        let backups = old.hearth_ok("-o json cluster backup list")?.json()?;
        ensure!(runs[0]["state"] == "succeeded", "{runs}");
        ensure!(runs[1]["state"] == "succeeded", "{runs}");
        ensure!(backups[0]["id"] == runs[0]["backup"], "{backups}");
        ensure!(backups[1].is_null(), "{backups}");
        Ok(())
    })
}

/// An interrupted restore can be repeated.
fn restore_with_interruption(new: &Machine, offsite: &OffsiteRepository) -> Result<()> {
    let restore = format!("{} --address {}", offsite.restore_command(), new.address);
    interrupt_restore(new, &restore)?;
    new.hearth("up")
        .expect_failure()?
        .expect_text(&["was interrupted"])?;
    new.hearth(&restore)
        .timeout_s(600)
        .ok()?
        .expect_text(&["the disks of VM default/blank", "backup schedule nightly"])?;
    // The restore disables the VM backup schedule.
    let schedule = new.hearth_ok("-o json backup schedule show nightly")?.json()?;
    ensure!(schedule["enabled"] == false);
    Ok(())
}

/// Checks that the restored schedule (keep one backup, run every minute) prunes pre-restore backups only
/// after the schedule has been set again.
fn check_restored_retention(new: &Machine) -> Result<()> {
    let mut restore_status = new.hearth_ok("-o json cluster restore-status")?.json()?;
    // The id of the backup from which the cluster was restored.
    let source = restore_status["backup"].take();

    wait_for_next_scheduled_backup(new)?;
    ensure!(has_backup(new, &source)?, "the restored schedule pruned {source}");
    new.hearth_ok("cluster backup status")?
        .expect_text(&["all before the restore"])?;

    new.hearth("cluster backup schedule set --keep-last 1 --schedule")
        .arg("* * * * *")
        .ok()?;
    wait_for_next_scheduled_backup(new)?;
    ensure!(!has_backup(new, &source)?, "{source} is still kept");
    Ok(())
}

fn wait_for_next_scheduled_backup(machine: &Machine) -> Result<()> {
    let newest_run = || {
        let mut status = machine.hearth_ok("-o json cluster backup status")?.json()?;
        anyhow::Ok(status["runs"][0].take())
    };
    let before = newest_run()?;
    wait::until_ok("a scheduled backup succeeds", 300, || {
        let run = newest_run()?;
        ensure!(run["backup"] != before["backup"], "{run}");
        ensure!(run["state"] == "succeeded", "{run}");
        Ok(())
    })
}

fn has_backup(machine: &Machine, id: &serde_json::Value) -> Result<bool> {
    let listing = machine.hearth_ok("-o json cluster backup list")?.json()?;
    let backups = listing.as_array().context("no list")?;
    Ok(backups.iter().any(|backup| backup["id"] == *id))
}

/// Starts the restore command and kills it once it has started the first services.
fn interrupt_restore(machine: &Machine, restore: &str) -> Result<()> {
    let mut child = machine.hearth(restore).into_command().spawn()?;
    let start_result = wait::until_ok("FlareDB runs", 300, || machine.pid("flaredb-1").map(drop));
    let early_exit = child.try_wait()?;
    child.kill()?;
    child.wait()?;
    ensure!(early_exit.is_none(), "the restore ended before it was killed");
    start_result
}

#[test]
fn backup_survives_server_crash_and_restores_from_s3() -> Result<()> {
    if test_env::requires_full("restoring a cluster from S3") {
        return Ok(());
    }
    Platform::scenario(&[], |platform| {
        let fail_point = platform.data().join("plasmavmc/fail-points/clusterbackup.copied");
        fs::create_dir_all(platform.data().join("plasmavmc/fail-points"))?;
        platform.up("--no-first-vm --nodes 1")?;
        // Without an S3 server, the target is a directory, and there is nothing to test.
        let Some(server) = backup_target::s3_or_directory(platform, "offsite")? else {
            return Ok(());
        };
        platform.hearth("db create shop").ok()?;
        // The server exits when it reaches this fail point, and deletes the file.
        fs::write(&fail_point, "")?;
        platform.hearth("cluster backup create").ok()?;
        wait::until_ok("the restarted server completes the backup", 300, || {
            let runs = platform.json("cluster backup status")?["runs"].take();
            ensure!(runs[0]["state"] == "succeeded" && !fail_point.exists(), "{runs}");
            Ok(())
        })?;
        platform.hearth("down").ok()?;
        fs::remove_dir_all(platform.data())?;

        // `s3_or_directory` has left the files `s3-secret` and `passphrase` in the sandbox.
        let sandbox = platform.sandbox().path();
        let endpoint = server.endpoint();
        let key = S3Server::ACCESS_KEY;
        platform
            .hearth(&format!("cluster restore --revoke-credentials --s3-endpoint {endpoint} --s3-bucket backups --s3-access-key {key}"))
            .words("--s3-secret-key-file s3-secret --passphrase-file passphrase")
            .dir(sandbox)
            .timeout_s(600)
            .ok()?;
        platform.hearth("db list").ok()?.expect_text(&["shop"])?;
        platform.hearth("cluster backup create --wait").ok().map(drop)
    })
}
