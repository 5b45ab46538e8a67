//! Bugs that a test plants on purpose; each must be found by the simulator.

/// A bug of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// Compare-and-swap does not see what came before it in the same round.
    SwapUnseen,
    /// The applied index is written before what was applied, not with it.
    AppliedFirst,
    /// A snapshot lacks some pairs.
    HalfSnapshot,
    /// A snapshot that came is not synced before the log is told that it is there.
    UnsyncedRestore,
    /// A region does not remember whom it has absorbed.
    ForgottenMerge,
    /// A reader does not stop at the lock of an earlier transaction.
    ReadPastLocks,
    /// A commit without the client takes no new timestamp.
    CommitInThePast,
    /// An asynchronous commit that comes too late is left to its client, while readers roll it back.
    LateSealFallsBack,
}
