//! Node liveness. Hibernating groups send no Raft heartbeats, so each node sends one heartbeat for all its
//! groups.

use std::collections::{BTreeMap, BTreeSet};

use raft_engine::env::FileSystem;

use crate::group::Group;
use crate::host::Output;
use crate::wire::{Alive, Body, PeerMessage};
use crate::{GroupId, HostConfig, NodeId};

/// The set of peers is rebuilt from the groups' memberships once per this many heartbeats.
const LOOK_EVERY: u64 = 8;

struct Node {
    heard_at: u64,
    incarnation: u64,
    /// Cleared when `Nodes::tick` reports the node as dead, so that it is reported only once.
    alive: bool,
}

/// Tracks the liveness of the nodes that share a group with this one.
pub(crate) struct Nodes {
    own: NodeId,
    incarnation: u64,
    /// Ticks between node heartbeats, or `None` if hibernation is disabled.
    period: Option<u64>,
    /// Ticks of silence after which a node counts as dead.
    patience: u64,
    /// The nodes to which heartbeats are sent.
    peers: BTreeSet<NodeId>,
    /// The nodes from which a heartbeat has been received.
    known: BTreeMap<NodeId, Node>,
    /// The nodes whose incarnation has changed since the last tick.
    restarted: BTreeSet<NodeId>,
}

impl Nodes {
    pub(crate) fn new(config: &HostConfig) -> Nodes {
        Nodes {
            own: config.node,
            incarnation: config.incarnation,
            period: config.sleep_ticks.map(|_| config.heartbeat_ticks.max(1) as u64),
            patience: config.election_ticks as u64,
            peers: BTreeSet::new(),
            known: BTreeMap::new(),
            restarted: BTreeSet::new(),
        }
    }

    /// Sends this node's heartbeat if it is due. Returns the nodes that have timed out or restarted since the
    /// last tick.
    pub(crate) fn tick<F: FileSystem>(
        &mut self,
        now: u64,
        groups: &BTreeMap<GroupId, Box<Group<F>>>,
        out: &mut Output,
    ) -> BTreeSet<NodeId> {
        let Some(period) = self.period else {
            return BTreeSet::new();
        };
        if now.is_multiple_of(period) {
            if self.peers.is_empty() || (now / period).is_multiple_of(LOOK_EVERY) {
                let members = groups.values().flat_map(|group| &group.membership().members);
                self.peers = members
                    .map(|member| member.id)
                    .filter(|id| *id != self.own)
                    .collect();
            }
            let sign = Alive {
                incarnation: self.incarnation,
            };
            out.messages.extend(self.peers.iter().map(|to| PeerMessage {
                group: GroupId::MAX,
                from: self.own,
                to: *to,
                body: Some(Body::Alive(sign)),
            }));
        }
        let mut changed = std::mem::take(&mut self.restarted);
        for (id, node) in &mut self.known {
            if node.alive && now.saturating_sub(node.heard_at) > self.patience {
                node.alive = false;
                changed.insert(*id);
            }
        }
        changed
    }

    pub(crate) fn heard(&mut self, message: &PeerMessage, now: u64) {
        let Some(Body::Alive(sign)) = message.body else {
            return;
        };
        let node = Node {
            heard_at: now,
            incarnation: sign.incarnation,
            alive: true,
        };
        let before = self.known.insert(message.from, node);
        if before.is_some_and(|before| before.incarnation != sign.incarnation) {
            self.restarted.insert(message.from);
        }
    }

    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        node == self.own || self.known.get(&node).is_some_and(|node| node.alive)
    }
}
