//! The command line of `cargo xtask bench`.

use std::path::PathBuf;

/// What to measure.
#[derive(clap::Args, Debug)]
pub(crate) struct BenchArgs {
    #[arg(value_enum)]
    pub(super) what: Benchmark,
    /// Number of rounds, in which the compared products take turns. The median is reported (default: 3; 5 for
    /// `summary`).
    #[arg(long)]
    pub(super) rounds: Option<usize>,
    /// Duration of each measurement in seconds (default: 4; 10 for FlareDB in `summary`).
    #[arg(long)]
    pub(super) seconds: Option<u64>,
    /// For `summary`: run only this part; can be repeated (default: all). For `vm`, see --parts.
    #[arg(long, value_enum)]
    pub(super) part: Vec<SummaryPart>,
    /// For `summary`: fail if Hearth's performance ratio against a compared product is more than 25% below
    /// the ratio in docs/benchmarks.md, or is missing there. Needs at least two rounds.
    #[arg(long)]
    pub(super) check: bool,
    /// For `summary`, part `flaredb-scale`: number of raw keys in the large store.
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(20_000..))]
    pub(super) keys: u64,
    /// For `summary`, part `flaredb-ycsb`: the `hearthd` of another release, which is measured as the peer.
    #[arg(long, value_name = "FILE")]
    pub(super) previous_hearthd: Option<PathBuf>,
    /// For `summary`, part `kubernetes`: the API server to run. `./test --full` installs it.
    #[arg(long, value_name = "FILE", default_value = "kube-apiserver")]
    pub(super) kube_apiserver: PathBuf,
    /// For `chainfire`: run only this workload; can be repeated (default: all).
    #[arg(long, value_enum)]
    pub(super) load: Vec<Load>,
    /// For `chainfire` and `flaredb`: number of concurrent clients. Repeat it to measure several counts.
    #[arg(long)]
    pub(super) clients: Vec<usize>,
    /// For `chainfire`: number of cluster members. Repeat it to measure several cluster sizes.
    #[arg(long)]
    pub(super) members: Vec<usize>,
    /// For `dns`: number of records in the zone. Repeat it to measure several zone sizes.
    #[arg(long)]
    pub(super) records: Vec<usize>,
    /// For `dns`: run only the comparison of primary zones with Knot, which covers DNSSEC and dynamic
    /// updates.
    #[arg(long)]
    pub(super) primary_only: bool,
    /// Path of the `hearthd` binary to measure. `./hearth build` creates it at the default path.
    #[arg(long, default_value = "target/release/hearthd")]
    pub(super) hearthd: PathBuf,
    /// Path of the `hearth` CLI binary. `vm` uses it to control the running cluster, and `realm` and
    /// `tokens` to start a new one.
    #[arg(long, default_value = "target/release/hearth")]
    pub(super) hearth: PathBuf,
    /// For `vm`: comma-separated list of the parts to run. For `summary`, see --part.
    #[arg(long, value_delimiter = ',', default_value = "start,throughput,backup")]
    pub(super) parts: Vec<VmPart>,
    /// For `vm`: amounts of disk data in GiB at which to measure snapshots and backups, in ascending order.
    #[arg(long, value_delimiter = ',', default_value = "1,10", value_parser = clap::value_parser!(u32).range(1..=10))]
    pub(super) gib: Vec<u32>,
    /// For `fleet`: numbers of VMs at which to measure, in ascending order.
    #[arg(long, value_delimiter = ',', default_value = "1000,10000", value_parser = clap::value_parser!(u32).range(20..=12_000))]
    pub(super) vms: Vec<u32>,
    /// The etcd binary to compare with, such as Debian's or one built from source.
    #[arg(long, default_value = "etcd")]
    pub(super) etcd: PathBuf,
    /// For `flaredb`: directory that contains the PostgreSQL binaries.
    #[arg(long, default_value = "/usr/lib/postgresql/15/bin")]
    pub(super) postgres: PathBuf,
    /// Directory in which the measured programs store their data. It must be on a disk, not on a tmpfs.
    #[arg(long, default_value = "target")]
    pub(super) dir: PathBuf,
}

impl BenchArgs {
    pub(super) fn rounds(&self) -> usize {
        self.rounds
            .unwrap_or(if self.what == Benchmark::Summary { 5 } else { 3 })
    }

    pub(super) fn seconds(&self) -> u64 {
        self.seconds.unwrap_or(4)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Benchmark {
    /// Compare Hearth's services with similar products, and print one summary table. Builds etcd with Go, and
    /// takes about 40 minutes.
    Summary,
    /// Measure Aegis's remote authorization decisions and policy changes. Ignores all options.
    Aegis,
    /// Compare Chainfire with etcd.
    Chainfire,
    /// Compare FlashDNS with NSD and Knot. Needs root. Uses --rounds, --seconds, --records, --primary-only,
    /// --hearthd and --dir.
    Dns,
    /// Measure a change to one security group rule on a node with 1000 ports. Needs root. Ignores all
    /// options.
    Firewall,
    /// Compare FlareDB with etcd, PostgreSQL, and FlareDB's storage engine used without a server.
    Flaredb,
    /// Measure requests and an idle agent with thousands of stopped VMs. Needs root. Uses only --hearth and --vms.
    Fleet,
    /// Measure the import of Keycloak realms with 5000 and 50000 users. Needs root. Uses only --hearth.
    Realm,
    /// Measure the placement decisions per second of PlasmaVMC's scheduler. Uses only --seconds.
    Scheduler,
    /// Compare Aegis's token grants per CPU-second with Keycloak's. Needs root, and `. scripts/tools.sh &&
    /// install_keycloak` in the same shell. Uses only --rounds, --seconds and --hearth.
    Tokens,
    /// On the cluster running on this host, compare VM start time and disk and network throughput with plain
    /// QEMU, measure snapshots, and compare backups with restic. Needs root and 28 GiB of disk space. Uses
    /// only --rounds, --hearth, --dir, --parts and --gib.
    Vm,
}

/// What the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Load {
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
    /// All clients watch the same prefix while one writer writes to it. Measures the events delivered.
    Watch,
}

/// A part of the `summary` benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum SummaryPart {
    Chainfire,
    /// Compare Chainfire with etcd for one client, resuming watchers, a large deletion and 1 GiB of data.
    ChainfireScale,
    /// Compare Chainfire with etcd as the store of kube-apiserver.
    Kubernetes,
    Flaredb,
    /// Measure how the cost of FlareDB's gets and short scans grows with the data.
    FlaredbScale,
    /// Measure FlareDB under go-ycsb, raw and with transactions.
    FlaredbYcsb,
    Dns,
    Aegis,
    /// Measure a one-node cloud while it is idle, and then while it creates VMs. Needs root.
    Cloud,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum VmPart {
    Start,
    Throughput,
    Backup,
    Import,
    /// Needs room for 50 VMs of 256 MiB.
    Containers,
    /// Needs a cluster with `plasmavmc.scrub_interval_s = 1`.
    Scrub,
    /// Needs a cluster of two nodes on this host, with nothing else on its loopback interface.
    Migration,
}
