//! Guests that lie: the test holds their side of the taps and sends what it likes, through a real kernel.
//!
//! What a rule stops is first shown to arrive without it.

use std::fs::File;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use hearth_service::tasks::Tasks;
use plasmavmc_client::agent::{Firewall, FirewallRule, SecurityGroup};

use super::guest::Guest;
use super::guest::tests::guest;
use super::resolvers::tests::loopback;
use super::routed::{Routed, tap_name};
use crate::config::LanConfig;

const LIMIT: Duration = Duration::from_secs(60);
const ARP: [u8; 2] = [8, 6];
const IPV4: [u8; 2] = [8, 0];
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const METADATA: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);
const ASK: u8 = 1;
const ANSWER: u8 = 2;

/// The guest's side of a tap.
struct Wire {
    guest: Guest,
    host_mac: [u8; 6],
    tap: File,
    heard: mpsc::Receiver<Vec<u8>>,
}

fn frame(to: [u8; 6], from: [u8; 6], kind: [u8; 2], body: &[u8]) -> Vec<u8> {
    [&to[..], &from, &kind, body].concat()
}

fn arp(kind: u8, (mac, address): ([u8; 6], Ipv4Addr), to_mac: [u8; 6], to: Ipv4Addr) -> Vec<u8> {
    let head = [0, 1, 8, 0, 6, 4, 0, kind];
    [&head[..], &mac, &address.octets(), &to_mac, &to.octets()].concat()
}

fn checksum(parts: &[&[u8]]) -> [u8; 2] {
    let bytes = parts.concat();
    let words = bytes
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0)));
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    (!u16::try_from(sum).unwrap()).to_be_bytes()
}

fn ipv4(protocol: u8, from: Ipv4Addr, to: Ipv4Addr, body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(20 + body.len()).unwrap().to_be_bytes();
    let mut head = [0x45, 0, length[0], length[1], 0, 0, 0, 0, 64, protocol, 0, 0];
    let sum = checksum(&[&head, &from.octets(), &to.octets()]);
    head[10..].copy_from_slice(&sum);
    [&head[..], &from.octets(), &to.octets(), body].concat()
}

fn datagram(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(8 + body.len()).unwrap();
    let head = [from.1, to.1, length, 0].map(u16::to_be_bytes).concat();
    ipv4(17, from.0, to.0, &[&head, body].concat())
}

fn udp(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), text: &str) -> Vec<u8> {
    datagram(from, to, text.as_bytes())
}

/// The first packet of a TCP connection.
fn syn(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16)) -> Vec<u8> {
    let mut segment = [from.1, to.1].map(u16::to_be_bytes).concat();
    segment.extend([0, 0, 0, 7, 0, 0, 0, 0, 0x50, 2, 0xff, 0, 0, 0, 0, 0]);
    let sum = checksum(&[&from.0.octets(), &to.0.octets(), &[0, 6, 0, 20], &segment]);
    segment[16..18].copy_from_slice(&sum);
    ipv4(6, from.0, to.0, &segment)
}

impl Wire {
    /// Plugs in; from then on the guest answers for its address, and hears.
    fn plug(guest: &Guest) -> Self {
        Self::plug_into(tap_name(&guest.id), guest)
    }

    fn plug_into(name: String, guest: &Guest) -> Self {
        let tap = plasmavmc_hypervisor::tap::open(&name).unwrap();
        // Whether the machine looks at reverse paths is its owner's choice; the rules must do without.
        for device in [name.as_str(), "all"] {
            std::fs::write(format!("/proc/sys/net/ipv4/conf/{device}/rp_filter"), "0").unwrap();
        }
        let link = Command::new("ip")
            .args(["-o", "link", "show", &name])
            .output()
            .unwrap();
        let link = String::from_utf8(link.stdout).unwrap();
        let host = link
            .split_whitespace()
            .skip_while(|word| *word != "link/ether")
            .nth(1);
        let host_mac = super::guest::parse_mac(host.unwrap()).unwrap();
        let (say, heard) = mpsc::channel();
        let (mut reading, own) = (tap.try_clone().unwrap(), guest.clone());
        std::thread::spawn(move || {
            let mut buffer = [0; 2048];
            // Ends with the device.
            while let Ok(n) = reading.read(&mut buffer) {
                let heard = &buffer[..n];
                if heard[12..14] == ARP && heard[21] == ASK && heard[38..42] == own.address.octets() {
                    let asker = Ipv4Addr::new(heard[28], heard[29], heard[30], heard[31]);
                    let answer = arp(ANSWER, (own.mac, own.address), host_mac, asker);
                    let _ = reading.write_all(&frame(host_mac, own.mac, ARP, &answer));
                } else if say.send(heard.to_vec()).is_err() {
                    return;
                }
            }
        });
        Self {
            guest: guest.clone(),
            host_mac,
            tap,
            heard,
        }
    }

