//! The storage class `rbd` against a real Ceph cluster: one monitor and one OSD in the test's network namespace.
//!
//! A volume's *epoch* rises each time the volume is handed to a node. The RADOS object `hearth_owners` holds
//! owner records, which say which node opened a volume in which epoch. A node must not open a volume that has
//! a record from a later epoch than its own.
//!
//! `run_with_crashes` runs a command while a service exits at a *fail point*, a named place in its code.
//!
//! Covers: plasmavmc-agent::ceph, plasmavmc-hypervisor::rbd, kubernetes/

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Child;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::{Console, wait_for_echo};
use hearth_tests::soak::writer::Writer;
use hearth_tests::{Cmd, Platform, Requirement, is_running, root, send_signal, wait};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::kubernetes;
use super::volumes::run_with_crashes;

const NEEDS: [Requirement; 3] = [
    Requirement::Program("ceph-mon", "ceph-mon"),
    Requirement::Program("ceph-osd", "ceph-osd"),
    Requirement::Program("rbd", "ceph-common"),
];
const POOL: &str = "vms/hearth";
const SMALL_VM_ARGS: &str = "--image tiny --cpus 1 --memory 96MiB --wait";
/// Shell command that waits for the tiny guest's `/data`. The guest's root file system is in memory.
const WAIT_FOR_DATA_DISK: &str = "until [ -e /data/boots ]; do sleep 1; done";

/// A platform whose agents use a dedicated Ceph cluster.
struct Fixture<'a> {
    platform: &'a Platform,
    directory: PathBuf,
    /// The script that runs the Ceph daemons.
    cluster: Child,
}

impl Drop for Fixture<'_> {
    fn drop(&mut self) {
        send_signal(self.cluster.id(), Signal::SIGTERM);
        let _ = self.cluster.wait();
    }
}

