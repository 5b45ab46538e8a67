//! Tests network isolation between real guests of two projects on one machine. A guest cannot reach another
//! project's guests unless a rule allows it, and cannot spoof another guest's address.
//!
//! Covers: plasmavmc-networks, plasmavmc-agent::net, plasmavmc-store::security, plasmavmc-store::port_claims,
//! plasmavmc-hypervisor::sandbox

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::{self, Console};
use hearth_tests::{Cmd, Need, Platform, leaks, store, wait};

#[test]
fn projects_are_apart_until_a_rule_says_otherwise() -> Result<()> {
    let needs = [store::NEED, Need::Program("nft", "nftables")];
    Platform::scenario(&needs, |platform| {
        platform.up("--no-first-vm --nodes 2")?;
        let clean = leaks::Traces::of(platform)?;
        platform.hearth("iam project create other").ok()?;
        let create = "--image tiny --cpus 1 --memory 96MiB";
        // Place the guests on different nodes, so that each agent must know about the other's guests.
        platform.hearth("group create apart --apart --strict").ok()?;
        for vm in ["ann", "bob"] {
            platform
                .hearth(&format!("vm create {vm} --group apart {create}"))
                .ok()?;
        }
        platform
            .hearth(&format!("--project other vm create eve {create}"))
            .ok()?;
        for vm in ["ann", "bob"] {
            platform.settled(vm, "running", 120)?;
        }
        let bob = platform.address("bob")?.to_string();
        guest::answers_echo(platform.address("bob")?, 120).context("this machine reaches a guest")?;
        let mut ann = Console::open(platform.hearth("vm console ann"))?;
        ann.log_in("ann")?;
        platform.hearth("--project other vm start eve --wait").ok()?;
        let mut eve = Console::open(platform.hearth("--project other vm console eve"))?;
        eve.log_in("eve")?;
        reaches(&mut ann, &bob, true).context("a guest of the same project")?;
        ensure!(!echo(&mut eve, &bob)?, "another project's guest can connect");
        ensure!(
            dropped("ingress")? > 0,
            "dropped packets from another project are not counted"
        );
        rules_change_while_guests_run(platform, &mut eve, &bob)?;
        let ann_is = platform.address("ann")?;
        eve.run(&format!(
            "ip addr add {ann_is}/32 dev eth0; ping -c 1 -W 1 -I {ann_is} {bob}; ping -c 1 -W 1 -I {ann_is} 169.254.169.254"
        ))?;
        for reason in ["source", "metadata"] {
            ensure!(
                dropped(reason)? > 0,
                "nothing was dropped because of its {reason}"
            );
        }
        for vm in ["vm delete ann", "vm delete bob", "--project other vm delete eve"] {
            platform.hearth(&format!("{vm} --wait")).ok()?;
        }
        platform.hearth("group delete apart").ok()?;
        clean.are_all(platform, 30)?;
        let left = Cmd::new("nft").words("list ruleset").ok()?;
        ensure!(left.stdout.is_empty(), "rules of deleted guests: {left}");
        Ok(())
    })
}

fn rules_change_while_guests_run(platform: &Platform, eve: &mut Console, bob: &str) -> Result<()> {
    platform
        .hearth("security-group create open --ingress tcp:7 --from anyone")
        .ok()?;
    platform.hearth("vm secure bob open").ok()?;
    reaches(eve, bob, true).context("after allowing another project")?;
    platform
        .hearth("security-group delete open")
        .refused()?
        .says(&["has 1 VMs"])?;
    platform
        .hearth("security-group revoke open --ingress tcp:7")
        .ok()?;
    reaches(eve, bob, false).context("after revoking the rule")?;
    platform
        .hearth("vm secure bob")
        .ok()?
        .says(&["joins `default`"])?;
    platform.hearth("security-group delete open").ok().map(drop)
}

/// Returns whether this guest gets a reply from the echo service at `address`.
fn echo(guest: &mut Console, address: &str) -> Result<bool> {
    let said = guest.run(&format!("echo he''llo | nc -w 2 {address} 7"))?;
    Ok(said.contains("hello"))
}

fn reaches(guest: &mut Console, address: &str, wanted: bool) -> Result<()> {
    wait::until_ok("all nodes have applied the rules", 60, || {
        ensure!(echo(guest, address)? == wanted, "not yet");
        Ok(())
    })
}

/// Returns the number of packets dropped for `reason`, summed over all guests.
fn dropped(reason: &str) -> Result<u64> {
    let counters = Cmd::new("nft").words("-j list counters").ok()?.json()?;
    let counters = counters["nftables"].as_array().context("no list")?;
    let counters = counters.iter().map(|object| &object["counter"]);
    let mine = counters.filter(|counter| {
        let name = counter["name"].as_str().unwrap_or_default();
        name.split_once('_').is_some_and(|(_, why)| why == reason)
    });
    Ok(mine.filter_map(|counter| counter["packets"].as_u64()).sum())
}
