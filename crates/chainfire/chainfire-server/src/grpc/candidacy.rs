//! The candidate queue shared by the lock and election services. Each candidate is a key `NAME/LEASE`, and
//! the oldest key holds the lock or leadership.
//!
//! A candidate creates its key ([`Candidate::enter`]) and then waits for the next older key to be deleted,
//! until no older key is left ([`Candidate::wait`]).
//!
//! The key's create revision orders the candidates. It increases from one holder to the next, so it serves as
//! the fencing token. A key is deleted when its lease expires, so a dead client cannot block the queue
//! forever.

use std::time::Duration;

use bytes::Bytes;
use chainfire_client::wire::{
    etcdserverpb::{
        self as pb, compare, range_request, request_op::Request as Op, response_op::Response as OpReply,
        watch_request::RequestUnion,
    },
    mvccpb::{KeyValue, event::EventType},
};
use chainfire_core::OpError;
use hearth_service::tasks::{Kind, Tasks};
use tokio_stream::StreamExt;
use tonic::{Code, Status, Streaming};

use crate::grpc::local::LocalServices;

/// Time to live of the lease granted to a caller that supplies none, in seconds. Matches etcd's default.
const SESSION_TTL_S: i64 = 60;
/// Time limit for deleting the key of a candidate whose client has disconnected.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A contender for a lock or an election.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub(crate) local: LocalServices,
    pub(crate) key: Bytes,
    /// Creation revision of the key.
    pub(crate) revision: i64,
    pub(crate) lease: i64,
}

/// Builds a status with code `Unknown`. etcd runs locks and elections on an in-process client, and reports
/// all of that client's errors with this code.
pub(crate) fn unknown_status(error: impl Into<String>) -> Status {
    Status::new(Code::Unknown, error)
}

/// Converts an error from an in-process call to code `Unknown`, as etcd does.
pub(crate) fn relay_status(error: Status) -> Status {
    if error.message() == OpError::Stopped.text() {
        // Keep the original code, so that the client retries on another member.
        return error;
    }
    unknown_status(error.message())
}

/// Returns the lease to use for a call. Renews the caller's lease, or grants a new one if `lease` is 0. The
/// new lease expires unless the caller renews it.
pub(crate) async fn session_lease(local: &LocalServices, lease: i64) -> Result<i64, Status> {
    let caller_has_lease = lease != 0;
    if !caller_has_lease {
        let grant = pb::LeaseGrantRequest {
            ttl: SESSION_TTL_S,
            // The server chooses the ID.
            id: 0,
        };
        let granted = local.lease().lease_grant(grant).await.map_err(relay_status)?;
        return Ok(granted.into_inner().id);
    }
    let renewal = tokio_stream::once(pb::LeaseKeepAliveRequest { id: lease });
    if let Ok(replies) = local.lease().lease_keep_alive(renewal).await {
        // Ignore the result: a missing lease is detected when a key is attached to it.
        let _ = replies.into_inner().message().await;
    }
    Ok(lease)
}

/// Returns the key of the candidate with this lease.
pub(crate) fn candidate_key(name: &[u8], lease: i64) -> Bytes {
    // As in Go, a negative ID is printed with a sign, not in two's complement.
    let sign = if lease < 0 { "-" } else { "" };
    let suffix = format!("/{sign}{:x}", lease.unsigned_abs());
    [name, suffix.as_bytes()].concat().into()
}

/// Returns the key range of all candidates for `name`: from `NAME/` to `NAME0`, since `0` is the byte after
/// `/`.
pub(crate) fn candidate_range(name: &[u8]) -> (Bytes, Bytes) {
    ([name, b"/"].concat().into(), [name, b"0"].concat().into())
}

/// Builds a request that reads the oldest candidate for `name`.
pub(crate) fn oldest_candidate_request(name: &[u8]) -> pb::RangeRequest {
    let (key, range_end) = candidate_range(name);
    pb::RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: range_request::SortOrder::Ascend.into(),
        sort_target: range_request::SortTarget::Create.into(),
        ..Default::default()
    }
}

pub(crate) fn get_key_request(key: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.clone(),
        ..Default::default()
    }
}

/// Builds the comparison that `key` was created at `revision`.
pub(crate) fn created_at(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Create.into(),
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(compare::TargetUnion::CreateRevision(revision)),
    }
}

pub(crate) fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

/// Returns the pairs in a range response, or an empty slice for any other response.
pub(crate) fn range_kvs(reply: Option<&pb::ResponseOp>) -> &[KeyValue] {
    match reply.and_then(|reply| reply.response.as_ref()) {
        Some(OpReply::ResponseRange(range)) => &range.kvs,
        _ => &[],
    }
}

