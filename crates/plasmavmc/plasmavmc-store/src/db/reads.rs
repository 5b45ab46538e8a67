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
const MAX_SENDERS: usize = 2;

/// Maximum number of records read in one transaction (etcd allows 128 operations).
pub(crate) const READ_BATCH: usize = 100;

type ReadResult = Result<Option<KeyValue>, Error>;

#[derive(Debug, Default)]
struct Queue {
    reads: VecDeque<(String, oneshot::Sender<ReadResult>)>,
    senders: usize,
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
        // Without a permit, join a batch. Read directly after all if the batch's task was stopped.
        let permit = self.direct_permits.try_acquire();
        if permit.is_err()
            && let Ok(outcome) = self.enqueue(key).await
        {
            return outcome;
        }
        self.client.get(key).await
    }

    fn enqueue(self: &Arc<Self>, key: &str) -> oneshot::Receiver<ReadResult> {
        let (sender, receiver) = oneshot::channel();
        let mut queue = self.queue();
        queue.reads.push_back((key.to_owned(), sender));
        if queue.senders < MAX_SENDERS {
            queue.senders += 1;
            let reads = Arc::clone(self);
            self.tasks.spawn("batched reads", Kind::Background, async move {
                reads.send_all().await;
                Ok(())
            });
        }
        receiver
    }

    async fn send_all(&self) {
        loop {
            let batch: Vec<_> = {
                let mut queue = self.queue();
                if queue.reads.is_empty() {
                    queue.senders -= 1;
                    return;
                }
                let count = queue.reads.len().min(READ_BATCH);
                queue.reads.drain(..count).collect()
            };
            let txn = Txn::new().then(batch.iter().map(|(key, _)| Op::get(key)));
            match self.client.txn(txn).await {
                Ok(response) => {
                    for (index, (_, sender)) in batch.into_iter().enumerate() {
                        let _cancelled = sender.send(Ok(response.get(index).cloned()));
                    }
                }
                // Fail the queued reads too. Otherwise a read would wait for the deadlines of all batches
                // ahead of it.
                Err(error) => {
                    for (_, sender) in batch.into_iter().chain(self.queue().reads.drain(..)) {
                        let _cancelled = sender.send(Err(error.clone()));
                    }
                }
            }
        }
    }
}
