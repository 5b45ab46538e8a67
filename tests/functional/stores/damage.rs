//! Tests that damaged replicas of Chainfire and FlareDB are rebuilt and reported, and that the advice works
//! where they cannot be.
//!
//! Covers: replica-repair, hearth-scrub, kv-engine, raft-host, chainfire-member, flaredb-server, flaredb-pd,
//! hearth-node, hearth::missing_data, monitor-core

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machines;
use hearth_tests::store::etcdctl_for;
use hearth_tests::{Cmd, Platform, Requirement, wait};
use test_env::store_files::{self, StoreFile};

use super::removal::{join, start, wait_for_full_replication};

const MIB: u64 = 1 << 20;
const NEEDS: &[Requirement] = &[Requirement::Program("etcdctl", "etcd-client")];

fn wait_for_status(hearth: impl Fn(&str) -> Cmd, expected: &[&str]) -> Result<()> {
    wait::until_ok(&format!("the status shows {expected:?}"), 120, || {
        hearth("status").run()?.expect_text(expected).map(drop)
    })
}

/// Waits until the replicas in `dirs` report their repair, deletes what they have kept, and waits for green.
fn expect_repairs(hearth: impl Fn(&str) -> Cmd, dirs: &[&Path]) -> Result<()> {
    for dir in dirs {
        let kept = format!("then delete {}/damaged-", dir.display());
        wait_for_status(&hearth, &["warning: store-repaired", &kept])?;
        store_files::delete_archives(dir)?;
    }
    wait_for_status(&hearth, &["no problems found"])
}

fn ensure_three_stores(platform: &Platform) -> Result<()> {
    let status = platform.json("db status")?;
    ensure!(status["stores"].as_array().map(Vec::len) == Some(3), "{status}");
    Ok(())
}

#[test]
fn the_default_cluster_rebuilds_its_damaged_and_lost_replicas() -> Result<()> {
    Platform::light_scenario(NEEDS, |platform| {
        let hearth = |args: &str| platform.hearth(args);
        let member = platform.data().join("chainfire-1");
        let store = platform.data().join("flaredb-2");
        hearth("cluster init").ok()?;
        hearth("config set flaredb-server.scrub_interval_s 2").ok()?;
        platform.sandbox().mount_tmpfs(&store, 400 * MIB)?;
        platform.up("--no-first-vm")?;
        let first_member = || etcdctl_for(&["127.0.0.1:2379"]);
        first_member().words("put /app/k kept").ok()?;
        hearth("db put DEFAULT k kept").ok()?;
        hearth("chainfire defrag").ok()?;
        hearth("down").ok()?;

        // The member is rebuilt before it serves.
        StoreFile::Table.flip_bit(&member)?;
        platform.up("")?;
        first_member().words("get /app/k").ok()?.expect_text(&["kept"])?;
        expect_repairs(hearth, &[&member])?;

        // The store has no room for a second copy, so its files stay in place until it has.
        let filler = store.join("lost+found");
        fs::write(&filler, vec![0; usize::try_from(300 * MIB)?])?;
        StoreFile::Table.flip_bit(&store)?;
        wait_for_status(
            hearth,
            &["critical: store-damaged", "and it is rebuilt by itself"],
        )?;
        hearth("db get DEFAULT k").ok()?.expect_text(&["kept"])?;
        ensure!(store_files::archives(&store).is_empty());
        fs::remove_file(filler)?;
        expect_repairs(hearth, &[&store])?;
        ensure_three_stores(platform)?;

        // One command each replaces a member and a store whose data is gone, and leaves no old store listed.
        hearth("down").ok()?;
        for lost in ["chainfire-2", "flaredb-3"] {
            fs::remove_dir_all(platform.data().join(lost))?;
        }
        let up = platform.up_command("--accept-data-loss chainfire-2");
        up.expect_failure()?
            .expect_text(&["waiting for the data of flaredb-3"])?;
        wait::until_ok("FlareDB serves", 120, || {
            hearth("db get DEFAULT k").ok().map(drop)
        })?;
        hearth("db recover --yes").ok()?;
        wait::until_ok("the lost store is gone", 120, || ensure_three_stores(platform))?;
        wait_for_status(hearth, &["no problems found"])?;
        let second_member = etcdctl_for(&["127.0.0.1:2381"]);
        second_member
            .words("get /app/k")
            .ok()?
            .expect_text(&["kept"])
            .map(drop)
    })
}

