//! Moves local disks between nodes, pools and storage classes while the guest writes to them.
//!
//! Each test starts with a VM named `vm` on node01. Its root disk and its volume `data` are in the default
//! pool, and its volume `log` is in the pool `fast`. `writer.check()` compares what the guest reads with
//! `writer.expected`. `vm migrate` without a target moves the VM to the other node.
//!
//! Covers: plasmavmc-agent::storage, plasmavmc-agent::copy, plasmavmc-vms::disk_move, plasmavmc-vms::pools,
//! plasmavmc-store::storage, plasmavmc-core::storage, hearth::storage, hearth::local_disk, hearth::pools

use anyhow::{Context, Result, ensure};
use hearth_tests::Platform;
use hearth_tests::soak::writer::Writer;

use super::TwoNodeCluster;

/// The directories of the root disk, `data` and `log` while the VM is on node01.
const ON_NODE01: [&str; 3] = ["agent-node01/vms", "agent-node01/volumes", "fast/node01/fast"];
const ON_NODE02: [&str; 3] = ["agent-node02/vms", "agent-node02/volumes", "fast/node02/fast"];

#[test]
fn a_node_drains_while_its_guest_writes_to_local_volumes() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let (nodes, mut writer) = TwoNodeCluster::start(platform)?;

        nodes.run(&["vm snapshot create vm first --wait"])?;
        let contents_at_snapshot = writer.expected.clone();
        writer.write_during(|| nodes.run(&["node drain node01 --wait", "node uncordon node01"]))?;
        nodes.wait_for_disk_dirs(&ON_NODE02)?;

        // A migration to a full pool fails, and leaves no files behind.
        nodes.with_full_pool("node01", || {
            nodes.expect_refused("vm migrate vm --wait", "failed")
        })?;
        nodes.wait_for_disk_dirs(&ON_NODE02)?;
        // The second pool is `fast`, which holds the 8 MiB volume `log`.
        let pools = platform.json("node pools node02")?;
        ensure!(pools[1]["allocated_bytes"] == 8 << 20, "{pools}");
        ensure!(pools[1]["used_bytes"].as_u64() > Some(8 << 20), "{pools}");
        // node01 has released the space that it reserved for the failed migration.
        ensure!(platform.json("node show node01")?["disk_bytes_claimed"] == 0);

        // The snapshot survives both the live and an offline migration.
        nodes.run(&[
            "vm stop vm --force --wait",
            "vm migrate vm --wait",
            "vm start vm --wait-for running",
        ])?;
        writer.check()?;
        nodes.run(&["vm snapshot rollback vm first --wait"])?;
        writer.expected = contents_at_snapshot;
        writer.check()?;
        nodes.wait_for_disk_dirs(&ON_NODE01)?;
        check_restore_keeps_pools(&nodes)
    })
}

/// A restored VM's disks return to the pool that they were backed up from, unless `--pool` names another.
fn check_restore_keeps_pools(nodes: &TwoNodeCluster<'_>) -> Result<()> {
    hearth_tests::backup_target::directory(nodes.platform, "nas")?;
    // An export and import make a copy of the VM, `pooled`, with all three disks in `fast`.
    for args in ["vm export vm", "vm import vm.ova --name pooled --pool fast"] {
        nodes
            .platform
            .hearth(args)
            .dir(nodes.platform.sandbox().path())
            .ok()?;
    }
    let backup = nodes.platform.json("backup create pooled --wait")?;
    let restore = format!("vm restore {} --wait", backup["id"].as_str().context("no id")?);
    let pooled_volumes = || -> Result<Vec<String>> {
        let volumes = nodes.platform.json("volume list")?;
        let names = volumes
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|volume| volume["name"].as_str());
        Ok(names
            .filter(|name| name.starts_with("pooled"))
            .map(str::to_owned)
            .collect())
    };
    // In `fast`, the root disk is a third volume. In the default pool, it is not a separate volume.
    for (option, pool, volume_count) in [("", "fast", 3), ("--pool default", "default", 2)] {
        nodes.run(&["vm delete pooled --purge --wait"])?;
        hearth_tests::wait::until_true("the VM's volumes are deleted", 60, || {
            Ok(pooled_volumes()?.is_empty())
        })?;
        nodes.run(&[&format!("{restore} {option}")])?;
        ensure!(pooled_volumes()?.len() == volume_count);
        for name in pooled_volumes()? {
            let volume = nodes.platform.json(&format!("volume show {name}"))?;
            ensure!(volume["pool"] == pool, "{volume}");
        }
    }
    nodes.expect_refused(
        &format!("{restore} --name other --pool slow"),
        "storage pool `slow`",
    )
}

