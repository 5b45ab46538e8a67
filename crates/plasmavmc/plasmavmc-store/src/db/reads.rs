//! Batches single-key reads. Under load, reads are queued and sent together as one transaction.
//!
//! A read only joins a transaction that has not been sent yet, so it stays linearizable. Background tasks
//! send the batches, because a caller may be cancelled or may not be polled for a while.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use chainfire_client::{Client, Error, KeyValue, Op, Txn};
use hearth_service::tasks::{Kind, Tasks};
use tokio::sync::{Semaphore, oneshot};

/// Maximum number of unbatched reads in flight. Further reads are queued.
const MAX_DIRECT_READS: usize = 2;
/// Maximum number of tasks that send batches. Each has one transaction in flight.
const MAX_BATCH_TASKS: usize = 2;

/// Maximum number of records read in one transaction (etcd allows 128 operations).
pub(crate) const READ_BATCH: usize = 100;

type ReadResult = Result<Option<KeyValue>, Error>;

#[derive(Debug, Default)]
struct Queue {
    reads: VecDeque<(String, oneshot::Sender<ReadResult>)>,
    /// Number of running tasks that send batches.
    batch_tasks: usize,
}

#[derive(Debug)]
pub(crate) struct ReadBatcher {
    client: Client,
    tasks: Tasks,
    direct_permits: Semaphore,
    queue: Mutex<Queue>,
}

impl ReadBatcher {
    pub(crate) fn new(client: Client, tasks: Tasks) -> Self {
        Self {
            client,
            tasks,
            direct_permits: Semaphore::new(MAX_DIRECT_READS),
            queue: Mutex::default(),
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn get(self: &Arc<Self>, key: &str) -> ReadResult {
        // The permit is held until the direct read below has finished.
        let direct_permit = self.direct_permits.try_acquire();
        if direct_permit.is_err() {
            let batched = self.enqueue(key).await;
            // The channel fails only if the batch's task was stopped. In that case, read directly after all.
            if let Ok(outcome) = batched {
                return outcome;
            }
        }
        self.client.get(key).await
    }

    /// Queues a read, and starts another task that sends batches if fewer than the maximum are running.
    fn enqueue(self: &Arc<Self>, key: &str) -> oneshot::Receiver<ReadResult> {
        let (reply, receiver) = oneshot::channel();
        let mut queue = self.queue();
        queue.reads.push_back((key.to_owned(), reply));
        if queue.batch_tasks < MAX_BATCH_TASKS {
            queue.batch_tasks += 1;
            let batcher = Arc::clone(self);
            self.tasks.spawn("batched reads", Kind::Background, async move {
                batcher.send_all().await;
                Ok(())
            });
        }
        receiver
    }

    /// Sends batches until the queue is empty.
    async fn send_all(&self) {
        loop {
            let batch: Vec<_> = {
                let mut queue = self.queue();
                if queue.reads.is_empty() {
                    queue.batch_tasks -= 1;
                    return;
                }
                let count = queue.reads.len().min(READ_BATCH);
                queue.reads.drain(..count).collect()
            };
            let txn = Txn::new().then(batch.iter().map(|(key, _)| Op::get(key)));
            match self.client.txn(txn).await {
                Ok(response) => {
                    for (index, (_, reply)) in batch.into_iter().enumerate() {
                        let _cancelled = reply.send(Ok(response.get(index).cloned()));
                    }
                }
                // Fail the queued reads too. Otherwise a read would wait for the deadlines of all batches
                // ahead of it.
                Err(error) => {
                    for (_, reply) in batch.into_iter().chain(self.queue().reads.drain(..)) {
                        let _cancelled = reply.send(Err(error.clone()));
                    }
                }
            }
        }
    }
}