#[test]
fn a_single_node_keeps_its_damaged_files_and_is_restored_as_advised() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        let hearth = |args: &str| platform.hearth(args);
        let outside = platform.sandbox().path();
        platform.up("--nodes 1 --no-first-vm")?;
        hearth("db put DEFAULT k superseded").ok()?;
        hearth("db put DEFAULT k kept").ok()?;
        hearth("down").ok()?;
        let replicas = ["chainfire-1", "flaredb-1"];
        for (name, text) in replicas.into_iter().zip(["flaredb-1", "superseded"]) {
            // Nothing reads this entry again, because it and later ones have been applied.
            flip_bit_in_log_entry(&platform.data().join(name), text)?;
        }
        platform.up("")?;
        let advice = [
            "critical: store-damaged",
            "hearth chainfire restore",
            "hearth db recover --yes",
        ];
        wait_for_status(hearth, &advice)?;

        let chainfire_backup = outside.join("chainfire.backup");
        let database_backup = outside.join("database.backup");
        hearth("chainfire backup").arg(&chainfire_backup).ok()?;
        hearth("db backup DEFAULT").arg(&database_backup).ok()?;
        hearth("down").ok()?;
        for name in replicas {
            fs::rename(platform.data().join(name), outside.join(name))?;
        }
        hearth("chainfire restore").arg(&chainfire_backup).ok()?;
        platform
            .up_command("")
            .expect_failure()?
            .expect_text(&["hearth db recover"])?;
        wait::until_ok("the placement driver runs", 120, || {
            hearth("db recover")
                .run()?
                .expect_text(&["nothing was changed"])
                .map(drop)
        })?;
        hearth("db recover --yes").ok()?;
        hearth("db restore DEFAULT").arg(&database_backup).ok()?;
        hearth("db get DEFAULT k").ok()?.expect_text(&["kept"]).map(drop)
    })
}

/// Flips a bit in the first entry of the Raft log that contains `text`.
fn flip_bit_in_log_entry(dir: &Path, text: &str) -> Result<()> {
    let path = dir.join("raft/0000000000000001.raftlog");
    let mut log = fs::read(&path)?;
    let offset = log.windows(text.len()).position(|bytes| bytes == text.as_bytes());
    log[offset.context("the log has no such entry")?] ^= 1;
    Ok(fs::write(path, log)?)
}

#[test]
fn the_first_machine_and_a_joined_one_rebuild_their_replicas() -> Result<()> {
    if test_env::requires_full("rebuilding the replicas of three machines") {
        return Ok(());
    }
    Machines::scenario(3, &[], |machines| {
        let first = machines.get(1)?;
        let hearth = |args: &str| first.hearth(args);
        start(first)?;
        first.hearth_ok("config set public.address 10.90.0.100 --restart")?;
        join(machines.get(2)?, "node02", first)?;
        join(machines.get(3)?, "node03", first)?;
        wait_for_full_replication(first, 3)?;
        for number in [1, 2] {
            let machine = machines.get(number)?;
            let member = machine.data().join(format!("chainfire-node0{number}"));
            let store = machine.data().join("flaredb-1");
            machine.hearth("down").ok()?;
            StoreFile::RaftLog.flip_bit(&member)?;
            StoreFile::Manifest.flip_bit(&store)?;
            machine.hearth("up").ok()?;
            expect_repairs(hearth, &[&member, &store])?;
            wait_for_full_replication(first, 3)?;
        }

        // The first machine's configuration lists no other member.
        first.hearth("down").ok()?;
        fs::remove_dir_all(first.data().join("chainfire-node01"))?;
        first.hearth("up --accept-data-loss chainfire-node01").ok()?;
        wait_for_status(hearth, &["no problems found"])
    })
}
