//! Test fixture with two nodes, their guests and a LAN client. Each is a network namespace with real sockets.
//!
//! The nodes share two links: the LAN (192.0.2.0/24), on which the client is also their router, and the
//! cluster link (198.51.100.0/24). Each link is a bridge in the client's namespace.
//!
//! Of a node's agent, only the network runs (`Routed`). The tests cover its edge, which serves the node's
//! external addresses: floating IPs, port forwards and load balancers.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use hearth_service::tasks::Tasks;
use nix::sched::{CloneFlags, setns, unshare};
use plasmavmc_client::agent::{EdgeAddress, EdgePlan, EdgeRelay, Firewall, FirewallRule, SecurityGroup};
use plasmavmc_hypervisor::tap;
use tempfile::TempDir;
use test_env::wait;
use tokio::runtime::Runtime;

use crate::config::LanConfig;
use crate::net::guest::Guest;
use crate::net::guest::tests::guest as default_guest;
use crate::net::resolvers::tests::loopback;
use crate::net::routed::{Routed, tap_name};

pub(super) const CLIENT: &str = "192.0.2.254";
pub(super) const SHARED_NETWORK: u16 = 0;
pub(super) const PRIVATE_NETWORK: u16 = 1;
const GATEWAY_MAC: [u8; 6] = [2, 0, 0, 1, 0, 1];
const SOCKET_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn eventually(description: &str, check: impl FnMut() -> bool) {
    wait::until(description, WAIT_TIMEOUT, check);
}

pub(super) struct Namespace {
    file: File,
    runtime: Runtime,
}

impl Namespace {
    /// Creates the namespace on a thread of its own. The runtime's worker starts from that thread, and so
    /// runs inside the namespace.
    fn new() -> nix::Result<Self> {
        let create = || -> nix::Result<Self> {
            unshare(CloneFlags::CLONE_NEWNET)?;
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            Ok(Self {
                file: File::open("/proc/thread-self/ns/net").unwrap(),
                runtime: builder.worker_threads(1).enable_all().build().unwrap(),
            })
        };
        thread::spawn(create).join().unwrap()
    }

    pub(super) fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            setns(&self.file, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        thread::scope(|scope| scope.spawn(inside).join().unwrap())
    }

    pub(super) fn block_on<T: Send>(&self, work: impl Future<Output = T> + Send) -> T {
        let work = Box::pin(work);
        self.enter(|| self.runtime.block_on(work))
    }

