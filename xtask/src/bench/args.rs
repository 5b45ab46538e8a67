//! The command line of `cargo xtask bench`.

use std::path::PathBuf;

/// What to measure.
#[derive(clap::Args, Debug)]
pub(crate) struct BenchArgs {
    #[arg(value_enum)]
    pub(super) what: Benchmark,
    /// Interleaved rounds; the median is shown (default: 3; for `summary`, 5).
    #[arg(long)]
    pub(super) rounds: Option<usize>,
    /// Seconds for each measurement (default: 4; for FlareDB in `summary`, 10).
    #[arg(long)]
    pub(super) seconds: Option<u64>,
    /// Only these parts of the summary.
    #[arg(long, value_enum)]
    pub(super) part: Vec<SummaryPart>,
    /// Fail if a ratio of the summary is a quarter below the one in docs/benchmarks.md.
    #[arg(long)]
    pub(super) check: bool,
    /// Only these loads (put, get, serializable-get, txn, range-1000, watch); all when left out.
    #[arg(long, value_enum)]
    pub(super) load: Vec<Load>,
    /// Only these numbers of clients.
    #[arg(long)]
    pub(super) clients: Vec<usize>,
    /// Only these numbers of members.
    #[arg(long)]
    pub(super) members: Vec<usize>,
    /// Only zones of these numbers of records.
    #[arg(long)]
    pub(super) records: Vec<usize>,
    /// For `dns`: only the table of primary zones beside Knot, with DNSSEC and updates.
    #[arg(long)]
    pub(super) primary_only: bool,
    /// The hearthd to measure; `./hearth build` builds the default.
    #[arg(long, default_value = "target/release/hearthd")]
    pub(super) hearthd: PathBuf,
    /// The command line of the platform that runs, for `vm`; or that is started, for `realm`.
    #[arg(long, default_value = "target/release/hearth")]
    pub(super) hearth: PathBuf,
    /// The parts of `vm` to run.
    #[arg(long, value_delimiter = ',', default_value = "start,throughput,backup")]
    pub(super) parts: Vec<VmPart>,
    /// Disk sizes of snapshots and backups, for `vm`, in ascending order.
    #[arg(long, value_delimiter = ',', default_value = "1,10", value_parser = clap::value_parser!(u32).range(1..=10))]
    pub(super) gib: Vec<u32>,
    /// The etcd to compare with: Debian's, or one built from source.
    #[arg(long, default_value = "etcd")]
    pub(super) etcd: PathBuf,
    /// Folder of PostgreSQL's programs, for `flaredb`.
    #[arg(long, default_value = "/usr/lib/postgresql/15/bin")]
    pub(super) postgres: PathBuf,
    /// Folder for the data of all, on a disk.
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
    /// Every client watches the same prefix, one writer writes: events delivered.
    Watch,
}

/// A part of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum SummaryPart {
    Chainfire,
    Flaredb,
    Dns,
    Aegis,
    /// An idle one-node cloud, then VM creation. Needs root.
    Cloud,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(super) enum VmPart {
    Start,
    Throughput,
    Backup,
}
