//! Follows the backup work that a server does: paces the polling, and prints the server's warnings.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::ErrorKind;

use crate::failure::fail;
use crate::output::note;

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        note(format!("warning: {warning}"));
    }
}

/// Sleeps for one poll interval, for work that has no operation to wait on. Fails once `timeout_s` seconds
/// have passed since `start`.
pub(super) async fn sleep_or_time_out(start: Instant, timeout_s: u64, show_command: &str) -> Result<()> {
    if start.elapsed().as_secs() >= timeout_s {
        let hint = format!("it is still running; check it with `{show_command}`");
        return Err(fail(
            ErrorKind::DeadlineExceeded,
            format!("it did not finish within {timeout_s} s"),
            hint,
        ));
    }
    tokio::time::sleep(POLL_INTERVAL).await;
    Ok(())
}
