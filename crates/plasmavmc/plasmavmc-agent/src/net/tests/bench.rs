//! `cargo xtask bench firewall`: how long one changed rule takes to reach the packets of a node with 1000
//! ports.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use plasmavmc_core::Subnet6;

use super::{Node, SHARED6, TapEndpoint, Variant, WAIT_TIMEOUT, allow, group};
use crate::net::guest::Guest;

const PORTS: u16 = 1000;
/// Number of rules in the one group that all ports belong to.
const RULES: u32 = 50;
const CHANGES: u16 = 20;
/// The UDP port that is open at first. Each change opens the next one instead.
const FIRST_UDP_PORT: u16 = 1000;

#[test]
#[ignore = "a benchmark; run it with `cargo xtask bench firewall`"]
fn run() {
    Variant { ipv6: true, nic: 0 }.run("tests::bench::measure_in_namespace");
}

fn guest(number: u16) -> Guest {
    let [high, low] = number.to_be_bytes();
    let subnet = SHARED6.parse::<Subnet6>().unwrap();
    let address = Ipv4Addr::new(10, 77, high + 1, low);
    Guest {
        mac: [2, 0, 0, 0, high, low],
        address,
        ipv6: Some(subnet.address_for(address)),
        ..Variant::current().shared_guest(&format!("vm-{number}"), 2)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by the benchmark above in a network namespace of its own"]
async fn measure_in_namespace() {
    let guests: Vec<Guest> = (0..PORTS).map(guest).collect();
    // With this many ports, the default limit of open files may not suffice.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start("node01", dir.path()).await;
    let groups_allowing_udp = |port: u16| {
        let rules = (1..RULES).map(|tcp_port| allow("tcp", tcp_port, "all"));
        let rules = rules.chain([allow("udp", port.into(), "all")]).collect();
        vec![group("all", rules, &Vec::from_iter(&guests))]
    };
    node.set_groups(groups_allowing_udp(FIRST_UDP_PORT)).await;
    let started = Instant::now();
    node.routed.attach_at_once(&guests, &["all".to_owned()]).await;
    println!(
        "{PORTS} dual-stack ports in one group of {RULES} rules, attached in {:.1?}",
        started.elapsed()
    );
    let sender = TapEndpoint::plug(&guests[0]);
    let receiver = TapEndpoint::plug(guests.last().unwrap());
    sender
        .assert_udp_arrives(5000, &receiver, FIRST_UDP_PORT, "before")
        .await;

    let mut times = Vec::new();
    for port in FIRST_UDP_PORT + 1..=FIRST_UDP_PORT + CHANGES {
        // The changes span several of the agent's periodic checks.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let text = format!("port {port}");
        let groups = groups_allowing_udp(port);
        let frame = sender.udp_frame((sender.address, 5000), &receiver, port, &text);
        sender.send_frame(&frame);
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(
            !receiver.has_received(text.as_bytes()),
            "the packet arrived before the rule allowed it"
        );
        let started = Instant::now();
        node.set_groups(groups).await;
        while !receiver.has_received(text.as_bytes()) {
            assert!(started.elapsed() < WAIT_TIMEOUT, "the change had no effect");
            sender.send_frame(&frame);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        times.push(started.elapsed());
    }
    times.sort();
    let load = std::fs::read_to_string("/proc/loadavg").unwrap();
    println!(
        "from a changed rule to the first packet that it allows, {CHANGES} times: median {:.2?}, worst {:.2?}; load average {}",
        times[times.len() / 2],
        times[times.len() - 1],
        load.split(' ').next().unwrap()
    );
}
