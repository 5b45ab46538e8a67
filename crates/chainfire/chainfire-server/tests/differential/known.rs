//! The known differences between Chainfire and the various versions of etcd, each with its reason.

use std::fmt;

use chainfire_client::wire::{
    etcdserverpb::{self as pb, range_request::SortTarget, request_op::Request, response_op::Response},
    mvccpb::KeyValue,
};

use chainfire_core::OpError;

use super::{
    server::{Answer, Step},
    users::Outcome,
};

/// The major and minor version of the etcd under comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u32, u32);

/// The first etcd release that validates the permissions granted to a role.
pub const STRICT_ROLES: Version = Version(3, 5);

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

impl Version {
    pub fn parse(text: &str) -> Version {
        let mut numbers = text.split('.').map(|number| number.parse().unwrap_or(0));
        Version(numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
    }

    pub fn has_range_stream(self) -> bool {
        self >= Version(3, 7)
    }

    /// Whether compaction drops a deletion at the compaction revision itself. A watcher may start at that
    /// revision, and then misses the deletion. Later etcd releases keep it, as Chainfire does.
    pub fn forgets_deletion_compacted_to(self) -> bool {
        self < Version(3, 5)
    }
}

/// Returns the cancel reason to compare, which is empty if the watcher was cancelled by compaction. In that
/// case etcd reports only the compaction revision, whereas Chainfire also gives a reason (etcd's own error
/// text).
pub fn reason(reason: &str, compact_revision: i64) -> &str {
    if compact_revision == 0 { reason } else { "" }
}

/// Returns the request to send to etcd to get the expected response for `step`.
///
/// With a sort target but no sort order, etcd's `RangeStream` resumes after the last key of a sorted chunk,
/// so it miscounts, and skips or repeats keys. In that case Chainfire's stream is compared with etcd's
/// `Range` instead.
pub fn for_etcd(step: &Step) -> Step {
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
pub fn explained(version: Version, step: &Step, ours: &Answer, theirs: &Answer) -> Option<&'static str> {
    let step = &for_etcd(step);
    let equal_without_leases = || {
        let mut ours = ours.clone();
        let mut theirs = theirs.clone();
        without_leases(&mut ours);
        without_leases(&mut theirs);
        ours == theirs || equal_but_for_ties(step, &ours, &theirs)
    };
    if version >= Version(3, 7) && equal_without_leases() {
        return Some("etcd 3.7 serves keys_only from its index, which does not store the keys' leases");
    }
    if equal_but_for_ties(step, ours, theirs) {
        return Some("etcd uses an unstable sort for more than 12 pairs, so ties come in any order");
    }
    let refused = matches!(
        ours,
        Answer::Refused(tonic::Code::Unauthenticated | tonic::Code::PermissionDenied, _)
    );
    let about_leases = matches!(step, Step::KeepAlive(_) | Step::TimeToLive(_) | Step::Leases);
    if about_leases && refused {
        return Some(
            "etcd 3.4 renews and shows any lease for any caller, even with an invalid token; \
             Chainfire requires permission for the attached keys",
        );
    }
    if version >= Version(3, 6) && refused_for_two_reasons(ours, theirs) {
        return Some(
            "a transaction has two errors: etcd 3.6 checks its ranges first, 3.4 and Chainfire its puts",
        );
    }
    let says =
        |answer: &Answer, error: OpError| matches!(answer, Answer::Refused(_, text) if text == error.text());
    if version >= Version(3, 7)
        && says(ours, OpError::KeyNotFound)
        && says(theirs, OpError::LeaseNotFound)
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
pub fn explained_refusals(ours: &Outcome, theirs: &Outcome) -> Option<&'static str> {
    let says =
        |outcome: &Outcome, text: &str| matches!(outcome, Outcome::Refused(_, message) if message == text);
    let no_password = "auth: authentication failed, password was given for no password user";
    if says(ours, OpError::AuthFailed.text()) && says(theirs, no_password) {
        return Some(
            "Chainfire reports a missing password like a wrong one, so that it does not reveal which users exist",
        );
    }
    if says(ours, OpError::UserEmpty.text()) && says(theirs, OpError::UserNotFound.text()) {
        return Some(
            "an anonymous caller requests the user with an empty name: etcd treats that as the caller's own user",
        );
    }
    None
}

/// Whether Chainfire reported an error of a put where etcd reported an error of a range.
fn refused_for_two_reasons(ours: &Answer, theirs: &Answer) -> bool {
    let puts = [OpError::LeaseNotFound, OpError::KeyNotFound];
    let ranges = [OpError::Compacted, OpError::FutureRevision];
    let is_one_of = |answer: &Answer, errors: &[OpError]| match answer {
        Answer::Refused(_, text) => errors.iter().any(|error| error.text() == text),
        _ => false,
    };
    is_one_of(ours, &puts) && is_one_of(theirs, &ranges)
}

/// Clears the lease of every pair without a value in the range results of a response.
fn without_leases(answer: &mut Answer) {
    match answer {
        Answer::Range(reply) => in_range(reply),
        Answer::Txn(reply) => in_txn(reply),
        _ => {}
    }
}

fn in_range(reply: &mut pb::RangeResponse) {
    for kv in reply.kvs.iter_mut().filter(|kv| kv.value.is_empty()) {
        kv.lease = 0;
    }
}

fn in_txn(reply: &mut pb::TxnResponse) {
    for op in &mut reply.responses {
        match &mut op.response {
            Some(Response::ResponseRange(reply)) => in_range(reply),
            Some(Response::ResponseTxn(reply)) => in_txn(reply),
            _ => {}
        }
    }
}

/// The smallest number of pairs for which Go's sort is unstable.
const UNSTABLE: i64 = 13;

fn equal_but_for_ties(step: &Step, ours: &Answer, theirs: &Answer) -> bool {
    match (step, ours, theirs) {
        (Step::Range(asked), Answer::Range(ours), Answer::Range(theirs)) => same_range(asked, ours, theirs),
        (Step::Txn(asked), Answer::Txn(ours), Answer::Txn(theirs)) => same_txn(asked, ours, theirs),
        _ => false,
    }
}

fn same_txn(asked: &pb::TxnRequest, ours: &pb::TxnResponse, theirs: &pb::TxnResponse) -> bool {
    let ops = if ours.succeeded {
        &asked.success
    } else {
        &asked.failure
    };
    let replies = ours.responses.iter().zip(&theirs.responses);
    let same_op = |(op, (ours, theirs)): (&pb::RequestOp, (&pb::ResponseOp, &pb::ResponseOp))| match (
        &op.request,
        &ours.response,
        &theirs.response,
    ) {
        (
            Some(Request::RequestRange(asked)),
            Some(Response::ResponseRange(ours)),
            Some(Response::ResponseRange(theirs)),
        ) => same_range(asked, ours, theirs),
        (
            Some(Request::RequestTxn(asked)),
            Some(Response::ResponseTxn(ours)),
            Some(Response::ResponseTxn(theirs)),
        ) => same_txn(asked, ours, theirs),
        _ => ours == theirs,
    };
    (ours.succeeded, &ours.header, ours.responses.len())
        == (theirs.succeeded, &theirs.header, theirs.responses.len())
        && ops.iter().zip(replies).all(same_op)
}

/// Whether two responses have the same pairs, in an order that the request allows. If the limit was reached,
/// only the sort keys are compared, because the limit may fall between ties.
fn same_range(asked: &pb::RangeRequest, ours: &pb::RangeResponse, theirs: &pb::RangeResponse) -> bool {
    if ours == theirs {
        return true;
    }
    fn ranks(target: SortTarget, reply: &pb::RangeResponse) -> Vec<(i64, &[u8])> {
        reply.kvs.iter().map(|kv| rank(target, kv)).collect()
    }
    let sorted = |reply: &pb::RangeResponse| {
        let mut kvs = reply.kvs.clone();
        kvs.sort_by(|a, b| a.key.cmp(&b.key));
        kvs
    };
    ours.count >= UNSTABLE
        && asked.sort_target() != SortTarget::Key
        && (&ours.header, ours.more, ours.count) == (&theirs.header, theirs.more, theirs.count)
        && ranks(asked.sort_target(), ours) == ranks(asked.sort_target(), theirs)
        && (ours.more || sorted(ours) == sorted(theirs))
}

fn rank(target: SortTarget, kv: &KeyValue) -> (i64, &[u8]) {
    match target {
        SortTarget::Key => (0, &kv.key),
        SortTarget::Version => (kv.version, &[]),
        SortTarget::Create => (kv.create_revision, &[]),
        SortTarget::Mod => (kv.mod_revision, &[]),
        SortTarget::Value => (0, &kv.value),
    }
}
