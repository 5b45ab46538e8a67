//! Replication of VMs with local disks: incremental runs, failover, and protection of the last copy.
//!
//! The VM, named `vm`, starts on node01. It has 17 MiB of disks: a 1 MiB root disk and the 8 MiB volumes
//! `data` and `log`. Only `log` is in the storage pool `fast`. After a failover, the disks that stay behind
//! on the old node are *superseded*, and go into the trash.
//!
//! `writer.fill(blocks, value)` makes the guest write to a range of 16 KiB blocks on both volumes, and
//! `writer.write()` to random ranges. `writer.check()` compares the disks with `writer.expected`.
//!
//! Covers: plasmavmc-agent::storage, plasmavmc-vms::replication, plasmavmc-store::storage, plasmavmc-core::storage,
//! plasmavmc-agent::integrity, hearth-scrub, hearth::replication, hearth::storage

use anyhow::{Context, Result, ensure};
use hearth_tests::soak::writer::Writer;
use hearth_tests::{Cmd, Platform, backup_target, send_signal, wait};
use nix::sys::signal::Signal;

use super::TwoNodeCluster;

const MIB: u64 = 1 << 20;
const BLOCK_BYTES: u64 = 16 << 10;
const ALL_DISKS_BYTES: u64 = 17 * MIB;

/// Each volume has two chunks. A run compares chunks when it does not know which blocks have changed.
const CHUNK_BYTES: u64 = 4 * MIB;
const BLOCKS_PER_CHUNK: usize = 256;
const VOLUME_COUNT: u64 = 2;

// Arbitrary values that tell successive writes apart.
const FIRST_FILL: u32 = 8;
const SECOND_FILL: u32 = 9;
const UNREPLICATED_FILL: u32 = 10;

impl TwoNodeCluster<'_> {
    /// Runs one replication and returns the number of bytes transferred.
    fn replicate(&self) -> Result<u64> {
        let run = &self.platform.json("vm replication run vm --wait")?["last_run"];
        println!("{run}");
        ensure!(run["duration_ms"].is_u64());
        run["transferred_bytes"].as_u64().context("no bytes")
    }

    /// Simulates a power cut: kills the node's agent, its guard (the fencing process) and all guests, and
    /// keeps them down during `work`.
    fn with_power_cut(&self, node: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let platform = self.platform;
        let supervisor = platform.pid("supervisor")?;
        let pids = [
            platform.pid(&format!("agent-{node}"))?,
            platform.pid(&format!("guard-{node}"))?,
        ];
        // Otherwise the supervisor would restart the services.
        send_signal(supervisor, Signal::SIGSTOP);
        let guest_pids = platform.guests().into_iter().map(|(pid, _)| pid);
        for pid in pids.into_iter().chain(guest_pids) {
            send_signal(pid, Signal::SIGKILL);
        }
        let result = work();
        send_signal(supervisor, Signal::SIGCONT);
        result
    }

    /// Cuts node01's power, and requests a failover. The request is refused until node01's leases expire.
    fn fail_over_manually(&self) -> Result<()> {
        self.with_power_cut("node01", || {
            wait::until_ok("the node's leases have expired", 120, || {
                self.run(&["vm replication failover vm"])
            })
        })
    }
}

fn show_replication(platform: &Platform) -> Result<serde_json::Value> {
    platform.json("vm replication show vm")
}

fn wait_until_caught_up(platform: &Platform) -> Result<()> {
    wait::until_true("the replication run has finished", 120, || {
        Ok(show_replication(platform)?["pending"] == false)
    })
}

/// Returns the size of the first item in the trash, or `None` if the trash lists no size yet.
fn trashed_bytes(platform: &Platform) -> Result<Option<u64>> {
    Ok(platform.json("trash list")?[0]["used_bytes"].as_u64())
}

