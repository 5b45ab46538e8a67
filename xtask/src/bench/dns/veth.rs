//! A veth pair between a name server and a load generator that uses AF_XDP.
//!
//! `dnsperf` is slower than the servers, so they wake for every few queries. This generator keeps their batches full,
//! as many clients would. Each end receives in a kernel thread of its own. The server's thread runs on the server's
//! core and counts as its CPU time, which would otherwise be charged to the sender.

use std::{
    collections::BTreeSet,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use flashdns_xdp::{
    Filter, Queue,
    frame::{self, Datagram, Endpoint},
};
use hearth_tests::Cmd;
use nix::net::if_::if_nametoindex;

use crate::bench::procfs::precise_cpu_time;

const SERVER_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const GENERATOR_MAC: [u8; 6] = [2, 0, 0, 0, 0, 2];
const CLIENT_PORT: u16 = 40_000;
/// The most queries without a response. The ring of a veth holds 256 frames.
const WINDOW: usize = 224;
/// After this long without a response, the outstanding queries count as lost.
const LOSS_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct VethPair {
    number: u8,
    _filter: Filter,
    queue: Queue,
    /// Where the next measurement continues in the list of queries.
    sent: usize,
}

/// Returns the name of the server's end of a pair.
pub(super) fn server_interface(number: u8) -> String {
    format!("srv{number}")
}

pub(super) fn server_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, number, 0, 53)
}

/// Each pair has 256 clients, each in a network of its own.
fn client_address(number: u8, client: u8) -> SocketAddr {
    (Ipv4Addr::new(172, 16 + number, client, 1), CLIENT_PORT).into()
}

fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Moves an interface's receive path to a kernel thread on `core`, and returns the thread's ID.
fn pin_receive_thread(sysfs: &Path, interface: &str, core: usize) -> Result<u32> {
    fs::write(sysfs.join(format!("class/net/{interface}/threaded")), "1")?;
    let found = Cmd::new("pgrep").arg(format!("^napi/{interface}-")).ok()?;
    let thread: u32 = found.stdout.trim().parse().context("no receive thread")?;
    Cmd::new("taskset")
        .words(&format!("-c -p {core} {thread}"))
        .ok()?;
    Ok(thread)
}

impl VethPair {
    pub(super) fn create(number: u8) -> Result<Self> {
        let server = server_interface(number);
        let generator = format!("gen{number}");
        let one_queue = "numrxqueues 1 numtxqueues 1";
        let server_mac = format_mac(SERVER_MAC);
        let generator_mac = format_mac(GENERATOR_MAC);
        let gateway = Ipv4Addr::new(10, number, 0, 1);
        for command in [
            format!(
                "link add {server} address {server_mac} {one_queue} up \
                 type veth peer name {generator} address {generator_mac} {one_queue}"
            ),
            format!("link set {generator} up"),
            format!("address add {}/24 dev {server}", server_address(number)),
            format!("neighbour add {gateway} lladdr {generator_mac} dev {server}"),
            format!("route add 172.{}.0.0/16 via {gateway}", 16 + number),
        ] {
            Cmd::new("ip").words(&command).ok()?;
        }
        // Only with these settings does a veth without an XDP program have a receive path that can be moved.
        for interface in [&server, &generator] {
            Cmd::new("ethtool")
                .words(&format!("-K {interface} tso off gro on"))
                .ok()?;
        }

        let mut filter = Filter::attach(if_nametoindex(generator.as_str())?)?;
        let queue = filter.open_queues()?.pop().context("no queue")?;
        let clients: BTreeSet<_> = (0..=u8::MAX)
            .map(|client| client_address(number, client))
            .collect();
        filter.set_destinations(GENERATOR_MAC, &clients)?;
        Ok(Self {
            number,
            _filter: filter,
            queue,
            sent: 0,
        })
    }

    /// Sends `queries` in a loop, and returns the responses per CPU-second of the server's process and receive
    /// thread. `sysfs` is a mount of this network namespace.
    pub(super) fn measure(&mut self, sysfs: &Path, load: &Load<'_>) -> Result<f64> {
        let receive_thread = pin_receive_thread(sysfs, &server_interface(self.number), 0)?;
        pin_receive_thread(sysfs, &format!("gen{}", self.number), 1)?;
        let cpu_time =
            || Ok::<_, anyhow::Error>(precise_cpu_time(load.pid)? + precise_cpu_time(receive_thread)?);
        let before = cpu_time()?;
        let responses = self.generate(load)?;
        ensure!(responses > 0, "no response");
        Ok(responses as f64 / (cpu_time()? - before).as_secs_f64())
    }

    fn generate(&mut self, load: &Load<'_>) -> Result<usize> {
        let destination = Endpoint {
            mac: SERVER_MAC,
            address: (server_address(self.number), load.port).into(),
        };
        let end = Instant::now() + load.duration;
        let mut last_response = Instant::now();
        let mut sent = self.sent;
        let mut outstanding = 0_usize;
        let mut responses = 0;
        while Instant::now() < end || outstanding > 0 {
            let received = self.queue.receive()?;
            let (frames, mut sender) = self.queue.split();
            for frame in frames {
                let response = frame::parse(frame).context("a damaged response")?.payload;
                ensure!(load.is_expected(response), "unexpected response {response:02x?}");
            }
            responses += received;
            outstanding = outstanding.saturating_sub(received);
            if received > 0 {
                last_response = Instant::now();
            } else if last_response.elapsed() > LOSS_TIMEOUT {
                last_response = Instant::now();
                outstanding = 0;
            }

            let sent_before = sent;
            let is_sending = Instant::now() < end;
            while is_sending && outstanding < WINDOW {
                let source = Endpoint {
                    mac: GENERATOR_MAC,
                    address: client_address(self.number, sent as u8),
                };
                let query = Datagram {
                    source,
                    destination,
                    payload: &load.queries[sent % load.queries.len()],
                };
                if !sender.push(&query) {
                    break;
                }
                sent += 1;
                outstanding += 1;
            }
            self.queue.flush()?;
            if received == 0 && sent == sent_before {
                self.queue.wait(Duration::from_millis(1))?;
            }
        }
        self.sent = sent;
        Ok(responses)
    }
}

pub(super) struct Load<'a> {
    pub(super) pid: u32,
    pub(super) port: u16,
    pub(super) queries: &'a [Vec<u8>],
    pub(super) expected_rcode: u8,
    pub(super) duration: Duration,
}

impl Load<'_> {
    /// Returns whether a response is authoritative, whole and has the expected code.
    fn is_expected(&self, response: &[u8]) -> bool {
        const AUTHORITATIVE: u8 = 0x04;
        const TRUNCATED: u8 = 0x02;
        let [_, _, flags, code, ..] = *response else {
            return false;
        };
        flags & (AUTHORITATIVE | TRUNCATED) == AUTHORITATIVE && code & 0xf == self.expected_rcode
    }
}
