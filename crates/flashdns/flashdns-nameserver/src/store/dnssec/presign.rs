//! The task that signs zones in advance of queries and transfers. It uses at most one core, which the zones
//! share round-robin. The unit of work is a tree: one primary zone, or all built-in zones together.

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

use crate::{
    context::ServerContext,
    store::{inputs::TreeId, primary::PrimaryZones},
};

/// How long one zone is signed before the task moves on to the next.
const TIME_SLICE: Duration = Duration::from_millis(50);
/// Delay after an idle period, so that a burst of changes is signed together.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// Memory limit for the cached signatures of one project's zones, or of the built-in zones: about 1.5 million
/// names with P-256.
const MAX_PROJECT_BYTES: usize = 1 << 30;
const MAX_SERVER_BYTES: usize = 4 << 30;

/// Accounts for the memory of cached signatures per tree, per project (`None` for the built-in zones) and in
/// total.
#[derive(Default)]
struct SignatureMemory {
    trees: HashMap<TreeId, (Option<ProjectId>, SigningProgress)>,
    projects: HashMap<Option<ProjectId>, usize>,
    total: usize,
}

impl SignatureMemory {
    /// Removes a tree from the accounting, and returns its last progress.
    fn release(&mut self, id: &TreeId) -> Option<SigningProgress> {
        let (project, progress) = self.trees.remove(id)?;
        self.total -= progress.bytes;
        let remaining = self.projects.remove(&project).unwrap_or(0) - progress.bytes;
        if remaining > 0 {
            self.projects.insert(project, remaining);
        }
        Some(progress)
    }

    /// Signs a tree for one time slice. Returns the number of names that remain to be signed, or 0 if the
    /// memory limit is reached.
    async fn sign(&mut self, shared: &ServerContext, id: &TreeId) -> Result<usize, TaskError> {
        // Take the tree out of the accounting, so that it may use its own memory again. It is added back below.
        let before = self.release(id).unwrap_or_default();
        let Some(tree) = id.load(shared).filter(Snapshot::has_signing_keys) else {
            return Ok(0);
        };
        let zone = id.zone(shared);
        let project = zone.as_ref().map(|zone| zone.head.project);
        let used = self.projects.entry(project).or_default();
        let available_bytes = MAX_PROJECT_BYTES
            .saturating_sub(*used)
            .min(MAX_SERVER_BYTES.saturating_sub(self.total));
        let progress = tokio::task::spawn_blocking(move || {
            // The time slice starts only after the changed names have been found. Otherwise a large zone
            // might never get to sign.
            let started = std::cell::OnceCell::new();
            tree.sign_ahead(available_bytes, &|| {
                started.get_or_init(Instant::now).elapsed() > TIME_SLICE
            })
        })
        .await?;
        if progress.is_full && !before.is_full {
            tracing::warn!(
                zone = zone.map(|zone| zone.reference()),
                "the memory for kept signatures is used up; the zone is signed on demand"
            );
        }
        *used += progress.bytes;
        self.total += progress.bytes;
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
    total: usize,
}

impl SigningQueue {
    fn push(&mut self, id: TreeId, remaining: usize) {
        if remaining > 0 && !self.remaining.contains_key(&id) {
            self.remaining.insert(id.clone(), remaining);
            self.order.push_back(id);
            self.total += remaining;
        }
    }

    fn pop(&mut self) -> Option<TreeId> {
        let id = self.order.pop_front()?;
        self.total -= self.remaining.remove(&id)?;
        Some(id)
    }
}

/// Runs until shutdown. `changes` signals each new snapshot.
#[hearth_service::boxed]
pub async fn run(
    shared: SyncArc<ServerContext>,
    changes: watch::Receiver<u32>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    tokio::select! {
        () = tasks.stopping() => Ok(()),
        result = sign_loop(&shared, changes) => result,
    }
}

async fn sign_loop(shared: &ServerContext, mut changes: watch::Receiver<u32>) -> Result<(), TaskError> {
    let mut queue = SigningQueue::default();
    let mut seen = Arc::new(PrimaryZones::default());
    let mut memory = SignatureMemory::default();
    // The first pass must pick up the zones that already exist.
    changes.mark_changed();
    loop {
        let was_idle = queue.order.is_empty();
        // Wait for a change only if there is nothing to sign. A closed channel ends the loop.
        if was_idle || changes.has_changed().unwrap_or(true) {
            if changes.changed().await.is_err() {
                return Ok(());
            }
            let signed = TreeId::changed(shared, &mut seen, Snapshot::has_signing_keys);
            // The number of unsigned names is known only after a tree's first time slice, so count it as one.
            for id in signed {
                queue.push(id, 1);
            }
        }
        let report_backlog = |queue: &SigningQueue| {
            shared
                .metrics
                .signing_backlog
                .set(i64::try_from(queue.total).unwrap_or(i64::MAX))
        };
        report_backlog(&queue);
        if was_idle {
            tokio::time::sleep(BATCH_DELAY).await;
        }
        if let Some(id) = queue.pop() {
            let remaining = memory.sign(shared, &id).await?;
            queue.push(id, remaining);
        }
        report_backlog(&queue);
    }
}
