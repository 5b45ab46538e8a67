//! The known differences between Chainfire and the various versions of etcd, each with its reason.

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
    if range.sort_order == 0 && range.sort_target() != SortTarget::Key && filters == [0; 4] {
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
    let equal_without_leases = || {
        let mut chainfire = chainfire.clone();
        let mut etcd = etcd.clone();
        clear_leases(&mut chainfire);
        clear_leases(&mut etcd);
        chainfire == etcd || equal_ignoring_ties(step, &chainfire, &etcd)
    };
    if version >= Version::new(3, 7) && equal_without_leases() {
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
    if version >= Version::new(3, 6) && refused_for_two_reasons(chainfire, etcd) {
        return Some(
            "a transaction has two errors: etcd 3.6 checks its ranges first, 3.4 and Chainfire its puts",
        );
    }
    let has_error = |response: &StepResponse, error: OpError| matches!(response, StepResponse::Refused(_, text) if text == error.text());
    if version >= Version::new(3, 7)
        && has_error(chainfire, OpError::KeyNotFound)
        && has_error(etcd, OpError::LeaseNotFound)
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

/// Whether Chainfire reported an error of a put where etcd reported an error of a range.
fn refused_for_two_reasons(chainfire: &StepResponse, etcd: &StepResponse) -> bool {
    let put_errors = [OpError::LeaseNotFound, OpError::KeyNotFound];
    let range_errors = [OpError::Compacted, OpError::FutureRevision];
    let is_one_of = |response: &StepResponse, errors: &[OpError]| match response {
        StepResponse::Refused(_, text) => errors.iter().any(|error| error.text() == text),
        _ => false,
    };
    is_one_of(chainfire, &put_errors) && is_one_of(etcd, &range_errors)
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
    let replies = chainfire.responses.iter().zip(&etcd.responses);
    chainfire.succeeded == etcd.succeeded
        && chainfire.header == etcd.header
        && chainfire.responses.len() == etcd.responses.len()
        && ops
            .iter()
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
    fn sort_keys(target: SortTarget, reply: &pb::RangeResponse) -> Vec<(i64, &[u8])> {
        reply.kvs.iter().map(|kv| sort_key(target, kv)).collect()
    }
    let sorted = |reply: &pb::RangeResponse| {
        let mut kvs = reply.kvs.clone();
        kvs.sort_by(|a, b| a.key.cmp(&b.key));
        kvs
    };
    chainfire.count >= MIN_UNSTABLE_SORT_LEN
        && request.sort_target() != SortTarget::Key
        && chainfire.header == etcd.header
        && chainfire.more == etcd.more
        && chainfire.count == etcd.count
        && sort_keys(request.sort_target(), chainfire) == sort_keys(request.sort_target(), etcd)
        && (chainfire.more || sorted(chainfire) == sorted(etcd))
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
