//! Schedules in the syntax of crontab(5), or as `hourly`, `daily 02:30` and so on.
//!
//! No library is used, because each one that was compared would change the meaning of stored schedules:
//!
//! * `croner` 5.1 refuses `5/30 * * * *`, and runs `0 0 */2 * tue` on odd days *or* Tuesdays. Its options
//!   `sloppy_ranges` and `dom_and_dow` correct both. Even then, it omits the Sunday runs of `0 0 * * 1/2`,
//!   because it ends a weekday step at 6 instead of 7.
//! * `cron` 0.17 and `saffron` 0.1 number Sunday as 1. They refuse `0 0 * * 0`, and run `0 0 * * 1` on
//!   Sundays instead of Mondays.

use std::str::FromStr;

use time::{Date, Time};

use super::utc;

/// Maximum length of a schedule's text.
const MAX_LENGTH: usize = 200;
/// How far ahead to search for the next run. The next 29 February can be eight years away.
const SEARCH_DAYS: usize = 8 * 366 + 1;
/// Missed runs are counted up to this number.
const MAX_MISSED: u32 = 10_000;
const MINUTE_MS: i64 = 60_000;

/// Each shorthand with the day, month and weekday fields that it stands for.
const SHORTHANDS: [(&str, &str); 5] = [
    ("daily", "* * *"),
    ("weekly", "* * 0"),
    ("monthly", "1 * *"),
    ("yearly", "1 1 *"),
    ("annually", "1 1 *"),
];

/// An error from parsing a schedule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CronError {
    /// The text is neither a shorthand nor five fields.
    #[error(
        "invalid schedule `{0:.60}`; use `hourly`, `daily`, `weekly`, `monthly`, `yearly`, `daily 02:30`, or five cron fields such as `30 2 * * mon-fri`"
    )]
    Syntax(String),
    /// A field is out of range or malformed.
    #[error("invalid {name} `{text}` in the schedule; use {min} to {max}, `*`, lists, ranges and steps")]
    Field {
        name: &'static str,
        text: String,
        min: u8,
        max: u8,
    },
    /// The schedule names a date that does not exist.
    #[error("the schedule `{0}` never runs; check its day and month")]
    Never(String),
}

/// A recurring time in UTC, to the minute. Each cron field is a bit set, in which bit N stands for the value
/// N.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cron {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Whether a date needs to match only one of `days` and `weekdays`, instead of both. As in crontab(5),
    /// this is the case if neither field starts with `*`.
    either_day: bool,
}

/// A run that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due {
    /// The number of earlier runs that were missed. They are not run separately.
    pub missed: u32,
}

/// The syntax of one of the five cron fields.
struct Field {
    name: &'static str,
    min: u8,
    max: u8,
    /// Names of the values from `min` on.
    words: &'static [&'static str],
}

const FIELDS: [Field; 5] = [
    Field::new("minute", 0, 59, &[]),
    Field::new("hour", 0, 23, &[]),
    Field::new("day of the month", 1, 31, &[]),
    Field::new(
        "month",
        1,
        12,
        &[
            "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
        ],
    ),
    Field::new(
        "day of the week",
        0,
        7,
        &["sun", "mon", "tue", "wed", "thu", "fri", "sat"],
    ),
];

