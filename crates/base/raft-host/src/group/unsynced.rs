//! The `raft::Ready`s whose records are not known to be durable yet; see `ready.rs`.

use std::collections::VecDeque;

use crate::PeerMessage;
use crate::log::BatchNumber;

#[derive(Default)]
pub(super) struct UnsyncedReadies {
    /// Oldest first.
    pub(super) queue: VecDeque<UnsyncedReady>,
    /// The newest batch that no peer may learn of before it is durable.
    pub(super) fence: BatchNumber,
}

pub(super) struct UnsyncedReady {
    pub(super) batch: BatchNumber,
    /// The tick at which `batch` was queued.
    pub(super) queued_at: u64,
    /// The number of the newest `Ready` that waits for `batch`.
    pub(super) number: u64,
    /// The messages to send once `batch` is durable.
    pub(super) messages: Vec<PeerMessage>,
}
