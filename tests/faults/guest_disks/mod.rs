//! The only copy of a guest's disk must never be replaced or destroyed without an explicit request. These
//! tests write to the disks from the host, so no guest has to boot.

mod ha;
mod largest;
mod missing;
mod trash;

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, wait};
use serde_json::Value;

const SMALL_VM_ARGS: &str = "--image tiny --cpus 1 --memory 128MiB --disk 1GiB --wait";
/// Offset and length of the mark on a root disk, in `qemu-io` syntax. The range is beyond anything that the
/// guest writes.
const MARK_RANGE: &str = "1000M 64k";

/// Helpers that mark and inspect the disks of a platform's VMs.
struct DiskFixture<'a> {
    platform: &'a Platform,
}

/// Returns a string field of a JSON object.
fn text(value: &Value, field: &str) -> Result<String> {
    Ok(value[field]
        .as_str()
        .with_context(|| format!("no {field} in {value}"))?
        .to_owned())
}

impl DiskFixture<'_> {
    fn hearth(&self, args: &str) -> Cmd {
        self.platform.hearth(args).dir(self.platform.sandbox().path())
    }

    fn run(&self, commands: &[&str]) -> Result<()> {
        for args in commands {
            self.hearth(args).ok()?;
        }
        Ok(())
    }

    fn expect_refused(&self, args: &str, message: &str) -> Result<()> {
        self.hearth(args)
            .expect_failure()?
            .expect_text(&[message])
            .map(drop)
    }

    fn root_disk_path(&self, vm: &str) -> Result<PathBuf> {
        let vm = self.platform.vm(vm)?;
        let directory = match vm["boot_volume"].as_str() {
            Some(name) => {
                let volume = self.platform.json(&format!("volume show {name}"))?;
                format!("shared/volumes/{}", text(&volume, "id")?)
            }
            None => format!("agent-{}/vms/{}", text(&vm, "node")?, text(&vm, "id")?),
        };
        Ok(self.platform.data().join(directory).join("disk.qcow2"))
    }

    /// Stops a VM and fills the marked range of its root disk with `byte`.
    fn mark(&self, vm: &str, byte: u8) -> Result<()> {
        self.run(&[&format!("vm stop {vm} --force --wait")])?;
        Cmd::new("qemu-io")
            .arg("-c")
            .arg(format!("write -P {byte} {MARK_RANGE}"))
            .arg(self.root_disk_path(vm)?)
            .ok()
            .map(drop)
    }

    /// Starts a VM and checks that its root disk is marked with `byte`.
    fn start_and_expect_mark(&self, vm: &str, byte: u8) -> Result<()> {
        self.run(&[&format!("vm start {vm} --wait")])?;
        // `-r -U` opens the disk read-only, despite the lock that the running QEMU holds.
        Cmd::new("qemu-io")
            .words("-r -U -c")
            .arg(format!("read -P {byte} {MARK_RANGE}"))
            .arg(self.root_disk_path(vm)?)
            .ok()
            .map(drop)
    }

    /// Replaces a volume's contents with 1 MiB of `byte`.
    fn upload(&self, volume: &str, byte: u8) -> Result<()> {
        fs::write(self.platform.sandbox().path().join("upload"), vec![byte; 1 << 20])?;
        self.run(&[&format!("volume upload {volume} upload --raw")])
    }

    /// Downloads a volume to the file `download`, and checks that it begins with 1 MiB of `byte`.
    fn expect_volume_contents(&self, volume: &str, byte: u8) -> Result<()> {
        self.run(&[&format!("volume download {volume} download --force")])?;
        let bytes = fs::read(self.platform.sandbox().path().join("download"))?;
        ensure!(
            bytes.starts_with(&vec![byte; 1 << 20]),
            "`{volume}` begins with {:?}, not {byte}",
            bytes.first()
        );
        Ok(())
    }

    /// Backs up a VM and returns the backup's id.
    fn back_up(&self, vm: &str) -> Result<String> {
        self.run(&[&format!("backup create {vm} --wait")])?;
        text(&self.platform.json("backup list")?[0], "id")
    }

    /// Waits until the output of `hearth status` contains all of `fragments`.
    fn wait_for_status(&self, fragments: &[&str]) -> Result<()> {
        wait::until_ok("the status reports the findings", 60, || {
            self.hearth("-o json status")
                .run()?
                .expect_text(fragments)
                .map(drop)
        })
    }

    /// Checks the trash against `expected`, which has one `NAME REASON` string for each item.
    fn expect_trash(&self, expected: &[&str]) -> Result<()> {
        let items = self.platform.json("trash list")?;
        let line = |item| Ok(format!("{} {}", text(item, "name")?, text(item, "reason")?));
        let actual = items
            .as_array()
            .context("no list")?
            .iter()
            .map(line)
            .collect::<Result<Vec<_>>>()?;
        ensure!(actual == expected, "the trash has {actual:?}, not {expected:?}");
        Ok(())
    }
}
