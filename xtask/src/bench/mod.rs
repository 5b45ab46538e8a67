//! `cargo xtask bench`: benchmarks Hearth's services against comparable products on this host. This file
//! holds the arguments and the `chainfire` benchmark, which runs the same load against etcd and Chainfire.
//!
//! Both use the same disk (never a tmpfs, because fsync must be measured), plaintext client connections, and
//! their own defaults. Chainfire's members use mutual TLS between themselves, while etcd's use plaintext.
//!
//! The client and the servers share the host, so only the ratios are meaningful. The servers' CPU time per
//! operation is printed next to the rate, because sharing cores hides it. Rounds are interleaved (A B A B
//! ...), and every row includes the load average. On a busy host the ratios are unreliable, and the report
//! says so.
//!
//! Run it with `cargo xtask-release bench chainfire`, because an unoptimised client takes CPU time away from
//! the servers.

mod cluster;
mod dns;
mod flaredb;
mod loads;
mod realm;
mod scheduler;
mod summary;
mod table;
mod vm;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use cluster::{Cluster, Programs};

/// Default numbers of concurrent clients.
const CLIENT_COUNTS: [usize; 3] = [1, 100, 1000];
/// Default numbers of cluster members.
const CLUSTER_SIZES: [usize; 2] = [1, 3];

/// What to measure.
#[derive(clap::Args, Debug)]
pub(crate) struct BenchArgs {
    #[arg(value_enum)]
    what: Benchmark,
    /// Interleaved rounds; the median is shown (default: 3; for `summary`, 5).
    #[arg(long)]
    rounds: Option<usize>,
    /// Seconds for each measurement (default: 4; for FlareDB in `summary`, 10).
    #[arg(long)]
    seconds: Option<u64>,
    /// Only these parts of the summary.
    #[arg(long, value_enum)]
    part: Vec<summary::Part>,
    /// Fail if a ratio of the summary is a quarter below the one in docs/benchmarks.md.
    #[arg(long)]
    check: bool,
    /// Only these loads (put, get, serializable-get, txn, range-1000, watch); all when left out.
    #[arg(long, value_enum)]
    load: Vec<Load>,
    /// Only these numbers of clients.
    #[arg(long)]
    clients: Vec<usize>,
    /// Only these numbers of members.
    #[arg(long)]
    members: Vec<usize>,
    /// Only zones of these numbers of records.
    #[arg(long)]
    records: Vec<usize>,
    /// For `dns`: only the table of primary zones beside Knot, with DNSSEC and updates.
    #[arg(long)]
    primary_only: bool,
    /// The hearthd to measure; `./hearth build` builds the default.
    #[arg(long, default_value = "target/release/hearthd")]
    hearthd: PathBuf,
    /// The command line of the platform that runs, for `vm`; or that is started, for `realm`.
    #[arg(long, default_value = "target/release/hearth")]
    hearth: PathBuf,
    /// The parts of `vm` to run.
    #[arg(long, value_delimiter = ',', default_value = "start,throughput,backup")]
    parts: Vec<vm::Part>,
    /// Disk sizes of snapshots and backups, for `vm`, in ascending order.
    #[arg(long, value_delimiter = ',', default_value = "1,10", value_parser = clap::value_parser!(u32).range(1..=10))]
    gib: Vec<u32>,
    /// The etcd to compare with: Debian's, or one built from source.
    #[arg(long, default_value = "etcd")]
    etcd: PathBuf,
    /// Folder of PostgreSQL's programs, for `flaredb`.
    #[arg(long, default_value = "/usr/lib/postgresql/15/bin")]
    postgres: PathBuf,
    /// Folder for the data of all, on a disk.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
}

impl BenchArgs {
    fn rounds(&self) -> usize {
        self.rounds
            .unwrap_or(if self.what == Benchmark::Summary { 5 } else { 3 })
    }

    fn seconds(&self) -> u64 {
        self.seconds.unwrap_or(4)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Benchmark {
    /// Every service beside its peer, in one table. Builds etcd with Go, and takes about 20 minutes.
    Summary,
    /// Aegis's remote decisions and policy changes; no option counts.
    Aegis,
    /// Chainfire beside etcd.
    Chainfire,
    /// FlashDNS beside NSD and Knot. Needs root; --rounds, --seconds, --records and --primary-only count.
    Dns,
    /// One changed security group rule on a node with 1000 ports. Needs root; no option counts.
    Firewall,
    /// FlareDB beside etcd, PostgreSQL and its own engine alone.
    Flaredb,
    /// Imports of Keycloak realms with 5000 and 50000 users. Needs root; only --hearth counts.
    Realm,
    /// Decisions of PlasmaVMC's scheduler; only --seconds counts.
    Scheduler,
    /// A VM's start, disk and network beside bare QEMU, its snapshots, and its backups beside restic, on the cluster that
    /// runs here. Needs root and 28 GiB of disk; only --rounds, --hearth, --dir, --parts and --gib count.
    Vm,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Product {
    Etcd,
    Chainfire,
}

/// What the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum Load {
    /// Puts of 256 bytes.
    Put,
    /// Linearizable reads of one key.
    Get,
    /// Reads of one key that any member may answer from its own state.
    SerializableGet,
    /// Compare-and-put of one key, read back in the same transaction.
    Txn,
    /// Linearizable reads of 1000 keys.
    Range1000,
    /// Every client watches the same prefix, one writer writes: events delivered.
    Watch,
}

/// The parameters of one measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BenchCase {
    members: usize,
    load: Load,
    clients: usize,
}

/// The result of one measurement.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    per_second: f64,
    p50_us: u32,
    p99_us: u32,
    /// CPU time of all servers per operation.
    cpu_us: f64,
    /// Resident memory of all servers at the end of the measurement.
    memory_mib: f64,
    load_average: f64,
}

