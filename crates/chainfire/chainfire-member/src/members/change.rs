//! Membership changes. Any member accepts a change and forwards it to the leader, which validates it and
//! proposes it to Raft.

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
        rules::{Seen, View},
    },
    state::members::MEMBER_ENTRIES,
};
use crate::{
    node::{GROUP, Node},
    peer::wire::{
        ChangeMembersReply, ChangeMembersRequest, MemberAddress, change_members_request::Change as Wire,
    },
};

/// How long a change waits for a leader, or for an earlier change to finish.
const PATIENCE: Duration = Duration::from_secs(7);
const PAUSE: Duration = Duration::from_millis(100);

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
pub struct Changed {
    /// The member that was added, removed, updated or promoted.
    pub id: NodeId,
    /// The membership after the change.
    pub members: Membership,
}

/// Performs membership changes. Clones share one lock.
#[derive(Clone)]
pub struct Changer {
    node: Node,
    /// Held from validation until the change is applied, so that two changes cannot both pass against the
    /// same membership.
    turn: Arc<Mutex<()>>,
}

impl Changer {
    pub fn new(node: Node) -> Changer {
        Changer {
            node,
            turn: Arc::default(),
        }
    }

    /// Performs a change on the current leader. `Timeout` means that the outcome is unknown; a validation
    /// error means that nothing changed.
    pub async fn change(&self, change: &Change) -> Result<Changed, OpError> {
        let end = Instant::now() + PATIENCE;
        loop {
            let outcome = match self.node.leader_info().leader {
                None => Err(OpError::NoLeader),
                Some(leader) if leader == self.node.id => self.change_here(change).await,
                Some(leader) => self.forward(leader, change, end).await,
            };
            match outcome {
                Err(OpError::NoLeader | OpError::NotLeader) if Instant::now() < end => sleep(PAUSE).await,
                Err(OpError::NotLeader) => return Err(OpError::NoLeader),
                outcome => return outcome,
            }
        }
    }

