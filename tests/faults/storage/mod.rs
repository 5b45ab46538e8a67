//! Migration, moves and replication of local disks while the guest writes, with crashes and full disks.
//!
//! A [`Writer`] makes the guest write to its disks, and keeps the contents that they should have.

mod integrity;
mod moves;
mod replica_migration;
mod replication;

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::soak::writer::Writer;
use hearth_tests::{Cmd, Platform, wait};

use super::fail_points::fail_point_dir;

const UUID_LENGTH: usize = 36;

/// A two-node cluster with the storage pool `fast`, which is a small file system on each node. Its only VM is
/// named `vm`.
struct TwoNodeCluster<'a> {
    platform: &'a Platform,
}

impl<'a> TwoNodeCluster<'a> {
    /// Starts the cluster with the VM `vm` on node01. The VM has the volume `data` in the default pool and
    /// `log` in `fast`.
    fn start(platform: &'a Platform) -> Result<(Self, Writer)> {
        let nodes = Self::start_without_volumes(platform)?;
        nodes.run(&[
            "volume create data --size 8MiB --node node02",
            "volume attach data vm --wait",
            "volume create log --size 8MiB --pool fast --wait",
            "volume attach log vm --wait",
        ])?;
        let mut writer = Writer::connect(platform, "vm", &["data", "log"])?;
        // 512 blocks of 16 KiB fill each volume. The value is arbitrary, but not zero.
        writer.fill(0..512, 7)?;
        Ok((nodes, writer))
    }

    fn start_without_volumes(platform: &'a Platform) -> Result<Self> {
        let nodes = Self { platform };
        nodes.run(&["cluster init --nodes 2"])?;
        for service in ["agent-node01", "agent-node02", "plasmavmc"] {
            fs::create_dir_all(fail_point_dir(platform, service))?;
        }
        for node in ["node01", "node02"] {
            platform
                .sandbox()
                .mount_tmpfs(&nodes.fast_pool_dir().join(node), 1 << 30)?;
        }
        // An agent uses a directory as a pool only if it has this marker.
        fs::write(nodes.fast_pool_dir().join(".hearth-pool"), "")?;
        platform
            .hearth("config set agent.pools.fast")
            .arg(nodes.fast_pool_dir())
            .ok()?;
        platform.up("--no-first-vm --nodes 2")?;
        Writer::import_image(platform)?;
        nodes.run(&[
            "node cordon node02",
            "vm create vm --image writer --memory 64MiB --wait-for running",
            "node uncordon node02",
        ])?;
        Ok(nodes)
    }

    /// Returns the directory of the pool `fast`, which has a subdirectory for each node.
    fn fast_pool_dir(&self) -> PathBuf {
        self.platform.data().join("fast")
    }

    fn run(&self, commands: &[&str]) -> Result<()> {
        for args in commands {
            self.platform.hearth(args).ok()?;
        }
        Ok(())
    }

    fn expect_refused(&self, args: &str, message: &str) -> Result<()> {
        self.platform
            .hearth(args)
            .expect_failure()?
            .expect_text(&[message])
            .map(drop)
    }

    /// Restarts the VM and checks that the guest reads the expected contents from the disk files.
    fn restart_and_verify(&self, writer: &mut Writer) -> Result<()> {
        self.run(&["vm stop vm --force --wait", "vm start vm --wait-for running"])?;
        writer.check()
    }

    /// Runs `work` while a node's pool has 1 MiB free.
    fn with_full_pool(&self, node: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let pool = self.fast_pool_dir().join(node);
        let used = Cmd::new("df").words("--output=used -k").arg(&pool).ok()?.stdout;
        let used_kib: u64 = used.lines().last().context("no output")?.trim().parse()?;

        let resize = |kib: u64| {
            Cmd::new("mount")
                .words(&format!("-o remount,size={kib}k"))
                .arg(&pool)
                .ok()
        };
        resize(used_kib + 1024)?;
        work()?;
        // Back to the original 1 GiB.
        resize(1 << 20).map(drop)
    }

    /// Runs `work`, during which `service` must exit at the fail point `point`. Returns once the service has
    /// restarted and all operations have finished.
    fn with_crash(&self, service: &str, point: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
        // Creating this file arms the fail point. The service deletes the file when it gets there, and exits.
        let file = fail_point_dir(self.platform, service).join(point);
        fs::write(&file, "")?;
        work()?;
        wait::until_true(point, 90, || Ok(!file.exists()))?;
        wait::until_ok(point, 120, || {
            let pools = self.platform.json("node pools")?;
            let pool_list = pools.as_array().context("no list")?;
            ensure!(pool_list.iter().all(|pool| pool["error"].is_null()), "{pools}");

            let operations = self.platform.json("op list")?;
            let operation_list = operations.as_array().context("no list")?;
            let have_all_ended = operation_list
                .iter()
                .all(|operation| !operation["ended_at"].is_null());
            ensure!(have_all_ended, "{operations}");
            Ok(())
        })
    }

    /// Waits until the disks are in exactly the `expected` directories. `expected` is sorted, and has one
    /// entry for each `disk.qcow2`. Its paths are relative to the data directory, and end before the disk's
    /// UUID.
    fn wait_for_disk_dirs(&self, expected: &[&str]) -> Result<()> {
        wait::until_ok("the old copies are gone", 90, || {
            let paths = Cmd::new("find")
                .arg(self.platform.data())
                .words("-name disk.qcow2 -printf %P\\n")
                .ok()?
                .stdout;
            let mut paths: Vec<_> = paths.lines().map(truncate_before_uuid).collect();
            paths.sort();
            ensure!(paths == expected, "{paths:?}");
            Ok(())
        })
    }
}

/// Turns `agent-node01/vms/UUID/disk.qcow2` into `agent-node01/vms`. Only a component that contains a UUID is
/// as long as a UUID.
fn truncate_before_uuid(path: &str) -> String {
    let components: Vec<&str> = path
        .split('/')
        .take_while(|part| part.len() < UUID_LENGTH)
        .collect();
    components.join("/")
}
