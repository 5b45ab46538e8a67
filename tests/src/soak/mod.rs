//! The soak test: runs combinations of requests and faults on a real cluster, and checks the results against
//! a model. See `docs/guides/soak.md`.
//!
//! A script consists of events, which affect a machine, and of lanes. A lane is a sequence of steps on one VM
//! in a project of its own, and runs in parallel with the other lanes. A pair is a step that combines two
//! actions. The script of each failure is shortened to the lines that are needed to reproduce it.
//!
//! ```text
//!  pairs, random ──script──> runner ──steps──> project ──> group ──requests──> the API
//!                              └──> events, damage           └──> check: model == API, guest, files, DNS
//! ```

mod action;
mod api;
mod check;
mod cluster;
mod damage;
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

/// The lanes of a `pairs` run are dealt into this many groups, which start one after the other.
const LANE_START_GROUPS: usize = 7;

/// The soak's command line.
#[derive(Debug, Parser)]
pub struct Args {
    #[command(subcommand)]
    mode: Mode,
    /// Number of lanes to run in parallel (a lane is a sequence of steps on one VM)
    #[arg(long, global = true, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    workers: u16,
    /// Time limit for reducing failing scripts to the lines that reproduce the failure
    #[arg(long, global = true, default_value_t = 180, value_name = "SECONDS")]
    shorten: u64,
    /// Start the cluster with an earlier release's binaries from this directory, for scripts with `upgrade`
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
        /// The first seed (default: a random one)
        #[arg(long)]
        seed: Option<u64>,
        /// Keep running further seeds for this many minutes (0 runs one seed)
        #[arg(long, default_value_t = 0)]
        minutes: u64,
        /// Run only requests, without crashes or machine events such as reboots and power cuts
        #[arg(long)]
        no_events: bool,
    },
    /// Run a script file, such as one saved after a failure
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
    let output_dir = output_directory()?;
    let failures = match &args.mode {
        Mode::Pairs(selection) => args.run_script(&pairs_script(selection)?, Some(&output_dir))?,
        Mode::Random {
            seed,
            minutes,
            no_events,
        } => {
            let has_events = !no_events;
            args.run_random(*seed, *minutes, has_events, &output_dir)?
        }
        Mode::Replay { script } => {
            let text =
                fs::read_to_string(script).with_context(|| format!("cannot read {}", script.display()))?;
            args.run_script(&script::parse(&text)?, Some(&output_dir))?
        }
    };
    args.report(&failures, &output_dir)
}

