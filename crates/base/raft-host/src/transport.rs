//! The trait through which a host reaches the peers to which it has no socket.

use crate::{GroupId, NodeId, PeerMessage};

/// Reaches other members. Its methods are called on the host thread and must not block. Raft tolerates
/// messages that are lost, delayed, reordered or duplicated.
pub trait Transport: Send {
    /// Called for a message to a node to which the host has no socket. A service queues it for
    /// [`crate::net::deliver`], which connects, or drops it when that queue is full.
    fn send(&mut self, message: PeerMessage);

    /// Called when a member's address is learned or changes (`Some`), or when the member is removed (`None`).
    fn peer_changed(&mut self, node: NodeId, address: Option<&str>);

    /// Called when a peer sends a message for a group that does not run here, which this node may be expected
    /// to join. Does nothing by default.
    fn unknown_group(&mut self, _group: GroupId, _from: NodeId) {}
}
