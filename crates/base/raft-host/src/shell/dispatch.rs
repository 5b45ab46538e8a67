//! Delivers the output of a round.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tokio::sync::watch;

use super::handle::PublishedState;
use super::inbox::Waiter;
use super::workers::Workers;
use crate::barriers::Barriers;
use crate::net::{Sockets, Urgency};
use crate::round::{Output, Reply, RequestId};
use crate::{GroupId, LeaderInfo, Membership, PeerMessage, Role, Transport};

/// Delivers a round's output to the workers, the peers, the watch channels and the waiting callers.
pub(super) struct OutputDispatcher<T> {
    pub(super) sockets: Sockets,
    pub(super) transport: T,
    pub(super) workers: Workers,
    pub(super) leaders: BTreeMap<GroupId, watch::Sender<LeaderInfo>>,
    pub(super) memberships: BTreeMap<GroupId, watch::Sender<Membership>>,
    pub(super) waiters: HashMap<RequestId, Waiter>,
    pub(super) published: Arc<PublishedState>,
    pub(super) barriers: Arc<Barriers>,
}

impl<T> Drop for OutputDispatcher<T> {
    fn drop(&mut self) {
        self.barriers.stop();
    }
}

impl<T: Transport> OutputDispatcher<T> {
    /// Whether this node leads the group and is its only member.
    fn leads_as_sole_member(&self, group: GroupId) -> bool {
        let is_leader = |leader: &watch::Sender<LeaderInfo>| leader.borrow().role == Role::Leader;
        let has_one_member = |membership: &watch::Sender<Membership>| {
            let membership = membership.borrow();
            membership.members.len() == 1 && membership.outgoing.is_empty()
        };
        self.leaders.get(&group).is_some_and(is_leader)
            && self.memberships.get(&group).is_some_and(has_one_member)
    }

    pub(super) fn deliver(&mut self, output: Output) {
        let has_no_messages = output.messages.is_empty();
        self.require_barriers_again(&output);

        for job in output.jobs {
            self.workers.submit(job);
        }
        for (node, address) in &output.addresses {
            self.transport.peer_changed(*node, address.as_deref());
        }
        for message in output.messages {
            let can_wait = message.is_commit_notice() && !output.waiting_followers.contains(&message.to);
            self.send(message, if can_wait { Urgency::Soon } else { Urgency::Now });
        }
        for (group, from) in output.unknown_groups {
            self.transport.unknown_group(group, from);
        }
        for (group, members) in output.memberships {
            if let Some(watch) = self.memberships.get(&group) {
                watch.send_replace(members);
            }
        }
        for (group, info) in output.leaders {
            self.published.update_leader(group, info);
            if let Some(watch) = self.leaders.get(&group) {
                watch.send_replace(info);
            }
        }
        self.answer_waiters(output.replies, has_no_messages);
        self.sockets.flush();
    }

    /// Queues a message on the socket to its receiver. Without one, the transport must take care of it.
    pub(super) fn send(&mut self, message: PeerMessage, urgency: Urgency) {
        if !self.sockets.queue(&message, urgency) {
            self.transport.send(message);
        }
    }

    /// Reads skip the barrier while this node is a group's only member. A message, a new membership or a new
    /// leader suggests that another node takes part, so the reads of such a group need a barrier again. This
    /// must happen before any of `output` becomes visible.
    fn require_barriers_again(&self, output: &Output) {
        let sending = output.messages.iter().map(|message| message.group);
        let reconfigured = output.memberships.iter().map(|(group, _)| *group);
        let elected = output.leaders.iter().map(|(group, _)| *group);
        self.barriers
            .clear_single_member(sending.chain(reconfigured).chain(elected));
    }

    /// Passes each reply to its caller. `has_no_messages` is set if the same output sent nothing to any peer.
    fn answer_waiters(&mut self, replies: Vec<Reply>, has_no_messages: bool) {
        for reply in replies {
            // A send fails only if the caller has stopped waiting.
            match (self.waiters.remove(&reply.id()), reply) {
                (Some(Waiter::Propose(tx)), Reply::Proposed(_, result)) => drop(tx.send(result)),
                (Some(Waiter::Read(tx)), Reply::Read(_, result)) => drop(tx.send(result)),
                (Some(Waiter::Barrier(group, readers)), Reply::Read(_, result)) => {
                    // Later reads may skip the barrier if this node is alone in the group. A node that still
                    // sends messages to a peer does not count as alone.
                    let is_sole_member =
                        result.is_ok() && has_no_messages && self.leads_as_sole_member(group);
                    self.barriers.complete_request(group, is_sole_member);
                    let outcome = result.map(|_read_index| ());
                    for reader in readers {
                        let _ = reader.send(outcome.clone());
                    }
                }
                (Some(Waiter::ConfChange(tx)), Reply::ConfChanged(_, result)) => drop(tx.send(result)),
                (Some(Waiter::Transfer(tx)), Reply::Transferred(_, result)) => drop(tx.send(result)),
                // Nobody waits for this reply.
                _ => {}
            }
        }
    }
}
