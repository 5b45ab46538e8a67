//! Hearth's effects on its host: the guest address range, what `down` undoes, and what `reset` deletes.
//!
//! Covers: plasmavmc-agent::net, hearth::down, hearth::reset, hearth::guest_network

use std::fs;

use anyhow::{Result, ensure};
use hearth_tests::machines::{Machine, Machines};
use hearth_tests::{guest::Console, light_image, wait};

/// Returns a dump of all host network settings that Hearth may change.
fn network_state(machine: &Machine) -> Result<String> {
    // `grep .` prints each kernel setting as `FILE:VALUE`.
    let script = "ip -4 -o address; ip -o link | cut -d: -f2; ip -4 route show table all; ip rule; nft list ruleset
                  cd /proc/sys/net/ipv4 && grep . ip_forward conf/*/forwarding conf/*/proxy_arp neigh/*/proxy_delay";
    Ok(machine.run("sh").arg("-ec").arg(script).ok()?.stdout)
}

#[test]
fn down_and_reset_leave_the_host_as_it_was_found() -> Result<()> {
    let image = light_image()?;
    Machines::scenario(2, &[], |machines| {
        let host = machines.get(1)?;
        let router = machines.get(2)?;
        // Start with forwarding off, to see that Hearth does not turn it on globally.
        host.run("sh")
            .arg("-c")
            .arg("echo 0 >/proc/sys/net/ipv4/ip_forward")
            .ok()?;

        // `up` refuses a guest range that overlaps one of the host's networks.
        host.run("ip").words("address add 10.77.0.9/24 dev eth0").ok()?;
        let initial_state = network_state(host)?;
        let up = format!("up --no-first-vm --address {}", host.address);
        let refusal = host.hearth(&up).expect_failure()?;
        refusal.expect_text(&[
            "10.77.0.0/16 overlaps 10.77.0.0/24 on `eth0`",
            "--guest-network 10.78.0.0/16",
        ])?;
        ensure!(!host.data().exists());

        // With another range it changes the host's network, and `down` undoes every change.
        machines.share_kvm_verdict()?;
        host.hearth(&format!("{up} --guest-network 10.78.0.0/16"))
            .env("HEARTH_TINY_IMAGE", image)
            .ok()?;
        host.hearth_ok("network create back --subnet 10.20.0.0/24")?;
        for vm_args in ["web", "db --network back"] {
            host.hearth_ok(&format!("vm create {vm_args} --image tiny --memory 96MiB --wait"))?;
        }
        check_network_changes(host)?;
        if !test_env::requires_full("a guest's connection through the host") {
            let mut console = Console::open(host.hearth("vm console web"))?;
            console.log_in("web")?;
            wait::until_ok("the guest reaches the LAN", 120, || {
                let ping_output = console.run(&format!("ping -c 1 -W 5 {}", router.address))?;
                ensure!(ping_output.contains(" 0% packet loss"), "{ping_output}");
                Ok(())
            })?;
        }

        host.hearth("down --guest-timeout 1").ok()?;
        let final_state = network_state(host)?;
        ensure!(
            final_state == initial_state,
            "before:\n{initial_state}\nafter:\n{final_state}"
        );

        check_reset(host)
    })
}

fn check_network_changes(host: &Machine) -> Result<()> {
    let running_state = network_state(host)?;
    for change in [
        "10.78.0.1/32",     // The guests' gateway address.
        "fwmark",           // A routing rule.
        "hx",               // The name prefix of a private network's device.
        "guests_only",      // A firewall chain.
        "ip_forward:0",     // Global forwarding stays off.
        "eth0/proxy_arp:1", // Proxy ARP on the LAN.
    ] {
        ensure!(running_state.contains(change), "no `{change}` in {running_state}");
    }
    Ok(())
}

/// `reset` deletes only Hearth's own files.
fn check_reset(host: &Machine) -> Result<()> {
    host.hearth("reset")
        .expect_failure()?
        .expect_text(&["deletes the VMs", "--yes"])?;

    // The name resembles that of an agent's directory, but the file is foreign.
    let notes = host.data().join("agent-notes");
    fs::write(&notes, "not Hearth's")?;
    host.hearth("reset --yes").ok()?.expect_text(&["agent-notes"])?;
    let remaining_files: Vec<_> = fs::read_dir(host.data())?
        .flatten()
        .map(|entry| entry.path())
        .collect();
    ensure!(remaining_files == [notes], "{remaining_files:?}");
    // The CLI's saved sign-in is deleted too.
    ensure!(!host.data().with_file_name("config.toml").exists());
    Ok(())
}
