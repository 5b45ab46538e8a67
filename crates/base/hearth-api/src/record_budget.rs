//! Bounds each tenant's idempotency records: beyond its budget, its oldest ones expire early.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

/// Per tenant and server: some thousands of ordinary responses.
const MAX_BYTES: usize = 4 << 20;
/// A record's key, digest and lease.
const OVERHEAD_BYTES: usize = 300;

#[derive(Clone, Debug, Default)]
pub(crate) struct RecordBudget(Arc<Mutex<HashMap<String, Records>>>);

#[derive(Debug, Default)]
struct Records {
    bytes: usize,
    /// Each lease with its record's size, oldest first.
    leases: VecDeque<(i64, usize)>,
}

impl RecordBudget {
    /// Counts a record, and returns the leases to revoke for it.
    pub(crate) fn add(&self, tenant: &str, lease: i64, bytes: usize) -> Vec<i64> {
        let mut tenants = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let records = tenants.entry(tenant.to_owned()).or_default();
        records.leases.push_back((lease, bytes + OVERHEAD_BYTES));
        records.bytes += bytes + OVERHEAD_BYTES;
        let mut evicted = Vec::new();
        while records.bytes > MAX_BYTES
            && let Some((lease, bytes)) = records.leases.pop_front()
        {
            records.bytes -= bytes;
            evicted.push(lease);
        }
        evicted
    }
}
