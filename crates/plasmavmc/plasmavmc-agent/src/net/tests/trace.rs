//! Compares the packet tracer's verdicts with the kernel's, using random security groups and real packets
//! between all pairs of hosts.
//!
//! The tracer (`plasmavmc_core::trace`) predicts from a project's configuration whether a packet would
//! arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use hearth_types::Name;
use plasmavmc_client::agent::{FirewallRule, SecurityGroup};
use plasmavmc_core::trace::{Endpoint, Packet, Port, Segment, Topology, Trace, Verdict, trace};
use plasmavmc_core::{Direction, Peer, SecurityRule, Subnet6, Traffic};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::packets::{icmp, ip, syn, udp};
use super::{Node, SHARED6, TapEndpoint, Variant, WAIT_TIMEOUT, group, open_group, shell};
use crate::net::guest::Guest;
use crate::net::layout::SHARED_NETWORK;

const SHARED: &str = "10.77.0.0/16";
const GROUPS: [&str; 3] = ["a", "b", "c"];
const GRE: u8 = 47;
const ESP: u8 = 50;
const SCTP: u8 = 132;
/// Length of the text, such as `probe0010042`, that ends a test packet and identifies it.
const MARKER_BYTES: usize = 12;
const RULES_PER_GROUP: usize = 14;
/// The kinds of traffic that random rules draw from, separated by spaces.
const TRAFFIC: &str = "any tcp udp tcp:443 tcp:400-442 udp:53 udp:1-10 icmp icmpv6 gre esp sctp sctp:443";
/// The peers that random rules draw from: keywords, the `GROUPS`, and addresses of and around the guests.
const PEERS: &str = "anyone outside a b c 0.0.0.0/0 ::/0 10.77.0.11 fd77::a4d:c 10.0.0.0/24 fd10::/64 198.51.100.0/30 2001:db8::/32";
/// The packets that each pair of hosts exchanges. `portless` is a protocol without ports, and UDP port 14789
/// is the port of the nodes' tunnels.
const PROBE_KINDS: &str = "tcp:443 tcp:442 udp:53 udp:9 udp:14789 sctp:443 sctp:444 ping portless";

const FIRST_SOURCE_PORT: u16 = 20_000;
/// Each round has its own source ports, so that no earlier connection is still tracked for them.
const SOURCE_PORTS_PER_ROUND: u16 = 1000;
/// The source ports repeat after this many rounds, because they must fit into 16 bits.
const ROUNDS_UNTIL_PORTS_REPEAT: u16 = 40;
const ICMP_ECHO_REQUEST: u8 = 8;
const ICMPV6_ECHO_REQUEST: u8 = 128;
const DEFAULT_SEED: u64 = 21;

