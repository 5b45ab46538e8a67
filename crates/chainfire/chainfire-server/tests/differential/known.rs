//! The known differences between Chainfire and the various versions of etcd, each with its reason.
//!
//! The differential fuzzer sends each request, a [`Step`], to both servers. If their responses differ, it
//! fails unless this module explains the difference.

use std::fmt;

use chainfire_client::wire::{
    etcdserverpb::{self as pb, range_request::SortTarget, request_op::Request, response_op::Response},
    mvccpb::KeyValue,
};

use chainfire_core::OpError;

use super::{
    server::{Step, StepResponse},
    users::Outcome,
};

/// The major and minor version of the etcd under comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    major: u32,
    minor: u32,
}

/// The first etcd release that validates the permissions granted to a role.
pub const STRICT_ROLES: Version = Version::new(3, 5);

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

impl Version {
    const fn new(major: u32, minor: u32) -> Version {
        Version { major, minor }
    }

    pub fn parse(text: &str) -> Version {
        let mut numbers = text.split('.').map(|number| number.parse().unwrap_or(0));
        Version::new(numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
    }

    pub fn has_range_stream(self) -> bool {
        self >= Version::new(3, 7)
    }

    /// Whether compaction drops a deletion at the compaction revision itself. A watcher may start at that
    /// revision, and then misses the deletion. Later etcd releases keep it, as Chainfire does.
    pub fn drops_deletion_at_compact_revision(self) -> bool {
        self < Version::new(3, 5)
    }
}

/// Returns the cancel reason to compare, which is empty if the watcher was cancelled by compaction. In that
/// case etcd reports only the compaction revision, whereas Chainfire also gives a reason (etcd's own error
/// text).
pub fn comparable_cancel_reason(reason: &str, compact_revision: i64) -> &str {
    if compact_revision == 0 { reason } else { "" }
}

/// Returns the request to send to etcd to get the expected response for `step`.
///
/// With a sort target but no sort order, etcd's `RangeStream` resumes after the last key of a sorted chunk,
/// so it miscounts, and skips or repeats keys. In that case Chainfire's stream is compared with etcd's
/// `Range` instead.
pub fn reference_step(step: &Step) -> Step {
    let Step::Stream(range) = step else {
        return step.clone();
    };
    let filters = [
        range.min_mod_revision,
        range.max_mod_revision,
        range.min_create_revision,
        range.max_create_revision,
    ];
    let has_filter = filters.iter().any(|revision| *revision != 0);
    let has_sort_order = range.sort_order != 0;
    let has_sort_target = range.sort_target() != SortTarget::Key;
    if has_sort_target && !has_sort_order && !has_filter {
        Step::Range(range.clone())
    } else {
        step.clone()
    }
}

/// Returns the reason for the difference between two responses, if it is a known one.
pub fn explain_difference(
    version: Version,
    step: &Step,
    chainfire: &StepResponse,
    etcd: &StepResponse,
) -> Option<&'static str> {
    let step = &reference_step(step);
    if version >= Version::new(3, 7) && equal_ignoring_leases(step, chainfire, etcd) {
        return Some("etcd 3.7 serves keys_only from its index, which does not store the keys' leases");
    }
    if equal_ignoring_ties(step, chainfire, etcd) {
        return Some("etcd uses an unstable sort for more than 12 pairs, so ties come in any order");
    }
    let is_denied = matches!(
        chainfire,
        StepResponse::Refused(tonic::Code::Unauthenticated | tonic::Code::PermissionDenied, _)
    );
    let is_lease_request = matches!(step, Step::KeepAlive(_) | Step::TimeToLive(_) | Step::Leases);
    if is_lease_request && is_denied {
        return Some(
            "etcd 3.4 renews and shows any lease for any caller, even with an invalid token; \
             Chainfire requires permission for the attached keys",
        );
    }
    let put_errors = [OpError::LeaseNotFound, OpError::KeyNotFound];
    let range_errors = [OpError::Compacted, OpError::FutureRevision];
    if version >= Version::new(3, 6)
        && failed_with(chainfire, &put_errors)
        && failed_with(etcd, &range_errors)
    {
        return Some(
            "a transaction has two errors: etcd 3.6 checks its ranges first, 3.4 and Chainfire its puts",
        );
    }
    if version >= Version::new(3, 7)
        && failed_with(chainfire, &[OpError::KeyNotFound])
        && failed_with(etcd, &[OpError::LeaseNotFound])
        && matches!(step, Step::Txn(txn) if needs_key_and_lease(txn))
    {
        return Some(
            "a put's key and lease are both missing: etcd 3.7 reports the lease, 3.4 and Chainfire the key",
        );
    }
    None
}

