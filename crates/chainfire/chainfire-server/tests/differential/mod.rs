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
//! - A delete whose range spans `/`. That range includes the keys of Hearth's services, so Chainfire refuses
//!   it for a caller without a certificate.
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
use crate::common::{Cluster, WAIT_TIMEOUT};
use chainfire_client::wire::etcdserverpb::WatchCreateRequest;
use known::Version;
use random::Random;
use server::{Server, Step, StepResponse, start_etcd};
use watching::WatchStreams;

/// Requests for each seed of a short run.
const STEPS: usize = 2500;
/// Requests for each seed of a long run.
const LONG_STEPS: usize = 25_000;
/// Maximum number of requests between two comparisons of the watchers.
const WATCH_COMPARE_INTERVAL: usize = 400;
/// Delay after creating a watcher at a past revision. etcd syncs such watchers every 100 ms, and does not
/// report when one has caught up. A compaction before that would cancel the watcher in etcd but not in
/// Chainfire.
const WATCH_CATCH_UP_DELAY: Duration = Duration::from_millis(400);
/// Maximum number of simultaneous watchers.
const MAX_WATCHERS: i64 = 12;

/// Creates a temporary directory, in memory if possible.
fn scratch_dir() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        tempfile::tempdir_in(memory).unwrap()
    } else {
        tempfile::tempdir().unwrap()
    }
}

/// Statistics of one completed run.
struct RunStats {
    refused: usize,
    revision: i64,
    events: usize,
}

/// What the fuzzer tracks about the state that both servers share.
struct StoreState {
    /// The newest revision that a response has reported.
    revision: i64,
    /// The revision of the latest successful compaction, or 0 before the first.
    compacted_revision: i64,
    /// Watcher ids are consecutive, starting at 1.
    next_watch_id: i64,
}

/// A freshly started Chainfire member and etcd server.
struct ServerPair {
    chainfire: Server,
    etcd: Server,
    version: Version,
    /// How long to wait for watch events to arrive.
    watch_timeout: Duration,
    _cluster: Cluster,
    _etcd_process: server::Etcd,
    _dir: tempfile::TempDir,
}

impl ServerPair {
    /// Starts both servers, and injects the named `bug`, if any, into Chainfire. Returns `None` if etcd is
    /// not installed.
    async fn start(bug: Option<&str>) -> Option<ServerPair> {
        // Start one pair at a time, because a port counts as free until its server has bound it.
        static STARTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _guard = STARTING.lock().await;
        let dir = scratch_dir();
        let (etcd_process, url) = start_etcd(dir.path())?;
        let cluster = Cluster::start_in(scratch_dir(), 1, "bcrypt_cost = 4", bug).await;
        let etcd_api = Server::new(&url);
        let chainfire_api = Server::new(&format!("http://{}", cluster.members[0].client));
        common::eventually("etcd serves", async || etcd_api.version().await.is_some()).await;
        let version = Version::parse(&etcd_api.version().await.unwrap());
        Some(ServerPair {
            chainfire: chainfire_api,
            etcd: etcd_api,
            version,
            watch_timeout: WAIT_TIMEOUT,
            _cluster: cluster,
            _etcd_process: etcd_process,
            _dir: dir,
        })
    }

    /// Sends `step` to both servers, and returns etcd's response. An unexplained difference is an error.
    async fn compare_responses(&mut self, step: &Step) -> Result<StepResponse, String> {
        let requests = async {
            tokio::join!(
                known::reference_step(step).run(&mut self.etcd),
                step.clone().run(&mut self.chainfire)
            )
        };
        let Ok((etcd, chainfire)) = tokio::time::timeout(WAIT_TIMEOUT, requests).await else {
            return Err("no response".into());
        };
        if chainfire != etcd && known::explain_difference(self.version, step, &chainfire, &etcd).is_none() {
            return Err(describe_difference(&chainfire, &etcd));
        }
        Ok(etcd)
    }

    /// Runs `steps` requests generated from `seed`. The error describes the first difference.
    async fn compare_requests(&mut self, seed: u64, steps: usize) -> Result<RunStats, String> {
        let mut random = Random::new(seed);
        let mut watchers = WatchStreams::open(&self.chainfire, &self.etcd, self.watch_timeout).await;
        let mut refused = 0;
        let mut store = StoreState {
            revision: 1,
            compacted_revision: 0,
            next_watch_id: 1,
        };
        for n in 0..steps {
            let step = Step::random(
                &mut random,
                store.revision,
                store.next_watch_id,
                self.version.has_range_stream(),
            );
            let with_context = |detail: String| format!("seed {seed}, step {n}: {step:#?}\n{detail}");
            // The events that a watcher gets before it is cancelled depend on how far it has caught up.
            // `compare` waits until all watchers are up to date, which makes that the same on both servers.
            let affects_watchers = matches!(step, Step::Compact(_) | Step::Watch(_) | Step::Unwatch(_));
            let is_comparison_due = (n + 1).is_multiple_of(WATCH_COMPARE_INTERVAL);
            if affects_watchers || is_comparison_due {
                watchers.compare(store.revision).await.map_err(with_context)?;
            }

            match &step {
                Step::Watch(create) => {
                    add_watcher(&mut watchers, create.clone(), &mut store, self.version)
                        .await
                        .map_err(with_context)?;
                }
                Step::Unwatch(id) => {
                    watchers.cancel(*id).await;
                    watchers.compare(store.revision).await.map_err(with_context)?;
                }
                _ => {
                    let etcd_response = self.compare_responses(&step).await.map_err(with_context)?;
                    if etcd_response.is_refusal() {
                        refused += 1;
                    } else if let Step::Compact(compaction) = &step {
                        store.compacted_revision = compaction.revision;
                    }
                    if let Some(reported_revision) = etcd_response.revision() {
                        store.revision = store.revision.max(reported_revision);
                    }
                }
            }
        }
        watchers.compare(store.revision).await?;
        Ok(RunStats {
            refused,
            revision: store.revision,
            events: watchers.events,
        })
    }
}

