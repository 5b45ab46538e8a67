//! Tests network isolation between real guests of two projects on one machine. A guest cannot reach another
//! project's guests unless a rule allows it, and cannot spoof another guest's address.
//!
//! Covers: plasmavmc-networks, plasmavmc-agent::net, plasmavmc-store::security, plasmavmc-store::port_claims,
//! plasmavmc-hypervisor::sandbox

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::{self, Console};
use hearth_tests::{Cmd, Platform, Requirement, leaks, store, wait};

#[test]
fn projects_are_isolated_unless_a_rule_allows_traffic() -> Result<()> {
    let needs = [store::NEEDS_ETCDCTL, Requirement::Program("nft", "nftables")];
    Platform::scenario(&needs, |platform| {
        platform.up("--no-first-vm --nodes 2")?;
        let baseline = leaks::VmResources::capture(platform)?;
        platform.hearth("iam project create other").ok()?;

        // `ann` and `bob` belong to the project `default`, and `eve` to the project `other`.
        let vm_options = "--image tiny --cpus 1 --memory 96MiB";
        // Place `ann` and `bob` on different nodes, so that each agent must know about the other's guests.
        platform.hearth("group create apart --apart --strict").ok()?;
        for vm in ["ann", "bob"] {
            platform
                .hearth(&format!("vm create {vm} --group apart {vm_options}"))
                .ok()?;
        }
        platform
            .hearth(&format!("--project other vm create eve {vm_options}"))
            .ok()?;
        for vm in ["ann", "bob"] {
            platform.wait_until_settled(vm, "running", 120)?;
        }

        let bob_address = platform.address("bob")?.to_string();
        guest::wait_for_echo(platform.address("bob")?, 120).context("this machine reaches a guest")?;
        let mut ann = Console::open(platform.hearth("vm console ann"))?;
        ann.log_in("ann")?;
        platform.hearth("--project other vm start eve --wait").ok()?;
        let mut eve = Console::open(platform.hearth("--project other vm console eve"))?;
        eve.log_in("eve")?;

        // By default, only guests of the same project can connect.
        wait_for_reachability(&mut ann, &bob_address, Reachability::Reachable)
            .context("a guest of the same project")?;
        ensure!(
            !can_reach(&mut eve, &bob_address)?,
            "another project's guest can connect"
        );
        ensure!(
            dropped_packets("ingress")? > 0,
            "dropped packets from another project are not counted"
        );
        check_live_rule_changes(platform, &mut eve, &bob_address)?;

        check_spoofing(platform, &mut eve, &bob_address)?;

        // Deleting the guests leaves no firewall rule behind.
        for vm in ["vm delete ann", "vm delete bob", "--project other vm delete eve"] {
            platform.hearth(&format!("{vm} --wait")).ok()?;
        }
        platform.hearth("group delete apart").ok()?;
        baseline.wait_until_restored(platform, 30)?;
        let ruleset = Cmd::new("nft").words("list ruleset").ok()?;
        ensure!(ruleset.stdout.is_empty(), "rules of deleted guests: {ruleset}");
        Ok(())
    })
}

/// `eve` sends packets with the source address of `ann`, to `bob` and to the metadata service. Both are
/// dropped, and each has its own counter.
fn check_spoofing(platform: &Platform, eve: &mut Console, bob_address: &str) -> Result<()> {
    let ann_address = platform.address("ann")?;
    eve.run(&format!(
            "ip addr add {ann_address}/32 dev eth0; ping -c 1 -W 1 -I {ann_address} {bob_address}; ping -c 1 -W 1 -I {ann_address} 169.254.169.254"
        ))?;
    for reason in ["source", "metadata"] {
        ensure!(
            dropped_packets(reason)? > 0,
            "nothing was dropped because of its {reason}"
        );
    }
    Ok(())
}

/// A security group opens the echo port of the running `bob` to `eve`, and closes it again.
fn check_live_rule_changes(platform: &Platform, eve: &mut Console, bob_address: &str) -> Result<()> {
    platform
        .hearth("security-group create open --ingress tcp:7 --from anyone")
        .ok()?;
    platform.hearth("vm secure bob open").ok()?;
    wait_for_reachability(eve, bob_address, Reachability::Reachable)
        .context("after allowing another project")?;
    platform
        .hearth("security-group delete open")
        .expect_failure()?
        .expect_text(&["has 1 VMs"])?;
    platform
        .hearth("security-group revoke open --ingress tcp:7")
        .ok()?;
    wait_for_reachability(eve, bob_address, Reachability::Blocked).context("after revoking the rule")?;

    // Without a list of groups, `bob` returns to the default group, and `open` can be deleted.
    platform
        .hearth("vm secure bob")
        .ok()?
        .expect_text(&["joins `default`"])?;
    platform.hearth("security-group delete open").ok().map(drop)
}

/// Returns whether this guest gets a reply from the echo service at `address`.
fn can_reach(guest: &mut Console, address: &str) -> Result<bool> {
    // The empty quotes keep the console's echo of this line from matching.
    let output = guest.run(&format!("echo he''llo | nc -w 2 {address} 7"))?;
    Ok(output.contains("hello"))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reachability {
    Reachable,
    Blocked,
}

fn wait_for_reachability(guest: &mut Console, address: &str, expected: Reachability) -> Result<()> {
    let should_reach = expected == Reachability::Reachable;
    wait::until_ok("all nodes have applied the rules", 60, || {
        ensure!(can_reach(guest, address)? == should_reach, "not yet");
        Ok(())
    })
}

/// Returns the number of packets dropped for `reason`, summed over all guests.
fn dropped_packets(reason: &str) -> Result<u64> {
    let listing = Cmd::new("nft").words("-j list counters").ok()?.json()?;
    let mut packets = 0;
    for object in listing["nftables"].as_array().context("no list")? {
        let counter = &object["counter"];
        // A counter is named `TAP_REASON`, after the guest's tap device.
        let name = counter["name"].as_str().unwrap_or_default();
        if name
            .split_once('_')
            .is_some_and(|(_, counter_reason)| counter_reason == reason)
        {
            packets += counter["packets"].as_u64().unwrap_or(0);
        }
    }
    Ok(packets)
}
