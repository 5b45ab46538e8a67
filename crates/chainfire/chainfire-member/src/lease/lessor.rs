//! The lessor. On the leader it renews leases, proposes their expiry, and writes *checkpoints*: log entries
//! that store the remaining TTLs for the next leader. [`crate::lease::leader`] makes the decisions; this
//! module does the waiting.
//!
//! ```text
//!   elected ──read barrier──> timers (checkpointed TTL, else full TTL) ──deposed──> no timers
//! ```
//! All of this happens only in the current term, after every entry of earlier terms is applied.

use std::time::Duration;

use chainfire_core::OpError;
use raft_host::{NodeId, Role};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use crate::lease::queue::{RenewalRequest, Renewals};
use crate::{
    lease::leader::LeaseAction, node::Node, peer::wire::LeaseRemainingRequest,
    state::members::MEMBER_ENTRIES_LEVEL,
};

/// Longest pause between two expiry entries. The pause lets other writes through.
const MAX_EXPIRE_PAUSE: Duration = Duration::from_millis(50);
/// Delay after a failed proposal.
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a lease request keeps trying to reach the leader.
pub(super) const LEADER_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one request to the leader.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between attempts.
pub(super) const ATTEMPT_INTERVAL: Duration = Duration::from_millis(100);

/// Serves lease renewals and TTL queries on any member, forwarding them to the leader when necessary.
#[derive(Clone)]
pub(crate) struct Lessor {
    pub(super) node: Node,
    pub(super) renewals: mpsc::Sender<RenewalRequest>,
}

impl Lessor {
    /// Returns the lessor and the queue to pass to [`Lessor::renew_in_batches`].
    pub(crate) fn new(node: Node) -> (Lessor, Renewals) {
        let (renewals, queue) = Renewals::channel();
        (Lessor { node, renewals }, queue)
    }

    /// Runs the lease timers whenever this member is the leader, until shutdown.
    pub(crate) async fn run(&self) {
        let mut leader = self.node.leader.clone();
        loop {
            let info = *leader.borrow_and_update();
            let lead = async {
                if info.role == Role::Leader {
                    self.lead(info.term).await;
                } else {
                    // A follower has nothing to do until its role changes.
                    std::future::pending::<()>().await;
                }
            };
            // Only a new role or term restarts `lead`. Other updates must keep the timers, because proposals
            // in flight rely on their state.
            let role_or_term_change =
                leader.wait_for(|latest| latest.role != info.role || latest.term != info.term);
            tokio::select! {
                () = self.node.tasks.stopping() => return,
                () = lead => {}
                changed = role_or_term_change => if changed.is_err() { return },
            }
            self.node.shared.end_leading();
        }
    }

    /// Starts the lease timers for `term`, and acts on them until the future is dropped.
    async fn lead(&self, term: u64) {
        // The barrier passes only once this term's first entry is applied, and with it all entries of earlier
        // terms.
        while let Err(error) = self.node.read_barrier().await {
            tracing::debug!(%error, "the new leader waits for its barrier");
            sleep(ATTEMPT_INTERVAL).await;
        }
        self.node.shared.begin_leading(term);
        loop {
            let wait = self.step().await;
            tokio::select! {
                () = sleep(wait) => {}
                () = self.node.shared.leases_changed.notified() => {}
            }
        }
    }

    /// Proposes the next due action, and returns how long to wait before the next step.
    async fn step(&self) -> Duration {
        let shared = &self.node.shared;
        let started = Instant::now();
        match shared.next_lease_action() {
            LeaseAction::Wait(wait) => wait,
            LeaseAction::Expire(expire) => {
                if let Err(error) = self.node.propose(expire.clone().into()).await {
                    tracing::warn!(%error, leases = expire.ids.len(), "cannot revoke expired leases yet");
                    shared.on_expiry_failed(&expire.ids);
                    return PROPOSAL_RETRY_DELAY;
                }
                // Pause for as long as the proposal took, to let other writes through.
                started.elapsed().min(MAX_EXPIRE_PAUSE)
            }
            // Until the cluster's feature level is this high, some member may run an earlier release. That
            // member cannot apply a checkpoint entry and would stop.
            LeaseAction::Checkpoint(_) if shared.members().level() < MEMBER_ENTRIES_LEVEL => {
                PROPOSAL_RETRY_DELAY
            }
            LeaseAction::Checkpoint(checkpoint) => {
                if let Err(error) = self.node.propose(checkpoint.clone().into()).await {
                    tracing::warn!(%error, leases = checkpoint.ids.len(), "cannot checkpoint the remaining TTL of leases");
                    return PROPOSAL_RETRY_DELAY;
                }
                shared.on_checkpoint_applied(&checkpoint);
                Duration::ZERO
            }
        }
    }

    /// Returns a lease's remaining TTL in whole seconds as the leader sees it, or -1 if the lease does not
    /// exist.
    pub(crate) async fn remaining(&self, id: i64) -> Result<i64, OpError> {
        let deadline = Instant::now() + LEADER_RETRY_TIMEOUT;
        loop {
            let outcome = match self.node.leader_info().leader {
                None => Err(OpError::NoLeader),
                Some(leader) if leader == self.node.id => self.remaining_as_leader(id).await,
                Some(leader) => self.request_remaining(leader, id).await,
            };
            match outcome {
                Ok(ttl_s) => return Ok(ttl_s),
                Err(_) if Instant::now() < deadline => sleep(ATTEMPT_INTERVAL).await,
                Err(_) => return Err(OpError::NoLeader),
            }
        }
    }

    /// Asks the leader for a lease's remaining TTL. Every failed call counts as `NotLeader`, because the
    /// caller retries regardless of the cause.
    async fn request_remaining(&self, leader: NodeId, id: i64) -> Result<i64, OpError> {
        let mut peer = self.node.peers.get(leader).ok_or(OpError::NoLeader)?;
        let request = LeaseRemainingRequest { id };
        match timeout(ATTEMPT_TIMEOUT, peer.lease_remaining(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner().ttl_s),
            Ok(Err(_)) | Err(_) => Err(OpError::NotLeader),
        }
    }

    pub(crate) async fn remaining_as_leader(&self, id: i64) -> Result<i64, OpError> {
        self.node.read_barrier().await?;
        self.node.shared.remaining(id, self.node.leader_info())
    }

    /// Renews leases on the leader; see [`crate::state::machine::SharedState::renew`].
    ///
    /// One read barrier for the whole batch proves that this member still leads. A deposed leader must not
    /// promise time that its successor does not know about.
    pub(crate) async fn renew_as_leader(&self, ids: &[i64]) -> Result<Vec<Option<i64>>, OpError> {
        self.node.renewal_barrier().await?;
        self.node.shared.renew(ids, self.node.leader_info())
    }
}
