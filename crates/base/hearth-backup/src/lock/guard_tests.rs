//! Tests that a holder that failed to refresh its lock modifies nothing, since others may consider the lock
//! expired.

use super::*;
use crate::Location;

#[tokio::test]
async fn a_lock_that_was_not_refreshed_in_time_commits_no_backup_and_collects_no_garbage() {
    let directory = tempfile::tempdir().unwrap();
    let location = Location::Directory(directory.path().to_owned());
    let repository = Repository::open_or_create(&location, "correct horse", "test")
        .await
        .unwrap();
    let manifest = repository
        .begin("project", "first")
        .await
        .unwrap()
        .commit(serde_json::Value::Null)
        .await
        .unwrap();
    let lock = Lock::acquire(&repository, "project", LockMode::Shared)
        .await
        .unwrap();
    repository.write_manifest(&manifest, &lock).await.unwrap();

    // Age the lock by half of the expiry time: others still respect it, but its holder must no longer rely on
    // it.
    lock.refreshed_at_ms.fetch_sub(EXPIRY_MS / 2, Ordering::Relaxed);
    assert!(matches!(
        repository.write_manifest(&manifest, &lock).await,
        Err(BackupError::LockLost)
    ));

    // `sweep` is the deleting step of garbage collection. With the aged lock, it leaves an unreferenced chunk
    // for the next collection.
    let garbage = crate::chunk::object_name("project", &[7; 32]);
    repository.store().put(&garbage, vec![1]).await.unwrap();
    let result = repository.sweep("project", &lock).await;
    assert!(matches!(result, Err(BackupError::LockLost)));
    lock.release().await;
    assert_eq!(repository.collect_garbage("project").await.unwrap().objects, 1);
}
