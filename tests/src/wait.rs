//! Wrappers of [`test_env::wait`] for scenarios, which use `anyhow` errors and timeouts in seconds.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use test_env::wait::try_until;

/// Polls until `poll` returns a value, for at most `seconds`. On timeout, returns the last error.
pub fn until<T>(description: &str, seconds: u64, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let check = || poll()?.context("the last check found nothing");
    Ok(try_until(description, Duration::from_secs(seconds), check)?)
}

/// Polls until `condition` is true, for at most `seconds`. On timeout, returns the last error.
pub fn until_true(
    description: &str,
    seconds: u64,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<()> {
    until_ok(description, seconds, || {
        ensure!(condition()?, "the condition is false");
        Ok(())
    })
}

/// Polls until `check` succeeds, for at most `seconds`. On timeout, returns the last error.
pub fn until_ok(description: &str, seconds: u64, check: impl FnMut() -> Result<()>) -> Result<()> {
    Ok(try_until(description, Duration::from_secs(seconds), check)?)
}
