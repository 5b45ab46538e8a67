//! The bounded worker pool that computes password hashes.

use std::sync::Arc;

use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::password;
use tokio::sync::Semaphore;

use crate::errors::invalid;
use crate::password_hash;

/// Maximum number of hashes computed at once. Each takes 19 MiB and one core.
const MAX_CONCURRENT_HASHES: usize = 2;
/// Maximum number of queued hashes. Further requests are refused immediately.
const MAX_QUEUED_HASHES: usize = 64;

/// Runs Argon2 on blocking threads, with limited concurrency.
#[derive(Debug)]
pub(crate) struct HashingPool {
    running: Arc<Semaphore>,
    /// Has a permit for each hash that is running or queued.
    admitted: Semaphore,
}

impl Default for HashingPool {
    fn default() -> Self {
        Self {
            running: Semaphore::new(MAX_CONCURRENT_HASHES).into(),
            admitted: Semaphore::new(MAX_CONCURRENT_HASHES + MAX_QUEUED_HASHES),
        }
    }
}

impl HashingPool {
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
        let busy = |_| {
            ApiError::new(ErrorKind::Unavailable, "too many concurrent sign-ins").hint("retry in a moment")
        };
        let _queue_permit = self.admitted.try_acquire().map_err(busy)?;
        let running_permit = self
            .running
            .clone()
            .acquire_owned()
            .await
            .map_err(|error| ApiError::internal("hashing", error))?;
        // The blocking task owns the permit, because it keeps running if the request is cancelled.
        tokio::task::spawn_blocking(move || {
            let _running_permit = running_permit;
            work()
        })
        .await
        .map_err(|error| ApiError::internal("hashing", error))
    }

    pub(crate) async fn hash(
        &self,
        text: &str,
        salt: [u8; password::SALT_LENGTH],
    ) -> Result<String, ApiError> {
        let text = text.to_owned();
        self.run(move || password::hash(&text, &salt))
            .await?
            .map_err(|error| invalid(error.to_string()))
    }

    /// Returns whether the password matches the stored hash. Without a stored hash, this takes as long and
    /// returns false.
    pub(crate) async fn verify(&self, text: &str, stored: Option<String>) -> Result<bool, ApiError> {
        let text = text.to_owned();
        self.run(move || password_hash::verify(&text, stored.as_deref()))
            .await
    }
}
