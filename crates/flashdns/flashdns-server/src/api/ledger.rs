//! In-memory accounting of the DNS quota that changes in progress have reserved. The `quota` module checks
//! these amounts against the projects' limits.
//!
//! The ledger also estimates how much each project has added to its change history, so that old entries are
//! deleted (*trimmed*) in time.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use flashdns_core::DnsName;
use flashdns_nameserver::model::{Edit, NameData};
use hearth_types::ProjectId;

/// The estimated size of a history entry without its records.
const HISTORY_ENTRY_OVERHEAD_BYTES: u64 = 512;
/// The estimated ratio of a record's size in the history to its wire size.
const HISTORY_SIZE_FACTOR: u64 = 3;

/// An amount of DNS data.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Amount {
    pub(super) names: u64,
    pub(super) bytes: u64,
}

/// The amount of records and history that a change adds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Growth {
    pub(super) records: Amount,
    pub(super) history_bytes: u64,
}

impl Growth {
    pub(super) fn add(&mut self, other: Self) {
        self.records.names += other.records.names;
        self.records.bytes += other.records.bytes;
        self.history_bytes += other.history_bytes;
    }

    /// Estimates the growth caused by `edits`, whose new data takes `written_bytes` in Chainfire.
    pub(super) fn from_edits<'a>(edits: impl Iterator<Item = &'a Edit>, written_bytes: usize) -> Self {
        let mut before = Amount::default();
        let mut after = Amount::default();
        let add = |sum: &mut Amount, name: &DnsName, data: &NameData| {
            if !data.is_empty() {
                sum.names += 1;
                sum.bytes += (name.wire().len() + data.size()) as u64;
            }
        };
        for edit in edits {
            add(&mut before, &edit.name, &edit.before);
            add(&mut after, &edit.name, &edit.after);
        }
        // `before` and `after` are wire sizes, but the quota counts stored bytes. Scale the added wire bytes
        // by the ratio of stored to wire size of the new data, and assume that the replaced data had that
        // ratio too.
        let added_wire_bytes = after.bytes.saturating_sub(before.bytes);
        let added_stored_bytes = (written_bytes as u64 * added_wire_bytes).div_ceil(after.bytes.max(1));
        Self {
            records: Amount {
                names: after.names.saturating_sub(before.names),
                bytes: added_stored_bytes,
            },
            history_bytes: HISTORY_ENTRY_OVERHEAD_BYTES + HISTORY_SIZE_FACTOR * (before.bytes + after.bytes),
        }
    }
}

#[derive(Debug, Default)]
struct Account {
    /// The sum of the project's current [`Reservation`]s.
    reserved: Amount,
    /// Estimated bytes of history written since the last trim. `None` until this server's first trim of the
    /// project's history.
    history_bytes: Option<u64>,
}

/// This server's in-memory quota accounting for each project.
#[derive(Debug, Default)]
pub(crate) struct QuotaLedger {
    accounts: Mutex<HashMap<ProjectId, Account>>,
    /// Chainfire's storage quota, or 0 while it is unknown.
    pub(super) store_quota_bytes: AtomicU64,
}

