//! Tests networking, volumes and VM rescue on one node. All steps share two real guests.
//!
//! Covers: plasmavmc-networks, plasmavmc-dns, plasmavmc-agent::net, plasmavmc-vms::nic, plasmavmc-store::edge,
//! plasmavmc-store::network, plasmavmc-store::port, plasmavmc-store::security, hearth::network, hearth::edge,
//! hearth::nic, hearth::security, hearth::network_trace, plasmavmc-agent::volumes,
//! plasmavmc-agent::volume_reconciler, plasmavmc-vms::volume, plasmavmc-vms::volume_create, plasmavmc-store::volume,
//! hearth::volume

pub(crate) mod edge;
pub(crate) mod ipv6;
pub(crate) mod nics;

use anyhow::{Context, Result, ensure};
use hearth_tests::guest::Console;
use hearth_tests::{Cmd, Need, Platform, leaks, store, wait};

use super::{rescue, volumes};

/// The running VMs `a` and `b`. NIC 0 of each is in the shared network. `a` also has NIC 1 in the private network `back`.
struct Guests<'a> {
    platform: &'a Platform,
    a: Console,
    b: Console,
}

type Step = fn(&mut Guests<'_>) -> Result<()>;

/// Each step deletes what it creates, apart from NICs, and leaves both guests running and logged in.
const STEPS: &[(&str, Step)] = &[("ipv6", ipv6::step), ("edge", edge::step), ("nics", nics::step)];

const SETUP: [&str; 3] = [
    "network create back --subnet 10.20.0.0/24 --mtu 1400",
    "vm create a --image tiny --memory 96MiB --restart never --nic network=back,address=10.20.0.5,mac=02:00:00:00:20:05 --wait",
    "vm create b --image tiny --memory 96MiB --restart never --wait",
];

/// Returns the host's addresses, routes, routing rules, queueing disciplines and nftables tables.
fn host_network() -> Result<String> {
    let script =
        "ip -br address | sort; ip route show table all | sort; ip rule; tc qdisc; nft list tables | sort";
    Ok(Cmd::new("sh").arg("-ec").arg(script).ok()?.stdout)
}

/// Runs `line` in a guest's shell until its output contains `expected`.
pub(crate) fn prints(console: &mut Console, line: &str, expected: &str) -> Result<()> {
    wait::until_ok(&format!("`{line}` prints `{expected}`"), 60, || {
        let printed = console.run(line)?;
        ensure!(printed.contains(expected), "it printed: {printed}");
        Ok(())
    })
}

fn network_steps(platform: &Platform) -> Result<()> {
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
fn two_guests_use_the_network_features_and_a_volume_through_crashes() -> Result<()> {
    let needs = [store::NEED, Need::Program("ping", "iputils-ping")];
    Platform::scenario(&needs, |platform| {
        platform
            .hearth("cluster init --guest-network6 fd77::/64 --nodes 1")
            .ok()?;
        volumes::enable_fail_points(platform)?;
        platform.up("--no-first-vm")?;
        let traces = leaks::Traces::of(platform)?;
        let host = host_network()?;
        for command in SETUP {
            platform.hearth(command).ok()?;
        }
        network_steps(platform)?;
        volumes::go_from_guest_to_guest_through_crashes(platform).context("a volume")?;
        rescue::mends_a_guest(platform).context("a rescue")?;
        volumes::delete_through_crashes(platform).context("deleting the volume")?;
        for command in ["vm delete a --wait", "vm delete b --wait", "network delete back"] {
            platform.hearth(command).ok()?;
        }
        traces.are_all(platform, 60)?;
        volumes::no_files_are_left(platform)?;
        wait::until_ok("the host's network is as before", 30, || {
            let now = host_network()?;
            ensure!(now == host, "before:\n{host}\nnow:\n{now}");
            Ok(())
        })
    })
}
