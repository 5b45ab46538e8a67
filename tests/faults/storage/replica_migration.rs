//! Migrations to the node that has the VM's replica.
//!
//! The VM has a root disk of 1 MiB and two volumes of 8 MiB. Each migration builds its disks on the replica that the
//! one before has left behind, so `writer.check()` also checks that replica.
//!
//! Covers: plasmavmc-agent::storage, plasmavmc-agent::copy, plasmavmc-agent::migration, plasmavmc-store::storage,
//! plasmavmc-vms::migrate

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use hearth_tests::soak::writer::Writer;
use hearth_tests::{Platform, wait};
use serde_json::Value;

use super::TwoNodeCluster;
use super::integrity::flip_bit;

const VOLUMES_BYTES: u64 = 16 << 20;
/// `writer.fill` changes these blocks of 16 KiB on both volumes.
const CHANGED_BLOCKS: std::ops::Range<usize> = 64..80;
const CHANGED_BYTES: u64 = 2 * 16 * (16 << 10);

impl TwoNodeCluster<'_> {
    fn replication(&self) -> Result<Value> {
        self.platform.json("vm replication show vm")
    }

    /// Returns the path of the record of the only replica on the node of `agent`.
    fn replica_record_path(&self, agent: &str) -> Result<PathBuf> {
        self.find(&format!("*/{agent}/*/replica.json"))
    }

    /// Runs a migration, and waits for the first run to the new replica. Returns the disk data that the migration has
    /// sent. That run must compare every disk, because nothing else has checked them.
    fn reverse(&self, command: &str) -> Result<u64> {
        let source = self.platform.vm("vm")?["node"].take();
        self.run(&[command])?;
        let agent = format!("agent-{}", source.as_str().context("no node")?);
        let mut modes = Vec::new();
        wait::until_ok("the first run to the old disks", 120, || {
            let record: Value = serde_json::from_slice(&std::fs::read(self.replica_record_path(&agent)?)?)?;
            let disks = record["run"]["disks"].as_array().context("no disks")?;
            modes = disks.iter().map(|disk| disk["mode"].clone()).collect();
            // Only the record that the migration has left has all disks in full without any data.
            let is_seed = record["sent_bytes"] == 0 && modes == ["full"; 3];
            ensure!(!is_seed && record["staged"].is_null(), "{record}");
            ensure!(self.replication()?["ready"] == true);
            Ok(())
        })?;
        ensure!(modes == ["compared"; 3], "{modes:?}");

        let replication = self.replication()?;
        println!("{command}: {replication}");
        ensure!(replication["node"] == source, "{replication}");
        replication["migration_transferred_bytes"]
            .as_u64()
            .context("no bytes")
    }

    /// Waits until only the VM's three disks and those of one replica are left.
    fn wait_for_two_copies(&self) -> Result<()> {
        let node = self.platform.vm("vm")?["node"].take();
        let (own, other) = if node == "node01" {
            ("node01", "node02")
        } else {
            ("node02", "node01")
        };
        let mut expected = [
            format!("agent-{own}/vms"),
            format!("agent-{own}/volumes"),
            format!("fast/{own}/fast"),
            format!("agent-{other}/vms/.replicas"),
            format!("agent-{other}/volumes/.replicas"),
            format!("fast/{other}/fast/.replicas"),
        ];
        expected.sort();
        self.wait_for_disk_dirs(&expected.each_ref().map(String::as_str))
    }

    /// Crashes `service` during a migration. Whichever way that ends, the disks and a replica must be whole.
    fn check_crash(&self, writer: &mut Writer, service: &str, point: &str) -> Result<()> {
        writer.write()?;
        self.with_crash(service, point, || self.run(&["vm migrate vm"]))?;
        self.platform.wait_until_settled("vm", "running", 90)?;
        writer.check()?;
        self.run(&["vm replication run vm --wait"])?;
        ensure!(self.replication()?["ready"] == true);
        self.wait_for_two_copies()
    }
}

