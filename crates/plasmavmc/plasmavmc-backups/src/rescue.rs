//! Moves repositories from temporary directories to `rescued/` in the node's data directory.
//!
//! A repository in a temporary directory is opened read-only, so it does not change while it is copied. The
//! target's record is updated only after the copy is complete, and the original is left in place.
//!
//! A repository may also have been moved already. systemd deletes a unit's private `/tmp` and `/var/tmp` when
//! the unit stops, so the script `packaging/rescue-backups` moves them to `rescued/NAME/tmp` and
//! `rescued/NAME/var/tmp`. This module finds the repository there and updates the target's record.

use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_backup::Location;
use hearth_service::error::ApiError;
use hearth_service::volatile::resolve;
use hearth_text::format::rounded_size;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::backups::{TARGETS, TargetLocation, TargetRecord, target_key};
use plasmavmc_store::{Stored, WriteSet, encode, unchanged};
use plasmavmc_vms::error::{contended, precondition};

use crate::repositories::{api_error, run_blocking};
use crate::{Backups, Repositories};

const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Disk space that a copy must leave free for Chainfire and the guests.
const RESERVE_BYTES: u64 = 1 << 30;

/// Returns the path of `rescued/`, which is a sibling of this service's own data directory.
pub(super) fn rescue_directory(repositories: &Repositories) -> PathBuf {
    repositories.data_dir.with_file_name("rescued")
}

pub fn task(app: &Backups) -> BackgroundTask {
    BackgroundTask::new("backup directory rescue", app.clone(), |app| {
        Box::pin(rescue_all(app))
    })
    .on_keys(&[TARGETS])
    .max_backoff(MAX_RETRY_DELAY)
}

async fn rescue_all(app: &Backups) -> PassResult {
    let targets = app.store().backup_targets().await?;
    let results = futures::future::join_all(targets.into_iter().map(|target| rescue(app, target))).await;
    for result in results {
        result?;
    }
    Ok(Next::Idle)
}

/// Copies a target's repository to a permanent directory if necessary, and points the target at the
/// repository's current path.
async fn rescue(app: &Backups, stored: Stored<TargetRecord>) -> Result<(), ApiError> {
    let repositories = &app.repositories;
    let mut target = stored.value;
    let TargetLocation::Directory(recorded_path) = target.location.clone() else {
        return Ok(());
    };
    let Some(mut current_path) = find_repository(repositories, &recorded_path, &target.repository).await?
    else {
        return Ok(());
    };
    let location = TargetLocation::Directory(current_path.clone());
    let is_temporary = repositories.volatility(&location).await?.is_some();
    if is_temporary {
        current_path = copy_repository(repositories, current_path, &target).await?;
    }

    Location::Directory(current_path.clone())
        .exempt_from_cleaning()
        .await
        .map_err(api_error)?;
    if current_path == recorded_path {
        return Ok(());
    }

    tracing::warn!(name = %target.name, from = %recorded_path.display(), to = %current_path.display(), "moving a backup target out of a temporary directory");
    target.location = TargetLocation::Directory(current_path);
    let key = target_key(&target.name);
    let change = WriteSet {
        guards: vec![unchanged(&key, stored.revision)],
        writes: vec![encode(&key, &target)?],
    };
    let committed = app.store().commit("moving a backup target", change).await?;
    if committed { Ok(()) } else { Err(contended()) }
}

/// Returns the directory that now holds the repository `id`: the recorded path, or its counterpart in a tree
/// below `rescued/`.
async fn find_repository(
    repositories: &Repositories,
    recorded_path: &Path,
    id: &str,
) -> Result<Option<PathBuf>, ApiError> {
    let recorded_path = recorded_path.to_owned();
    let rescue_dir = rescue_directory(repositories);
    for candidate in run_blocking(move || candidate_paths(&recorded_path, &rescue_dir)).await? {
        let repository_id = Location::Directory(candidate.clone()).repository_id().await;
        if repository_id.is_ok_and(|repository_id| repository_id.as_deref() == Some(id)) {
            return Ok(Some(candidate));
        }
    }
    Ok(None)
}

/// Returns the recorded path, followed by the same path below each subdirectory of `rescue_dir`.
fn candidate_paths(recorded_path: &Path, rescue_dir: &Path) -> Vec<PathBuf> {
    let resolved = resolve(recorded_path);
    let relative = resolved.strip_prefix("/").unwrap_or(&resolved);
    // The directory may not exist. Errors from reading it or its entries are ignored.
    let trees = std::fs::read_dir(rescue_dir).into_iter().flatten().flatten();
    let mut moved_paths: Vec<PathBuf> = trees.map(|tree| tree.path().join(relative)).collect();
    moved_paths.sort();

    // A symbolic link in a temporary directory is temporary too, so use the path that it points to.
    let is_temporary = recorded_path.starts_with("/tmp") || recorded_path.starts_with("/var/tmp");
    let original_path = if is_temporary {
        resolved
    } else {
        recorded_path.to_owned()
    };
    std::iter::once(original_path).chain(moved_paths).collect()
}

/// Copies a repository to `rescued/` and returns its new path. An interrupted copy is resumed, so only the
/// remaining data needs free space.
async fn copy_repository(
    repositories: &Repositories,
    source: PathBuf,
    target: &TargetRecord,
) -> Result<PathBuf, ApiError> {
    let destination =
        rescue_directory(repositories).join(format!("{}-{}", target.name, target.created_at_ms));
    let from = Location::Directory(source);
    let to = Location::Directory(destination.clone());
    let copied_bytes = to.size_bytes().await.map_err(api_error)?;
    let total_bytes = from.size_bytes().await.map_err(api_error)?;
    let needed_bytes = total_bytes.saturating_sub(copied_bytes) + RESERVE_BYTES;
    if hearth_disk::Space::of(&destination).is_none_or(|space| space.free_bytes < needed_bytes) {
        return Err(precondition(format!(
            "copying {from} to {to} needs {} of free space",
            rounded_size(needed_bytes)
        )));
    }
    from.copy_to(&to).await.map_err(api_error)?;
    Ok(destination)
}
