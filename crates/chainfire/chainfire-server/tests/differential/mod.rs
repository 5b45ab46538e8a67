//! The same random requests to etcd and to a Chainfire member; replies, revisions, error codes and texts, and what
//! watchers are told must be equal. Skipped, with a line that says so, where etcd is not installed.
//!
//! - `./test --full` makes a million requests, on two pairs of servers at a time;
//! - `SEED=N` replays one seed (at the level at which it failed);
//! - `CHAINFIRE_FUZZ_ETCD=/path/to/etcd` compares with another etcd than the installed one.
//!
//! Data folders lie in memory where there is `/dev/shm`: what is compared does not depend on the disk.
//!
//! Left out of the generator, because etcd answers by accident:
//! - a deletion of everything from a key on (`\0` as its end) beside a put in one transaction: etcd 3.4 does not
//!   notice that both write one key, Chainfire does;
//! - an inverted range in such a deletion, which etcd's interval tree answers by accident;
//! - a deletion from before `/` to beyond it: our member would refuse it to a caller without a certificate;
//! - another end for a watcher that compaction ended: etcd answers each cancel request for it, and keeps its id taken;
//! - leases that run out: when they do is a matter of clocks (`tests/cluster.rs` and the simulation test that).
//!
//! Differences that are known and explained stand in `known.rs`, each with its reason and the versions it is about.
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
/// Watchers are compared at least so often, in requests.
const QUIET: usize = 400;
/// etcd looks after watchers of the past every 100 ms, and says nothing when it has caught one up: a compaction in
/// between would end it there and not here.
const CATCH_UP: Duration = Duration::from_millis(400);
/// Watchers at once.
const WATCHERS: i64 = 12;

/// A folder for data that need not survive.
fn scratch() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        tempfile::tempdir_in(memory).unwrap()
    } else {
        tempfile::tempdir().unwrap()
    }
}

/// What a run came to.
struct Run {
    refused: usize,
    revision: i64,
    events: usize,
}

/// Both servers, freshly started.
struct Pair {
    ours: Server,
    theirs: Server,
    version: Version,
    /// How long watchers may take to be told.
    patience: Duration,
    _cluster: Cluster,
    _etcd: server::Etcd,
    _dir: tempfile::TempDir,
}

impl Pair {
    /// `None` when there is no etcd.
    async fn start(bug: Option<&str>) -> Option<Pair> {
        // One at a time: a port is free until its server has taken it.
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

    /// Plays a seed; the first difference as the error.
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
            // What a watcher is told before it ends depends on how far it was: it is up to date then.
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
                        // Before the next change: whether that is told before the end would be a race.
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
            let (theirs, ours) = both.map_err(|_| failed("no answer".into()))?;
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
    format!("ours   {}\ntheirs {}", show(ours), show(theirs))
}

/// The seed to replay, if one is named.
fn chosen_seed() -> Option<u64> {
    std::env::var("SEED").ok().map(|text| text.parse().unwrap())
}

async fn run_seed(seed: u64, steps: usize) -> bool {
    let began = Instant::now();
    let Some(mut pair) = Pair::start(None).await else {
        println!("SKIPPED: etcd is not installed (apt install etcd-server)");
        return false;
    };
    let run = pair
        .play(seed, steps)
        .await
        .unwrap_or_else(|difference| panic!("{difference}\n\nplay it again: SEED={seed}"));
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
    // A generator that never errs, or always does, would prove little.
    assert!(
        refused > steps / 50 && refused < steps / 2,
        "{refused} of {steps} refused"
    );
    assert!(events > steps / 50, "watchers saw next to nothing");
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

/// Plays new seeds on several pairs at once until `ops` requests are made.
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