impl Field {
    const fn new(name: &'static str, min: u8, max: u8, words: &'static [&'static str]) -> Self {
        Self {
            name,
            min,
            max,
            words,
        }
    }

    /// Parses a comma-separated list into a bit set of values.
    fn parse(&self, text: &str) -> Result<u64, CronError> {
        let invalid = || CronError::Field {
            name: self.name,
            text: text.to_owned(),
            min: self.min,
            max: self.max,
        };
        let mut set: u64 = 0;
        for item in text.split(',') {
            set |= self.parse_item(item).ok_or_else(invalid)?;
        }
        Ok(set)
    }

    /// Parses one list item, such as `5`, `mon-fri` or `*/20`, into a bit set.
    fn parse_item(&self, item: &str) -> Option<u64> {
        let (range, step) = match item.split_once('/') {
            Some((range, step)) => {
                let step = parse_number(step).filter(|step| (1..=self.max).contains(step))?;
                (range, Some(step))
            }
            None => (item, None),
        };
        let (first, last) = if range == "*" {
            (self.min, self.max)
        } else if let Some((first, last)) = range.split_once('-') {
            self.parse_range(first, last)?
        } else {
            let value = self.parse_value(range)?;
            // A single value with a step, such as `5/30`, runs to the end of the field.
            let last = if step.is_some() { self.max } else { value };
            (value, last)
        };
        if first > last {
            return None;
        }
        let values = (first..=last).step_by(step.unwrap_or(1).into());
        Some(values.fold(0, |set, value| set | (1 << value)))
    }

    /// Parses the two ends of a range such as `mon-fri`.
    fn parse_range(&self, first: &str, last: &str) -> Option<(u8, u8)> {
        let first_value = self.parse_value(first)?;
        // Sunday is both 0 and 7. At the end of a range such as `sat-sun`, it has to be 7.
        let is_weekday_field = self.words.contains(&"sun");
        if is_weekday_field && last == "sun" && first != "sun" {
            return Some((first_value, 7));
        }
        Some((first_value, self.parse_value(last)?))
    }

    /// Parses a name such as `mon`, or a number within the field's limits.
    fn parse_value(&self, text: &str) -> Option<u8> {
        for (word, value) in self.words.iter().zip(self.min..) {
            if *word == text {
                return Some(value);
            }
        }
        parse_number(text).filter(|value| (self.min..=self.max).contains(value))
    }
}

fn parse_number(text: &str) -> Option<u8> {
    // `parse` alone would accept a leading `+`.
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Expands a shorthand such as `daily 02:30` into five cron fields. Returns `None` if `words` is no
/// shorthand.
fn expand(words: &[&str]) -> Option<String> {
    let (word, rest) = words.split_first()?;
    let word = word.strip_prefix('@').unwrap_or(word);
    if word == "hourly" && rest.is_empty() {
        return Some("0 * * * *".to_owned());
    }
    let (_, date_fields) = SHORTHANDS.iter().find(|(name, _)| *name == word)?;
    let (hour, minute) = match rest {
        [] => ("0", "0"),
        [time] => time.split_once(':')?,
        _ => return None,
    };
    Some(format!(
        "{} {} {date_fields}",
        parse_number(minute)?,
        parse_number(hour)?
    ))
}

impl FromStr for Cron {
    type Err = CronError;

    fn from_str(text: &str) -> Result<Self, CronError> {
        let syntax = || CronError::Syntax(text.to_owned());
        if text.len() > MAX_LENGTH {
            return Err(syntax());
        }
        let lowercase = text.to_ascii_lowercase();
        let words: Vec<&str> = lowercase.split_whitespace().collect();
        if let Some(fields) = expand(&words) {
            return fields.parse();
        }
        let [minutes, hours, days, months, weekdays] = words[..] else {
            return Err(syntax());
        };
        let [minute_field, hour_field, day_field, month_field, weekday_field] = &FIELDS;
        let mut weekday_set = weekday_field.parse(weekdays)?;
        // Sunday may be written as 7, but is stored as 0.
        if has_bit(weekday_set, 7) {
            weekday_set &= !(1 << 7);
            weekday_set |= 1;
        }
        let cron = Self {
            minutes: minute_field.parse(minutes)?,
            hours: hour_field.parse(hours)?,
            days: day_field.parse(days)?,
            months: month_field.parse(months)?,
            weekdays: weekday_set,
            either_day: !days.starts_with('*') && !weekdays.starts_with('*'),
        };
        // Detect dates such as 30 February by searching for a first run, from the Unix epoch on.
        if cron.next_after(0).is_none() {
            return Err(CronError::Never(text.to_owned()));
        }
        Ok(cron)
    }
}

const fn has_bit(set: u64, value: u8) -> bool {
    set >> value & 1 == 1
}

impl Cron {
    /// Returns the time of the first run after `unix_ms`.
    #[must_use]
    pub fn next_after(&self, unix_ms: i64) -> Option<i64> {
        let next_minute = unix_ms.div_euclid(MINUTE_MS).checked_add(1)?;
        let start = utc(next_minute.checked_mul(MINUTE_MS)?)?;
        let mut date = start.date();
        let mut earliest = start.time();
        for _ in 0..SEARCH_DAYS {
            if self.runs_on(date)
                && let Some(time) = self.first_time_from(earliest)
            {
                return Some(date.with_time(time).assume_utc().unix_timestamp() * 1000);
            }
            date = date.next_day()?;
            earliest = Time::MIDNIGHT;
        }
        None
    }

    /// Returns the run that is due at `now_ms`, if any, given that every run up to `handled_ms` was started.
    #[must_use]
    pub fn due(&self, handled_ms: i64, now_ms: i64) -> Option<Due> {
        let mut run_ms = self.next_after(handled_ms)?;
        if run_ms > now_ms {
            return None;
        }
        // Only the latest run up to now is due. The runs before it count as missed.
        let mut missed = 0;
        while missed < MAX_MISSED
            && let Some(next_ms) = self.next_after(run_ms)
            && next_ms <= now_ms
        {
            run_ms = next_ms;
            missed += 1;
        }
        Some(Due { missed })
    }

    fn runs_on(&self, date: Date) -> bool {
        let day = has_bit(self.days, date.day());
        let weekday = has_bit(self.weekdays, date.weekday().number_days_from_sunday());
        let is_matching_day = if self.either_day {
            day || weekday
        } else {
            day && weekday
        };
        has_bit(self.months, date.month().into()) && is_matching_day
    }

    /// Returns the first scheduled time of day at or after `earliest`, or `None` if the day has none left.
    fn first_time_from(&self, earliest: Time) -> Option<Time> {
        let mut hours = (earliest.hour()..24).filter(|hour| has_bit(self.hours, *hour));
        hours.find_map(|hour| {
            let first_minute = if hour == earliest.hour() {
                earliest.minute()
            } else {
                0
            };
            let minute = (first_minute..60).find(|minute| has_bit(self.minutes, *minute))?;
            Time::from_hms(hour, minute, 0).ok()
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::test_times::{format_time, parse_time};
    use super::*;

    #[test]
    fn schedules_yield_the_expected_next_two_runs() {
        // Each case has a schedule and its first two runs after Saturday, 2026-12-26 08:30.
        let cases = [
            ("hourly", "2026-12-26 09:00", "2026-12-26 10:00"),
            ("daily", "2026-12-27 00:00", "2026-12-28 00:00"),
            (" Daily  8:31 ", "2026-12-26 08:31", "2026-12-27 08:31"),
            ("daily 08:30", "2026-12-27 08:30", "2026-12-28 08:30"),
            ("@weekly", "2026-12-27 00:00", "2027-01-03 00:00"),
            ("monthly 23:59", "2027-01-01 23:59", "2027-02-01 23:59"),
            ("yearly", "2027-01-01 00:00", "2028-01-01 00:00"),
            ("*/20 * * * *", "2026-12-26 08:40", "2026-12-26 09:00"),
            ("5/30 8,20 * * *", "2026-12-26 08:35", "2026-12-26 20:05"),
            ("30 2 * * MON-FRI", "2026-12-28 02:30", "2026-12-29 02:30"),
            ("0 9 * * sat-sun", "2026-12-26 09:00", "2026-12-27 09:00"),
            ("0 0 * * 7", "2026-12-27 00:00", "2027-01-03 00:00"),
            ("0 0 31 * *", "2026-12-31 00:00", "2027-01-31 00:00"),
            ("0 0 29 feb *", "2028-02-29 00:00", "2032-02-29 00:00"),
            // If both day fields are restricted, either may match. If one starts with `*`, both must match.
            ("0 0 1 * tue", "2026-12-29 00:00", "2027-01-01 00:00"),
            ("0 0 */2 * tue", "2026-12-29 00:00", "2027-01-05 00:00"),
        ];
        for (schedule, first, second) in cases {
            let cron: Cron = schedule.parse().unwrap();
            let first_run = cron.next_after(parse_time("2026-12-26 08:30")).unwrap();
            let second_run = cron.next_after(first_run).unwrap();
            assert_eq!(format_time(first_run), first, "{schedule}");
            assert_eq!(format_time(second_run), second, "{schedule}");
        }
    }

    #[test]
    fn invalid_schedules_name_the_problem() {
        let cases = [
            ("", "invalid schedule"),
            ("sometimes", "invalid schedule"),
            ("hourly 02:30", "invalid schedule"),
            ("* * * * * *", "invalid schedule"),
            ("daily 24:00", "invalid hour `24`"),
            ("60 * * * *", "invalid minute `60`"),
            ("*/0 * * * *", "invalid minute"),
            ("*/90 * * * *", "invalid minute"),
            ("+5 * * * *", "invalid minute"),
            ("1,,2 * * * *", "invalid minute"),
            ("0 5-1 * * *", "invalid hour"),
            ("0 0 0 * *", "invalid day of the month"),
            ("0 0 * 1-sun *", "invalid month"),
            ("0 0 * * 8", "invalid day of the week"),
            ("0 0 30 2 *", "never runs"),
        ];
        for (schedule, expected) in cases {
            let error = schedule.parse::<Cron>().unwrap_err().to_string();
            assert!(error.contains(expected), "{schedule}: {error}");
        }
    }

    #[test]
    fn missed_runs_are_counted_and_run_once() {
        let cron: Cron = "daily 02:00".parse().unwrap();
        let handled = parse_time("2026-12-20 02:00");
        assert_eq!(cron.due(handled, parse_time("2026-12-21 01:59")), None);
        assert_eq!(
            cron.due(handled, parse_time("2026-12-21 02:00")),
            Some(Due { missed: 0 })
        );
        assert_eq!(
            cron.due(handled, parse_time("2026-12-24 12:00")),
            Some(Due { missed: 3 })
        );
        assert_eq!(
            cron.due(handled, parse_time("2026-12-01 00:00")),
            None,
            "the clock went back"
        );
    }

    proptest! {
        // The pattern yields either five fields of cron characters, or arbitrary printable text.
        #[test]
        fn any_text_is_refused_or_runs_later(schedule in "([-*/,0-9]{1,4} ){4}[-*/,0-7]{1,3}|\\PC{0,20}", now: i64) {
            if let Some(next) = schedule.parse::<Cron>().ok().and_then(|cron| cron.next_after(now)) {
                prop_assert!(next > now && next % MINUTE_MS == 0);
            }
        }
    }
}
