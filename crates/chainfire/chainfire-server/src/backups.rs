//! Scheduled backups. At each interval the member writes a backup to a local directory, verifies it, and
//! deletes the oldest backups.
//!
//! Every member that has `backup_dir` configured does this independently, whether or not it is the leader. A
//! failed backup is logged and retried at the next interval, and does not cause older backups to be deleted.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use chainfire_member::state::machine::SharedState;
use chainfire_member::{
    node::{GROUP, Node},
    state::error::StorageError,
};
use hearth_disk::durable;
use hearth_service::volatile::Volatility;
use tokio::time::sleep;

use crate::offline::{
    BackupError, BackupInfo, BackupOrigin, BackupWriteError, capture_snapshot, check_backup,
};

/// File name extension of a backup.
const EXTENSION: &str = "chainfire";

/// An error from a scheduled backup.
#[derive(Debug, thiserror::Error)]
enum ScheduleError {
    #[error("the member is stopping")]
    Stopping,
    #[error("the state cannot be read: {0}")]
    State(String),
    #[error("cannot write `{path}`")]
    Write { path: PathBuf, source: io::Error },
    #[error("the written backup failed verification")]
    Check(#[from] BackupError),
}

impl From<StorageError> for ScheduleError {
    fn from(error: StorageError) -> ScheduleError {
        ScheduleError::State(error.to_string())
    }
}

/// Creates backups at the configured interval until shutdown.
pub(crate) async fn run(node: &Node) {
    let config = &node.config;
    let Some(dir) = config.backup_dir.clone() else {
        // Backups are disabled.
        node.tasks.stopping().await;
        return;
    };
    // A directory that loses its files, such as `/tmp`, is reported but still used.
    if let Some(volatility) = Volatility::relative_to(&dir, &node.data_dir) {
        tracing::error!(dir = %dir.display(), "the backup directory is {volatility}; choose another `backup_dir`");
    }
    let period = Duration::from_secs(config.backup_every_s);
    loop {
        tokio::select! {
            () = node.tasks.stopping() => return,
            () = sleep(period) => {}
        }
        // An empty backup would cause a good one to be rotated out.
        if !node.has_state() {
            tracing::warn!("backup skipped: this member does not have the cluster's state yet");
            continue;
        }
        match create_backup(node, &dir).await {
            Ok((path, info)) => {
                tracing::info!(path = %path.display(), revision = info.revision, bytes = info.bytes, "backup created");
                let dir = dir.clone();
                let member = config.member.clone();
                let keep = config.backup_keep;
                // The removals are synced, and the directory may be on a slow network file system.
                let _ = tokio::task::spawn_blocking(move || rotate(&dir, &member, keep)).await;
            }
            Err(ScheduleError::Stopping) => return,
            Err(error) => {
                let error = hearth_service::tasks::chain(&error);
                tracing::error!(error, dir = %dir.display(), "backup failed; retrying at the next interval");
            }
        }
    }
}

/// Writes and verifies one backup.
///
/// The file is written as `NAME.part` and gets its final name only after verification, so a crash never
/// leaves an incomplete file under a backup's name.
async fn create_backup(node: &Node, dir: &Path) -> Result<(PathBuf, BackupInfo), ScheduleError> {
    let raft = node.raft.status(GROUP).await.ok_or(ScheduleError::Stopping)?;
    let origin = BackupOrigin {
        cluster: node.config.cluster.clone(),
        cluster_id: node.config.cluster_id(),
        member: node.config.member.clone(),
        member_id: node.id,
        term: raft.leader.term,
        members: raft.membership,
    };
    let shared = node.shared.clone();
    let dir = dir.to_owned();
    tokio::task::spawn_blocking(move || write_backup(&shared, origin, &dir))
        .await
        .unwrap_or(Err(ScheduleError::Stopping))
}

/// The blocking part of [`create_backup`].
fn write_backup(
    shared: &SharedState,
    origin: BackupOrigin,
    dir: &Path,
) -> Result<(PathBuf, BackupInfo), ScheduleError> {
    let snapshot = capture_snapshot(shared, origin)?;
    let seconds = hearth_service::clock::now_s();
    // The timestamp has ten digits until the year 2286, so names sort by age.
    let name = format!(
        "{}-{seconds}-r{}.{EXTENSION}",
        snapshot.header.member, snapshot.header.revision
    );
    let path = dir.join(&name);
    let part_path = dir.join(name + ".part");
    let write_error = |source| ScheduleError::Write {
        path: part_path.clone(),
        source,
    };

    durable::create_dir_all(dir, durable::DEFAULT_DIR_MODE).map_err(write_error)?;
    let mut file = File::create(&part_path).map_err(write_error)?;
    let written = snapshot
        .write(|bytes| file.write_all(bytes))
        .map_err(|error| match error {
            BackupWriteError::Engine(error) => ScheduleError::State(error.to_string()),
            BackupWriteError::Sink(error) => write_error(error),
        });
    let result = written.and_then(|()| verify_and_commit(&file, &part_path, &path));
    match result {
        Ok(info) => Ok((path, info)),
        Err(error) => {
            let _ = fs::remove_file(&part_path);
            Err(error)
        }
    }
}

/// Verifies the backup in `file`, which is at `part_path`, and durably renames it to `path`.
fn verify_and_commit(file: &File, part_path: &Path, path: &Path) -> Result<BackupInfo, ScheduleError> {
    let info = check_backup(part_path)?;
    durable::commit(file, part_path, path).map_err(|source| ScheduleError::Write {
        path: part_path.to_owned(),
        source,
    })?;
    Ok(info)
}

/// Removes all but the newest `keep` backups of this member.
fn rotate(dir: &Path, member: &str, keep: usize) {
    let mut paths: Vec<PathBuf> = match fs::read_dir(dir) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| is_backup_of(path, member))
            .collect(),
        Err(error) => {
            tracing::warn!(%error, dir = %dir.display(), "old backups cannot be listed");
            return;
        }
    };
    paths.sort();
    // The newest backup always stays.
    let excess = paths.len().saturating_sub(keep.max(1));
    for path in paths.into_iter().take(excess) {
        if let Err(error) = durable::remove_file(&path) {
            tracing::warn!(%error, path = %path.display(), "an old backup cannot be removed");
        }
    }
}

