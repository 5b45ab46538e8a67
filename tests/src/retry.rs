//! Retries commands that fail with a transient error.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::{Cmd, Output, exit_code};

const MAX_ATTEMPTS: u32 = 30;
const TRANSIENT_EXIT_CODES: [i32; 4] = [
    exit_code::UNAVAILABLE,
    exit_code::DEADLINE_EXCEEDED,
    exit_code::CONFLICT,
    exit_code::FAILED_PRECONDITION,
];

/// Runs a command until it succeeds, and returns the number of retries. `already_applied` identifies a failure which
/// shows that an earlier attempt took effect; such a failure counts as success.
///
/// # Errors
/// Fails if the attempts run out, or if a failure is not transient or has no error message.
pub fn retry_transient(command: impl Fn() -> Cmd, already_applied: impl Fn(&Output) -> bool) -> Result<u32> {
    let mut last_output = None;
    for attempt in 0..MAX_ATTEMPTS {
        let output = command().run()?;
        if output.code == Some(0) || (attempt > 0 && already_applied(&output)) {
            return Ok(attempt);
        }
        let code = output.code.context("ended by a signal")?;
        let has_message = output.stderr.contains("error: ") || output.stderr.contains(r#"{"error":"#);
        ensure!(
            TRANSIENT_EXIT_CODES.contains(&code) && has_message,
            "not a transient error with a message: {output}"
        );
        last_output = Some(output);
        std::thread::sleep(Duration::from_secs(1));
    }
    anyhow::bail!("no success in {MAX_ATTEMPTS} attempts: {last_output:?}")
}
