//! Runs NSD, Knot or BIND as a reference server for the generated zones, and sends it batches of queries.

use std::{
    fmt::Write,
    io::ErrorKind,
    net::{SocketAddr, UdpSocket},
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use test_env::wait;

use crate::common::{
    HEADER_LEN, answer_count,
    codes::{NOERROR, SOA},
    query, rcode_of,
};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for a reply before the query is treated as lost and sent again.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_ATTEMPTS: usize = 5;
/// Maximum number of outstanding queries, small enough to fit in a socket buffer.
const MAX_IN_FLIGHT: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerKind {
    Nsd,
    Knot,
    Bind,
}

impl ServerKind {
    pub const ALL: [Self; 3] = [Self::Nsd, Self::Knot, Self::Bind];

    /// Returns the Debian package name and the path of the server binary.
    fn package(self) -> (&'static str, &'static str) {
        match self {
            Self::Nsd => ("nsd", "/usr/sbin/nsd"),
            Self::Knot => ("knot", "/usr/sbin/knotd"),
            Self::Bind => ("bind9", "/usr/sbin/named"),
        }
    }
}

pub struct ReferenceServer {
    pub kind: ServerKind,
    child: Child,
    socket: UdpSocket,
}

impl Drop for ReferenceServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], test_env::reserve_port().unwrap()))
}

impl ReferenceServer {
    /// Starts a server and waits until it serves all `zones`. A zone such as `z1.` is loaded from the file
    /// `z1.zone` in the given directory. Returns `None` if the server is not installed.
    pub fn start(kind: ServerKind, dir: &Path, zones: &[String]) -> Option<Self> {
        let (package, program) = kind.package();
        if !Path::new(program).is_file() {
            println!("SKIPPED: {package} is not installed (apt install --no-install-recommends {package})");
            return None;
        }
        let address = free_address();
        // Every server must stay in the foreground. BIND is also limited to IPv4 and one thread.
        let (config, arguments): (String, &[&str]) = match kind {
            ServerKind::Nsd => (nsd_config(dir, address, zones), &["-d"]),
            ServerKind::Knot => (knot_config(dir, address, zones), &[]),
            ServerKind::Bind => (bind_config(dir, address, zones), &["-g", "-4", "-n", "1"]),
        };
        let config_file = dir.join(format!("{package}.conf"));
        std::fs::write(&config_file, config).unwrap();
        let log = dir.join(format!("{package}.log"));
        let output = std::fs::File::create(&log).unwrap();
        let child = Command::new(program)
            .args(arguments)
            .arg("-c")
            .arg(&config_file)
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output)
            .spawn()
            .unwrap();

        // Poll with a short timeout until every zone answers. On failure, the server's log is shown.
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(address).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let server = Self { kind, child, socket };
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        let has_soa_answer =
            |reply: &[u8]| reply.len() > HEADER_LEN && rcode_of(reply) == NOERROR && answer_count(reply) == 1;
        for zone in zones {
            let remaining = deadline.saturating_duration_since(Instant::now());
            wait::until(&format!("{package} serves {zone}"), remaining, || {
                let reply = server.try_query(&query(zone, SOA, None));
                let is_served = reply.is_some_and(|reply| has_soa_answer(&reply));
                wait::require(is_served, || std::fs::read_to_string(&log).unwrap_or_default())
            });
        }
        server.socket.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
        Some(server)
    }

    /// Sends one query without retrying. Returns `None` on a timeout or if the server is not listening yet.
    fn try_query(&self, query: &[u8]) -> Option<Vec<u8>> {
        self.socket.send(query).ok()?;
        self.receive()
    }

    fn receive(&self) -> Option<Vec<u8>> {
        let mut reply = vec![0; 4096];
        match self.socket.recv(&mut reply) {
            Ok(length) => {
                reply.truncate(length);
                Some(reply)
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::ConnectionRefused) => {
                None
            }
            Err(error) => panic!("{:?}: {error}", self.kind),
        }
    }

    /// Sends all queries and returns the replies in the same order. Each query's ID must equal its index.
    pub fn query_all(&self, queries: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut replies: Vec<Option<Vec<u8>>> = vec![None; queries.len()];
        for _ in 0..MAX_ATTEMPTS {
            let unanswered: Vec<usize> = (0..queries.len())
                .filter(|index| replies[*index].is_none())
                .collect();
            for batch in unanswered.chunks(MAX_IN_FLIGHT) {
                for index in batch {
                    self.socket.send(&queries[*index]).unwrap();
                }
                let mut outstanding = batch.len();
                while outstanding > 0 {
                    // After a timeout, the next attempt repeats the queries that are still unanswered.
                    let Some(reply) = self.receive() else { break };
                    let index = usize::from(u16::from_be_bytes([reply[0], reply[1]]));
                    let is_first_reply = replies.get(index).is_some_and(Option::is_none);
                    if is_first_reply {
                        replies[index] = Some(reply);
                        outstanding -= 1;
                    }
                }
            }
        }
        let complete: Option<Vec<_>> = replies.into_iter().collect();
        complete.unwrap_or_else(|| panic!("{:?} did not reply to every query", self.kind))
    }
}

fn nsd_config(dir: &Path, address: SocketAddr, zones: &[String]) -> String {
    let dir = dir.display();
    let mut config = format!(
        "server:\n ip-address: {}@{}\n username: \"\"\n chroot: \"\"\n zonesdir: \"{dir}\"\n database: \"\"\n \
         pidfile: \"{dir}/nsd.pid\"\n xfrdfile: \"{dir}/xfrd.state\"\n zonelistfile: \"{dir}/zone.list\"\n \
         xfrdir: \"{dir}\"\n server-count: 1\n rrl-ratelimit: 0\n minimal-responses: yes\n refuse-any: no\n\
         remote-control:\n control-enable: no\n",
        address.ip(),
        address.port()
    );
    for zone in zones {
        write!(config, "zone:\n name: \"{zone}\"\n zonefile: \"{zone}zone\"\n").unwrap();
    }
    config
}

fn knot_config(dir: &Path, address: SocketAddr, zones: &[String]) -> String {
    let dir = dir.display();
    let mut config = format!(
        "server:\n  listen: {}@{}\n  rundir: {dir}\n  udp-workers: 1\n  tcp-workers: 1\n  background-workers: 1\n\
         database:\n  storage: {dir}/knot\nlog:\n  - target: stderr\n    any: warning\n\
         template:\n  - id: default\n    storage: {dir}\n    file: \"%s.zone\"\n    zonefile-sync: -1\n    \
         journal-content: none\n    semantic-checks: off\nzone:\n",
        address.ip(),
        address.port()
    );
    for zone in zones {
        writeln!(config, "  - domain: {zone}").unwrap();
    }
    config
}

fn bind_config(dir: &Path, address: SocketAddr, zones: &[String]) -> String {
    let mut config = format!(
        "options {{ directory \"{}\"; listen-on port {} {{ {}; }}; listen-on-v6 {{ none; }}; pid-file none; \
         session-keyfile none; recursion no; notify no; dnssec-validation no; empty-zones-enable no; \
         minimal-responses no-auth; minimal-any no; check-names master ignore; check-integrity no; \
         check-mx ignore; zero-no-soa-ttl no; check-srv-cname ignore; check-mx-cname ignore; zone-statistics none; }};\ncontrols {{ }};\n",
        dir.display(),
        address.port(),
        address.ip(),
    );
    for zone in zones {
        writeln!(
            config,
            "zone \"{zone}\" {{ type primary; file \"{zone}zone\"; }};"
        )
        .unwrap();
    }
    config
}
