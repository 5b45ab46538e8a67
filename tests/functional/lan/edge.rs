//! Tests floating IPs, port forwards and load balancers from a client on the LAN.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_tests::lan::{Lan, ROUTER};
use hearth_tests::{guest, wait};

use crate::functional::networking::edge::{SERVE_NAME, name_at, reaches};
use crate::functional::networking::prints;

const POOL: &str = "ip-pool create lan --range 10.90.0.200-10.90.0.239";
const BALANCER: &str = "10.90.0.202:80";

fn connect(address: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address.parse()?, Duration::from_secs(10))?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    echoes(&stream)?;
    Ok(stream)
}

fn echoes(mut stream: &TcpStream) -> Result<()> {
    let mut answer = [0; 5];
    stream.write_all(b"ping\n")?;
    stream.read_exact(&mut answer)?;
    ensure!(&answer == b"ping\n", "unexpected reply: {answer:?}");
    Ok(())
}

/// Live-migrates a VM while sending echo requests on `stream`, and checks that the connection survives.
fn migrate(lan: &Lan<'_>, vm: &str, node: &str, stream: &TcpStream) -> Result<()> {
    let mut migration = lan
        .control
        .hearth(&format!("vm migrate {vm} --to {node} --wait"))
        .into_command()
        .stdout(Stdio::null())
        .spawn()?;
    let mut longest = Duration::ZERO;
    let mut outcome = Ok(());
    while outcome.is_ok() && migration.try_wait()?.is_none() {
        let sent = Instant::now();
        outcome = echoes(stream);
        longest = longest.max(sent.elapsed());
        std::thread::sleep(Duration::from_millis(50));
    }
    ensure!(migration.wait()?.success(), "the migration of `{vm}` failed");
    println!("longest echo while `{vm}` migrated: {longest:?}");
    outcome
        .and_then(|()| echoes(stream))
        .context("the connection broke")
}

fn has_health(lan: &Lan<'_>, expected: [&str; 2]) -> Result<()> {
    wait::until_ok(&format!("the backends are {expected:?}"), 60, || {
        let balancer = lan.json("load-balancer show front")?;
        ensure!(
            [0, 1].map(|index| balancer["backends"][index]["health"].as_str()) == expected.map(Some),
            "{balancer}"
        );
        Ok(())
    })
}

pub(super) fn step(lan: &Lan<'_>) -> Result<()> {
    let before = lan.host_networks()?;
    let done = |words: &str| lan.control.done(words).map(drop);
    done(POOL)?;
    done("network create inner --subnet 10.40.0.0/24")?;
    lan.create_vm("shared", 2, "--label app=web")?;
    lan.create_vm("private", 3, "--label app=web --network inner")?;
    lan.console("private", "private")?.run(SERVE_NAME)?;
    let mut console = lan.console("shared", "shared")?;
    console.run(SERVE_NAME)?;

    done("floating-ip create site --vm shared")?;
    guest::answers_echo("10.90.0.200".parse()?, 60)?;
    let stream = connect("10.90.0.200:7")?;
    prints(&mut console, "netstat -tn", &format!("{ROUTER}:"))?;
    drop(console);
    migrate(lan, "shared", "node01", &stream)?;
    done("floating-ip attach site private")?;
    reaches("10.90.0.200:80", "private")?;
    migrate(lan, "private", "node02", &connect("10.90.0.200:7")?)?;
    done("floating-ip detach site")?;

    done("floating-ip create ports")?;
    for forward in ["tcp:8001 shared:80", "tcp:8002 private:80", "tcp:7 private"] {
        done(&format!("port-forward create ports {forward}"))?;
    }
    reaches("10.90.0.201:8001", "shared")?;
    reaches("10.90.0.201:8002", "private")?;
    guest::answers_echo("10.90.0.201".parse()?, 60)?;
    migrate(lan, "private", "node03", &connect("10.90.0.201:7")?)?;

    done("load-balancer create front --selector app=web --listen tcp:80")?;
    has_health(lan, ["healthy", "healthy"])?;
    reaches(BALANCER, "shared")?;
    reaches(BALANCER, "private")?;
    // A paused guest does not respond at all, which is the slowest failure to detect.
    done("vm pause private --wait")?;
    let paused = Instant::now();
    has_health(lan, ["unhealthy", "healthy"])?;
    println!("the dead backend left after {:?}", paused.elapsed());
    for _ in 0..6 {
        ensure!(
            name_at(BALANCER)? == "shared",
            "the dead backend still gets connections"
        );
    }
    done("vm resume private --wait")?;
    reaches(BALANCER, "private")?;

    lan.delete_vms(&["shared", "private"])?;
    done("load-balancer delete front")?;
    done("floating-ip delete site")?;
    done("floating-ip delete ports")?;
    done("ip-pool delete lan")?;
    done("network delete inner")?;
    lan.nothing_is_left(&before)
}

/// Cuts the power of `node03`, which hosts a load balancer and an HA VM with a floating IP, and checks that
/// both fail over.
pub(super) fn failover(lan: &Lan<'_>) -> Result<()> {
    let done = |words: &str| lan.control.done(words).map(drop);
    done(POOL)?;
    // Drain the other nodes, so that the load balancer is placed on `node03`.
    for node in ["node01", "node02"] {
        done(&format!("node drain {node}"))?;
    }
    done("load-balancer create front --address 10.90.0.202 --selector app=web --listen tcp:7")?;
    wait::until_ok("node03 has the load balancer", 60, || {
        let balancer = lan.json("load-balancer show front")?;
        ensure!(balancer["node"] == "node03", "{balancer}");
        Ok(())
    })?;
    lan.create_vm("moving", 3, "--ha --label app=web")?;
    lan.create_vm("staying", 2, "--label app=web")?;
    done("floating-ip create site --vm moving")?;
    let floating = "10.90.0.200".parse()?;
    let balanced = "10.90.0.202".parse()?;
    for vm in ["moving", "staying"] {
        lan.console(vm, vm)?;
    }
    guest::answers_echo(floating, 120)?;
    has_health(lan, ["healthy", "healthy"])?;

    // A simulated power cut kills only processes. The network namespace would keep responding, so take its
    // link down too.
    let machine = lan.machines.get(3)?;
    machine.cut_power(lan.machines)?;
    machine.run("ip").words("link set eth0 down").ok()?;
    let cut = Instant::now();
    guest::answers_echo(balanced, 120)?;
    println!("the load balancer answered again after {:?}", cut.elapsed());
    guest::answers_echo(floating, 400)?;
    println!("the floating IP answered again after {:?}", cut.elapsed());
    has_health(lan, ["healthy", "healthy"])?;

    lan.control.wait_for_failover()?;
    lan.delete_vms(&["moving", "staying"])?;
    done("load-balancer delete front")?;
    done("floating-ip delete site")?;
    done("ip-pool delete lan")
}
