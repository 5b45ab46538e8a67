//! Tests floating IPs, port forwards and load balancers from a client on the LAN.
//!
//! Machine N is the node `node0N`, and `Lan::create_vm` takes that number. The client is the test itself, at
//! the address `ROUTER`. Guests run an echo service on TCP port 7, and `SERVE_HOSTNAME` makes them reply with
//! their name on port 80.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_tests::lan::{Lan, ROUTER};
use hearth_tests::{guest, wait};

use crate::functional::networking::edge::{SERVE_HOSTNAME, hostname_at, wait_for_guest_at};
use crate::functional::networking::wait_for_output;

/// Addresses are assigned in order: .200 to the floating IP `site`, .201 to `ports`, and .202 to the
/// balancer.
const CREATE_POOL: &str = "ip-pool create lan --range 10.90.0.200-10.90.0.239";
const BALANCER_ADDRESS: &str = "10.90.0.202:80";

fn connect_to_echo(address: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address.parse()?, Duration::from_secs(10))?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    check_echo(&stream)?;
    Ok(stream)
}

fn check_echo(mut stream: &TcpStream) -> Result<()> {
    let mut reply = [0; 5];
    stream.write_all(b"ping\n")?;
    stream.read_exact(&mut reply)?;
    ensure!(&reply == b"ping\n", "unexpected reply: {reply:?}");
    Ok(())
}

/// Live-migrates a VM while sending echo requests on `stream`, and checks that the connection survives.
fn migrate_while_echoing(lan: &Lan<'_>, vm: &str, node: &str, stream: &TcpStream) -> Result<()> {
    let mut migration = lan
        .control
        .hearth(&format!("vm migrate {vm} --to {node} --wait"))
        .into_command()
        .stdout(Stdio::null())
        .spawn()?;
    let mut longest_echo = Duration::ZERO;
    // After a failed echo, still wait for the migration before reporting the failure.
    let mut outcome = Ok(());
    while outcome.is_ok() && migration.try_wait()?.is_none() {
        let sent_at = Instant::now();
        outcome = check_echo(stream);
        longest_echo = longest_echo.max(sent_at.elapsed());
        std::thread::sleep(Duration::from_millis(50));
    }
    ensure!(migration.wait()?.success(), "the migration of `{vm}` failed");
    println!("longest echo while `{vm}` migrated: {longest_echo:?}");
    outcome
        .and_then(|()| check_echo(stream))
        .context("the connection broke")
}

/// `expected` holds the health of the two backends, ordered by VM name.
fn wait_for_backend_health(lan: &Lan<'_>, expected: [&str; 2]) -> Result<()> {
    wait::until_ok(&format!("the backends are {expected:?}"), 60, || {
        let balancer = lan.json("load-balancer show front")?;
        let health = |index: usize| balancer["backends"][index]["health"].as_str();
        ensure!([health(0), health(1)] == expected.map(Some), "{balancer}");
        Ok(())
    })
}

/// Runs all checks on two VMs: `shared` in the shared network, and `private` in a private one.
pub(super) fn step(lan: &Lan<'_>) -> Result<()> {
    let initial_host_networks = lan.host_networks()?;
    lan.control.hearth_ok(CREATE_POOL)?;
    lan.control
        .hearth_ok("network create inner --subnet 10.40.0.0/24")?;
    lan.create_vm("shared", 2, "--label app=web")?;
    lan.create_vm("private", 3, "--label app=web --network inner")?;
    lan.console("private", "private")?.run(SERVE_HOSTNAME)?;
    let mut console = lan.console("shared", "shared")?;
    console.run(SERVE_HOSTNAME)?;

    // A floating IP follows its VM through a migration, in either kind of network.
    lan.control.hearth_ok("floating-ip create site --vm shared")?;
    guest::wait_for_echo("10.90.0.200".parse()?, 60)?;
    let stream = connect_to_echo("10.90.0.200:7")?;
    // The guest must see the client's real address.
    wait_for_output(&mut console, "netstat -tn", &format!("{ROUTER}:"))?;
    drop(console);
    migrate_while_echoing(lan, "shared", "node01", &stream)?;

    lan.control.hearth_ok("floating-ip attach site private")?;
    wait_for_guest_at("10.90.0.200:80", "private")?;
    migrate_while_echoing(lan, "private", "node02", &connect_to_echo("10.90.0.200:7")?)?;
    lan.control.hearth_ok("floating-ip detach site")?;

    check_port_forwards(lan)?;
    check_load_balancer(lan)?;

    lan.delete_vms(&["shared", "private"])?;
    lan.control.hearth_ok("load-balancer delete front")?;
    lan.control.hearth_ok("floating-ip delete site")?;
    lan.control.hearth_ok("floating-ip delete ports")?;
    lan.control.hearth_ok("ip-pool delete lan")?;
    lan.control.hearth_ok("network delete inner")?;
    lan.wait_for_network_cleanup(&initial_host_networks)
}

