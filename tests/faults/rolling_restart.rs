//! Restarts the Chainfire members and FlareDB stores of three nodes one by one under a write load. Every
//! command must succeed without a retry, and every acknowledged write must be present afterwards.
//!
//! Covers: chainfire-member, chainfire-server, chainfire-client, flaredb-server, flaredb-pd, flaredb-client, raft-host,
//! kv-engine

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::workload::Workload;
use hearth_tests::{Platform, wait};
use nix::sys::signal::Signal;
use test_env::size;

#[test]
fn no_call_fails_and_no_write_is_lost() -> Result<()> {
    Platform::light_scenario(&[], |platform| {
        platform.up("--only database --nodes 3")?;
        wait_for_replicas(platform)?;

        // Two clients write `item-0`, `item-1` and so on: one as IAM projects, the other as FlareDB values.
        let run = |command: String| {
            std::thread::sleep(Duration::from_millis(size(100, 0)));
            platform.hearth(&command).ok().map(drop)
        };
        let create_project = |n| run(format!("iam project create item-{n}"));
        let put_key = |n| run(format!("db put DEFAULT k{n} item-{n} --mode txn"));
        let [projects, keys] = Workload::run_during([&create_project, &put_key], |workload| {
            let rounds = size(1, 5);
            for node in [1, 2, 3].repeat(rounds) {
                for service in [format!("chainfire-{node}"), format!("flaredb-{node}")] {
                    platform.restart(&service, Signal::SIGTERM)?;
                    workload.wait_for_progress().context(service)?;
                }
            }
            Ok(())
        })?;
        println!("{projects} projects and {keys} keys written");
        ensure_lists_all_items(platform, "iam project list", projects)?;
        ensure_lists_all_items(
            platform,
            &format!("db scan DEFAULT --mode txn --limit {keys}"),
            keys,
        )
    })
}

fn wait_for_replicas(platform: &Platform) -> Result<()> {
    wait::until_ok("every region has three replicas", 180, || {
        let status = platform.json("db status")?;
        let regions = status["regions"].as_array().context("no regions")?;
        let has_three_replicas = regions.iter().all(|region| !region["stores"][2].is_null());
        ensure!(has_three_replicas, "{status}");
        // The regions cover the whole key space, and the placement driver plans no further change.
        ensure!(status["covered"] == true, "{status}");
        ensure!(status["planned"][0].is_null(), "{status}");
        Ok(())
    })
}

fn ensure_lists_all_items(platform: &Platform, command: &str, count: usize) -> Result<()> {
    let output = platform.hearth(command).ok()?;
    let words: BTreeSet<&str> = output.stdout.split_whitespace().collect();
    for item in (0..count).map(|n| format!("item-{n}")) {
        ensure!(words.contains(item.as_str()), "{item} is lost: {output}");
    }
    Ok(())
}
