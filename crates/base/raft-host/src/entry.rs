//! Log entries on their way to a state machine.

use bytes::Bytes;
use raft::eraftpb::Entry;

use crate::machine::{Committed, MachineError, Payload, StateMachine};

/// Converts a normal entry for the state machine.
pub(crate) fn to_committed(entry: &Entry) -> Committed<'_> {
    // Every command has an origin in its context. The entry that begins a leader's term has none.
    let payload = if entry.context.is_empty() {
        Payload::Noop
    } else {
        Payload::Command(&entry.data)
    };
    Committed {
        index: entry.index,
        term: entry.term,
        payload,
    }
}

/// An entry that takes long, with the state machine to which it must be applied.
pub(crate) struct SlowApply {
    pub(crate) machine: Box<dyn StateMachine>,
    pub(crate) entry: Entry,
}

/// The result of [`SlowApply::run`].
pub(crate) struct FinishedApply {
    pub(crate) apply: SlowApply,
    pub(crate) responses: Result<Vec<Bytes>, MachineError>,
}

impl SlowApply {
    pub(crate) fn run(mut self) -> FinishedApply {
        let responses = self.machine.apply_slow(to_committed(&self.entry));
        FinishedApply {
            apply: self,
            responses,
        }
    }
}
