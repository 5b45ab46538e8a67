//! Password hashing with bcrypt, the format that etcd's API uses.
//!
//! bcrypt is deliberately slow, so it runs on blocking threads, with limits on concurrency and on the number
//! of waiting calls.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use chainfire_core::OpError;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::status::status;

/// etcd's default bcrypt cost. Each increment doubles the hashing time.
pub(crate) const DEFAULT_COST: u32 = 10;
/// The costs that bcrypt supports.
pub(crate) const VALID_COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// bcrypt ignores the bytes of a password beyond this length.
const MAX_PASSWORD_BYTES: usize = 72;
const MAX_CONCURRENT_HASHES: usize = 2;
/// Maximum number of calls that wait for a permit. Further calls are rejected.
const MAX_WAITING: usize = 256;

/// Hashes and verifies passwords. Clones share the concurrency limits.
#[derive(Debug, Clone)]
pub struct Hasher {
    cost: u32,
    permits: Arc<Semaphore>,
    waiting: Arc<AtomicUsize>,
    /// A hash of the configured cost that matches no password. Verifying against it hides that a user has no
    /// hash.
    decoy: Arc<str>,
}

/// Decrements the count of waiting calls when dropped.
struct WaitingGuard(Arc<AtomicUsize>);

impl Drop for WaitingGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Hasher {
    pub fn new(cost: u32) -> Hasher {
        // In bcrypt's base64, 53 dots are a salt and a digest of all zeros. No password is known for them.
        let decoy = format!("$2a${cost:02}${}", ".".repeat(53));
        Hasher {
            cost,
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_HASHES)),
            waiting: Arc::new(AtomicUsize::new(0)),
            decoy: decoy.into(),
        }
    }

    /// Runs `work` on a blocking thread once a permit is available.
    async fn run_with_permit<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let waiting_guard = WaitingGuard(self.waiting.clone());
        let already_waiting = self.waiting.fetch_add(1, Ordering::Relaxed);
        if already_waiting >= MAX_WAITING {
            return Err(status(OpError::TooManyRequests));
        }
        let permit = self.permits.clone().acquire_owned().await;
        let permit = permit.map_err(|_| status(OpError::Stopped))?;
        drop(waiting_guard);
        let task = tokio::task::spawn_blocking(move || {
            let result = work();
            // The blocking task holds the permit, because it keeps running if the caller is cancelled.
            drop(permit);
            result
        });
        task.await.map_err(|_| status(OpError::Stopped))
    }

    /// Hashes a new password with a random salt.
    pub async fn hash(&self, password: String) -> Result<String, Status> {
        if password.len() > MAX_PASSWORD_BYTES {
            // etcd returns this message, with no specific status code.
            return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
        }
        let cost = self.cost;
        let salt: [u8; 16] = rand::random();
        let result = self.run_with_permit(move || {
            bcrypt::hash_with_salt(password, cost, salt)
                .map(|parts| parts.format_for_version(bcrypt::Version::TwoA))
        });
        result.await?.map_err(|error| Status::unknown(error.to_string()))
    }

    /// Checks a password against a hash. A missing or malformed hash matches nothing, and takes equally long
    /// to check.
    pub async fn verify(&self, password: String, hash: Option<String>) -> Result<bool, Status> {
        let decoy = self.decoy.clone();
        self.run_with_permit(move || {
            let valid_hash = hash.filter(|hash| hash.parse::<bcrypt::HashParts>().is_ok());
            let hash_or_decoy = valid_hash.as_deref().unwrap_or(&decoy);
            let is_match = bcrypt::verify(&password, hash_or_decoy).unwrap_or(false);
            // bcrypt truncates a longer password, which could then match.
            let is_within_limit = password.len() <= MAX_PASSWORD_BYTES;
            is_match && valid_hash.is_some() && is_within_limit
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn password_matches_only_its_own_hash() {
        let hasher = Hasher::new(4);
        let hash = hasher.hash("secret".into()).await.unwrap();
        assert!(hash.starts_with("$2a$04$"), "{hash}");
        let is_match = async |password: &str, hash: Option<&str>| {
            let hash = hash.map(str::to_owned);
            hasher.verify(password.to_owned(), hash).await.unwrap()
        };
        assert!(is_match("secret", Some(&hash)).await);
        assert!(!is_match("Secret", Some(&hash)).await);
        assert!(!is_match("", Some("")).await);
        assert!(!is_match("", None).await);
        assert!(!is_match("secret", None).await);
        assert!(!is_match("secret", Some("not a hash")).await);
        assert_ne!(hash, hasher.hash("secret".into()).await.unwrap(), "salted");
        // Other implementations write other version prefixes for the same algorithm.
        let other = hash.replace("$2a$", "$2b$");
        assert!(is_match("secret", Some(&other)).await);
    }

    #[tokio::test]
    async fn long_passwords_are_rejected_not_truncated() {
        let hasher = Hasher::new(4);
        assert!(hasher.hash("x".repeat(72)).await.is_ok());
        let error = hasher.hash("x".repeat(73)).await.unwrap_err();
        assert_eq!(error.message(), "bcrypt: password length exceeds 72 bytes");
    }

    /// The decoy must be well-formed. A malformed hash would fail at once, which would be a timing side
    /// channel.
    #[tokio::test]
    async fn decoy_takes_as_long_as_a_real_hash() {
        let hasher = Hasher::new(8);
        assert!(hasher.decoy.parse::<bcrypt::HashParts>().is_ok());
        let hash = hasher.hash("x".into()).await.unwrap();
        let fastest_verification = async |hash: Option<String>| {
            let mut best = std::time::Duration::MAX;
            for _ in 0..5 {
                let start = std::time::Instant::now();
                let _ = hasher.verify("y".into(), hash.clone()).await;
                best = best.min(start.elapsed());
            }
            best
        };
        let real = fastest_verification(Some(hash)).await;
        let decoy = fastest_verification(None).await;
        assert!(decoy > real / 4, "{decoy:?} against {real:?}");
    }
}