#[test]
fn disks_change_pool_and_class_in_place() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let (nodes, mut writer) = TwoNodeCluster::start(platform)?;
        check_refused_moves(&nodes)?;
        check_live_and_offline_moves(&nodes, &mut writer)?;
        check_move_of_detached_volume(&nodes, &mut writer)?;
        check_move_while_vm_is_in_trash(platform, &nodes, &mut writer)?;
        check_clone_and_trash_keep_pool(&nodes)
    })
}

fn check_refused_moves(nodes: &TwoNodeCluster<'_>) -> Result<()> {
    for (options, message) in [
        ("", "no destination"),
        ("--pool slow", "no storage pool `slow`"),
        ("--pool ../x", "invalid pool name"),
        ("--class shared --pool fast", "has no storage pools"),
        ("--class rbd", "no `rbd` storage"),
        ("--node node02", "hearth vm migrate"),
    ] {
        nodes.expect_refused(&format!("volume move data {options}"), message)?;
    }
    nodes.with_full_pool("node01", || {
        nodes.expect_refused("volume move data --pool fast --wait", "space")
    })?;
    nodes.wait_for_disk_dirs(&ON_NODE01)?;
    Ok(())
}

/// Leaves the VM on node02, with its root disk on shared storage, `data` in `fast` and `log` in the default
/// pool.
fn check_live_and_offline_moves(nodes: &TwoNodeCluster<'_>, writer: &mut Writer) -> Result<()> {
    // Move the disks while the guest writes.
    nodes.run(&["vm snapshot create vm first --wait"])?;
    let contents_at_snapshot = writer.expected.clone();
    writer.write_during(|| {
        nodes.run(&[
            "volume move data --pool fast",
            "volume move log --class shared --wait",
        ])?;
        // The agent crashes during the move of the root disk, so the request is repeated afterwards.
        nodes.with_crash("agent-node01", "agent.move.held", || {
            nodes.run(&["vm move-disk vm --pool fast"])
        })?;
        nodes.run(&[
            "vm move-disk vm --pool fast --wait",
            "vm snapshot create vm second --wait",
            "vm snapshot delete vm second --wait",
        ])?;
        nodes.wait_for_disk_dirs(&["fast/node01/fast", "fast/node01/fast", "shared/volumes"])?;
        nodes.run(&["vm migrate vm --wait"])
    })?;

    // Move the disks of the stopped VM. The snapshot must still be usable.
    nodes.run(&[
        "vm stop vm --force --wait",
        "vm move-disk vm --class shared --wait",
        "volume move log --pool default --wait",
        "vm start vm --wait-for running",
    ])?;
    writer.check()?;
    nodes.run(&["vm snapshot rollback vm first --wait"])?;
    writer.expected = contents_at_snapshot;
    writer.check()?;
    Ok(())
}

/// `data` moves to shared storage and on to node01 while it is detached, and keeps its contents.
fn check_move_of_detached_volume(nodes: &TwoNodeCluster<'_>, writer: &mut Writer) -> Result<()> {
    nodes.run(&[
        "vm snapshot delete vm first --wait",
        "vm stop vm --force --wait",
        "volume detach data --wait",
        "volume move data --class shared --wait",
        "volume move data --node node01 --wait",
        "volume attach data vm",
        "vm start vm --wait-for running",
    ])?;
    writer.check()?;
    Ok(())
}

