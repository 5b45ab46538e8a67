//! Steps of a replication scenario in which scrubs find damage in a replica, a cached image and a disk.
//!
//! The VM runs on node01, and its replica is on node02.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::soak::writer::Writer;
use hearth_tests::{Cmd, wait};
use serde_json::Value;

use super::TwoNodeCluster;

const TIMEOUT_S: u64 = 120;
const CHUNK_BYTES: u64 = 4 << 20;
const VOLUME_BYTES: u64 = 8 << 20;
const DIVERGED: &str = "differs from its intact replica";

/// Returns an offset at which a file holds data. A disk's file also has clusters that the guest has freed.
fn data_offset(path: &Path) -> Result<u64> {
    if path.extension().is_none_or(|extension| extension != "qcow2") {
        return Ok(fs::metadata(path)?.len() / 2);
    }
    let map = Cmd::new("qemu-img")
        .words("map -U --output=json")
        .arg(path)
        .ok()?;
    let extents: Vec<Value> = serde_json::from_str(&map.stdout)?;
    let extent = extents.iter().rfind(|extent| extent["data"] == true);
    extent
        .and_then(|extent| extent["offset"].as_u64())
        .context("the disk has no data")
}

/// Flips a bit in a file's data. A second call undoes the first.
pub(super) fn flip_bit(path: &Path) -> Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let offset = data_offset(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ 1], offset)?;
    Ok(file.sync_all()?)
}

