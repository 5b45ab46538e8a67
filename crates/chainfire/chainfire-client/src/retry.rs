//! Attempt limit and backoff for compare-and-swap loops.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use hearth_service::error::{ApiError, ErrorKind};

/// Default maximum number of attempts.
const DEFAULT_LIMIT: u32 = 64;
/// Number of attempts made without a pause. Most conflicts are with a single other writer, which has already
/// finished.
const IMMEDIATE_ATTEMPTS: u32 = 4;
/// The upper bound of the random pause grows by this much per attempt, up to [`MAX_PAUSE`].
const PAUSE_STEP: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(25);

/// Every attempt conflicted with a concurrent change. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the change conflicted with concurrent changes {attempts} times")]
pub struct ContendedError {
    /// Number of attempts made.
    pub attempts: u32,
}

impl From<ContendedError> for ApiError {
    fn from(error: ContendedError) -> Self {
        Self::new(ErrorKind::Unavailable, error.to_string()).hint("retry the request")
    }
}

/// Counts the attempts of a read-modify-write loop over several keys. For one record, use
/// [`crate::Table::update`].
///
/// ```text
/// let mut retry = Retry::new();
/// loop {
///     retry.attempt().await?;
///     // Read, decide, run a guarded transaction; return if it succeeded.
/// }
/// ```
#[derive(Debug)]
pub struct Retry {
    attempts: u32,
    limit: u32,
}

impl Default for Retry {
    fn default() -> Self {
        Self::new()
    }
}

impl Retry {
    /// Allows 64 attempts.
    pub const fn new() -> Self {
        Self::with_limit(DEFAULT_LIMIT)
    }

    /// Allows `limit` attempts.
    pub const fn with_limit(limit: u32) -> Self {
        Self { attempts: 0, limit }
    }

    /// Starts the next attempt, after a random pause if several have failed.
    pub async fn attempt(&mut self) -> Result<(), ContendedError> {
        if self.attempts >= self.limit {
            return Err(ContendedError {
                attempts: self.attempts,
            });
        }
        self.attempts += 1;
        if self.attempts > IMMEDIATE_ATTEMPTS {
            let max_pause = (PAUSE_STEP * (self.attempts - IMMEDIATE_ATTEMPTS)).min(MAX_PAUSE);
            // Every `RandomState` has new random keys, so its hash of any value serves as a random number.
            let random_byte = RandomState::new().hash_one(self.attempts) as u8;
            let pause = max_pause * u32::from(random_byte) / u32::from(u8::MAX);
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stops_at_its_limit() {
        let mut retry = Retry::with_limit(6);
        for _ in 0..6 {
            retry.attempt().await.unwrap();
        }
        assert_eq!(retry.attempt().await, Err(ContendedError { attempts: 6 }));
    }
}
