//! Bugs that tests inject on purpose, to prove that the simulator detects them.

/// A bug that can be injected into the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// Compare-and-swap does not see earlier writes of the same apply batch.
    SwapUnseen,
    /// The applied index is written before the data instead of atomically with it.
    AppliedFirst,
    /// A snapshot omits some key-value pairs.
    HalfSnapshot,
    /// A received snapshot is not synced before the log records it as installed.
    UnsyncedRestore,
    /// A region does not record the regions that it has absorbed.
    ForgottenMerge,
    /// A reader ignores the lock of an earlier transaction.
    ReadPastLocks,
    /// A one-phase or async commit does not fetch a fresh timestamp.
    CommitInThePast,
    /// An async commit that exceeds its `max_commit_ts` is left for the client to commit, while readers roll
    /// it back.
    LateSealFallsBack,
    /// A leader's decision is applied in another term, or after anything else that outdates it.
    OutdatedDecision,
    /// A read on the leader does not raise the highest read timestamp.
    UntrackedRead,
    /// A follower serves a read while the leader goes on choosing commit timestamps.
    UntrackedFollowerRead,
}
