//! Tests of the host's forwarding rules and of firewall detection, with real packets between network
//! namespaces.

use std::path::Path;
use std::process::{Child, Command};

use super::host::Host;
use super::isolation_tests::in_namespace;
use super::{host_firewall, restore_host};

const LAN_ADDRESS: &str = "192.0.2.2";
const SECOND_LAN_ADDRESS: &str = "198.51.100.2";
const GUEST_ADDRESS: &str = "10.77.0.2";
/// The host's address on the guest's link.
const GUEST_GATEWAY: &str = "10.77.0.1";

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A network namespace that simulates another host, whose default route goes through this one.
struct Neighbor(Child);

impl Neighbor {
    /// Connects a new neighbour to this host's `interface`. `address` must end in `.2`; this host gets `.1`.
    fn plug(interface: &str, address: &str) -> Self {
        let child = Command::new("unshare").args(["--net", "sleep", "900"]).spawn();
        let neighbor = Self(child.unwrap());
        let pid = neighbor.0.id();
        let gateway = address.strip_suffix('2').unwrap().to_owned() + "1";
        // The script waits until the child has entered its own namespace, and then links the two with a veth
        // pair.
        sh(&format!(
            "while [ $(readlink /proc/{pid}/ns/net) = $(readlink /proc/$$/ns/net) ]; do sleep 0.05; done
             ip link add {interface} up type veth peer name eth0 netns {pid}
             ip address add {gateway}/24 dev {interface}
             nsenter -t {pid} -n sh -ec 'ip address add {address}/24 dev eth0; ip link set eth0 up
                 ip route add default via {gateway}'"
        ));
        neighbor
    }

    /// Whether `address` answers a ping without loss within `seconds`. After any loss, tries again with half
    /// the time, down to one second.
    fn pings(&self, address: &str, seconds: u32) -> bool {
        let pid = self.0.id();
        let output = sh(&format!(
            "nsenter -t {pid} -n ping -q -c 1 -i 0.2 -w {seconds} {address} || true"
        ));
        if output.contains(", 0% packet loss") {
            return true;
        }
        seconds > 1 && self.pings(address, seconds / 2)
    }

    fn reaches(&self, address: &str) -> bool {
        self.pings(address, 16)
    }

    fn is_cut_off_from(&self, address: &str) -> bool {
        !self.pings(address, 1)
    }
}

