//! Uploads and downloads volumes and creates images from a VM, with a real guest and an agent that crashes at
//! fail points.
//!
//! The checks run in order on one volume, `data`. Files are named relative to the sandbox's directory.
//!
//! Covers: plasmavmc-agent::transfer, plasmavmc-vms::volume::contents, plasmavmc-vms::image::create,
//! hearth::volume::contents

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Platform, leaks, store, wait};

const GIB: u64 = 1 << 30;
/// The size of the volume `data`.
const VOLUME_BYTES: u64 = 20 * GIB;

#[test]
fn volumes_are_uploaded_and_downloaded_and_a_vm_becomes_an_image() -> Result<()> {
    if test_env::requires_full("transferring real disks") {
        return Ok(());
    }
    Platform::scenario(&[store::NEEDS_ETCDCTL], |platform| {
        platform.hearth("cluster init --nodes 1").ok()?;
        fs::create_dir_all(agent_path(platform, "fail-points"))?;
        platform.up("--no-first-vm --nodes 1")?;
        let baseline = leaks::VmResources::capture(platform)?;
        let fixture = TransferFixture { platform };
        fixture.check_formats().context("formats")?;
        fixture
            .check_crashes_while_detached()
            .context("a detached volume")?;
        fixture.check_running_guest().context("a running guest")?;
        fixture.check_stopped_guest().context("a stopped guest")?;
        for command in ["vm delete web", "vm delete copy", "volume delete data"] {
            fixture.hearth(command).arg("--wait").ok()?;
        }
        fixture.hearth("image delete golden").ok()?;
        baseline.wait_until_restored(platform, 60)
    })
}

fn agent_path(platform: &Platform, path: &str) -> PathBuf {
    platform.data().join("agent-node01").join(path)
}

struct TransferFixture<'a> {
    platform: &'a Platform,
}

