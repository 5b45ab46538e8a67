//! Tests bridged networks on the machines' only interface, which also carries the cluster traffic.
//!
//! No machine has an `eth9`. Naming it as a node's interface leaves that node without the bridge.
//!
//! Machine N is the node `node0N`, and `Lan::create_vm` takes that number. The test itself is a host on the
//! LAN. Guests run an echo service on TCP port 7.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::lan::{Lan, ROUTER};
use hearth_tests::{Cmd, guest, send_signal, wait};
use nix::sys::signal::Signal;

use crate::functional::networking::wait_for_output;

/// Waits until the API shows an address for a VM.
fn wait_for_address(lan: &Lan<'_>, vm: &str) -> Result<Ipv4Addr> {
    wait::until(&format!("`{vm}` has an address"), 240, || {
        let details = lan.json(&format!("vm show {vm}"))?;
        Ok(details["address"].as_str().map(str::parse).transpose()?)
    })
}

fn check_echo(stream: &mut TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    stream.write_all(b"hello\n")?;
    let mut reply = [0; 6];
    stream.read_exact(&mut reply)?;
    ensure!(&reply == b"hello\n", "{reply:?}");
    Ok(())
}

/// Runs all checks on the bridged network `lan`, and checks that the hosts' networks are restored afterwards.
pub(super) fn step(lan: &Lan<'_>) -> Result<()> {
    let initial_host_networks = lan.host_networks()?;

    // node03 gets no bridge. A guest on another node gets its address from the LAN's DHCP server.
    lan.control
        .hearth_ok("bridge create lan --uplink eth0 --node-interface node03=eth9")?
        .expect_text(&["the node has no interface `eth9`"])?;
    lan.create_vm("web", 1, "--network lan")?;
    let web_address = wait_for_address(lan, "web")?;
    let details = lan.json("vm show web")?;
    let mac = details["nics"][0]["mac"].as_str().context("no MAC address")?;
    ensure!(web_address == lan.lease(mac)?, "{details}");
    wait::until_ok("the lease is in DNS", 30, || {
        let dig = lan
            .control
            .run("dig")
            .words("@127.0.0.1 -p 5300 +short web.default.hearth.internal");
        dig.ok()?.expect_text(&[&web_address.to_string()]).map(drop)
    })?;
    guest::wait_for_echo(web_address.into(), 120)?;

    let mut connection = TcpStream::connect((web_address, 7))?;
    check_migration(lan, &mut connection)?;
    check_project_isolation(lan, web_address)?;

    // A bridged network cannot be deleted while a VM uses it.
    lan.control
        .hearth("bridge delete lan")
        .expect_failure()?
        .expect_text(&["still has 1 VMs"])?;
    lan.delete_vms(&["web"])?;

    check_address_range(lan)?;
    check_vlan(lan).context("a VLAN")?;
    lan.control.hearth_ok("bridge delete lan")?;
    lan.wait_for_network_cleanup(&initial_host_networks)?;

    check_rollback_after_agent_is_killed(lan)?;
    lan.wait_for_network_cleanup(&initial_host_networks)
}

/// A TCP connection survives the migration to a node that has the bridge.
fn check_migration(lan: &Lan<'_>, connection: &mut TcpStream) -> Result<()> {
    check_echo(connection)?;
    lan.control
        .hearth("vm migrate web --to node03")
        .expect_failure()?
        .expect_text(&["bridge:lan"])?;
    lan.control.hearth_ok("vm migrate web --to node02 --wait")?;
    check_echo(connection).context("after a live migration")
}

/// With a range, Hearth assigns the addresses.
fn check_address_range(lan: &Lan<'_>) -> Result<()> {
    let range = format!("--subnet 10.90.0.0/24 --range 10.90.0.100-10.90.0.119 --gateway {ROUTER}");
    lan.control.hearth_ok(&format!("bridge update lan {range}"))?;
    lan.create_vm("fixed", 2, "--network lan")?;
    let address = wait_for_address(lan, "fixed")?;
    ensure!((100..120).contains(&address.octets()[3]), "{address}");
    guest::wait_for_echo(address.into(), 120)?;
    lan.delete_vms(&["fixed"])?;
    Ok(())
}

