//! The timing and retention settings that the schedules of projects and of the cluster have in common.

use hearth_service::error::ApiError;
use plasmavmc_client::backups::BackupRetention;
use plasmavmc_core::backup::{Cron, CronError, MAX_KEEP, Retention};
use plasmavmc_vms::error::invalid;

const HOUR_MS: i64 = 3_600_000;

/// Whether a recorded time is more than an hour ahead, which means that the clock was wrong. Without this
/// check, a schedule would not run again until that time.
pub(super) const fn is_far_in_future(recorded_ms: i64, now_ms: i64) -> bool {
    recorded_ms > now_ms + HOUR_MS
}

/// Validates a cron expression and normalizes its whitespace.
pub(super) fn normalize_cron(text: &str) -> Result<String, ApiError> {
    text.parse::<Cron>()
        .map_err(|error: CronError| invalid(error.to_string()))?;
    Ok(Vec::from_iter(text.split_whitespace()).join(" "))
}

/// Applies the requested `--keep-*` options to a retention policy. Omitted options keep their value.
pub(super) fn merge_retention(requested: BackupRetention, current: Retention) -> Result<Retention, ApiError> {
    let merge = |requested: Option<u32>, current| match requested {
        Some(count) if count > MAX_KEEP => Err(invalid(format!(
            "a retention option can be at most {MAX_KEEP}, not {count}"
        ))),
        requested => Ok(requested.unwrap_or(current)),
    };
    Ok(Retention {
        last: merge(requested.keep_last, current.last)?,
        hourly: merge(requested.keep_hourly, current.hourly)?,
        daily: merge(requested.keep_daily, current.daily)?,
        weekly: merge(requested.keep_weekly, current.weekly)?,
        monthly: merge(requested.keep_monthly, current.monthly)?,
        yearly: merge(requested.keep_yearly, current.yearly)?,
    })
}

/// Converts a retention policy for the API, which omits the options that are 0.
pub(super) fn retention_view(retention: Retention) -> BackupRetention {
    let mut view = BackupRetention::default();
    let nonzero = |count: u32| if count > 0 { Some(count) } else { None };
    let Retention {
        last,
        hourly,
        daily,
        weekly,
        monthly,
        yearly,
    } = retention;
    view.keep_last = nonzero(last);
    view.keep_hourly = nonzero(hourly);
    view.keep_daily = nonzero(daily);
    view.keep_weekly = nonzero(weekly);
    view.keep_monthly = nonzero(monthly);
    view.keep_yearly = nonzero(yearly);
    view
}
