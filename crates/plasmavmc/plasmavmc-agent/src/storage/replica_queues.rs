//! Passes requests to the task of each replica, which alone may open its files.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::mpsc;

/// The queue of each replica's task, for one kind of request.
#[derive(Debug)]
pub(crate) struct ReplicaQueues<Request>(Mutex<BTreeMap<String, mpsc::Sender<Request>>>);

impl<Request> Default for ReplicaQueues<Request> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<Request> ReplicaQueues<Request> {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, mpsc::Sender<Request>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn register(&self, replica: &str) -> mpsc::Receiver<Request> {
        let (sender, requests) = mpsc::channel(1);
        let mut queues = self.lock();
        queues.retain(|_, queue| !queue.is_closed());
        queues.insert(replica.to_owned(), sender);
        requests
    }

    /// Returns `None` if the replica has no task.
    pub(super) async fn send(&self, replica: &str, request: Request) -> Option<()> {
        let queue = self.lock().get(replica)?.clone();
        queue.send(request).await.ok()
    }
}