/// Runs `test` on a platform of `nodes` nodes that are configured for a new Ceph cluster.
fn scenario(nodes: u32, test: impl FnOnce(&Fixture<'_>) -> Result<()>) -> Result<()> {
    if test_env::requires_full("a real Ceph cluster") {
        return Ok(());
    }
    Platform::scenario(&NEEDS, |platform| {
        let fixture = Fixture::start(platform)?;
        fixture.hearth(&format!("cluster init --nodes {nodes}"))?;
        let spec = platform.data().join("conf/node.toml");
        let ceph = fixture.directory.display();
        let settings = format!(
            "\n[overrides.agent.ceph]\nmonitors = [\"127.0.0.1:3300\"]\npool = \"vms\"\nnamespace = \"hearth\"\n\
             user = \"hearth\"\nkeyring = \"{ceph}/hearth.keyring\"\n"
        );
        let original = fs::read_to_string(&spec)?;
        fs::write(&spec, original + &settings)?;
        fs::create_dir_all(platform.data().join("agent-node01/fail-points"))?;
        platform.up(&format!("--no-first-vm --nodes {nodes}"))?;
        test(&fixture)
    })
}

impl<'a> Fixture<'a> {
    fn start(platform: &'a Platform) -> Result<Self> {
        let directory = platform.sandbox().path().join("ceph");
        let log = directory.with_extension("log");
        let script = Cmd::new("bash").arg(root().join("tests/src/ceph.sh"));
        let mut script = script.arg(&directory).into_command();
        let output = File::create(&log)?;
        let cluster = script.stdout(output.try_clone()?).stderr(output).spawn()?;
        let fixture = Self {
            platform,
            directory,
            cluster,
        };
        wait::until_ok("Ceph is ready", 300, || {
            let log_text = fs::read_to_string(&log)?;
            ensure!(log_text.lines().any(|line| line == "ready"), "{log_text}");
            Ok(())
        })?;
        Ok(fixture)
    }

    fn hearth(&self, args: &str) -> Result<()> {
        self.platform.hearth(args).timeout_s(300).ok().map(drop)
    }

    /// Builds a Ceph command that runs as the Ceph administrator.
    fn admin(&self, program: &str, args: &str) -> Cmd {
        let config = self.directory.join("ceph.conf");
        Cmd::new(program).env("CEPH_CONF", config).words(args)
    }

    fn rados(&self, args: &str) -> Cmd {
        self.admin("rados", "-p vms -N hearth").words(args)
    }

    /// Runs a `hearth` command and returns the string field `name` of its JSON output.
    fn field(&self, command: &str, name: &str) -> Result<String> {
        let response = self.platform.json(command)?;
        let value = response[name]
            .as_str()
            .with_context(|| format!("no {name}: {response}"))?;
        Ok(value.to_owned())
    }

    /// Reads the first line of a volume directly from Ceph.
    fn first_line(&self, volume: &str) -> Result<String> {
        let id = self.field(&format!("volume show {volume}"), "id")?;
        let export = format!("export --no-progress {POOL}/hearth-{id} -");
        let contents = self.admin("rbd", &export).ok()?.stdout;
        Ok(contents.split(['\n', '\0']).next().unwrap_or_default().to_owned())
    }

    /// Waits until the guest has booted, and returns its console after logging in.
    fn console(&self, vm: &str) -> Result<Console> {
        // Until the guest is up, the console's history may end with the prompt of an earlier boot.
        wait_for_echo(self.platform.address(vm)?, 600)?;
        let mut console = Console::open(self.platform.hearth(&format!("vm console {vm}")))?;
        console.expect("login:", 600)?;
        console.log_in(vm)?;
        console.run(WAIT_FOR_DATA_DISK)?;
        Ok(console)
    }

    /// Returns the volume's device name in the guest, such as `vdb`.
    fn device(&self, console: &mut Console, volume: &str) -> Result<String> {
        let serial = self.field(&format!("volume show {volume}"), "serial")?;
        // Prints the block device that has this serial number, or nothing.
        let find = format!("cd /sys/block; grep -l {serial} vd*/serial | cut -d/ -f1; cd");
        wait::until("the guest sees the volume", 60, || {
            let name = console.run(&find)?;
            Ok((!name.is_empty()).then_some(name))
        })
    }

    /// Logs in to `vm` and calls [`Self::write_on`].
    fn write(&self, vm: &str, volume: &str, line: &str) -> Result<()> {
        self.write_on(&mut self.console(vm)?, volume, line)
    }

    /// Makes the guest write `line` at the start of a volume, and checks that it has reached Ceph.
    fn write_on(&self, console: &mut Console, volume: &str, line: &str) -> Result<()> {
        let device = self.device(console, volume)?;
        console.run(&format!("echo {line} | dd of=/dev/{device} conv=sync,fsync"))?;
        let stored = self.first_line(volume)?;
        ensure!(stored == line, "Ceph has `{stored}` instead of `{line}`");
        Ok(())
    }

    /// Writes a file on the root disk, which [`Self::expect_note`] reads back.
    fn write_note(&self, vm: &str, text: &str) -> Result<()> {
        self.console(vm)?
            .run(&format!("echo {text} > /data/note; sync"))
            .map(drop)
    }

    fn expect_note(&self, vm: &str, expected: &str) -> Result<()> {
        self.platform.wait_until_settled(vm, "running", 180)?;
        let actual = self.console(vm)?.run("cat /data/note")?;
        ensure!(
            actual == expected,
            "`{vm}` has `{actual}` instead of `{expected}`"
        );
        Ok(())
    }

    /// Empties the trash and checks that Ceph holds no image, trash entry, data object or owner record.
    fn expect_empty_pool(&self) -> Result<()> {
        hearth_tests::leaks::empty_trash(self.platform)?;
        wait::until_ok("the pool is empty", 120, || {
            let objects = self.rados("ls").ok()?.stdout;
            let permanent_objects = ["rbd_directory", "rbd_trash", "rbd_info", "hearth_owners"];
            ensure!(
                objects.lines().all(|name| permanent_objects.contains(&name)),
                "{objects}"
            );
            let records = self.rados("listomapkeys hearth_owners").ok()?.stdout;
            ensure!(records.trim().is_empty(), "{records}");
            Ok(())
        })
    }
}

#[test]
fn a_volume_is_created_used_copied_and_deleted_through_crashes() -> Result<()> {
    scenario(1, |ceph| {
        let run_with_crash =
            |command, point| run_with_crashes(ceph.platform, command, &[("agent-node01", point)]);
        ceph.hearth(&format!("vm create web {SMALL_VM_ARGS}"))?;
        run_with_crash(
            "volume create data --size 8MiB --class rbd --wait",
            "agent.volume.made",
        )?;
        run_with_crash("volume attach data web --wait", "agent.volume.plugged")?;
        ceph.write("web", "data", "first")?;
        check_key_is_not_exposed(ceph)?;

        // `monday` is a copy that keeps "first". The volume itself changes, and grows while it is attached.
        run_with_crash("volume snapshot data --as monday --wait", "agent.volume.copied")?;
        ceph.write("web", "data", "second")?;
        ceph.hearth("volume resize data 12MiB --wait")?;
        let mut console = ceph.console("web")?;
        let device = ceph.device(&mut console, "data")?;
        let sectors = console.run(&format!("cat /sys/block/{device}/size"))?;
        // 12 MiB in sectors of 512 bytes.
        ensure!(sectors == "24576", "the guest sees {sectors} sectors");
        drop(console);
        ceph.hearth("volume detach data --wait")?;

        // A clone survives the deletion of its source, and its data survives a copy to a local file and back.
        for command in [
            "create clone --from monday --size 16MiB",
            "delete monday",
            "create file --from clone --class local",
            "create back --from file --class rbd",
            "resize back 20MiB",
        ] {
            ceph.hearth(&format!("volume {command} --wait"))?;
        }
        ensure!(ceph.first_line("data")? == "second");
        run_with_crash("volume delete data --wait", "agent.volume.removing")?;
        ensure!(ceph.first_line("clone")? == "first");
        ensure!(ceph.first_line("back")? == "first");

        check_stale_or_missing_volume_is_not_opened(ceph, "back")?;
        for volume in ["clone", "file", "back"] {
            ceph.hearth(&format!("volume delete {volume} --wait"))?;
        }
        ceph.expect_empty_pool()
    })
}

#[test]
fn rbd_volumes_are_restored_from_the_trash_and_missing_ones_are_reported() -> Result<()> {
    scenario(1, |ceph| {
        let file = ceph.platform.sandbox().path().join("upload");
        let upload = |line: &str| {
            fs::write(&file, format!("{line}\n"))?;
            ceph.hearth(&format!("volume upload data {} --raw", file.display()))
        };
        let wait_for_contents = |line: &str| {
            wait::until_ok("the volume is restored", 60, || {
                ensure!(ceph.first_line("data")? == line);
                Ok(())
            })
        };

        // Undo a deletion, and then an upload.
        ceph.hearth("volume create data --size 8MiB --class rbd --wait")?;
        upload("first")?;
        ceph.hearth("volume delete data --wait")?;
        ceph.hearth("trash restore data")?;
        wait_for_contents("first")?;
        upload("second")?;
        ceph.hearth("trash restore data --overwrite")?;
        wait_for_contents("first")?;

        // An image that has vanished from Ceph is reported, and an upload replaces it.
        let id = ceph.field("volume show data", "id")?;
        ceph.admin("rbd", &format!("rm {POOL}/hearth-{id}")).ok()?;
        wait::until_ok("the missing image is reported", 60, || {
            ceph.platform
                .hearth("status")
                .expect_failure()?
                .expect_text(&["RBD image of the volume default/data"])
                .map(drop)
        })?;
        upload("third")?;
        wait_for_contents("third")?;
        ceph.hearth("volume delete data --wait")?;
        ceph.expect_empty_pool()
    })
}

/// Checks that the Ceph key is on no command line, and in no data file except the agent's `ceph.conf`.
fn check_key_is_not_exposed(ceph: &Fixture<'_>) -> Result<()> {
    let key = ceph.admin("ceph", "auth get-key client.hearth").ok()?.stdout;
    let processes = ceph.platform.sandbox().processes();
    ensure!(processes.iter().all(|(_, line)| !line.contains(key.trim())));
    let grep = Cmd::new("grep")
        .words("-rlF --devices=skip --file=-")
        .stdin(key.trim());
    let files = grep.arg(ceph.platform.data()).ok()?.stdout;
    let agent_config = ceph.platform.data().join("agent-node01/ceph.conf");
    ensure!(
        agent_config.to_str() == Some(files.trim()),
        "the key is in {files}"
    );
    Ok(())
}

/// Attaches `volume` to the running VM `web`, which it deletes at the end.
fn check_stale_or_missing_volume_is_not_opened(ceph: &Fixture<'_>, volume: &str) -> Result<()> {
    let show = format!("volume show {volume}");
    let id = ceph.field(&show, "id")?;
    let wait_for_reason = |expected: &str| {
        wait::until_ok(expected, 120, || {
            ceph.platform
                .hearth(&show)
                .ok()?
                .expect_text(&[expected])
                .map(drop)
        })
    };

    // Pretend that another node has opened the volume in a later epoch. A record's key is
    // `VOLUME EPOCH NODE`.
    let later_epoch = 99;
    let newer_owner_record = format!("{id} {later_epoch:020} elsewhere");
    ceph.rados("setomapval hearth_owners")
        .arg(&newer_owner_record)
        .arg("1")
        .ok()?;
    ceph.hearth(&format!("volume attach {volume} web"))?;
    wait_for_reason("node `elsewhere` opened the volume in epoch 99")?;

    // Hide the image before removing that record, so that the agent's next attempt finds no image.
    ceph.admin("rbd", &format!("rename {POOL}/hearth-{id} {POOL}/away"))
        .ok()?;
    ceph.rados("rmomapkey hearth_owners")
        .arg(&newer_owner_record)
        .ok()?;
    wait_for_reason("does not exist; check that all agents use the same Ceph cluster")?;

    // Once the image is back, the attach completes.
    ceph.admin("rbd", &format!("rename {POOL}/away {POOL}/hearth-{id}"))
        .ok()?;
    ceph.write("web", volume, "third")?;
    ceph.hearth("vm delete web --wait")
}

#[test]
fn a_guest_migrates_and_fails_over_and_its_old_qemu_cannot_write() -> Result<()> {
    scenario(2, |ceph| {
        ceph.hearth(&format!("vm create web {SMALL_VM_ARGS} --ha --volume-class rbd"))?;
        ceph.hearth("volume create data --size 4MiB --class rbd --wait")?;
        ceph.hearth("volume attach data web --wait")?;
        ceph.write("web", "data", "before")?;

        let source_node = ceph.field("vm show web", "node")?;
        ceph.hearth("vm migrate web --wait")?;
        let target_node = ceph.field("vm show web", "node")?;
        ensure!(target_node != source_node);
        // The shell is still logged in, and the new node's console history has no login prompt.
        let mut console = Console::open(ceph.platform.hearth("vm console web"))?;
        ceph.write_on(&mut console, "data", "migrated")?;

        console.run("echo kept > /data/note; sync")?;
        // Keep the guest writing the current time to the start of the volume, in the background.
        let device = ceph.device(&mut console, "data")?;
        console.run(&format!(
            "(while :; do date +%s | dd of=/dev/{device} conv=sync,fsync; sleep 0.2; done >/dev/null 2>&1 &)"
        ))?;
        drop(console);

        // Freeze the node's agent and its guard, the process that fences HA guests. Now only Ceph can stop
        // the old guest from writing.
        let vm_id = ceph.field("vm show web", "id")?;
        let old_qemu = ceph.platform.guest_pid(&vm_id)?;
        let pid = |role| ceph.platform.pid(&format!("{role}-{target_node}"));
        let frozen = [pid("agent")?, pid("guard")?];
        for pid in frozen {
            send_signal(pid, Signal::SIGSTOP);
        }
        let stored = ceph.first_line("data")?;
        wait::until_true("the old guest keeps writing", 60, || {
            Ok(ceph.first_line("data")? != stored)
        })?;

        // After the failover, the new guest's write must stay, although the old guest is still running.
        wait::until_true("the VM restarts on the other node", 300, || {
            let vm = ceph.platform.vm("web")?;
            Ok(vm["node"] == source_node.as_str() && vm["state"] == "running")
        })?;
        ceph.expect_note("web", "kept")?;
        ceph.write("web", "data", "restarted")?;
        // Give the old guest time to overwrite the line, if it still can.
        ceph.console("web")?.run("sleep 3")?;
        ensure!(is_running(old_qemu));
        ensure!(ceph.first_line("data")? == "restarted");

        // The resumed node kills the old guest.
        for pid in frozen {
            send_signal(pid, Signal::SIGCONT);
        }
        wait::until_true("the old guest is killed", 120, || Ok(!is_running(old_qemu)))?;
        ceph.hearth("vm delete web --wait")?;
        ceph.hearth("volume delete data --wait")?;
        ceph.expect_empty_pool()
    })
}

#[test]
fn an_outage_is_reported_and_does_not_block_other_vms() -> Result<()> {
    scenario(1, |ceph| {
        let create = format!("vm create web {SMALL_VM_ARGS} --volume-class rbd");
        run_with_crashes(ceph.platform, &create, &[("agent-node01", "agent.start.opened")])?;
        ceph.write_note("web", "kept")?;

        // While the only OSD is frozen, work that does not need Ceph must still finish.
        let osd: u32 = fs::read_to_string(ceph.directory.join("osd.pid"))?
            .trim()
            .parse()?;
        send_signal(osd, Signal::SIGSTOP);
        for number in 0..5 {
            ceph.hearth(&format!("volume create stuck-{number} --size 1MiB --class rbd"))?;
        }
        ceph.hearth("volume create file --size 1MiB --wait")?;
        ceph.hearth(&format!("vm create other {SMALL_VM_ARGS}"))?;
        for show in ["vm show web", "volume show stuck-0"] {
            wait::until_ok(show, 180, || {
                let output = ceph.platform.hearth(show).ok()?;
                output
                    .expect_text(&["Ceph pool `vms/hearth` is unreachable"])
                    .map(drop)
            })?;
        }
        ensure!(ceph.platform.vm("web")?["state"] == "running");
        ceph.hearth("vm stop web --force --wait")?;

        // Once the OSD is back, everything recovers.
        send_signal(osd, Signal::SIGCONT);
        ceph.hearth("vm start web --wait")?;
        ceph.expect_note("web", "kept")?;
        wait::until_true("the volumes are created", 180, || {
            let volumes = ceph.platform.json("volume list")?;
            let is_created = |volume: &Value| volume["state"] != "creating";
            Ok(volumes.as_array().into_iter().flatten().all(is_created))
        })
    })
}

#[test]
fn volumes_are_found_again_after_a_restore_of_chainfire() -> Result<()> {
    scenario(1, |ceph| {
        let platform = ceph.platform;
        let data = ceph.platform.data();

        // After the backup, the resizes raise the epoch of `known`, and `newer` is created.
        ceph.hearth("volume create known --size 4MiB --class rbd --wait")?;
        platform
            .hearth("chainfire backup")
            .arg(data.join("backup"))
            .ok()?;
        for command in [
            "resize known 6MiB",
            "resize known 8MiB",
            "create newer --size 4MiB --class rbd",
        ] {
            ceph.hearth(&format!("volume {command} --wait"))?;
        }
        let newer = ceph.field("volume show newer", "id")?;

        // The restored control plane does not know `newer`, so it lists the image as an orphan.
        ceph.hearth("down")?;
        fs::rename(data.join("chainfire-1"), platform.sandbox().path().join("old"))?;
        platform
            .hearth("chainfire restore")
            .arg(data.join("backup"))
            .ok()?;
        platform.up("--no-first-vm --nodes 1")?;
        wait::until_ok("the newer volume is an orphan", 120, || {
            platform
                .hearth("orphan list")
                .ok()?
                .expect_text(&[&newer])
                .map(drop)
        })?;
        ceph.hearth(&format!("orphan adopt {newer} --name newer --project default"))?;
        // The deletions succeed only if the control plane has caught up with the volumes' epochs in Ceph.
        for volume in ["known", "newer"] {
            ceph.hearth(&format!("volume delete {volume} --wait"))?;
        }
        ceph.expect_empty_pool()
    })
}

#[test]
fn a_vm_is_snapshotted_rolled_back_and_cloned() -> Result<()> {
    scenario(1, |ceph| {
        ceph.hearth(&format!("vm create web {SMALL_VM_ARGS} --volume-class rbd"))?;
        ceph.write_note("web", "first")?;
        ceph.hearth("vm snapshot create web monday --wait")?;
        ceph.write_note("web", "second")?;
        ceph.hearth("vm clone web copy --wait")?;
        let rollback = "vm snapshot rollback web monday --wait";
        run_with_crashes(
            ceph.platform,
            rollback,
            &[("agent-node01", "agent.rollback.disk")],
        )?;
        ceph.expect_note("web", "first")?;
        ceph.hearth("vm snapshot delete web monday --wait")?;
        ceph.hearth("vm delete web --wait")?;
        ceph.expect_note("copy", "second")?;
        ceph.hearth("vm delete copy --wait")?;
        ceph.expect_empty_pool()
    })
}

#[test]
fn a_volume_is_uploaded_and_downloaded_and_a_vm_is_backed_up() -> Result<()> {
    scenario(1, |ceph| {
        let path = |name| ceph.platform.sandbox().path().join(name).display().to_string();
        let [upload, download, target, passphrase] = ["up.raw", "down", "backups", "passphrase"].map(path);
        fs::write(&upload, "uploaded\n".repeat(1 << 18))?;
        ceph.hearth("volume create data --size 4MiB --class rbd --wait")?;
        ceph.hearth(&format!("volume upload data {upload} --raw"))?;
        ensure!(ceph.first_line("data")? == "uploaded");
        ceph.hearth(&format!("volume download data {download}"))?;
        Cmd::new("qemu-img")
            .arg("compare")
            .arg(&upload)
            .arg(&download)
            .ok()?;

        ceph.hearth(&format!("vm create web {SMALL_VM_ARGS} --volume-class rbd"))?;
        ceph.write_note("web", "saved")?;
        fs::create_dir(&target)?;
        fs::write(&passphrase, "correct horse battery staple")?;
        ceph.hearth(&format!(
            "backup target create nas --directory {target} --passphrase-file {passphrase}"
        ))?;
        let backup = ceph.field("backup create web --target nas --wait", "id")?;
        ceph.hearth("vm delete web --wait")?;
        ceph.hearth(&format!(
            "vm restore {backup} --target nas --name back --start --wait"
        ))?;
        ceph.expect_note("back", "saved")?;
        ensure!(ceph.field("volume show back", "class")? == "rbd");
        Ok(())
    })
}

#[test]
fn the_disks_of_a_stopped_vm_move_to_ceph_and_back() -> Result<()> {
    scenario(1, |ceph| {
        Writer::import_image(ceph.platform)?;
        ceph.hearth("vm create vm --image writer --memory 64MiB --wait-for running")?;
        ceph.hearth("volume create data --size 8MiB --wait")?;
        ceph.hearth("volume attach data vm --wait")?;
        let mut writer = Writer::connect(ceph.platform, "vm", &["data"])?;
        ceph.platform
            .hearth("volume move data --class rbd")
            .expect_failure()?
            .expect_text(&["stopped"])?;
        // Successive fill values differ, so that a stale copy would be noticed.
        for (class, fill_value) in [("rbd", 9), ("local", 7), ("rbd", 9), ("shared", 7)] {
            // On Ceph, the root disk and `data` have one image each.
            let expected_images = if class == "rbd" { 2 } else { 0 };
            writer.fill(0..64, fill_value)?;
            ceph.hearth("vm stop vm --force --wait")?;
            ceph.hearth(&format!("vm move-disk vm --class {class} --wait"))?;
            ceph.hearth(&format!("volume move data --class {class} --wait"))?;
            ceph.hearth("vm start vm --wait-for running")?;
            writer.check().context(class)?;
            wait::until_ok("the old copies are gone", 90, || {
                let listed = ceph.admin("rbd", &format!("ls {POOL}")).ok()?.stdout;
                ensure!(listed.lines().count() == expected_images, "{listed}");
                Ok(())
            })?;
        }
        Ok(())
    })
}

#[test]
fn the_csi_driver_works_on_ceph_volumes() -> Result<()> {
    if test_env::requires_full("a real Ceph cluster") {
        return Ok(());
    }
    let scratch = tempfile::tempdir()?;
    let Some(live_tests) = kubernetes::build_live_tests(scratch.path())? else {
        return Ok(());
    };
    scenario(2, |fixture| {
        kubernetes::run_live_tests(&live_tests, fixture.platform, "rbd")
    })
}
