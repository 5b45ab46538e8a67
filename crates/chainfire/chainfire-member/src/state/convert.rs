//! Conversions between etcd's messages and the core's types.

use chainfire_client::wire::{
    etcdserverpb::{
        self as pb,
        compare::{CompareTarget as WireTarget, TargetUnion},
        range_request,
        request_op::Request as OpRequest,
        response_op::Response as OpResponse,
    },
    mvccpb,
};
use chainfire_core::{
    Alarm, AlarmChange, AlarmKind, Command, Compare, CompareOp, CompareTarget, DeleteOutcome, DeleteRange,
    Event, EventKind, KeyRange, KeyValue, LeaseRef, Op, OpError, OpReply, Put, PutOutcome, Range,
    RangeOutcome, SortOrder, SortTarget, Txn, TxnOutcome, check,
};

use crate::{
    auth,
    state::record::{AlarmRecord, LogBody},
};

/// Converts a range request. Fails if it has a sort order or target that this release does not know.
pub(crate) fn range(message: pb::RangeRequest) -> Result<Range, OpError> {
    let sort_order = match range_request::SortOrder::try_from(message.sort_order) {
        Ok(range_request::SortOrder::None) => SortOrder::None,
        Ok(range_request::SortOrder::Ascend) => SortOrder::Ascend,
        Ok(range_request::SortOrder::Descend) => SortOrder::Descend,
        Err(_) => return Err(OpError::InvalidSortOption),
    };
    let sort_target = match range_request::SortTarget::try_from(message.sort_target) {
        Ok(range_request::SortTarget::Key) => SortTarget::Key,
        Ok(range_request::SortTarget::Version) => SortTarget::Version,
        Ok(range_request::SortTarget::Create) => SortTarget::Create,
        Ok(range_request::SortTarget::Mod) => SortTarget::Mod,
        Ok(range_request::SortTarget::Value) => SortTarget::Value,
        Err(_) => return Err(OpError::InvalidSortOption),
    };
    Ok(Range {
        keys: KeyRange::new(message.key, message.range_end),
        limit: message.limit,
        revision: message.revision,
        sort_order,
        sort_target,
        keys_only: message.keys_only,
        count_only: message.count_only,
        min_mod_revision: message.min_mod_revision,
        max_mod_revision: message.max_mod_revision,
        min_create_revision: message.min_create_revision,
        max_create_revision: message.max_create_revision,
    })
}

pub(crate) fn put(message: pb::PutRequest) -> Put {
    Put {
        key: message.key,
        value: message.value,
        lease: message.lease,
        prev_kv: message.prev_kv,
        ignore_value: message.ignore_value,
        ignore_lease: message.ignore_lease,
    }
}

pub(crate) fn delete(message: pb::DeleteRangeRequest) -> DeleteRange {
    DeleteRange {
        keys: KeyRange::new(message.key, message.range_end),
        prev_kv: message.prev_kv,
    }
}

/// Converts a transaction. Fails only on what cannot be converted: excessive nesting, and comparisons or sort
/// options that this release does not know. [`check::txn`] does the remaining validation.
pub(crate) fn txn(message: pb::TxnRequest) -> Result<Txn, OpError> {
    nested_txn(message, 0)
}

fn nested_txn(message: pb::TxnRequest, depth: usize) -> Result<Txn, OpError> {
    if depth > check::MAX_TXN_DEPTH {
        return Err(OpError::TooManyOps);
    }
    let convert_branch = |branch: Vec<pb::RequestOp>| -> Result<Vec<Op>, OpError> {
        branch.into_iter().map(|request| op(request, depth)).collect()
    };
    Ok(Txn {
        compare: message
            .compare
            .into_iter()
            .map(compare)
            .collect::<Result<_, _>>()?,
        success: convert_branch(message.success)?,
        failure: convert_branch(message.failure)?,
    })
}

fn op(message: pb::RequestOp, depth: usize) -> Result<Op, OpError> {
    Ok(match message.request {
        Some(OpRequest::RequestRange(message)) => Op::Range(range(message)?),
        Some(OpRequest::RequestPut(message)) => Op::Put(put(message)),
        Some(OpRequest::RequestDeleteRange(message)) => Op::Delete(delete(message)),
        Some(OpRequest::RequestTxn(message)) => Op::Txn(nested_txn(message, depth + 1)?),
        None => Op::Unset,
    })
}

