//! Fixture for the packet-level tests. Each test runs in its own network namespace, holds the guests' side of
//! the taps, and sends arbitrary frames through a real kernel.
//!
//! A scenario consists of two tests. The outer one calls [`Variant::run`], which starts this test binary
//! again in a new namespace to run the inner, ignored one.

mod api_relay;
mod bench;
mod bridged;
mod bridged_options;
mod dual_stack;
mod fail_closed;
mod gateway;
mod overlay;
pub(super) mod packets;
mod trace;
mod uplink;

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use hearth_service::tasks::Tasks;
use plasmavmc_client::agent::{Firewall, FirewallRule, SecurityGroup};
use plasmavmc_core::Subnet6;

use super::guest::Guest;
use super::guest::tests::guest;
use super::port::port_id;
use super::resolvers::tests::loopback;
use super::routed::{Routed, tap_name};
use packets::{Socket, frame, udp};
use test_env::wait;

pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const SHARED6: &str = "fd77::/64";
/// The environment variable that passes the variant to the test inside the namespace.
const VARIANT_ENV: &str = "HEARTH_TEST_VARIANT";

/// The kind of port and traffic that a scenario runs with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Variant {
    /// Whether the test packets are IPv6.
    pub(super) ipv6: bool,
    /// The index of the guests' NICs.
    pub(super) nic: u8,
}

impl Variant {
    /// Returns the variant of this process. Panics outside [`Self::run`], so that no scenario can touch the
    /// host's own network.
    pub(super) fn current() -> Self {
        let text =
            std::env::var(VARIANT_ENV).expect("this test is started by another, in a network namespace");
        let (ipv6, nic) = text.split_once(' ').unwrap();
        Self {
            ipv6: ipv6.parse().unwrap(),
            nic: nic.parse().unwrap(),
        }
    }

    /// Runs the ignored test `net::INNER` in a network namespace of its own.
    pub(super) fn run(self, inner: &str) {
        let probe = Command::new("unshare")
            .args(["--net", "nft", "list", "tables"])
            .output();
        if !probe.is_ok_and(|o| o.status.success()) || !Path::new("/dev/net/tun").exists() {
            return test_env::unsupported("no privilege for network namespaces, no nft, or no /dev/net/tun");
        }
        if self.is_dual_stack() && !super::ipv6::is_available() {
            return test_env::unsupported("the kernel has no IPv6");
        }
        // `$0` is this test binary, and `$1` the name of the inner test.
        let script = "ip link set lo up && exec \"$0\" --exact \"$1\" --ignored --nocapture";
        let output = Command::new("unshare")
            .args(["--net", "--mount", "sh", "-c", script])
            .arg(std::env::current_exe().unwrap())
            .arg(format!("net::{inner}"))
            .env(VARIANT_ENV, format!("{} {}", self.ipv6, self.nic))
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

    /// Whether the guests have IPv6 addresses besides their IPv4 ones. They do in every variant but the
    /// default, even if the test packets are IPv4.
    pub(super) fn is_dual_stack(self) -> bool {
        self != Self::default()
    }

    /// Gives a guest the variant's NIC index and, if the variant is dual-stack, an address in `subnet6`.
    fn adapt(self, mut guest: Guest, subnet6: &str) -> Guest {
        let subnet6: Subnet6 = subnet6.parse().unwrap();
        guest.ipv6 = self.is_dual_stack().then(|| subnet6.address_for(guest.address));
        guest.id = port_id(&guest.vm_id, self.nic);
        guest.options.index = self.nic;
        guest
    }

    /// Returns a guest in the shared network.
    pub(super) fn shared_guest(self, id: &str, last_octet: u8) -> Guest {
        let guest = Guest {
            mac: [2, 0, 0, 0, 0, last_octet],
            address: Ipv4Addr::new(10, 77, 0, last_octet),
            ..guest(id)
        };
        self.adapt(guest, SHARED6)
    }

    /// Returns a guest in a private network. All private networks use the same addresses.
    pub(super) fn private_guest(self, id: &str, network: u16, last_octet: u8) -> Guest {
        let guest = Guest {
            mac: [2, 0, 0, 0, u8::try_from(network).unwrap(), last_octet],
            address: Ipv4Addr::new(10, 0, 0, last_octet),
            prefix: 24,
            gateway: Ipv4Addr::new(10, 0, 0, 1),
            network,
            ..guest(id)
        };
        self.adapt(guest, "fd10::/64")
    }

    /// Returns a guest's address in the variant's family.
    pub(super) fn address(self, guest: &Guest) -> IpAddr {
        match guest.ipv6 {
            Some(address) if self.ipv6 => address.into(),
            _ => guest.address.into(),
        }
    }

    pub(super) fn gateway(self, guest: &Guest) -> IpAddr {
        match guest.ipv6 {
            Some(address) if self.ipv6 => Subnet6::of(address).gateway().into(),
            _ => guest.gateway.into(),
        }
    }
}

pub(super) fn shell(script: &str) -> String {
    let result = Command::new("sh").args(["-ec", script]).output().unwrap();
    let error_text = String::from_utf8_lossy(&result.stderr);
    assert!(result.status.success(), "{script}: {error_text}");
    String::from_utf8(result.stdout).unwrap()
}

/// Returns the word after `key` in the output of `ip`.
pub(super) fn word_after<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.split_whitespace().skip_while(|word| *word != key).nth(1)
}

