//! Each tenant's share of the audit log. Records beyond it are the first to go when the log is full.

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
/// Maintenance is due after so many new records.
const MAINTENANCE_RECORDS: u64 = 4 * BLOCK;

/// What this server has appended today.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    state: Mutex<State>,
    pub(crate) maintenance_due: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// `None`: the log has no limit.
    daily_share: Option<u64>,
    is_congested: bool,
    day: u64,
    counts: HashMap<String, u64>,
    appended: u64,
}

impl State {
    fn is_spent(&self, tenant: &str, more: u64) -> bool {
        self.daily_share
            .is_some_and(|share| self.counts.get(tenant).unwrap_or(&0) + more >= share)
    }
}

impl Shares {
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

    /// Whether the log cannot make room, and this tenant has used its share.
    pub(crate) fn must_wait(&self, tenant: &str) -> bool {
        let state = self.state();
        state.is_congested && state.is_spent(tenant, 0)
    }

    /// Marks the records that exceed their tenant's share. Returns what to [`Self::count`] once they are stored.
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