impl QuotaLedger {
    /// Returns a ledger with the same Chainfire quota and no accounts, for dry runs.
    pub(super) fn without_accounts(&self) -> Self {
        Self {
            store_quota_bytes: self.store_quota_bytes.load(Ordering::Relaxed).into(),
            ..Self::default()
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ProjectId, Account>> {
        self.accounts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds `bytes` to the project's history counter, and returns whether the history is due for trimming: on
    /// the first call, and whenever the counter reaches `threshold`.
    pub(super) fn add_history(&self, project: ProjectId, bytes: u64, threshold: u64) -> bool {
        let mut accounts = self.lock();
        let untrimmed_bytes = &mut accounts.entry(project).or_default().history_bytes;
        if let Some(total) = untrimmed_bytes
            && *total + bytes < threshold
        {
            *total += bytes;
            return false;
        }
        *untrimmed_bytes = Some(0);
        true
    }
}

/// The quota reserved by one change in progress. Dropping it releases the quota.
pub(super) struct Reservation {
    ledger: Arc<QuotaLedger>,
    held: HashMap<ProjectId, Amount>,
}

impl Reservation {
    pub(super) fn new(ledger: &Arc<QuotaLedger>) -> Self {
        Self {
            ledger: ledger.clone(),
            held: HashMap::new(),
        }
    }

    /// Replaces this change's reservation for `project`, which an earlier attempt may have made. Returns the
    /// total that other changes have reserved.
    pub(super) fn set(&mut self, project: ProjectId, amount: Amount) -> Amount {
        let old = self.held.insert(project, amount).unwrap_or_default();
        let mut accounts = self.ledger.lock();
        let reserved = &mut accounts.entry(project).or_default().reserved;
        let others = Amount {
            names: reserved.names - old.names,
            bytes: reserved.bytes - old.bytes,
        };
        *reserved = Amount {
            names: others.names + amount.names,
            bytes: others.bytes + amount.bytes,
        };
        others
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for project in self.held.clone().into_keys() {
            self.set(project, Amount::default());
        }
    }
}

#[cfg(test)]
mod tests {
    use flashdns_core::{RrSet, Rtype};

    use super::*;

    fn project(number: u8) -> ProjectId {
        let id = format!("0190d0c0-0000-7000-8000-{number:012}");
        id.parse().unwrap()
    }

    #[test]
    fn reservation_reports_other_reservations_of_the_same_project() {
        let ledger = Arc::new(QuotaLedger::default());
        let reservation = || Reservation {
            ledger: ledger.clone(),
            held: HashMap::new(),
        };
        let amount = Amount { names: 2, bytes: 30 };
        let mut first = reservation();
        let mut second = reservation();
        first.set(project(1), amount);
        // Reserving again replaces the change's own reservation, which does not count as another one.
        assert_eq!(first.set(project(1), amount).names, 0);
        let others = second.set(project(1), amount);
        assert_eq!(others.names, 2);
        assert_eq!(others.bytes, 30);
        assert_eq!(second.set(project(2), amount).names, 0);

        drop(first);
        let others = second.set(project(1), amount);
        assert_eq!(others.names, 0);
        assert_eq!(others.bytes, 0);
    }

    #[test]
    fn only_added_data_counts_as_growth() {
        let addresses = |count: u8| {
            let rdatas = (0..count).map(|host| vec![192, 0, 2, host].into());
            NameData::from(Vec::from_iter(RrSet::new(Rtype::A, 60, rdatas.collect()).ok()))
        };
        // Addresses before and after the edit, names added, and whether bytes are added.
        for (before, after, names, adds_bytes) in [
            (0, 1, 1, true),
            (1, 2, 0, true),
            (1, 1, 0, false),
            (1, 0, 0, false),
        ] {
            let edit = Edit {
                name: "www.example.".parse().unwrap(),
                before: addresses(before),
                after: addresses(after),
            };
            let written_bytes = 40;
            let growth = Growth::from_edits(std::iter::once(&edit), written_bytes).records;
            assert_eq!(growth.names, names, "{before} to {after}");
            assert_eq!(growth.bytes > 0, adds_bytes, "{before} to {after}");
        }
    }

    #[test]
    fn history_is_trimmed_at_first_use_and_at_each_threshold() {
        let ledger = QuotaLedger::default();
        let threshold = 100;
        let is_due_after = |bytes| ledger.add_history(project(1), bytes, threshold);
        assert!(is_due_after(1), "first use");
        assert!(!is_due_after(99), "one byte below the threshold");
        assert!(is_due_after(1), "at the threshold");
        assert!(!is_due_after(99), "the count has restarted");
    }
}