impl TwoNodeCluster<'_> {
    /// Leaves the VM running with intact disks, and scrubs turned off.
    pub(super) fn check_scrubs(&self, writer: &mut Writer) -> Result<()> {
        ensure!(self.platform.vm("vm")?["integrity"]["state"] == "unknown");
        self.run(&["config set plasmavmc.scrub_interval_s 1 --restart"])?;
        for command in ["vm show vm", "volume show data", "vm replication show vm"] {
            self.wait_for_state(command, "intact")?;
        }
        // A guest's writes are no damage.
        writer.write_during(|| self.wait_for_next_scrub("volume show data"))?;
        // The guest has also zeroed and trimmed blocks, and the later steps need data in all of them.
        writer.fill(0..512, 5)?;
        self.run(&["vm replication run vm --wait"])?;

        self.check_replica_repair()?;
        self.check_image_repair()?;
        self.check_damage_under_running_guest()?;
        self.check_damage_while_stopped()?;
        self.run(&[
            "config set plasmavmc.scrub_interval_s 0 --restart",
            "vm start vm --wait-for running",
        ])?;
        self.run(&["vm replication run vm --wait"])?;
        writer.check()
    }

    /// Returns the only file in the data directory whose path matches `pattern`.
    pub(super) fn find(&self, pattern: &str) -> Result<PathBuf> {
        let find = Cmd::new("find").arg(self.platform.data());
        let find = find.words("-ignore_readdir_race -path").arg(pattern);
        let paths = find.ok()?.stdout;
        ensure!(paths.lines().count() == 1, "{pattern}: {paths}");
        Ok(paths.trim().into())
    }

    fn volume_id(&self, name: &str) -> Result<String> {
        let volume = self.platform.json(&format!("volume show {name}"))?;
        Ok(volume["id"].as_str().context("no ID")?.to_owned())
    }

    /// Waits until the `show` command gives this integrity, and returns its response.
    fn wait_for_state(&self, show: &str, state: &str) -> Result<Value> {
        wait::until(show, TIMEOUT_S, || {
            let response = self.platform.json(show)?;
            ensure!(response["integrity"]["state"] == state, "{response}");
            Ok(Some(response))
        })
    }

    fn wait_for_next_scrub(&self, show: &str) -> Result<()> {
        let before = self.platform.json(show)?["integrity"].take();
        wait::until_true("the next scrub", TIMEOUT_S, || {
            let integrity = self.platform.json(show)?["integrity"].take();
            ensure!(integrity["state"] == "intact", "{integrity}");
            Ok(integrity != before)
        })
    }

    /// Waits until `hearth status` has all of `texts`, or none of them.
    fn wait_for_status(&self, texts: &[&str], is_expected: bool) -> Result<()> {
        wait::until_ok("the status", TIMEOUT_S, || {
            let output = self.platform.hearth("-o json status").run()?;
            // The findings are on standard error.
            let status = output.stderr;
            let matches = texts.iter().all(|text| status.contains(text) == is_expected);
            ensure!(!output.stdout.is_empty() && matches, "{status}");
            Ok(())
        })
    }

    /// Waits until a run that nobody has requested has sent this much, and a scrub has confirmed it.
    fn wait_for_repair(&self, bytes: u64) -> Result<()> {
        wait::until_ok("the repair", TIMEOUT_S, || {
            let replication = self.platform.json("vm replication show vm")?;
            let is_repaired = replication["ready"] == true
                && replication["integrity"]["state"] == "intact"
                && replication["last_run"]["transferred_bytes"] == bytes;
            ensure!(is_repaired, "{replication}");
            Ok(())
        })
    }

    fn check_replica_repair(&self) -> Result<()> {
        let replica = self.find(&format!(
            "*/node02/*.replicas/*/{}/disk.qcow2",
            self.volume_id("log")?
        ))?;
        self.wait_for_next_scrub("vm replication show vm")?;
        // The full pool holds the repair back.
        self.with_full_pool("node02", || {
            flip_bit(&replica)?;
            self.wait_for_status(&["replica-damaged", "replica of the VM default/vm"], true)?;
            ensure!(self.wait_for_state("vm replication show vm", "damaged")?["ready"] == false);
            Ok(())
        })?;
        self.wait_for_repair(CHUNK_BYTES)?;
        self.wait_for_status(&["replica-damaged"], false)?;

        // Only the truncated disk is sent again.
        File::options().write(true).open(&replica)?.set_len(CHUNK_BYTES)?;
        self.wait_for_repair(VOLUME_BYTES)
    }

    fn check_image_repair(&self) -> Result<()> {
        let image = self.platform.json("image show writer")?;
        let sha256 = image["sha256"].as_str().context("no hash")?;
        let cached = self.find(&format!("*/agent-node01/images/{sha256}"))?;
        let stored = self.find(&format!("*/plasmavmc/images/{sha256}"))?;
        let hidden = stored.with_extension("hidden");
        fs::rename(&stored, &hidden)?;
        Cmd::new("chmod").arg("u+w").arg(&cached).ok()?;
        flip_bit(&cached)?;
        self.wait_for_status(&["image-damaged", "which the VM default/vm uses"], true)?;
        self.expect_refused("backup create vm --wait", "rests on a damaged image")?;

        fs::rename(&hidden, &stored)?;
        self.wait_for_status(&["image-damaged", DIVERGED], false)?;
        ensure!(fs::read(&cached)? == fs::read(&stored)?);
        wait::until_ok("the image's copies", TIMEOUT_S, || {
            let text = self.platform.hearth("image show writer").ok()?;
            text.expect_text(&["on node node01: intact", "on server"])
                .map(drop)
        })
    }

    /// Flips a bit in `file` of the volume `data`. No run may copy it. Afterwards the bit is flipped back.
    fn check_divergence(&self, file: &Path) -> Result<()> {
        flip_bit(file)?;
        self.wait_for_status(&["disk-missing", DIVERGED], true)?;
        self.wait_for_state("volume show data", "damaged")?;
        self.expect_refused("vm replication run vm --wait", DIVERGED)?;
        self.expect_refused("vm replication delete vm", "only copy")?;

        flip_bit(file)?;
        fs::remove_file(file.with_file_name("disk.qcow2.diverged"))?;
        self.wait_for_status(&[DIVERGED], false)?;
        self.run(&["vm replication run vm --wait"])
    }

    fn check_damage_under_running_guest(&self) -> Result<()> {
        let pattern = format!("*/agent-node01/volumes/{}/disk.qcow2", self.volume_id("data")?);
        self.check_divergence(&self.find(&pattern)?)
    }

    /// The bit is flipped in a snapshot's layer. A write to the top layer would change the fingerprint, as real
    /// damage does not.
    fn check_damage_while_stopped(&self) -> Result<()> {
        self.run(&[
            "vm stop vm --force --wait",
            "vm snapshot create vm scrubbed --wait",
            "vm replication run vm --wait",
        ])?;
        let pattern = format!("*/agent-node01/volumes/{}/layer-*.qcow2", self.volume_id("data")?);
        self.check_divergence(&self.find(&pattern)?)?;
        self.run(&["vm snapshot delete vm scrubbed --wait"])
    }
}
