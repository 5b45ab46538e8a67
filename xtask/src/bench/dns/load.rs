//! Generates queries with `dnsperf`, and optionally edits records at the same time.

use std::{
    io::Write,
    path::Path,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use chainfire_client::Client;
use plasmavmc_client::names::{DEFAULT_TTL_S, PublishedName};
use tokio::runtime::Runtime;

use super::dnsperf_report::DnsperfReport;
use super::servers::{DnsEnv, Product, Server, zone};

const EDITS_PER_SECOND: u32 = 100;
/// Number of names that the edits cycle through.
const EDITED_NAMES: u32 = 1000;
/// Query rate during latency measurements.
pub(super) const LATENCY_QUERIES_PER_SECOND: u32 = 10_000;
const TCP_CONNECTIONS: &str = "20";
const MAX_OUTSTANDING_QUERIES: &str = "400";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Load {
    /// Address queries for existing names, over UDP.
    Found,
    /// Queries for names that do not exist, over UDP.
    Missing,
    /// Address queries for existing names, over TCP.
    FoundOverTcp,
}

impl Load {
    pub(super) const ALL: [Self; 3] = [Self::Found, Self::Missing, Self::FoundOverTcp];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Found => "names, UDP",
            Self::Missing => "no names, UDP",
            Self::FoundOverTcp => "names, TCP",
        }
    }
}

/// A server's query throughput, and the rate of concurrent edits.
pub(super) struct Rate {
    /// Queries answered per second of the server's CPU time.
    pub(super) per_cpu_second: f64,
    pub(super) edits_per_second: f64,
}

/// Response latency at [`LATENCY_QUERIES_PER_SECOND`].
pub(super) struct Latency {
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
}

/// Measures throughput at the maximum query rate, and then latency at a fixed rate. If `editor` is given, it
/// changes records during both.
pub(super) fn measure(
    server: &Server,
    query_file: &Path,
    load: Load,
    duration: Duration,
    editor: Option<&mut Editor>,
) -> Result<(Rate, Latency)> {
    let run_queries = || -> Result<(Rate, Latency)> {
        let rate = measure_throughput(server, query_file, load, duration)?;
        let latency = measure_latency(server, query_file, load, duration)?;
        Ok((rate, latency))
    };
    let Some(editor) = editor else {
        return run_queries();
    };
    let ((mut rate, latency), edits_per_second) = editor.edit_during(run_queries)?;
    rate.edits_per_second = edits_per_second;
    Ok((rate, latency))
}