impl TransferFixture<'_> {
    fn hearth(&self, args: &str) -> Cmd {
        self.platform.hearth(args).dir(self.platform.sandbox().path())
    }

    fn run(&self, program: &str, args: &str) -> Result<()> {
        Cmd::new(program)
            .words(args)
            .dir(self.platform.sandbox().path())
            .ok()
            .map(drop)
    }

    /// Creates a sparse file with `text` at its start, across the end of the first transfer chunk, and at its
    /// end.
    fn create_sparse_file(&self, name: &str, size: u64, text: &str) -> Result<()> {
        let file = File::create(self.platform.sandbox().path().join(name))?;
        let chunk_bytes = 4 << 20;
        for offset in [0, chunk_bytes - 1, size - text.len() as u64] {
            file.write_all_at(text.as_bytes(), offset)?;
        }
        Ok(())
    }

    /// Downloads the volume to the file `got`. Checks that it is sparse, and equals the raw file `name`
    /// followed by zeros.
    fn expect_volume_contents(&self, name: &str) -> Result<()> {
        wait::until_ok("the download succeeds", 60, || {
            self.hearth("volume download data got --force").ok().map(drop)
        })?;
        let metadata = fs::metadata(self.platform.sandbox().path().join("got"))?;
        ensure!(metadata.len() == VOLUME_BYTES, "{metadata:?}");
        // Less than 2 MiB is allocated.
        let is_sparse = metadata.blocks() < 4096;
        ensure!(is_sparse, "{metadata:?}");
        self.run("qemu-img", &format!("compare -f raw -F raw got {name}"))
    }

    /// Runs a command that must fail because the agent crashes at the fail point `point`. A file of that name
    /// arms the point, and the agent removes it. Then waits until no temporary file or `qemu-nbd` is left.
    fn run_with_crash(&self, point: &str, command: &str) -> Result<()> {
        let trigger_file = agent_path(self.platform, "fail-points").join(point);
        fs::write(&trigger_file, "")?;
        self.hearth(command).expect_failure()?;
        ensure!(!trigger_file.exists(), "{point} was not reached");
        wait::until_ok("the transfer is cleaned up", 60, || {
            self.platform.hearth("status --local").ok()?;
            let find = Cmd::new("find")
                .arg(agent_path(self.platform, ""))
                .arg(self.platform.sandbox().path());
            let leftovers = find
                .words("-name import-* -o -path */imports/* -o -name .hearth-download-*")
                .ok()?
                .stdout;
            let mut nbd_servers = self.platform.sandbox().processes();
            nbd_servers.retain(|(_, line)| line.contains("qemu-nbd"));
            ensure!(
                leftovers.is_empty() && nbd_servers.is_empty(),
                "{leftovers} {nbd_servers:?}"
            );
            Ok(())
        })
    }

    fn run_in_guest(&self, vm: &str, command: &str) -> Result<String> {
        Console::open(self.hearth(&format!("vm console {vm}")))?.run(command)
    }

    /// Uploads the raw file `small` in each disk format, both plain and compressed with gzip.
    fn check_formats(&self) -> Result<()> {
        self.hearth("volume create data --size 20GiB").ok()?;
        for format in ["qcow2 -c", "vmdk", "vhdx -o block_size=1M", "raw"] {
            // The text differs in each round, so that the previous upload cannot pass the check.
            self.create_sparse_file("small", 8 << 20, format)?;
            self.run("qemu-img", &format!("convert -f raw -O {format} small disk"))?;
            self.run("gzip", "-f -k -1 disk")?;
            for file in ["disk", "disk.gz"] {
                self.hearth("volume upload data").arg(file).ok()?;
                self.expect_volume_contents("small")?;
            }
        }
        self.check_refused_transfers()
    }

    /// Refused transfers leave the volume with the contents of `small`.
    fn check_refused_transfers(&self) -> Result<()> {
        // An image with a backing file, an image larger than the volume, and a wrong checksum.
        self.run("qemu-img", "create -f qcow2 -F raw -b small linked")?;
        self.hearth("volume upload data linked")
            .expect_failure()?
            .expect_text(&["backing file"])?;
        self.run("qemu-img", "create -f qcow2 large 21G")?;
        self.hearth("volume upload data large")
            .expect_failure()?
            .expect_text(&["volume resize"])?;
        let wrong_checksum = self
            .hearth("volume upload data disk --sha256")
            .arg("0".repeat(64));
        wrong_checksum.expect_failure()?.expect_text(&["SHA-256"])?;

        // A download does not overwrite the existing file `got`.
        self.hearth("volume download data got")
            .expect_failure()?
            .expect_text(&["--force"])?;
        self.expect_volume_contents("small")
    }

    /// Creates the files `old` and `new`, and leaves the volume with the contents of `old`.
    fn check_crashes_while_detached(&self) -> Result<()> {
        self.create_sparse_file("old", VOLUME_BYTES, "old")?;
        self.create_sparse_file("new", VOLUME_BYTES, "new")?;
        self.hearth("volume upload data old").ok()?;

        // An interrupted upload changes nothing.
        self.run_with_crash("agent.import.written", "volume upload data new")?;
        self.expect_volume_contents("old")?;

        // An interrupted download leaves no file.
        self.run_with_crash("agent.export.sent", "volume download data cut")?;
        ensure!(!self.platform.sandbox().path().join("cut").exists());
        self.expect_volume_contents("old")
    }

    /// Attaches the volume to a new VM, `web`, and leaves that VM running.
    fn check_running_guest(&self) -> Result<()> {
        self.hearth("vm create web --image tiny --memory 128MiB --disk 1GiB --wait")
            .ok()?;
        Console::open(self.hearth("vm console web"))?.log_in("web")?;
        self.hearth("volume attach data web --wait").ok()?;
        wait::until_ok("the guest reads the upload", 60, || {
            ensure!(self.run_in_guest("web", "head -c 3 /dev/vdb; echo")?.trim() == "old");
            Ok(())
        })?;

        // While the guest runs, the volume can be downloaded but not overwritten.
        self.hearth("volume upload data new")
            .expect_failure()?
            .expect_text(&["not stopped"])?;
        self.run_with_crash("agent.export.sent", "volume download data cut")?;
        self.expect_volume_contents("old")?;

        // Create an image from the running VM. The file is deliberately not synced: the guest agent's freeze
        // must flush it. Without a freeze, the output would warn that the VM was running.
        self.run_in_guest("web", "echo from-the-image >/data/file")?;
        let image = self.platform.json("image create golden --from-vm web")?;
        ensure!(!image.to_string().contains("was running"), "{image}");
        self.hearth("vm create copy --image golden --memory 128MiB --wait")
            .ok()?;
        Console::open(self.hearth("vm console copy"))?.log_in("copy")?;
        ensure!(self.run_in_guest("copy", "cat /data/file")?.trim() == "from-the-image");
        self.hearth("vm stop copy --force --wait").ok().map(drop)
    }

    fn check_stopped_guest(&self) -> Result<()> {
        self.hearth("vm stop web --force --wait").ok()?;

        // A crash before the commit leaves the old contents, and a crash after it the new ones.
        self.run_with_crash("agent.import.staged", "volume upload data new")?;
        self.expect_volume_contents("old")?;
        self.run_with_crash("agent.import.committed", "volume upload data new")?;
        self.expect_volume_contents("new")?;

        // An image can also be created from the stopped VM. Once started, the guest reads the new upload.
        self.hearth("image create cold --from-vm web").ok()?;
        self.hearth("image delete cold").ok()?;
        self.hearth("vm start web --wait --wait-for guest").ok()?;
        let output = self.hearth("vm exec web -- head -c 3 /dev/vdb").ok()?.stdout;
        ensure!(output == "new", "the guest reads `{output}`");
        Ok(())
    }
}
