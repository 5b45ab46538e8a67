//! Memory overcommit: the settings `memory_percent` and `release_stopped_vms`.

use anyhow::{Result, ensure};
use hearth_tests::Platform;
use hearth_tests::wait::until;

/// Requires a node without VMs, and leaves it configured with little memory.
pub(super) fn stopped_vms_release_their_node_and_start_only_where_they_fit(
    platform: &Platform,
) -> Result<()> {
    let run = |words: &str| platform.hearth(words).ok().map(drop);
    let create =
        |name: &str| platform.hearth(&format!("vm create {name} --image tiny --memory 96MiB --wait"));
    let allocated = |mib: u64| {
        until("the node reports the expected allocation", 60, || {
            let node = &platform.json("node list")?[0];
            Ok((node["state"] == "ready"
                && node["memory_bytes"] == 128 << 20
                && node["memory_bytes_claimed"] == mib << 20)
                .then_some(()))
        })
    };
    run("config set agent.memory_mib 128 --restart")?;
    let node = platform.json("node show node01")?;
    ensure!(
        node["memory_bytes"] == 128 << 20,
        "the restart returned before the agent had registered: {node}"
    );
    allocated(0)?;
    create("one").ok()?;
    run("vm stop one --force --wait")?;
    create("two").refused()?.says(&["memory"])?;

    run("config set plasmavmc.release_stopped_vms true --restart")?;
    allocated(0)?;
    create("two").ok()?;
    platform
        .hearth("vm start one")
        .refused()?
        .says(&["not have enough free memory", "vm migrate one"])?;
    run("vm stop two --force --wait")?;
    run("vm start one --wait")?;
    platform.hearth("vm start two").refused()?;

    platform
        .hearth("config set plasmavmc.memory_percent 0")
        .refused()?;
    run("config set plasmavmc.memory_percent 150 --restart")?;
    run("vm start two --wait")?;
    create("three").refused()?.says(&["memory"])?;
    run("vm stop two --force --wait")?;
    run("config set plasmavmc.release_stopped_vms false --restart")?;
    allocated(192)
}
