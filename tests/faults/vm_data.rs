//! Kills the agent and the server during snapshots, rollbacks, backups and restores. Nothing may be lost or
//! leaked.
//!
//! Each round writes new contents to the root disk and the volume of the VM `web`, and then runs one step
//! while a service is killed. At the end, every snapshot and backup must still have the contents that it was
//! taken of.
//!
//! Covers: plasmavmc-backups, hearth-backup, plasmavmc-agent::transfer, plasmavmc-hypervisor::layers,
//! plasmavmc-vms::snapshot

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, backup_target, exec, leaks, retry_transient, send_signal, store, wait};
use nix::sys::signal::Signal;
use serde_json::Value;

use self::Kill::{After, At};
use self::Step::{Backup, DeleteSnapshot, Overwrite, Restore, Rollback, Snapshot};
use super::fail_points::{AGENT, SERVER, fail_point_dir};

const STEP_TIMEOUT_S: u64 = 300;
/// Guest command that prints the contents, or their checksums, of the root disk and the volume.
const READ_CONTENTS: &str = "cat /data/text; md5sum </data/noise; head -c 8388608 /dev/vdb | md5sum";

#[derive(Clone, Copy, Debug)]
enum Step {
    Snapshot,
    Rollback,
    DeleteSnapshot,
    Backup,
    /// Restores the newest backup as a second VM, `copy`.
    Restore,
    /// Restores the newest backup over `web`.
    Overwrite,
}

#[derive(Clone, Copy, Debug)]
enum Kill {
    /// Makes the service exit at this fail point, a named place in its code.
    At(&'static str),
    /// Sends SIGKILL this many milliseconds after the command has started.
    After(u64),
}

/// The step of each round, the service that is killed, and when.
const KILLS: [(Step, &str, Kill); 20] = [
    (Snapshot, AGENT, At("agent.snapshot.frozen")),
    (Backup, AGENT, At("agent.export.sent")),
    (Snapshot, AGENT, At("agent.snapshot.pinned")),
    (Backup, SERVER, At("backup.copied")),
    (Restore, AGENT, At("agent.import.written")),
    (Rollback, AGENT, At("agent.rollback.disk")),
    (Snapshot, SERVER, At("snapshot.heard")),
    (Backup, SERVER, At("backup.committed")),
    (DeleteSnapshot, AGENT, At("agent.snapshot.merging")),
    (Overwrite, AGENT, At("agent.import.staged")),
    (Backup, AGENT, After(700)),
    (Restore, SERVER, At("restore.copied")),
    (Rollback, AGENT, At("agent.rollback.replaced")),
    (Backup, SERVER, After(900)),
    (Overwrite, AGENT, At("agent.import.replaced")),
    (Snapshot, AGENT, After(400)),
    (Overwrite, SERVER, At("restore.committed")),
    (Rollback, SERVER, After(600)),
    (Restore, AGENT, After(1500)),
    (Restore, SERVER, After(1500)),
];

#[test]
fn twenty_kills_lose_nothing_and_leak_nothing() -> Result<()> {
    if test_env::requires_full("twenty kills during snapshots, backups and restores") {
        return Ok(());
    }
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.hearth("cluster init --nodes 1").ok()?;
        for service in [AGENT, SERVER] {
            fs::create_dir_all(fail_point_dir(platform, service))?;
        }
        platform.up("--no-first-vm --nodes 1")?;
        let repository = backup_target::directory(platform, "vault")?;
        let baseline = leaks::VmResources::capture(platform)?;
        let allocations_before = platform.allocations()?;
        let mut scenario = Scenario::begin(platform)?;
        for (round, (step, victim, kill)) in KILLS.into_iter().enumerate() {
            println!("{round}: {step:?}, {victim} killed {kill:?}");
            let result = scenario.run_round(round, step, victim, kill);
            result.with_context(|| format!("round {round}: {step:?}, {victim} killed {kill:?}"))?;
        }
        scenario.check_everything()?;
        scenario.delete_everything()?;

        baseline.wait_until_restored(platform, 60)?;
        ensure!(
            platform.allocations()? == allocations_before,
            "quota is still in use"
        );
        let ids: Vec<String> = scenario.resource_ids.into_iter().collect();
        leaks::assert_no_vm_files(platform, &ids)?;
        let files = Cmd::new("find").words(". -type f").dir(&repository).ok()?.stdout;
        ensure!(files == "./repository.json\n", "the repository holds {files}");
        let mut qemu_processes = platform.sandbox().processes();
        qemu_processes.retain(|(_, line)| line.contains("qemu"));
        ensure!(qemu_processes.is_empty(), "{qemu_processes:?}");
        Ok(())
    })
}

