//! Node liveness. An idle group hibernates, which means that it sends no Raft heartbeats. To still notice a
//! failed member, each node sends one heartbeat for all its groups. All times are in ticks.

use std::collections::{BTreeMap, BTreeSet};

use raft_engine::env::FileSystem;

use crate::group::Group;
use crate::round::Output;
use crate::wire::{Alive, Body, PeerMessage};
use crate::{GroupId, HostConfig, NodeId, RESERVED_GROUP};

/// The set of peers is rebuilt from the groups' memberships once per this many heartbeats.
const PEER_REFRESH_HEARTBEATS: u64 = 8;

struct PeerLiveness {
    last_heartbeat_at: u64,
    /// The random number that identifies the peer's process. It changes when the peer restarts.
    incarnation: u64,
    /// Cleared when `NodeLiveness::tick` reports the node as dead, so that it is reported only once.
    alive: bool,
}

/// Tracks the liveness of the nodes that share a group with this one.
pub(crate) struct NodeLiveness {
    local_id: NodeId,
    incarnation: u64,
    /// Ticks between node heartbeats, or `None` if hibernation is disabled.
    heartbeat_ticks: Option<u64>,
    /// Ticks of silence after which a node counts as dead.
    timeout_ticks: u64,
    /// The nodes to which heartbeats are sent.
    peers: BTreeSet<NodeId>,
    /// The nodes from which a heartbeat has been received.
    liveness: BTreeMap<NodeId, PeerLiveness>,
    /// The nodes whose incarnation has changed since the last tick.
    restarted: BTreeSet<NodeId>,
}

impl NodeLiveness {
    pub(crate) fn new(config: &HostConfig) -> NodeLiveness {
        let is_hibernation_enabled = config.sleep_ticks.is_some();
        let heartbeat_ticks = config.heartbeat_ticks.max(1) as u64;
        NodeLiveness {
            local_id: config.node,
            incarnation: config.incarnation,
            heartbeat_ticks: is_hibernation_enabled.then_some(heartbeat_ticks),
            timeout_ticks: config.election_ticks as u64,
            peers: BTreeSet::new(),
            liveness: BTreeMap::new(),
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
        let Some(period) = self.heartbeat_ticks else {
            return BTreeSet::new();
        };
        if now.is_multiple_of(period) {
            let heartbeat_number = now / period;
            if self.peers.is_empty() || heartbeat_number.is_multiple_of(PEER_REFRESH_HEARTBEATS) {
                self.refresh_peers(groups);
            }
            self.send_heartbeats(out);
        }

        let mut dead_or_restarted = std::mem::take(&mut self.restarted);
        for (id, node) in &mut self.liveness {
            if node.alive && now.saturating_sub(node.last_heartbeat_at) > self.timeout_ticks {
                node.alive = false;
                dead_or_restarted.insert(*id);
            }
        }
        dead_or_restarted
    }

    fn refresh_peers<F: FileSystem>(&mut self, groups: &BTreeMap<GroupId, Box<Group<F>>>) {
        let members = groups.values().flat_map(|group| &group.membership().members);
        self.peers = members
            .map(|member| member.id)
            .filter(|id| *id != self.local_id)
            .collect();
    }

    fn send_heartbeats(&self, out: &mut Output) {
        let heartbeat = Alive {
            incarnation: self.incarnation,
        };
        out.messages.extend(self.peers.iter().map(|to| PeerMessage {
            group: RESERVED_GROUP,
            from: self.local_id,
            to: *to,
            body: Some(Body::Alive(heartbeat)),
        }));
    }

    pub(crate) fn record_heartbeat(&mut self, message: &PeerMessage, now: u64) {
        let Some(Body::Alive(heartbeat)) = message.body else {
            return;
        };
        let node = PeerLiveness {
            last_heartbeat_at: now,
            incarnation: heartbeat.incarnation,
            alive: true,
        };
        let previous = self.liveness.insert(message.from, node);
        if previous.is_some_and(|previous| previous.incarnation != heartbeat.incarnation) {
            self.restarted.insert(message.from);
        }
    }

    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        node == self.local_id || self.liveness.get(&node).is_some_and(|node| node.alive)
    }
}
