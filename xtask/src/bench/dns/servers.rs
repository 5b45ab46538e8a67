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
use crate::bench::cluster::Cluster;
use crate::bench::procfs::{proc_field_mib, process_cpu_time};
use crate::bench::programs::Programs;

/// Time for background work to finish after a server starts answering. FlashDNS uses it to sync with
/// Chainfire.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The core reserved for the server under test.
const SERVER_CORE: &str = "0";
/// Maximum time for a server to start serving or to shut down.
const SERVER_TIMEOUT: Duration = Duration::from_secs(120);
const TYPE_SOA: u8 = 6;
/// Number of queries in a query file. `dnsperf` loops over the file.
const QUERIES_PER_FILE: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Product {
    Nsd,
    Knot,
    FlashDns,
}

impl Product {
    pub(super) const ALL: [Self; 3] = [Self::Nsd, Self::Knot, Self::FlashDns];

    pub(super) fn accepts_edits(self) -> bool {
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
pub(super) struct DnsEnv {
    dir: PathBuf,
    hearthd: PathBuf,
    chainfire_endpoint: String,
    zones: Vec<String>,
    ports: BTreeMap<Product, u16>,
}

/// Returns the name of the zone that has `records` records, not counting the SOA.
pub(super) fn zone(records: usize) -> String {
    format!("z{records}.example.")
}

/// Maps `n` to an index below `count` in a deterministic but cache-unfriendly order.
pub(super) fn scattered_index(n: usize, count: usize) -> usize {
    n.wrapping_mul(7_919_317) % count
}

impl DnsEnv {
    /// Writes the zone files and query files.
    pub(super) fn new(chainfire: &Cluster, programs: &Programs, sizes: &[usize]) -> Result<Self> {
        let dir = chainfire.dir().canonicalize()?;
        fs::create_dir_all(dir.join("knot"))?;
        let mut ports = BTreeMap::new();
        for product in Product::ALL {
            ports.insert(product, test_env::reserve_port()?);
        }
        let env = Self {
            dir,
            hearthd: programs.hearthd.clone(),
            chainfire_endpoint: chainfire.endpoint(),
            zones: sizes.iter().map(|size| zone(*size)).collect(),
            ports,
        };
        for &records in sizes {
            ensure!(records > 2, "a zone has at least 3 records");
            // The NS record and its address are the other two records.
            let host_count = records - 2;
            env.write_zone_file(records, host_count)?;
            env.write_query_files(records, host_count)?;
        }
        Ok(env)
    }

    /// Writes a zone with the hosts `h0`, `h1` and so on.
    fn write_zone_file(&self, records: usize, host_count: usize) -> Result<()> {
        let zone = zone(records);
        let mut text =
            format!("$ORIGIN {zone}\n$TTL 300\n@ SOA ns h 1 3600 600 604800 60\n@ NS ns\nns A 192.0.2.53\n");
        for host in 0..host_count {
            let [_, a, b, c] = u32::try_from(host)?.to_be_bytes();
            writeln!(text, "h{host} A 10.{a}.{b}.{c}")?;
        }
        // The zone's name ends in a dot, so the file's name ends in `.zone`.
        fs::write(self.dir.join(format!("{zone}zone")), text)?;
        Ok(())
    }

    /// Writes one file of queries for the zone's hosts, and one for names that do not exist.
    fn write_query_files(&self, records: usize, host_count: usize) -> Result<()> {
        let zone = zone(records);
        for (load, prefix) in [(Load::Found, "h"), (Load::Missing, "no")] {
            let mut text = String::new();
            for query in 0..QUERIES_PER_FILE {
                let host = scattered_index(query, host_count);
                writeln!(text, "{prefix}{host}.{zone} A")?;
            }
            fs::write(self.query_file(records, load), text)?;
        }
        Ok(())
    }

    /// Returns the path of the query file for a zone and a kind of query.
    pub(super) fn query_file(&self, records: usize, load: Load) -> PathBuf {
        let kind = if load == Load::Missing { "missing" } else { "found" };
        self.dir.join(format!("{}{kind}", zone(records)))
    }

    /// Returns a Chainfire client that authenticates as the operator.
    pub(super) fn chainfire_client(&self) -> Result<Client> {
        let file = |name: &str| self.dir.join(name);
        let identity = Identity::load(&TlsConfig {
            ca: file("ca"),
            cert: file("operator.crt"),
            key: file("operator.key"),
        })?;
        Ok(Client::connect(
            &ClientConfig::new([self.chainfire_endpoint.clone()]),
            Some(identity),
        )?)
    }

    fn port(&self, product: Product) -> u16 {
        self.ports.get(&product).copied().unwrap_or_default()
    }

    fn nsd_config(&self) -> String {
        let dir = self.dir.display();
        let mut config = format!(
            "server:\n ip-address: 127.0.0.1@{}\n username: \"\"\n chroot: \"\"\n zonesdir: \"{dir}\"\n database: \"\"\n \
             pidfile: \"{dir}/nsd.pid\"\n xfrdfile: \"{dir}/xfrd.state\"\n zonelistfile: \"{dir}/zone.list\"\n \
             xfrdir: \"{dir}\"\n server-count: 1\n rrl-ratelimit: 0\n\
             remote-control:\n control-enable: no\n",
            self.port(Product::Nsd)
        );
        for zone in &self.zones {
            config += &format!("zone:\n name: \"{zone}\"\n zonefile: \"{zone}zone\"\n");
        }
        config
    }

    fn knot_config(&self) -> String {
        let dir = self.dir.display();
        let mut config = format!(
            "server:\n  listen: 127.0.0.1@{}\n  rundir: {dir}\n  udp-workers: 1\n  tcp-workers: 1\n  \
             background-workers: 1\ndatabase:\n  storage: {dir}/knot\nlog:\n  - target: stderr\n    any: warning\n\
             acl:\n  - id: here\n    address: 127.0.0.1\n    action: [transfer, update]\n\
             template:\n  - id: default\n    storage: {dir}\n    zonefile-sync: -1\n    semantic-checks: off\n    \
             acl: here\nzone:\n",
            self.port(Product::Knot)
        );
        for zone in &self.zones {
            config += &format!("  - domain: {zone}\n    file: \"{zone}zone\"\n");
        }
        config
    }

    /// Returns a configuration with all features enabled. The rate limit is too high to be reached. Port 1
    /// stands for the identity service and the upstream resolver, which the benchmark does not need.
    fn flashdns_config(&self) -> Result<String> {
        let dir = self.dir.display();
        let api_port = test_env::reserve_port()?;
        Ok(format!(
            "[service]\nname = \"flashdns\"\ndata_dir = \"{dir}/flashdns\"\nlog_level = \"warn\"\n\
             [tls]\nca = \"{dir}/ca\"\ncert = \"{dir}/flashdns.crt\"\nkey = \"{dir}/flashdns.key\"\n\
             [chainfire_client]\nendpoints = [\"{}\"]\n\
             [flashdns]\nlisten_dns = [\"127.0.0.1:{}\"]\nlisten_api = \"127.0.0.1:{api_port}\"\ndomain = \"hearth.internal\"\n\
             aegis_url = \"https://127.0.0.1:1\"\n\
             [flashdns.response_rate]\nper_second = 1000000\n\
             [flashdns.forward]\nnetworks = [\"127.0.0.0/8\"]\nupstreams = [\"127.0.0.1:1\"]\n",
            self.chainfire_endpoint,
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
        if self.terminate(Duration::from_secs(20)).is_err() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

impl Server {
    pub(super) fn start(product: Product, env: &DnsEnv) -> Result<Self> {
        let (program, arguments, config): (PathBuf, &[&str], String) = match product {
            Product::Nsd => ("/usr/sbin/nsd".into(), &["-d", "-c"], env.nsd_config()),
            Product::Knot => ("/usr/sbin/knotd".into(), &["-c"], env.knot_config()),
            Product::FlashDns => (
                env.hearthd.clone(),
                &["flashdns", "--config"],
                env.flashdns_config()?,
            ),
        };
        let file = env.dir.join(format!("{product:?}.conf"));
        fs::write(&file, config)?;
        let log = fs::File::create(env.dir.join(format!("{product:?}.log")))?;
        let child = Command::new("taskset")
            .args(["-c", SERVER_CORE])
            .arg(program)
            .args(arguments)
            .arg(file)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        Ok(Self {
            product,
            port: env.port(product),
            child,
        })
    }

    /// Waits until the server answers for all zones.
    pub(super) fn wait_until_serving(&self, env: &DnsEnv) -> Result<()> {
        self.wait_for_records(env, &env.zones, TYPE_SOA)
    }

    /// Waits until the server returns a record of type `rtype` for each of `names`.
    pub(super) fn wait_for_records(&self, env: &DnsEnv, names: &[String], rtype: u8) -> Result<()> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.connect(("127.0.0.1", self.port))?;
        socket.set_read_timeout(Some(Duration::from_millis(100)))?;
        let deadline = Instant::now() + SERVER_TIMEOUT;
        for name in names {
            while !has_record(&socket, name, rtype) {
                let log = env.dir.join(format!("{:?}.log", self.product));
                ensure!(
                    Instant::now() < deadline,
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
    fn terminate(&mut self, timeout: Duration) -> Result<()> {
        if self.child.try_wait()?.is_some() {
            return Ok(());
        }
        kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGTERM)?;
        let deadline = Instant::now() + timeout;
        while self.child.try_wait()?.is_none() {
            ensure!(Instant::now() < deadline, "{:?} does not end", self.product);
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Returns the PIDs of the server process and all its descendants.
    fn processes(&self) -> Vec<u32> {
        let mut pids = vec![self.child.id()];
        // `pids` grows during the loop, so that the children of children are visited too.
        let mut index = 0;
        while let Some(process) = pids.get(index).copied() {
            let children_file = format!("/proc/{process}/task/{process}/children");
            let children = fs::read_to_string(children_file).unwrap_or_default();
            pids.extend(
                children
                    .split_whitespace()
                    .filter_map(|child| child.parse::<u32>().ok()),
            );
            index += 1;
        }
        pids
    }

    /// Returns the CPU time that the server's processes have used so far.
    pub(super) fn cpu_time(&self) -> Result<Duration> {
        self.processes().into_iter().map(process_cpu_time).sum()
    }

    /// Formats the CPU time used so far and the peak memory of the main process.
    pub(super) fn usage_summary(&self) -> Result<String> {
        let peak_mib = proc_field_mib(self.child.id(), "status", "VmHWM:")?;
        Ok(format!(
            "{:.2} s of processor time, {peak_mib:.0} MiB at most",
            self.cpu_time()?.as_secs_f64()
        ))
    }

    /// Returns the current memory usage as PSS, which counts shared pages once.
    pub(super) fn memory_mib(&self) -> Result<f64> {
        let pss_mib = |process| proc_field_mib(process, "smaps_rollup", "Pss:");
        self.processes().into_iter().map(pss_mib).sum()
    }
}

/// Whether the server answers the query with NOERROR and exactly one record.
fn has_record(socket: &UdpSocket, name: &str, rtype: u8) -> bool {
    // The header: id 1, no flags, one question.
    let mut query = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).unwrap_or(0));
        query.extend(label.as_bytes());
    }
    // The type, and the class IN. The name's trailing dot has already produced the root label.
    query.extend([0, rtype, 0, 1]);
    let mut reply = [0; 512];
    let result = socket.send(&query).and_then(|_| socket.recv(&mut reply));
    let rcode = reply[3] & 0xf;
    let answer_count = reply[7];
    result.is_ok() && rcode == 0 && answer_count == 1
}

/// Makes FlashDNS transfer the zones from Knot, so that it later starts from local files as the other servers
/// do.
pub(super) fn copy_zones(env: &DnsEnv, runtime: &Runtime) -> Result<()> {
    let primary = Server::start(Product::Knot, env)?;
    primary.wait_until_serving(env)?;
    let store = env.chainfire_client()?;
    for zone in &env.zones {
        // Write what `hearth dns zone create ZONE --primaries ...` would store, because that command requires
        // a login.
        let key = format!("/flashdns/v1/secondary/{zone}");
        let value = format!(
            r#"{{"version":1,"primaries":["127.0.0.1:{}"],"key":null}}"#,
            primary.port
        );
        runtime.block_on(store.put(key, value))?;
    }
    let mut secondary = Server::start(Product::FlashDns, env)?;
    secondary.wait_until_serving(env)?;
    eprintln!(
        "FlashDNS, first transfer of all zones: {}",
        secondary.usage_summary()?
    );
    // FlashDNS saves its zones to disk on a graceful shutdown.
    secondary.terminate(SERVER_TIMEOUT)
}
