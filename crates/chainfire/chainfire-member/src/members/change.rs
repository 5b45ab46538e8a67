//! Membership changes. Any member accepts a change and forwards it to the leader, which validates it and
//! proposes it to Raft.
//!
//! The *feature level* is the version of the log's entries that all members support. A member counts as
//! *started* once it has published its record, which includes its disk id, through the log.

use std::{sync::Arc, time::Duration};

use chainfire_core::{OpError, error};
use raft_host::{ConfChange, ConfChangeError, Membership, NodeId, Peer, TransferError};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    members::{
        publish,
        rules::{LeaderView, MemberStatus},
    },
    state::members::MEMBER_ENTRIES_LEVEL,
};
use crate::{
    node::{GROUP, Node},
    peer::wire::{
        ChangeMembersReply, ChangeMembersRequest, MemberAddress, change_members_request::Change as Wire,
    },
};

/// How long a change waits for a leader, or for an earlier change to finish.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(7);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A requested membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Add { address: String, learner: bool },
    Remove(NodeId),
    Update { id: NodeId, address: String },
    Promote(NodeId),
}

/// The result of a successful membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeOutcome {
    /// The member that was added, removed, updated or promoted.
    pub id: NodeId,
    /// The membership after the change.
    pub members: Membership,
}

/// Performs membership changes. Clones share one lock.
#[derive(Clone)]
pub struct MembershipChanger {
    node: Node,
    /// Held from validation until the change is applied, so that two changes cannot both pass against the
    /// same membership.
    change_lock: Arc<Mutex<()>>,
}

impl MembershipChanger {
    pub fn new(node: Node) -> MembershipChanger {
        MembershipChanger {
            node,
            change_lock: Arc::default(),
        }
    }