    async fn forward(&self, leader: NodeId, change: &Change, end: Instant) -> Result<Changed, OpError> {
        let mut peer = self.node.peers.get(leader).ok_or(OpError::NoLeader)?;
        let call = peer.change_members(to_wire(change));
        match timeout_at(end + PATIENCE, call).await {
            Ok(Ok(reply)) => {
                let changed = from_reply(reply.into_inner())?;
                // Catch up so that the client's next read on this member sees the change. The change has
                // taken effect even if the barrier fails.
                if let Err(error) = self.node.read_barrier().await {
                    tracing::info!(%error, "the membership changed, but this member may not have applied it yet");
                }
                Ok(changed)
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "the leader did not confirm the membership change");
                Err(OpError::Timeout)
            }
            Err(_) => Err(OpError::Timeout),
        }
    }

    /// Validates and proposes a change. Fails with `NotLeader` unless this member is the leader.
    pub(crate) async fn change_here(&self, change: &Change) -> Result<Changed, OpError> {
        let _turn = self.turn.lock().await;
        let end = Instant::now() + PATIENCE;
        if let Change::Remove(id) = change {
            self.stop_waiting_for(*id, end).await?;
        }
        loop {
            // The barrier confirms leadership and ensures that the local membership is current.
            self.node.read_barrier().await?;
            let view = self.view().await?;
            self.check(&view, change)?;
            if *change == Change::Remove(view.leader) {
                return Err(self.step_aside(&view).await);
            }
            let (id, raft) = self.for_raft(change);
            let why = match self.node.raft.conf_change(GROUP, raft).await {
                Ok(members) => {
                    tracing::info!(?change, id = %format!("{id:x}"), members = members.members.len(), "membership changed");
                    return Ok(Changed { id, members });
                }
                Err(why) => why,
            };
            match why {
                ConfChangeError::Pending | ConfChangeError::Dropped if Instant::now() < end => {
                    sleep(PAUSE).await
                }
                ConfChangeError::NotLeader { .. } => return Err(OpError::NotLeader),
                ConfChangeError::Pending | ConfChangeError::Dropped | ConfChangeError::Unknown => {
                    return Err(OpError::Timeout);
                }
                ConfChangeError::Stopped | ConfChangeError::NoGroup(_) => return Err(OpError::Stopped),
                ConfChangeError::IsLeader | ConfChangeError::Invalid(_) => {
                    tracing::warn!(?change, error = %why, "Raft rejected a membership change that passed validation");
                    return Err(OpError::MemberNotFound);
                }
            }
        }
    }

    /// Raises the feature level without waiting for `id`, an inactive member that is about to be removed.
    ///
    /// A new cluster has no feature level, and accepts no membership change, until all its initial members
    /// have responded. Without this step, an initial member that never starts could not be removed.
    async fn stop_waiting_for(&self, id: NodeId, end: Instant) -> Result<(), OpError> {
        let has_level = || self.node.shared.members().level() >= MEMBER_ENTRIES;
        if has_level()
            || !self
                .view()
                .await?
                .members
                .iter()
                .any(|member| member.id == id && !member.active)
        {
            return Ok(());
        }
        let members = self.node.membership.borrow().clone();
        publish::raise(&self.node, &members, Some(id)).await;
        // Wait for the other members to publish themselves, after which they count as started.
        while has_level() && self.view().await?.may_remove(id).is_err() && Instant::now() < end {
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Builds the leader's view of the members.
    async fn view(&self) -> Result<View, OpError> {
        let raft = self.node.raft.status(GROUP).await.ok_or(OpError::Stopped)?;
        if raft.leader.leader != Some(self.node.id) {
            return Err(OpError::NotLeader);
        }
        let table = self.node.shared.members();
        let members = raft.membership.members.into_iter().map(|member| {
            let progress = raft.progress.iter().find(|progress| progress.id == member.id);
            let own = member.id == self.node.id;
            Seen {
                id: member.id,
                started: table.disk(member.id).is_some(),
                active: own || progress.is_some_and(|progress| progress.active),
                matched: match progress {
                    _ if own => raft.last_index,
                    Some(progress) => progress.matched,
                    None => 0,
                },
                address: member.address,
                learner: member.learner,
            }
        });
        Ok(View {
            leader: self.node.id,
            members: members.collect(),
            last: raft.last_index,
            tuning: self.node.tuning,
        })
    }

    fn check(&self, view: &View, change: &Change) -> Result<(), OpError> {
        // Below this level, a member that runs an earlier release would not record the change.
        if self.node.shared.members().level() < MEMBER_ENTRIES {
            return Err(OpError::MemberNotEnoughStarted);
        }
        match change {
            Change::Add { address, learner } => view.may_add(address, *learner),
            Change::Remove(id) => view.may_remove(*id),
            Change::Update { id, address } => view.may_update(*id, address),
            Change::Promote(id) => view.may_promote(*id),
        }
    }

    /// Transfers leadership, because a leader cannot remove itself. On success it returns `NotLeader`, so
    /// that the removal is retried on the new leader.
    async fn step_aside(&self, view: &View) -> OpError {
        let Some(to) = view.successor() else {
            return OpError::Unhealthy;
        };
        tracing::info!(to = %format!("{to:x}"), "transferring leadership before removal");
        match self.node.raft.transfer_leader(GROUP, to).await {
            Ok(()) | Err(TransferError::NotLeader { .. }) => OpError::NotLeader,
            Err(TransferError::NotVoter(_) | TransferError::TimedOut(_)) => OpError::TimeoutLeaderFailed,
            Err(TransferError::NoGroup(_) | TransferError::Stopped) => OpError::Stopped,
        }
    }

    fn for_raft(&self, change: &Change) -> (NodeId, ConfChange) {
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

fn to_wire(change: &Change) -> ChangeMembersRequest {
    let change = match change {
        Change::Add { address, learner } => Wire::Add(MemberAddress {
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

/// Converts an outcome to its wire form. An error is sent as its index in `error::TABLE`.
pub(crate) fn to_reply(outcome: Result<Changed, OpError>) -> ChangeMembersReply {
    match outcome {
        Ok(changed) => ChangeMembersReply {
            refused: None,
            member: changed.id,
            members: addresses(&changed.members),
        },
        Err(refusal) => {
            let place = error::TABLE.iter().position(|(row, _, _)| *row == refusal);
            ChangeMembersReply {
                refused: Some(
                    place
                        .and_then(|place| u32::try_from(place).ok())
                        .unwrap_or(u32::MAX),
                ),
                ..ChangeMembersReply::default()
            }
        }
    }
}

fn from_reply(reply: ChangeMembersReply) -> Result<Changed, OpError> {
    if let Some(place) = reply.refused {
        return Err(crate::state::record::ReplyBody::error(place));
    }
    let member = |member: MemberAddress| raft_host::Member {
        id: member.id,
        address: member.address,
        learner: member.learner,
    };
    Ok(Changed {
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
    fn changes_and_outcomes_cross_the_wire() {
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
        let changed = Changed {
            id: 7,
            members: Membership::initial(&[Peer {
                id: 7,
                address: address(),
            }]),
        };
        assert_eq!(from_reply(to_reply(Ok(changed.clone()))), Ok(changed));
        for (refusal, _, _) in error::TABLE {
            assert_eq!(from_reply(to_reply(Err(*refusal))), Err(*refusal));
        }
    }
}
