//! Tests of rate limits and of allowed addresses, which are the addresses that a guest may use besides its
//! own. Each guest is a network namespace whose real network stack is connected to the guest's tap.

use std::fs::File;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hearth_service::tasks::Tasks;
use plasmavmc_hypervisor::tap;
use test_env::wait;

use super::guest::Guest;
use super::guest::tests::guest;
use super::isolation_tests::in_namespace;
use super::port_id;
use super::resolvers::tests::loopback;
use super::routed::{Routed, tap_name};

/// The MAC address that VRRP derives from the virtual router id 7.
const VIRTUAL_MAC: [u8; 6] = [0, 0, 0x5e, 0, 1, 7];
/// The number of pings in a burst.
const BURST_PINGS: usize = 60;

/// A child process that is killed on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A simulated guest: a network namespace with one interface.
struct NamespaceGuest {
    guest: Guest,
    namespace_process: ChildGuard,
    /// Number of received frames that are larger than 1000 bytes.
    large_frames: Arc<AtomicUsize>,
}

fn run_on_host(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(
        output.status.success(),
        "{script}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

async fn wait_until(what: &str, mut check: impl FnMut() -> bool) {
    wait::until_async(what, Duration::from_secs(60), async || check()).await;
}

/// Copies frames until the device is gone.
fn pump(mut from: File, mut to: File, large_frames: Arc<AtomicUsize>) {
    std::thread::spawn(move || {
        let mut frame = [0; 2048];
        while let Ok(length) = from.read(&mut frame) {
            if length > 1000 {
                large_frames.fetch_add(1, Ordering::Relaxed);
            }
            let _ = to.write_all(&frame[..length]);
        }
    });
}

impl NamespaceGuest {
    /// Creates a guest with the address `10.0.0.{last_octet}`. It is NIC 1 of a VM, in a private network
    /// whose secondary range 10.244.0.0/16 stands for Kubernetes pods.
    async fn start(routed: &Routed, last_octet: u8, allowed: &[&str]) -> Self {
        let mut guest = guest(&format!("vm{last_octet}"));
        guest.id = port_id(&guest.id, 1);
        guest.address = Ipv4Addr::new(10, 0, 0, last_octet);
        guest.gateway = Ipv4Addr::new(10, 0, 0, 1);
        guest.mac = [2, 0, 0, 0, 0, last_octet];
        guest.prefix = 24;
        guest.network = 1;
        guest.options.index = 1;
        guest.options.secondary_ranges = vec!["10.244.0.0/16".parse().unwrap()];
        guest.options.allowed = allowed.iter().map(|range| range.parse().unwrap()).collect();
        guest.options.allowed_macs = vec![VIRTUAL_MAC];
        routed.attach_port(&guest, &[]).await.unwrap();

        let namespace_process = ChildGuard(
            Command::new("unshare")
                .args(["--net", "sleep", "300"])
                .spawn()
                .unwrap(),
        );
        let pid = namespace_process.0.id();
        let device = format!("guest{last_octet}");
        let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/net")).unwrap();
        wait_until("the namespace exists", || {
            namespace(&pid.to_string()) != namespace("self")
        })
        .await;

        // A second tap becomes the namespace's `eth0`, and two threads copy frames between it and the agent's
        // tap.
        let guest_tap = tap::open(&device).unwrap();
        let host_tap = tap::open(&tap_name(&guest.id)).unwrap();
        run_on_host(&format!(
            "ip link set {device} netns {pid} name eth0 address {}",
            guest.mac_text()
        ));
        let large_frames = Arc::new(AtomicUsize::new(0));
        pump(
            host_tap.try_clone().unwrap(),
            guest_tap.try_clone().unwrap(),
            large_frames.clone(),
        );
        pump(guest_tap, host_tap, Arc::default());
        let namespace_guest = Self {
            guest,
            namespace_process,
            large_frames,
        };
        let up = "ip link set lo up; ip link set eth0 up";
        assert!(namespace_guest.run(&format!(
            "{up}; ip addr add 10.0.0.{last_octet}/24 dev eth0; ip route add default via 10.0.0.1"
        )));
        namespace_guest
    }

    fn command(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--target", &self.namespace_process.0.id().to_string()]);
        command
    }

    fn run(&self, script: &str) -> bool {
        let mut command = self.command();
        command.args(["sh", "-ec", script]).stdout(Stdio::null());
        command.status().unwrap().success()
    }

    fn pings(&self, args: &str) -> bool {
        self.run(&format!("ping -nq -c 1 -W 0.3 {args}"))
    }

    /// Sends large pings to `to` for one second or until a full burst is answered, and returns how many
    /// arrived.
    fn burst_to(&self, to: &Self) -> usize {
        let before = to.large_frames.load(Ordering::Relaxed);
        // The exit code only says whether the replies arrived, so it is ignored.
        self.run(&format!(
            "ping -nq -c {BURST_PINGS} -i 0.002 -s 1400 -w 1 {}",
            to.guest.address
        ));
        to.large_frames.load(Ordering::Relaxed) - before
    }

    /// Starts keepalived with unicast VRRP and a virtual MAC address.
    fn keepalived(&self, directory: &Path, peer: &Self, priority: u8) -> ChildGuard {
        let own_address = self.guest.address;
        let peer = peer.guest.address;
        let file = |kind: &str| directory.join(format!("{own_address}.{kind}"));
        let config = format!(
            "global_defs {{\n \
                 vrrp_version 3\n\
             }}\n\
             vrrp_instance web {{\n \
                 interface eth0\n \
                 virtual_router_id 7\n \
                 priority {priority}\n \
                 advert_int 0.2\n \
                 use_vmac\n \
                 vmac_xmit_base\n \
                 unicast_src_ip {own_address}\n \
                 unicast_peer {{\n  {peer}\n }}\n \
                 virtual_ipaddress {{\n  10.0.0.100/32\n }}\n\
             }}\n"
        );
        std::fs::write(file("conf"), config).unwrap();
        let mut command = self.command();
        command.args([
            "keepalived",
            "--dont-fork",
            "--log-console",
            "--no-syslog",
            "--vrrp",
            "--use-file",
        ]);
        command
            .arg(file("conf"))
            .arg("--pid")
            .arg(file("pid"))
            .arg("--vrrp_pid")
            .arg(file("vrrp"));
        ChildGuard(command.spawn().unwrap())
    }

    fn has_virtual_ip(&self) -> bool {
        self.run("ip addr | grep -qF 10.0.0.100/")
    }
}

async fn start_agent(directory: &Path, tasks: &Tasks) -> Routed {
    let resolver = loopback("127.0.0.1:9".parse().unwrap());
    Routed::open("node01", directory, resolver, tasks).await.unwrap()
}

fn routes() -> String {
    run_on_host("ip -4 route show table all")
}

#[test]
fn ranges_and_rate_limits_are_applied_and_removed() {
    in_namespace("port_tests::ranges_and_rate_limits_inside");
}

#[test]
fn keepalived_moves_a_virtual_ip() {
    if Command::new("keepalived").arg("--version").output().is_err() {
        return test_env::unsupported("no `keepalived`");
    }
    in_namespace("port_tests::keepalived_inside");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `ranges_and_rate_limits_are_applied_and_removed` in a network namespace of its own"]
async fn ranges_and_rate_limits_inside() {
    let directory = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let routed = start_agent(directory.path(), &tasks).await;
    let mut pod_host = NamespaceGuest::start(&routed, 5, &["10.244.1.0/24"]).await;
    let peer = NamespaceGuest::start(&routed, 6, &[]).await;

    // The pod host has two pod addresses, but only the one in its allowed range works. The other one is not
    // routed to it, and the single ping from that address is dropped for its source.
    assert!(pod_host.run("ip addr add 10.244.1.7/32 dev lo; ip addr add 10.244.2.7/32 dev lo"));
    wait_until("the pod is reached", || peer.pings("10.244.1.7")).await;
    assert!(!peer.pings("10.244.2.7"));
    assert!(!pod_host.pings("-I 10.244.2.7 10.0.0.6"));
    let drops = routed.count_now().await;
    assert_eq!(drops[&tap_name(&pod_host.guest.id)]["source"], 1);

    check_rate_limits(&routed, &mut pod_host, &peer).await;

    // A restarted agent removes the routes and limits (`tbf` qdiscs) that its predecessor set up.
    pod_host.guest.options.egress_bits_per_second = 1_000_000;
    routed.attach_port(&pod_host.guest, &[]).await.unwrap();
    wait_until("the range is routed", || routes().contains("10.244.1.0/24")).await;
    assert!(run_on_host("tc qdisc").contains("tbf"));
    tasks.stop("test");
    assert!(tasks.finished(Duration::from_secs(20)).await);
    drop(routed);
    let tasks = Tasks::new();
    let routed = start_agent(directory.path(), &tasks).await;
    pod_host.guest.options.allowed.clear();
    pod_host.guest.options.egress_bits_per_second = 0;
    routed.attach_port(&pod_host.guest, &[]).await.unwrap();
    assert!(!routes().contains("10.244.1.0/24"));
    assert!(!run_on_host("tc qdisc").contains("tbf"));

    // Detaching the guests, one of them with a limit, leaves no taps (`hv*`), routing rules or firewall
    // table.
    pod_host.guest.options.egress_bits_per_second = 1_000_000;
    for namespace_guest in [&pod_host, &peer] {
        routed.attach_port(&namespace_guest.guest, &[]).await.unwrap();
    }
    for namespace_guest in [&pod_host, &peer] {
        routed.detach_all(&namespace_guest.guest.vm_id).await.unwrap();
    }
    let leftovers = run_on_host("ip -o link; ip rule; nft list tables");
    assert!(!leftovers.contains(": hv"), "{leftovers}");
    assert!(!leftovers.contains("fwmark"), "{leftovers}");
    assert!(!leftovers.contains("inet hearth"), "{leftovers}");
}

/// A limit applies to its own direction only, and can be lifted. At the lowest rate, the token bucket passes
/// 13 large pings at once and 6 more per second, which is well below a full burst.
async fn check_rate_limits(routed: &Routed, pod_host: &mut NamespaceGuest, peer: &NamespaceGuest) {
    let lowest_rate = 64_000;
    let unlimited = 0;
    for (to_guest, from_guest) in [
        (lowest_rate, unlimited),
        (unlimited, lowest_rate),
        (unlimited, unlimited),
    ] {
        pod_host.guest.options.ingress_bits_per_second = to_guest;
        pod_host.guest.options.egress_bits_per_second = from_guest;
        routed.attach_port(&pod_host.guest, &[]).await.unwrap();
        // The limit, if any, applies from `sender` to `receiver`.
        let (sender, receiver) = if from_guest == lowest_rate {
            (&*pod_host, peer)
        } else {
            (peer, &*pod_host)
        };
        if to_guest == lowest_rate || from_guest == lowest_rate {
            let passed = sender.burst_to(receiver);
            assert!((1..40).contains(&passed), "{passed}");
        } else {
            wait_until("the limit is gone", || sender.burst_to(receiver) >= BURST_PINGS).await;
        }
        wait_until("the other direction is not limited", || {
            receiver.burst_to(sender) >= BURST_PINGS
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `keepalived_moves_a_virtual_ip` in a network namespace of its own"]
async fn keepalived_inside() {
    let directory = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let routed = start_agent(directory.path(), &tasks).await;
    // Two guests are allowed the virtual IP 10.0.0.100, and elect a master. The client is not allowed it.
    let first = NamespaceGuest::start(&routed, 5, &["10.0.0.100/32"]).await;
    let second = NamespaceGuest::start(&routed, 6, &["10.0.0.100/32"]).await;
    let client = NamespaceGuest::start(&routed, 7, &[]).await;
    let master_priority = 200;
    let backup_priority = 100;
    let _daemons = [
        first.keepalived(directory.path(), &second, master_priority),
        second.keepalived(directory.path(), &first, backup_priority),
    ];
    let is_master = |master: &NamespaceGuest, backup: &NamespaceGuest| {
        let route = format!("10.0.0.100 dev {}", tap_name(&master.guest.id));
        !backup.has_virtual_ip() && routes().contains(&route) && client.pings("10.0.0.100")
    };
    wait_until("the first is the master", || is_master(&first, &second)).await;

    // The master has announced the address from the virtual MAC address, and the firewall has let that pass.
    let drops = routed
        .count_now()
        .await
        .remove(&tap_name(&first.guest.id))
        .unwrap();
    assert_eq!(drops["mac"], 0);
    assert_eq!(drops["arp"], 0);

    assert!(first.run("ip link set eth0 down"));
    wait_until("the second takes over", || is_master(&second, &first)).await;

    // A guest that is not allowed the address cannot attract it.
    assert!(client.run("ip addr add 10.0.0.100/32 dev eth0"));
    assert!(second.run("ip link set eth0 down"));
    wait_until("the route is removed", || !routes().contains("10.0.0.100")).await;
}
