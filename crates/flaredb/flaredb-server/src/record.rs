//! The commands stored in a region's Raft log, and the outcomes of applying them. For compatibility, fields
//! may only be added, with new tags.

use bytes::Bytes;
use flaredb_core::merge::PendingMerge;
use flaredb_core::region::Region;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use crate::txn_record::{Appoint, DecidedChanges, TxnCommand, TxnOutcome};

/// One entry of a region's log.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Command {
    /// The region version that the command was proposed for. At any other version the command has no effect.
    #[prost(uint64, tag = "1")]
    pub(crate) version: u64,
    /// The proposer's clock in Unix seconds. All replicas use this time to decide which values have expired.
    #[prost(uint64, tag = "2")]
    pub(crate) now_s: u64,
    #[prost(oneof = "CommandAction", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14")]
    pub(crate) action: Option<CommandAction>,
}

/// A command that moves a region's boundaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BoundaryChange {
    Split,
    Absorb,
}

impl BoundaryChange {
    /// Reads only the field tags of an encoded [`Command`], which is much cheaper than decoding it.
    pub(crate) fn of_command(mut encoded: &[u8]) -> Option<BoundaryChange> {
        const SPLIT_TAG: u32 = 5;
        const ABSORB_TAG: u32 = 9;
        while !encoded.is_empty() {
            match decode_key(&mut encoded).ok()? {
                (SPLIT_TAG, _) => return Some(BoundaryChange::Split),
                (ABSORB_TAG, _) => return Some(BoundaryChange::Absorb),
                (tag, wire_type) => {
                    skip_field(wire_type, tag, &mut encoded, DecodeContext::default()).ok()?
                }
            }
        }
        None
    }
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum CommandAction {
    #[prost(message, tag = "3")]
    Raw(RawWrite),
    #[prost(message, tag = "4")]
    Cas(RawCas),
    #[prost(message, tag = "5")]
    Split(Split),
    #[prost(message, tag = "6")]
    Txn(TxnCommand),
    #[prost(message, tag = "7")]
    Expire(Expire),
    /// Freezes the region for a merge into another region. This variant and the following ones require
    /// feature level 2.
    #[prost(message, tag = "8")]
    Freeze(PendingMerge),
    /// Merges a neighbour that was frozen for this region into it.
    #[prost(message, tag = "9")]
    Absorb(Region),
    /// Advances the region's epoch, so that a region frozen for the old epoch can never be merged into it.
    #[prost(message, tag = "10")]
    Fence(Empty),
    /// Unfreezes the region, aborting its merge.
    #[prost(message, tag = "11")]
    Thaw(Empty),
    /// This variant and the following ones require a finalized upgrade (see [`crate::decide`]).
    #[prost(message, tag = "12")]
    Appoint(Appoint),
    #[prost(message, tag = "13")]
    Decision(DecidedChanges),
    /// Stops the leader from choosing commit timestamps, because a follower serves a read.
    #[prost(message, tag = "14")]
    FollowerRead(Empty),
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Empty {}

/// Deletes those of the given raw keys that have expired.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Expire {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) keys: Vec<Bytes>,
}

/// Changes to raw keys, applied in this order: range deletions, deletions, puts.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RawWrite {
    #[prost(message, repeated, tag = "1")]
    pub(crate) ranges: Vec<KeyRange>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) deletes: Vec<Bytes>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) puts: Vec<Put>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct KeyRange {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) start: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) end: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Put {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// The encoded value, including its expiry time (see `flaredb_core::raw`).
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RawCas {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// The expected current value, or `None` if the key must not exist.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) expected: Option<Bytes>,
    /// The encoded new value, or `None` to delete the key.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(crate) value: Option<Bytes>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Split {
    /// First key of the upper half.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) split_key: Bytes,
    /// Region ID of the upper half.
    #[prost(uint64, tag = "2")]
    pub(crate) new_region_id: u64,
}

/// The result of applying one command.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Outcome {
    /// The command had no effect, because it was proposed for another version of the region or for keys
    /// outside it.
    #[prost(bool, tag = "1")]
    pub(crate) stale: bool,
    /// Whether a compare-and-swap succeeded. A decision is one too: it compares its basis.
    #[prost(bool, tag = "2")]
    pub(crate) swapped: bool,
    /// The value that a compare-and-swap found.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(crate) previous: Option<Bytes>,
    /// The reason why the command was rejected, or empty if it was not.
    #[prost(string, tag = "4")]
    pub(crate) refused: String,
    /// The result of a transaction command.
    #[prost(message, optional, tag = "5")]
    pub(crate) txn: Option<TxnOutcome>,
}

impl Outcome {
    pub(crate) fn stale() -> Outcome {
        Outcome {
            stale: true,
            ..Outcome::default()
        }
    }

    pub(crate) fn refused(reason: impl ToString) -> Outcome {
        Outcome {
            refused: reason.to_string(),
            ..Outcome::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn boundary_changes_are_recognized_by_their_tags() {
        for (action, expected) in [
            (
                CommandAction::Split(Split::default()),
                Some(BoundaryChange::Split),
            ),
            (
                CommandAction::Absorb(Region::default()),
                Some(BoundaryChange::Absorb),
            ),
            (CommandAction::Raw(RawWrite::default()), None),
        ] {
            let command = Command {
                version: 5,
                now_s: 9,
                action: Some(action),
            };
            assert_eq!(BoundaryChange::of_command(&command.encode_to_vec()), expected);
        }
    }
}
