//! Memory overcommit: the settings `memory_percent` and `release_stopped_vms`.
//!
//! The node has 128 MiB of memory, and each VM claims 96 MiB of it.

use anyhow::{Result, ensure};
use hearth_tests::Platform;
use hearth_tests::wait::until_true;

/// Requires a node without VMs, and leaves it configured with little memory.
pub(super) fn stopped_vms_release_their_node_and_start_only_where_they_fit(
    platform: &Platform,
) -> Result<()> {
    let run = |args: &str| platform.hearth(args).ok().map(drop);
    let create =
        |name: &str| platform.hearth(&format!("vm create {name} --image tiny --memory 96MiB --wait"));
    let wait_for_claimed_mib = |mib: u64| {
        until_true("the node reports the expected allocation", 60, || {
            let node = &platform.json("node list")?[0];
            Ok(node["state"] == "ready"
                && node["memory_bytes"] == 128 << 20
                && node["memory_bytes_claimed"] == mib << 20)
        })
    };

    // The node fits one VM. By default, a stopped VM keeps its claim.
    run("config set agent.memory_mib 128 --restart")?;
    let node = platform.json("node show node01")?;
    ensure!(
        node["memory_bytes"] == 128 << 20,
        "the restart returned before the agent had registered: {node}"
    );
    wait_for_claimed_mib(0)?;
    create("one").ok()?;
    run("vm stop one --force --wait")?;
    create("two").expect_failure()?.expect_text(&["memory"])?;

    // When stopped VMs release their claims, both VMs can exist, but only one can run.
    run("config set plasmavmc.release_stopped_vms true --restart")?;
    wait_for_claimed_mib(0)?;
    create("two").ok()?;
    platform
        .hearth("vm start one")
        .expect_failure()?
        .expect_text(&["not have enough free memory", "vm migrate one"])?;
    run("vm stop two --force --wait")?;
    run("vm start one --wait")?;
    platform.hearth("vm start two").expect_failure()?;

    // The percentage cannot be 0. At 150 %, the node offers 192 MiB: both VMs can run, but not a third.
    platform
        .hearth("config set plasmavmc.memory_percent 0")
        .expect_failure()?;
    run("config set plasmavmc.memory_percent 150 --restart")?;
    run("vm start two --wait")?;
    create("three").expect_failure()?.expect_text(&["memory"])?;

    // With the default again, the stopped VM claims its memory as the running one does.
    run("vm stop two --force --wait")?;
    run("config set plasmavmc.release_stopped_vms false --restart")?;
    wait_for_claimed_mib(192)
}