/// Whether `txn` contains a put that requires both an existing key and an existing lease.
fn needs_key_and_lease(txn: &pb::TxnRequest) -> bool {
    txn.success
        .iter()
        .chain(&txn.failure)
        .any(|op| match &op.request {
            // With `ignore_value`, a put keeps the key's current value, so the key must exist.
            Some(Request::RequestPut(put)) => put.ignore_value && put.lease != 0,
            Some(Request::RequestTxn(txn)) => needs_key_and_lease(txn),
            _ => false,
        })
}

/// Returns the reason for the difference between two errors of the Auth service, if it is a known one.
pub fn explain_auth_difference(chainfire: &Outcome, etcd: &Outcome) -> Option<&'static str> {
    let has_error =
        |outcome: &Outcome, text: &str| matches!(outcome, Outcome::Refused(_, message) if message == text);
    let no_password = "auth: authentication failed, password was given for no password user";
    if has_error(chainfire, OpError::AuthFailed.text()) && has_error(etcd, no_password) {
        return Some(
            "Chainfire reports a missing password like a wrong one, so that it does not reveal which users exist",
        );
    }
    if has_error(chainfire, OpError::UserEmpty.text()) && has_error(etcd, OpError::UserNotFound.text()) {
        return Some(
            "an anonymous caller requests the user with an empty name: etcd treats that as the caller's own user",
        );
    }
    None
}

/// Whether `response` is one of `errors`.
fn failed_with(response: &StepResponse, errors: &[OpError]) -> bool {
    match response {
        StepResponse::Refused(_, text) => errors.iter().any(|error| error.text() == text),
        _ => false,
    }
}

/// Whether the responses differ only in the leases of pairs without a value, and in the order of ties.
fn equal_ignoring_leases(step: &Step, chainfire: &StepResponse, etcd: &StepResponse) -> bool {
    let mut chainfire = chainfire.clone();
    let mut etcd = etcd.clone();
    clear_leases(&mut chainfire);
    clear_leases(&mut etcd);
    chainfire == etcd || equal_ignoring_ties(step, &chainfire, &etcd)
}

/// Clears the lease of every pair without a value in the range results of a response.
fn clear_leases(response: &mut StepResponse) {
    match response {
        StepResponse::Range(reply) => clear_leases_in_range(reply),
        StepResponse::Txn(reply) => clear_leases_in_txn(reply),
        _ => {}
    }
}

fn clear_leases_in_range(reply: &mut pb::RangeResponse) {
    for kv in reply.kvs.iter_mut().filter(|kv| kv.value.is_empty()) {
        kv.lease = 0;
    }
}

fn clear_leases_in_txn(reply: &mut pb::TxnResponse) {
    for op in &mut reply.responses {
        match &mut op.response {
            Some(Response::ResponseRange(reply)) => clear_leases_in_range(reply),
            Some(Response::ResponseTxn(reply)) => clear_leases_in_txn(reply),
            _ => {}
        }
    }
}

/// The smallest number of pairs for which Go's sort is unstable.
const MIN_UNSTABLE_SORT_LEN: i64 = 13;

