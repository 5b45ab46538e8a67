//! Snapshots, rollbacks and clones of a real guest, while its agent crashes and its QEMU is killed.
//!
//! Covers: plasmavmc-hypervisor::layers, plasmavmc-vms::snapshot, plasmavmc-vms::clone, plasmavmc-store::snapshot,
//! hearth::vm::snapshot

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Platform, leaks, send_signal, store, wait};
use nix::sys::signal::Signal;

#[test]
fn a_guest_reads_its_bytes_after_rollbacks_migration_and_cloning() -> Result<()> {
    if test_env::requires_full("snapshots of a real guest") {
        return Ok(());
    }
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.hearth("cluster init --nodes 2").ok()?;
        // An agent honours fail points only if this directory exists when it starts. See `run_with_crash`.
        for node in ["node01", "node02"] {
            fs::create_dir_all(platform.data().join(format!("agent-{node}/fail-points")))?;
        }
        platform.up("--no-first-vm --nodes 2")?;
        let baseline = leaks::VmResources::capture(platform)?;

        for command in [
            "vm create web --image tiny --memory 128MiB --disk 576MiB --wait",
            "volume create data --size 576MiB --class shared --wait",
            "volume attach data web --wait",
        ] {
            platform.hearth(command).ok()?;
        }
        let web = Guest::new(platform, "web")?;
        check_snapshot_branches(&web).context("snapshots and rollbacks")?;
        let copy = check_clones(&web).context("clones")?;

        // Deleting the remaining VM and volumes must leave nothing behind.
        for command in [
            "vm delete copy --wait",
            "volume delete copy-data --wait",
            "volume delete data --wait",
            "volume delete full --wait",
        ] {
            platform.hearth(command).ok()?;
        }
        baseline.wait_until_restored(platform, 60)?;
        leaks::assert_no_vm_files(platform, &[web.id, copy.id])
    })
}

/// Builds a branching snapshot history. Leaves `web` running with the mark `b`, the snapshot `one` with the
/// mark `a`, and the snapshot `three` with the mark `d`.
fn check_snapshot_branches(web: &Guest<'_>) -> Result<()> {
    let platform = web.platform;

    // Snapshot `one` holds `a` and snapshot `two` holds `b`. The guest goes on to write `c`.
    web.write_mark('a')?;
    web.run_with_crash("agent.snapshot.frozen", "vm snapshot create web one --wait")?;
    web.write_mark('b')?;
    web.run_with_crash("agent.snapshot.pinned", "vm snapshot create web two --wait")?;
    web.write_mark('c')?;

    // A volume that is part of snapshots cannot be detached, but it can be copied and backed up.
    platform
        .hearth("volume detach data")
        .expect_failure()?
        .expect_text(&["`one`, `two`"])?;
    platform.hearth("volume snapshot data --as full --wait").ok()?;
    platform
        .hearth("vm backup web")
        .arg(platform.sandbox().path().join("backups"))
        .ok()?;

    // Roll back to `one`, and start a second branch from there: snapshot `three` holds `d`.
    web.expect_restart(|| web.run_with_crash("agent.rollback.disk", "vm snapshot rollback web one --wait"))?;
    web.expect_mark('a')?;
    web.write_mark('d')?;
    platform.hearth("vm snapshot create web three --wait").ok()?;
    platform.hearth("vm migrate web --wait").ok()?;
    web.expect_mark('d')?;

    // On the other node, roll back to `two` on the first branch. Its mark must survive the deletion of that
    // snapshot and a killed QEMU.
    web.expect_restart(|| {
        web.run_with_crash("agent.rollback.replaced", "vm snapshot rollback web two --wait")
    })?;
    web.run_with_crash("agent.snapshot.merging", "vm snapshot delete web two --wait")?;
    web.expect_restart(|| {
        send_signal(platform.guest_pid(&web.id)?, Signal::SIGKILL);
        Ok(())
    })?;
    web.expect_mark('b')
}