/// Runs `dnsperf` against `server`, and returns its report.
fn dnsperf(
    server: &Server,
    query_file: &Path,
    load: Load,
    duration: Duration,
    extra_args: &[&str],
) -> Result<String> {
    let mut command = Command::new("dnsperf");
    command
        .args(["-s", "127.0.0.1"])
        // Use EDNS, a timeout of one second, and one thread.
        .args(["-e", "-t", "1", "-T", "1"])
        .args(["-q", MAX_OUTSTANDING_QUERIES])
        .args(["-p", &server.port.to_string()])
        .args(["-l", &duration.as_secs().to_string()])
        .arg("-d")
        .arg(query_file)
        .args(extra_args);
    if load == Load::FoundOverTcp {
        command.args(["-m", "tcp", "-c", TCP_CONNECTIONS]);
    }
    let out = command.output().context("cannot run dnsperf")?;
    let report = String::from_utf8_lossy(&out.stdout).into_owned();
    ensure!(
        out.status.success(),
        "dnsperf: {report}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(report)
}

pub(super) fn measure_throughput(
    server: &Server,
    query_file: &Path,
    load: Load,
    duration: Duration,
) -> Result<Rate> {
    let before = server.cpu_time()?;
    // Without a rate limit, dnsperf 2.10 pauses between queries over TCP. So set a limit (`-Q`) that is too
    // high to be reached.
    let report = dnsperf(server, query_file, load, duration, &["-Q", "10000000"])?;
    let cpu_time = server.cpu_time()? - before;
    let code = if load == Load::Missing {
        "NXDOMAIN"
    } else {
        "NOERROR"
    };
    let responses = DnsperfReport::parse(&report)?.responses_with(code)?;
    Ok(Rate {
        per_cpu_second: responses / cpu_time.as_secs_f64(),
        edits_per_second: 0.0,
    })
}

fn measure_latency(server: &Server, query_file: &Path, load: Load, duration: Duration) -> Result<Latency> {
    let report = dnsperf(
        server,
        query_file,
        load,
        duration,
        &["-v", "-Q", &LATENCY_QUERIES_PER_SECOND.to_string()],
    )?;
    // With `-v`, each response has a line like `> NOERROR h1.z1000.example. A 0.000147`, which ends in its
    // latency in seconds.
    let answers = report.lines().filter(|line| line.starts_with("> "));
    let seconds = answers.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    let mut micros: Vec<f64> = seconds.map(|seconds| seconds * 1e6).collect();
    micros.sort_by(f64::total_cmp);
    let percentile = |percent: usize| micros.get(micros.len() * percent / 100).copied();
    Ok(Latency {
        p50_us: percentile(50).context("no answer")?,
        p99_us: percentile(99).context("no answer")?,
    })
}

/// Changes records while the queries run.
pub(super) enum Editor<'a> {
    /// Sends dynamic updates through the stdin of a running `nsupdate`.
    DynamicUpdates { child: Child, zone: String },
    /// Publishes VM names in Chainfire, as PlasmaVMC does when a VM starts.
    VmNames { store: Client, runtime: &'a Runtime },
}

impl Drop for Editor<'_> {
    fn drop(&mut self) {
        if let Self::DynamicUpdates { child, .. } = self {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl<'a> Editor<'a> {
    /// Creates an editor for the zone that has `records` records. Returns `None` if the server does not
    /// accept edits.
    pub(super) fn new(
        server: &Server,
        env: &DnsEnv,
        runtime: &'a Runtime,
        records: usize,
    ) -> Result<Option<Self>> {
        if !server.product.accepts_edits() {
            return Ok(None);
        }
        if server.product == Product::FlashDns {
            let store = env.chainfire_client()?;
            return Ok(Some(Self::VmNames { store, runtime }));
        }
        let zone = zone(records);
        let mut child = Command::new("nsupdate")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()?;
        let input = child.stdin.as_mut().context("nsupdate has no input")?;
        writeln!(input, "server 127.0.0.1 {}", server.port)?;
        Ok(Some(Self::DynamicUpdates { child, zone }))
    }

    /// Gives one of the names a new address. Both are derived from `edit_number`.
    fn edit(&mut self, edit_number: u32) -> Result<()> {
        let [.., high, low] = edit_number.to_be_bytes();
        let vm_name = format!("vm{}", edit_number % EDITED_NAMES);
        match self {
            Self::DynamicUpdates { child, zone } => {
                let input = child.stdin.as_mut().context("nsupdate has no input")?;
                writeln!(
                    input,
                    "zone {zone}\nupdate delete {vm_name}.{zone} A\n\
                     update add {vm_name}.{zone} 30 A 10.77.{high}.{low}\nsend"
                )?;
            }
            Self::VmNames { store, runtime } => {
                let published = PublishedName {
                    project: "default".parse()?,
                    name: vm_name.parse()?,
                    vm: "0190d0c0-0000-7000-8000-000000000001".parse()?,
                    addresses: vec![[10, 77, high, low].into()],
                    ttl_s: DEFAULT_TTL_S,
                    network: 0,
                };
                runtime.block_on(store.put(published.key(), published.value()?))?;
            }
        }
        Ok(())
    }

    /// Edits at [`EDITS_PER_SECOND`] while `work` runs. Also returns the achieved rate, which can be lower on a busy
    /// host.
    fn edit_during<T>(&mut self, work: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let edits = scope.spawn(|| -> Result<f64> {
                let started_at = Instant::now();
                let mut edit_count = 0;
                while !stop.load(Ordering::Relaxed) {
                    self.edit(edit_count)?;
                    edit_count += 1;
                    let next_edit_at = started_at + Duration::from_secs(1) * edit_count / EDITS_PER_SECOND;
                    std::thread::sleep(next_edit_at.saturating_duration_since(Instant::now()));
                }
                Ok(f64::from(edit_count) / started_at.elapsed().as_secs_f64())
            });
            let result = work();
            stop.store(true, Ordering::Relaxed);
            let rate = edits.join().map_err(|_| anyhow!("the editor panicked"))??;
            Ok((result?, rate))
        })
    }
}
