//! Traces through a small example project.

use std::fmt::Write;

use super::*;

/// Returns the dual-stack NIC of a running VM.
fn port(name: &str, segment: Segment, address: &str, group: &str) -> Port {
    let (subnet, subnet6) = match segment {
        Segment::Shared => ("10.77.0.0/16", "fd77::/64"),
        Segment::Private(_) => ("10.0.0.0/24", "fd10::/64"),
    };
    let subnet: crate::Network = subnet.parse().unwrap();
    let address = address.parse().unwrap();
    Port {
        name: name.to_owned(),
        segment,
        subnet,
        gateway: subnet.gateway(),
        address,
        ipv6: Some(subnet6.parse::<Subnet6>().unwrap().address_for(address)),
        secondary_ranges: Vec::new(),
        allowed: Vec::new(),
        groups: vec![group.parse().unwrap()],
        running: true,
    }
}

/// Returns a project with `web`, `db` and the stopped `old` in the shared network, and `vault` in a private
/// network behind the floating IP `door`. All VMs but `db` are in the security group `web`.
fn topology() -> Topology {
    let rule = |text: &&str| {
        let words: Vec<&str> = text.split(' ').collect();
        SecurityRule {
            direction: words[0].parse().unwrap(),
            traffic: words[1].parse().unwrap(),
            peer: words[2].parse().unwrap(),
        }
    };
    let group = |name: &str, rules: &[&str]| (name.parse().unwrap(), rules.iter().map(rule).collect());
    Topology {
        shared: "10.77.0.0/16".parse().unwrap(),
        shared6: "fd77::/64".parse().ok(),
        ports: vec![
            port("web", Segment::Shared, "10.77.0.5", "web"),
            port("db", Segment::Shared, "10.77.0.6", "db"),
            port(
                "vault",
                Segment::Private("back".parse().unwrap()),
                "10.0.0.5",
                "web",
            ),
            Port {
                ipv6: None,
                running: false,
                ..port("old", Segment::Shared, "10.77.0.7", "web")
            },
        ],
        groups: [
            group("web", &["ingress tcp:443 outside", "egress any anyone"]),
            group("db", &["ingress tcp:5432 web", "ingress gre 0.0.0.0/0"]),
        ]
        .into(),
        external: vec![External {
            name: "door".parse().unwrap(),
            address: "192.0.2.80".parse().unwrap(),
            forwards: Some(vec![Forward {
                traffic: Traffic::Tcp(8440, 8449),
                target: "vault".to_owned(),
                target_port: 440,
            }]),
        }],
        resolver_port: 5300,
    }
}

/// Traces a query of the form `FROM TO TRAFFIC [-6]`.
fn trace_query(query: &str) -> Result<Trace, TraceError> {
    let topology = topology();
    let words: Vec<&str> = query.split(' ').collect();
    let end = |word: &str| match topology.ports.iter().find(|port| port.name == word) {
        Some(port) => Endpoint::Port(port),
        None => Endpoint::Address(word.parse().unwrap()),
    };
    let packet = Packet {
        from: end(words[0]),
        to: end(words[1]),
        traffic: words[2].parse().unwrap(),
        ipv6: words.get(3) == Some(&"-6"),
    };
    trace(&topology, &packet)
}