    fn send_frame(&self, frame: &[u8]) {
        (&self.tap).write_all(frame).unwrap();
    }

    /// Whether something was heard that has these bytes in it.
    fn has_heard(&self, bytes: &[u8]) -> bool {
        self.heard
            .try_iter()
            .any(|heard| heard.windows(bytes.len()).any(|part| part == bytes))
    }

    /// Says it again and again until somebody hears it.
    async fn arrives(&self, frame: &[u8], at: &Self, mark: &[u8]) {
        let started = Instant::now();
        while !at.has_heard(mark) {
            assert!(started.elapsed() < LIMIT, "nothing arrived");
            self.send_frame(frame);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn text_arrives(&self, from: (Ipv4Addr, u16), at: &Self, port: u16, text: &str) {
        let packet = udp(from, (at.guest.address, port), text);
        let frame = frame(self.host_mac, self.guest.mac, IPV4, &packet);
        self.arrives(&frame, at, text.as_bytes()).await;
    }
}

struct Node {
    routed: Routed,
    table: String,
}

impl Node {
    async fn count(&self, wire: &Wire, reason: &str) -> u64 {
        let drops = self.routed.count_now().await;
        drops[&tap_name(&wire.guest.id)][reason]
    }

    /// Sends a frame once: it is counted as dropped for `reason` at `blamed`, and `victim` hears nothing of it.
    async fn is_dropped(
        &self,
        from: &Wire,
        sent: &[u8],
        (blamed, reason): (&Wire, &str),
        victim: &Wire,
        mark: &[u8],
    ) {
        let before = self.count(blamed, reason).await;
        while victim.heard.try_recv().is_ok() {}
        from.send_frame(sent);
        let started = Instant::now();
        while self.count(blamed, reason).await == before {
            assert!(started.elapsed() < LIMIT, "not counted as `{reason}`");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(
            !victim.has_heard(mark),
            "counted as `{reason}`, and arrived all the same"
        );
    }

    fn nft(&self, script: &str) {
        let script = script.replace("TABLE", &self.table);
        let done = Command::new("nft").arg(&script).output().unwrap();
        assert!(
            done.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&done.stderr)
        );
    }

    async fn restore(&self) {
        self.routed.write_anew().await;
    }
}

fn allow(protocol: &str, port: u32, group: &str) -> FirewallRule {
    FirewallRule {
        protocol: protocol.to_owned(),
        first_port: port,
        last_port: port,
        group: group.to_owned(),
        ..Default::default()
    }
}

fn group(id: &str, ingress: Vec<FirewallRule>, members: &[&Guest]) -> SecurityGroup {
    SecurityGroup {
        id: id.to_owned(),
        ingress,
        egress: vec![allow("", 0, "")],
        members: members.iter().map(|guest| guest.address.to_string()).collect(),
    }
}

fn told(groups: Vec<SecurityGroup>) -> Firewall {
    Firewall {
        groups,
        ..Default::default()
    }
}

/// A guest in a project's own network, all of which have the same addresses here.
fn member(id: &str, network: u16, last: u8) -> Guest {
    Guest {
        mac: [2, 0, 0, 0, u8::try_from(network).unwrap(), last],
        address: Ipv4Addr::new(10, 0, 0, last),
        prefix: 24,
        gateway: Ipv4Addr::new(10, 0, 0, 1),
        network,
        ..guest(id)
    }
}

fn open() -> SecurityGroup {
    group("open", vec![allow("", 0, "")], &[])
}

fn neighbour(id: &str, last: u8) -> Guest {
    Guest {
        mac: [2, 0, 0, 0, 0, last],
        address: Ipv4Addr::new(10, 77, 0, last),
        ..guest(id)
    }
}

/// Runs a test of this file in a network namespace of its own.
pub(super) fn in_namespace(inner: &str) {
    let possible = Command::new("unshare")
        .args(["--net", "nft", "list", "tables"])
        .output();
    if !possible.is_ok_and(|o| o.status.success()) || !Path::new("/dev/net/tun").exists() {
        return test_env::unsupported("no privilege for network namespaces, no nft, or no /dev/net/tun");
    }
    let script = "ip link set lo up && exec \"$0\" --exact \"$1\" --ignored --nocapture";
    let output = Command::new("unshare")
        .args(["--net", "--mount", "sh", "-c", script])
        .arg(std::env::current_exe().unwrap())
        .arg(format!("net::{inner}"))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    println!("{text}");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(text.contains("1 passed"), "the inner test did not run");
}

#[test]
fn guests_are_kept_apart() {
    in_namespace("isolation_tests::guests_are_kept_apart_inside");
}

#[test]
fn networks_reach_from_machine_to_machine() {
    in_namespace("isolation_tests::two_machines_inside");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `guests_are_kept_apart` in a network namespace of its own"]
async fn guests_are_kept_apart_inside() {
    let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
    let resolver = loopback("127.0.0.1:9".parse().unwrap());
    let routed = Routed::open("node01", dir.path(), resolver, &tasks)
        .await
        .unwrap();
    let node = Node {
        routed,
        table: "hearth_node01".to_owned(),
    };
    // Ann and Bob are of one project, Eve of another one.
    let (ann, bob, eve) = (neighbour("ann", 11), neighbour("bob", 12), neighbour("eve", 13));
    let groups = vec![
        group("p1/default", vec![allow("", 0, "p1/default")], &[&ann, &bob]),
        group("p2/default", vec![allow("", 0, "p2/default")], &[&eve]),
    ];
    node.routed
        .firewall(Firewall {
            full: true,
            ..told(groups)
        })
        .await
        .unwrap();
    for (guest, group) in [(&ann, "p1/default"), (&bob, "p1/default"), (&eve, "p2/default")] {
        node.routed.attach(guest, &[group.to_owned()]).await.unwrap();
    }
    let [ann, bob, eve] = [ann, bob, eve].map(|guest| Wire::plug(&guest));
    ann.text_arrives((ann.guest.address, 5000), &bob, 9, "hello bob")
        .await;
    projects_are_apart(&node, &bob, &eve).await;
    nobody_speaks_as_another(&node, &ann, &bob, &eve).await;
    metadata_is_ones_own(&node, &ann, &eve).await;
    rules_change_live(&node, &ann, &bob).await;
    namesakes_are_told_apart(&node).await;
    let counted = node.count(&bob, "ingress").await;
    tasks.stop("test");
    assert!(tasks.finished(Duration::from_secs(20)).await);
    drop(node);
    an_agent_that_comes_back_finds_all(counted, [&ann, &bob, &eve], dir.path()).await;
}

async fn projects_are_apart(node: &Node, bob: &Wire, eve: &Wire) {
    // As an older control plane has it: no groups, and all may pass.
    node.routed.regroup(&bob.guest.id, &[]).await.unwrap();
    eve.text_arrives((eve.guest.address, 5000), bob, 9, "eve was here")
        .await;
    node.routed
        .regroup(&bob.guest.id, &["p1/default".to_owned()])
        .await
        .unwrap();
    let packet = udp((eve.guest.address, 5001), (bob.guest.address, 9), "eve again");
    let sent = frame(eve.host_mac, eve.guest.mac, IPV4, &packet);
    node.is_dropped(eve, &sent, (bob, "ingress"), bob, b"eve again")
        .await;
}

async fn nobody_speaks_as_another(node: &Node, ann: &Wire, bob: &Wire, eve: &Wire) {
    let (a, b) = (&ann.guest, &bob.guest);
    let tap = tap_name(&eve.guest.id);
    // Without her rules Eve can be Ann.
    node.nft(&format!("flush chain inet TABLE {tap}_speaks"));
    eve.text_arrives((a.address, 6000), bob, 9, "ann, honestly").await;
    let thief = frame(
        eve.host_mac,
        a.mac,
        IPV4,
        &udp((eve.guest.address, 6001), (GATEWAY, 9), "a thief"),
    );
    let offer = udp((a.address, 67), (b.address, 68), "an offer");
    eve.arrives(
        &frame(eve.host_mac, eve.guest.mac, IPV4, &offer),
        bob,
        b"an offer",
    )
    .await;
    let question = arp(ASK, (eve.guest.mac, a.address), [0; 6], GATEWAY);
    let question = frame([0xff; 6], eve.guest.mac, ARP, &question);
    let answer = arp(ANSWER, (eve.host_mac, GATEWAY), eve.guest.mac, a.address);
    node.nft(&format!("flush chain arp TABLE {tap}_speaks"));
    eve.arrives(&question, eve, &answer).await;
    node.restore().await;
    // With them she cannot.
    let forged = frame(
        eve.host_mac,
        eve.guest.mac,
        IPV4,
        &udp((a.address, 6000), (b.address, 9), "ann, really"),
    );
    node.is_dropped(eve, &forged, (eve, "source"), bob, b"ann, really")
        .await;
    node.is_dropped(eve, &thief, (eve, "mac"), bob, b"a thief").await;
    node.is_dropped(eve, &question, (eve, "arp"), eve, &answer).await;
    let own = udp((a.address, 67), (b.address, 68), "my offer");
    let own = frame(ann.host_mac, a.mac, IPV4, &own);
    node.is_dropped(ann, &own, (ann, "dhcp_server"), bob, b"my offer")
        .await;
}

async fn metadata_is_ones_own(node: &Node, ann: &Wire, eve: &Wire) {
    // The service takes the connection: something comes from port 80 to that one.
    let taken = |port: u16| [[0, 80], port.to_be_bytes()].concat();
    let ask = |as_: Ipv4Addr, port| {
        frame(
            eve.host_mac,
            eve.guest.mac,
            IPV4,
            &syn((as_, port), (METADATA, 80)),
        )
    };
    eve.arrives(&ask(eve.guest.address, 7000), eve, &taken(7000))
        .await;
    let stolen = ask(ann.guest.address, 7001);
    node.is_dropped(eve, &stolen, (eve, "metadata"), eve, &taken(7001))
        .await;
    // Nor does anything else go on to that address, where the cloud of this machine may answer.
    let other = udp((eve.guest.address, 7002), (METADATA, 53), "credentials");
    let other = frame(eve.host_mac, eve.guest.mac, IPV4, &other);
    node.is_dropped(eve, &other, (eve, "metadata"), ann, b"credentials")
        .await;
}

async fn rules_change_live(node: &Node, ann: &Wire, bob: &Wire) {
    let (a, b) = (ann.guest.address, bob.guest.address);
    let before = node.count(bob, "ingress").await;
    let rules = |ports: &[u32]| {
        ports
            .iter()
            .map(|port| allow("udp", *port, "p1/default"))
            .collect()
    };
    let only = |ports: &[u32]| told(vec![group("p1/default", rules(ports), &[&ann.guest, &bob.guest])]);
    node.routed.firewall(only(&[9, 10])).await.unwrap();
    ann.text_arrives((a, 8000), bob, 9, "one").await;
    ann.text_arrives((a, 8001), bob, 10, "two").await;
    // Answers pass, though nothing lets Bob begin.
    bob.text_arrives((b, 9), ann, 8000, "yes").await;
    node.routed.firewall(only(&[10])).await.unwrap();
    let sent = frame(
        ann.host_mac,
        ann.guest.mac,
        IPV4,
        &udp((a, 8000), (b, 9), "one more"),
    );
    node.is_dropped(ann, &sent, (bob, "ingress"), bob, b"one more")
        .await;
    ann.text_arrives((a, 8001), bob, 10, "two more").await;
    bob.text_arrives((b, 10), ann, 8001, "yes, too").await;
    assert!(
        node.count(bob, "ingress").await > before,
        "a change has set the counters back"
    );
}

/// Two networks with the same addresses on one machine: nobody is taken for his namesake, also not by the outside.
async fn namesakes_are_told_apart(node: &Node) {
    let guests = [
        member("red-5", 1, 5),
        member("red-6", 1, 6),
        member("blue-5", 2, 5),
        member("blue-6", 2, 6),
    ];
    node.routed.firewall(told(vec![open()])).await.unwrap();
    for guest in &guests {
        node.routed.attach(guest, &["open".to_owned()]).await.unwrap();
    }
    let [red5, red6, blue5, blue6] = guests.map(|guest| Wire::plug(&guest));
    // The very same conversation in both, and its answers.
    let (five, six) = (red5.guest.address, red6.guest.address);
    red5.text_arrives((five, 5000), &red6, 9, "to red").await;
    blue5.text_arrives((five, 5000), &blue6, 9, "to blue").await;
    red6.text_arrives((six, 9), &red5, 5000, "red answers").await;
    blue6.text_arrives((six, 9), &blue5, 5000, "blue answers").await;
    assert!(!blue6.has_heard(b"to red") && !red6.has_heard(b"to blue"));
    assert!(!blue5.has_heard(b"red answers") && !red5.has_heard(b"blue answers"));
    // The outside sees two, and each hears what is for it.
    let script = "ip tuntap add out0 mode tap && ip addr add 192.0.2.1/24 dev out0 && ip link set out0 up";
    assert!(
        Command::new("sh")
            .args(["-c", script])
            .status()
            .unwrap()
            .success()
    );
    let outside = Guest {
        address: Ipv4Addr::new(192, 0, 2, 2),
        ..neighbour("out", 99)
    };
    let outside = Wire::plug_into("out0".to_owned(), &outside);
    for (guest, question, answer) in [(&red5, "red asks", "for red"), (&blue5, "blue asks", "for blue")] {
        let started = Instant::now();
        let port = loop {
            assert!(started.elapsed() < LIMIT, "the outside hears nothing");
            let packet = udp((five, 5001), (outside.guest.address, 53), question);
            guest.send_frame(&frame(guest.host_mac, guest.guest.mac, IPV4, &packet));
            let asked = outside.heard.recv_timeout(Duration::from_millis(200));
            if let Ok(asked) = asked
                && asked.ends_with(question.as_bytes())
            {
                assert_eq!(asked[26..30], [192, 0, 2, 1]);
                break u16::from_be_bytes([asked[34], asked[35]]);
            }
        };
        let packet = udp(
            (outside.guest.address, 53),
            (Ipv4Addr::new(192, 0, 2, 1), port),
            answer,
        );
        let packet = frame(outside.host_mac, outside.guest.mac, IPV4, &packet);
        outside.arrives(&packet, guest, answer.as_bytes()).await;
    }
    // The name servers of other machines (port 9 here) are asked by the node only.
    let past = udp((five, 5003), (outside.guest.address, 9), "past its node");
    let past = frame(red5.host_mac, red5.guest.mac, IPV4, &past);
    node.is_dropped(&red5, &past, (&red5, "egress"), &outside, b"past its node")
        .await;
    // Nor does one reach the network that all projects share.
    let stray = udp((five, 5002), (Ipv4Addr::new(10, 77, 0, 11), 10), "astray");
    let stray = frame(red5.host_mac, red5.guest.mac, IPV4, &stray);
    node.is_dropped(&red5, &stray, (&red5, "egress"), &outside, b"astray")
        .await;
    for wire in [red5, red6, blue5, blue6] {
        node.routed.detach(&wire.guest.id).await.unwrap();
    }
    let rules = Command::new("ip").arg("rule").output().unwrap();
    assert!(!String::from_utf8_lossy(&rules.stdout).contains("fwmark"));
}

/// The rules stand while no agent runs, a new one keeps them for guests that it does not know yet, and removes all with the
/// last of them.
async fn an_agent_that_comes_back_finds_all(counted: u64, [ann, bob, eve]: [&Wire; 3], dir: &Path) {
    let tasks = Tasks::new();
    let resolver = loopback("127.0.0.1:9".parse().unwrap());
    let routed = Routed::open("node01", dir, resolver, &tasks).await.unwrap();
    let node = Node {
        routed,
        table: "hearth_node01".to_owned(),
    };
    // Nobody has told this one about groups: it has them from its file.
    node.routed
        .attach(&ann.guest, &["p1/default".to_owned()])
        .await
        .unwrap();
    assert_eq!(node.count(bob, "ingress").await, counted);
    let packet = udp((eve.guest.address, 9000), (bob.guest.address, 10), "still eve");
    let sent = frame(eve.host_mac, eve.guest.mac, IPV4, &packet);
    node.is_dropped(eve, &sent, (bob, "ingress"), bob, b"still eve")
        .await;
    ann.text_arrives((ann.guest.address, 9001), bob, 10, "still ann")
        .await;
    // Somebody flushes the machine's rules: they are written again.
    node.nft("flush ruleset");
    let started = Instant::now();
    while node.routed.drops(&ann.guest.id).is_empty() {
        assert!(started.elapsed() < LIMIT, "the rules did not come back");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for wire in [ann, bob, eve] {
        node.routed.detach(&wire.guest.id).await.unwrap();
    }
    let left = Command::new("nft").args(["list", "tables"]).output().unwrap();
    // The table that limits the host's forwarding stays until `hearth down`.
    assert_eq!(
        String::from_utf8_lossy(&left.stdout).replace("table ip hearth_node01\n", ""),
        ""
    );
    tasks.stop("test");
    assert!(tasks.finished(Duration::from_secs(20)).await);
}

/// A machine of a cluster in the network namespace of the thread that makes it, with a network card `lan0`.
async fn machine(number: u8, guests: &[Guest]) -> (Node, Tasks, Vec<Wire>) {
    let (name, tasks) = (format!("node0{number}"), Tasks::new());
    let dir = tempfile::tempdir().unwrap();
    let routed = Routed::open(
        &name,
        dir.path(),
        loopback("127.0.0.1:9".parse().unwrap()),
        &tasks,
    )
    .await
    .unwrap();
    let lan = LanConfig {
        address: Ipv4Addr::new(192, 0, 2, number).into(),
        guests: Ipv4Addr::new(10, 77, 0, 0),
        guests_prefix: 16,
    };
    routed.join(&lan).await.unwrap();
    routed.firewall(told(vec![open()])).await.unwrap();
    for guest in guests {
        routed.attach(guest, &["open".to_owned()]).await.unwrap();
    }
    let node = Node {
        routed,
        table: format!("hearth_{name}"),
    };
    (node, tasks, guests.iter().map(Wire::plug).collect())
}

async fn close(node: Node, tasks: Tasks, guests: &[Guest]) {
    for guest in guests {
        node.routed.detach(&guest.id).await.unwrap();
    }
    let links = shell("ip -o link");
    assert!(!links.contains(": hx"), "{links}");
    tasks.stop("test");
    assert!(tasks.finished(Duration::from_secs(20)).await);
}

fn shell(script: &str) -> String {
    let done = Command::new("sh").args(["-c", script]).output().unwrap();
    let complaint = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{script}: {complaint}");
    String::from_utf8(done.stdout).unwrap()
}

/// Two machines with a cable between them; the second one is a thread with a network namespace of its own.
#[tokio::test]
#[ignore = "run by `networks_reach_from_machine_to_machine` in a network namespace of its own"]
async fn two_machines_inside() {
    let here = [
        member("red-5", 1, 5),
        member("blue-5", 2, 5),
        neighbour("cat", 14),
    ];
    let there = [member("red-6", 1, 6), member("blue-6", 2, 6)];
    let (born, thread) = mpsc::channel();
    let (plugged, wires) = tokio::sync::oneshot::channel();
    let (end, ending) = tokio::sync::oneshot::channel::<()>();
    let (cabled, cable) = mpsc::channel::<()>();
    let other = std::thread::spawn(move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        born.send(nix::unistd::gettid()).unwrap();
        cable.recv().unwrap();
        shell("ip link set lo up && ip addr add 192.0.2.2/24 dev lan0 && ip link set lan0 up");
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let (node, tasks, wires) = machine(2, &there).await;
            assert!(plugged.send(wires).is_ok());
            ending.await.unwrap();
            close(node, tasks, &there).await;
        });
    });
    let second = thread.recv().unwrap();
    shell(&format!(
        "ip link add lan0 type veth peer name lan0 netns {second} && \
         ip addr add 192.0.2.1/24 dev lan0 && ip link set lan0 up"
    ));
    let at_second = |script: &str| {
        let namespace = format!("/proc/{}/task/{second}/ns/net", std::process::id());
        shell(&format!("nsenter --net={namespace} {script}"))
    };
    cabled.send(()).unwrap();
    let (node, tasks, mine) = machine(1, &here).await;
    let yours = wires.await.unwrap();
    let ([red5, blue5, _], [red6, blue6]) = (&mine[..], &yours[..]) else {
        panic!("guests are missing");
    };
    let (five, six) = (red5.guest.address, red6.guest.address);
    red5.text_arrives((five, 5000), red6, 9, "to red").await;
    blue5.text_arrives((five, 5000), blue6, 9, "to blue").await;
    red6.text_arrives((six, 9), red5, 5000, "red answers").await;
    blue6.text_arrives((six, 9), blue5, 5000, "blue answers").await;
    assert!(!blue6.has_heard(b"to red") && !red6.has_heard(b"to blue"));
    assert!(!blue5.has_heard(b"red answers") && !red5.has_heard(b"blue answers"));

    // A guest that makes a tunnel's packets itself would speak in any network, if it could send them.
    let link = at_second("ip -o link show hx2");
    let mac = link
        .split_whitespace()
        .skip_while(|word| *word != "link/ether")
        .nth(1);
    let inner = udp((five, 6000), (six, 9), "a red one");
    let inner = frame(
        super::guest::parse_mac(mac.unwrap()).unwrap(),
        [2, 0, 0, 0, 9, 9],
        IPV4,
        &inner,
    );
    let forged = [&[8, 0, 0, 0, 0, 0, 2, 0][..], &inner].concat();
    let forged = datagram(
        (five, 6000),
        (Ipv4Addr::new(192, 0, 2, 2), super::layout::TUNNEL_PORT),
        &forged,
    );
    let forged = frame(red5.host_mac, red5.guest.mac, IPV4, &forged);
    node.nft(&format!(
        "flush chain inet TABLE {}_sends",
        tap_name(&red5.guest.id)
    ));
    red5.arrives(&forged, blue6, b"a red one").await;
    node.restore().await;
    node.is_dropped(red5, &forged, (red5, "egress"), blue6, b"a red one")
        .await;

    // Who knew another machine for a guest's address hears that it is here now.
    at_second("ip neigh replace 10.77.0.14 lladdr 02:00:00:00:00:99 dev lan0 nud stale");
    let own = shell("ip -o link show lan0");
    node.routed.route(&here[2]).await.unwrap();
    let started = Instant::now();
    loop {
        let known = at_second("ip neigh show 10.77.0.14 dev lan0");
        let mac = known
            .split_whitespace()
            .skip_while(|word| *word != "lladdr")
            .nth(1);
        if mac.is_some_and(|mac| own.contains(mac)) {
            break;
        }
        assert!(started.elapsed() < LIMIT, "{known} is still known, not {own}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    end.send(()).unwrap();
    close(node, tasks, &here).await;
    other.join().unwrap();
}
