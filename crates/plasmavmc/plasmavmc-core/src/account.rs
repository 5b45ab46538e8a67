//! Per-month usage metering of a VM, as input for billing.
//!
//! An account is updated only when the guest is powered on or off, or when its counters are read. Between
//! updates, [`Account::months_at`] computes the usage on a copy, so nothing has to be written while a guest
//! runs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use time::{Date, Month, OffsetDateTime};

/// Number of months that are retained, including the current one.
const MAX_MONTHS: usize = 14;

/// A VM's usage in one month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MonthlyUsage {
    /// How long the VM existed and occupied its disk, whether or not it ran.
    #[serde(rename = "here_ms")]
    pub existed_ms: u64,
    /// How long the VM ran and occupied its memory.
    #[serde(rename = "on_ms")]
    pub running_ms: u64,
    /// CPU time used by the VM's process, including device emulation.
    pub cpu_ms: u64,
    /// Network bytes received by the guest.
    pub received_bytes: u64,
    /// Network bytes sent by the guest.
    pub sent_bytes: u64,
}

/// A sample of the cumulative counters of a guest's process. The counters restart at zero with each process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CounterReading {
    /// The start time of the process in Unix milliseconds, which identifies it.
    pub run: i64,
    pub cpu_ms: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// The usage history of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    #[serde(rename = "on")]
    running: bool,
    /// The Unix time in milliseconds up to which usage has been recorded.
    #[serde(rename = "since_ms")]
    recorded_until_ms: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "last")]
    last_reading: Option<CounterReading>,
    /// Usage by UTC calendar month, with keys such as `2026-12`.
    pub months: BTreeMap<String, MonthlyUsage>,
}

/// Returns the key of the month that contains the Unix time `ms`, and the time at which the next month
/// begins. Returns `None` if `ms` is outside the range of dates.
fn month_of(ms: i64) -> Option<(String, i64)> {
    let date = OffsetDateTime::from_unix_timestamp(ms.div_euclid(1000))
        .ok()?
        .date();
    let next_month_year = match date.month() {
        Month::December => date.year() + 1,
        _ => date.year(),
    };
    let next_month_start = Date::from_calendar_date(next_month_year, date.month().next(), 1).ok()?;
    let key = format!("{:04}-{:02}", date.year(), u8::from(date.month()));
    Some((
        key,
        next_month_start.midnight().assume_utc().unix_timestamp() * 1000,
    ))
}

impl Account {
    /// Creates the account of a stopped VM that was created at `created_ms`.
    #[must_use]
    pub const fn new(created_ms: i64) -> Self {
        Self {
            running: false,
            recorded_until_ms: created_ms,
            last_reading: None,
            months: BTreeMap::new(),
        }
    }

    /// Records the time up to `now_ms` in the previous power state, then sets the new power state. No time is
    /// added if the clock has gone backwards.
    pub fn advance(&mut self, now_ms: i64, running: bool) {
        // Each iteration records the part of the elapsed time that lies in one month.
        while self.recorded_until_ms < now_ms {
            let Some((month, next_month_ms)) = month_of(self.recorded_until_ms) else {
                break;
            };
            let until_ms = now_ms.min(next_month_ms);
            let length_ms = self.recorded_until_ms.abs_diff(until_ms);
            let usage = self.months.entry(month).or_default();
            usage.existed_ms += length_ms;
            if self.running {
                usage.running_ms += length_ms;
            }
            self.recorded_until_ms = until_ms;
            if self.months.len() > MAX_MONTHS {
                self.months.pop_first();
            }
        }
        self.running = running;
    }

    /// Returns whether the VM has ever been running.
    #[must_use]
    pub fn has_run(&self) -> bool {
        self.running || self.last_reading.is_some() || self.months.values().any(|usage| usage.running_ms > 0)
    }

    /// Resumes the account of a deleted VM that is restored at `now_ms`. The time since the last update is
    /// not charged, because the VM did not exist then.
    pub fn reopen(&mut self, now_ms: i64) {
        self.recorded_until_ms = self.recorded_until_ms.max(now_ms);
    }

    /// Updates the account, then removes and returns its months. Used, for example, when the VM is resized.
    pub fn close(&mut self, now_ms: i64) -> BTreeMap<String, MonthlyUsage> {
        self.advance(now_ms, self.running);
        std::mem::take(&mut self.months)
    }

