//! Deliberate bugs that verify the simulator's checkers. They need the `planted-bugs` feature, which no
//! shipped binary has.
//!
//! The bugs in [`crate::planted`] apply to a whole process. These are planted in a single store or stream
//! instead, because the simulator runs many clusters at once.

/// A bug to plant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
    /// A lagging watcher misses the events that occur while it catches up.
    LostWatchEvent,
    /// A progress notification reports the published revision, even if earlier events have not been
    /// delivered.
    ProgressOvertakes,
    /// A watcher that starts at a revision also receives the previous revision.
    DuplicateAfterResume,
    /// One revision is split across two responses for a client that did not enable fragments.
    SplitRevision,
    /// An event's `prev_kv` holds the new value instead of the previous one.
    PrevKvAfter,
    /// In the server: a lease expiry that a former leader decided still takes effect in a later term.
    OldLeadersClock,
    /// In the server: the applied index is not stored atomically with the effects.
    AppliedIndexApart,
    /// Compaction drops the latest version of a live key.
    CompactionEatsKey,
    /// The comparisons of nested transactions are evaluated after the first write.
    LateCompares,
}
