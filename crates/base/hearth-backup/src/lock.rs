//! Per-namespace locks that keep garbage collection (exclusive) and backup writers (shared) from running at
//! the same time, even from different clusters.
//!
//! A holder writes its own lock object and then lists the other locks, so of two conflicting holders at least
//! one sees the other. This needs read-after-write consistency from the store, but no conditional writes.
//!
//! A lock expires unless it is refreshed, so a crashed holder does not block others forever. The holder stops
//! relying on its lock long before it expires, which leaves a margin for clock skew and slow requests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_service::clock::now_ms;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::Repository;
use crate::crypto::random;
use crate::error::{BackupError, Result};

const REFRESH_PERIOD: Duration = Duration::from_secs(30);
/// How long after the last refresh a holder may rely on its lock.
const VALIDITY_MS: u64 = 5 * 60_000;
/// How long after the last refresh other holders may delete a lock.
const EXPIRY_MS: u64 = 15 * 60_000;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct LockRecord {
    exclusive: bool,
    /// The name of the server that holds the lock. It stays the same when the server restarts.
    holder: String,
    /// A random id of the holder's process. It lets a restarted holder recognize the locks of its previous
    /// process as stale.
    process: String,
    refreshed_at_ms: u64,
}

impl LockRecord {
    /// Returns whether this lock has expired, or was left behind by the server of `own` before a restart.
    /// `own` is the lock that is being acquired, so its refresh time serves as the current time.
    fn is_stale(&self, own: &Self) -> bool {
        let from_previous_process = self.holder == own.holder && self.process != own.process;
        let age_ms = own.refreshed_at_ms.saturating_sub(self.refreshed_at_ms);
        from_previous_process || age_ms > EXPIRY_MS
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LockMode {
    /// For writing backups. Conflicts only with an exclusive lock.
    Shared,
    /// For garbage collection. Conflicts with every other lock.
    Exclusive,
}

/// A held lock. Dropping it releases it in the background.
#[derive(Debug)]
pub(crate) struct Lock {
    refreshed_at_ms: Arc<AtomicU64>,
    /// Never sends. Dropping it tells the refresher to delete the lock object and exit.
    stop: oneshot::Sender<()>,
    refresher: JoinHandle<()>,
}

impl Lock {
    pub(crate) async fn acquire(repository: &Repository, namespace: &str, mode: LockMode) -> Result<Self> {
        static PROCESS: OnceLock<String> = OnceLock::new();
        let name = hex::encode(random::<16>()?);
        let object = format!("locks/{namespace}/{name}");
        let record = LockRecord {
            exclusive: mode == LockMode::Exclusive,
            holder: repository.holder().to_owned(),
            // The random name of the process's first lock doubles as the process's id.
            process: PROCESS.get_or_init(|| name).clone(),
            refreshed_at_ms: now_ms(),
        };
        write(repository, &object, &record).await?;

        let refreshed_at_ms = Arc::new(AtomicU64::new(record.refreshed_at_ms));
        let (stop, stopped) = oneshot::channel();
        let refresh_task = refresh(
            repository.clone(),
            object.clone(),
            record.clone(),
            refreshed_at_ms.clone(),
            stopped,
        );
        #[expect(
            clippy::disallowed_methods,
            reason = "it ends with the lock, and must outlive a cancelled holder to release it"
        )]
        let refresher = tokio::spawn(refresh_task);
        let lock = Self {
            refreshed_at_ms,
            stop,
            refresher,
        };
        match check_for_conflicts(repository, namespace, &object, &record).await {
            Ok(()) => Ok(lock),
            Err(error) => {
                lock.release().await;
                Err(error)
            }
        }
    }

    /// Fails if the lock has not been refreshed recently enough. Call this before each step that relies on
    /// the lock.
    pub(crate) fn check(&self) -> Result<()> {
        if !is_within_validity(&self.refreshed_at_ms) {
            return Err(BackupError::LockLost);
        }
        Ok(())
    }

    pub(crate) async fn release(self) {
        drop(self.stop);
        // If the refresh task cannot delete the lock object, the lock expires on its own.
        let _ = self.refresher.await;
    }
}

fn is_within_validity(refreshed_at_ms: &AtomicU64) -> bool {
    now_ms().saturating_sub(refreshed_at_ms.load(Ordering::Relaxed)) <= VALIDITY_MS
}

async fn write(repository: &Repository, object: &str, record: &LockRecord) -> Result<()> {
    let json = serde_json::to_vec(record).map_err(BackupError::internal)?;
    repository
        .store()
        .put(object, repository.key().seal(object, json)?)
        .await
}

/// Rewrites the lock object periodically until the [`Lock`] is released or dropped, and then deletes it.
async fn refresh(
    repository: Repository,
    object: String,
    mut record: LockRecord,
    refreshed_at_ms: Arc<AtomicU64>,
    mut stopped: oneshot::Receiver<()>,
) {
    // A timeout means that a period has passed and the `Lock` still exists.
    while tokio::time::timeout(REFRESH_PERIOD, &mut stopped).await.is_err() {
        record.refreshed_at_ms = now_ms();
        let is_written = write(&repository, &object, &record).await.is_ok();
        // Once the lock has gone unrefreshed for too long, another holder may have treated it as expired. The
        // timestamp is then never advanced again, so `Lock::check` keeps failing.
        if is_written && is_within_validity(&refreshed_at_ms) {
            refreshed_at_ms.store(record.refreshed_at_ms, Ordering::Relaxed);
        }
    }
    let _ = repository.store().delete(&object).await;
}

/// Fails if another live lock conflicts with `own`. Deletes the stale locks that it finds.
async fn check_for_conflicts(
    repository: &Repository,
    namespace: &str,
    own_name: &str,
    own: &LockRecord,
) -> Result<()> {
    let store = repository.store();
    for object in store.list(&format!("locks/{namespace}/")).await? {
        if object.name == own_name || object.is_temporary() {
            continue;
        }
        let Some(sealed) = store.get(&object.name).await? else {
            // The lock was released after it was listed.
            continue;
        };
        // A lock that cannot be decrypted reads as empty, and so fails to parse below.
        let json = repository.key().open(&object.name, sealed).unwrap_or_default();
        let other: LockRecord = serde_json::from_slice(&json).map_err(|_| {
            BackupError::damaged(
                &object.name,
                "is not a lock; delete it while no backup is running",
            )
        })?;
        if other.is_stale(own) {
            store.delete(&object.name).await?;
        } else if other.exclusive || own.exclusive {
            let activity = if other.exclusive {
                "garbage collection"
            } else {
                "a backup"
            };
            return Err(BackupError::Locked(format!("{activity} on {}", other.holder)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(holder: &str, process: &str, refreshed_at_ms: u64) -> LockRecord {
        LockRecord {
            exclusive: false,
            holder: holder.to_owned(),
            process: process.to_owned(),
            refreshed_at_ms,
        }
    }

    #[test]
    fn a_lock_is_stale_when_expired_or_left_by_a_previous_process() {
        let now_ms = EXPIRY_MS + 1;
        let own = record("a", "new", now_ms);
        // Stale: a lock that has just expired, and a fresh lock of this server's previous process.
        assert!(record("b", "other", 0).is_stale(&own));
        assert!(record("a", "old", EXPIRY_MS).is_stale(&own));
        // Live: locks that are just about to expire, and a lock from a clock that is ahead.
        assert!(!record("b", "other", 1).is_stale(&own));
        assert!(!record("a", "new", 1).is_stale(&own));
        assert!(!record("b", "other", 2 * EXPIRY_MS).is_stale(&own));
    }
}

#[cfg(test)]
mod guard_tests;
