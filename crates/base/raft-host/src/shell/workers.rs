//! The threads that run a host's jobs, one for each kind.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use super::inbox::Inbox;
use crate::{Job, JobKind};

/// Dropping this waits until all jobs have run.
pub(super) struct Workers {
    queues: BTreeMap<JobKind, Sender<Job>>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    /// Starts the threads, which wake the host thread through `inbox` after each job.
    pub(super) fn start(inbox: &Arc<Inbox>) -> std::io::Result<Workers> {
        let mut workers = Workers {
            queues: BTreeMap::new(),
            threads: Vec::new(),
        };
        for (kind, name) in [
            (JobKind::WriteLog, "raft-log"),
            (JobKind::Apply, "raft-apply"),
            (JobKind::Restore, "raft-restore"),
            (JobKind::Compact, "raft-compact"),
        ] {
            let (queue, jobs) = channel::<Job>();
            let inbox = inbox.clone();
            let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
                for job in jobs {
                    job.run();
                    inbox.wake();
                }
            })?;
            workers.queues.insert(kind, queue);
            workers.threads.push(thread);
        }
        Ok(workers)
    }

    pub(super) fn submit(&self, job: Job) {
        if let Some(queue) = self.queues.get(&job.kind()) {
            // Jobs catch their panics, so the thread runs as long as its queue is open.
            let _ = queue.send(job);
        }
    }

    /// Waits until all jobs have run, and ends the threads.
    pub(super) fn stop(&mut self) {
        self.queues.clear();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.stop();
    }
}