/// Whether the responses differ only in the order of pairs with equal sort keys.
fn equal_ignoring_ties(step: &Step, chainfire: &StepResponse, etcd: &StepResponse) -> bool {
    match (step, chainfire, etcd) {
        (Step::Range(request), StepResponse::Range(chainfire), StepResponse::Range(etcd)) => {
            same_range(request, chainfire, etcd)
        }
        (Step::Txn(request), StepResponse::Txn(chainfire), StepResponse::Txn(etcd)) => {
            same_txn(request, chainfire, etcd)
        }
        _ => false,
    }
}

fn same_txn(request: &pb::TxnRequest, chainfire: &pb::TxnResponse, etcd: &pb::TxnResponse) -> bool {
    let ops = if chainfire.succeeded {
        &request.success
    } else {
        &request.failure
    };
    let has_same_summary = chainfire.succeeded == etcd.succeeded
        && chainfire.header == etcd.header
        && chainfire.responses.len() == etcd.responses.len();
    if !has_same_summary {
        return false;
    }
    let replies = chainfire.responses.iter().zip(&etcd.responses);
    ops.iter()
        .zip(replies)
        .all(|(op, (chainfire, etcd))| same_op(op, chainfire, etcd))
}

fn same_op(op: &pb::RequestOp, chainfire: &pb::ResponseOp, etcd: &pb::ResponseOp) -> bool {
    match (&op.request, &chainfire.response, &etcd.response) {
        (
            Some(Request::RequestRange(request)),
            Some(Response::ResponseRange(chainfire)),
            Some(Response::ResponseRange(etcd)),
        ) => same_range(request, chainfire, etcd),
        (
            Some(Request::RequestTxn(request)),
            Some(Response::ResponseTxn(chainfire)),
            Some(Response::ResponseTxn(etcd)),
        ) => same_txn(request, chainfire, etcd),
        _ => chainfire == etcd,
    }
}

/// Whether two responses have the same pairs, in an order that the request allows. If the limit was reached,
/// only the sort keys are compared, because the limit may fall between ties.
fn same_range(request: &pb::RangeRequest, chainfire: &pb::RangeResponse, etcd: &pb::RangeResponse) -> bool {
    if chainfire == etcd {
        return true;
    }
    // Keys are unique, so sorting by key has no ties.
    let target = request.sort_target();
    let may_reorder_ties = chainfire.count >= MIN_UNSTABLE_SORT_LEN && target != SortTarget::Key;
    let has_same_summary =
        chainfire.header == etcd.header && chainfire.more == etcd.more && chainfire.count == etcd.count;
    if !may_reorder_ties || !has_same_summary {
        return false;
    }
    if sort_keys(target, chainfire) != sort_keys(target, etcd) {
        return false;
    }
    let was_limit_reached = chainfire.more;
    was_limit_reached || pairs_in_key_order(chainfire) == pairs_in_key_order(etcd)
}

fn pairs_in_key_order(reply: &pb::RangeResponse) -> Vec<KeyValue> {
    let mut kvs = reply.kvs.clone();
    kvs.sort_by(|a, b| a.key.cmp(&b.key));
    kvs
}

fn sort_keys(target: SortTarget, reply: &pb::RangeResponse) -> Vec<(i64, &[u8])> {
    reply.kvs.iter().map(|kv| sort_key(target, kv)).collect()
}

/// Returns the field that a pair is sorted by. It is either a number or bytes; the other half is constant.
fn sort_key(target: SortTarget, kv: &KeyValue) -> (i64, &[u8]) {
    match target {
        SortTarget::Key => (0, &kv.key),
        SortTarget::Version => (kv.version, &[]),
        SortTarget::Create => (kv.create_revision, &[]),
        SortTarget::Mod => (kv.mod_revision, &[]),
        SortTarget::Value => (0, &kv.value),
    }
}
