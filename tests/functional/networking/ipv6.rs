//! Tests dual stack in the shared network, and that `hearth network trace` agrees with real pings.

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use hearth_tests::guest::{Console, dig};

use super::nics::{PING_FAILED, PING_REPLIED, ping_command};
use super::{Guests, wait_for_output};

/// Assigns a tiny guest's IPv6 address to `eth0` and returns it. The tiny image has no DHCPv6 client.
pub(crate) fn configure_ipv6(console: &mut Console, vm: &serde_json::Value) -> Result<String> {
    let address = vm["nics"][0]["ipv6_address"]
        .as_str()
        .context("the VM has no IPv6 address")?;
    // Toggle IPv6 to regenerate the link-local address, which the image's DHCP script removes.
    console.run("for off in 1 0; do echo $off >/proc/sys/net/ipv6/conf/eth0/disable_ipv6; done")?;
    // The metadata service tells the guest its address.
    console.run("ip addr add $(wget -qO- http://169.254.169.254/latest/meta-data/ipv6)/128 dev eth0")?;
    wait_for_output(console, "ip -6 address", address)?;
    wait_for_output(console, "ip -6 route", "default via fe80::1")?;
    Ok(address.to_owned())
}

pub(super) fn step(guests: &mut Guests<'_>) -> Result<()> {
    let Guests { platform, a, b } = guests;
    let a_address = configure_ipv6(a, &platform.vm("a")?)?;
    let b_address = configure_ipv6(b, &platform.vm("b")?)?;

    // The host resolves and reaches the guests. A guest uses the resolver at fd77::1.
    ensure!(dig("b.default.hearth.internal AAAA")? == [b_address.as_str()]);
    ensure!(dig(&format!("-x {a_address}"))? == ["a.default.hearth.internal."]);
    wait_for_output(
        a,
        "nslookup -type=AAAA b.default.hearth.internal fd77::1",
        &b_address,
    )?;
    Cmd::new("ping").words("-c 1 -w 30").arg(&a_address).ok()?;

    // `verdict` is `allowed` or `dropped`. The trace must give it with `reason`, and a real ping must agree.
    let mut check_trace_and_ping = |verdict: &str, reason: &str| -> Result<()> {
        let trace = platform.hearth("network trace a b icmpv6").ok()?;
        trace.expect_text(&[
            &format!("{verdict}: icmpv6 from {a_address} to {b_address}"),
            reason,
        ])?;
        let ping_result = if verdict == "allowed" {
            PING_REPLIED
        } else {
            PING_FAILED
        };
        wait_for_output(a, &ping_command(&b_address), ping_result)
    };
    check_trace_and_ping(
        "allowed",
        "security group `default` of `b` allows any from default",
    )?;

    // A rule for ICMP does not allow ICMPv6. Protocol 47 is shown by its name, `gre`.
    platform
        .hearth("security-group create six --ingress icmp --ingress 47")
        .ok()?
        .expect_text(&["gre"])?;
    platform.hearth("vm secure b six").ok()?;
    check_trace_and_ping("dropped", "no rule in the security groups of `b` (six)")?;

    platform
        .hearth(&format!(
            "security-group allow six --ingress icmpv6 --from {a_address}"
        ))
        .ok()?;
    check_trace_and_ping("allowed", "security group `six` of `b` allows icmpv6")?;

    // Without a group, `vm secure` goes back to the default one.
    platform.hearth("vm secure b").ok()?;
    platform.hearth("security-group delete six").ok().map(drop)
}
