//! Tests secondary NICs, both present at boot and hot-plugged, with DHCP, DNS, security groups, a virtual IP
//! and rate limits.
//!
//! The private network `back` has the MTU 1400 and no router. The guest `a` has booted with a NIC 1 there,
//! with the address 10.20.0.5 and the MAC address 02:00:00:00:20:05. The guest `b` has no NIC 1 yet.

use anyhow::{Result, ensure};
use hearth_tests::Cmd;

use super::{Guests, wait_for_output};

/// Guest command that configures `eth1` by DHCP and prints `got ADDRESS/MTU/ROUTER/`. It writes a script to
/// `/tmp/d`, which `udhcpc` calls with the lease in its environment.
pub(crate) const DHCP_COMMAND: &str = "printf '#!/bin/sh\\n[ $1 = bound ] || exit 0\\nip addr add $ip/$mask dev eth1\\necho got $ip/$mtu/$router/\\n' \
    >/tmp/d; chmod +x /tmp/d; ip link set eth1 up && udhcpc -i eth1 -O mtu -nq -t 3 -T 1 -s /tmp/d";

pub(crate) const PING_REPLIED: &str = "up-0";
pub(crate) const PING_FAILED: &str = "up-1";

/// Returns a shell command that pings `address` and prints [`PING_REPLIED`] or [`PING_FAILED`].
pub(crate) fn ping_command(address: &str) -> String {
    format!("ping -c 1 -W 1 {address} >/dev/null; echo up-$?")
}

pub(super) fn step(guests: &mut Guests<'_>) -> Result<()> {
    let Guests { platform, a, b } = guests;
    let run_and_wait = |words: &str| platform.hearth(&format!("{words} --wait")).ok();

    // The NIC that was present at boot is configured by DHCP, and appears in the metadata.
    wait_for_output(a, "cat /sys/class/net/eth1/address", "02:00:00:00:20:05")?;
    wait_for_output(a, DHCP_COMMAND, "got 10.20.0.5/1400//")?;
    wait_for_output(
        a,
        "wget -qO- http://169.254.169.254/nocloud/network-config",
        "02:00:00:00:20:05",
    )?;

    // Hot-plug a NIC with a free address and its own MTU.
    let add_duplicate = platform.hearth("vm nic add b --network back --address 10.20.0.5");
    add_duplicate
        .expect_failure()?
        .expect_text(&["10.20.0.5 is already in use"])?;
    run_and_wait("vm nic add b --network back --address 10.20.0.6 --mtu 1300")?;
    wait_for_output(b, DHCP_COMMAND, "got 10.20.0.6/1300//")?;
    wait_for_output(a, &ping_command("10.20.0.6"), PING_REPLIED)?;
    wait_for_output(a, "nslookup 10.20.0.6", "b.default.hearth.internal")?;

    // A NIC's security group does not affect the VM's other NIC.
    platform.hearth("security-group create closed").ok()?;
    run_and_wait("vm nic update b 1 --security-group closed")?;
    wait_for_output(a, &ping_command("10.20.0.6"), PING_FAILED)?;
    wait_for_output(
        a,
        &ping_command(&platform.address("b")?.to_string()),
        PING_REPLIED,
    )?;
    let in_use = platform.hearth("security-group delete closed").expect_failure()?;
    ensure!(in_use.stderr.contains("VM"), "{}", in_use.stderr);

    // Open the NIC again, and limit its rate.
    run_and_wait("vm nic update b 1 --security-group default --egress-limit 10Mbit")?;
    platform.hearth("security-group delete closed").ok()?;

    // An additional address works only once it is allowed.
    b.run("ip addr add 10.20.0.100/32 dev eth1")?;
    wait_for_output(a, &ping_command("10.20.0.6"), PING_REPLIED)?;
    ensure!(
        a.run(&ping_command("10.20.0.100"))?.contains(PING_FAILED),
        "an address that is not allowed answers"
    );
    run_and_wait("vm nic update b 1 --allow-address 10.20.0.100")?;
    wait_for_output(a, &ping_command("10.20.0.100"), PING_REPLIED)?;

    // The rate limit is in force on the host.
    Cmd::new("tc").arg("qdisc").ok()?.expect_text(&["rate 10Mbit"])?;

    run_and_wait("vm nic remove b 1")?;
    wait_for_output(b, "ls /sys/class/net | xargs", "eth0 lo")?;
    // The removed NIC's addresses and index can be reused.
    run_and_wait(
        "vm nic add b --network back --address 10.20.0.100 --ingress-limit 10Mbit --egress-limit 10Mbit",
    )?;
    wait_for_output(b, DHCP_COMMAND, "got 10.20.0.100/1400//")?;
    wait_for_output(a, &ping_command("10.20.0.100"), PING_REPLIED)
}
