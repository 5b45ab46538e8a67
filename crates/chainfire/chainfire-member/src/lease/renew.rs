//! Batches lease renewals, so that one read barrier on the leader, or one call to it, serves all waiting
//! renewals.

use std::{sync::Arc, time::Duration};

use chainfire_core::OpError;
use hearth_service::tasks::Kind;
use raft_host::NodeId;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::lease::lessor::{ATTEMPT, Lessor, PATIENCE, PAUSE};
use crate::lease::queue::{PendingRenewal, RenewalRequest, Renewals};
use crate::peer::wire::RenewLeasesRequest;

/// Maximum number of renewals in one batch, and therefore in one call to the leader.
pub(crate) const MAX_RENEWALS: usize = 4096;
/// Minimum time between two batches, because every read barrier involves all members. On an idle member, a
/// renewal is sent immediately.
const GATHER: Duration = Duration::from_millis(20);
/// Several batches run concurrently, so that one waiting for a checkpoint to be cleared does not block the
/// others.
const BATCHES: usize = 4;
/// The TTL value in the leader's response that tells the peer to retry the renewal.
const AGAIN: i64 = -1;

impl Lessor {
    /// Queues the renewal of a lease for the next batch.
    pub(crate) async fn renew(&self, id: i64) -> PendingRenewal {
        let (done, answer) = oneshot::channel();
        // If the queue is closed, the request is dropped and the renewal resolves to `Stopped`.
        let _ = self.renewals.send(RenewalRequest { id, done }).await;
        PendingRenewal(answer)
    }

    /// Processes the queue in batches until shutdown.
    pub(crate) async fn renew_in_batches(&self, mut renewals: Renewals) {
        let slots = Arc::new(Semaphore::new(BATCHES));
        let mut next = Instant::now();
        loop {
            let mut batch = Vec::new();
            let taken = tokio::select! {
                taken = renewals.0.recv_many(&mut batch, MAX_RENEWALS) => taken,
                () = self.node.tasks.stopping() => return,
            };
            let Ok(slot) = slots.clone().acquire_owned().await else {
                return;
            };
            if taken == 0 {
                return;
            }
            // Skip the timer if the deadline has passed, because it would still wait for the next millisecond
            // tick.
            if Instant::now() < next {
                sleep_until(next).await;
            }
            next = Instant::now() + GATHER;
            // Include the requests that arrived while waiting.
            while batch.len() < MAX_RENEWALS
                && let Ok(ask) = renewals.0.try_recv()
            {
                batch.push(ask);
            }
            let lessor = self.clone();
            self.node
                .tasks
                .spawn("lease renewals", Kind::Background, async move {
                    lessor.renew_batch(batch).await;
                    drop(slot);
                    Ok(())
                });
        }
    }

    /// Sends a batch to the current leader, and retries until every renewal has a result or [`PATIENCE`] has
    /// elapsed.
    async fn renew_batch(&self, mut batch: Vec<RenewalRequest>) {
        let end = Instant::now() + PATIENCE;
        loop {
            let ids: Vec<i64> = batch.iter().map(|ask| ask.id).collect();
            let answers = match self.node.leader_info().leader {
                None => Err(OpError::NoLeader),
                // A partitioned leader is slow to notice, so its barrier can block for longer than a caller
                // should wait.
                Some(leader) if leader == self.node.id => timeout(PATIENCE, self.renew_here(&ids))
                    .await
                    .unwrap_or(Err(OpError::NotLeader)),
                Some(leader) => self.renew_at(leader, ids).await,
            };
            if let Ok(answers) = answers {
                let mut open = Vec::new();
                for (ask, answer) in batch.into_iter().zip(answers) {
                    match answer {
                        // The requester may have gone away.
                        Some(ttl_s) => drop(ask.done.send(Ok(ttl_s))),
                        None => open.push(ask),
                    }
                }
                batch = open;
            }
            if batch.is_empty() {
                return;
            }
            if Instant::now() >= end {
                for ask in batch {
                    let _ = ask.done.send(Err(OpError::NoLeader));
                }
                return;
            }
            sleep(PAUSE).await;
        }
    }

    async fn renew_at(&self, leader: NodeId, ids: Vec<i64>) -> Result<Vec<Option<i64>>, OpError> {
        let mut peer = self.node.peers.get(leader).ok_or(OpError::NoLeader)?;
        let asked = ids.len();
        let mut known = self.node.leader.clone();
        let answer = tokio::select! {
            answer = timeout(ATTEMPT, peer.renew_leases(RenewLeasesRequest { ids })) => answer,
            // A stopped leader never responds, so switch to its successor as soon as one is known.
            _ = known.wait_for(|info| info.leader != Some(leader)) => return Err(OpError::NotLeader),
        };
        match answer {
            Ok(Ok(reply)) => {
                let answers = reply.into_inner().ttl_s;
                if answers.len() != asked {
                    return Err(OpError::NotLeader);
                }
                Ok(answers
                    .into_iter()
                    .map(|ttl_s| (ttl_s != AGAIN).then_some(ttl_s))
                    .collect())
            }
            Ok(Err(_)) | Err(_) => Err(OpError::NotLeader),
        }
    }

    /// Handles a batch that another member has forwarded to the leader.
    pub(crate) async fn renew_for_peer(&self, ids: &[i64]) -> Result<Vec<i64>, OpError> {
        let answers = self.renew_here(ids).await?;
        Ok(answers
            .into_iter()
            .map(|answer| answer.unwrap_or(AGAIN))
            .collect())
    }
}