#[test]
fn a_power_cut_loses_only_the_writes_since_the_last_replication() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let (cluster, mut writer) = TwoNodeCluster::start(platform)?;
        cluster.expect_refused("vm replication set vm --every 59s", "1 minute to 7 days")?;
        cluster.expect_refused("vm replication set vm --to node01", "another node")?;
        cluster.expect_refused("vm replication run vm", "not replicated")?;

        check_transferred_bytes(platform, &cluster, &mut writer)?;

        // Replicate and take a snapshot while the guest writes. A last run brings the replica up to date.
        writer.write_during(|| {
            cluster.run(&["vm replication run vm", "vm snapshot create vm first --wait"])?;
            cluster.replicate().map(drop)
        })?;
        cluster.replicate()?;
        let replicated_contents = writer.expected.clone();

        // The guest writes again, but the next run fails and the power is cut, so these writes are lost.
        writer.write()?;
        writer.fill(0..BLOCKS_PER_CHUNK, UNREPLICATED_FILL)?;
        let latest_contents = writer.expected.clone();
        fail_a_run_and_cut_power(platform, &cluster)?;
        writer.expected = replicated_contents;
        writer.check()?;

        // Replication now runs from node02 to node01. The failover had to wait for node01's 15 s lease to
        // expire, so the replica was at least that old.
        let after = show_replication(platform)?;
        ensure!(after["node"] == "node01", "{after}");
        ensure!(
            after["last_failover"]["replica_age_s"].as_u64() >= Some(15),
            "{after}"
        );

        check_replica_on_returned_node(platform, &cluster)?;
        restore_superseded_disks(platform, &cluster)?;
        writer.expected = latest_contents;
        writer.check()?;

        // The restore has swapped the disks. The original disks are back with their snapshot, and the former
        // replica's disks are in the trash. The replica never had the snapshot, so swapping the disks again
        // would lose it.
        wait::until_true("the snapshot is back, and the swap is reported", 60, || {
            let is_snapshot_back = platform.json("vm snapshot list vm")?[0]["state"] == "ready";
            Ok(is_snapshot_back && trashed_bytes(platform)? > Some(8 * MIB))
        })?;
        cluster.run(&["vm stop vm --force --wait"])?;
        cluster.expect_refused("trash restore vm --overwrite", "would lose its snapshot `first`")
    })
}

fn check_transferred_bytes(
    platform: &Platform,
    cluster: &TwoNodeCluster<'_>,
    writer: &mut Writer,
) -> Result<()> {
    // The first run copies all three disks. Later runs copy only the changed 16 KiB blocks of both
    // volumes.
    let first = platform.json("vm replication set vm --every 1d --wait")?;
    ensure!(first["node"] == "node02", "{first}");
    ensure!(
        first["last_run"]["transferred_bytes"] == ALL_DISKS_BYTES,
        "{first}"
    );
    cluster.expect_refused("vm replication failover vm", "is up")?;
    ensure!(cluster.replicate()? == 0);
    for blocks in [4, 64] {
        writer.fill(0..blocks, FIRST_FILL)?;
        ensure!(cluster.replicate()? == VOLUME_COUNT * blocks as u64 * BLOCK_BYTES);
    }

    // The dirty bitmaps survive a restart.
    writer.fill(0..4, SECOND_FILL)?;
    cluster.restart_and_verify(writer)?;
    writer.fill(4..8, SECOND_FILL)?;
    ensure!(cluster.replicate()? == VOLUME_COUNT * 8 * BLOCK_BYTES);

    // So do those of a stopped VM, and its run leaves a checkpoint for the next start.
    writer.fill(0..4, FIRST_FILL)?;
    cluster.run(&["vm stop vm --force --wait"])?;
    ensure!(cluster.replicate()? == VOLUME_COUNT * 4 * BLOCK_BYTES);
    cluster.run(&["vm start vm --wait-for running"])?;
    writer.check()?;
    writer.fill(0..4, SECOND_FILL)?;
    ensure!(cluster.replicate()? == VOLUME_COUNT * 4 * BLOCK_BYTES);

    // Without the bitmaps, a run compares chunks. In each volume, the first chunk has changed and is transferred.
    // The second chunk is now all zeros, and needs no transfer.
    writer.fill(0..1, FIRST_FILL)?;
    writer.fill(BLOCKS_PER_CHUNK..2 * BLOCKS_PER_CHUNK, 0)?;
    cluster.run(&["vm stop vm --force --wait"])?;
    Cmd::new("find")
        .arg(platform.data())
        .words("-ignore_readdir_race -name checkpoints.json -delete")
        .ok()?;
    ensure!(cluster.replicate()? == VOLUME_COUNT * CHUNK_BYTES);
    cluster.run(&["vm start vm --wait-for running"])?;
    writer.check()?;
    ensure!(cluster.replicate()? == 0);
    Ok(())
}

