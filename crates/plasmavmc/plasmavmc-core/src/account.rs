//! What a VM has taken, month by month: what a bill is made from.
//!
//! An account is brought up to date when something changes: the guest is switched on or off, or its counters were read. Who looks at
//! it in between lets a copy catch up. So nothing has to be written while a guest just runs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use time::{Date, Month, OffsetDateTime};

/// Months that are kept, the one under way included.
const MAX_MONTHS: usize = 14;

/// What a VM has taken in a month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// How long it was there, running or not, in milliseconds: its disk was taken.
    pub here_ms: u64,
    /// How long it ran: its memory was taken.
    pub on_ms: u64,
    /// Processor time that its process has used, the emulation of devices included, in milliseconds.
    pub cpu_ms: u64,
    /// Bytes that the guest has received over the network.
    pub received_bytes: u64,
    /// Bytes that it has sent.
    pub sent_bytes: u64,
}

/// Counters of a guest's process. They begin anew with each process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    /// Which process: when it was started, in milliseconds since 1970.
    pub run: i64,
    /// As in [`Taken`].
    pub cpu_ms: u64,
    /// As in [`Taken`].
    pub received_bytes: u64,
    /// As in [`Taken`].
    pub sent_bytes: u64,
}

/// The account of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    on: bool,
    /// Up to when it is complete, in milliseconds since 1970.
    since_ms: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last: Option<Reading>,
    /// By calendar month in UTC, such as `2026-12`.
    pub months: BTreeMap<String, Taken>,
}

/// The month of a moment, and the moment at which the next one begins.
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
    /// Of a VM that was made at this moment and does not run.
    #[must_use]
    pub const fn new(created_ms: i64) -> Self {
        Self {
            on: false,
            since_ms: created_ms,
            last: None,
            months: BTreeMap::new(),
        }
    }

    /// Adds what has gone on until now; from now on the guest runs or not. A clock that has gone back adds nothing.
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

    /// Whether the VM has ever had a guest.
    #[must_use]
    pub fn has_run(&self) -> bool {
        self.on || self.last.is_some() || self.months.values().any(|taken| taken.on_ms > 0)
    }

    /// Continues the account of a VM that did not exist since it was last advanced.
    pub fn reopen(&mut self, now_ms: i64) {
        self.since_ms = self.since_ms.max(now_ms);
    }

    /// Brings the account up to date and takes its months out, as when the VM changes its size.
    pub fn close(&mut self, now_ms: i64) -> BTreeMap<String, Taken> {
        self.advance(now_ms, self.on);
        std::mem::take(&mut self.months)
    }

    /// Adds what the counters show since they were read last, to the month that the account has come to. They are a node's word:
    /// whatever they say, a sum ends at the highest number.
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

    /// The months as they stand now.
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
        assert_eq!(account.months.len(), 1, "a look changes nothing");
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
            let (mut account, mut now, mut on_ms, mut on) = (Account::new(LATE), LATE, 0, false);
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
