//! The trait through which a host sends messages to its peers.

use crate::{GroupId, NodeId, PeerMessage};

/// Sends messages to other members. Its methods are called on the host thread and must not block. Raft
/// tolerates messages that are lost, delayed, reordered or duplicated.
///
/// The receiving side passes messages to [`crate::HostHandle::step`], after it has verified `message.from`
/// against the peer's certificate.
pub trait Transport: Send {
    /// Queues `message` for node `message.to`, or drops it when the queue is full.
    fn send(&mut self, message: PeerMessage);

    /// Called when a member's address is learned or changes (`Some`), or when the member is removed (`None`).
    fn peer_changed(&mut self, node: NodeId, address: Option<&str>);

    /// Called when a peer sends a message for a group that does not run here, which this node may be expected
    /// to join. Does nothing by default.
    fn unknown_group(&mut self, _group: GroupId, _from: NodeId) {}
}