/// Creates a watcher on both servers, and cancels the oldest one if there are too many. The error describes a
/// difference in what the watchers received.
async fn add_watcher(
    watchers: &mut WatchStreams,
    mut create: WatchCreateRequest,
    store: &mut StoreState,
    etcd_version: Version,
) -> Result<(), String> {
    // The generator sometimes repeats an id. etcd keeps the id of a watcher that compaction has cancelled in
    // use, and Chainfire does not, so never repeat the id of a cancelled watcher.
    if watchers.is_canceled(create.watch_id) {
        create.watch_id = store.next_watch_id;
    }
    // Old etcd releases lose a deletion at the compaction revision, so start after it.
    let starts_at_compaction =
        store.compacted_revision > 0 && create.start_revision == store.compacted_revision;
    if starts_at_compaction && etcd_version.drops_deletion_at_compact_revision() {
        create.start_revision += 1;
    }

    watchers.create(&create).await;
    let starts_in_the_past = (1..=store.revision).contains(&create.start_revision);
    if starts_in_the_past {
        tokio::time::sleep(WATCH_CATCH_UP_DELAY).await;
    }
    watchers.compare(store.revision).await?;

    store.next_watch_id += 1;
    if store.next_watch_id > MAX_WATCHERS {
        let oldest_watch_id = store.next_watch_id - MAX_WATCHERS;
        watchers.cancel(oldest_watch_id).await;
        // Compare before the next write, whose event would otherwise race with the cancellation.
        watchers.compare(store.revision).await?;
    }
    Ok(())
}

fn describe_difference(chainfire: &StepResponse, etcd: &StepResponse) -> String {
    let abbreviate = |response: &StepResponse| {
        let mut text = format!("{response:?}");
        text.truncate(text.floor_char_boundary(4000));
        text
    };
    format!(
        "Chainfire {}\netcd      {}",
        abbreviate(chainfire),
        abbreviate(etcd)
    )
}

/// The seed to replay, if `SEED` is set.
fn chosen_seed() -> Option<u64> {
    std::env::var("SEED").ok().map(|text| text.parse().unwrap())
}

/// How the run of one seed ended. A difference is a panic instead.
#[derive(PartialEq, Eq)]
enum SeedOutcome {
    Passed,
    EtcdNotInstalled,
}

/// Runs one seed on a new pair of servers.
async fn run_seed(seed: u64, steps: usize) -> SeedOutcome {
    let started = Instant::now();
    let Some(mut pair) = ServerPair::start(None).await else {
        println!("SKIPPED: etcd is not installed (apt install etcd-server)");
        return SeedOutcome::EtcdNotInstalled;
    };
    let run = pair
        .compare_requests(seed, steps)
        .await
        .unwrap_or_else(|difference| panic!("{difference}\n\nto replay: SEED={seed}"));
    let RunStats {
        refused,
        revision,
        events,
    } = run;
    let seconds = started.elapsed().as_secs();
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
    SeedOutcome::Passed
}

#[tokio::test(flavor = "multi_thread")]
async fn random_requests_get_the_same_responses_as_from_etcd() {
    let steps = test_env::size(STEPS, LONG_STEPS);
    if test_env::Level::current() == test_env::Level::Full && chosen_seed().is_none() {
        return long_run(1_000_000, steps).await;
    }
    run_seed(chosen_seed().unwrap_or(1), steps).await;
}

/// Runs successive seeds on several server pairs concurrently, until `total_requests` have been sent.
async fn long_run(total_requests: u64, steps: usize) {
    let concurrent_pairs = 2;
    let first_seed = 1000;
    let seeds = total_requests.div_ceil(steps as u64);
    let next_index = AtomicU64::new(0);
    let worker = || async {
        loop {
            let index = next_index.fetch_add(1, Ordering::Relaxed);
            if index >= seeds {
                return;
            }
            if run_seed(first_seed + index, steps).await == SeedOutcome::EtcdNotInstalled {
                return;
            }
        }
    };
    futures::future::join_all((0..concurrent_pairs).map(|_| worker())).await;
    println!(
        "{} requests over {seeds} seeds: no unexplained difference",
        seeds * steps as u64
    );
}
