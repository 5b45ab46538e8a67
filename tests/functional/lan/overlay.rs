//! Tests that real guests reach each other through unicast tunnels on a LAN that drops multicast and packets
//! with guest source addresses.

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use hearth_tests::lan::Lan;

use crate::functional::networking::prints;

const SWITCH: &str = "table bridge switch { chain forward { type filter hook forward priority 0;
                      ip daddr 224.0.0.0/4 drop; ip saddr 10.77.0.0/16 drop; }; }";

/// User data that configures `eth1`, because the tiny image configures only `eth0`.
const SECOND_NIC: &str = "#!/bin/sh\nip link set eth1 up\nudhcpc -i eth1 -s /etc/udhcpc\n";

pub(super) fn step(lan: &Lan<'_>) -> Result<()> {
    let before = lan.host_networks()?;
    Cmd::new("nft").arg(SWITCH).ok()?;
    lan.control
        .done("network create tunneled --subnet 10.31.0.0/24")?;
    lan.control
        .done("overlay update --always-tunnel true")?
        .says(&["unicast from 10.90.0.3/24"])?;
    let user_data = lan.machines.path().join("second-nic");
    std::fs::write(&user_data, SECOND_NIC)?;
    let words = format!("--nic network=tunneled --user-data {}", user_data.display());
    lan.create_vm("near", 2, &words)?;
    lan.create_vm("far", 3, &words)?;
    let far = lan.json("vm show far")?;
    let mut console = lan.console("near", "near")?;
    let mut reaches_far = || -> Result<()> {
        for nic in far["nics"].as_array().context("no NICs")? {
            let address = nic["address"].as_str().context("no address")?;
            prints(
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
    reaches_far()?;

    // Move the cluster link into a bridge while the guests are running.
    lan.control.done("bridge create lan --uplink eth0")?;
    reaches_far().context("with the uplink in a bridge")?;
    lan.control.done("bridge delete lan")?;

    let encrypted = lan.control.hearth("overlay update --encrypted true").run()?;
    if encrypted.code == Some(0) {
        reaches_far().context("through WireGuard")?;
        lan.control.done("overlay update --encrypted false")?;
    } else {
        encrypted.says(&["cannot encrypt: the kernel has no WireGuard"])?;
        ensure!(lan.json("overlay show")?["encrypted"] == false, "{encrypted}");
        test_env::unsupported("real guests through WireGuard: this kernel lacks it");
    }
    reaches_far()?;

    lan.delete_vms(&["near", "far"])?;
    lan.control.done("network delete tunneled")?;
    lan.control.done("overlay update --always-tunnel false")?;
    Cmd::new("nft").words("delete table bridge switch").ok()?;
    lan.nothing_is_left(&before)
}
