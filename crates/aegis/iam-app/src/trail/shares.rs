//! Tracks each tenant's daily share of the audit log. Records beyond the share are dropped first when the log
//! is full.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use iam_client::Snapshot;
use iam_client::access::tenant_of;
use tokio::sync::Notify;

use super::{BLOCK, DAY_MS};
use crate::app::now_ms;
use crate::store::records::AuditRecord;

/// A tenant's daily share is the log's size limit divided by this.
const DAILY_SHARES: u64 = 100;
/// The number of appended records after which log maintenance is triggered.
const MAINTENANCE_RECORDS: u64 = 4 * BLOCK;

/// Per-tenant counts of the records that this server has appended today.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    state: Mutex<State>,
    pub(crate) maintenance_due: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Records per tenant and day; `None` if the log has no size limit.
    daily_share: Option<u64>,
    /// Whether the log is far over its size limit.
    is_congested: bool,
    /// The day that `counts` refers to, in days since the Unix epoch.
    day: u64,
    counts: HashMap<String, u64>,
    /// Records appended since maintenance was last triggered.
    appended: u64,
}

impl State {
    fn is_spent(&self, tenant: &str, more: u64) -> bool {
        self.daily_share
            .is_some_and(|share| self.counts.get(tenant).unwrap_or(&0) + more >= share)
    }
}

impl Shares {
    /// Locks the state, and resets the counts if a new day has begun.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let today = now_ms() / DAY_MS;
        if std::mem::replace(&mut state.day, today) != today {
            state.counts.clear();
        }
        state
    }

    pub(super) fn set(&self, max_records: Option<u64>, is_congested: bool) {
        let mut state = self.state();
        state.daily_share = max_records.map(|max| max / DAILY_SHARES);
        state.is_congested = is_congested;
    }

    /// Returns whether the tenant's changes must be rejected because the log is congested and the tenant has
    /// used its share.
    pub(crate) fn must_wait(&self, tenant: &str) -> bool {
        let state = self.state();
        state.is_congested && state.is_spent(tenant, 0)
    }

    /// Marks the records that exceed their tenant's share. Returns the number of records per tenant, to be
    /// passed to [`Self::count`] once they are stored.
    pub(super) fn mark(&self, snapshot: &Snapshot, records: &mut [AuditRecord]) -> HashMap<String, u64> {
        let state = self.state();
        let mut added = HashMap::new();
        for record in records {
            let tenant = record
                .tenant
                .take()
                .unwrap_or_else(|| tenant_of(snapshot, &record.actor));
            let count = added.entry(tenant.clone()).or_default();
            record.excess = state.is_spent(&tenant, *count);
            *count += 1;
        }
        added
    }

    /// Adds stored records to today's counts, and triggers maintenance when it is due.
    pub(super) fn count(&self, added: HashMap<String, u64>) {
        let mut state = self.state();
        for (tenant, count) in added {
            *state.counts.entry(tenant).or_default() += count;
            state.appended += count;
        }
        if state.appended >= MAINTENANCE_RECORDS {
            state.appended = 0;
            self.maintenance_due.notify_one();
        }
    }
}
