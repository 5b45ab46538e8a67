//! Differential fuzzer: sends the same random requests to etcd and to a Chainfire member. Responses,
//! revisions, error codes and messages, and watch events must be equal. If etcd is not installed, the tests
//! print a message and are skipped.
//!
//! - `./test --full` sends a million requests, to two pairs of servers at a time.
//! - `SEED=N` replays one seed. Use the test level at which it failed.
//! - `CHAINFIRE_FUZZ_ETCD=/path/to/etcd` selects an etcd other than the installed one.
//!
//! Data directories are placed in `/dev/shm` if it exists, because the results do not depend on the disk.
//!
//! The generator omits these cases, mostly because etcd's behaviour in them is accidental:
//! - An open-ended delete (range end `\0`) and a put in one transaction. etcd 3.4 does not notice that both
//!   write the same key, but Chainfire does.
//! - A delete with an inverted range in a transaction. The result is an artefact of etcd's interval tree.
//! - A delete whose range spans `/`. Chainfire refuses it for a caller without a certificate.
//! - Cancelling a watcher that compaction has already cancelled. etcd responds to each such request, and
//!   keeps the watcher's id in use.
//! - Lease expiry, whose timing depends on clocks. `tests/cluster.rs` and the simulation cover it.
//!
//! `known.rs` lists the known differences, each with its reason and the etcd versions that it affects.
#![allow(
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests"
)]

mod known;
mod planted;
mod random;
mod server;
mod users;
mod watching;

use std::{
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use crate::common;
use crate::common::{Cluster, PATIENCE};
use known::Version;
use random::Random;
use server::{Answer, Server, Step, start_etcd};
use watching::Watching;

/// Requests for each seed of a short run.
const STEPS: usize = 2500;
/// Requests for each seed of a long run.
const LONG_STEPS: usize = 25_000;
/// Maximum number of requests between two comparisons of the watchers.
const QUIET: usize = 400;
/// Delay after creating a watcher at a past revision. etcd syncs such watchers every 100 ms, and does not
/// report when one has caught up. A compaction before that would cancel the watcher in etcd but not in
/// Chainfire.
const CATCH_UP: Duration = Duration::from_millis(400);
/// Maximum number of simultaneous watchers.
const WATCHERS: i64 = 12;

/// Creates a temporary directory, in memory if possible.
fn scratch() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        tempfile::tempdir_in(memory).unwrap()
    } else {
        tempfile::tempdir().unwrap()
    }
}

/// Statistics of one completed run.
struct Run {
    refused: usize,
    revision: i64,
    events: usize,
}

/// A freshly started Chainfire member and etcd server.
struct Pair {
    ours: Server,
    theirs: Server,
    version: Version,
    /// How long to wait for watch events to arrive.
    patience: Duration,
    _cluster: Cluster,
    _etcd: server::Etcd,
    _dir: tempfile::TempDir,
}

impl Pair {
    /// Starts both servers. Returns `None` if etcd is not installed.
    async fn start(bug: Option<&str>) -> Option<Pair> {
        // Start one pair at a time, because a port counts as free until its server has bound it.
        static STARTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _turn = STARTING.lock().await;
        let dir = scratch();
        let (etcd, url) = start_etcd(dir.path())?;
        let cluster = Cluster::start_in(scratch(), 1, "bcrypt_cost = 4", bug).await;
        let theirs = Server::new(&url);
        let ours = Server::new(&format!("http://{}", cluster.members[0].client));
        common::eventually("etcd serves", async || theirs.version().await.is_some()).await;
        let version = Version::parse(&theirs.version().await.unwrap());
        Some(Pair {
            ours,
            theirs,
            version,
            patience: PATIENCE,
            _cluster: cluster,
            _etcd: etcd,
            _dir: dir,
        })
    }

