//! Tests networking, volumes, VM rescue and rebuilds on one node. All steps share two real guests.
//!
//! Covers: plasmavmc-networks, plasmavmc-dns, plasmavmc-agent::net, plasmavmc-vms::nic,
//! plasmavmc-vms::network, plasmavmc-store::edge, plasmavmc-store::network, plasmavmc-store::port,
//! plasmavmc-store::security, plasmavmc-agent::volumes, plasmavmc-agent::volume_reconciler,
//! plasmavmc-vms::volume, plasmavmc-store::volume, hearth::network, hearth::edge, hearth::nic,
//! hearth::security_group, hearth::volume, plasmavmc-vms::rebuild, plasmavmc-store::rebuild,
//! plasmavmc-agent::rebuild

pub(crate) mod edge;
mod edits;
pub(crate) mod ipv6;
pub(crate) mod nics;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Platform, Requirement, leaks, store, wait};

use super::{rescue, volumes};

/// The consoles of the running VMs `a` and `b`. NIC 0 of each is in the shared network. `a` also has NIC 1 in
/// the private network `back`.
struct Guests<'a> {
    platform: &'a Platform,
    a: Console,
    b: Console,
}

type Step = fn(&mut Guests<'_>) -> Result<()>;

/// Each step deletes what it creates, apart from NICs, and leaves both guests running and logged in.
const STEPS: &[(&str, Step)] = &[("ipv6", ipv6::step), ("edge", edge::step), ("nics", nics::step)];

const SETUP_COMMANDS: [&str; 3] = [
    "network create back --subnet 10.20.0.0/24 --mtu 1400",
    "vm create a --image tiny --memory 96MiB --restart never --nic network=back,address=10.20.0.5,mac=02:00:00:00:20:05 --wait",
    "vm create b --image tiny --memory 96MiB --restart never --wait",
];

/// Returns the host's addresses, routes, routing rules, queueing disciplines and nftables tables.
fn host_network_state() -> Result<String> {
    let script =
        "ip -br address | sort; ip route show table all | sort; ip rule; tc qdisc; nft list tables | sort";
    Ok(Cmd::new("sh").arg("-ec").arg(script).ok()?.stdout)
}

/// Runs `line` in a guest's shell until its output contains `expected`.
pub(crate) fn wait_for_output(console: &mut Console, line: &str, expected: &str) -> Result<()> {
    wait::until_ok(&format!("`{line}` prints `{expected}`"), 60, || {
        let output = console.run(line)?;
        ensure!(output.contains(expected), "it printed: {output}");
        Ok(())
    })
}

fn run_network_steps(platform: &Platform) -> Result<()> {
    let console = |vm: &str| -> Result<Console> {
        let mut console = Console::open(platform.hearth(&format!("vm console {vm}")))?;
        console.log_in(vm)?;
        Ok(console)
    };
    let mut guests = Guests {
        platform,
        a: console("a")?,
        b: console("b")?,
    };
    for (name, step) in STEPS {
        println!("step `{name}`");
        step(&mut guests).with_context(|| format!("step `{name}`"))?;
    }
    Ok(())
}

#[test]
fn two_guests_use_networking_and_a_volume_despite_crashes() -> Result<()> {
    let needs = [store::NEEDS_ETCDCTL, Requirement::Program("ping", "iputils-ping")];
    Platform::scenario(&needs, |platform| {
        platform
            .hearth("cluster init --guest-network6 fd77::/64 --nodes 1")
            .ok()?;
        // Fail points let the volume steps crash a service at a chosen place.
        volumes::enable_fail_points(platform)?;
        platform.up("--no-first-vm")?;
        let baseline = leaks::VmResources::capture(platform)?;
        let network_before = host_network_state()?;

        for command in SETUP_COMMANDS {
            platform.hearth(command).ok()?;
        }
        run_network_steps(platform)?;
        volumes::move_between_guests_with_crashes(platform).context("a volume")?;
        rescue::check_rescue_repairs_guest(platform).context("a rescue")?;
        volumes::delete_with_crashes(platform).context("deleting the volume")?;
        edits::readdress_and_rebuild(platform).context("changes in place")?;

        // Deleting everything must leave nothing behind.
        for command in [
            "vm delete a --wait",
            "vm delete b --wait",
            "network delete back",
            "network delete wide",
        ] {
            platform.hearth(command).ok()?;
        }
        baseline.wait_until_restored(platform, 60)?;
        volumes::check_no_files_remain(platform)?;
        wait::until_ok("the host's network is as before", 30, || {
            let network_after = host_network_state()?;
            ensure!(
                network_after == network_before,
                "before:\n{network_before}\nnow:\n{network_after}"
            );
            Ok(())
        })
    })
}