/// Checks that the default security group does not treat another project's VM, on another node, as part of
/// the LAN.
fn check_project_isolation(lan: &Lan<'_>, web_address: Ipv4Addr) -> Result<()> {
    // A project cannot use the network until it is allowed to.
    lan.control.hearth_ok("project create other")?;
    let create = "--project other vm create rival --image tiny --memory 96MiB --network lan --wait";
    lan.control
        .hearth(create)
        .expect_failure()?
        .expect_text(&["network `lan` not found"])?;
    lan.control
        .hearth_ok("bridge update lan --allow-project default --allow-project other")?;
    lan.create_vm("rival", 1, "--network lan --project other")?;

    // Its VM reaches the LAN, but not `web`.
    let mut console = lan.console("rival --project other", "rival")?;
    wait_for_output(
        &mut console,
        &format!("ping -c 1 -W 3 {ROUTER}"),
        " 0% packet loss",
    )?;
    let ping = format!("ping -c 2 -W 2 {web_address}");
    ensure!(
        console.run(&ping)?.contains("100% packet loss"),
        "another project reaches `web`"
    );

    // A security group can let it in. `vm secure` without a group goes back to the default.
    lan.control
        .hearth_ok("security-group create ping --ingress icmp")?;
    lan.control.hearth_ok("vm secure web ping")?;
    wait_for_output(&mut console, &ping, " 0% packet loss")?;
    lan.control.hearth_ok("vm secure web")?;
    lan.control.hearth_ok("security-group delete ping")?;
    lan.delete_vms(&["rival --project other"])
}

/// Boots a guest on VLAN 42, where the LAN's DHCP server serves 10.90.42.0/24. If the kernel has no VLANs,
/// checks the error message instead.
fn check_vlan(lan: &Lan<'_>) -> Result<()> {
    let create = "bridge create tagged --uplink eth0 --node-interface node03=eth9 --vlan 42";
    let add_vlan_link = Cmd::new("ip")
        .words("link add link lan name lan.42 up type vlan id 42")
        .run()?;
    if add_vlan_link.code == Some(0) {
        Cmd::new("ip")
            .words("address add 10.90.42.254/24 dev lan.42")
            .ok()?;
        lan.control.hearth_ok(create)?;
        lan.create_vm("tagged", 2, "--network tagged")?;
        let address = wait_for_address(lan, "tagged")?;
        ensure!(address.octets()[2] == 42, "{address}");
        guest::wait_for_echo(address.into(), 120)?;
        lan.delete_vms(&["tagged"])?;
    } else {
        lan.control
            .hearth(create)
            .expect_failure()?
            .expect_text(&["VLANs need the kernel module 8021q"])?;
        test_env::unsupported("a real guest on a VLAN: this kernel has no 802.1Q");
    }
    lan.control.hearth_ok("bridge delete tagged").map(drop)
}

/// Checks that a node's address is moved back from the bridge to `eth0` if the move disconnects the node,
/// even if the agent that made the change is killed before it can notice.
fn check_rollback_after_agent_is_killed(lan: &Lan<'_>) -> Result<()> {
    let third = lan.machines.get(3)?;
    // Hearth's bridges are named `hbr-INTERFACE`. This rule disconnects node03 once its address is on one.
    let firewall =
        "table ip host { chain input { type filter hook input priority 0; iifname \"hbr*\" drop; }; }";
    third.run("nft").arg(firewall).ok()?;
    let agent = third.pid("agent-node03")?;
    let supervisor = third.pid("supervisor")?;

    // Only node03 gets this bridge. The command runs in the background, and its result does not matter.
    let mut create = lan
        .control
        .hearth("bridge create cut --uplink eth9 --node-interface node03=eth0")
        .into_command()
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    let wait_for_route_on = |device: &str| {
        wait::until_ok(&format!("the default route is on {device}"), 30, || {
            third
                .run("ip")
                .words("route show default")
                .ok()?
                .expect_text(&[&format!("dev {device}")])
                .map(drop)
        })
    };
    wait_for_route_on("hbr-eth0")?;

    // Suspend the supervisor, so that it cannot start a new agent that would do the rollback.
    send_signal(supervisor, Signal::SIGSTOP);
    send_signal(agent, Signal::SIGKILL);
    let rollback_result =
        wait_for_route_on("eth0").and_then(|()| guest::wait_for_ping(third.address.parse()?, 10));
    send_signal(supervisor, Signal::SIGCONT);
    create.wait()?;
    rollback_result?;

    wait::until_ok("the next agent reports its own rollback", 120, || {
        lan.control
            .hearth_ok("bridge show cut")?
            .expect_text(&["was rolled back"])
            .map(drop)
    })?;
    third.run("nft").words("delete table ip host").ok()?;
    lan.control.hearth_ok("bridge delete cut").map(drop)
}