/// Returns the revision in a response header, or 0 if the header is missing.
pub(crate) fn revision_of(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

impl Candidate {
    /// Creates the candidate's key with `value`, or reads the key if it already exists. `extra_read` runs in
    /// the same transaction. Returns the candidate and the transaction's response.
    pub(crate) async fn enter(
        local: LocalServices,
        name: &[u8],
        lease: i64,
        value: Bytes,
        extra_read: Option<pb::RangeRequest>,
    ) -> Result<(Candidate, pb::TxnResponse), Status> {
        let key = candidate_key(name, lease);
        let put = pb::PutRequest {
            key: key.clone(),
            value,
            lease,
            ..Default::default()
        };
        let mut success = vec![op(Op::RequestPut(put))];
        let mut failure = vec![op(Op::RequestRange(get_key_request(&key)))];
        if let Some(range) = extra_read {
            success.push(op(Op::RequestRange(range.clone())));
            failure.push(op(Op::RequestRange(range)));
        }
        let txn = pb::TxnRequest {
            // A create revision of 0 means that the key does not exist.
            compare: vec![created_at(&key, 0)],
            success,
            failure,
        };
        let reply = local.kv().txn(txn).await.map_err(relay_status)?.into_inner();
        let was_created = reply.succeeded;
        let revision = if was_created {
            revision_of(reply.header.as_ref())
        } else {
            let existing = range_kvs(reply.responses.first()).first();
            existing.map_or(0, |kv| kv.create_revision)
        };
        let candidate = Candidate {
            local,
            key,
            revision,
            lease,
        };
        Ok((candidate, reply))
    }

    /// Waits until no candidate is older than this one.
    pub(crate) async fn wait(&self, name: &[u8]) -> Result<(), Status> {
        let (key, range_end) = candidate_range(name);
        // Reads the newest of the candidates that are older than this one.
        let predecessor_request = pb::RangeRequest {
            key,
            range_end,
            limit: 1,
            sort_order: range_request::SortOrder::Descend.into(),
            sort_target: range_request::SortTarget::Create.into(),
            max_create_revision: self.revision - 1,
            ..Default::default()
        };
        loop {
            // A predecessor may give up without ever holding the lock, so look again after each deletion.
            let reply = self.local.kv().range(predecessor_request.clone()).await;
            let reply = reply.map_err(relay_status)?.into_inner();
            let Some(predecessor) = reply.kvs.into_iter().next() else {
                return Ok(());
            };
            wait_for_deletion(&self.local, predecessor.key, revision_of(reply.header.as_ref())).await?;
        }
    }

    /// Deletes the candidate's key, unless it has since been deleted and recreated.
    pub(crate) async fn withdraw(&self) -> Result<pb::TxnResponse, Status> {
        let delete = pb::DeleteRangeRequest {
            key: self.key.clone(),
            ..Default::default()
        };
        let txn = pb::TxnRequest {
            compare: vec![created_at(&self.key, self.revision)],
            success: vec![op(Op::RequestDeleteRange(delete))],
            failure: Vec::new(),
        };
        Ok(self.local.kv().txn(txn).await.map_err(relay_status)?.into_inner())
    }
}

/// Opens a watch on a key range, starting at `start_revision`. An empty `range_end` watches only `key`.
pub(crate) async fn watch(
    local: &LocalServices,
    key: Bytes,
    range_end: Bytes,
    start_revision: i64,
) -> Result<Streaming<pb::WatchResponse>, Status> {
    let create = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        ..Default::default()
    };
    let create = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    // The request stream must never end, so that the watch stays open.
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    Ok(local
        .watch()
        .watch(requests)
        .await
        .map_err(relay_status)?
        .into_inner())
}

/// Returns the next watch response, or `None` if its revision was compacted and the caller must read the
/// state again.
pub(crate) async fn next_watch_response(
    stream: &mut Streaming<pb::WatchResponse>,
) -> Result<Option<pb::WatchResponse>, Status> {
    let reply = stream.message().await.map_err(relay_status)?;
    let reply = reply.ok_or_else(|| unknown_status("lost watcher waiting for delete"))?;
    if reply.canceled && reply.compact_revision != 0 {
        return Ok(None);
    }
    if reply.canceled {
        return Err(unknown_status(reply.cancel_reason));
    }
    Ok(Some(reply))
}

/// Waits until `key` is deleted at or after revision `from`. Also returns if that revision was compacted, so
/// the caller must check the state again.
async fn wait_for_deletion(local: &LocalServices, key: Bytes, from: i64) -> Result<(), Status> {
    let mut stream = watch(local, key, Bytes::new(), from).await?;
    while let Some(reply) = next_watch_response(&mut stream).await? {
        let is_delete = |event: &chainfire_client::wire::mvccpb::Event| event.r#type() == EventType::Delete;
        if reply.events.iter().any(is_delete) {
            break;
        }
    }
    Ok(())
}

/// Guard that withdraws a candidate if the waiting call is dropped, which happens when the client
/// disconnects.
#[derive(Debug)]
pub(crate) struct WithdrawOnDrop {
    /// `None` once the guard is disarmed.
    candidate: Option<Candidate>,
    tasks: Tasks,
}

impl WithdrawOnDrop {
    pub(crate) fn new(candidate: &Candidate, tasks: &Tasks) -> WithdrawOnDrop {
        WithdrawOnDrop {
            candidate: Some(candidate.clone()),
            tasks: tasks.clone(),
        }
    }

    /// Consumes the guard without withdrawing the candidate.
    pub(crate) fn disarm(mut self) {
        self.candidate = None;
    }
}

impl Drop for WithdrawOnDrop {
    fn drop(&mut self) {
        let Some(candidate) = self.candidate.take() else {
            return;
        };
        self.tasks
            .spawn("withdrawal of a candidate", Kind::Background, async move {
                // If this fails, the key is deleted when its lease expires.
                match tokio::time::timeout(WITHDRAWAL_TIMEOUT, candidate.withdraw()).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) => tracing::debug!(%error, "a candidate could not be withdrawn"),
                    Err(_) => tracing::debug!("a candidate could not be withdrawn in time"),
                }
                Ok(())
            });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidate_keys_match_etcd() {
        assert_eq!(candidate_key(b"my lock", 0x22_09a2), "my lock/2209a2");
        assert_eq!(candidate_key(b"", -1), "/-1");
        let (first, end) = candidate_range(b"a");
        assert!(first < candidate_key(b"a", 1));
        assert!(candidate_key(b"a", i64::MAX) < end);
        assert!(end > first);
        assert!(candidate_key(b"aa", 1) > end);
    }
}
