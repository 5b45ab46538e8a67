//! Runs the jobs of the simulated hosts: log writes, slow applies and compactions. Each kind has a worker of
//! its own, as in a real process. A job takes effect at the end of its simulated duration, so a crash loses
//! those that are still waiting.

use raft_host::{Committed, Job, JobKind};

use super::node::State;
use super::service::Service;
use super::world::{Event, MS, World};

/// The size of a simulated engine's write buffer. It holds a few entries, so that checkpoints are frequent.
pub const ENGINE_BUFFER_BYTES: u64 = 700;
/// One in this many entries is applied by a worker.
const SLOW_ENTRY_INTERVAL: u64 = 13;
/// The longest time that a log write takes on a healthy disk.
const MAX_WRITE_US: u64 = 2 * MS;
/// The longest time that any other job takes.
const MAX_JOB_US: u64 = 30 * MS;

/// A simulated state machine's answer to `StateMachine::quick_entries`. Each node treats other entries as
/// slow, which must make no difference to the state.
pub fn quick_entries(node: u64, entries: &[Committed<'_>]) -> usize {
    let is_quick = |entry: &&Committed<'_>| !(entry.index + node).is_multiple_of(SLOW_ENTRY_INTERVAL);
    entries.iter().take_while(is_quick).count()
}

impl<S: Service> World<'_, S> {
    /// Queues a job that node `id` created at the time `at`.
    pub(super) fn submit_job(&mut self, id: u64, job: Job, at: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let kind = job.kind();
        let duration_us = match kind {
            JobKind::WriteLog => self.rng.below(MAX_WRITE_US) + node.disk.sync_delay_us(),
            JobKind::Apply | JobKind::Restore | JobKind::Compact => self.rng.below(MAX_JOB_US),
        };
        let worker = node.workers.entry(kind).or_default();
        worker.jobs.push_back(job);
        worker.busy_until = worker.busy_until.max(at) + duration_us;
        let ends_at = worker.busy_until;
        let generation = node.generation;
        self.enqueue(
            ends_at,
            Event::Job {
                node: id,
                generation,
                kind,
            },
        );
    }

    /// Runs the oldest job of one kind, and schedules the round that picks up its result.
    pub(super) fn run_job(&mut self, id: u64, generation: u64, kind: JobKind) {
        let Some(node) = self.nodes.get(&id) else {
            return;
        };
        if node.generation != generation || node.state != State::Up {
            return;
        }
        if node.paused_until > self.now {
            self.enqueue(
                node.paused_until,
                Event::Job {
                    node: id,
                    generation,
                    kind,
                },
            );
            return;
        }
        S::before_round(self, id);
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        match node.run_job(kind) {
            Ok(()) => self.wake(id),
            Err(reason) => self.on_host_failure(id, &reason),
        }
    }
}