/// Converts a comparison. An unknown operator or target is refused with `KeyNotFound`, the same error that
/// a transaction gets for an operation that is not set.
fn compare(message: pb::Compare) -> Result<Compare, OpError> {
    let op = match pb::compare::CompareResult::try_from(message.result) {
        Ok(pb::compare::CompareResult::Equal) => CompareOp::Equal,
        Ok(pb::compare::CompareResult::Greater) => CompareOp::Greater,
        Ok(pb::compare::CompareResult::Less) => CompareOp::Less,
        Ok(pb::compare::CompareResult::NotEqual) => CompareOp::NotEqual,
        Err(_) => return Err(OpError::KeyNotFound),
    };
    let Ok(wire_target) = WireTarget::try_from(message.target) else {
        return Err(OpError::KeyNotFound);
    };
    let target = match (wire_target, message.target_union) {
        (WireTarget::Version, Some(TargetUnion::Version(version))) => CompareTarget::Version(version),
        (WireTarget::Create, Some(TargetUnion::CreateRevision(revision))) => CompareTarget::Create(revision),
        (WireTarget::Mod, Some(TargetUnion::ModRevision(revision))) => CompareTarget::Mod(revision),
        (WireTarget::Lease, Some(TargetUnion::Lease(lease))) => CompareTarget::Lease(lease),
        (WireTarget::Value, Some(TargetUnion::Value(value))) => CompareTarget::Value(value),
        // A value that is absent, or whose type does not match the target, counts as zero or empty.
        (WireTarget::Version, _) => CompareTarget::Version(0),
        (WireTarget::Create, _) => CompareTarget::Create(0),
        (WireTarget::Mod, _) => CompareTarget::Mod(0),
        (WireTarget::Lease, _) => CompareTarget::Lease(0),
        (WireTarget::Value, _) => CompareTarget::Value(bytes::Bytes::new()),
    };
    Ok(Compare {
        keys: KeyRange::new(message.key, message.range_end),
        op,
        target,
    })
}

/// Pairs each lease id with the log index of its grant, which the core calls the lease's `generation`. An
/// entry of an earlier release has no grant indexes.
fn lease_refs(ids: Vec<i64>, grant_indexes: Vec<u64>) -> impl Iterator<Item = LeaseRef> {
    let mut grant_indexes = grant_indexes.into_iter();
    ids.into_iter().map(move |id| LeaseRef {
        id,
        generation: grant_indexes.next(),
    })
}

/// Converts a log record to a command. The caller must already have dropped an expiry or checkpoint that a
/// leader of another term decided.
///
/// If the record grants a lease, `grant_index` distinguishes it from other leases with the same id.
pub(crate) fn command(body: LogBody, grant_index: u64) -> Result<Command, OpError> {
    Ok(match body {
        LogBody::Put(message) => Command::Put(put(message)),
        LogBody::Delete(message) => Command::Delete(delete(message)),
        LogBody::Txn(message) => Command::Txn(txn(message)?),
        LogBody::Compact(message) => Command::Compact {
            revision: message.revision,
        },
        LogBody::Grant(message) => Command::LeaseGrant {
            id: message.id,
            ttl_s: message.ttl,
            generation: grant_index,
        },
        LogBody::Revoke(message) => Command::LeaseRevoke { id: message.id },
        LogBody::Checkpoint(message) => Command::LeaseCheckpoint {
            leases: lease_refs(message.ids, message.grant_indexes)
                .zip(message.remaining_s)
                .collect(),
        },
        LogBody::Expire(message) => Command::LeaseExpire {
            leases: lease_refs(message.ids, message.grant_indexes).collect(),
        },
        LogBody::Alarm(message) => Command::Alarm(alarm_change(message)?),
        LogBody::Auth(record) => Command::Auth(auth::record::command(record)?),
        // The state machine handles these itself before it calls this function.
        LogBody::Members(_) | LogBody::RestartDigest(_) => return Err(OpError::NotCapable),
    })
}

