//! Tells apart two older CLIs that send the same request to delete a project, without a `force` parameter,
//! but expect opposite results. Releases are named by their commit hashes.
//!
//! - In release 42771329, `hearth project delete` expects the server to refuse if the project has resources.
//! - In release 2da93797, `hearth project delete --force` expects the server to delete the project anyway.
//!
//! The first CLI reads the default quotas just before the deletion, to find out whether the server can check
//! for resources. This module remembers such reads, and takes a deletion that follows one to come from that
//! CLI. It ignores requests with a `User-Agent`: neither CLI sends one, but browsers, curl and the Terraform
//! provider do.
//!
//! The guess can be wrong in both directions. An unrelated quota read makes one forced deletion fail. After a
//! restart or a long delay between the two requests, a project is deleted unchecked, but can be restored.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, header};
use iam_client::{OpContext, Subject};

/// How long a quota read is remembered, while the deletion is awaited.
const MAX_DELAY: Duration = Duration::from_secs(10);

/// The times at which each caller read the default quotas. A script may run several deletions at once, so
/// every read is kept and accounts for one deletion.
static QUOTA_READS: Mutex<BTreeMap<Subject, VecDeque<Instant>>> = Mutex::new(BTreeMap::new());

/// Locks [`QUOTA_READS`], after dropping the reads that are older than [`MAX_DELAY`].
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

/// Returns whether a deletion comes from the CLI that expects a check for resources. If so, this consumes the
/// caller's oldest quota read.
pub(super) fn expects_check(context: &OpContext, headers: &HeaderMap) -> bool {
    if headers.contains_key(header::USER_AGENT) {
        return false;
    }
    let mut callers = recent_reads();
    let Some(reads) = callers.get_mut(context.actor().subject()) else {
        return false;
    };
    reads.pop_front().is_some()
}
