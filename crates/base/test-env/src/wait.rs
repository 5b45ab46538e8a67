//! Polls until a condition holds. Tests use this module instead of writing their own loops.
//!
//! [`until`] and [`until_async`] panic on timeout; [`try_until`] and [`try_until_async`] return a
//! [`Timeout`]. A condition may return any [`Outcome`]. It is always checked at least once, and a running
//! check is never interrupted. Time limits are in real time, even when tokio's clock is paused.

use std::fmt::{self, Display};
use std::time::{Duration, Instant};

use hearth_types::Backoff;

const INITIAL_BACKOFF: Duration = Duration::from_millis(2);
/// The shortest pause between checks doubles up to this length.
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// A slow check makes the next pause longer than the backoff, but never longer than this.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The result of one check: `true`, `Some` or `Ok` ends the wait.
pub trait Outcome {
    /// What the wait returns.
    type Value;

    /// Returns the value if the condition holds, and otherwise the error message, if there is one.
    fn into_result(self) -> Result<Self::Value, Option<String>>;
}

impl Outcome for bool {
    type Value = ();

    fn into_result(self) -> Result<(), Option<String>> {
        if self { Ok(()) } else { Err(None) }
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, Option<String>> {
        self.ok_or(None)
    }
}

impl<T, E: Display> Outcome for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, Option<String>> {
        // The alternate form includes the causes of an `anyhow::Error`.
        self.map_err(|error| Some(format!("{error:#}")))
    }
}

/// The error returned when a condition does not hold within its time limit.
#[derive(Debug)]
pub struct Timeout {
    description: String,
    limit: Duration,
    last_error: Option<String>,
}

impl Display for Timeout {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{}: not within {} s",
            self.description,
            self.limit.as_secs_f64()
        )?;
        match &self.last_error {
            Some(error) => write!(formatter, ": {error}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Timeout {}

/// Blocks until `condition` holds, and returns its value.
///
/// # Panics
/// Panics after `limit`, with the description and the condition's last error.
#[track_caller]
pub fn until<O: Outcome>(description: &str, limit: Duration, condition: impl FnMut() -> O) -> O::Value {
    or_panic(try_until(description, limit, condition))
}

/// Like [`until`], for asynchronous tests.
pub async fn until_async<O: Outcome>(
    description: &str,
    limit: Duration,
    condition: impl AsyncFnMut() -> O,
) -> O::Value {
    or_panic(try_until_async(description, limit, condition).await)
}

/// Like [`until`], but returns a timeout as an error.
pub fn try_until<O: Outcome>(
    description: &str,
    limit: Duration,
    mut condition: impl FnMut() -> O,
) -> Result<O::Value, Timeout> {
    let mut schedule = Schedule::new(description, limit);
    loop {
        let check_started = Instant::now();
        let pause = match condition().into_result() {
            Ok(value) => return Ok(value),
            Err(error) => schedule.next_pause(check_started.elapsed(), error)?,
        };
        std::thread::sleep(pause);
    }
}

/// Like [`until_async`], but returns a timeout as an error.
pub async fn try_until_async<O: Outcome>(
    description: &str,
    limit: Duration,
    mut condition: impl AsyncFnMut() -> O,
) -> Result<O::Value, Timeout> {
    let mut schedule = Schedule::new(description, limit);
    loop {
        let check_started = Instant::now();
        let pause = match condition().await.into_result() {
            Ok(value) => return Ok(value),
            Err(error) => schedule.next_pause(check_started.elapsed(), error)?,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Turns a `bool` into an outcome whose timeout message describes the actual state.
pub fn require(condition: bool, describe_state: impl FnOnce() -> String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(describe_state()) }
}

#[track_caller]
#[expect(clippy::panic, reason = "a panic is how a test fails")]
fn or_panic<T>(result: Result<T, Timeout>) -> T {
    match result {
        Ok(value) => value,
        Err(timeout) => panic!("{timeout}"),
    }
}

/// The pauses and the deadline of one wait.
struct Schedule<'a> {
    description: &'a str,
    limit: Duration,
    started: Instant,
    backoff: Backoff,
    last_error: Option<String>,
}

impl<'a> Schedule<'a> {
    fn new(description: &'a str, limit: Duration) -> Self {
        Self {
            description,
            limit,
            started: Instant::now(),
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            last_error: None,
        }
    }

    /// Records a failed check that took `check_time`, and returns the pause before the next check. Fails if
    /// the time limit has passed.
    fn next_pause(&mut self, check_time: Duration, error: Option<String>) -> Result<Duration, Timeout> {
        if error.is_some() {
            self.last_error = error;
        }
        let waited = self.started.elapsed();
        let Some(remaining) = self.limit.checked_sub(waited) else {
            return Err(Timeout {
                description: self.description.to_owned(),
                limit: self.limit,
                last_error: self.last_error.take(),
            });
        };
        // Checks often spawn a program, which costs CPU time. The pause is therefore a multiple of the
        // check's duration: twice at first, and once more for every second already waited.
        let factor = u32::try_from(2 + waited.as_secs()).unwrap_or(u32::MAX);
        let min_pause = self.backoff.next_delay();
        let pause = check_time.saturating_mul(factor).clamp(min_pause, MAX_PAUSE);
        Ok(pause.min(remaining))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG_TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn a_wait_returns_the_first_value() {
        let mut results = [None, None, Some(3), Some(4)].into_iter();
        assert_eq!(until("a value", LONG_TIMEOUT, || results.next().flatten()), 3);
        until("what holds already", Duration::ZERO, || true);
    }

    #[tokio::test]
    async fn a_timeout_names_the_last_error() {
        let mut checks = 0;
        let failing = async || {
            checks += 1;
            require(false, || format!("error {checks}"))
        };
        let timeout = try_until_async("the start", Duration::from_millis(20), failing).await;
        let expected = format!("the start: not within 0.02 s: error {checks}");
        assert_eq!(timeout.unwrap_err().to_string(), expected);
    }

    #[test]
    #[should_panic(expected = "the end: not within 0 s")]
    fn a_wait_panics_at_its_limit() {
        until("the end", Duration::ZERO, || false);
    }

    #[test]
    fn pauses_grow_and_are_longer_after_slow_checks() {
        let mut schedule = Schedule::new("", LONG_TIMEOUT);
        // The pause doubles up to 100 ms. After a slow check it is twice the check's duration, up to 1 s.
        let pauses_ms = [0, 0, 0, 0, 0, 0, 0, 0, 150, 900, 0].map(|check_ms| {
            let pause = schedule.next_pause(Duration::from_millis(check_ms), None);
            pause.unwrap().as_millis()
        });
        assert_eq!(pauses_ms, [2, 4, 8, 16, 32, 64, 100, 100, 300, 1000, 100]);

        // After 8 s of waiting, the pause is ten times the check's duration.
        schedule.started -= Duration::from_secs(8);
        let late_pause = schedule.next_pause(Duration::from_millis(50), None).unwrap();
        assert!(late_pause >= Duration::from_millis(500), "{late_pause:?}");
    }
}