#[test]
fn traces_agree_with_real_packets() {
    Variant { ipv6: true, nic: 0 }.run("tests::trace::inside");
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn random_rules(rng: &mut StdRng) -> Vec<SecurityRule> {
    let mut pick = |words: &'static str| *Vec::from_iter(words.split(' ')).choose(rng).unwrap();
    let mut rules = Vec::new();
    for _ in 0..RULES_PER_GROUP {
        rules.push(SecurityRule {
            direction: pick("ingress egress").parse().unwrap(),
            traffic: pick(TRAFFIC).parse().unwrap(),
            peer: pick(PEERS).parse().unwrap(),
        });
    }
    rules
}

/// Converts a rule to the form that the control plane sends.
fn wire_rule(rule: &SecurityRule) -> FirewallRule {
    // The wire form of "all ports" is (0, 0).
    let (first, last) = match rule.traffic.ports() {
        None | Some((1, u16::MAX)) => (0, 0),
        Some(ports) => ports,
    };
    let (network, group) = match &rule.peer {
        Peer::Anyone => (String::new(), String::new()),
        // With the flag `outside`, the rule names the shared network, which the peer must not be in.
        Peer::Outside => (SHARED.to_owned(), String::new()),
        Peer::Group(name) => (String::new(), name.to_string()),
        network => (network.to_string(), String::new()),
    };
    FirewallRule {
        protocol: rule
            .traffic
            .protocol()
            .map(|number| number.to_string())
            .unwrap_or_default(),
        first_port: first.into(),
        last_port: last.into(),
        network,
        outside: rule.peer == Peer::Outside,
        group,
    }
}

/// Converts a security group to the form that the control plane sends.
fn wire_group(id: &str, rules: &[SecurityRule], guests: &[(Guest, Vec<&'static str>)]) -> SecurityGroup {
    let mut members = Vec::new();
    for (guest, groups) in guests {
        if groups.contains(&id) {
            members.push(guest);
        }
    }
    let wire_rules = |direction: Direction| -> Vec<FirewallRule> {
        rules
            .iter()
            .filter(|rule| rule.direction == direction)
            .map(wire_rule)
            .collect()
    };
    SecurityGroup {
        egress: wire_rules(Direction::Egress),
        ..group(id, wire_rules(Direction::Ingress), &members)
    }
}

/// Describes a guest to the tracer.
fn port(guest: &Guest, groups: &[&str]) -> Port {
    let (network, prefix) = guest.subnet();
    Port {
        name: guest.id.to_string(),
        segment: match guest.network {
            SHARED_NETWORK => Segment::Shared,
            number => Segment::Private(name(&format!("net{number}"))),
        },
        subnet: format!("{network}/{prefix}").parse().unwrap(),
        gateway: guest.gateway,
        secondary_ranges: Vec::new(),
        address: guest.address,
        ipv6: guest.ipv6,
        allowed: Vec::new(),
        groups: groups.iter().map(|group| name(group)).collect(),
        running: true,
    }
}

/// Returns the project's guests with their security groups. The last guest has no IPv6.
fn project(variant: Variant) -> Vec<(Guest, Vec<&'static str>)> {
    // Private network 1 has the `red` guests, and network 2 the guest `blue`. The two networks need different
    // subnets, so that an address names one guest.
    let mut blue = variant.private_guest("blue", 2, 5);
    blue.address = Ipv4Addr::new(10, 1, 0, 5);
    blue.gateway = Ipv4Addr::new(10, 1, 0, 1);
    blue.ipv6 = Some("fd11::/64".parse::<Subnet6>().unwrap().address_for(blue.address));
    vec![
        (variant.shared_guest("ann", 11), vec!["a"]),
        (variant.shared_guest("bob", 12), vec!["b", "c"]),
        (variant.private_guest("red-5", 1, 5), vec!["a", "b"]),
        (variant.private_guest("red-6", 1, 6), vec!["c"]),
        (blue, vec!["a", "c"]),
        (Variant::default().shared_guest("old", 14), vec!["a", "b", "c"]),
    ]
}

/// A test packet and its trace.
struct Probe {
    /// The sender's index among the endpoints.
    from: usize,
    /// The receiver's index among the endpoints.
    to: usize,
    frame: Vec<u8>,
    trace: Trace,
    traffic: Traffic,
}

/// Builds the first packet of a connection. Its payload ends in `marker`.
fn packet(traffic: Traffic, from: IpAddr, to: IpAddr, source_port: u16, marker: &[u8]) -> Vec<u8> {
    match traffic {
        Traffic::Tcp(port, _) => syn((from, source_port), (to, port), marker),
        Traffic::Udp(port, _) => udp((from, source_port), (to, port), marker),
        Traffic::Sctp(port, _) => {
            let tag_and_checksum = [0; 8];
            let header = [
                &source_port.to_be_bytes()[..],
                &port.to_be_bytes(),
                &tag_and_checksum,
            ]
            .concat();
            ip(SCTP, from, to, &[&header[..], marker].concat())
        }
        Traffic::Icmp | Traffic::ICMPV6 => {
            let echo_request = if to.is_ipv6() {
                ICMPV6_ECHO_REQUEST
            } else {
                ICMP_ECHO_REQUEST
            };
            let identifier = source_port.to_be_bytes();
            let sequence_number = [0, 1];
            icmp(
                echo_request,
                from,
                to,
                &[&identifier[..], &sequence_number, marker].concat(),
            )
        }
        other => ip(
            other.protocol().unwrap(),
            from,
            to,
            &[&[0; 8][..], marker].concat(),
        ),
    }
}

/// Returns the address that the endpoint `index` uses towards the endpoint `peer`, or `None` if it has no
/// address in that family. The last endpoint is the external host.
fn address_towards(endpoints: &[TapEndpoint], index: usize, peer: usize, ipv6: bool) -> Option<IpAddr> {
    let is_external = index == endpoints.len() - 1;
    if is_external {
        // The external host has a different address for each guest, because NAT cannot distinguish flows
        // that have no ports.
        let host_number = u8::try_from(peer).unwrap() + 1;
        return if ipv6 {
            Some(Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, host_number.into()).into())
        } else {
            Some(Ipv4Addr::new(198, 51, 100, host_number).into())
        };
    }
    let guest = &endpoints[index].guest;
    if ipv6 {
        guest.ipv6.map(IpAddr::V6)
    } else {
        Some(guest.address.into())
    }
}

/// Returns the probes between all pairs of endpoints, keyed by marker. `endpoints` lists the project's guests
/// first, then another project's guest and the external host.
fn probes(topology: &Topology, endpoints: &[TapEndpoint], round: u16) -> BTreeMap<Vec<u8>, Probe> {
    let mut probes = BTreeMap::new();
    // Every sender and receiver, once for IPv4 and once for IPv6.
    let mut pairs = Vec::new();
    for from in 0..endpoints.len() {
        for to in (0..endpoints.len()).filter(|to| *to != from) {
            pairs.extend([false, true].map(|ipv6| (from, to, ipv6)));
        }
    }
    for (from, to, ipv6) in pairs {
        let Some(source) = address_towards(endpoints, from, to, ipv6) else {
            continue;
        };
        let Some(destination) = address_towards(endpoints, to, from, ipv6) else {
            continue;
        };
        for probe in PROBE_KINDS.split(' ') {
            let traffic: Traffic = match probe {
                "ping" if ipv6 => Traffic::ICMPV6,
                "ping" => Traffic::Icmp,
                // Use a different protocol in each direction. Without ports, the reverse packet would
                // otherwise count as a reply.
                "portless" => Traffic::Protocol(if from < to { GRE } else { ESP }),
                other => other.parse().unwrap(),
            };
            let traced_packet = Packet {
                from: Endpoint::Address(source),
                to: Endpoint::Address(destination),
                traffic,
                ipv6,
            };
            let Ok(trace) = trace(topology, &traced_packet) else {
                // The tracer rejects only packets of which neither end is one of the project's guests.
                let project_guests = topology.ports.len();
                assert!(from >= project_guests && to >= project_guests);
                continue;
            };
            let serial = u16::try_from(probes.len()).unwrap();
            let marker = format!("probe{round:03}{serial:04}").into_bytes();
            let source_port =
                FIRST_SOURCE_PORT + (round % ROUNDS_UNTIL_PORTS_REPEAT) * SOURCE_PORTS_PER_ROUND + serial;
            let frame = endpoints[from].frame(&packet(traffic, source, destination, source_port, &marker));
            probes.insert(
                marker,
                Probe {
                    from,
                    to,
                    frame,
                    trace,
                    traffic,
                },
            );
        }
    }
    probes
}

/// Sends the probes until all the expected ones have arrived, and returns the markers of those that reached
/// their receiver.
async fn send(probes: &BTreeMap<Vec<u8>, Probe>, endpoints: &[TapEndpoint]) -> BTreeSet<Vec<u8>> {
    let started = Instant::now();
    let mut arrived = BTreeSet::new();
    // Run at least two passes, because neighbors are resolved only during the first.
    for pass in 0.. {
        let missing: Vec<&Probe> = probes
            .iter()
            .filter(|(marker, _)| !arrived.contains(*marker))
            .map(|(_, probe)| probe)
            .collect();
        let all_expected_arrived = missing
            .iter()
            .all(|probe| probe.trace.verdict() == Verdict::Dropped);
        if (pass >= 2 && all_expected_arrived) || started.elapsed() > WAIT_TIMEOUT / 3 {
            break;
        }
        for probe in missing {
            endpoints[probe.from].send_frame(&probe.frame);
        }
        tokio::time::sleep(Duration::from_millis(150)).await;
        for (index, endpoint) in endpoints.iter().enumerate() {
            for frame in endpoint.received.try_iter() {
                let marker = &frame[frame.len() - MARKER_BYTES..];
                if probes.get(marker).is_some_and(|probe| probe.to == index) {
                    arrived.insert(marker.to_vec());
                }
            }
        }
    }
    arrived
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by the test above in a network namespace of its own"]
async fn inside() {
    let variant = Variant::current();
    let dir = tempfile::tempdir().unwrap();
    let seed = std::env::var("SEED").map_or(DEFAULT_SEED, |seed| seed.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(seed);

    // The external host is the node's default router, so it stands for all addresses outside the node.
    let outside = TapEndpoint::outside();
    shell("ip route add default via 192.0.2.2; ip -6 route add default via 2001:db8::2");
    let node = Node::start("node01", dir.path()).await;
    node.set_groups(vec![open_group()]).await;
    let guests = project(variant);
    let mut endpoints = Vec::new();
    for (guest, groups) in &guests {
        let groups: Vec<String> = groups.iter().map(ToString::to_string).collect();
        node.routed.attach(guest, &groups).await.unwrap();
        endpoints.push(TapEndpoint::plug(guest));
    }
    // Eve is the guest of another project.
    endpoints.extend([node.plug(&variant.shared_guest("eve", 13), "open").await, outside]);

    // Each round gives the tracer and the kernel the same random rules, and compares their verdicts.
    let mut verdicts = BTreeMap::<Verdict, usize>::new();
    let rounds = test_env::size(10, 40);
    for round in 0..rounds {
        let topology = Topology {
            shared: SHARED.parse().unwrap(),
            shared6: SHARED6.parse().ok(),
            ports: guests.iter().map(|(guest, groups)| port(guest, groups)).collect(),
            groups: GROUPS.map(|group| (name(group), random_rules(&mut rng))).into(),
            external: Vec::new(),
            resolver_port: 9,
        };
        let security_groups = topology
            .groups
            .iter()
            .map(|(id, rules)| wire_group(id.as_str(), rules, &guests));
        node.set_groups(security_groups.collect()).await;

        let probes = probes(&topology, &endpoints, round);
        let arrived = send(&probes, &endpoints).await;
        for (marker, Probe { trace, traffic, .. }) in &probes {
            // The tracer cannot see another project's rules, so its verdict on packets to or from Eve may be
            // `unknown`. Eve's group allows everything, so these packets arrive.
            let expected = trace.verdict() != Verdict::Dropped;
            assert_eq!(
                arrived.contains(marker),
                expected,
                "SEED={seed}, round {round}: {traffic}: {trace:#?}\n{:?}",
                topology.groups
            );
            *verdicts.entry(trace.verdict()).or_default() += 1;
        }
    }
    println!("{verdicts:?}");
    // The verdicts are `Allowed`, `Unknown` and `Dropped`.
    assert_eq!(verdicts.len(), 3, "every verdict occurs");
    node.stop().await;
}