/// An acknowledged snapshot or backup.
#[derive(Clone)]
struct Saved {
    /// A snapshot's name, or a backup's id.
    name: String,
    /// The output of [`READ_CONTENTS`] when the snapshot or backup was taken.
    contents: String,
}

/// Runs the rounds, and records what must exist at the end.
struct Scenario<'a> {
    platform: &'a Platform,
    snapshots: Vec<Saved>,
    backups: Vec<Saved>,
    /// The ids of all VMs and volumes that have existed.
    resource_ids: BTreeSet<String>,
}

/// Returns one string field of each object in a JSON array.
fn column(list: &Value, field: &str) -> Vec<String> {
    let rows = list.as_array().into_iter().flatten();
    rows.filter_map(|row| Some(row[field].as_str()?.to_owned()))
        .collect()
}

impl<'a> Scenario<'a> {
    fn begin(platform: &'a Platform) -> Result<Self> {
        let scenario = Self {
            platform,
            snapshots: Vec::new(),
            backups: Vec::new(),
            resource_ids: BTreeSet::new(),
        };
        scenario.run("vm create web --image tiny --memory 192MiB --wait-for guest")?;
        scenario.run("volume create data --size 64MiB")?;
        scenario.run("volume attach data web")?;
        exec::eventually(platform, "web", "ls /dev/vdb", "/dev/vdb", STEP_TIMEOUT_S)?;
        Ok(scenario)
    }

    fn command(&self, args: &str) -> Cmd {
        self.platform
            .hearth(&format!("-o json {args} --wait"))
            .timeout_s(STEP_TIMEOUT_S + 30)
    }

    fn run(&self, args: &str) -> Result<()> {
        self.command(args).ok().map(drop)
    }

    /// Runs a command during which `victim` dies, and repeats it with the same key, as a client would.
    fn run_killed(&self, round: usize, args: &str, victim: &str, kill: Kill) -> Result<Value> {
        let old_pid = self.platform.pid(victim)?;
        let command = || self.command(&format!("--idempotency-key round-{round} {args}"));
        if let At(point) = kill {
            fs::write(fail_point_dir(self.platform, victim).join(point), "")?;
        }
        std::thread::scope(|scope| {
            if let After(delay_ms) = kill {
                scope.spawn(move || {
                    std::thread::sleep(Duration::from_millis(delay_ms));
                    send_signal(old_pid, Signal::SIGKILL);
                });
            }
            // With the idempotency key, a retry succeeds, so no error counts as "already applied".
            retry_transient(command, |_| false)
        })?;
        wait::until_ok(&format!("{victim} has died and is back"), 60, || {
            ensure!(
                self.platform.pid(victim)? != old_pid,
                "the process has not restarted"
            );
            Ok(())
        })?;
        self.platform.wait_until_healthy(60)?;
        // The same key returns the first result again. Only a backup's output is used, so other commands need
        // not print JSON.
        Ok(command().ok()?.json().unwrap_or_default())
    }

    fn expect_contents(&self, vm: &str, contents: &str) -> Result<()> {
        exec::eventually(self.platform, vm, READ_CONTENTS, contents, 120)
    }

    /// Checks the contents of the restored VM `copy`, and deletes that VM.
    fn check_and_delete_copy(&mut self, contents: &str) -> Result<()> {
        self.expect_contents("copy", contents)?;
        self.delete_vm("copy")
    }

    fn newest_backup(&self) -> Result<Saved> {
        self.backups.last().cloned().context("no backup yet")
    }