/// Port forwards share one address between both VMs.
fn check_port_forwards(lan: &Lan<'_>) -> Result<()> {
    lan.control.hearth_ok("floating-ip create ports")?;
    for forward in ["tcp:8001 shared:80", "tcp:8002 private:80", "tcp:7 private"] {
        lan.control
            .hearth_ok(&format!("port-forward create ports {forward}"))?;
    }
    wait_for_guest_at("10.90.0.201:8001", "shared")?;
    wait_for_guest_at("10.90.0.201:8002", "private")?;
    guest::wait_for_echo("10.90.0.201".parse()?, 60)?;
    migrate_while_echoing(lan, "private", "node03", &connect_to_echo("10.90.0.201:7")?)?;
    Ok(())
}

fn check_load_balancer(lan: &Lan<'_>) -> Result<()> {
    // The balancer spreads connections over both VMs.
    lan.control
        .hearth_ok("load-balancer create front --selector app=web --listen tcp:80")?;
    wait_for_backend_health(lan, ["healthy", "healthy"])?;
    wait_for_guest_at(BALANCER_ADDRESS, "shared")?;
    wait_for_guest_at(BALANCER_ADDRESS, "private")?;

    // A failed backend gets no connections. A paused guest does not respond at all, which is the slowest
    // failure to detect.
    lan.control.hearth_ok("vm pause private --wait")?;
    let paused_at = Instant::now();
    wait_for_backend_health(lan, ["unhealthy", "healthy"])?;
    println!("the dead backend left after {:?}", paused_at.elapsed());
    for _ in 0..6 {
        ensure!(
            hostname_at(BALANCER_ADDRESS)? == "shared",
            "the dead backend still gets connections"
        );
    }

    lan.control.hearth_ok("vm resume private --wait")?;
    wait_for_guest_at(BALANCER_ADDRESS, "private")?;
    Ok(())
}

/// Cuts the power of `node03`, which hosts a load balancer and an HA VM with a floating IP, and checks that
/// both fail over.
pub(super) fn failover(lan: &Lan<'_>) -> Result<()> {
    lan.control.hearth_ok(CREATE_POOL)?;
    // Drain the other nodes, so that the load balancer is placed on `node03`.
    for node in ["node01", "node02"] {
        lan.control.hearth_ok(&format!("node drain {node}"))?;
    }
    lan.control
        .hearth_ok("load-balancer create front --address 10.90.0.202 --selector app=web --listen tcp:7")?;
    wait::until_ok("node03 has the load balancer", 60, || {
        let balancer = lan.json("load-balancer show front")?;
        ensure!(balancer["node"] == "node03", "{balancer}");
        Ok(())
    })?;
    lan.create_vm("moving", 3, "--ha --label app=web")?;
    lan.create_vm("staying", 2, "--label app=web")?;
    lan.control.hearth_ok("floating-ip create site --vm moving")?;
    let floating_ip = "10.90.0.200".parse()?;
    let balancer_ip = "10.90.0.202".parse()?;
    // Opening a console waits until the guest has booted.
    for vm in ["moving", "staying"] {
        lan.console(vm, vm)?;
    }
    guest::wait_for_echo(floating_ip, 120)?;
    wait_for_backend_health(lan, ["healthy", "healthy"])?;

    // A simulated power cut kills only processes. The network namespace would keep responding, so take its
    // link down too.
    let machine = lan.machines.get(3)?;
    machine.cut_power(lan.machines)?;
    machine.run("ip").words("link set eth0 down").ok()?;
    let cut_at = Instant::now();
    guest::wait_for_echo(balancer_ip, 120)?;
    println!("the load balancer answered again after {:?}", cut_at.elapsed());
    guest::wait_for_echo(floating_ip, 400)?;
    println!("the floating IP answered again after {:?}", cut_at.elapsed());
    wait_for_backend_health(lan, ["healthy", "healthy"])?;

    lan.control.wait_for_failover()?;
    lan.delete_vms(&["moving", "staying"])?;
    lan.control.hearth_ok("load-balancer delete front")?;
    lan.control.hearth_ok("floating-ip delete site")?;
    lan.control.hearth_ok("ip-pool delete lan").map(drop)
}
