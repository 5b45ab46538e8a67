//! Tests a floating IP, a port forward and a load balancer from the node itself.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, guest, wait};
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

pub(super) fn step(guests: &mut Guests<'_>) -> Result<()> {
    let platform = guests.platform;
    let cli = |words: &str| platform.hearth(words).ok().map(drop);
    guests.a.run(SERVE_HOSTNAME)?;
    guests.b.run(SERVE_HOSTNAME)?;
    cli("ip-pool create public --range 192.0.2.10-192.0.2.11")?;
    cli("floating-ip create site --vm a")?;
    wait_for_guest_at("192.0.2.10:80", "a")?;
    cli("floating-ip attach site b")?;
    wait_for_guest_at("192.0.2.10:80", "b")?;
    cli("floating-ip detach site")?;
    cli("port-forward create site tcp:8080 a:80")?;
    wait_for_guest_at("192.0.2.10:8080", "a")?;

    // A pool can also share some ports of the node's own address.
    Cmd::new("ip").words("address add 198.51.100.1/32 dev lo").ok()?;
    cli("ip-pool create host --range 198.51.100.1 --node node01 --ports 80,9000-9009")?;
    cli("floating-ip create host --pool host")?;
    cli("port-forward create host tcp:9001 b:80")?;
    wait_for_guest_at("198.51.100.1:9001", "b")?;
    cli("ip-pool release host 198.51.100.1")?;
    cli("ip-pool delete host")?;
    Cmd::new("ip")
        .words("address delete 198.51.100.1/32 dev lo")
        .ok()?;

    // A load balancer counts against the quota, gets a DNS name, and checks its backends.
    for vm in ["a", "b"] {
        cli(&format!("vm update {vm} --label app=web"))?;
    }
    cli("quota set --load-balancers 0")?;
    let create = "load-balancer create front --selector app=web --listen tcp:81:80";
    platform
        .hearth(create)
        .expect_failure()?
        .expect_text(&["its quota is 0"])?;
    cli("quota set --load-balancers none")?;
    cli(create)?;
    wait_for_guest_at("192.0.2.11:81", "a")?;
    wait_for_guest_at("192.0.2.11:81", "b")?;
    for (name, address) in [("site.ip", "192.0.2.10"), ("front.lb", "192.0.2.11")] {
        let addresses = guest::dig(&format!("{name}.default.hearth.internal"))?;
        ensure!(addresses == [address], "{name} is {addresses:?}");
    }
    guests.a.run(STOP_SERVING)?;
    wait::until_ok("`a` is unhealthy", 60, || {
        let backends = platform.json("load-balancer show front")?["backends"].take();
        let a = json!({"vm": "a", "health": "unhealthy", "reason": "connection refused"});
        ensure!(
            backends == json!([a, {"vm": "b", "health": "healthy"}]),
            "{backends}"
        );
        Ok(())
    })?;
    guests.b.run(STOP_SERVING)?;

    cli("load-balancer delete front")?;
    cli("port-forward delete site tcp:8080")?;
    cli("floating-ip delete site")?;
    cli("ip-pool delete public")
}
