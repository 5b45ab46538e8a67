//! Reference model of etcd's key-value store, on which the checkers replay the log. It is as simple as
//! possible: it keeps the whole state of every revision in memory, with no index or storage. It shares no
//! logic with `chainfire-core`.

use std::collections::BTreeMap;

use bytes::Bytes;
use chainfire_client::wire::{
    etcdserverpb::{
        self as pb, compare::CompareResult, compare::CompareTarget, compare::TargetUnion,
        range_request::SortOrder, range_request::SortTarget, request_op::Request, response_op::Response,
    },
    mvccpb::{Event, KeyValue, event::EventType},
};
use chainfire_core::OpError;
use chainfire_member::simulation::{Command, CommandResponse};

/// The shortest TTL that is granted, in seconds.
const MIN_TTL_S: i64 = 2;

/// All key-value pairs that exist at one revision.
type State = BTreeMap<Bytes, KeyValue>;

/// The key-value store with its complete history.
#[derive(Debug)]
pub(crate) struct Model {
    /// The state at each revision, indexed by revision.
    states: Vec<State>,
    /// Events of each revision.
    events: BTreeMap<i64, Vec<Event>>,
    /// The revision of the latest compaction, or -1 before the first.
    pub(crate) compact_revision: i64,
    /// The TTL of each existing lease, by id.
    pub(crate) leases: BTreeMap<i64, i64>,
    /// The log index of each lease's latest grant. It tells apart the grants of an id that is reused.
    grant_indices: BTreeMap<i64, u64>,
}

/// Whether `key` is in the range `start..end`. As in etcd, an empty `end` selects one key, and `\0` has no
/// upper bound.
pub(crate) fn in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        _ => key >= start && key < end,
    }
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        revision,
        ..Default::default()
    })
}

/// A revision that is being built.
struct Draft {
    state: State,
    revision: i64,
    events: Vec<Event>,
}

impl Draft {
    /// The revision that reads see: the new one after the first write, and the previous one until then.
    fn visible_revision(&self) -> i64 {
        if self.events.is_empty() {
            self.revision - 1
        } else {
            self.revision
        }
    }

    fn put(&mut self, put: &pb::PutRequest) -> pb::PutResponse {
        let old = self.state.get(&put.key).cloned();
        let value = match &old {
            Some(old) if put.ignore_value => old.value.clone(),
            _ => put.value.clone(),
        };
        let lease = match &old {
            Some(old) if put.ignore_lease => old.lease,
            _ => put.lease,
        };
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: old.as_ref().map_or(self.revision, |kv| kv.create_revision),
            mod_revision: self.revision,
            version: old.as_ref().map_or(1, |kv| kv.version + 1),
            value,
            lease,
        };
        self.state.insert(put.key.clone(), kv.clone());
        self.events.push(Event {
            r#type: EventType::Put.into(),
            kv: Some(kv),
            prev_kv: None,
        });
        pb::PutResponse {
            header: header(self.revision),
            prev_kv: if put.prev_kv { old } else { None },
        }
    }

    fn delete(&mut self, delete: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let removed: Vec<KeyValue> = self
            .state
            .values()
            .filter(|kv| in_range(&kv.key, &delete.key, &delete.range_end))
            .cloned()
            .collect();
        for kv in &removed {
            self.state.remove(&kv.key);
            self.events.push(Event {
                r#type: EventType::Delete.into(),
                kv: Some(KeyValue {
                    key: kv.key.clone(),
                    mod_revision: self.revision,
                    ..Default::default()
                }),
                prev_kv: None,
            });
        }
        pb::DeleteRangeResponse {
            header: header(self.visible_revision()),
            deleted: i64::try_from(removed.len()).unwrap_or(i64::MAX),
            prev_kvs: if delete.prev_kv { removed } else { Vec::new() },
        }
    }
}

impl Model {
    /// The empty store at revision 1.
    pub(crate) fn new() -> Model {
        Model {
            // Revision 0 does not exist, but has a slot so that revisions are indexes.
            states: vec![State::new(), State::new()],
            events: BTreeMap::new(),
            compact_revision: -1,
            leases: BTreeMap::new(),
            grant_indices: BTreeMap::new(),
        }
    }

