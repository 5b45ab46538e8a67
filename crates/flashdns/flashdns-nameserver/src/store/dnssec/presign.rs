//! The task that signs zones in advance of queries and transfers. It uses at most one core, which the zones
//! share round-robin. The unit of work is a *tree* of names: either one primary zone of a project, or all the
//! built-in zones together.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use flashdns_core::{Snapshot, render::SigningProgress};
use hearth_service::{
    SyncArc,
    tasks::{TaskError, Tasks},
};
use hearth_types::ProjectId;
use tokio::sync::watch;

use super::{signature_files::SignatureFiles, signature_saver::SignatureSaver};
use crate::{
    context::ServerContext,
    listener::backlog::SigningPacer,
    priority::LowPriorityThread,
    store::{inputs::TreeId, primary::PrimaryZones},
};

/// How long one zone is signed before the task moves on to the next.
const TIME_SLICE: Duration = Duration::from_millis(50);
/// Delay before the built-in zones are signed after an idle period, so that a burst of changes is signed together.
/// Primary zones have none, because their changes wait for the signer.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// Leaves the signer a quarter of a core that it shares with a busy thread of normal priority. That is more than
/// queries get for their signatures, because changes wait for the signer.
const NICE_VALUE: i32 = 5;

/// Memory limit for the cached signatures of one project's zones, or of the built-in zones: about 1.5 million
/// names with P-256.
const MAX_PROJECT_BYTES: usize = 1 << 30;
/// Memory limit for all cached signatures.
const MAX_SERVER_BYTES: usize = 4 << 30;
/// The number of unsigned names that is assumed for a changed tree. The real number is known only after the
/// tree's first time slice.
const INITIAL_BACKLOG: usize = 1;

/// Accounts for the memory of cached signatures per tree, per project (`None` for the built-in zones) and in
/// total.
#[derive(Default)]
struct SignatureMemory {
    /// Each tree's project, and the result of its last time slice.
    trees: HashMap<TreeId, (Option<ProjectId>, SigningProgress)>,
    project_bytes: HashMap<Option<ProjectId>, usize>,
    total_bytes: usize,
}

impl SignatureMemory {
    /// Removes a tree from the accounting, and returns its last progress.
    fn release(&mut self, id: &TreeId) -> Option<SigningProgress> {
        let (project, progress) = self.trees.remove(id)?;
        self.total_bytes -= progress.bytes;
        let remaining = self.project_bytes.remove(&project).unwrap_or(0) - progress.bytes;
        if remaining > 0 {
            self.project_bytes.insert(project, remaining);
        }
        Some(progress)
    }

    /// Signs a tree for one time slice. Returns the number of names that still have to be signed in advance.
    /// That is 0 if the tree is gone or unsigned, or if the memory limit is reached.
    async fn sign(
        &mut self,
        shared: &SyncArc<ServerContext>,
        thread: &LowPriorityThread,
        saver: &SignatureSaver,
        id: &TreeId,
    ) -> Result<usize, TaskError> {
        // The tree's budget includes the memory that it already uses, so take it out of the accounting. Its
        // new usage is added below.
        let previous = self.release(id).unwrap_or_default();
        let mark_unsaved = || {
            if let TreeId::Primary(zone_id) = id {
                saver.mark_unsaved(zone_id);
            }
        };
        let Some(tree) = id.load(shared).filter(Snapshot::has_signing_keys) else {
            mark_unsaved();
            return Ok(0);
        };
        let zone = id.zone(shared);
        let project = zone.as_ref().map(|zone| zone.head.project);
        let project_used_bytes = self.project_bytes.entry(project).or_default();
        let project_free_bytes = MAX_PROJECT_BYTES.saturating_sub(*project_used_bytes);
        let server_free_bytes = MAX_SERVER_BYTES.saturating_sub(self.total_bytes);
        let available_bytes = project_free_bytes.min(server_free_bytes);

        let files = saver.files.clone();
        let zone_to_restore = zone.clone();
        let shared = shared.clone();
        let sign_slice = move || {
            if let Some(zone) = zone_to_restore {
                files.restore(&zone);
            }
            // `sign_ahead` first finds the changed names, and calls `is_time_up` only while it signs. The
            // time slice starts at the first call, because the search alone could use up the slice of a large
            // zone.
            let started = std::cell::OnceCell::new();
            let pacer = SigningPacer::new(&shared.backlogs);
            let is_time_up = || {
                pacer.give_way();
                started.get_or_init(Instant::now).elapsed() > TIME_SLICE
            };
            tree.sign_ahead(available_bytes, &is_time_up)
        };
        let progress = thread.run(sign_slice).await?;
        if progress.has_just_finished {
            mark_unsaved();
        }
        if progress.is_full && !previous.is_full {
            tracing::warn!(
                zone = zone.map(|zone| zone.reference()),
                "the memory for kept signatures is used up; the zone is signed on demand"
            );
        }
        *project_used_bytes += progress.bytes;
        self.total_bytes += progress.bytes;
        self.trees.insert(id.clone(), (project, progress));
        Ok(if progress.is_full {
            0
        } else {
            progress.pending_names
        })
    }
}