    /// Adds the counters' increase since the last reading to the account's current month. The values come
    /// from a node and are not trusted, so the sums saturate.
    pub fn record_counters(&mut self, reading: CounterReading) {
        // The counters of a new process start at zero.
        let before = match self.last_reading {
            Some(last) if last.run == reading.run => last,
            _ => CounterReading::default(),
        };
        if let Some((month, _)) = month_of(self.recorded_until_ms) {
            let usage = self.months.entry(month).or_default();
            let add_increase = |sum: &mut u64, now: u64, before: u64| {
                *sum = sum.saturating_add(now.saturating_sub(before));
            };
            add_increase(&mut usage.cpu_ms, reading.cpu_ms, before.cpu_ms);
            add_increase(
                &mut usage.received_bytes,
                reading.received_bytes,
                before.received_bytes,
            );
            add_increase(&mut usage.sent_bytes, reading.sent_bytes, before.sent_bytes);
        }
        self.last_reading = Some(reading);
    }

    /// Returns the monthly usage as of `now_ms`, without changing the account.
    #[must_use]
    pub fn months_at(&self, now_ms: i64) -> BTreeMap<String, MonthlyUsage> {
        let mut account = self.clone();
        account.advance(now_ms, self.running);
        account.months
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: i64 = 3_600_000;
    /// 2026-12-31T22:00:00Z.
    const NEW_YEARS_EVE: i64 = 1_798_754_400_000;

    #[test]
    fn usage_is_split_at_the_month_boundary() {
        // The VM is created at 22:00, started at 23:00, and its usage is read at 03:00.
        let mut account = Account::new(NEW_YEARS_EVE);
        account.advance(NEW_YEARS_EVE + HOUR, true);
        let months = account.months_at(NEW_YEARS_EVE + 5 * HOUR);
        let usage = |existed_hours: i64, running_hours: i64| MonthlyUsage {
            existed_ms: (existed_hours * HOUR).unsigned_abs(),
            running_ms: (running_hours * HOUR).unsigned_abs(),
            ..MonthlyUsage::default()
        };
        let expected = [
            ("2026-12".to_owned(), usage(2, 1)),
            ("2027-01".to_owned(), usage(3, 3)),
        ];
        assert_eq!(months, expected.into());
        assert_eq!(account.months.len(), 1, "reading must not change the account");
    }

    #[test]
    fn repeated_counter_readings_are_counted_once() {
        let mut account = Account::new(NEW_YEARS_EVE);
        let reading = |run, cpu_ms| CounterReading {
            run,
            cpu_ms,
            received_bytes: 2 * cpu_ms,
            sent_bytes: 3 * cpu_ms,
        };
        // The first process uses 25 ms and the second 5 ms. A repeated or lower reading adds nothing.
        for (run, cpu_ms) in [(1, 10), (1, 10), (1, 25), (2, 5), (2, 4)] {
            account.record_counters(reading(run, cpu_ms));
        }
        let usage = account.months["2026-12"];
        assert_eq!(usage.cpu_ms, 30);
        assert_eq!(usage.received_bytes, 60);
        assert_eq!(usage.sent_bytes, 90);

        // Two more processes each report the maximum, and the sum saturates.
        for run in [3, 4] {
            let sent_bytes = u64::MAX;
            account.record_counters(CounterReading {
                sent_bytes,
                ..reading(run, 0)
            });
        }
        assert_eq!(account.months["2026-12"].sent_bytes, u64::MAX);
    }

    proptest! {
        #[test]
        fn no_moment_is_lost_or_counted_twice(steps in prop::collection::vec((0..40 * 24 * HOUR, any::<bool>()), 0..10)) {
            let mut account = Account::new(NEW_YEARS_EVE);
            let mut now = NEW_YEARS_EVE;
            let mut running_ms = 0;
            let mut running = false;
            for (length_ms, next_running) in steps {
                now += length_ms;
                running_ms += if running { length_ms } else { 0 };
                running = next_running;
                account.advance(now, next_running);
            }
            let sum = |part: fn(&MonthlyUsage) -> u64| account.months.values().map(part).sum::<u64>();
            prop_assert_eq!(sum(|usage| usage.existed_ms), now.abs_diff(NEW_YEARS_EVE));
            prop_assert_eq!(sum(|usage| usage.running_ms), i64::unsigned_abs(running_ms));
        }
    }
}