/// Fills the pool `fast` on node02, so that a run transfers the root disk and `data` but fails on `log`. The
/// replica must not include any part of that run. Then cuts node01's power, and waits for the HA failover.
fn fail_a_run_and_cut_power(platform: &Platform, cluster: &TwoNodeCluster<'_>) -> Result<()> {
    cluster.with_full_pool("node02", || {
        cluster.expect_refused("vm replication run vm --wait", "space")?;
        cluster.run(&["vm update vm --ha true --wait"])?;
        cluster.with_power_cut("node01", || {
            wait::until_ok("the failover", 120, || {
                ensure!(platform.vm("vm")?["node"] == "node02");
                Ok(())
            })?;
            platform.wait_until_settled("vm", "running", 90)
        })
    })?;
    Ok(())
}

fn check_replica_on_returned_node(platform: &Platform, cluster: &TwoNodeCluster<'_>) -> Result<()> {
    // When the old node returns, it receives the new replica and keeps the superseded disks.
    wait::until_true("the new replica", 120, || {
        Ok(show_replication(platform)?["ready"] == true)
    })?;
    // A replica claims disk space on its node, and `node remove` checks that claim. The claim must therefore
    // be correct at once, without waiting for a periodic recount.
    let claimed_bytes = cordon_and_read_claimed_bytes(platform)?;
    ensure!(
        claimed_bytes >= Some(ALL_DISKS_BYTES),
        "the replica claims no space"
    );
    platform
        .hearth("vm replication delete vm")
        .ok()?
        .expect_text(&["HA is off"])?;
    let claimed_bytes = cordon_and_read_claimed_bytes(platform)?;
    ensure!(claimed_bytes == Some(0), "the deleted replica still claims space");
    cluster.run(&["node uncordon node01"])?;
    Ok(())
}

/// Cordons node01, and returns the claimed disk space that the response reports.
fn cordon_and_read_claimed_bytes(platform: &Platform) -> Result<Option<u64>> {
    let node = platform.json("node cordon node01")?;
    Ok(node["disk_bytes_claimed"].as_u64())
}

/// Moves the VM back to node01 and restores the superseded disks, which hold the writes that the failover
/// lost.
fn restore_superseded_disks(platform: &Platform, cluster: &TwoNodeCluster<'_>) -> Result<()> {
    cluster.run(&["vm stop vm --force --wait", "vm migrate vm --wait"])?;
    cluster.wait_for_disk_dirs(&[
        "agent-node01/vms",
        "agent-node01/vms/.trash",
        "agent-node01/volumes",
        "agent-node01/volumes/.trash",
        "fast/node01/fast",
        "fast/node01/fast/.trash",
    ])?;
    wait::until_ok("the trash is reported", 60, || {
        ensure!(trashed_bytes(platform)? > Some(16 * MIB));
        Ok(())
    })?;
    cluster.run(&["trash restore vm --overwrite", "vm start vm --wait-for running"])?;
    Ok(())
}

#[test]
fn no_request_destroys_the_replica_of_a_lost_volume() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let (cluster, mut writer) = TwoNodeCluster::start(platform)?;

        // Restore a backup over the VM. This leaves an item in the trash for `trash restore` below.
        backup_target::directory(platform, "backups")?;
        cluster.run(&["backup create vm --wait"])?;
        let backup = platform.json("backup list")?[0]["id"].take();
        let restore = format!(
            "vm restore {} --overwrite --wait",
            backup.as_str().context("no ID")?
        );
        cluster.run(&[
            "vm update vm --shutdown-timeout 1s --wait",
            &restore,
            "vm start vm --wait-for running",
        ])?;
        writer.check()?;
        writer.fill(0..64, FIRST_FILL)?;
        cluster.run(&["vm replication set vm --every 1d --wait"])?;
        cluster.check_scrubs(&mut writer)?;

        let log_id = platform.json("volume show log")?["id"].take();
        let log_dir = cluster
            .fast_pool_dir()
            .join("node01/fast")
            .join(log_id.as_str().context("no ID")?);
        check_temporary_loss(&cluster, &mut writer, &log_dir, &restore)?;

        // Now the directory is lost for good. The restore request arrives before the node has reported the
        // loss, so the restore job itself must refuse it.
        std::fs::remove_dir_all(&log_dir)?;
        cluster.expect_refused(&restore, "only copy")?;
        cluster.run(&["vm stop vm --force --wait"])?;
        for request in [
            "trash restore vm --overwrite",
            "volume detach log",
            "vm delete vm",
        ] {
            cluster.expect_refused(request, "only copy")?;
        }

        // A failover to the replica brings the volume back.
        cluster.fail_over_manually()?;
        cluster.run(&["vm start vm --wait-for running"])?;
        writer.check()
    })
}

