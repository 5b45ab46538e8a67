//! Tests dual stack in the shared network, and that `hearth network trace` agrees with real pings.

use anyhow::{Context, Result, ensure};
use hearth_tests::Cmd;
use hearth_tests::guest::{Console, dig};

use super::nics::ping;
use super::{Guests, prints};

/// Assigns a tiny guest's IPv6 address to `eth0` and returns it. The tiny image has no DHCPv6 client.
pub(crate) fn configure(console: &mut Console, vm: &serde_json::Value) -> Result<String> {
    let address = vm["nics"][0]["ipv6_address"]
        .as_str()
        .context("the VM has no IPv6 address")?;
    // Toggle IPv6 to regenerate the link-local address, which the image's DHCP script removes.
    console.run("for off in 1 0; do echo $off >/proc/sys/net/ipv6/conf/eth0/disable_ipv6; done")?;
    console.run("ip addr add $(wget -qO- http://169.254.169.254/latest/meta-data/ipv6)/128 dev eth0")?;
    prints(console, "ip -6 address", address)?;
    prints(console, "ip -6 route", "default via fe80::1")?;
    Ok(address.to_owned())
}

pub(super) fn step(guests: &mut Guests<'_>) -> Result<()> {
    let Guests { platform, a, b } = guests;
    let a6 = configure(a, &platform.vm("a")?)?;
    let b6 = configure(b, &platform.vm("b")?)?;
    ensure!(dig("b.default.hearth.internal AAAA")? == [b6.as_str()]);
    ensure!(dig(&format!("-x {a6}"))? == ["a.default.hearth.internal."]);
    prints(a, "nslookup -type=AAAA b.default.hearth.internal fd77::1", &b6)?;
    Cmd::new("ping").words("-c 1 -w 30").arg(&a6).ok()?;

    let mut agrees = |verdict: &str, reason: &str| -> Result<()> {
        let trace = platform.hearth("network trace a b icmpv6").ok()?;
        trace.says(&[&format!("{verdict}: icmpv6 from {a6} to {b6}"), reason])?;
        prints(a, &ping(&b6), if verdict == "allowed" { "up-0" } else { "up-1" })
    };
    agrees(
        "allowed",
        "security group `default` of `b` allows any from default",
    )?;
    platform
        .hearth("security-group create six --ingress icmp --ingress 47")
        .ok()?
        .says(&["gre"])?;
    platform.hearth("vm secure b six").ok()?;
    agrees("dropped", "no rule in the security groups of `b` (six)")?;
    platform
        .hearth(&format!("security-group allow six --ingress icmpv6 --from {a6}"))
        .ok()?;
    agrees("allowed", "security group `six` of `b` allows icmpv6")?;
    platform.hearth("vm secure b").ok()?;
    platform.hearth("security-group delete six").ok().map(drop)
}