    /// Performs a change on the current leader. `Timeout` means that the outcome is unknown; a validation
    /// error means that nothing changed.
    pub async fn change(&self, change: &Change) -> Result<ChangeOutcome, OpError> {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let outcome = match self.node.leader_info().leader {
                None => Err(OpError::NoLeader),
                Some(leader) if leader == self.node.id => self.change_as_leader(change).await,
                Some(leader) => self.forward(leader, change, deadline).await,
            };
            // Without a leader nothing was proposed, so a retry is safe.
            match outcome {
                Err(OpError::NoLeader | OpError::NotLeader) if Instant::now() < deadline => {
                    sleep(RETRY_INTERVAL).await
                }
                Err(OpError::NotLeader) => return Err(OpError::NoLeader),
                outcome => return outcome,
            }
        }
    }

    async fn forward(
        &self,
        leader: NodeId,
        change: &Change,
        deadline: Instant,
    ) -> Result<ChangeOutcome, OpError> {
        let mut peer = self.node.peers.get(leader).ok_or(OpError::NoLeader)?;
        let call = peer.change_members(to_wire(change));
        // The leader may itself wait for `CHANGE_TIMEOUT`, so allow for that on top.
        match timeout_at(deadline + CHANGE_TIMEOUT, call).await {
            Ok(Ok(reply)) => {
                let change_outcome = from_reply(reply.into_inner())?;
                // Catch up so that the client's next read on this member sees the change. The change has
                // taken effect even if the barrier fails.
                if let Err(error) = self.node.read_barrier().await {
                    tracing::info!(%error, "the membership changed, but this member may not have applied it yet");
                }
                Ok(change_outcome)
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "the leader did not confirm the membership change");
                Err(OpError::Timeout)
            }
            Err(_) => Err(OpError::Timeout),
        }
    }

    /// Validates and proposes a change. Fails with `NotLeader` unless this member is the leader.
    pub(crate) async fn change_as_leader(&self, change: &Change) -> Result<ChangeOutcome, OpError> {
        let _guard = self.change_lock.lock().await;
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        if let Change::Remove(id) = change {
            self.raise_level_without(*id, deadline).await?;
        }
        loop {
            // The barrier confirms leadership and ensures that the local membership is current.
            self.node.read_barrier().await?;
            let view = self.view().await?;
            self.check(&view, change)?;
            if *change == Change::Remove(view.leader) {
                // A leader cannot remove itself. `NotLeader` makes the caller retry on the new leader.
                self.transfer_leadership().await?;
                return Err(OpError::NotLeader);
            }

            let (id, conf_change) = self.to_conf_change(change);
            let cause = match self.node.raft.conf_change(GROUP, conf_change).await {
                Ok(members) => {
                    tracing::info!(?change, id = %format!("{id:x}"), members = members.members.len(), "membership changed");
                    return Ok(ChangeOutcome { id, members });
                }
                Err(cause) => cause,
            };
            match cause {
                // The change was definitely not applied, so validate and propose it again.
                ConfChangeError::Pending | ConfChangeError::Dropped if Instant::now() < deadline => {
                    sleep(RETRY_INTERVAL).await
                }
                ConfChangeError::NotLeader { .. } => return Err(OpError::NotLeader),
                ConfChangeError::Pending | ConfChangeError::Dropped | ConfChangeError::Unknown => {
                    return Err(OpError::Timeout);
                }
                ConfChangeError::Stopped | ConfChangeError::NoGroup(_) => return Err(OpError::Stopped),
                ConfChangeError::IsLeader | ConfChangeError::Invalid(_) => {
                    tracing::warn!(?change, error = %cause, "Raft rejected a membership change that passed validation");
                    return Err(OpError::MemberNotFound);
                }
            }
        }
    }

    /// Raises the feature level without waiting for `id`, an inactive member that is about to be removed.
    ///
    /// A cluster that an earlier release created has no feature level, and accepts no membership change, until
    /// all its initial members have responded. Without this step, one that never starts could not be removed.
    async fn raise_level_without(&self, id: NodeId, deadline: Instant) -> Result<(), OpError> {
        let has_level = || self.node.shared.members().level() >= MEMBER_ENTRIES_LEVEL;
        let view = self.view().await?;
        let is_inactive = view
            .members
            .iter()
            .any(|member| member.id == id && !member.active);
        if !is_inactive {
            return Ok(());
        }
        let must_raise = !has_level();
        if must_raise {
            let members = self.node.membership.borrow().clone();
            publish::try_raise_level(&self.node, &members, |member| member == id).await;
        }
        if !has_level() {
            // Another member has not responded either. Validation will refuse the removal.
            return Ok(());
        }
        // Wait for the other members to publish their records, after which they count as started.
        loop {
            let view = self.view().await?;
            let is_any_publishing =
                must_raise || view.members.iter().any(|member| member.active && !member.started);
            if view.check_remove(id).is_ok() || !is_any_publishing || Instant::now() >= deadline {
                break;
            }
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Builds the leader's view of the members.
    async fn view(&self) -> Result<LeaderView, OpError> {
        let raft = self.node.raft.status(GROUP).await.ok_or(OpError::Stopped)?;
        if raft.leader.leader != Some(self.node.id) {
            return Err(OpError::NotLeader);
        }
        let table = self.node.shared.members();
        let members = raft.membership.members.into_iter().map(|member| {
            let progress = raft.progress.iter().find(|progress| progress.id == member.id);
            let is_self = member.id == self.node.id;
            let matched = if is_self {
                raft.last_index
            } else {
                progress.map_or(0, |progress| progress.matched)
            };
            MemberStatus {
                id: member.id,
                started: table.disk(member.id).is_some(),
                active: is_self || progress.is_some_and(|progress| progress.active),
                matched,
                address: member.address,
                learner: member.learner,
            }
        });
        Ok(LeaderView {
            leader: self.node.id,
            members: members.collect(),
            last_index: raft.last_index,
            tuning: self.node.tuning,
        })
    }

    fn check(&self, view: &LeaderView, change: &Change) -> Result<(), OpError> {
        // Below this level, a member that runs an earlier release would not record the change.
        if self.node.shared.members().level() < MEMBER_ENTRIES_LEVEL {
            return Err(OpError::MemberNotEnoughStarted);
        }
        match change {
            Change::Add { address, learner } => view.check_add(address, *learner),
            Change::Remove(id) => view.check_remove(*id),
            Change::Update { id, address } => view.check_update(*id, address),
            Change::Promote(id) => view.check_promote(*id),
        }
    }

    /// Hands leadership to the preferred successor. Also succeeds if this member no longer leads.
    async fn transfer_leadership(&self) -> Result<(), OpError> {
        let raft = self.node.raft.status(GROUP).await.ok_or(OpError::Stopped)?;
        if raft.leader.leader != Some(self.node.id) {
            return Ok(());
        }
        let to = raft.successors().first().ok_or(OpError::Unhealthy)?.id;
        tracing::info!(to = %format!("{to:x}"), "transferring leadership before removal");
        match self.node.raft.transfer_leader(GROUP, to).await {
            Ok(()) | Err(TransferError::NotLeader { .. }) => Ok(()),
            Err(TransferError::NotVoter(_) | TransferError::TimedOut(_)) => Err(OpError::TimeoutLeaderFailed),
            Err(TransferError::NoGroup(_) | TransferError::Stopped) => Err(OpError::Stopped),
        }
    }

    /// Returns the id of the affected member and the change in Raft's form. A new member gets its id here.
    fn to_conf_change(&self, change: &Change) -> (NodeId, ConfChange) {
        match change {
            Change::Add { address, learner } => {
                let id = self.fresh_id();
                let peer = Peer {
                    id,
                    address: address.clone(),
                };
                if *learner {
                    (id, ConfChange::AddLearner(peer))
                } else {
                    (id, ConfChange::AddVoter(peer))
                }
            }
            Change::Remove(id) => (*id, ConfChange::Remove(*id)),
            Change::Update { id, address } => {
                let peer = Peer {
                    id: *id,
                    address: address.clone(),
                };
                (*id, ConfChange::Update(peer))
            }
            Change::Promote(id) => (*id, ConfChange::Promote(*id)),
        }
    }

    /// Generates a random id that this cluster has never used.
    fn fresh_id(&self) -> NodeId {
        loop {
            let id = rand::random::<u64>();
            if id != 0 && self.node.shared.members().get(id).is_none() {
                return id;
            }
        }
    }
}

pub(super) fn to_wire(change: &Change) -> ChangeMembersRequest {
    let change = match change {
        Change::Add { address, learner } => Wire::Add(MemberAddress {
            // The leader assigns the id.
            id: 0,
            address: address.clone(),
            learner: *learner,
        }),
        Change::Remove(id) => Wire::Remove(*id),
        Change::Update { id, address } => Wire::Update(MemberAddress {
            id: *id,
            address: address.clone(),
            learner: false,
        }),
        Change::Promote(id) => Wire::Promote(*id),
    };
    ChangeMembersRequest { change: Some(change) }
}

/// Decodes a forwarded change. Returns `None` if this release does not know its kind.
pub(crate) fn from_wire(request: ChangeMembersRequest) -> Option<Change> {
    Some(match request.change? {
        Wire::Add(member) => Change::Add {
            address: member.address,
            learner: member.learner,
        },
        Wire::Remove(id) => Change::Remove(id),
        Wire::Update(member) => Change::Update {
            id: member.id,
            address: member.address,
        },
        Wire::Promote(id) => Change::Promote(id),
    })
}

/// Converts the membership to its wire form.
pub(crate) fn addresses(members: &Membership) -> Vec<MemberAddress> {
    let address = |member: &raft_host::Member| MemberAddress {
        id: member.id,
        address: member.address.clone(),
        learner: member.learner,
    };
    members.members.iter().map(address).collect()
}

/// Returns an error's index in `error::TABLE`, which is its wire form. An error that is not in the table gets
/// an index past the end.
fn error_index(refusal: OpError) -> u32 {
    let position = error::TABLE.iter().position(|(row, _, _)| *row == refusal);
    position
        .and_then(|index| u32::try_from(index).ok())
        .unwrap_or(u32::MAX)
}

/// Converts an outcome to its wire form.
pub(crate) fn to_reply(outcome: Result<ChangeOutcome, OpError>) -> ChangeMembersReply {
    match outcome {
        Ok(change_outcome) => ChangeMembersReply {
            refused: None,
            member: change_outcome.id,
            members: addresses(&change_outcome.members),
        },
        Err(refusal) => ChangeMembersReply {
            refused: Some(error_index(refusal)),
            ..ChangeMembersReply::default()
        },
    }
}

pub(super) fn from_reply(reply: ChangeMembersReply) -> Result<ChangeOutcome, OpError> {
    if let Some(index) = reply.refused {
        return Err(crate::state::record::ReplyBody::error(index));
    }
    let member = |member: MemberAddress| raft_host::Member {
        id: member.id,
        address: member.address,
        learner: member.learner,
    };
    Ok(ChangeOutcome {
        id: reply.member,
        members: Membership {
            members: reply.members.into_iter().map(member).collect(),
            ..Membership::default()
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_and_outcomes_round_trip() {
        let address = || "https://a:1".to_owned();
        let changes = [
            Change::Add {
                address: address(),
                learner: true,
            },
            Change::Remove(7),
            Change::Update {
                id: 7,
                address: address(),
            },
            Change::Promote(7),
        ];
        for change in changes {
            assert_eq!(from_wire(to_wire(&change)), Some(change));
        }
        assert_eq!(from_wire(ChangeMembersRequest { change: None }), None);
        let change_outcome = ChangeOutcome {
            id: 7,
            members: Membership::initial(&[Peer {
                id: 7,
                address: address(),
            }]),
        };
        assert_eq!(
            from_reply(to_reply(Ok(change_outcome.clone()))),
            Ok(change_outcome)
        );
        for (refusal, _, _) in error::TABLE {
            assert_eq!(from_reply(to_reply(Err(*refusal))), Err(*refusal));
        }
    }
}
