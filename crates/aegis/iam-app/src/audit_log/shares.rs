//! Tracks each tenant's daily share of the audit log. Records beyond the share are dropped first when the log
//! is full. A tenant is a user, or a project with all its service accounts.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use hearth_service::clock::now_ms;
use iam_client::Snapshot;
use iam_client::access::tenant_of;
use tokio::sync::Notify;

use super::RECORDS_PER_BLOCK;
use crate::store::records::AuditRecord;
use crate::time::DAY_MS;

/// A tenant's daily share is the log's size limit divided by this.
const DAILY_SHARE_DIVISOR: u64 = 100;
/// The number of appended records after which log maintenance is triggered.
const MAINTENANCE_INTERVAL_RECORDS: u64 = 4 * RECORDS_PER_BLOCK;

/// Per-tenant counts of the records that this server has appended today.
#[derive(Debug, Default)]
pub(crate) struct TenantShares {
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
    /// `pending` counts the tenant's records that are about to be appended and are not in `counts` yet.
    fn is_share_used(&self, tenant: &str, pending: u64) -> bool {
        self.daily_share
            .is_some_and(|share| self.counts.get(tenant).unwrap_or(&0) + pending >= share)
    }
}

impl TenantShares {
    /// Locks the state, and resets the counts if a new day has begun.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let today = now_ms() / DAY_MS;
        if state.day != today {
            state.day = today;
            state.counts.clear();
        }
        state
    }

    pub(super) fn update_limit(&self, max_records: Option<u64>, is_congested: bool) {
        let mut state = self.state();
        state.daily_share = max_records.map(|max| max / DAILY_SHARE_DIVISOR);
        state.is_congested = is_congested;
    }

    /// Returns whether the tenant's changes must be rejected because the log is congested and the tenant has
    /// used its share.
    pub(crate) fn is_throttled(&self, tenant: &str) -> bool {
        let state = self.state();
        let pending = 0;
        state.is_congested && state.is_share_used(tenant, pending)
    }

    /// Marks the records that exceed their tenant's share. Returns the number of records per tenant, to be
    /// passed to [`Self::record_appended`] once they are stored.
    pub(super) fn mark_excess(
        &self,
        snapshot: &Snapshot,
        records: &mut [AuditRecord],
    ) -> HashMap<String, u64> {
        let state = self.state();
        let mut counts_by_tenant = HashMap::new();
        for record in records {
            // Records from other services name their tenant. For Aegis's own records, derive it from the
            // actor.
            let tenant = record
                .tenant
                .take()
                .unwrap_or_else(|| tenant_of(snapshot, &record.actor));
            let count = counts_by_tenant.entry(tenant.clone()).or_default();
            record.excess = state.is_share_used(&tenant, *count);
            *count += 1;
        }
        counts_by_tenant
    }

    /// Adds stored records to today's counts, and triggers maintenance when it is due.
    pub(super) fn record_appended(&self, counts_by_tenant: HashMap<String, u64>) {
        let mut state = self.state();
        for (tenant, count) in counts_by_tenant {
            *state.counts.entry(tenant).or_default() += count;
            state.appended += count;
        }
        if state.appended >= MAINTENANCE_INTERVAL_RECORDS {
            state.appended = 0;
            self.maintenance_due.notify_one();
        }
    }
}