    /// Deletes `web` or `copy`, and its volume. First records all ids for the leak check.
    fn delete_vm(&mut self, vm: &str) -> Result<()> {
        for kind in ["vm", "volume"] {
            let list = self.platform.json(&format!("{kind} list"))?;
            self.resource_ids.extend(column(&list, "id"));
        }
        self.run(&format!("vm delete {vm}"))?;
        let volume = if vm == "web" { "data" } else { "copy-data" };
        retry_transient(|| self.command(&format!("volume delete {volume}")), |_| false).map(drop)
    }

    /// Writes 2 MiB of random data to the root disk and to the volume, and returns the output of
    /// [`READ_CONTENTS`]. The write also shows that no earlier kill has left the guest frozen.
    fn write_new_contents(&self, round: usize) -> Result<String> {
        // An offset of at most 6 MiB keeps the data within the 8 MiB that `READ_CONTENTS` reads.
        let offset_mib = round % 7;
        let write_root_disk = format!("echo {round} >/data/text; head -c 2097152 /dev/urandom >/data/noise");
        let write_volume = format!("dd if=/data/noise of=/dev/vdb bs=1M seek={offset_mib} conv=fsync");
        let script = format!("{write_root_disk}; {write_volume}; sync; {READ_CONTENTS}");
        exec::shell(self.platform, "web", &script)
    }

    /// Writes new contents, runs `step` while `victim` is killed, and checks what the guest reads afterwards.
    fn run_round(&mut self, round: usize, step: Step, victim: &str, kill: Kill) -> Result<()> {
        let mut contents = self.write_new_contents(round)?;
        match step {
            Snapshot => {
                let name = format!("s{round}");
                self.run_killed(round, &format!("vm snapshot create web {name}"), victim, kill)?;
                self.snapshots.push(Saved {
                    name,
                    contents: contents.clone(),
                });
            }
            Rollback => {
                let snapshot = self.snapshots[round % self.snapshots.len()].clone();
                let rollback = format!("vm snapshot rollback web {}", snapshot.name);
                self.run_killed(round, &rollback, victim, kill)?;
                contents = snapshot.contents;
            }
            DeleteSnapshot => {
                let oldest = self.snapshots.remove(0);
                let delete = format!("vm snapshot delete web {}", oldest.name);
                self.run_killed(round, &delete, victim, kill)?;
            }
            Backup => {
                let backup = self.run_killed(round, "backup create web", victim, kill)?;
                let id = backup["id"].as_str().context("no id")?;
                self.backups.push(Saved {
                    name: id.to_owned(),
                    contents: contents.clone(),
                });
            }
            Restore => {
                let backup = self.newest_backup()?;
                let restore = format!("vm restore {} --name copy --start", backup.name);
                self.run_killed(round, &restore, victim, kill)?;
                self.check_and_delete_copy(&backup.contents)?;
            }
            Overwrite => {
                let backup = self.newest_backup()?;
                let restore = format!("vm restore {} --overwrite", backup.name);
                self.run_killed(round, &restore, victim, kill)?;
                contents = backup.contents;
            }
        }
        self.expect_contents("web", &contents)
    }

    /// Checks that each acknowledged snapshot and backup exists exactly once and still has its contents.
    fn check_everything(&mut self) -> Result<()> {
        for (list, field, expected) in [
            ("vm snapshot list web", "name", &self.snapshots),
            ("backup list", "id", &self.backups),
        ] {
            let mut listed = column(&self.platform.json(list)?, field);
            let mut expected: Vec<String> = expected.iter().map(|saved| saved.name.clone()).collect();
            listed.sort();
            expected.sort();
            ensure!(listed == expected, "`{list}` shows {listed:?}, not {expected:?}");
        }
        for Saved { name, contents } in &self.snapshots {
            self.run(&format!("vm snapshot rollback web {name}"))?;
            self.expect_contents("web", contents)
                .with_context(|| format!("snapshot {name}"))?;
        }
        for Saved { name, contents } in self.backups.clone() {
            let context = || format!("backup {name}");
            self.run(&format!("vm restore {name} --name copy --start"))
                .with_context(context)?;
            self.check_and_delete_copy(&contents).with_context(context)?;
        }
        Ok(())
    }

    fn delete_everything(&mut self) -> Result<()> {
        self.delete_vm("web")?;
        for backup in &self.backups {
            self.platform
                .hearth(&format!("backup delete {}", backup.name))
                .ok()?;
        }
        self.run("backup target gc vault")
    }
}
