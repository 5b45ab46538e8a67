//! Backup schedules: when a run is due, and which backups are retained. All times are UTC.

mod cron;
mod retention;

pub use cron::{Cron, CronError, Due};
pub use retention::{MAX_KEEP, Retention};

use time::OffsetDateTime;

fn utc(unix_ms: i64) -> Option<OffsetDateTime> {
    OffsetDateTime::from_unix_timestamp(unix_ms.div_euclid(1000)).ok()
}

#[cfg(test)]
mod test_times {
    use time::format_description::BorrowedFormatItem;
    use time::macros::format_description;

    const FORMAT: &[BorrowedFormatItem<'_>] = format_description!("[year]-[month]-[day] [hour]:[minute]");

    pub(super) fn parse_time(text: &str) -> i64 {
        let time = time::PrimitiveDateTime::parse(text, FORMAT).unwrap();
        time.assume_utc().unix_timestamp() * 1000
    }

    pub(super) fn format_time(unix_ms: i64) -> String {
        super::utc(unix_ms).unwrap().format(FORMAT).unwrap()
    }
}
