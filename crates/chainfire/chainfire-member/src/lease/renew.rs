//! Batches lease renewals, so that one read barrier on the leader, or one call to it, serves all waiting
//! renewals. The barrier is a round trip to a quorum, which proves that the leader still leads.

use std::{sync::Arc, time::Duration};

use chainfire_core::OpError;
use hearth_service::tasks::Kind;
use raft_host::NodeId;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::lease::lessor::{ATTEMPT_INTERVAL, ATTEMPT_TIMEOUT, LEADER_RETRY_TIMEOUT, Lessor};
use crate::lease::queue::{PendingRenewal, RenewalRequest, Renewals};
use crate::peer::wire::RenewLeasesRequest;

/// Maximum number of renewals in one batch, and therefore in one call to the leader.
pub(crate) const MAX_RENEWALS: usize = 4096;
/// Minimum time between two batches, because every read barrier involves all members. On an idle member, a
/// renewal is sent immediately.
const MIN_BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Several batches run concurrently, so that a batch that has to be retried does not block the others.
const MAX_CONCURRENT_BATCHES: usize = 4;
/// The TTL value in the leader's response that tells the peer to retry the renewal.
const RETRY_TTL: i64 = -1;

impl Lessor {
    /// Queues the renewal of a lease for the next batch.
    pub(crate) async fn renew(&self, id: i64) -> PendingRenewal {
        let (result_tx, result_rx) = oneshot::channel();
        // If the queue is closed, the request is dropped and the renewal resolves to `Stopped`.
        let _ = self.renewals.send(RenewalRequest { id, result_tx }).await;
        PendingRenewal(result_rx)
    }

    /// Processes the queue in batches until shutdown.
    pub(crate) async fn renew_in_batches(&self, mut renewals: Renewals) {
        let slots = Arc::new(Semaphore::new(MAX_CONCURRENT_BATCHES));
        let mut next_batch_at = Instant::now();
        loop {
            let mut batch = Vec::new();
            let received_count = tokio::select! {
                received_count = renewals.0.recv_many(&mut batch, MAX_RENEWALS) => received_count,
                () = self.node.tasks.stopping() => return,
            };
            let Ok(slot) = slots.clone().acquire_owned().await else {
                return;
            };
            let is_queue_closed = received_count == 0;
            if is_queue_closed {
                return;
            }
            // Sleep only if the time is still ahead. Even an expired timer waits for the next millisecond.
            if Instant::now() < next_batch_at {
                sleep_until(next_batch_at).await;
            }
            next_batch_at = Instant::now() + MIN_BATCH_INTERVAL;
            // Include the requests that arrived while waiting.
            while batch.len() < MAX_RENEWALS
                && let Ok(request) = renewals.0.try_recv()
            {
                batch.push(request);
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

    /// Sends a batch to the current leader, and retries until every renewal has a result or
    /// [`LEADER_RETRY_TIMEOUT`] has elapsed.
    async fn renew_batch(&self, mut batch: Vec<RenewalRequest>) {
        let deadline = Instant::now() + LEADER_RETRY_TIMEOUT;
        loop {
            let ids: Vec<i64> = batch.iter().map(|request| request.id).collect();
            let ttls = match self.node.leader_info().leader {
                None => Err(OpError::NoLeader),
                // A partitioned leader is slow to notice, so its barrier can block for longer than a caller
                // should wait.
                Some(leader) if leader == self.node.id => {
                    timeout(LEADER_RETRY_TIMEOUT, self.renew_as_leader(&ids))
                        .await
                        .unwrap_or(Err(OpError::NotLeader))
                }
                Some(leader) => self.forward_to_leader(leader, ids).await,
            };
            // After an error, the whole batch is retried.
            if let Ok(ttls) = ttls {
                batch = answer_requests(batch, ttls);
            }
            if batch.is_empty() {
                return;
            }
            if Instant::now() >= deadline {
                for request in batch {
                    let _ = request.result_tx.send(Err(OpError::NoLeader));
                }
                return;
            }
            sleep(ATTEMPT_INTERVAL).await;
        }
    }

    /// Returns the granted TTL of each lease, or `None` for one that must be retried. Every failed call
    /// counts as `NotLeader`, because the caller retries regardless of the cause.
    async fn forward_to_leader(&self, leader: NodeId, ids: Vec<i64>) -> Result<Vec<Option<i64>>, OpError> {
        let mut peer = self.node.peers.get(leader).ok_or(OpError::NoLeader)?;
        let lease_count = ids.len();
        let mut leader_changes = self.node.leader.clone();
        let response = tokio::select! {
            response = timeout(ATTEMPT_TIMEOUT, peer.renew_leases(RenewLeasesRequest { ids })) => response,
            // A stopped leader never responds, so switch to its successor as soon as one is known.
            _ = leader_changes.wait_for(|info| info.leader != Some(leader)) => return Err(OpError::NotLeader),
        };
        let Ok(Ok(reply)) = response else {
            return Err(OpError::NotLeader);
        };
        let ttls = reply.into_inner().ttl_s;
        if ttls.len() != lease_count {
            return Err(OpError::NotLeader);
        }
        let decode_ttl = |ttl_s: i64| if ttl_s == RETRY_TTL { None } else { Some(ttl_s) };
        Ok(ttls.into_iter().map(decode_ttl).collect())
    }

    /// Handles a batch that another member has forwarded to the leader.
    pub(crate) async fn renew_for_peer(&self, ids: &[i64]) -> Result<Vec<i64>, OpError> {
        let ttls = self.renew_as_leader(ids).await?;
        Ok(ttls.into_iter().map(|ttl| ttl.unwrap_or(RETRY_TTL)).collect())
    }
}

/// Sends each granted TTL to its requester, and returns the requests that must be retried.
///
/// A TTL of `None` means that the log holds a checkpoint of the lease's remaining TTL. The leader has to
/// clear that checkpoint before it can renew the lease.
fn answer_requests(batch: Vec<RenewalRequest>, ttls: Vec<Option<i64>>) -> Vec<RenewalRequest> {
    let mut to_retry = Vec::new();
    for (request, ttl) in batch.into_iter().zip(ttls) {
        match ttl {
            Some(ttl_s) => {
                // The requester may have gone away.
                let _ = request.result_tx.send(Ok(ttl_s));
            }
            None => to_retry.push(request),
        }
    }
    to_retry
}
