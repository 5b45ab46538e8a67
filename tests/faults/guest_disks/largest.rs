//! Disks of the largest size that the API accepts can be brought back from a backup.
//!
//! Covers: plasmavmc-agent::transfer

use anyhow::Result;
use hearth_tests::{Cmd, Platform, backup_target};

use super::{DiskFixture, text};

const LARGEST_SIZE: &str = "16TiB";
/// The last 64 KiB of such a disk, in `qemu-io` syntax.
const LAST_RANGE: &str = "17592185978880 64k";

#[test]
fn the_largest_disks_are_snapshotted_backed_up_and_restored() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let disks = DiskFixture { platform };
        disks.run(&[
            "cluster init --nodes 1",
            "config set plasmavmc.disk_percent 1000000000",
        ])?;
        platform.up("--no-first-vm --nodes 1")?;
        backup_target::directory(platform, "backups")?;
        disks.run(&[
            &format!("vm create big --image tiny --cpus 1 --memory 128MiB --disk {LARGEST_SIZE} --wait"),
            "vm stop big --force --wait",
            &format!("volume create data --size {LARGEST_SIZE} --wait"),
            "volume attach data big --wait",
        ])?;
        // Runs `qemu-io` on the end of a VM's root disk and of a volume.
        let access_ends = |verb: &str, vm: &str, volume: &str| {
            let volume_id = text(&platform.json(&format!("volume show {volume}"))?, "id")?;
            let volume_dir = platform.data().join("agent-node01/volumes").join(volume_id);
            for (byte, path) in [(1, disks.root_disk_path(vm)?), (2, volume_dir.join("disk.qcow2"))] {
                let command = format!("{verb} -P {byte} {LAST_RANGE}");
                Cmd::new("qemu-io").arg("-c").arg(command).arg(path).ok()?;
            }
            anyhow::Ok(())
        };

        access_ends("write", "big", "data")?;
        disks.run(&["vm snapshot create big marked --wait"])?;
        let backup = disks.back_up("big")?;
        disks.run(&[&format!("vm restore {backup} --name copy --wait")])?;
        access_ends("read", "copy", "copy-data")
    })
}
