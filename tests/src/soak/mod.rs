//! The soak test: runs combinations of requests and faults on a real cluster, and checks the results against
//! a model. See `docs/guides/soak.md`.
//!
//! A script consists of events, which affect a machine, and of lanes. A lane is a sequence of steps on one VM
//! in a project of its own, and runs in parallel with the other lanes.
//!
//! ```text
//!  pairs, random ──script──> runner ──steps──> project ──> group ──requests──> the API
//!                              └──> events                   └──> check: model == API, guest, files, DNS
//! ```

mod action;
mod api;
mod check;
mod cluster;
mod disk;
mod events;
mod export;
mod group;
mod guest;
mod host_events;
mod interrupt;
mod model;
mod mutex;
mod pairs;
mod polling;
mod project;
mod random;
mod records;
mod report;
mod requests;
mod runner;
mod script;
mod shorten;
mod upgrade;
pub mod writer;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Parser, Subcommand};

use self::cluster::{Cluster, PROXY_PORT};
use self::events::SPARE_MACHINE;
use self::polling::should_stop;
use self::records::Records;
use self::report::{Failure, Journal};
use self::runner::Runner;
use self::script::{Event, Line, Step};
pub use self::upgrade::{Scenario, run_from};
use crate::machines::Machines;
use crate::{Cmd, Requirement, store};

/// The soak's command line.
#[derive(Debug, Parser)]
pub struct Args {
    #[command(subcommand)]
    mode: Mode,
    /// How many lanes run at once
    #[arg(long, global = true, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    workers: u16,
    /// Seconds to spend on shortening the scripts of failures
    #[arg(long, global = true, default_value_t = 180, value_name = "SECONDS")]
    shorten: u64,
    /// Start the cluster with the programs of an earlier release, for scripts with `upgrade`
    #[arg(long, global = true, value_name = "DIRECTORY")]
    from: Option<PathBuf>,
    /// Print every step
    #[arg(long, global = true)]
    verbose: bool,
}

#[derive(Debug, Subcommand)]
enum Mode {
    /// Run every ordered pair of actions, one after the other and overlapping
    Pairs(pairs::Selection),
    /// Run random requests between reboots, power cuts and other events
    Random {
        /// The first seed (default: a new one)
        #[arg(long)]
        seed: Option<u64>,
        /// Go on with further seeds until this time has passed
        #[arg(long, default_value_t = 0)]
        minutes: u64,
        /// Leave out the events and crashes
        #[arg(long)]
        no_events: bool,
    },
    /// Run a script, such as that of a failure
    Replay { script: PathBuf },
}

/// Parses the command-line arguments and calls [`run`].
pub fn run_with<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Result<()> {
    run(&Args::try_parse_from(["soak"].into_iter().chain(arguments))?)
}

/// Runs the soak test, and prints each failure with the script that reproduces it. Returns an error if there
/// were any failures.
pub fn run(args: &Args) -> Result<()> {
    interrupt::listen()?;
    let output = output_directory()?;
    let failures = match &args.mode {
        Mode::Pairs(selection) => args.execute(&pairs_script(selection)?, Some(&output))?,
        Mode::Random {
            seed,
            minutes,
            no_events,
        } => {
            let deadline = Instant::now() + Duration::from_secs(60 * minutes);
            let first_seed = seed.unwrap_or_else(|| rand::random::<u32>().into());
            let mut failures = vec![];
            for seed in first_seed.. {
                println!("seed {seed}");
                let script = random::script(seed, !no_events);
                let logs = output.join(seed.to_string());
                for mut failure in args.execute(&script, Some(&logs))? {
                    failure.step = format!("seed {seed}, {}", failure.step);
                    failures.push(failure);
                }
                if should_stop(deadline) {
                    break;
                }
            }
            failures
        }
        Mode::Replay { script } => {
            let text =
                fs::read_to_string(script).with_context(|| format!("cannot read {}", script.display()))?;
            args.execute(&script::parse(&text)?, Some(&output))?
        }
    };
    args.report(&failures, &output)
}

/// Returns a script with one lane for each batch of the selected pairs.
fn pairs_script(selection: &pairs::Selection) -> Result<Vec<Line>> {
    // Join the other machines as compute-only, because one control-plane node causes a third of the load of
    // three.
    let mut script = vec![
        Line::Event(Event::JoinCompute, 2),
        Line::Event(Event::JoinCompute, 3),
    ];
    let batches = selection.batches();
    ensure!(
        !batches.is_empty(),
        "no pair matches; choose other actions or states"
    );
    println!("{} pairs", batches.concat().len());
    for (index, batch) in batches.into_iter().enumerate() {
        // Lanes start in name order, so the `index % 7` prefix varies which actions run at the same time.
        let lane = format!("{}-{index}", index % 7);
        script.push(Line::Lane(lane.clone(), Step::Create(selection.storage)));
        for pair in batch {
            script.push(Line::Lane(lane.clone(), Step::Pair(pair)));
        }
    }
    Ok(script)
}

fn output_directory() -> Result<PathBuf> {
    Ok(crate::target_dir()?.join(format!("soak-{}", std::process::id())))
}