type Measurements = BTreeMap<(BenchCase, Product), Vec<Measurement>>;

/// Runs a benchmark and prints its table.
pub(crate) fn run(args: &BenchArgs) -> Result<()> {
    match args.what {
        Benchmark::Summary => summary::run(args),
        Benchmark::Aegis => bench_aegis(),
        Benchmark::Chainfire => bench_chainfire(args),
        Benchmark::Dns => dns::run(args),
        Benchmark::Firewall => bench_firewall(),
        Benchmark::Flaredb => flaredb::run(args, &programs_with_etcd(args)?),
        Benchmark::Realm => realm::run(args),
        Benchmark::Scheduler => scheduler::run(args.seconds()),
        Benchmark::Vm => vm::run(args),
    }
}

/// Runs the Aegis benchmark. It is a bench target of `iam-server`, because it uses that crate's test harness.
fn bench_aegis() -> Result<()> {
    let bench = "bench -p iam-server --bench aegis";
    let status = Command::new("cargo").args(bench.split(' ')).status()?;
    ensure!(status.success(), "the benchmark ended with {status}");
    Ok(())
}

/// Runs the firewall benchmark. It is an ignored test of the agent, which has the fixture for sending real
/// packets.
fn bench_firewall() -> Result<()> {
    let bench = "test -p plasmavmc-agent --lib -- --ignored --exact net::tests::bench::run --nocapture";
    let status = Command::new("cargo").args(bench.split(' ')).status()?;
    ensure!(status.success(), "the benchmark ended with {status}");
    Ok(())
}

fn bench_chainfire(args: &BenchArgs) -> Result<()> {
    let programs = programs_with_etcd(args)?;
    let or_default = |requested: &[usize], all: &[usize]| {
        if requested.is_empty() {
            all.to_vec()
        } else {
            requested.to_vec()
        }
    };
    let loads = if args.load.is_empty() {
        <Load as clap::ValueEnum>::value_variants().to_vec()
    } else {
        args.load.clone()
    };
    let clients = or_default(&args.clients, &CLIENT_COUNTS);
    let duration = Duration::from_secs(args.seconds());
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut measurements = Measurements::new();
    for round in 1..=args.rounds() {
        for members in or_default(&args.members, &CLUSTER_SIZES) {
            for product in [Product::Etcd, Product::Chainfire] {
                eprintln!(
                    "round {round}: {product:?}, {members} member(s), load average {:.2}",
                    load_average()
                );
                let cluster = Cluster::start(product, members, &programs)?;
                let channels = runtime.block_on(cluster.connect())?;
                runtime.block_on(loads::fill(&channels))?;
                for load in &loads {
                    for clients in &clients {
                        let case = BenchCase {
                            members,
                            load: *load,
                            clients: *clients,
                        };
                        let measurement = runtime
                            .block_on(loads::measure(&cluster, &channels, case, duration))
                            .with_context(|| format!("{product:?}, {case:?}"))?;
                        measurements.entry((case, product)).or_default().push(measurement);
                    }
                }
            }
        }
    }
    table::print(&measurements, args, &etcd_version(&programs));
    Ok(())
}

/// Like `programs`, but also checks that etcd can be run.
fn programs_with_etcd(args: &BenchArgs) -> Result<Programs> {
    let programs = resolve_programs(args)?;
    if etcd_version(&programs).is_empty() {
        bail!("etcd cannot be run (apt install etcd-server, or --etcd FILE)");
    }
    Ok(programs)
}

/// Validates the arguments, and returns the paths of the binaries and of the data directory.
fn resolve_programs(args: &BenchArgs) -> Result<Programs> {
    ensure!(
        args.rounds() > 0 && args.seconds() > 0,
        "at least one round and one second"
    );
    let hearthd = args
        .hearthd
        .canonicalize()
        .with_context(|| format!("no {}: build it with `./hearth build`", args.hearthd.display()))?;
    std::fs::create_dir_all(&args.dir)?;
    let fs_type = nix::sys::statfs::statfs(&args.dir)?.filesystem_type();
    ensure!(
        fs_type != nix::sys::statfs::TMPFS_MAGIC,
        "{} is no disk (tmpfs); give --dir",
        args.dir.display()
    );
    Ok(Programs {
        etcd: args.etcd.clone(),
        hearthd,
        dir: args.dir.clone(),
    })
}

/// Returns the first line of `etcd --version`, or an empty string if etcd cannot be run.
fn etcd_version(programs: &Programs) -> String {
    let out = Command::new(&programs.etcd)
        .arg("--version")
        .stderr(Stdio::null())
        .output();
    let text = out.map(|out| out.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    text.lines().next().unwrap_or_default().to_owned()
}

/// Returns the one-minute load average.
fn load_average() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace()
        .next()
        .and_then(|first| first.parse().ok())
        .unwrap_or(f64::NAN)
}
