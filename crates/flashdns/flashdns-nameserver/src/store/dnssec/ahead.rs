//! The task that signs zones ahead of their queries and transfers. It takes at most one core, and zones take turns on it.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use flashdns_core::Snapshot;
use hearth_service::{
    SyncArc,
    tasks::{TaskError, Tasks},
};
use tokio::sync::watch;

use crate::{
    context::ServerContext,
    store::{inputs::TreeId, primary::PrimaryZones},
};

/// How long one zone is signed before the next has its turn.
const TURN: Duration = Duration::from_millis(50);
/// Changes within this time are signed together.
const GATHER: Duration = Duration::from_millis(20);

/// The trees that wait for their turn.
#[derive(Default)]
struct Queue {
    order: VecDeque<TreeId>,
    /// How many names each has left, as far as known.
    left: HashMap<TreeId, usize>,
    total: usize,
}

impl Queue {
    fn push(&mut self, id: TreeId, left: usize) {
        if left > 0 && !self.left.contains_key(&id) {
            self.left.insert(id.clone(), left);
            self.order.push_back(id);
            self.total += left;
        }
    }

    fn pop(&mut self) -> Option<TreeId> {
        let id = self.order.pop_front()?;
        self.total -= self.left.remove(&id)?;
        Some(id)
    }
}

/// Runs until the stop. `changes` moves with every new snapshot.
#[hearth_service::boxed]
pub async fn run(
    shared: SyncArc<ServerContext>,
    changes: watch::Receiver<u32>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    tokio::select! {
        () = tasks.stopping() => Ok(()),
        ended = sign(&shared, changes) => ended,
    }
}

async fn sign(shared: &ServerContext, mut changes: watch::Receiver<u32>) -> Result<(), TaskError> {
    let (mut queue, mut seen) = (Queue::default(), Arc::new(PrimaryZones::default()));
    changes.mark_changed();
    loop {
        let was_idle = queue.order.is_empty();
        if was_idle || changes.has_changed().unwrap_or(true) {
            if changes.changed().await.is_err() {
                return Ok(());
            }
            let signed = TreeId::changed(shared, &mut seen, Snapshot::has_signing_keys);
            signed.into_iter().for_each(|id| queue.push(id, 1));
        }
        let report = |queue: &Queue| {
            shared
                .metrics
                .signing_backlog
                .set(i64::try_from(queue.total).unwrap_or(i64::MAX))
        };
        report(&queue);
        if was_idle {
            tokio::time::sleep(GATHER).await;
        }
        if let Some((tree, id)) = queue.pop().and_then(|id| Some((id.load(shared)?, id))) {
            let left = tokio::task::spawn_blocking(move || {
                // Finding the changed names does not count, or a large zone might never get to sign.
                let begun = std::cell::OnceCell::new();
                tree.sign_ahead(&|| begun.get_or_init(Instant::now).elapsed() > TURN)
            });
            queue.push(id, left.await?);
        }
        report(&queue);
    }
}
