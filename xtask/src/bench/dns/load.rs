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

use super::servers::{Place, Product, Server, zone};

const EDITS: u32 = 100;
/// Number of names that the edits cycle through.
const EDITED_NAMES: u32 = 1000;
/// Query rate during latency measurements.
pub(super) const PACE: u32 = 10_000;
const CONNECTIONS: &str = "20";
const OUTSTANDING: &str = "400";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Load {
    /// Address queries for existing names, over UDP.
    Found,
    /// Queries for names that do not exist, over UDP.
    Missing,
    /// Address queries for existing names, over TCP.
    Stream,
}

impl Load {
    pub(super) const ALL: [Self; 3] = [Self::Found, Self::Missing, Self::Stream];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Found => "names, UDP",
            Self::Missing => "no names, UDP",
            Self::Stream => "names, TCP",
        }
    }
}

/// A server's query throughput, and the rate of concurrent edits.
pub(super) struct Rate {
    pub(super) per_cpu_second: f64,
    pub(super) edits_per_second: f64,
}

/// Response latency at [`PACE`].
pub(super) struct Latency {
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
}

/// Measures throughput at the maximum query rate, and then latency at a fixed rate.
pub(super) fn measure(
    server: &Server,
    questions: &Path,
    load: Load,
    length: Duration,
    editor: Option<&mut Editor>,
) -> Result<(Rate, Latency)> {
    let work = || {
        Ok((
            flood(server, questions, load, length)?,
            pace(server, questions, load, length)?,
        ))
    };
    let Some(editor) = editor else { return work() };
    let ((mut rate, latency), edits_per_second) = editor.edit_during(work)?;
    rate.edits_per_second = edits_per_second;
    Ok((rate, latency))
}

