//! Tests that real guests reach each other through unicast tunnels on a LAN that drops multicast and packets
//! with guest source addresses.

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use hearth_tests::lan::Lan;

use crate::functional::networking::wait_for_output;

/// Makes the LAN's switch drop multicast, and packets from the guests' address range.
const SWITCH_FILTER: &str = "table bridge switch { chain forward { type filter hook forward priority 0;
                      ip daddr 224.0.0.0/4 drop; ip saddr 10.77.0.0/16 drop; }; }";

/// User data that configures `eth1`, because the tiny image configures only `eth0`.
const SECOND_NIC_SCRIPT: &str = "#!/bin/sh\nip link set eth1 up\nudhcpc -i eth1 -s /etc/udhcpc\n";

pub(super) fn step(lan: &Lan<'_>) -> Result<()> {
    let initial_host_networks = lan.host_networks()?;
    Cmd::new("nft").arg(SWITCH_FILTER).ok()?;
    lan.control
        .hearth_ok("network create tunneled --subnet 10.31.0.0/24")?;
    lan.control
        .hearth_ok("overlay update --always-tunnel true")?
        .expect_text(&["unicast from 10.90.0.3/24"])?;

    // Both VMs have one NIC in the shared network and one in `tunneled`.
    let user_data = lan.machines.path().join("second-nic");
    std::fs::write(&user_data, SECOND_NIC_SCRIPT)?;
    let vm_args = format!("--nic network=tunneled --user-data {}", user_data.display());
    lan.create_vm("near", 2, &vm_args)?;
    lan.create_vm("far", 3, &vm_args)?;
    let far = lan.json("vm show far")?;
    let mut console = lan.console("near", "near")?;

    // Pings each NIC of `far` from `near`, and then `far` from the first machine.
    let mut check_far_is_reachable = || -> Result<()> {
        for nic in far["nics"].as_array().context("no NICs")? {
            let address = nic["address"].as_str().context("no address")?;
            // 1472 bytes of payload make a full packet of 1500 bytes.
            wait_for_output(
                &mut console,
                &format!("ping -c 1 -W 3 -s 1472 {address}"),
                " 0% packet loss",
            )?;
        }
        let address = far["address"].as_str().context("no address")?;
        lan.control
            .run("ping")
            .words("-c 1 -w 20")
            .arg(address)
            .ok()
            .map(drop)
    };
    check_far_is_reachable()?;

    // Move the cluster link into a bridge while the guests are running.
    lan.control.hearth_ok("bridge create lan --uplink eth0")?;
    check_far_is_reachable().context("with the uplink in a bridge")?;
    lan.control.hearth_ok("bridge delete lan")?;

    // Encrypt the tunnels. Without WireGuard, the change must be refused and leave them working.
    let output = lan.control.hearth("overlay update --encrypted true").run()?;
    if output.code == Some(0) {
        check_far_is_reachable().context("through WireGuard")?;
        lan.control.hearth_ok("overlay update --encrypted false")?;
    } else {
        output.expect_text(&["cannot encrypt: the kernel has no WireGuard"])?;
        ensure!(lan.json("overlay show")?["encrypted"] == false, "{output}");
        test_env::unsupported("real guests through WireGuard: this kernel lacks it");
    }
    check_far_is_reachable()?;

    lan.delete_vms(&["near", "far"])?;
    lan.control.hearth_ok("network delete tunneled")?;
    lan.control.hearth_ok("overlay update --always-tunnel false")?;
    Cmd::new("nft").words("delete table bridge switch").ok()?;
    lan.wait_for_network_cleanup(&initial_host_networks)
}