impl Args {
    /// Runs `body` on a new cluster. It runs on a separate thread, because that thread enters new namespaces.
    fn with_cluster(&self, body: impl FnOnce(&mut Runner<'_>) -> Result<()> + Send) -> Result<()> {
        let scenario = |machines: &Machines| {
            if let Some(programs) = &self.from {
                for number in 1..SPARE_MACHINE {
                    machines
                        .get(number.into())?
                        .install(std::path::absolute(programs.join("hearth"))?);
                }
            }
            let cluster = Cluster::start(machines, Journal::new(self.verbose))?;
            let mut runner = Runner::new(&cluster, self.workers.into())?;
            if self.from.is_some() {
                Records::wait_until_served(&cluster.api(machines.get(1)?, PROXY_PORT, "/v1")?)?;
            }
            body(&mut runner)
        };
        let needs = [
            store::NEEDS_ETCDCTL,
            Requirement::Program("mkfs.ext4", "e2fsprogs"),
            Requirement::Program("gcc", "build-essential"),
        ];
        let outcome = std::thread::scope(|scope| {
            scope
                .spawn(|| Machines::scenario_in_memory(SPARE_MACHINE, &needs, scenario))
                .join()
        });
        outcome.map_err(|_| anyhow!("the soak panicked"))?
    }

    fn execute(&self, script: &[Line], logs: Option<&Path>) -> Result<Vec<Failure>> {
        self.collect_failures(logs, |runner| {
            runner.run(script)?;
            runner.check_end()
        })
    }

    /// Runs `body` on a new cluster. After a failure, the machines' logs are copied to `logs`.
    fn collect_failures(
        &self,
        logs: Option<&Path>,
        body: impl FnOnce(&mut Runner<'_>) -> Result<()> + Send,
    ) -> Result<Vec<Failure>> {
        let mut failures = vec![];
        self.with_cluster(|runner| {
            let cluster = runner.cluster;
            if let Err(error) = body(runner) {
                cluster.journal.fail(None, "the cluster", &error);
            }
            failures = cluster.journal.take_failures();
            cluster.journal.print_counts();
            if let Some(logs) = logs
                && !failures.is_empty()
            {
                fs::create_dir_all(logs)?;
                let copy = Cmd::new("sh").arg("-c").arg(r#"cp -r --parents m*/d/log "$0""#);
                copy.arg(logs).dir(cluster.machines.path()).ok()?;
            }
            Ok(())
        })?;
        Ok(failures)
    }

    fn report(&self, failures: &[Failure], output: &Path) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(self.shorten);
        let from_flag = self
            .from
            .as_ref()
            .map(|programs| format!(" --from {}", programs.display()))
            .unwrap_or_default();
        let mut report = String::new();
        for (index, failure) in failures.iter().enumerate() {
            let script = script::print(&self.shrink_script(failure, deadline)?);
            let file = output.join(format!("{}.soak", index + 1));
            fs::write(&file, format!("# {}\n{script}", failure.step))?;
            report += &format!(
                "\n{}: {}\n{script}cargo xtask soak replay {}{from_flag}\n",
                failure.step,
                failure.message,
                file.display()
            );
        }
        print!("{report}");
        // Repeat the cause in the error, because a script can be longer than the output that `./test` shows.
        if let Some(Failure { step, message, .. }) = failures.first() {
            bail!(
                "{} failures; their scripts and the logs are in {}. The first: {step}: {message}",
                failures.len(),
                output.display()
            );
        }
        ensure!(!interrupt::is_requested(), "interrupted");
        Ok(())
    }

    /// Shrinks a failure's script to a shorter one that fails in the same way, giving up at the deadline.
    fn shrink_script(&self, failure: &Failure, deadline: Instant) -> Result<Vec<Line>> {
        if should_stop(deadline) {
            return Ok(failure.script.clone());
        }
        println!("shortening the script of: {}", failure.step);
        let is_same_failure =
            |failures: Vec<Failure>| failures.iter().any(|other| other.kind() == failure.kind());
        // The joins at the start build the cluster, so they are always kept.
        let join_count = failure
            .script
            .iter()
            .take_while(|line| matches!(line, Line::Event(event, _) if event.is_join()))
            .count();
        let (joins, rest) = failure.script.split_at(join_count);
        let mut rest = rest.to_vec();
        // A script with only requests leaves the cluster unchanged, so all such attempts can share one
        // cluster.
        let mut requests = rest.clone();
        requests.retain(|line| matches!(line, Line::Lane(_, step) if !step.crashes()));
        let mut needs_events = true;
        // That works only if the failing line, which is the last, is itself a request.
        if self.from.is_none() && requests.last() == rest.last() {
            self.with_cluster(|runner| {
                runner.run(joins)?;
                let mut fails = |lines: &[Line]| {
                    if should_stop(deadline) || runner.run(lines).is_err() {
                        return None;
                    }
                    Some(is_same_failure(runner.cluster.journal.take_failures()))
                };
                if requests == rest || fails(&requests) == Some(true) {
                    rest = shorten::shorten(requests, fails);
                    needs_events = false;
                }
                Ok(())
            })?;
        }
        // Otherwise, each attempt needs a new cluster.
        if needs_events {
            let attempt = |lines: &[Line]| {
                if should_stop(deadline) {
                    return None;
                }
                let outcome = self.execute(&[joins, lines].concat(), None);
                Some(outcome.is_ok_and(is_same_failure))
            };
            rest = shorten::shorten(rest, attempt);
        }
        Ok([joins, &rest].concat())
    }
}
