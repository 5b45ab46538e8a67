//! Tests a floating IP, a port forward and a load balancer from the node itself.
//!
//! The guests `a` and `b` reply with their names on port 80. The pool `public` has two addresses: the
//! floating IP `site` gets 192.0.2.10, and the load balancer `front` gets 192.0.2.11.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, Platform, guest, wait};
use serde_json::json;

use super::Guests;

/// Guest command that starts a service on TCP port 80 which replies with the guest's host name.
pub(crate) const SERVE_HOSTNAME: &str = "(nc -ll -p 80 -e /bin/hostname & echo $! >/tmp/name.pid)";
pub(crate) const STOP_SERVING: &str = "kill $(cat /tmp/name.pid)";

/// Returns the host name of the guest that responds at `address`.
pub(crate) fn hostname_at(address: &str) -> Result<String> {
    let timeout = Duration::from_secs(2);
    let stream = TcpStream::connect_timeout(&address.parse()?, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    let mut name = String::new();
    BufReader::new(stream).read_line(&mut name)?;
    Ok(name.trim().to_owned())
}

pub(crate) fn wait_for_guest_at(address: &str, expected: &str) -> Result<()> {
    wait::until_ok(&format!("`{expected}` answers at {address}"), 120, || {
        let name = hostname_at(address)?;
        ensure!(name == expected, "`{name}` answers");
        Ok(())
    })
}

fn hearth_ok(platform: &Platform, words: &str) -> Result<()> {
    platform.hearth(words).ok().map(drop)
}

pub(super) fn step(guests: &mut Guests<'_>) -> Result<()> {
    let platform = guests.platform;

    guests.a.run(SERVE_HOSTNAME)?;
    guests.b.run(SERVE_HOSTNAME)?;
    hearth_ok(platform, "ip-pool create public --range 192.0.2.10-192.0.2.11")?;
    check_floating_ip_and_port_forward(platform)?;
    check_pool_on_node_address(platform)?;
    check_load_balancer(guests)?;
    // `check_load_balancer` has already stopped the service of `a`.
    guests.b.run(STOP_SERVING)?;

    hearth_ok(platform, "load-balancer delete front")?;
    hearth_ok(platform, "port-forward delete site tcp:8080")?;
    hearth_ok(platform, "floating-ip delete site")?;
    hearth_ok(platform, "ip-pool delete public")
}

fn check_floating_ip_and_port_forward(platform: &Platform) -> Result<()> {
    hearth_ok(platform, "floating-ip create site --vm a")?;
    wait_for_guest_at("192.0.2.10:80", "a")?;
    hearth_ok(platform, "floating-ip attach site b")?;
    wait_for_guest_at("192.0.2.10:80", "b")?;
    hearth_ok(platform, "floating-ip detach site")?;
    hearth_ok(platform, "port-forward create site tcp:8080 a:80")?;
    wait_for_guest_at("192.0.2.10:8080", "a")?;
    Ok(())
}

/// A pool can also share some ports of the node's own address.
fn check_pool_on_node_address(platform: &Platform) -> Result<()> {
    Cmd::new("ip").words("address add 198.51.100.1/32 dev lo").ok()?;
    hearth_ok(
        platform,
        "ip-pool create host --range 198.51.100.1 --node node01 --ports 80,9000-9009",
    )?;
    hearth_ok(platform, "floating-ip create host --pool host")?;
    hearth_ok(platform, "port-forward create host tcp:9001 b:80")?;
    wait_for_guest_at("198.51.100.1:9001", "b")?;
    hearth_ok(platform, "ip-pool release host 198.51.100.1")?;
    hearth_ok(platform, "ip-pool delete host")?;
    Cmd::new("ip")
        .words("address delete 198.51.100.1/32 dev lo")
        .ok()?;
    Ok(())
}

/// A load balancer counts against the quota, gets a DNS name, and checks its backends.
fn check_load_balancer(guests: &mut Guests<'_>) -> Result<()> {
    let platform = guests.platform;
    for vm in ["a", "b"] {
        hearth_ok(platform, &format!("vm update {vm} --label app=web"))?;
    }

    hearth_ok(platform, "quota set --load-balancers 0")?;
    let create = "load-balancer create front --selector app=web --listen tcp:81:80";
    platform
        .hearth(create)
        .expect_failure()?
        .expect_text(&["its quota is 0"])?;
    hearth_ok(platform, "quota set --load-balancers none")?;
    hearth_ok(platform, create)?;

    wait_for_guest_at("192.0.2.11:81", "a")?;
    wait_for_guest_at("192.0.2.11:81", "b")?;
    for (name, address) in [("site.ip", "192.0.2.10"), ("front.lb", "192.0.2.11")] {
        let addresses = guest::dig(&format!("{name}.default.hearth.internal"))?;
        ensure!(addresses == [address], "{name} is {addresses:?}");
    }

    guests.a.run(STOP_SERVING)?;
    wait::until_ok("`a` is unhealthy", 60, || {
        let backends = platform.json("load-balancer show front")?["backends"].take();
        let expected = json!([
            {"vm": "a", "health": "unhealthy", "reason": "connection refused"},
            {"vm": "b", "health": "healthy"},
        ]);
        ensure!(backends == expected, "{backends}");
        Ok(())
    })?;
    Ok(())
}
