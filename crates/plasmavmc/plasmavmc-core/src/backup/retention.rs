//! Selects the backups of one VM that a schedule retains, using the rules of Proxmox Backup Server.
//!
//! The options apply in order, from `last` to `yearly`. Each option divides time into periods, such as days.
//! Going back in time, an option with the value N keeps the newest backup of each of N periods. It does not
//! count periods without a backup, or periods in which an earlier option has already kept a backup.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use super::utc;

/// Largest value of a retention option.
pub const MAX_KEEP: u32 = 10_000;

/// How many backups to keep per kind of period. With all options 0, every backup is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// The number of most recent backups to keep.
    pub last: u32,
    /// The number of hours for which to keep one backup each. The following options work the same way.
    pub hourly: u32,
    pub daily: u32,
    /// Weeks are ISO weeks, which start on Monday.
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
}

/// Identifies a period. The two numbers depend on the kind of period, such as (year, month) or (day, hour).
/// An unused number is 0.
type PeriodKey = (i32, usize);

/// Returns the period of a backup, given the backup's index and time.
type PeriodKeyFn = fn(usize, OffsetDateTime) -> PeriodKey;

impl Retention {
    /// Returns each option's value and kind of period, in the order in which they apply.
    fn options(&self) -> [(u32, PeriodKeyFn); 6] {
        [
            // For `last`, each backup is a period of its own.
            (self.last, |index, _| (0, index)),
            (self.hourly, |_, time| (time.to_julian_day(), time.hour().into())),
            (self.daily, |_, time| (time.to_julian_day(), 0)),
            (self.weekly, |_, time| {
                let (year, week, _) = time.to_iso_week_date();
                (year, week.into())
            }),
            (self.monthly, |_, time| {
                (time.year(), u8::from(time.month()).into())
            }),
            (self.yearly, |_, time| (time.year(), 0)),
        ]
    }

    /// Returns the indices in `times_ms` of the backups to delete, newest first. The newest backup is never
    /// among them.
    #[must_use]
    pub fn expired(&self, times_ms: &[i64]) -> Vec<usize> {
        let keeps_everything = *self == Self::default();
        if keeps_everything {
            return Vec::new();
        }

        let mut backups = Vec::new();
        for (index, time_ms) in times_ms.iter().enumerate() {
            // A backup whose timestamp is not a valid date belongs to no period, and is kept.
            if let Some(time) = utc(*time_ms) {
                backups.push((index, time));
            }
        }
        // Sort newest first. `time` has only whole seconds, so compare the milliseconds, and then the index.
        backups.sort_by_key(|(index, _)| Reverse((times_ms.get(*index), *index)));

        let mut retained = BTreeSet::new();
        // Backups that lost to a newer one in the same period. Later options must not retain them either.
        let mut superseded = BTreeSet::new();
        for (count, period_of) in self.options() {
            let already_retained = backups.iter().filter(|(index, _)| retained.contains(index));
            let covered_by_earlier_options: BTreeSet<PeriodKey> = already_retained
                .map(|(index, time)| period_of(*index, *time))
                .collect();
            let mut covered_by_this_option = BTreeSet::new();
            for (index, time) in &backups {
                let period = period_of(*index, *time);
                if superseded.contains(index) || covered_by_earlier_options.contains(&period) {
                    continue;
                }
                if covered_by_this_option.contains(&period) {
                    superseded.insert(*index);
                } else if covered_by_this_option.len() < count as usize {
                    covered_by_this_option.insert(period);
                    retained.insert(*index);
                } else {
                    // This option has kept as many backups as it may.
                    break;
                }
            }
        }

        assert!(
            backups
                .first()
                .is_none_or(|(newest, _)| retained.contains(newest)),
            "the newest backup is always kept"
        );
        backups
            .into_iter()
            .map(|(index, _)| index)
            .filter(|index| !retained.contains(index))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::test_times::{format_time, parse_time};
    use super::*;

    fn retention([last, hourly, daily, weekly, monthly, yearly]: [u32; 6]) -> Retention {
        Retention {
            last,
            hourly,
            daily,
            weekly,
            monthly,
            yearly,
        }
    }

    fn retained_times(retention: Retention, times: &[i64]) -> Vec<i64> {
        let expired = retention.expired(times);
        let remaining = times
            .iter()
            .enumerate()
            .filter(|(index, _)| !expired.contains(index));
        remaining.map(|(_, time)| *time).collect()
    }

    #[test]
    fn each_option_continues_where_the_earlier_ones_end() {
        // Twice a day for 800 days, newest first. 2027-01-05 is a Tuesday.
        let times: Vec<i64> = (0..1600)
            .map(|n| parse_time("2027-01-05 14:00") - n * 12 * 3_600_000)
            .collect();
        let check = |options, expected: &str| {
            let actual: Vec<String> = retained_times(retention(options), &times)
                .into_iter()
                .map(format_time)
                .collect();
            assert_eq!(actual.join(", "), expected, "{options:?}");
        };
        // The options are [last, hourly, daily, weekly, monthly, yearly].
        check([2, 0, 0, 0, 0, 0], "2027-01-05 14:00, 2027-01-05 02:00");
        check([1, 1, 0, 0, 0, 0], "2027-01-05 14:00, 2027-01-05 02:00");
        check(
            [1, 0, 2, 0, 0, 0],
            "2027-01-05 14:00, 2027-01-04 14:00, 2027-01-03 14:00",
        );
        // The week that ends on 3 January began in the year before.
        check(
            [0, 0, 0, 3, 0, 0],
            "2027-01-05 14:00, 2027-01-03 14:00, 2026-12-27 14:00",
        );
        // The backups span only four calendar years.
        check(
            [0, 0, 0, 0, 0, 9],
            "2027-01-05 14:00, 2026-12-31 14:00, 2025-12-31 14:00, 2024-12-31 14:00",
        );
        check(
            [1, 0, 1, 2, 1, 1],
            "2027-01-05 14:00, 2027-01-04 14:00, 2027-01-03 14:00, 2026-12-27 14:00, 2026-11-30 14:00, 2025-12-31 14:00",
        );
    }

    #[test]
    fn periods_without_a_backup_do_not_count() {
        let times = ["2020-03-01 10:00", "2026-12-26 10:00", "2023-07-07 10:00"].map(parse_time);
        let two_daily = Retention {
            daily: 2,
            ..Retention::default()
        };
        assert_eq!(two_daily.expired(&times), [0], "only the oldest expires");
    }

    #[test]
    fn without_options_everything_is_kept() {
        assert!(Retention::default().expired(&[1, 2, 3]).is_empty());
    }

    proptest! {
        #[test]
        fn the_newest_stay_and_the_total_is_bounded(
            // `yearly` is at least 1, because options that are all 0 would keep everything.
            options in [0..4_u32, 0..4, 0..4, 0..4, 0..4, 1..4],
            times in prop::collection::btree_set(0..100_000_000_000_i64, 1..60),
        ) {
            let times: Vec<i64> = times.into_iter().collect();
            let kept = retained_times(retention(options), &times);
            prop_assert!(kept.len() <= options.iter().sum::<u32>() as usize);
            // The `last` newest backups stay, and the very newest stays even if `last` is 0.
            let newest_count = options[0].max(1) as usize;
            for time in times.iter().rev().take(newest_count) {
                prop_assert!(kept.contains(time));
            }
        }
    }
}