/// The guest's side of a tap.
pub(super) struct TapEndpoint {
    pub(super) guest: Guest,
    /// The guest's address in the variant's family.
    pub(super) address: IpAddr,
    /// The MAC address of the host's side of the tap.
    pub(super) host_mac: [u8; 6],
    /// Whether the tap is a bridge port, so that frames are addressed to their receiver instead of the host.
    pub(super) bridged: bool,
    /// The frames that arrive at the guest, except for the neighbor requests that it answers.
    pub(super) received: mpsc::Receiver<Vec<u8>>,
    tap: File,
}

impl TapEndpoint {
    /// Opens the guest's tap. From then on, the guest answers ARP and NDP for its addresses and records all
    /// other frames.
    pub(super) fn plug(guest: &Guest) -> Self {
        Self::plug_into(&tap_name(&guest.id), guest)
    }

    /// Creates an external host behind the node's interface `out0`, which has 192.0.2.1 and 2001:db8::1.
    /// Nothing else is reachable through that interface.
    pub(super) fn outside() -> Self {
        let variant = Variant::current();
        shell("ip tuntap add out0 mode tap; ip addr add 192.0.2.1/24 dev out0; ip link set out0 up");
        let mut host = variant.shared_guest("out", 99);
        host.address = Ipv4Addr::new(192, 0, 2, 2);
        if variant.is_dual_stack() {
            shell("ip addr add 2001:db8::1/64 dev out0 nodad");
            host.ipv6 = "2001:db8::2".parse().ok();
        }
        Self::plug_into("out0", &host)
    }

    /// Like [`Self::plug`], for the existing tap called `name`.
    pub(super) fn plug_into(name: &str, guest: &Guest) -> Self {
        let tap = plasmavmc_hypervisor::tap::open(name).unwrap();
        // Reverse-path filtering is up to the host's administrator, so the rules must work without it.
        for device in [name, "all"] {
            std::fs::write(format!("/proc/sys/net/ipv4/conf/{device}/rp_filter"), "0").unwrap();
        }
        let link = shell(&format!("ip -o link show {name}"));
        let host_mac = super::guest::parse_mac(word_after(&link, "link/ether").unwrap()).unwrap();
        let (sender, received) = mpsc::channel();
        let mut reader = tap.try_clone().unwrap();
        let guest_copy = guest.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 2048];
            // The loop ends when the device is deleted.
            while let Ok(n) = reader.read(&mut buffer) {
                let frame = &buffer[..n];
                let reply =
                    packets::neighbor_reply(frame, guest_copy.mac, guest_copy.address, guest_copy.ipv6);
                if let Some(reply) = reply {
                    let _ = reader.write_all(&reply);
                } else if sender.send(frame.to_vec()).is_err() {
                    return;
                }
            }
        });
        Self {
            guest: guest.clone(),
            address: Variant::current().address(guest),
            host_mac,
            bridged: false,
            received,
            tap,
        }
    }

    /// Wraps a packet in a frame addressed to the host.
    pub(super) fn frame(&self, packet: &[u8]) -> Vec<u8> {
        frame(self.host_mac, self.guest.mac, packet)
    }

    /// Wraps a packet in a frame addressed to the next hop towards `other`.
    pub(super) fn frame_for(&self, other: &Self, packet: &[u8]) -> Vec<u8> {
        let next_hop = if self.bridged {
            other.guest.mac
        } else {
            self.host_mac
        };
        frame(next_hop, self.guest.mac, packet)
    }

    /// Builds the frame of a UDP datagram to `other`.
    pub(super) fn udp_frame(&self, from: Socket, other: &Self, port: u16, text: &str) -> Vec<u8> {
        self.frame_for(other, &udp(from, (other.address, port), text))
    }

    pub(super) fn send_frame(&self, frame: &[u8]) {
        (&self.tap).write_all(frame).unwrap();
    }

    /// Consumes received frames, and returns whether one of them contains `bytes`.
    pub(super) fn has_received(&self, bytes: &[u8]) -> bool {
        self.received
            .try_iter()
            .any(|frame| frame.windows(bytes.len()).any(|part| part == bytes))
    }

    /// Discards the frames that have arrived so far.
    pub(super) fn discard_received(&self) {
        while self.received.try_recv().is_ok() {}
    }

    /// Waits for a frame that ends with `marker`, and returns the frames that arrived before it.
    pub(super) fn frames_before(&self, marker: &[u8]) -> Vec<Vec<u8>> {
        let mut earlier = Vec::new();
        loop {
            let frame = self.received.recv_timeout(WAIT_TIMEOUT).unwrap();
            if frame.ends_with(marker) {
                return earlier;
            }
            earlier.push(frame);
        }
    }

    /// Sends a frame repeatedly until `receiver` receives a frame that contains `marker`.
    pub(super) async fn assert_arrives(&self, frame: &[u8], receiver: &Self, marker: &[u8]) {
        let started = Instant::now();
        while !receiver.has_received(marker) {
            assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "`{}` did not arrive",
                marker.escape_ascii()
            );
            self.send_frame(frame);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// [`Self::assert_arrives`] for a UDP datagram between the two endpoints' own addresses.
    pub(super) async fn assert_udp_arrives(&self, source_port: u16, receiver: &Self, port: u16, text: &str) {
        let frame = self.udp_frame((self.address, source_port), receiver, port, text);
        self.assert_arrives(&frame, receiver, text.as_bytes()).await;
    }
}