/// Whether `path` is named `MEMBER-SECONDS-rREVISION.chainfire` for exactly this member. For example, backups
/// of `m1-x` do not match `m1`.
fn is_backup_of(path: &Path, member: &str) -> bool {
    let Some(name) = path.file_name() else {
        return false;
    };
    let name = name.to_string_lossy();
    let Some((seconds, revision)) = split_backup_name(&name, member) else {
        return false;
    };
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number(seconds) && is_number(revision)
}

/// Returns the `SECONDS` and `REVISION` parts of the name of one of `member`'s backups.
fn split_backup_name<'a>(name: &'a str, member: &str) -> Option<(&'a str, &'a str)> {
    let stem = name.strip_suffix(EXTENSION)?.strip_suffix('.')?;
    let after_member = stem.strip_prefix(member)?.strip_prefix('-')?;
    after_member.split_once("-r")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_deletes_only_old_backups_of_this_member() {
        let dir = tempfile::tempdir().unwrap();
        let names = [
            "m1-1700000001-r5.chainfire",
            "m1-1700000002-r4.chainfire",
            "m1-1700000003-r9.chainfire",
            "m1-x-1700000000-r1.chainfire",
            "m2-1700000000-r1.chainfire",
            "m1-1700000000-r1.chainfire.part",
            "m1-notes.chainfire",
        ];
        for name in names {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let keep = 2;
        rotate(dir.path(), "m1", keep);
        let mut remaining: Vec<String> = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        remaining.sort();
        // Only the first name, the oldest of `m1`'s three backups, is gone.
        let mut expected: Vec<&str> = names.into_iter().skip(1).collect();
        expected.sort_unstable();
        assert_eq!(remaining, expected);
    }

    #[test]
    fn the_newest_backup_and_files_with_similar_names_always_stay() {
        let dir = tempfile::tempdir().unwrap();
        let oldest = dir.path().join("m1-1700000001-r1.chainfire");
        let retained = [
            "m1-1700000002-r1.chainfire",
            "m10-1700000000-r1.chainfire",
            "m1-1700000000-r1-copy.chainfire",
            "m1-1700000000-r.chainfire",
            "m1--r1.chainfire",
            "m1-1700000000-r1",
        ];
        fs::write(&oldest, "").unwrap();
        for name in retained {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let keep = 0;
        rotate(dir.path(), "m1", keep);
        assert!(!oldest.exists());
        for name in retained {
            assert!(dir.path().join(name).exists(), "{name}");
        }
    }
}