/// `data` moves while its VM is in the trash. The restore says so, and the volume can be attached again.
fn check_move_while_vm_is_in_trash(
    platform: &Platform,
    nodes: &TwoNodeCluster<'_>,
    writer: &mut Writer,
) -> Result<()> {
    nodes.run(&["vm delete vm --wait", "volume move data --node node01 --wait"])?;
    let restored = platform.hearth("trash restore vm").ok()?;
    restored.expect_text(&["the volume `data`", "has moved"])?;
    nodes.run(&["volume attach data vm", "vm start vm --wait-for running"])?;
    writer.check()?;
    // The attach has brought `data` to node02, where `log` is. The root disk is still on shared storage.
    nodes.wait_for_disk_dirs(&["agent-node02/volumes", "agent-node02/volumes", "shared/volumes"])?;
    Ok(())
}

/// A clone stays in its source's pool, and so does a disk in the trash.
fn check_clone_and_trash_keep_pool(nodes: &TwoNodeCluster<'_>) -> Result<()> {
    nodes.run(&[
        "vm delete vm --purge --wait",
        "node cordon node02",
        "vm create new --image writer --memory 64MiB --pool fast --wait-for running",
        "vm update new --disk 4MiB --wait",
        "vm clone new twin --wait",
        "vm delete new --wait",
    ])?;
    // `data` and `log` have outlived `vm`. The clone and the trashed disk of `new` are both in `fast`.
    nodes.wait_for_disk_dirs(&[
        "agent-node02/volumes",
        "agent-node02/volumes",
        "fast/node01/fast",
        "fast/node01/fast/.trash",
    ])
}

#[test]
fn a_crash_at_any_step_of_a_move_loses_nothing() -> Result<()> {
    if test_env::requires_full("crashes at every step of a move") {
        return Ok(());
    }
    Platform::light_scenario(&[], |platform| {
        let (nodes, mut writer) = TwoNodeCluster::start(platform)?;

        crash_during_pool_moves(&nodes, &mut writer)?;
        crash_during_live_migrations(platform, &nodes, &mut writer)?;

        // Crashes during the move of a detached volume to another node.
        nodes.run(&["vm stop vm --force --wait", "volume detach data --wait"])?;
        for point in ["agent.move.copied", "agent.move.held"] {
            nodes.with_crash("agent-node02", point, || {
                nodes.run(&["volume move data --node node02"])
            })?;
            nodes.run(&["volume move data --node node01 --wait"])?;
        }
        nodes.run(&["volume attach data vm --wait"])?;
        nodes.restart_and_verify(&mut writer)?;
        nodes.wait_for_disk_dirs(&ON_NODE01)
    })
}

/// Crashes the agent or the server at each fail point of a move to `fast`, and moves the volume back each
/// time.
fn crash_during_pool_moves(nodes: &TwoNodeCluster<'_>, writer: &mut Writer) -> Result<()> {
    for (service, point) in [
        ("agent-node01", "agent.move.mirrored"),
        ("agent-node01", "agent.move.copied"),
        ("agent-node01", "agent.move.held"),
        ("agent-node01", "agent.move.switched"),
        ("plasmavmc", "move.copied"),
        ("plasmavmc", "move.committed"),
    ] {
        writer
            .write_during(|| {
                nodes.with_crash(service, point, || nodes.run(&["volume move data --pool fast"]))?;
                nodes.run(&["volume move data --pool default --wait"])
            })
            .context(point)?;
    }
    Ok(())
}

fn crash_during_live_migrations(
    platform: &Platform,
    nodes: &TwoNodeCluster<'_>,
    writer: &mut Writer,
) -> Result<()> {
    for (service, point) in [
        ("agent-node01", "agent.migrate.files"),
        ("agent-node02", "agent.migrate.waiting"),
        ("agent-node01", "agent.migrate.sending"),
        ("agent-node02", "agent.migrate.loaded"),
        ("agent-node01", "agent.migrate.sent"),
        ("agent-node01", "agent.migrate.handed"),
        ("agent-node02", "agent.migrate.claimed"),
    ] {
        writer
            .write_during(|| {
                nodes.with_crash(service, point, || nodes.run(&["vm migrate vm"]))?;
                // The migration may have succeeded despite the crash. The next one must start on node01.
                if platform.vm("vm")?["node"] == "node02" {
                    nodes.run(&["vm migrate vm --wait"])?;
                }
                Ok(())
            })
            .context(point)?;
        nodes.wait_for_disk_dirs(&ON_NODE01).context(point)?;
    }
    Ok(())
}