/// The networking part of an agent.
pub(super) struct Node {
    /// The code under test, which manages both routed and bridged ports.
    pub(super) routed: Routed,
    /// The name of the node's nftables tables.
    pub(super) table: String,
    /// A script for [`Self::nft`] that removes a tap's anti-spoofing rules.
    pub(super) flush_anti_spoofing: &'static str,
    tasks: Tasks,
}

impl Node {
    /// Starts the agent's networking, with port 9 of the namespace's loopback as its resolver.
    pub(super) async fn start(name: &str, dir: &Path) -> Self {
        let tasks = Tasks::new();
        let resolver = loopback("127.0.0.1:9".parse().unwrap());
        Self {
            routed: Routed::open(name, dir, resolver, &tasks).await.unwrap(),
            table: format!("hearth_{name}"),
            flush_anti_spoofing: "flush chain inet TABLE TAP_speaks; flush chain arp TABLE TAP_speaks",
            tasks,
        }
    }

    pub(super) async fn stop(self) {
        self.tasks.stop("test");
        assert!(self.tasks.finished(Duration::from_secs(20)).await);
    }

    /// Attaches a guest as a member of one security group, and opens its tap.
    pub(super) async fn plug(&self, guest: &Guest, group: &str) -> TapEndpoint {
        self.routed.attach(guest, &[group.to_owned()]).await.unwrap();
        TapEndpoint::plug(guest)
    }

    pub(super) async fn set_groups(&self, groups: Vec<SecurityGroup>) {
        let update = Firewall {
            groups,
            shared_ranges: vec!["10.77.0.0/16".to_owned(), SHARED6.to_owned()],
            ..Default::default()
        };
        self.routed.update_firewall(update).await.unwrap();
    }

    /// Runs a repair pass, and returns how many packets the endpoint's port has dropped for `reason`.
    pub(super) async fn drop_count(&self, endpoint: &TapEndpoint, reason: &str) -> u64 {
        let drops = self.routed.count_now().await;
        drops[&tap_name(&endpoint.guest.id)][reason]
    }

    /// Sends a frame once, and asserts that it is counted as dropped for `reason` on the port `counted_on`
    /// and that `victim` does not receive `marker`.
    pub(super) async fn assert_dropped(
        &self,
        from: &TapEndpoint,
        test_frame: &[u8],
        counted_on: &TapEndpoint,
        reason: &str,
        victim: &TapEndpoint,
        marker: &[u8],
    ) {
        let before = self.drop_count(counted_on, reason).await;
        victim.discard_received();
        from.send_frame(test_frame);
        let escaped = marker.escape_ascii();
        wait::until_async(
            &format!("`{escaped}` is counted as `{reason}`"),
            WAIT_TIMEOUT,
            async || self.drop_count(counted_on, reason).await != before,
        )
        .await;
        assert!(
            !victim.has_received(marker),
            "`{escaped}` was counted as `{reason}`, and still arrived"
        );
    }

    /// Runs nft commands in which `TABLE` stands for the node's table and `TAP` for the endpoint's tap. They
    /// are marked as the agent's own, so that it does not repair them.
    pub(super) fn nft(&self, script: &str, endpoint: &TapEndpoint) {
        let script = script
            .replace("TABLE", &self.table)
            .replace("TAP", &tap_name(&endpoint.guest.id));
        let result = Command::new("nft")
            .arg(super::table::with_marker(&script))
            .output()
            .unwrap();
        assert!(
            result.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&result.stderr)
        );
    }
}

/// Returns a rule that allows traffic with the members of `group`. An empty text, or port 0, means "any".
pub(super) fn allow(protocol: &str, port: u32, group: &str) -> FirewallRule {
    FirewallRule {
        protocol: protocol.to_owned(),
        first_port: port,
        last_port: port,
        group: group.to_owned(),
        ..Default::default()
    }
}

/// Returns a security group that allows all egress.
pub(super) fn group(id: &str, ingress: Vec<FirewallRule>, members: &[&Guest]) -> SecurityGroup {
    let mut addresses = Vec::new();
    for guest in members {
        addresses.push(guest.address.to_string());
        if let Some(ipv6_address) = guest.ipv6 {
            addresses.push(ipv6_address.to_string());
        }
    }
    SecurityGroup {
        id: id.to_owned(),
        ingress,
        egress: vec![allow("", 0, "")],
        members: addresses,
    }
}

/// Returns a security group that allows all traffic.
pub(super) fn open_group() -> SecurityGroup {
    group("open", vec![allow("", 0, "")], &[])
}
