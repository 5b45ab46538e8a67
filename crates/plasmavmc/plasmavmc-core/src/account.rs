//! Per-month usage metering of a VM, as input for billing.
//!
//! An account is updated only when the guest is powered on or off, or when its counters are read. Readers in
//! between advance a copy ([`Account::months_at`]), so nothing has to be written while a guest simply runs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use time::{Date, Month, OffsetDateTime};

/// Number of months that are retained, including the current one.
const MAX_MONTHS: usize = 14;

/// A VM's usage in one month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// How long the VM existed and occupied its disk, whether or not it ran.
    pub here_ms: u64,
    /// How long the VM ran and occupied its memory.
    pub on_ms: u64,
    /// CPU time used by the VM's process, including device emulation.
    pub cpu_ms: u64,
    /// Network bytes received by the guest.
    pub received_bytes: u64,
    /// Network bytes sent by the guest.
    pub sent_bytes: u64,
}

/// A sample of the cumulative counters of a guest's process. The counters restart at zero with each process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// The start time of the process in Unix milliseconds, which identifies it.
    pub run: i64,
    pub cpu_ms: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// The usage history of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    on: bool,
    /// The Unix time in milliseconds up to which usage has been recorded.
    since_ms: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last: Option<Reading>,
    /// Usage by UTC calendar month, with keys such as `2026-12`.
    pub months: BTreeMap<String, Taken>,
}

/// Returns the key of the month that contains `ms`, and the time at which the next month begins.
fn month_of(ms: i64) -> Option<(String, i64)> {
    let date = OffsetDateTime::from_unix_timestamp(ms.div_euclid(1000))
        .ok()?
        .date();
    let year = date.year() + i32::from(date.month() == Month::December);
    let next = Date::from_calendar_date(year, date.month().next(), 1).ok()?;
    let name = format!("{:04}-{:02}", date.year(), u8::from(date.month()));
    Some((name, next.midnight().assume_utc().unix_timestamp() * 1000))
}

impl Account {
    /// Creates the account of a stopped VM that was created at `created_ms`.
    #[must_use]
    pub const fn new(created_ms: i64) -> Self {
        Self {
            on: false,
            since_ms: created_ms,
            last: None,
            months: BTreeMap::new(),
        }
    }

    /// Records the time up to `now_ms` in the previous power state, then sets the new power state. No time is
    /// added if the clock has gone backwards.
    pub fn advance(&mut self, now_ms: i64, on: bool) {
        while self.since_ms < now_ms {
            let Some((month, next_ms)) = month_of(self.since_ms) else {
                break;
            };
            let until_ms = now_ms.min(next_ms);
            let length_ms = self.since_ms.abs_diff(until_ms);
            let taken = self.months.entry(month).or_default();
            taken.here_ms += length_ms;
            taken.on_ms += if self.on { length_ms } else { 0 };
            self.since_ms = until_ms;
            if self.months.len() > MAX_MONTHS {
                self.months.pop_first();
            }
        }
        self.on = on;
    }

    /// Returns whether the VM has ever been running.
    #[must_use]
    pub fn has_run(&self) -> bool {
        self.on || self.last.is_some() || self.months.values().any(|taken| taken.on_ms > 0)
    }

    /// Resumes the account at `now_ms` without charging for the time since the last update, during which the
    /// VM did not exist.
    pub fn reopen(&mut self, now_ms: i64) {
        self.since_ms = self.since_ms.max(now_ms);
    }

    /// Updates the account, then removes and returns its months. Used, for example, when the VM is resized.
    pub fn close(&mut self, now_ms: i64) -> BTreeMap<String, Taken> {
        self.advance(now_ms, self.on);
        std::mem::take(&mut self.months)
    }

    /// Adds the counters' increase since the last reading to the account's current month. The values come
    /// from a node and are not trusted, so the sums saturate.
    pub fn read(&mut self, reading: Reading) {
        let before = self
            .last
            .filter(|last| last.run == reading.run)
            .unwrap_or_default();
        if let Some((month, _)) = month_of(self.since_ms) {
            let taken = self.months.entry(month).or_default();
            let add = |sum: &mut u64, now: u64, before: u64| {
                *sum = sum.saturating_add(now.saturating_sub(before));
            };
            add(&mut taken.cpu_ms, reading.cpu_ms, before.cpu_ms);
            add(
                &mut taken.received_bytes,
                reading.received_bytes,
                before.received_bytes,
            );
            add(&mut taken.sent_bytes, reading.sent_bytes, before.sent_bytes);
        }
        self.last = Some(reading);
    }

    /// Returns the monthly usage as of `now_ms`, without changing the account.
    #[must_use]
    pub fn months_at(&self, now_ms: i64) -> BTreeMap<String, Taken> {
        let mut now = self.clone();
        now.advance(now_ms, self.on);
        now.months
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: i64 = 3_600_000;
    /// 2026-12-31T22:00:00Z.
    const LATE: i64 = 1_798_754_400_000;

    #[test]
    fn a_night_over_new_year_is_split() {
        let mut account = Account::new(LATE);
        account.advance(LATE + HOUR, true);
        let months = account.months_at(LATE + 5 * HOUR);
        let taken = |here: i64, on: i64| Taken {
            here_ms: (here * HOUR).unsigned_abs(),
            on_ms: (on * HOUR).unsigned_abs(),
            ..Taken::default()
        };
        let expected = [
            ("2026-12".to_owned(), taken(2, 1)),
            ("2027-01".to_owned(), taken(3, 3)),
        ];
        assert_eq!(months, expected.into());
        assert_eq!(account.months.len(), 1, "reading must not change the account");
    }

    #[test]
    fn counters_count_once_whoever_tells_them_again() {
        let mut account = Account::new(LATE);
        let reading = |run, cpu_ms| Reading {
            run,
            cpu_ms,
            received_bytes: 2 * cpu_ms,
            sent_bytes: 3 * cpu_ms,
        };
        for (run, cpu_ms) in [(1, 10), (1, 10), (1, 25), (2, 5), (2, 4)] {
            account.read(reading(run, cpu_ms));
        }
        let taken = account.months["2026-12"];
        assert_eq!(
            (taken.cpu_ms, taken.received_bytes, taken.sent_bytes),
            (30, 60, 90)
        );
        for run in [3, 4] {
            let sent_bytes = u64::MAX;
            account.read(Reading {
                sent_bytes,
                ..reading(run, 0)
            });
        }
        assert_eq!(account.months["2026-12"].sent_bytes, u64::MAX);
    }

    proptest! {
        #[test]
        fn no_moment_is_lost_or_counted_twice(steps in prop::collection::vec((0..40 * 24 * HOUR, any::<bool>()), 0..10)) {
            let mut account = Account::new(LATE);
            let mut now = LATE;
            let mut on_ms = 0;
            let mut on = false;
            for (length, next) in steps {
                now += length;
                on_ms += if on { length } else { 0 };
                on = next;
                account.advance(now, next);
            }
            let sum = |part: fn(&Taken) -> u64| account.months.values().map(part).sum::<u64>();
            prop_assert_eq!(sum(|taken| taken.here_ms), now.abs_diff(LATE));
            prop_assert_eq!(sum(|taken| taken.on_ms), i64::unsigned_abs(on_ms));
        }
    }
}