/// Converts an alarm type. Returns `None` for `NONE` and for types that this release does not know.
pub fn alarm_kind(kind: i32) -> Option<AlarmKind> {
    match pb::AlarmType::try_from(kind) {
        Ok(pb::AlarmType::Nospace) => Some(AlarmKind::NoSpace),
        Ok(pb::AlarmType::Corrupt) => Some(AlarmKind::Corrupt),
        Ok(pb::AlarmType::None) | Err(_) => None,
    }
}

fn alarm_change(message: pb::AlarmRequest) -> Result<AlarmChange, OpError> {
    use pb::alarm_request::AlarmAction;
    let alarm = Alarm {
        kind: alarm_kind(message.alarm).ok_or(OpError::NotCapable)?,
        member: message.member_id,
    };
    match AlarmAction::try_from(message.action) {
        Ok(AlarmAction::Activate) => Ok(AlarmChange::Raise(alarm)),
        Ok(AlarmAction::Deactivate) => Ok(AlarmChange::Clear(alarm)),
        Ok(AlarmAction::Get) | Err(_) => Err(OpError::NotCapable),
    }
}

pub fn alarm(alarm: Alarm) -> pb::AlarmMember {
    let kind = match alarm.kind {
        AlarmKind::NoSpace => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
    };
    pb::AlarmMember {
        member_id: alarm.member,
        alarm: kind.into(),
    }
}

pub(crate) fn alarm_record(alarm: Alarm) -> AlarmRecord {
    let message = self::alarm(alarm);
    AlarmRecord {
        kind: message.alarm,
        member: message.member_id,
    }
}

/// Converts a stored alarm. Returns `None` if its type is from a newer release.
pub(crate) fn stored_alarm(record: &AlarmRecord) -> Option<Alarm> {
    Some(Alarm {
        kind: alarm_kind(record.kind)?,
        member: record.member,
    })
}

pub(crate) fn kv(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    }
}

pub(crate) fn event(event: Event, prev: Option<KeyValue>) -> mvccpb::Event {
    let kind = match event.kind {
        EventKind::Put => mvccpb::event::EventType::Put,
        EventKind::Delete => mvccpb::event::EventType::Delete,
    };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(kv(event.kv)),
        prev_kv: prev.map(kv),
    }
}

/// Builds a header with only the revision. The serving member fills in the other fields.
fn header_at(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        revision,
        ..Default::default()
    })
}

pub(crate) fn range_reply(outcome: RangeOutcome) -> pb::RangeResponse {
    pb::RangeResponse {
        header: header_at(outcome.revision),
        kvs: outcome.kvs.into_iter().map(kv).collect(),
        more: outcome.more,
        count: outcome.count,
    }
}

pub(crate) fn put_reply(outcome: PutOutcome) -> pb::PutResponse {
    pb::PutResponse {
        header: header_at(outcome.revision),
        prev_kv: outcome.prev_kv.map(kv),
    }
}

pub(crate) fn delete_reply(outcome: DeleteOutcome) -> pb::DeleteRangeResponse {
    pb::DeleteRangeResponse {
        header: header_at(outcome.revision),
        deleted: outcome.deleted,
        prev_kvs: outcome.prev_kvs.into_iter().map(kv).collect(),
    }
}

pub(crate) fn txn_reply(outcome: TxnOutcome) -> pb::TxnResponse {
    let convert_reply = |reply| match reply {
        OpReply::Range(outcome) => OpResponse::ResponseRange(range_reply(outcome)),
        OpReply::Put(outcome) => OpResponse::ResponsePut(put_reply(outcome)),
        OpReply::Delete(outcome) => OpResponse::ResponseDeleteRange(delete_reply(outcome)),
        OpReply::Txn(outcome) => OpResponse::ResponseTxn(txn_reply(outcome)),
    };
    pb::TxnResponse {
        header: header_at(outcome.revision),
        succeeded: outcome.succeeded,
        responses: outcome
            .replies
            .into_iter()
            .map(|reply| pb::ResponseOp {
                response: Some(convert_reply(reply)),
            })
            .collect(),
    }
}
