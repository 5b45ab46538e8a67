//! Recognises `hearth project delete` of release 42771329, which leaves the check for resources to the server.
//!
//! That command sends the same `DELETE` as `hearth project delete --force` of release 2da93797, and the two expect opposite
//! results. Only the former reads the default quotas just before, to find out whether the server checks. Neither sends a
//! `User-Agent`, which tells them from browsers, curl and the Terraform provider.
//!
//! A wrong guess refuses a deletion once. A restart between the two requests lets one through, which can be undone.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, header};
use iam_client::{OpContext, Subject};

/// The longest time between the command's two requests.
const MAX_DELAY: Duration = Duration::from_secs(10);

/// When each caller without a `User-Agent` last read the default quotas.
static QUOTA_READS: Mutex<BTreeMap<Subject, Instant>> = Mutex::new(BTreeMap::new());

pub(super) fn record_quota_read(context: &OpContext, headers: &HeaderMap) {
    if headers.contains_key(header::USER_AGENT) {
        return;
    }
    let mut reads = QUOTA_READS.lock().unwrap_or_else(PoisonError::into_inner);
    reads.retain(|_, read_at| read_at.elapsed() < MAX_DELAY);
    reads.insert(context.actor().subject().clone(), Instant::now());
}

/// Whether a deletion without the parameter `force` comes from that command.
pub(super) fn expects_check(context: &OpContext, headers: &HeaderMap) -> bool {
    if headers.contains_key(header::USER_AGENT) {
        return false;
    }
    let mut reads = QUOTA_READS.lock().unwrap_or_else(PoisonError::into_inner);
    let read_at = reads.remove(context.actor().subject());
    read_at.is_some_and(|read_at| read_at.elapsed() < MAX_DELAY)
}