impl Drop for Neighbor {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn only_guest_traffic_is_forwarded_and_blocking_firewalls_are_reported() {
    if Command::new("iptables").arg("--version").output().is_err() {
        return test_env::skip("needs `iptables` (apt-get install iptables)");
    }
    in_namespace("host_tests::forwarding_and_firewalls_inside");
}

#[tokio::test]
#[ignore = "run by the test above in a network namespace of its own"]
async fn forwarding_and_firewalls_inside() {
    let dir = tempfile::tempdir().unwrap();
    let set_ip_forward = |value| sh(&format!("echo {value} >/proc/sys/net/ipv4/ip_forward"));

    // The host is not a router. The guest reaches both LANs, including the one that is plugged in later, but
    // the LANs do not reach each other. The name `hv0` makes an interface count as a guest's tap.
    set_ip_forward(0);
    let _lan = Neighbor::plug("eth0", LAN_ADDRESS);
    let guest = Neighbor::plug("hv0", GUEST_ADDRESS);
    let mut host = Host::open("node01", dir.path()).unwrap();
    host.forward_for_guests().await.unwrap();
    let second_lan = Neighbor::plug("eth1", SECOND_LAN_ADDRESS);
    host.forward_for_guests().await.unwrap();
    assert!(guest.reaches(LAN_ADDRESS));
    assert!(guest.reaches(SECOND_LAN_ADDRESS));
    assert!(second_lan.is_cut_off_from(LAN_ADDRESS));

    // Something flushes the agent's rules, and a restarted agent puts them back.
    sh("nft flush ruleset");
    assert!(
        second_lan.reaches(LAN_ADDRESS),
        "the packet must pass once the agent's rule is gone"
    );
    host = Host::open("node01", dir.path()).unwrap();
    host.forward_for_guests().await.unwrap();
    assert!(second_lan.is_cut_off_from(LAN_ADDRESS));

    // Docker or the administrator enables `ip_forward`, and later disables it again.
    set_ip_forward(1);
    host.forward_for_guests().await.unwrap();
    assert!(second_lan.reaches(LAN_ADDRESS));
    set_ip_forward(0);
    host.forward_for_guests().await.unwrap();
    assert!(guest.reaches(LAN_ADDRESS));
    assert!(second_lan.is_cut_off_from(LAN_ADDRESS));

    check_firewall_detection(&guest, dir.path()).await;
    check_firewalls_that_allow_guests().await;

    // Restoring the host turns forwarding off on both LAN interfaces, and leaves no rules.
    host.forward_for_guests().await.unwrap();
    restore_host(dir.path()).await.unwrap();
    assert_eq!(
        sh("cd /proc/sys/net/ipv4/conf; cat eth0/forwarding eth1/forwarding; nft list ruleset"),
        "0\n0\n"
    );
}

/// Describes the traffic of the guest, and of guests on `bridges`.
fn traffic(bridges: &[&str]) -> host_firewall::Traffic {
    host_firewall::Traffic {
        guest: GUEST_ADDRESS.parse().ok(),
        bridges: bridges.iter().map(ToString::to_string).collect(),
        ..Default::default()
    }
}

async fn findings() -> Vec<super::HostFinding> {
    host_firewall::findings(&traffic(&[])).await.unwrap()
}

/// Checks for each firewall that it blocks the guest, that it is reported, and that the suggested commands
/// unblock the guest.
async fn check_firewall_detection(guest: &Neighbor, dir: &Path) {
    let docker =
        "iptables -N DOCKER-USER; iptables -A DOCKER-USER -j RETURN; iptables -A FORWARD -j DOCKER-USER
                  iptables -A FORWARD -i docker0 -j ACCEPT; iptables -P FORWARD DROP";
    let custom_nft =
        "nft 'add table inet mine; add chain inet mine pass { type filter hook forward priority 10; }
               add rule inet mine pass ct state invalid drop; add rule inet mine pass tcp dport 22 accept
               add rule inet mine pass counter reject'";
    // Each case has the firewall's name in the finding, its setup, and an address that it blocks.
    let mut cases = vec![
        (
            "the FORWARD chain of iptables",
            "iptables -P FORWARD DROP",
            LAN_ADDRESS,
        ),
        (
            "the INPUT chain of iptables",
            "iptables -P INPUT DROP",
            GUEST_GATEWAY,
        ),
        ("Docker's FORWARD chain", docker, LAN_ADDRESS),
        ("the nftables chain `inet mine pass`", custom_nft, LAN_ADDRESS),
        (
            "the FORWARD chain of iptables-legacy",
            "iptables-legacy -P FORWARD DROP",
            LAN_ADDRESS,
        ),
    ];
    let is_ufw_skipped = test_env::requires_full("ufw");
    if !is_ufw_skipped {
        // ufw runs on a copy of its configuration. Without the `IPT_` lines it neither loads modules nor
        // changes kernel settings, and without the ICMP rules it blocks the test's pings.
        let copy = dir.display();
        sh(&format!(
            "cp -a /etc/ufw {copy}/
             grep -v ^IPT_ /etc/default/ufw >{copy}/default
             mount --bind {copy}/ufw /etc/ufw; mount --bind {copy}/default /etc/default/ufw
             sed -i '/icmp/d' /etc/ufw/before.rules"
        ));
        cases.push(("ufw", "ufw --force enable", LAN_ADDRESS));
    }
    assert_eq!(findings().await, []);
    for (firewall, setup, target) in cases {
        sh(setup);
        assert!(guest.is_cut_off_from(target), "{firewall}");
        let reported = findings().await;
        println!("{reported:#?}");
        assert!(!reported.is_empty(), "{firewall}");
        for finding in reported {
            assert!(
                finding.cause.starts_with(&format!("{firewall} drops")),
                "{finding:?}"
            );
            sh(finding.remedy.strip_prefix("run: ").unwrap());
        }
        assert!(guest.reaches(target), "{firewall}");
        assert_eq!(findings().await, [], "{firewall}");
        sh("nft flush ruleset");
    }
}

/// A firewall that lets routed guests through is reported only for bridged ones.
async fn check_firewalls_that_allow_guests() {
    sh(
        "iptables -P FORWARD DROP; iptables -A FORWARD -s 10.77.0.0/16 -j ACCEPT; iptables -A FORWARD -d 10.77.0.0/16 -j ACCEPT",
    );
    assert_eq!(findings().await, [], "the guests are allowed by address");

    // Those rules do not cover bridged guests. With `bridge-nf-call-iptables` off, the firewall sees their
    // frames only on the agent's filter bridges (`hbf*`), and not on `br0`.
    sh("[ ! -d /proc/sys/net/bridge ] || echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables");
    let bridged = host_firewall::findings(&traffic(&["br0"])).await.unwrap();
    let remedies: Vec<&str> = bridged.iter().map(|finding| finding.remedy.as_str()).collect();

    // The legacy table still has its policy from `check_firewall_detection`.
    let expected = ["iptables", "iptables-legacy"];
    let expected = expected.map(|program| format!("run: {program} -I FORWARD -i hbf+ -j ACCEPT"));
    assert_eq!(remedies, expected);

    sh(
        "nft 'add table inet os; add chain inet os allow; add rule inet os allow iifname \"hv*\" accept
        add chain inet os input { type filter hook input priority 0; policy drop; }
        add rule inet os input ct state vmap { invalid : drop, established : accept, new : jump allow }'",
    );
    assert_eq!(
        findings().await,
        [],
        "the guests are allowed behind a verdict map, as on NixOS"
    );
    sh("nft flush ruleset");
}