#[test]
fn the_deciding_rule_or_route_is_named() {
    // `expected_detail` is a part of one step's text. For a dropped packet, "allows ..." is the end of the
    // sentence "no rule in the security groups ... allows ...".
    for (query, verdict, expected_detail) in [
        // Security groups between two VMs.
        (
            "web db tcp:5432",
            Verdict::Allowed,
            "ingress: security group `db` of `db` allows tcp:5432 from web",
        ),
        ("web db tcp:5432 -6", Verdict::Allowed, "allows tcp:5432 from web"),
        (
            "web db tcp:22",
            Verdict::Dropped,
            "ingress: no rule in the security groups of `db` (db) allows tcp:22 from 10.77.0.5",
        ),
        ("web db 47", Verdict::Allowed, "allows gre from 0.0.0.0/0"),
        // The rule for GRE covers only IPv4.
        ("web db gre -6", Verdict::Dropped, "allows gre from fd77::a4d:5"),
        ("db web tcp:443", Verdict::Dropped, "egress: no rule"),
        // Addresses that are not the project's: outside, the gateway, and others in the shared network.
        (
            "2001:db8::7 web tcp:443",
            Verdict::Allowed,
            "allows tcp:443 from outside",
        ),
        (
            "10.77.0.1 web tcp:443",
            Verdict::Allowed,
            "sent by the receiver's node",
        ),
        ("10.77.9.9 web tcp:443", Verdict::Dropped, "ingress: no rule"),
        (
            "web 10.77.9.9 tcp:443",
            Verdict::Unknown,
            "no VM of this project has 10.77.9.9",
        ),
        // Routes from and to the private network, and out of the cluster.
        (
            "vault db tcp:5432",
            Verdict::Dropped,
            "no route from private network `back` to the shared network",
        ),
        ("vault fd77::9 icmpv6", Verdict::Dropped, "no route"),
        (
            "vault 10.0.0.9 icmp",
            Verdict::Dropped,
            "no VM in private network `back`",
        ),
        (
            "192.0.2.1 vault tcp:443",
            Verdict::Dropped,
            "no route from 192.0.2.1 into",
        ),
        ("vault 192.0.2.1 tcp:443", Verdict::Allowed, "with NAT"),
        ("web 192.0.2.1 udp:14789", Verdict::Dropped, "reserved"),
        // The floating IP forwards 8443 to 443, which `vault` allows, and 8444 to 444, which it does not.
        (
            "192.0.2.1 192.0.2.80 tcp:8443",
            Verdict::Allowed,
            "passes it to `vault` as tcp:443",
        ),
        (
            "192.0.2.1 192.0.2.80 tcp:8444",
            Verdict::Dropped,
            "allows tcp:444 from 192.0.2.1",
        ),
        ("192.0.2.1 192.0.2.80 udp:8443", Verdict::Dropped, "to no VM"),
        (
            "web 192.0.2.80 tcp:8443",
            Verdict::Allowed,
            "allows tcp:443 from outside",
        ),
        ("web 192.0.2.80 tcp:8444", Verdict::Dropped, "no rule allows it"),
        ("web ff02::1 udp:9", Verdict::Dropped, "not a routable"),
        // Services of the sender's node: the gateway and the metadata service.
        ("db fd77::1 udp:53", Verdict::Allowed, "DNS resolver"),
        ("web 10.77.0.1 tcp:22", Verdict::Dropped, "serves only"),
        ("db 169.254.169.254 tcp:80", Verdict::Allowed, "metadata"),
        // NICs that cannot send or receive.
        (
            "old db tcp:5432",
            Verdict::Dropped,
            "source: `old` is not running",
        ),
        (
            "web old icmpv6",
            Verdict::Dropped,
            "destination: `old` has no IPv6 address",
        ),
    ] {
        let trace = trace_query(query).unwrap();
        let mut text = String::new();
        for step in &trace.steps {
            writeln!(text, "{}: {}", step.stage.as_str(), step.detail).unwrap();
        }
        assert!(
            trace.verdict() == verdict && text.contains(expected_detail),
            "{query}:\n{text}"
        );
    }
}

#[test]
fn invalid_packets_are_rejected() {
    for (query, expected) in [
        ("web db tcp", "not a single packet"),
        ("web db udp:1-2", "not a single packet"),
        ("web db any", "not a single packet"),
        ("web db icmp -6", "mixes"),
        ("10.77.0.5 2001:db8::1 tcp:1", "mixes"),
        ("192.0.2.1 10.77.9.9 tcp:1", "neither end"),
        ("web 10.77.0.5 tcp:1", "both ends"),
    ] {
        let error = trace_query(query).unwrap_err().to_string();
        assert!(error.contains(expected), "{query}: {error}");
    }
}