    pub(crate) fn revision(&self) -> i64 {
        i64::try_from(self.states.len()).unwrap_or(i64::MAX) - 1
    }

    fn state(&self, revision: i64) -> Option<&State> {
        self.states.get(usize::try_from(revision).ok()?)
    }

    /// Returns the pair of `key` as of the end of `revision`.
    pub(crate) fn pair_at(&self, key: &[u8], revision: i64) -> Option<&KeyValue> {
        self.state(revision)?.get(key)
    }

    /// Returns the events of each revision, starting at `from`.
    pub(crate) fn events(&self, from: i64) -> impl Iterator<Item = (i64, &Vec<Event>)> {
        self.events
            .range(from..)
            .map(|(revision, events)| (*revision, events))
    }

    fn draft(&self) -> Draft {
        Draft {
            state: self.states.last().cloned().unwrap_or_default(),
            revision: self.revision() + 1,
            events: Vec::new(),
        }
    }

    /// Appends the draft as a new revision, unless it changed nothing.
    fn commit(&mut self, draft: Draft) {
        if !draft.events.is_empty() {
            self.events.insert(draft.revision, draft.events);
            self.states.push(draft.state);
        }
    }

    /// Applies the command of the log entry at `index`.
    pub(crate) fn apply(&mut self, index: u64, command: &Command) -> Result<CommandResponse, OpError> {
        // Puts, deletes and transactions write to the draft. The other commands return without committing it.
        let mut draft = self.draft();
        let response = match command {
            Command::Put(put) => {
                self.check_lease_exists(put)?;
                Model::check_key_exists(&draft.state, put)?;
                CommandResponse::Put(draft.put(put))
            }
            Command::Delete(delete) => CommandResponse::Delete(draft.delete(delete)),
            Command::Txn(txn) => CommandResponse::Txn(self.txn(&mut draft, txn)?),
            Command::Compact(compact) => return self.compact(compact.revision),
            Command::Grant(grant) => return self.grant(index, grant),
            Command::Revoke(revoke) => {
                if !self.remove_lease(revoke.id) {
                    return Err(OpError::LeaseNotFound);
                }
                return Ok(CommandResponse::Done(self.revision()));
            }
            // A checkpoint only stores the leases' remaining TTLs, which the model does not track.
            Command::Checkpoint(..) => return Ok(CommandResponse::Done(self.revision())),
            Command::Expire(expiry) => {
                for (id, grant_index) in expiry.ids.iter().zip(&expiry.grant_indexes) {
                    // Since the leader decided on the expiry, the id may have been revoked and granted again.
                    // The expiry does not apply to such a newer grant.
                    if self.grant_indices.get(id) == Some(grant_index) {
                        self.remove_lease(*id);
                    }
                }
                return Ok(CommandResponse::Done(self.revision()));
            }
        };
        self.commit(draft);
        Ok(response)
    }

    fn compact(&mut self, revision: i64) -> Result<CommandResponse, OpError> {
        if revision <= self.compact_revision {
            return Err(OpError::Compacted);
        }
        if revision > self.revision() {
            return Err(OpError::FutureRevision);
        }
        self.compact_revision = revision;
        Ok(CommandResponse::Done(self.revision()))
    }

    fn grant(&mut self, index: u64, grant: &pb::LeaseGrantRequest) -> Result<CommandResponse, OpError> {
        if self.leases.contains_key(&grant.id) {
            return Err(OpError::LeaseExists);
        }
        let ttl = grant.ttl.max(MIN_TTL_S);
        self.leases.insert(grant.id, ttl);
        self.grant_indices.insert(grant.id, index);
        Ok(CommandResponse::Granted(pb::LeaseGrantResponse {
            header: header(self.revision()),
            id: grant.id,
            ttl,
            error: String::new(),
        }))
    }

    /// Removes a lease, and deletes its keys in one revision. Returns whether the lease existed.
    fn remove_lease(&mut self, id: i64) -> bool {
        if self.leases.remove(&id).is_none() {
            return false;
        }
        let mut draft = self.draft();
        let keys: Vec<Bytes> = draft
            .state
            .values()
            .filter(|kv| kv.lease == id)
            .map(|kv| kv.key.clone())
            .collect();
        for key in keys {
            draft.delete(&pb::DeleteRangeRequest {
                key,
                ..Default::default()
            });
        }
        self.commit(draft);
        true
    }

