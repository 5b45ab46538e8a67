//! Blocking work that a host hands to its caller. The host's own thread waits for a sync of the log only when a
//! group, its members or its snapshot change, and when the log's queue is full.

/// The kinds of jobs. Each kind needs a thread of its own, which runs its jobs in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    /// Writes and syncs the log.
    WriteLog,
    /// Applies an entry that takes long.
    Apply,
    /// Replaces a state machine's content with a snapshot.
    Restore,
    /// Makes state machines durable, or deletes old log files.
    Compact,
}

/// Work that the caller of [`crate::Host::round`] must run. The host's next round after that picks up the
/// result.
pub struct Job {
    kind: JobKind,
    work: Box<dyn FnOnce() + Send>,
}

impl Job {
    pub(crate) fn new(kind: JobKind, work: impl FnOnce() + Send + 'static) -> Job {
        Job {
            kind,
            work: Box::new(work),
        }
    }

    pub fn kind(&self) -> JobKind {
        self.kind
    }

    pub fn run(self) {
        (self.work)();
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Job").field(&self.kind).finish()
    }
}