/// The trees that are waiting to be signed.
#[derive(Default)]
struct SigningQueue {
    order: VecDeque<TreeId>,
    /// The last known number of unsigned names in each tree.
    remaining: HashMap<TreeId, usize>,
    total_remaining: usize,
}

impl SigningQueue {
    /// Queues a tree that has `remaining` unsigned names, unless it has none or is already queued.
    fn push(&mut self, id: TreeId, remaining: usize) {
        if remaining > 0 && !self.remaining.contains_key(&id) {
            self.remaining.insert(id.clone(), remaining);
            self.order.push_back(id);
            self.total_remaining += remaining;
        }
    }

    fn pop(&mut self) -> Option<TreeId> {
        let id = self.order.pop_front()?;
        self.total_remaining -= self.remaining.remove(&id)?;
        Some(id)
    }
}

/// Runs until shutdown. `changes` signals each new snapshot.
#[hearth_service::boxed]
pub async fn run(
    shared: SyncArc<ServerContext>,
    files: SignatureFiles,
    changes: watch::Receiver<()>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let saver = SignatureSaver::new(files);
    let sign = async {
        tokio::select! {
            () = tasks.stopping() => Ok(()),
            result = sign_loop(&shared, &saver, changes) => result,
        }
    };
    tokio::try_join!(sign, saver.run(&shared, &tasks)).map(drop)
}

async fn sign_loop(
    shared: &SyncArc<ServerContext>,
    saver: &SignatureSaver,
    mut changes: watch::Receiver<()>,
) -> Result<(), TaskError> {
    let thread = LowPriorityThread::spawn("dns-signer", NICE_VALUE)?;
    let mut queue = SigningQueue::default();
    // The primary zones at the previous change, against which `TreeId::changed` compares.
    let mut previous_zones = Arc::new(PrimaryZones::default());
    let mut memory = SignatureMemory::default();
    // The first pass must pick up the zones that already exist.
    changes.mark_changed();
    loop {
        let was_idle = queue.order.is_empty();
        // Wait for a change only if there is nothing to sign; a busy task just picks up a pending change. A
        // closed channel counts as a change, so that `changed` fails and ends the loop.
        let has_pending_change = changes.has_changed().unwrap_or(true);
        if was_idle || has_pending_change {
            if changes.changed().await.is_err() {
                return Ok(());
            }
            let changed_signed_trees =
                TreeId::changed(shared, &mut previous_zones, Snapshot::has_signing_keys);
            for id in changed_signed_trees {
                queue.push(id, INITIAL_BACKLOG);
            }
        }
        report_backlog(shared, &queue);
        if was_idle && queue.order == [TreeId::BuiltIn] {
            tokio::time::sleep(BATCH_DELAY).await;
        }
        if let Some(id) = queue.pop() {
            let remaining = memory.sign(shared, &thread, saver, &id).await?;
            queue.push(id, remaining);
            shared.signing_progress.send_replace(());
        }
        report_backlog(shared, &queue);
    }
}

fn report_backlog(shared: &ServerContext, queue: &SigningQueue) {
    let backlog = i64::try_from(queue.total_remaining).unwrap_or(i64::MAX);
    shared.metrics.signing_backlog.set(backlog);
}
