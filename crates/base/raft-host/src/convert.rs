//! Conversions between this crate's wire messages and those of the `raft` crate.
//!
//! Messages from the network are validated here. `raft` asserts on malformed input, and a peer must not be
//! able to trigger a panic.

use raft::eraftpb::{self, EntryType, MessageType};

use crate::membership::{Member, Membership};
use crate::wire;

/// Returns the message type if a peer may send it directly. Snapshots and proposals are not listed, because
/// this crate sends them in wire messages of its own.
fn network_kind(kind: i32) -> Option<MessageType> {
    let allowed = [
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgTimeoutNow,
        MessageType::MsgReadIndex,
        MessageType::MsgReadIndexResp,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
    ];
    allowed.into_iter().find(|t| *t as i32 == kind)
}

fn entry_kind(kind: i32) -> Option<EntryType> {
    [
        EntryType::EntryNormal,
        EntryType::EntryConfChange,
        EntryType::EntryConfChangeV2,
    ]
    .into_iter()
    .find(|t| *t as i32 == kind)
}

/// Converts a message to its wire form. A snapshot's content is sent separately.
pub(crate) fn to_wire(message: eraftpb::Message) -> wire::RaftMessage {
    wire::RaftMessage {
        kind: message.msg_type as i32,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        commit: message.commit,
        commit_term: message.commit_term,
        request_snapshot: message.request_snapshot,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context,
        priority: message.priority,
        snapshot: None,
        entries: message
            .entries
            .into_iter()
            .map(|e| wire::Entry {
                kind: e.entry_type as i32,
                term: e.term,
                index: e.index,
                data: e.data,
                context: e.context,
            })
            .collect(),
    }
}

/// Validates a message from the network and converts it for the `raft` crate. `Err` describes what is
/// malformed.
pub(crate) fn from_wire(
    from: u64,
    to: u64,
    wire: wire::RaftMessage,
) -> Result<eraftpb::Message, &'static str> {
    let kind = network_kind(wire.kind).ok_or("a kind that peers do not send")?;
    let mut message = message_header(kind, from, to, &wire);

    // Convert the entries. Those of an append must continue from the message's `index` and `log_term`: their
    // indices are consecutive, and their terms neither decrease nor exceed the message's term.
    let mut previous_index = wire.index;
    let mut previous_term = wire.log_term;
    let mut entries = Vec::with_capacity(wire.entries.len());
    for wire_entry in wire.entries {
        if kind == MessageType::MsgAppend {
            if wire_entry.index != previous_index + 1
                || wire_entry.term < previous_term
                || wire_entry.term > message.term
            {
                return Err("entries that do not follow each other");
            }
            previous_index = wire_entry.index;
            previous_term = wire_entry.term;
        }
        let entry = eraftpb::Entry {
            entry_type: entry_kind(wire_entry.kind).ok_or("an unknown kind of entry")?,
            term: wire_entry.term,
            index: wire_entry.index,
            data: wire_entry.data,
            context: wire_entry.context,
            ..eraftpb::Entry::default()
        };
        entries.push(entry);
    }

    // A read-index message carries its context, which identifies the read, as its only entry.
    let is_read_index = matches!(kind, MessageType::MsgReadIndex | MessageType::MsgReadIndexResp);
    if is_read_index && entries.len() != 1 {
        return Err("a read-index message without its context");
    }
    // `raft` forwards a read-index request without a term. Every other message from a peer has one.
    if kind == MessageType::MsgReadIndex && message.term != 0 {
        return Err("a read-index request with a term");
    }
    if kind != MessageType::MsgReadIndex && message.term == 0 {
        return Err("a message without a term");
    }
    message.entries = entries.into();
    Ok(message)
}

/// Builds the `MsgSnapshot` that represents a complete, verified snapshot transfer.
pub(crate) fn snapshot_message(
    from: u64,
    to: u64,
    wire: &wire::RaftMessage,
) -> Result<(eraftpb::Message, Membership), &'static str> {
    let description = wire.snapshot.as_ref().ok_or("a snapshot without a description")?;
    let membership = description
        .membership
        .as_ref()
        .map(membership_from_record)
        .ok_or("a snapshot without members")?;
    if wire.term == 0 || description.index == 0 || description.term == 0 || description.term > wire.term {
        return Err("a snapshot with an impossible place");
    }
    let mut message = message_header(MessageType::MsgSnapshot, from, to, wire);
    let metadata = message.mut_snapshot().mut_metadata();
    metadata.index = description.index;
    metadata.term = description.term;
    metadata.set_conf_state(membership.conf_state());
    Ok((message, membership))
}

/// Builds a message with all fields except its entries and snapshot.
fn message_header(kind: MessageType, from: u64, to: u64, wire: &wire::RaftMessage) -> eraftpb::Message {
    let mut message = eraftpb::Message::default();
    message.set_msg_type(kind);
    message.from = from;
    message.to = to;
    message.term = wire.term;
    message.log_term = wire.log_term;
    message.index = wire.index;
    message.commit = wire.commit;
    message.commit_term = wire.commit_term;
    message.request_snapshot = wire.request_snapshot;
    message.reject = wire.reject;
    message.reject_hint = wire.reject_hint;
    message.context = wire.context.clone();
    message.priority = wire.priority;
    message
}

/// Converts a membership to the form in which it is stored and sent.
pub(crate) fn membership_to_record(membership: &Membership) -> wire::MembershipRecord {
    wire::MembershipRecord {
        members: membership
            .members
            .iter()
            .map(|m| wire::MemberRecord {
                id: m.id,
                address: m.address.clone(),
                learner: m.learner,
            })
            .collect(),
        outgoing: membership.outgoing.clone(),
        learners_next: membership.learners_next.clone(),
        auto_leave: membership.auto_leave,
    }
}

/// The reverse of [`membership_to_record`].
pub(crate) fn membership_from_record(record: &wire::MembershipRecord) -> Membership {
    Membership {
        members: record
            .members
            .iter()
            .map(|m| Member {
                id: m.id,
                address: m.address.clone(),
                learner: m.learner,
            })
            .collect(),
        outgoing: record.outgoing.clone(),
        learners_next: record.learners_next.clone(),
        auto_leave: record.auto_leave,
    }
}
