//! Starts NSD, Knot and FlashDNS with the same zones, each pinned to one core.

use std::{
    collections::BTreeMap,
    fmt::Write,
    fs,
    net::UdpSocket,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use chainfire_client::{Client, ClientConfig};
use hearth_service::{config::TlsConfig, tls::Identity};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::runtime::Runtime;

use super::load::Load;
use crate::bench::cluster::{Cluster, Programs, cpu_of, mib_of};

/// The core reserved for the server under test.
const CORE: &str = "0";
/// Maximum time for a server to start serving or to shut down.
const PATIENCE: Duration = Duration::from_secs(120);
const SOA: u8 = 6;
/// Number of queries in a query file. `dnsperf` loops over the file.
const QUESTIONS: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Product {
    Nsd,
    Knot,
    FlashDns,
}

impl Product {
    pub(super) const ALL: [Self; 3] = [Self::Nsd, Self::Knot, Self::FlashDns];

    pub(super) fn takes_edits(self) -> bool {
        self != Self::Nsd
    }
}

/// Returns the versions of the Debian packages used in the comparison.
pub(super) fn versions() -> String {
    let out = Command::new("dpkg-query")
        .args(["-W", "-f", "${Package} ${Version}, ", "nsd", "knot", "dnsperf"])
        .output();
    let text = out.map(|out| out.stdout).unwrap_or_default();
    String::from_utf8_lossy(&text).trim_end_matches(", ").to_owned()
}

/// The files, zones and ports that the servers of one benchmark share.
pub(super) struct Place {
    folder: PathBuf,
    hearthd: PathBuf,
    store: String,
    zones: Vec<String>,
    ports: BTreeMap<Product, u16>,
}

/// Returns the name of the zone that has `records` records, not counting the SOA.
pub(super) fn zone(records: usize) -> String {
    format!("z{records}.example.")
}

/// Maps `n` to an index below `count` in a deterministic but cache-unfriendly order.
pub(super) fn scattered(n: usize, among: usize) -> usize {
    n.wrapping_mul(7_919_317) % among
}

impl Place {
    /// Writes the zone files and query files.
    pub(super) fn new(store: &Cluster, programs: &Programs, sizes: &[usize]) -> Result<Self> {
        let folder = store.folder().canonicalize()?;
        fs::create_dir_all(folder.join("knot"))?;
        let ports = Product::ALL.map(|product| Ok((product, test_env::keep_port()?)));
        let place = Self {
            folder,
            hearthd: programs.hearthd.clone(),
            store: store.endpoint(),
            zones: sizes.iter().map(|size| zone(*size)).collect(),
            ports: ports.into_iter().collect::<Result<_>>()?,
        };
        for size in sizes {
            ensure!(*size > 2, "a zone has at least 3 records");
            let names = size - 2;
            let zone = zone(*size);
            let mut text = format!(
                "$ORIGIN {zone}\n$TTL 300\n@ SOA ns h 1 3600 600 604800 60\n@ NS ns\nns A 192.0.2.53\n"
            );
            for n in 0..names {
                let [_, a, b, c] = u32::try_from(n)?.to_be_bytes();
                writeln!(text, "h{n} A 10.{a}.{b}.{c}")?;
            }
            fs::write(place.folder.join(format!("{zone}zone")), text)?;
            for load in [Load::Found, Load::Missing] {
                let mut text = String::new();
                for n in 0..QUESTIONS {
                    let n = scattered(n, names);
                    let label = if load == Load::Found { "h" } else { "no" };
                    writeln!(text, "{label}{n}.{zone} A")?;
                }
                fs::write(place.questions(*size, load), text)?;
            }
        }
        Ok(place)
    }

    /// Returns the path of the query file for a zone and a kind of query.
    pub(super) fn questions(&self, records: usize, load: Load) -> PathBuf {
        let kind = if load == Load::Missing { "missing" } else { "found" };
        self.folder.join(format!("{}{kind}", zone(records)))
    }

    /// Returns a Chainfire client that authenticates as the operator.
    pub(super) fn store(&self) -> Result<Client> {
        let file = |name: &str| self.folder.join(name);
        let identity = Identity::load(&TlsConfig {
            ca: file("ca"),
            cert: file("operator.crt"),
            key: file("operator.key"),
        })?;
        Ok(Client::connect(
            &ClientConfig::new([self.store.clone()]),
            Some(identity),
        )?)
    }

    fn port(&self, product: Product) -> u16 {
        self.ports.get(&product).copied().unwrap_or_default()
    }

    fn nsd(&self) -> String {
        let folder = self.folder.display();
        let mut config = format!(
            "server:\n ip-address: 127.0.0.1@{}\n username: \"\"\n chroot: \"\"\n zonesdir: \"{folder}\"\n database: \"\"\n \
             pidfile: \"{folder}/nsd.pid\"\n xfrdfile: \"{folder}/xfrd.state\"\n zonelistfile: \"{folder}/zone.list\"\n \
             xfrdir: \"{folder}\"\n server-count: 1\n rrl-ratelimit: 0\n\
             remote-control:\n control-enable: no\n",
            self.port(Product::Nsd)
        );
        for zone in &self.zones {
            config += &format!("zone:\n name: \"{zone}\"\n zonefile: \"{zone}zone\"\n");
        }
        config
    }

    fn knot(&self) -> String {
        let folder = self.folder.display();
        let mut config = format!(
            "server:\n  listen: 127.0.0.1@{}\n  rundir: {folder}\n  udp-workers: 1\n  tcp-workers: 1\n  \
             background-workers: 1\ndatabase:\n  storage: {folder}/knot\nlog:\n  - target: stderr\n    any: warning\n\
             acl:\n  - id: here\n    address: 127.0.0.1\n    action: [transfer, update]\n\
             template:\n  - id: default\n    storage: {folder}\n    zonefile-sync: -1\n    semantic-checks: off\n    \
             acl: here\nzone:\n",
            self.port(Product::Knot)
        );
        for zone in &self.zones {
            config += &format!("  - domain: {zone}\n    file: \"{zone}zone\"\n");
        }
        config
    }

    /// Returns a configuration with all features enabled. The rate limit is too high to be reached.
    fn flashdns(&self) -> Result<String> {
        let folder = self.folder.display();
        let api = test_env::keep_port()?;
        Ok(format!(
            "[service]\nname = \"flashdns\"\ndata_dir = \"{folder}/flashdns\"\nlog_level = \"warn\"\n\
             [tls]\nca = \"{folder}/ca\"\ncert = \"{folder}/flashdns.crt\"\nkey = \"{folder}/flashdns.key\"\n\
             [chainfire_client]\nendpoints = [\"{}\"]\n\
             [flashdns]\nlisten_dns = [\"127.0.0.1:{}\"]\nlisten_api = \"127.0.0.1:{api}\"\ndomain = \"hearth.internal\"\n\
             aegis_url = \"https://127.0.0.1:1\"\n\
             [flashdns.response_rate]\nper_second = 1000000\n\
             [flashdns.forward]\nnetworks = [\"127.0.0.0/8\"]\nupstreams = [\"127.0.0.1:1\"]\n",
            self.store,
            self.port(Product::FlashDns)
        ))
    }
}

/// A running name server, which is stopped on drop.
pub(super) struct Server {
    pub(super) product: Product,
    pub(super) port: u16,
    child: Child,
}

impl Drop for Server {
    fn drop(&mut self) {
        // Try SIGTERM first, so that NSD's main process also stops its children.
        if self.end(Duration::from_secs(20)).is_err() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

impl Server {
    pub(super) fn start(product: Product, place: &Place) -> Result<Self> {
        let (program, arguments, config): (PathBuf, &[&str], String) = match product {
            Product::Nsd => ("/usr/sbin/nsd".into(), &["-d", "-c"], place.nsd()),
            Product::Knot => ("/usr/sbin/knotd".into(), &["-c"], place.knot()),
            Product::FlashDns => (
                place.hearthd.clone(),
                &["flashdns", "--config"],
                place.flashdns()?,
            ),
        };
        let file = place.folder.join(format!("{product:?}.conf"));
        fs::write(&file, config)?;
        let log = fs::File::create(place.folder.join(format!("{product:?}.log")))?;
        let child = Command::new("taskset")
            .args(["-c", CORE])
            .arg(program)
            .args(arguments)
            .arg(file)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        Ok(Self {
            product,
            port: place.port(product),
            child,
        })
    }

    /// Waits until the server answers for all zones.
    pub(super) fn serves(&self, place: &Place) -> Result<()> {
        self.answers(place, &place.zones, SOA)
    }

    /// Waits until the server returns a record of type `rtype` for each of `names`.
    pub(super) fn answers(&self, place: &Place, names: &[String], rtype: u8) -> Result<()> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.connect(("127.0.0.1", self.port))?;
        socket.set_read_timeout(Some(Duration::from_millis(100)))?;
        let end = Instant::now() + PATIENCE;
        for name in names {
            while !has(&socket, name, rtype) {
                let log = place.folder.join(format!("{:?}.log", self.product));
                ensure!(
                    Instant::now() < end,
                    "{:?} does not serve {name}:\n{}",
                    self.product,
                    fs::read_to_string(log).unwrap_or_default()
                );
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(())
    }

    /// Sends SIGTERM and waits for the server to exit.
    fn end(&mut self, patience: Duration) -> Result<()> {
        if self.child.try_wait()?.is_some() {
            return Ok(());
        }
        kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGTERM)?;
        let end = Instant::now() + patience;
        while self.child.try_wait()?.is_none() {
            ensure!(Instant::now() < end, "{:?} does not end", self.product);
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Returns the PIDs of the server process and all its descendants.
    fn processes(&self) -> Vec<u32> {
        let mut all = vec![self.child.id()];
        let mut at = 0;
        while let Some(process) = all.get(at).copied() {
            let text = fs::read_to_string(format!("/proc/{process}/task/{process}/children"));
            let text = text.unwrap_or_default();
            all.extend(
                text.split_whitespace()
                    .filter_map(|child| child.parse::<u32>().ok()),
            );
            at += 1;
        }
        all
    }

    /// Returns the CPU time that the server's processes have used so far.
    pub(super) fn cpu(&self) -> Result<Duration> {
        self.processes().into_iter().map(cpu_of).sum()
    }

    /// Formats the CPU time used so far and the peak memory of the main process.
    pub(super) fn cost(&self) -> Result<String> {
        let peak_mib = mib_of(self.child.id(), "status", "VmHWM:")?;
        Ok(format!(
            "{:.2} s of processor time, {peak_mib:.0} MiB at most",
            self.cpu()?.as_secs_f64()
        ))
    }

    /// Returns the current memory usage as PSS, which counts shared pages once.
    pub(super) fn memory_mib(&self) -> Result<f64> {
        let of = |process| mib_of(process, "smaps_rollup", "Pss:");
        self.processes().into_iter().map(of).sum()
    }
}

/// Whether the server answers the query with NOERROR and exactly one record.
fn has(socket: &UdpSocket, name: &str, rtype: u8) -> bool {
    let mut query = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).unwrap_or(0));
        query.extend(label.as_bytes());
    }
    query.extend([0, rtype, 0, 1]);
    let mut reply = [0; 512];
    let asked = socket.send(&query).and_then(|_| socket.recv(&mut reply));
    asked.is_ok() && reply.get(3).is_some_and(|flags| flags & 0xf == 0) && reply.get(7) == Some(&1)
}

/// Makes FlashDNS transfer the zones from Knot, so that it later starts from local files as the other servers
/// do.
pub(super) fn copy_zones(place: &Place, runtime: &Runtime) -> Result<()> {
    let primary = Server::start(Product::Knot, place)?;
    primary.serves(place)?;
    let store = place.store()?;
    for zone in &place.zones {
        // Write what `hearth dns zone create ZONE --primaries ...` would store, because that command requires
        // a login.
        let key = format!("/flashdns/v1/secondary/{zone}");
        let value = format!(
            r#"{{"version":1,"primaries":["127.0.0.1:{}"],"key":null}}"#,
            primary.port
        );
        runtime.block_on(store.put(key, value))?;
    }
    let mut copy = Server::start(Product::FlashDns, place)?;
    copy.serves(place)?;
    eprintln!("FlashDNS, first transfer of all zones: {}", copy.cost()?);
    // FlashDNS saves its zones to disk on a graceful shutdown.
    copy.end(PATIENCE)
}