/// `log_dir`, the directory of the volume `log`, disappears while the guest runs, and later reappears.
/// `restore` is a command that restores a backup over the VM.
fn check_temporary_loss(
    cluster: &TwoNodeCluster<'_>,
    writer: &mut Writer,
    log_dir: &std::path::Path,
    restore: &str,
) -> Result<()> {
    let hidden_dir = cluster.fast_pool_dir().join("node01/away");
    let status = || cluster.platform.hearth("-o json status").run();
    std::fs::rename(log_dir, &hidden_dir)?;
    wait::until_ok("the missing disk is reported", 60, || {
        status()?
            .expect_text(&["disk-missing", "default/vm lacks"])
            .map(drop)
    })?;

    // The replica is now the only copy of `log`, and each of these requests would destroy it.
    for request in [
        restore,
        "volume detach log",
        "vm delete vm",
        "vm replication delete vm",
    ] {
        cluster.expect_refused(request, "only copy")?;
    }

    // The guest still has the file open, so its latest writes can be replicated and backed up.
    writer.fill(0..32, SECOND_FILL)?;
    cluster.run(&["vm replication run vm --wait", "backup create vm --wait"])?;

    std::fs::rename(&hidden_dir, log_dir)?;
    wait::until_ok("the finding is gone", 60, || {
        ensure!(!status()?.stderr.contains("disk-missing"));
        Ok(())
    })
}

#[test]
fn a_replica_keeps_the_uefi_variables_that_a_running_guest_has_lost() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let cluster = TwoNodeCluster::start_without_volumes(platform)?;
        cluster.run(&[
            "vm stop vm --force --wait",
            "vm update vm --firmware uefi --memory 128MiB",
            "vm start vm --wait-for running",
            "vm pause vm --wait",
            "vm replication set vm --every 1d --wait",
        ])?;
        let id = platform.vm("vm")?["id"].take();
        let file = format!("vms/{}/efivars.fd", id.as_str().context("no ID")?);
        let variables = |agent: &str| platform.data().join(agent).join(&file);

        // A run after the loss must fail, so that the replica keeps its copy of the file.
        let before = std::fs::read(variables("agent-node01"))?;
        std::fs::remove_file(variables("agent-node01"))?;
        cluster.expect_refused("vm replication run vm --wait", "efivars.fd` is missing")?;
        cluster.run(&["vm stop vm --force --wait"])?;
        cluster.fail_over_manually()?;
        let after = wait::until("the promoted replica", 60, || {
            Ok(std::fs::read(variables("agent-node02")).ok())
        })?;
        ensure!(after == before, "the UEFI variables differ");
        Ok(())
    })
}

#[test]
fn replication_survives_crashes_and_follows_its_schedule() -> Result<()> {
    if test_env::requires_full("crashes at every step of a replication, and its schedule") {
        return Ok(());
    }
    Platform::light_scenario(&[], |platform| {
        let (cluster, mut writer) = TwoNodeCluster::start(platform)?;
        cluster.run(&["vm replication set vm --every 1m --wait"])?;

        check_crashes_during_runs(platform, &cluster, &mut writer)?;
        check_damaged_replica(platform, &cluster)?;
        check_scheduled_run(platform)?;
        check_crash_during_failover(platform, &cluster, &mut writer)?;

        // A migration to the replica's node reverses the direction.
        writer.write_during(|| cluster.run(&["vm migrate vm --wait"]))?;
        wait_until_caught_up(platform)?;
        ensure!(show_replication(platform)?["node"] == "node02");

        check_claim_while_nodes_are_down(platform, &cluster)?;

        // Only the volumes remain, and the disks that the failover superseded.
        cluster.run(&["vm delete vm --purge --wait"])?;
        cluster.wait_for_disk_dirs(&[
            "agent-node01/vms/.trash",
            "agent-node01/volumes",
            "agent-node01/volumes/.trash",
            "fast/node01/fast",
            "fast/node01/fast/.trash",
        ])
    })
}