    /// Runs `steps` requests generated from `seed`. The error describes the first difference.
    async fn play(&mut self, seed: u64, steps: usize) -> Result<Run, String> {
        let mut random = Random::new(seed);
        let mut watching = Watching::open(&self.ours, &self.theirs, self.patience).await;
        let mut refused = 0;
        let mut revision = 1;
        let mut next_watcher = 1;
        let mut compacted = 0;
        for n in 0..steps {
            let step = Step::random(
                &mut random,
                revision,
                next_watcher,
                self.version.has_range_stream(),
            );
            let failed = |what: String| format!("seed {seed}, step {n}: {step:#?}\n{what}");
            // The events that a watcher gets before it is cancelled depend on how far it has caught up.
            // Comparing first makes sure that all watchers are up to date.
            let about_watchers = matches!(step, Step::Compact(_) | Step::Watch(_) | Step::Unwatch(_));
            if about_watchers || n % QUIET == QUIET - 1 {
                watching.compare(revision).await.map_err(failed)?;
            }
            match &step {
                Step::Watch(create) => {
                    let mut create = create.clone();
                    if watching.has_ended(create.watch_id) {
                        create.watch_id = next_watcher;
                    }
                    if compacted > 0
                        && create.start_revision == compacted
                        && self.version.forgets_deletion_compacted_to()
                    {
                        create.start_revision += 1;
                    }
                    watching.create(&create).await;
                    if (1..=revision).contains(&create.start_revision) {
                        tokio::time::sleep(CATCH_UP).await;
                    }
                    watching.compare(revision).await.map_err(failed)?;
                    next_watcher += 1;
                    if next_watcher > WATCHERS {
                        watching.cancel(next_watcher - WATCHERS).await;
                        // Compare before the next write, whose event would otherwise race with the
                        // cancellation.
                        watching.compare(revision).await.map_err(failed)?;
                    }
                    continue;
                }
                Step::Unwatch(id) => {
                    watching.cancel(*id).await;
                    watching.compare(revision).await.map_err(failed)?;
                    continue;
                }
                _ => {}
            }
            let both = async {
                tokio::join!(
                    known::for_etcd(&step).run(&mut self.theirs),
                    step.clone().run(&mut self.ours)
                )
            };
            let both = tokio::time::timeout(PATIENCE, both).await;
            let (theirs, ours) = both.map_err(|_| failed("no response".into()))?;
            if ours != theirs && known::explained(self.version, &step, &ours, &theirs).is_none() {
                return Err(failed(difference(&ours, &theirs)));
            }
            if let Step::Compact(compaction) = &step
                && !theirs.is_refusal()
            {
                compacted = compaction.revision;
            }
            refused += usize::from(theirs.is_refusal());
            revision = theirs.revision().unwrap_or(revision).max(revision);
        }
        watching.compare(revision).await?;
        Ok(Run {
            refused,
            revision,
            events: watching.events,
        })
    }
}

fn difference(ours: &Answer, theirs: &Answer) -> String {
    let show = |answer: &Answer| {
        let mut text = format!("{answer:?}");
        text.truncate(text.floor_char_boundary(4000));
        text
    };
    format!("Chainfire {}\netcd      {}", show(ours), show(theirs))
}

/// The seed to replay, if `SEED` is set.
fn chosen_seed() -> Option<u64> {
    std::env::var("SEED").ok().map(|text| text.parse().unwrap())
}

/// Runs one seed, and panics on a difference. Returns `false` if etcd is not installed.
async fn run_seed(seed: u64, steps: usize) -> bool {
    let began = Instant::now();
    let Some(mut pair) = Pair::start(None).await else {
        println!("SKIPPED: etcd is not installed (apt install etcd-server)");
        return false;
    };
    let run = pair
        .play(seed, steps)
        .await
        .unwrap_or_else(|difference| panic!("{difference}\n\nto replay: SEED={seed}"));
    let Run {
        refused,
        revision,
        events,
    } = run;
    let seconds = began.elapsed().as_secs();
    println!(
        "seed {seed}, etcd {}: {steps} requests, {refused} refused, {events} events, revision {revision}, {seconds} s: no difference",
        pair.version
    );
    // Check the generator: a run in which requests almost never or almost always fail would prove little.
    assert!(
        refused > steps / 50 && refused < steps / 2,
        "{refused} of {steps} refused"
    );
    assert!(events > steps / 50, "the watchers received too few events");
    true
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_requests_get_the_same_answers() {
    let steps = test_env::size(STEPS, LONG_STEPS);
    if test_env::Level::current() == test_env::Level::Full && chosen_seed().is_none() {
        return long_run(1_000_000, steps).await;
    }
    run_seed(chosen_seed().unwrap_or(1), steps).await;
}

/// Runs successive seeds on several server pairs concurrently, until `ops` requests have been sent.
async fn long_run(ops: u64, steps: usize) {
    let pairs = 2;
    let first = 1000;
    let seeds = ops.div_ceil(steps as u64);
    let next = AtomicU64::new(0);
    let worker = || async {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds || !run_seed(first + seed, steps).await {
                return;
            }
        }
    };
    futures::future::join_all((0..pairs).map(|_| worker())).await;
    println!(
        "{} requests over {seeds} seeds: no unexplained difference",
        seeds * steps as u64
    );
}
