//! Deterministic simulation of fencing. It is a development tool, and no shipped binary links it.
//!
//! The state machines of `plasmavmc_core::fence` run on simulated nodes. Each node has a guard (its fencing
//! agent), an agent that starts guests, and a drifting clock. Two control planes and three members of
//! Chainfire, the cluster's store, complete the cluster. The simulation breaks links, delays messages, stops
//! and kills processes, freezes and reboots nodes, and takes away Chainfire's quorum.
//!
//! # What it does not model
//! It does not run Raft; `chainfire-sim` simulates real members. Chainfire is modelled as a client sees it: a
//! leader needs a majority, forgets its followers after two election timeouts, and may be out of contact for
//! one. Leases expire as early as Chainfire allows, so a new leader does not give back time that the previous
//! one has counted.
//!
//! # Entry points
//! [`run`], [`run_many`] and [`find_bug`], or `cargo xtask sim fence`.
//!
//! # Invariants
//! 1. The same seed always gives the same run.
//! 2. The checks in `check` inspect the true state of the simulation, never what a state machine believes.
//! 3. Every check is itself tested by an injected bug ([`Bug`]).
//!
//! ```text
//!   guard ──renew, acquire, poll──> Chainfire members <──observe, fence, move── control planes
//!     │ pause, resume, kill               │ assignments (through a control plane)
//!     v                                   v
//!   guests <──start: check the lease,── agent
//!             lock and owner record
//! ```

mod bug;
mod check;
mod control;
mod nemesis;
mod node;
mod store;
mod topology;
mod world;

use testkit::sim::{self, Options, Report, Summary};

use world::World;

pub use bug::Bug;

/// The number of Chainfire members, for the report format that all simulations share.
const MEMBERS: u64 = topology::MEMBERS as u64;

/// The kinds of events that a full set of runs must contain.
pub const KINDS: &[&str] = &[
    "LeaseExpired",
    "LeaseRenewed",
    "LeaseAcquired",
    "AcquireRefused",
    "RoundWithoutLeader",
    "RoundWithRefusal",
    "GuestPaused",
    "GuestResumed",
    "GuestKilled",
    "GuestStarted",
    "StartRefusedByGate",
    "OpenRefusedByLock",
    "Fenced",
    "FenceRefused",
    "FenceTakenAway",
    "MovedElsewhere",
    "MoveRefused",
    "LeaderElected",
    "QuorumLost",
    "NodeIsolated",
    "NodeHalfIsolated",
    "MemberKilled",
    "MemberStopped",
    "GuardKilled",
    "GuardStopped",
    "AgentKilled",
    "AgentStopped",
    "NodeFrozen",
    "NodeRebooted",
    "ControlKilled",
    "ControlStopped",
    "SlowMessages",
    "GuestCrashed",
];

/// Runs one seed.
#[must_use]
pub fn run(seed: u64, bug: Option<Bug>) -> Report {
    let mut world = World::new(seed, bug);
    let violation = world.run().err();
    Report {
        options: Options::from_seed(seed, MEMBERS),
        violation: violation.map(|message| format!("{message}; scenario {:?}", world.scenario)),
        faults: world.faults.clone(),
        operations: world.counts.operations,
        unknown_outcomes: world.counts.unanswered,
        simulated_ms: world.now,
        entries: world.store.revision.unsigned_abs(),
        trace: world.trace,
    }
}

/// Runs `seeds` consecutive seeds, starting at `first`. See [`sim::run_many`].
///
/// # Errors
/// Returns the violation and the command that reproduces it.
pub fn run_many(
    first: u64,
    seeds: u64,
    jobs: usize,
    progress: impl Fn(&Report) + Sync,
) -> Result<Summary, String> {
    let run_seed = |seed| Ok(run(seed, None));
    let repro_command = |seed| format!("cargo xtask sim fence --seed {seed}");
    sim::run_many(first, seeds, jobs, &run_seed, &repro_command, progress)
}

/// Injects `bug`, and returns the first of at most `seeds` runs that detects it.
///
/// # Errors
/// Never fails. The signature matches that of the other simulations.
pub fn find_bug(bug: Bug, first: u64, seeds: u64) -> std::io::Result<Option<Report>> {
    sim::find_violation(first, seeds, |seed| Ok(run(seed, Some(bug))))
}
