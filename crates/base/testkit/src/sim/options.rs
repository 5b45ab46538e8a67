//! The parameters of a run, which are derived from its seed.

use super::rng::SimRng;

/// A bug planted below the service, in the disk or the Raft host, to prove that the simulator detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostBug {
    /// The disk reports a successful sync without performing it.
    SkippedFsync,
    /// Term and vote are not stored: a restarted member votes twice.
    DoubleVote,
    /// All reads of a member use one read-index context (etcd's issue 20418).
    ReusedReadContext,
    /// A write is acknowledged before a majority has it.
    AckBeforeCommit,
    /// A leader keeps serving lease reads after its lease has expired.
    EndlessLease,
    /// A state machine writes entries to disk that the log has not synced.
    StateAheadOfLog,
}

/// How a run ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// All faults are healed, and all members must then converge to the same state.
    Safety,
    /// All faults are healed, but one member then stays down or blocked in one direction. The others must
    /// make progress.
    Liveness,
}

/// All inputs of a run. They are printed when the run fails.
#[derive(Clone, Debug)]
pub struct Options {
    /// The random seed. [`Options::from_seed`] derives the other fields from it.
    pub seed: u64,
    /// Initial number of voters.
    pub members: u64,
    /// The bug to plant, if any.
    pub planted_bug: Option<HostBug>,
    /// How the run ends.
    pub mode: Mode,
    /// Duration of the fault-injection phase, in simulated milliseconds.
    pub chaos_ms: u64,
    /// Time limit for making progress after healing, in simulated milliseconds.
    pub heal_ms: u64,
    /// Time limit for clients to finish and members to converge, in simulated milliseconds.
    pub agree_ms: u64,
    /// Number of clients. Each runs one operation at a time.
    pub clients: u32,
    /// Probability that a message is lost.
    pub loss_per_mille: u64,
    /// Probability that a message is duplicated.
    pub duplicate_per_mille: u64,
    /// Probability that a message is delayed by up to three more seconds.
    pub late_per_mille: u64,
    /// Maximum random delay of an ordinary message, in microseconds.
    pub delay_us: u64,
    /// Average interval between faults, in milliseconds.
    pub fault_every_ms: u64,
}

impl Options {
    /// Derives the options from `seed`.
    pub fn from_seed(seed: u64, members: u64) -> Options {
        // The arbitrary constant makes this sequence differ from the run's own, which starts from `seed`.
        let mut rng = SimRng::new(seed ^ 0x0071_0715);
        // The argument of `chance` is per mille.
        let is_network_reliable = rng.chance(150);
        let rate = |rng: &mut SimRng, max: u64| {
            if is_network_reliable {
                0
            } else {
                rng.below(max + 1)
            }
        };
        Options {
            seed,
            members,
            planted_bug: None,
            mode: if rng.chance(250) {
                Mode::Liveness
            } else {
                Mode::Safety
            },
            chaos_ms: rng.between(12_000, 40_000),
            heal_ms: 15_000,
            agree_ms: 15_000,
            clients: u32::try_from(rng.between(3, 6)).unwrap_or(3),
            loss_per_mille: rate(&mut rng, 80),
            duplicate_per_mille: rate(&mut rng, 60),
            late_per_mille: rate(&mut rng, 25),
            delay_us: rng.between(300, 12_000),
            fault_every_ms: rng.between(300, 2_500),
        }
    }
}
