//! Recognises `hearth project delete` of release 42771329, which relies on the server to check that the
//! project has no resources.
//!
//! That command sends the same `DELETE` as `hearth project delete --force` of release 2da93797, but the two
//! expect opposite results. Only the former reads the default quotas just before, to find out whether the
//! server does the check. Neither sends a `User-Agent`, which distinguishes them from browsers, curl and the
//! Terraform provider.
//!
//! A false positive rejects a forced deletion once. A restart or a long delay between the two requests lets
//! an unchecked deletion through, which can be undone.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, header};
use iam_client::{OpContext, Subject};

/// The longest time between the command's two requests.
const MAX_DELAY: Duration = Duration::from_secs(10);

/// The times at which each caller without a `User-Agent` read the default quotas. Each read counts as one
/// command, because a script may run several at once.
static QUOTA_READS: Mutex<BTreeMap<Subject, VecDeque<Instant>>> = Mutex::new(BTreeMap::new());

fn recent_reads() -> MutexGuard<'static, BTreeMap<Subject, VecDeque<Instant>>> {
    let mut callers = QUOTA_READS.lock().unwrap_or_else(PoisonError::into_inner);
    callers.retain(|_, reads| {
        reads.retain(|read_at| read_at.elapsed() < MAX_DELAY);
        !reads.is_empty()
    });
    callers
}

pub(super) fn record_quota_read(context: &OpContext, headers: &HeaderMap) {
    if !headers.contains_key(header::USER_AGENT) {
        let caller = context.actor().subject().clone();
        recent_reads()
            .entry(caller)
            .or_default()
            .push_back(Instant::now());
    }
}

/// Returns whether a deletion without the `force` parameter comes from the CLI of release 42771329. Consumes
/// one recorded quota read.
pub(super) fn expects_check(context: &OpContext, headers: &HeaderMap) -> bool {
    if headers.contains_key(header::USER_AGENT) {
        return false;
    }
    let mut callers = recent_reads();
    let reads = callers.get_mut(context.actor().subject());
    reads.and_then(VecDeque::pop_front).is_some()
}