    fn check_lease_exists(&self, put: &pb::PutRequest) -> Result<(), OpError> {
        // Lease 0 means that the key gets no lease.
        if put.lease != 0 && !self.leases.contains_key(&put.lease) {
            return Err(OpError::LeaseNotFound);
        }
        Ok(())
    }

    /// Checks that a put that keeps the old value or lease has a key to keep it from.
    fn check_key_exists(state: &State, put: &pb::PutRequest) -> Result<(), OpError> {
        if (put.ignore_value || put.ignore_lease) && !state.contains_key(&put.key) {
            return Err(OpError::KeyNotFound);
        }
        Ok(())
    }

    /// Whether all conditions hold on `state`.
    fn conditions_hold(state: &State, txn: &pb::TxnRequest) -> bool {
        txn.compare.iter().all(|compare| {
            let mut pairs = state
                .values()
                .filter(|kv| in_range(&kv.key, &compare.key, &compare.range_end))
                .peekable();
            // For a missing key, a value comparison fails and the other fields count as 0.
            if pairs.peek().is_none() {
                return compare.target() != CompareTarget::Value
                    && comparison_holds(compare, &KeyValue::default());
            }
            pairs.all(|kv| comparison_holds(compare, kv))
        })
    }

    /// Returns the operations that will run, in order, including nested ones. All conditions are evaluated on
    /// `state`, the state before the transaction.
    fn selected_ops<'a>(state: &State, txn: &'a pb::TxnRequest) -> Vec<&'a pb::RequestOp> {
        let branch = if Model::conditions_hold(state, txn) {
            &txn.success
        } else {
            &txn.failure
        };
        let mut ops = Vec::new();
        for op in branch {
            ops.push(op);
            if let Some(Request::RequestTxn(nested)) = &op.request {
                ops.extend(Model::selected_ops(state, nested));
            }
        }
        ops
    }

    /// Validates every operation that will run, and only then executes the transaction on `draft`.
    fn txn(&self, draft: &mut Draft, txn: &pb::TxnRequest) -> Result<pb::TxnResponse, OpError> {
        let before = draft.state.clone();
        let selected = Model::selected_ops(&before, txn);
        for op in &selected {
            if let Some(Request::RequestPut(put)) = &op.request {
                // Unlike a single put, a transaction reports a missing key before a missing lease.
                Model::check_key_exists(&before, put)?;
                self.check_lease_exists(put)?;
            }
        }
        for op in &selected {
            if let Some(Request::RequestRange(range)) = &op.request {
                self.check_revision(range.revision, self.revision())?;
            }
        }
        let mut reply = self.execute_txn(draft, &before, txn)?;
        reply.header = header(draft.visible_revision());
        Ok(reply)
    }

    /// Runs the chosen branch on `draft`. Conditions, including nested ones, are evaluated on `before`. The
    /// caller sets the response's header.
    fn execute_txn(
        &self,
        draft: &mut Draft,
        before: &State,
        txn: &pb::TxnRequest,
    ) -> Result<pb::TxnResponse, OpError> {
        let succeeded = Model::conditions_hold(before, txn);
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let mut responses = Vec::new();
        for op in branch {
            let response = match &op.request {
                Some(Request::RequestPut(put)) => Response::ResponsePut(draft.put(put)),
                Some(Request::RequestDeleteRange(delete)) => {
                    Response::ResponseDeleteRange(draft.delete(delete))
                }
                Some(Request::RequestTxn(nested)) => {
                    let mut reply = self.execute_txn(draft, before, nested)?;
                    // As in etcd, a nested transaction reports no revision.
                    reply.header = header(0);
                    Response::ResponseTxn(reply)
                }
                Some(Request::RequestRange(range)) => {
                    let state = if range.revision > 0 {
                        self.state(range.revision).ok_or(OpError::FutureRevision)?
                    } else {
                        &draft.state
                    };
                    Response::ResponseRange(evaluate_range(state, range, draft.visible_revision()))
                }
                // etcd reports an operation without a request as a missing key.
                None => return Err(OpError::KeyNotFound),
            };
            responses.push(pb::ResponseOp {
                response: Some(response),
            });
        }
        Ok(pb::TxnResponse {
            header: None,
            succeeded,
            responses,
        })
    }

    /// Checks that `revision` can be read. Revision 0 means the latest, which is always readable.
    fn check_revision(&self, revision: i64, current_revision: i64) -> Result<(), OpError> {
        if revision > current_revision {
            Err(OpError::FutureRevision)
        } else if revision > 0 && revision < self.compact_revision {
            Err(OpError::Compacted)
        } else {
            Ok(())
        }
    }

    /// Evaluates a range request as if `current_revision` were the latest revision. Ignores compaction.
    /// Returns `None` if the revision to read does not exist.
    pub(crate) fn range_at(
        &self,
        range: &pb::RangeRequest,
        current_revision: i64,
    ) -> Option<pb::RangeResponse> {
        let read_revision = if range.revision > 0 {
            range.revision
        } else {
            current_revision
        };
        if read_revision > current_revision {
            return None;
        }
        Some(evaluate_range(
            self.state(read_revision)?,
            range,
            current_revision,
        ))
    }

    /// Evaluates a read-only transaction as if `current_revision` were the latest revision. Ignores
    /// compaction.
    pub(crate) fn read_txn_at(&self, txn: &pb::TxnRequest, current_revision: i64) -> Option<pb::TxnResponse> {
        let state = self.state(current_revision)?.clone();
        let mut draft = Draft {
            state,
            revision: current_revision + 1,
            events: Vec::new(),
        };
        let before = draft.state.clone();
        let mut reply = self.execute_txn(&mut draft, &before, txn).ok()?;
        reply.header = header(current_revision);
        Some(reply)
    }
}

