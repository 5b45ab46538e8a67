//! Creates the host's jobs, and collects their results.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, channel};

use crate::entry::FinishedApply;
use crate::error::panic_text;
use crate::group::{Compaction, Restored};
use crate::{Fatal, GroupId, Job, JobKind};

/// Why log entries are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionCause {
    TooManyEntries,
    Trim,
}

/// What a job has done. (The log's writer reports its progress itself.)
pub(crate) enum JobResult {
    Applied(GroupId, Box<FinishedApply>),
    Restored(GroupId, Restored),
    /// The state machines are durable, so that each group may drop its entries up to the given index.
    Checkpointed {
        job: u64,
        cause: CompactionCause,
        indices: Vec<(GroupId, u64)>,
    },
    Purged(CompactionCause),
}

pub(crate) struct BackgroundJobs {
    sender: Sender<Result<JobResult, Fatal>>,
    results: Receiver<Result<JobResult, Fatal>>,
}

impl BackgroundJobs {
    pub(crate) fn new() -> BackgroundJobs {
        let (sender, results) = channel();
        BackgroundJobs { sender, results }
    }

    pub(crate) fn create(
        &self,
        kind: JobKind,
        work: impl FnOnce() -> Result<JobResult, Fatal> + Send + 'static,
    ) -> Job {
        let sender = self.sender.clone();
        Job::new(kind, move || {
            // A panic must stop the host like any other error, so that callers are not left waiting.
            let result = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
                Err(Fatal {
                    reason: panic_text(&*panic),
                })
            });
            // The host may have stopped.
            let _ = sender.send(result);
        })
    }

    /// Creates the job with the number `job`, which makes the state machines of `compactions` durable.
    pub(crate) fn checkpoint(&self, job: u64, cause: CompactionCause, compactions: Vec<Compaction>) -> Job {
        self.create(JobKind::Compact, move || {
            let mut indices = Vec::new();
            for Compaction {
                group,
                index,
                checkpoint,
            } in compactions
            {
                let durable_index = checkpoint().map_err(|e| Fatal {
                    reason: format!("group {group}: syncing the state machine failed: {e}"),
                })?;
                indices.push((group, index.min(durable_index)));
            }
            Ok(JobResult::Checkpointed { job, cause, indices })
        })
    }

    pub(crate) fn next_result(&self) -> Option<Result<JobResult, Fatal>> {
        self.results.try_recv().ok()
    }
}
