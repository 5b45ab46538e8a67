//! Limits the total size of each tenant's idempotency records. When a tenant exceeds the limit, its oldest
//! records are deleted before they expire.
//!
//! A *tenant* is whoever a limit applies to: one caller, or all service accounts of a project together.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The lifetime of a record that is not evicted.
pub(crate) const RETENTION_S: i64 = 24 * 3600;
/// Size limit per tenant and server. It holds a few thousand typical responses.
const MAX_BYTES: usize = 4 << 20;
/// Higher limit that applies to recent records, because their clients may still be retrying.
const MAX_RECENT_BYTES: usize = 8 << 20;
const MAX_RECENT_AGE: Duration = Duration::from_secs(900);
/// Estimated size of a record's key, digest and lease.
const OVERHEAD_BYTES: usize = 300;

#[derive(Clone, Debug, Default)]
pub(crate) struct RecordBudget(Arc<Mutex<HashMap<String, TenantRecords>>>);

#[derive(Debug, Default)]
struct TenantRecords {
    bytes: usize,
    /// The lease ID, size and creation time of each record, oldest first.
    leases: VecDeque<(i64, usize, Instant)>,
}

impl RecordBudget {
    /// Accounts for a new record, and returns the leases of the old records that the caller must revoke to
    /// stay within the limit.
    pub(crate) fn add(&self, tenant: &str, lease: i64, bytes: usize) -> Vec<i64> {
        let mut tenants = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let records = tenants.entry(tenant.to_owned()).or_default();
        records
            .leases
            .push_back((lease, bytes + OVERHEAD_BYTES, Instant::now()));
        records.bytes += bytes + OVERHEAD_BYTES;
        let mut evicted = Vec::new();
        while let Some(&(lease, bytes, created_at)) = records.leases.front() {
            let has_expired = created_at.elapsed().as_secs() > RETENTION_S.unsigned_abs();
            let limit = if created_at.elapsed() < MAX_RECENT_AGE {
                MAX_RECENT_BYTES
            } else {
                MAX_BYTES
            };
            if records.bytes <= limit && !has_expired {
                break;
            }
            records.leases.pop_front();
            records.bytes -= bytes;
            // Chainfire has already deleted an expired record.
            if !has_expired {
                evicted.push(lease);
            }
        }
        evicted
    }
}