fn comparison_holds(compare: &pb::Compare, kv: &KeyValue) -> bool {
    let ordering = match &compare.target_union {
        Some(TargetUnion::Version(value)) => kv.version.cmp(value),
        Some(TargetUnion::CreateRevision(value)) => kv.create_revision.cmp(value),
        Some(TargetUnion::ModRevision(value)) => kv.mod_revision.cmp(value),
        Some(TargetUnion::Lease(value)) => kv.lease.cmp(value),
        Some(TargetUnion::Value(value)) => kv.value.cmp(value),
        None => return false,
    };
    match compare.result() {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::NotEqual => ordering.is_ne(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
    }
}

/// Evaluates a range request on `state`: selects, filters, sorts and limits the pairs.
fn evaluate_range(state: &State, range: &pb::RangeRequest, current_revision: i64) -> pb::RangeResponse {
    let mut kvs: Vec<KeyValue> = state
        .values()
        .filter(|kv| in_range(&kv.key, &range.key, &range.range_end))
        .cloned()
        .collect();
    // As in etcd, the count ignores the filters and the limit.
    let count = i64::try_from(kvs.len()).unwrap_or(i64::MAX);

    // A bound of 0 is disabled.
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    kvs.retain(|kv| {
        within(kv.mod_revision, range.min_mod_revision, range.max_mod_revision)
            && within(
                kv.create_revision,
                range.min_create_revision,
                range.max_create_revision,
            )
    });

    // The pairs are in key order and the sort is stable, so ties stay in ascending key order.
    let compare = |a: &KeyValue, b: &KeyValue| match range.sort_target() {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    match range.sort_order() {
        SortOrder::None => {}
        SortOrder::Ascend => kvs.sort_by(compare),
        SortOrder::Descend => kvs.sort_by(|a, b| compare(b, a)),
    }

    // A limit of 0 is disabled.
    let limit = match usize::try_from(range.limit) {
        Ok(limit) if limit > 0 => limit,
        _ => usize::MAX,
    };
    let more = !range.count_only && kvs.len() > limit;
    kvs.truncate(limit);
    if range.count_only {
        kvs.clear();
    }
    if range.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    pb::RangeResponse {
        header: header(current_revision),
        kvs,
        more,
        count,
    }
}