/// Expects the state that `check_snapshot_branches` leaves. Deletes `web`, and returns its clone `copy`.
fn check_clones<'a>(web: &Guest<'a>) -> Result<Guest<'a>> {
    let platform = web.platform;

    // A clone of the running VM has the current mark.
    web.run_with_crash("agent.clone.linked", "vm clone web live --wait")?;
    Guest::new(platform, "live")?.expect_mark('b')?;

    // Clone `copy` from snapshot `three`, after further changes to the snapshots of the stopped VM.
    for command in [
        "vm delete live --wait",
        "volume delete live-data --wait",
        "vm stop web --force --wait",
        "vm snapshot create web four --wait",
        "vm snapshot delete web one --wait",
        "vm clone web copy --snapshot three --wait",
    ] {
        platform.hearth(command).ok()?;
    }
    platform
        .hearth("vm snapshot list web")
        .ok()?
        .expect_text(&["three", "four", "file system"])?;
    ensure!(
        platform.address("copy")? != platform.address("web")?,
        "the clone has its source's address"
    );

    // Once its source is purged, the clone owns the shared layers and merges them.
    platform.hearth("vm delete web --wait").ok()?;
    leaks::empty_trash(platform)?;
    let copy = Guest::new(platform, "copy")?;
    let directory = copy.agent_dir()?.join("vms").join(&copy.id);
    wait::until_ok("the clone has merged its layers", 120, || {
        let names: Vec<_> = fs::read_dir(&directory)?
            .flatten()
            .map(|entry| entry.file_name())
            .collect();
        let has_layers = names
            .iter()
            .any(|name| name.to_string_lossy().starts_with("layer-"));
        ensure!(!has_layers, "{names:?}");
        Ok(())
    })?;
    copy.expect_mark('d')?;
    Ok(copy)
}

/// A guest that stores a one-letter mark in unused space, at 520 MiB, on both its root disk and its volume.
/// The mark shows which point of the history the disks are at.
struct Guest<'a> {
    platform: &'a Platform,
    name: &'static str,
    id: String,
}

impl<'a> Guest<'a> {
    /// Logs in on the console, which also verifies the guest's host name in the login prompt.
    fn new(platform: &'a Platform, name: &'static str) -> Result<Self> {
        let id = platform.vm(name)?["id"].as_str().context("no id")?.to_owned();
        let guest = Self { platform, name, id };
        guest.console()?.log_in(name)?;
        Ok(guest)
    }

    fn console(&self) -> Result<Console> {
        Console::open(self.platform.hearth(&format!("vm console {}", self.name)))
    }

    /// Runs `command` in the guest once for each disk, with the device in `$d`.
    fn on_both_disks(&self, command: &str) -> Result<String> {
        // Wait for the device and for `/data/boots`, which the image writes once it has set up its data
        // partition.
        let line = format!(
            "for d in /dev/vda /dev/vdb; do until [ -b $d -a -e /data/boots ]; do sleep 1; done; {command}; done; echo"
        );
        let mut output = String::new();
        wait::until_ok("the console answers", 120, || {
            output = self.console()?.run(&line)?;
            Ok(())
        })?;
        Ok(output)
    }

    fn write_mark(&self, mark: char) -> Result<()> {
        self.on_both_disks(&format!(
            "echo {mark} | dd of=$d bs=1M seek=520 conv=fsync 2>/dev/null"
        ))
        .map(drop)
    }

    /// Checks that the root disk and the volume both hold `mark`.
    fn expect_mark(&self, mark: char) -> Result<()> {
        let marks = format!("{mark}{mark}");
        let output =
            self.on_both_disks("dd if=$d bs=1M skip=520 count=1 iflag=direct 2>/dev/null | head -c 1")?;
        ensure!(
            output.ends_with(&marks),
            "the guest reads `{output}`, not `{marks}`"
        );
        Ok(())
    }

    /// Runs `cause`, waits for the boot that it triggers, and logs in.
    fn expect_restart(&self, cause: impl FnOnce() -> Result<()>) -> Result<()> {
        // The console replays earlier output. A boot is new if its message comes after this marker.
        self.on_both_disks("echo previous-boot")?;
        cause()?;
        wait::until_ok("the guest has booted", 180, || {
            let mut console = self.console()?;
            console.expect("kernel is up", 10)?;
            let text = console.text();
            ensure!(
                text.rfind("kernel is up") > text.rfind("previous-boot"),
                "not yet"
            );
            Ok(())
        })?;
        self.console()?.log_in(self.name)
    }

    fn agent_dir(&self) -> Result<PathBuf> {
        let vm = self.platform.vm(self.name)?;
        Ok(self
            .platform
            .data()
            .join(format!("agent-{}", vm["node"].as_str().context("no node")?)))
    }

    /// Runs a command that must succeed although the agent crashes at the fail point `point`. A file of that
    /// name arms the point. The agent removes the file and aborts when it gets there.
    fn run_with_crash(&self, point: &str, command: &str) -> Result<()> {
        wait::until_ok("the node is ready", 60, || {
            ensure!(self.platform.vm(self.name)?["state"] == "running", "not yet");
            Ok(())
        })?;
        let trigger_file = self.agent_dir()?.join("fail-points").join(point);
        fs::write(&trigger_file, "")?;
        self.platform.hearth(command).ok()?;
        ensure!(!trigger_file.exists(), "the agent was not killed");
        Ok(())
    }
}