/// Returns a script with one lane for each batch of the selected pairs.
fn pairs_script(selection: &pairs::Selection) -> Result<Vec<Line>> {
    // The other machines join as compute-only nodes, because each control-plane node adds load to the host.
    let mut script = vec![
        Line::Event(Event::JoinCompute, 2),
        Line::Event(Event::JoinCompute, 3),
    ];
    // The damage comes first, because it would have to wait for all lanes and keep their VMs.
    script.extend(selection.damage().into_iter().map(Line::Damage));
    let batches = selection.batches();
    ensure!(
        !batches.is_empty(),
        "no pair matches; choose other actions or states"
    );
    println!("{} pairs", batches.concat().len());
    for (index, batch) in batches.into_iter().enumerate() {
        // Lanes start in the order of their names, and neighbouring batches have similar actions. Naming a
        // lane after its start group separates the neighbours, so that different actions run at once.
        let start_group = index % LANE_START_GROUPS;
        let lane = format!("{start_group}-{index}");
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
    /// Runs a random script for each seed from `first_seed` on, until `minutes` have passed. At least one
    /// script runs.
    fn run_random(
        &self,
        first_seed: Option<u64>,
        minutes: u64,
        has_events: bool,
        output_dir: &Path,
    ) -> Result<Vec<Failure>> {
        let deadline = Instant::now() + Duration::from_secs(60 * minutes);
        let first_seed = first_seed.unwrap_or_else(|| rand::random::<u32>().into());
        let mut failures = vec![];
        for seed in first_seed.. {
            println!("seed {seed}");
            let script = random::script(seed, has_events);
            let log_dir = output_dir.join(seed.to_string());
            for mut failure in self.run_script(&script, Some(&log_dir))? {
                failure.step = format!("seed {seed}, {}", failure.step);
                failures.push(failure);
            }
            if should_stop(deadline) {
                break;
            }
        }
        Ok(failures)
    }

    /// Runs `body` on a new cluster. A separate thread does the work, so that the calling thread does not
    /// enter the cluster's namespaces.
    fn with_cluster(&self, body: impl FnOnce(&mut Runner<'_>) -> Result<()> + Send) -> Result<()> {
        let scenario = |machines: &Machines| {
            // The spare machine is the last one, and never joins the cluster. With `--from`, all the other
            // machines start with an earlier release.
            if let Some(programs) = &self.from {
                let hearth = std::path::absolute(programs.join("hearth"))?;
                for number in 1..SPARE_MACHINE {
                    machines.get(number.into())?.install(hearth.clone());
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
        // Machines are numbered from 1, and the spare one is the last.
        let machine_count = SPARE_MACHINE;
        let outcome = std::thread::scope(|scope| {
            scope
                .spawn(|| Machines::scenario_in_memory(machine_count, &needs, scenario))
                .join()
        });
        outcome.map_err(|_| anyhow!("the soak panicked"))?
    }

    /// Runs a script on a new cluster, and returns its failures.
    fn run_script(&self, script: &[Line], log_dir: Option<&Path>) -> Result<Vec<Failure>> {
        self.collect_failures(log_dir, |runner| {
            runner.run(script)?;
            runner.check_end()
        })
    }

    /// Runs `body` on a new cluster, and returns the failures. If there are any, the machines' logs are
    /// copied to `log_dir`.
    fn collect_failures(
        &self,
        log_dir: Option<&Path>,
        body: impl FnOnce(&mut Runner<'_>) -> Result<()> + Send,
    ) -> Result<Vec<Failure>> {
        let mut failures = vec![];
        self.with_cluster(|runner| {
            let cluster = runner.cluster;
            if let Err(error) = body(runner) {
                let project = None;
                cluster.journal.fail(project, "the cluster", &error);
            }
            failures = cluster.journal.take_failures();
            cluster.journal.print_counts();
            if let Some(log_dir) = log_dir
                && !failures.is_empty()
            {
                fs::create_dir_all(log_dir)?;
                // Copy each machine's `m<N>/d/log` under the same relative path. `$0` is the destination.
                let copy = Cmd::new("sh").arg("-c").arg(r#"cp -r --parents m*/d/log "$0""#);
                copy.arg(log_dir).dir(cluster.machines.path()).ok()?;
            }
            Ok(())
        })?;
        Ok(failures)
    }

    /// Shortens, saves and prints the script of each failure. Returns an error if there is any failure.
    fn report(&self, failures: &[Failure], output_dir: &Path) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(self.shorten);
        let from_flag = self
            .from
            .as_ref()
            .map(|programs| format!(" --from {}", programs.display()))
            .unwrap_or_default();
        let mut report = String::new();
        for (index, failure) in failures.iter().enumerate() {
            let script = script::print(&self.shorten_script(failure, deadline)?);
            let file = output_dir.join(format!("{}.soak", index + 1));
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
                output_dir.display()
            );
        }
        ensure!(!interrupt::is_requested(), "interrupted");
        Ok(())
    }

    /// Reduces a failure's script to a shorter one that fails in the same way, giving up at the deadline.
    fn shorten_script(&self, failure: &Failure, deadline: Instant) -> Result<Vec<Line>> {
        if should_stop(deadline) {
            return Ok(failure.script.clone());
        }
        println!("shortening the script of: {}", failure.step);
        // The joins at the start build the cluster, so they are always kept.
        let join_count = failure
            .script
            .iter()
            .take_while(|line| matches!(line, Line::Event(event, _) if event.is_join()))
            .count();
        let (joins, lines) = failure.script.split_at(join_count);
        let shortened = match self.shorten_on_one_cluster(failure, joins, lines, deadline)? {
            Some(shortened) => shortened,
            None => self.shorten_on_new_clusters(failure, joins, lines, deadline),
        };
        Ok([joins, shortened.as_slice()].concat())
    }

    /// Shortens `lines` after leaving out their events and crashes. Plain requests leave the cluster
    /// unchanged, so all attempts can share one cluster. Returns `None` if the failure cannot be reproduced
    /// this way.
    fn shorten_on_one_cluster(
        &self,
        failure: &Failure,
        joins: &[Line],
        lines: &[Line],
        deadline: Instant,
    ) -> Result<Option<Vec<Line>>> {
        let mut requests = lines.to_vec();
        requests.retain(|line| matches!(line, Line::Lane(_, step) if !step.crashes()));
        // The last line is the one that failed, so it must not have been left out.
        let keeps_failing_line = requests.last() == lines.last();
        let is_upgrade_run = self.from.is_some();
        if is_upgrade_run || !keeps_failing_line {
            return Ok(None);
        }

        let has_only_requests = requests == lines;
        let mut shortened = None;
        self.with_cluster(|runner| {
            runner.run(joins)?;
            // Returns whether the failure recurs, or `None` to end the search.
            let mut failure_recurs = |attempt: &[Line]| {
                if should_stop(deadline) || runner.run(attempt).is_err() {
                    return None;
                }
                Some(failure.recurs_in(&runner.cluster.journal.take_failures()))
            };
            // If no line was left out, the original run has already shown that these lines fail.
            let fails_with_requests_alone = has_only_requests || failure_recurs(&requests) == Some(true);
            if fails_with_requests_alone {
                shortened = Some(shorten::shorten(requests, failure_recurs));
            }
            Ok(())
        })?;
        Ok(shortened)
    }

    /// Shortens `lines` with a new cluster for each attempt.
    fn shorten_on_new_clusters(
        &self,
        failure: &Failure,
        joins: &[Line],
        lines: &[Line],
        deadline: Instant,
    ) -> Vec<Line> {
        // Returns whether the failure recurs, or `None` to end the search.
        let failure_recurs = |attempt: &[Line]| {
            if should_stop(deadline) {
                return None;
            }
            let log_dir = None;
            let outcome = self.run_script(&[joins, attempt].concat(), log_dir);
            Some(outcome.is_ok_and(|failures| failure.recurs_in(&failures)))
        };
        shorten::shorten(lines.to_vec(), failure_recurs)
    }
}