fn check_crashes_during_runs(
    platform: &Platform,
    cluster: &TwoNodeCluster<'_>,
    writer: &mut Writer,
) -> Result<()> {
    // Crash the sender or the receiver at each step of a run.
    for (service, point) in [
        ("agent-node01", "agent.replica.sent"),
        ("agent-node02", "agent.replica.staged"),
        ("agent-node02", "agent.replica.committed"),
        ("agent-node02", "agent.replica.applying"),
    ] {
        writer.write()?;
        cluster.with_crash(service, point, || cluster.run(&["vm replication run vm"]))?;
        wait_until_caught_up(platform)?;
    }

    // A run also succeeds after a resize, and while the VM is stopped.
    writer.write()?;
    cluster.run(&["volume resize data 9MiB --wait", "vm stop vm --force --wait"])?;
    cluster.replicate()?;
    Ok(())
}

/// A damaged replica is replaced by the next run, so the run after that has nothing to transfer.
fn check_damaged_replica(platform: &Platform, cluster: &TwoNodeCluster<'_>) -> Result<()> {
    let replica = std::fs::read_dir(platform.data().join("agent-node02/vms/.replicas"))?
        .flatten()
        .find(|entry| entry.path().join("replica.json").exists())
        .context("no replica")?;
    ensure!(cluster.replicate()? == 0);
    std::fs::write(replica.path().join("disk.qcow2"), "damaged")?;
    cluster.replicate()?;
    ensure!(cluster.replicate()? == 0);
    Ok(())
}

/// The schedule starts a run without a request.
fn check_scheduled_run(platform: &Platform) -> Result<()> {
    let last = show_replication(platform)?["last_run"]["taken_at"].take();
    wait::until_true("the scheduled run", 120, || {
        Ok(show_replication(platform)?["last_run"]["taken_at"] != last)
    })?;
    ensure!(show_replication(platform)?["last_run"]["transferred_bytes"] == 0);
    Ok(())
}

/// node02's agent crashes while it promotes the replica in a manual failover. The VM must lose no data.
fn check_crash_during_failover(
    platform: &Platform,
    cluster: &TwoNodeCluster<'_>,
    writer: &mut Writer,
) -> Result<()> {
    cluster.with_crash("agent-node02", "agent.replica.promoting", || {
        // Stopping the agent leaves this detach unfinished when the failover starts.
        send_signal(platform.pid("agent-node01")?, Signal::SIGSTOP);
        cluster.run(&["volume detach log"])?;
        cluster.with_power_cut("node01", || {
            wait::until_ok("the replication lag is reported", 300, || {
                platform
                    .hearth("-o json status")
                    .run()?
                    .expect_text(&["replication-lag", "default/vm"])
                    .map(drop)
            })?;
            cluster.expect_refused("vm replication delete vm", "only copy")?;
            cluster.run(&["vm replication failover vm"])
        })
    })?;
    cluster.run(&["volume attach log vm --wait", "vm start vm --wait-for running"])?;
    writer.check()?;
    wait_until_caught_up(platform)?;
    Ok(())
}

/// While both nodes are down, the replica still claims its space. That claim prevents the removal of node02.
fn check_claim_while_nodes_are_down(platform: &Platform, cluster: &TwoNodeCluster<'_>) -> Result<()> {
    let receiver = platform.pid("agent-node02")?;
    cluster.with_power_cut("node01", || {
        send_signal(receiver, Signal::SIGKILL);
        wait::until_true("both nodes are down", 120, || {
            let node_list = platform.json("node list")?;
            Ok(node_list[0]["state"] == "down" && node_list[1]["state"] == "down")
        })?;
        let node = platform.json("node cordon node02")?;
        ensure!(
            node["disk_bytes_claimed"].as_u64() >= Some(ALL_DISKS_BYTES),
            "the last copy does not prevent a removal: {node}"
        );
        Ok(())
    })?;
    platform.wait_until_settled("vm", "running", 90)?;
    Ok(())
}