fn ensure_only_changes_were_sent(sent_bytes: u64) -> Result<()> {
    ensure!(
        (CHANGED_BYTES..=2 * CHANGED_BYTES).contains(&sent_bytes),
        "{sent_bytes} bytes were sent for {CHANGED_BYTES} that changed"
    );
    Ok(())
}

#[test]
fn a_migration_to_the_replica_sends_only_the_difference() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let (cluster, mut writer) = TwoNodeCluster::start(platform)?;
        cluster.run(&["vm replication set vm --every 1d --wait"])?;

        writer.fill(CHANGED_BLOCKS, 8)?;
        ensure_only_changes_were_sent(cluster.reverse("vm migrate vm --bandwidth 64MiB --wait")?)?;
        writer.check()?;

        // An aborted migration leaves the replica as a base for the next one.
        cluster.check_crash(&mut writer, "agent-node01", "agent.migrate.linked")?;
        ensure!(platform.vm("vm")?["node"] == "node02");
        writer.write_during(|| cluster.reverse("node drain node02 --wait").map(drop))?;
        cluster.run(&["node uncordon node02"])?;

        writer.fill(0..512, 9)?;
        cluster.run(&["vm replication run vm --wait"])?;
        writer.fill(CHANGED_BLOCKS, 10)?;
        cluster.run(&["vm stop vm --force --wait"])?;
        ensure_only_changes_were_sent(cluster.reverse("vm migrate vm --wait")?)?;
        ensure!(cluster.replication()?["last_run"]["transferred_bytes"] == 0);
        cluster.run(&["vm start vm --wait-for running"])?;
        writer.check()?;

        check_full_copies(&cluster, &mut writer)?;
        cluster.wait_for_two_copies()
    })
}

/// A damaged replica and a snapshot each take a full copy. The old disks still become the replica.
fn check_full_copies(cluster: &TwoNodeCluster<'_>, writer: &mut Writer) -> Result<()> {
    // No scrub has seen this damage.
    let replica_dir = cluster.replica_record_path("agent-node01")?.with_file_name("");
    wait::until_true("the replica's layers are merged", 60, || {
        let mut names = std::fs::read_dir(&replica_dir)?
            .flatten()
            .map(|entry| entry.file_name());
        Ok(!names.any(|name| name.to_string_lossy().starts_with("layer-")))
    })?;
    flip_bit(&replica_dir.join("disk.qcow2"))?;
    ensure!(cluster.reverse("vm migrate vm --wait")? >= VOLUMES_BYTES);
    writer.check()?;

    cluster.run(&["vm snapshot create vm first --wait"])?;
    let contents_at_snapshot = writer.expected.clone();
    writer.write()?;
    ensure!(cluster.reverse("vm migrate vm --wait")? >= VOLUMES_BYTES);
    writer.check()?;
    cluster.run(&["vm snapshot rollback vm first --wait"])?;
    writer.expected = contents_at_snapshot;
    writer.check()
}

#[test]
fn a_crash_during_a_migration_to_the_replica_loses_neither_copy() -> Result<()> {
    if test_env::requires_full("crashes at every step of a migration to the replica") {
        return Ok(());
    }
    Platform::light_scenario(&[], |platform| {
        let (cluster, mut writer) = TwoNodeCluster::start(platform)?;
        cluster.run(&["vm replication set vm --every 1d --wait"])?;
        for (is_source, point) in [
            (false, "agent.replica.committed"),
            (true, "agent.replica.sent"),
            (true, "agent.migrate.seeded"),
            (true, "agent.migrate.sending"),
            (true, "agent.migrate.handed"),
            (true, "agent.replica.adopting"),
        ] {
            let is_on_node01 = platform.vm("vm")?["node"] == "node01";
            let service = if is_on_node01 == is_source {
                "agent-node01"
            } else {
                "agent-node02"
            };
            cluster.check_crash(&mut writer, service, point)?;
        }
        // The last replica becomes the VM's disks too.
        cluster.reverse("vm migrate vm --wait")?;
        writer.check()
    })
}