fn dnsperf(server: &Server, questions: &Path, load: Load, length: Duration, more: &[&str]) -> Result<String> {
    let mut command = Command::new("dnsperf");
    command
        .args([
            "-s",
            "127.0.0.1",
            "-e",
            "-t",
            "1",
            "-T",
            "1",
            "-q",
            OUTSTANDING,
            "-p",
        ])
        .arg(server.port.to_string())
        .arg("-l")
        .arg(length.as_secs().to_string())
        .arg("-d")
        .arg(questions)
        .args(more);
    if load == Load::Stream {
        command.args(["-m", "tcp", "-c", CONNECTIONS]);
    }
    let out = command.output().context("cannot run dnsperf")?;
    let said = String::from_utf8_lossy(&out.stdout).into_owned();
    ensure!(
        out.status.success(),
        "dnsperf: {said}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(said)
}

pub(super) fn flood(server: &Server, questions: &Path, load: Load, length: Duration) -> Result<Rate> {
    let before = server.cpu()?;
    // Without a rate limit, dnsperf 2.10 pauses between queries over TCP.
    let said = dnsperf(server, questions, load, length, &["-Q", "10000000"])?;
    let used = server.cpu()? - before;
    let code = if load == Load::Missing {
        "NXDOMAIN"
    } else {
        "NOERROR"
    };
    Ok(Rate {
        per_cpu_second: completed(&said, code)? / used.as_secs_f64(),
        edits_per_second: 0.0,
    })
}

/// The number of responses in dnsperf's report. All must have the response code `code`.
pub(super) fn completed(report: &str, code: &str) -> Result<f64> {
    let line = |mark: &str| {
        report
            .lines()
            .find_map(|line| Some(line.split_once(mark)?.1.trim()))
    };
    let completed = line(" completed:").and_then(|rest| rest.split(' ').next());
    let completed = completed.context("dnsperf says nothing of its queries")?;
    let codes = line("Response codes:").unwrap_or_default();
    ensure!(
        codes.starts_with(&format!("{code} {completed} (")),
        "{completed} answers, and not all are {code}: {codes}"
    );
    Ok(completed.parse()?)
}

fn pace(server: &Server, questions: &Path, load: Load, length: Duration) -> Result<Latency> {
    let said = dnsperf(server, questions, load, length, &["-v", "-Q", &PACE.to_string()])?;
    // A response line looks like `> NOERROR h1.z1000.example. A 0.000147`.
    let answers = said.lines().filter(|line| line.starts_with("> "));
    let seconds = answers.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    let mut micros: Vec<f64> = seconds.map(|seconds| seconds * 1e6).collect();
    micros.sort_by(f64::total_cmp);
    let at = |percent: usize| micros.get(micros.len() * percent / 100).copied();
    Ok(Latency {
        p50_us: at(50).context("no answer")?,
        p99_us: at(99).context("no answer")?,
    })
}

/// Changes records while the queries run.
pub(super) enum Editor<'a> {
    /// Sends dynamic updates through the stdin of a running `nsupdate`.
    Updates { child: Child, zone: String },
    /// Publishes VM names in Chainfire, as PlasmaVMC does when a VM starts.
    Machines { store: Client, runtime: &'a Runtime },
}

impl Drop for Editor<'_> {
    fn drop(&mut self) {
        if let Self::Updates { child, .. } = self {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl<'a> Editor<'a> {
    /// Creates an editor for the zone that has `records` records. Returns `None` if `records` is `None` or
    /// the server does not accept edits.
    pub(super) fn new(
        server: &Server,
        place: &Place,
        runtime: &'a Runtime,
        records: Option<usize>,
    ) -> Result<Option<Self>> {
        let Some(records) = records.filter(|_| server.product.takes_edits()) else {
            return Ok(None);
        };
        if server.product == Product::FlashDns {
            let store = place.store()?;
            return Ok(Some(Self::Machines { store, runtime }));
        }
        let zone = zone(records);
        let mut child = Command::new("nsupdate")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()?;
        let input = child.stdin.as_mut().context("nsupdate has no input")?;
        writeln!(input, "server 127.0.0.1 {}", server.port)?;
        Ok(Some(Self::Updates { child, zone }))
    }

    fn edit(&mut self, n: u32) -> Result<()> {
        let [.., a, b] = n.to_be_bytes();
        let n = n % EDITED_NAMES;
        match self {
            Self::Updates { child, zone } => {
                let input = child.stdin.as_mut().context("nsupdate has no input")?;
                writeln!(
                    input,
                    "zone {zone}\nupdate delete vm{n}.{zone} A\nupdate add vm{n}.{zone} 30 A 10.77.{a}.{b}\nsend"
                )?;
            }
            Self::Machines { store, runtime } => {
                let published = PublishedName {
                    project: "default".parse()?,
                    name: format!("vm{n}").parse()?,
                    vm: "0190d0c0-0000-7000-8000-000000000001".parse()?,
                    addresses: vec![[10, 77, a, b].into()],
                    ttl_s: DEFAULT_TTL_S,
                    network: 0,
                };
                runtime.block_on(store.put(published.key(), published.value()?))?;
            }
        }
        Ok(())
    }

    /// Edits at [`EDITS`] while `work` runs. Also returns the achieved rate, which can be lower on a busy
    /// host.
    fn edit_during<T>(&mut self, work: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let edits = scope.spawn(|| -> Result<f64> {
                let begin = Instant::now();
                let mut made = 0;
                while !over.load(Ordering::Relaxed) {
                    self.edit(made)?;
                    made += 1;
                    let next = begin + Duration::from_secs(1) * made / EDITS;
                    std::thread::sleep(next.saturating_duration_since(Instant::now()));
                }
                Ok(f64::from(made) / begin.elapsed().as_secs_f64())
            });
            let done = work();
            over.store(true, Ordering::Relaxed);
            let rate = edits.join().map_err(|_| anyhow!("the editor panicked"))??;
            Ok((done?, rate))
        })
    }
}