    pub(super) fn sh(&self, script: &str) -> String {
        let output = self.enter(|| Command::new("sh").args(["-ec", script]).output().unwrap());
        assert!(
            output.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Connects to a guest's service, and returns the stream and the greeting: the guest's name and the
    /// client address that it sees.
    pub(super) fn connect(&self, address: &str) -> Option<(TcpStream, String)> {
        let stream = self
            .enter(|| TcpStream::connect_timeout(&address.parse().unwrap(), SOCKET_TIMEOUT))
            .ok()?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let greeting = read_line(&stream)?;
        Some((stream, greeting))
    }

    pub(super) fn greeting(&self, address: &str) -> Option<String> {
        self.connect(address).map(|(_, greeting)| greeting)
    }

    /// Connects repeatedly until the greeting is `expected`, and returns that connection.
    pub(super) fn wait_for_greeting(&self, address: &str, expected: &str) -> TcpStream {
        let mut connected = None;
        eventually(&format!("{address} greets with `{expected}`"), || {
            connected = self.connect(address).filter(|(_, greeting)| greeting == expected);
            connected.is_some()
        });
        connected.unwrap().0
    }

    pub(super) fn udp(&self, address: &str) -> UdpSocket {
        let socket = self.enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        socket.connect(address).unwrap();
        socket.set_read_timeout(Some(SOCKET_TIMEOUT)).unwrap();
        socket
    }
}

pub(super) fn read_line(stream: &TcpStream) -> Option<String> {
    let mut line = String::new();
    // Buffer only one byte, so that nothing after the line is consumed.
    BufReader::with_capacity(1, stream).read_line(&mut line).ok()?;
    Some(line.strip_suffix('\n')?.to_owned())
}

pub(super) fn echoes(mut stream: &TcpStream) -> bool {
    stream.write_all(b"ping\n").is_ok() && read_line(stream).as_deref() == Some("ping")
}

/// Sends a datagram, and returns the name of the guest that responds.
pub(super) fn query_guest_name(socket: &UdpSocket) -> Option<String> {
    let mut buffer = [0; 64];
    socket.send(b"who").ok()?;
    let length = socket.recv(&mut buffer).ok()?;
    String::from_utf8(buffer[..length].to_vec()).ok()
}

/// A simulated guest. It sends a greeting and then echoes on TCP port 80, replies with its name on UDP port
/// 53, and serves HTTP on port 8080.
pub(super) struct Vm {
    pub(super) namespace: Namespace,
    pub(super) guest: Guest,
    pub(super) http_status: Arc<AtomicU16>,
    /// The guest's end of the last connection to port 80.
    pub(super) accepted: Arc<Mutex<Option<TcpStream>>>,
    /// The tap behind the guest's `eth0`.
    nic: File,
    /// The node's tap to which the guest's frames are copied.
    host_tap: Arc<Mutex<Option<File>>>,
}

fn copy_frames(mut from: File, mut deliver: impl FnMut(&[u8]) + Send + 'static) {
    thread::spawn(move || {
        let mut buffer = [0; 2048];
        while let Ok(length) = from.read(&mut buffer) {
            deliver(&buffer[..length]);
        }
    });
}

/// Serves TCP on `address` in the current namespace.
fn serve(address: &str, handler: impl Fn(TcpStream, SocketAddr) + Clone + Send + 'static) {
    let listener = TcpListener::bind(address).unwrap();
    thread::spawn(move || {
        while let Ok((stream, peer)) = listener.accept() {
            let handler = handler.clone();
            thread::spawn(move || handler(stream, peer));
        }
    });
}

fn greet(name: &str, mut stream: &TcpStream, peer: SocketAddr) {
    let _ = stream.write_all(format!("{name} {}\n", peer.ip().to_canonical()).as_bytes());
    while let Some(line) = read_line(stream) {
        let _ = stream.write_all(format!("{line}\n").as_bytes());
    }
}

impl Vm {
    /// Starts a guest whose address is 10.77.0.`number` in the shared network, and 10.0.0.`number` in every
    /// private network.
    pub(super) fn new(name: &'static str, network: u16, number: u8) -> Self {
        Self::start(name, network, number, None)
    }

    pub(super) fn dual_stack(name: &'static str, network: u16, number: u8, ipv6: &str) -> Self {
        Self::start(name, network, number, Some(ipv6))
    }

    fn start(name: &'static str, network: u16, number: u8, ipv6: Option<&str>) -> Self {
        let is_shared = network == SHARED_NETWORK;
        let second_octet = if is_shared { 77 } else { 0 };
        let prefix = if is_shared { 16 } else { 24 };
        let guest = Guest {
            // A locally administered MAC address that ends in the network and the number.
            mac: [2, 0, 0, 0, u8::try_from(network).unwrap(), number],
            gateway_mac: Some(GATEWAY_MAC),
            address: Ipv4Addr::new(10, second_octet, 0, number),
            gateway: Ipv4Addr::new(10, second_octet, 0, 1),
            ipv6: ipv6.map(|address| address.parse().unwrap()),
            prefix,
            network,
            // The VM's id is a UUID that ends in the network and the number.
            ..default_guest(&format!("00000000-0000-7000-8000-{network:06}{number:06}"))
        };
        let namespace = Namespace::new().unwrap();
        let vm = Self {
            nic: namespace.enter(|| tap::open("eth0")).unwrap(),
            namespace,
            guest,
            http_status: Arc::new(AtomicU16::new(200)),
            accepted: Arc::default(),
            host_tap: Arc::default(),
        };

        let mac = vm.guest.mac_text();
        let address = vm.guest.address;
        let gateway = vm.guest.gateway;
        let add_ipv6_address = match ipv6 {
            Some(address) => format!("ip address add {address}/64 dev eth0 nodad"),
            None => String::new(),
        };
        vm.namespace.sh(&format!(
            "ip link set lo up
             ip link set eth0 address {mac} up
             ip address add {address}/{prefix} dev eth0
             ip route add default via {gateway}
             {add_ipv6_address}"
        ));

        let host_tap = vm.host_tap.clone();
        copy_frames(vm.nic.try_clone().unwrap(), move |frame| {
            if let Some(tap) = host_tap.lock().unwrap().as_mut() {
                let _ = tap.write(frame);
            }
        });
        let accepted = vm.accepted.clone();
        let status = vm.http_status.clone();
        vm.namespace.enter(move || start_services(name, accepted, status));
        vm
    }

    pub(super) fn id(&self) -> String {
        self.guest.vm_id.to_string()
    }

    /// Drops all frames that the guest sends from now on.
    pub(super) fn freeze(&self) {
        *self.host_tap.lock().unwrap() = None;
    }

    /// Copies frames between the guest's NIC and its tap on `node`, as a hypervisor would.
    fn plug(&self, node: &Node) {
        let tap = node
            .namespace
            .enter(|| tap::open(&tap_name(&self.guest.id)))
            .unwrap();
        let mut nic = self.nic.try_clone().unwrap();
        copy_frames(tap.try_clone().unwrap(), move |frame| drop(nic.write(frame)));
        *self.host_tap.lock().unwrap() = Some(tap);
    }

    /// Performs the network steps of a live migration, in the same order as the agents. On `to`, the VM
    /// joins the security group `outside` (see `groups`), in which the tests run every VM that they migrate.
    pub(super) fn migrate(&self, from: &Node, to: &Node) {
        let standby = Guest {
            standby: true,
            ..self.guest.clone()
        };
        to.attach(&standby, "outside");
        self.freeze();
        to.namespace.block_on(to.routed.route(&self.guest)).unwrap();
        self.plug(to);
        from.namespace
            .block_on(from.routed.detach(&self.guest.id))
            .unwrap();
    }
}

fn start_services(name: &'static str, accepted: Arc<Mutex<Option<TcpStream>>>, status: Arc<AtomicU16>) {
    serve("[::]:80", move |stream, peer| {
        *accepted.lock().unwrap() = stream.try_clone().ok();
        greet(name, &stream, peer);
    });
    serve("0.0.0.0:8080", move |mut stream, _| {
        // Skip the request, up to its empty line.
        while read_line(&stream).is_some_and(|line| line != "\r") {}
        let _ = stream
            .write_all(format!("HTTP/1.1 {} Status\r\n\r\n", status.load(Ordering::Relaxed)).as_bytes());
    });
    let socket = UdpSocket::bind("0.0.0.0:53").unwrap();
    thread::spawn(move || {
        while let Ok((_, peer)) = socket.recv_from(&mut [0; 64]) {
            let _ = socket.send_to(name.as_bytes(), peer);
        }
    });
}

/// A node with its agent. Node `N` is `192.0.2.N` on the LAN and `198.51.100.N` on the cluster link.
pub(super) struct Node {
    /// The agent's routed-mode network, which includes the edge.
    pub(super) routed: Routed,
    pub(super) namespace: Namespace,
    number: u8,
    tasks: Tasks,
    directory: TempDir,
}

/// Returns the security groups of the tests. All of them allow any egress.
fn groups() -> Firewall {
    let group = |id: &str, ingress| SecurityGroup {
        id: id.to_owned(),
        ingress: vec![ingress],
        egress: vec![FirewallRule::default()],
        ..SecurityGroup::default()
    };
    // `outside` inverts the match: the rule admits peers that are not in `network`, the guests' network.
    let from_outside = FirewallRule {
        network: "10.77.0.0/16".to_owned(),
        outside: true,
        ..FirewallRule::default()
    };
    let from_client = FirewallRule {
        network: format!("{CLIENT}/32"),
        ..FirewallRule::default()
    };
    Firewall {
        groups: vec![
            group("outside", from_outside),
            group("all", FirewallRule::default()),
            group("client", from_client),
        ],
        // This is the complete list of groups, so the agent drops any others.
        full: true,
        ..Firewall::default()
    }
}

fn start_agent(namespace: &Namespace, number: u8, directory: &TempDir) -> (Routed, Tasks) {
    namespace.block_on(async {
        let tasks = Tasks::new();
        // The tests make no DNS queries, so no resolver listens on this port.
        let resolver = loopback("127.0.0.1:9".parse().unwrap());
        let routed = Routed::open(&format!("node{number}"), directory.path(), resolver, &tasks)
            .await
            .unwrap();
        // Despite its name, `LanConfig` describes the cluster link.
        let cluster_link = LanConfig {
            address: IpAddr::from([198, 51, 100, number]),
            guests: Ipv4Addr::new(10, 77, 0, 0),
            guests_prefix: 16,
        };
        routed.join(&cluster_link).await.unwrap();
        let no_hubs: &[String] = &[];
        routed.edge.start(Some(cluster_link.address), no_hubs).await;
        // The edge announces addresses only while the node holds its liveness lease.
        routed.edge.set_lease(true);
        routed.update_firewall(groups()).await.unwrap();
        (routed, tasks)
    })
}

impl Node {
    fn new(client: &Namespace, number: u8) -> Self {
        let namespace = Namespace::new().unwrap();
        // Connect the node to both bridges. `ip` refers to the node's namespace by this process's descriptor.
        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.file.as_raw_fd());
        for (bridge, device) in [("lan", "eth0"), ("cluster", "eth1")] {
            client.sh(&format!(
                "ip link add {bridge}{number} type veth peer name {device} netns {path}
                 ip link set {bridge}{number} master {bridge} up"
            ));
        }
        namespace.sh(&format!(
            "for device in lo eth0 eth1; do ip link set $device up; done
             ip address add 192.0.2.{number}/24 dev eth0; ip address add 198.51.100.{number}/24 dev eth1
             ip address add 2001:db8::{number}/64 dev eth0 nodad; ip route add default via {CLIENT}"
        ));
        let directory = tempfile::tempdir().unwrap();
        let (routed, tasks) = start_agent(&namespace, number, &directory);
        Self {
            routed,
            namespace,
            number,
            tasks,
            directory,
        }
    }

    fn attach(&self, guest: &Guest, group: &str) {
        self.namespace
            .block_on(self.routed.attach_port(guest, &[group.to_owned()]))
            .unwrap();
    }

    /// Runs a VM in the security group `all`, `outside` or `client`.
    pub(super) fn run_in_group(&self, vm: &Vm, group: &str) {
        self.attach(&vm.guest, group);
        vm.plug(self);
    }

    /// Gives the edge its plan, as the control plane would: the external addresses to serve, and the relays.
    /// A relay is a port of this node through which a load balancer's node reaches a backend here.
    pub(super) fn set_plan(&self, addresses: &[EdgeAddress], relays: &[EdgeRelay]) {
        let plan = EdgePlan {
            addresses: addresses.to_vec(),
            relays: relays.to_vec(),
            ..EdgePlan::default()
        };
        self.namespace.block_on(self.routed.edge.set_plan(plan));
    }

    pub(super) fn findings(&self) -> Vec<crate::net::HostFinding> {
        self.namespace.block_on(self.routed.findings())
    }

    pub(super) fn wait_for_findings(&self, checks: &[&str]) {
        wait::until(&format!("the findings are {checks:?}"), WAIT_TIMEOUT, || {
            let findings = self.findings();
            let are_expected = findings.iter().map(|finding| &finding.check).eq(checks);
            wait::require(are_expected, || format!("{findings:#?}"))
        });
    }

    pub(super) fn restart_agent(&mut self) {
        self.tasks.stop("test");
        assert!(self.namespace.block_on(self.tasks.finished(WAIT_TIMEOUT)));
        (self.routed, self.tasks) = start_agent(&self.namespace, self.number, &self.directory);
    }

    /// Lists the node's devices, routes, nftables tables and files.
    pub(super) fn host_state(&self) -> String {
        let files = self.directory.path().display();
        self.namespace.sh(&format!(
            "ip -br link | cut -d' ' -f1; ip route; nft list tables | sort; ls {files}"
        ))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if thread::panicking() {
            let script = "nft list ruleset; ip route; ip -6 route; ip neighbor; cat /proc/thread-self/net/nf_conntrack || true";
            println!(
                "node {}: {:?}\n{}",
                self.number,
                *self.routed.edge.status().borrow(),
                self.namespace.sh(script)
            );
        }
    }
}

/// Creates the LAN client, which also sends a greeting on port 80, and two nodes. Returns the client's
/// namespace and the nodes, or `None` without root privileges.
pub(super) fn cluster() -> Option<(Namespace, Node, Node)> {
    let Ok(client) = Namespace::new() else {
        test_env::unsupported("network namespaces need root");
        return None;
    };
    // The LAN bridge has a fixed MAC address, because a bridge would otherwise change it with its ports.
    client.sh(&format!(
        "ip link add lan address 02:00:00:00:00:fe up type bridge
         ip link add cluster up type bridge
         ip link set lo up
         ip address add {CLIENT}/24 dev lan
         ip address add 2001:db8::254/64 dev lan nodad"
    ));
    client.enter(|| serve("[::]:80", |stream, peer| greet("client", &stream, peer)));
    let node1 = Node::new(&client, 1);
    let node2 = Node::new(&client, 2);
    Some((client, node1, node2))
}
