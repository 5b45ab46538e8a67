//! `hearth db backup`, `backup-status` and `restore`: database backups in local files. Backup and restore use
//! the operator certificate of this node.
//!
//! As in TiKV, a database is a keyspace with raw and transactional keys, and `pd` is the placement driver.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, BufReader, BufWriter};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use flaredb_client::backup::{Backup, BackupError, Header, KeyspaceHandle, Totals, save};
use flaredb_client::wire::own::{CreateRequest, Database};
use flaredb_client::{Error, Pd, physical_ms};
use hearth_disk::durable;
use hearth_service::os::{MetadataExt, OpenOptionsExt};
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use serde::Serialize;

use super::databases::flaredb_failure;
use super::status::format_age;
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::{Output, Progress, note};

/// Buffer size for reading and writing a backup file.
const BUFFER_BYTES: usize = 1 << 20;
/// The progress line is updated each time this many more bytes have been processed.
const PROGRESS_INTERVAL_BYTES: u64 = 32 << 20;

/// The description of a backup that the commands print.
#[derive(Debug, Serialize)]
struct BackupSummary {
    database: String,
    /// Time of the snapshot of the transactional keys, in seconds since the Unix epoch.
    taken_s: u64,
    /// The same snapshot as a FlareDB timestamp.
    timestamp: u64,
    raw_pairs: u64,
    transactional_pairs: u64,
    bytes: u64,
    release: String,
}

impl BackupSummary {
    fn new(header: &Header, totals: Totals) -> BackupSummary {
        BackupSummary {
            database: header.name.clone(),
            taken_s: physical_ms(header.ts) / 1_000,
            timestamp: header.ts,
            raw_pairs: totals.raw,
            transactional_pairs: totals.transactional,
            bytes: totals.bytes,
            release: header.release.clone(),
        }
    }

    fn show(&self, out: Output) -> Result<()> {
        out.show(
            self,
            &[
                ("database", self.database.clone()),
                ("taken", format_age(self.taken_s, hearth_service::clock::now_s())),
                ("raw keys", self.raw_pairs.to_string()),
                ("transactional keys", self.transactional_pairs.to_string()),
                ("bytes", self.bytes.to_string()),
                ("release", self.release.clone()),
            ],
        )
    }
}

fn backup_failure(error: BackupError) -> anyhow::Error {
    match error {
        BackupError::Database(error) => flaredb_failure(error),
        BackupError::File(error) => error.into(),
        BackupError::NotEmpty(_) => fail(
            ErrorKind::FailedPrecondition,
            error.to_string(),
            "choose another name to restore into a new database",
        ),
        BackupError::Format(_) => fail(ErrorKind::DataLoss, error.to_string(), "use a newer release"),
        BackupError::Foreign | BackupError::Cut | BackupError::Damaged => {
            fail(ErrorKind::DataLoss, error.to_string(), "use another backup")
        }
    }
}

/// Returns a callback that updates the progress line every `PROGRESS_INTERVAL_BYTES`.
fn progress_reporter() -> impl FnMut(Totals) {
    let mut reported_bytes = 0;
    let mut bar = Progress::new();
    move |totals| {
        if totals.bytes >= reported_bytes + PROGRESS_INTERVAL_BYTES {
            reported_bytes = totals.bytes;
            bar.show(format!("{} keys, {} MiB", totals.pairs(), totals.bytes >> 20));
        }
    }
}

/// The temporary file to which a backup is written.
///
/// The file is locked, so that two concurrent backups cannot write to it. It is deleted on drop unless it was
/// committed, so that a failed backup leaves no incomplete file. After a crash it remains under its temporary
/// name, and the next backup truncates it.
struct PartialFile {
    path: PathBuf,
    file: File,
    committed: bool,
}

impl PartialFile {
    fn create(path: PathBuf) -> Result<PartialFile> {
        let write_error = || format!("cannot write `{}`", path.display());
        // Truncate only after locking, because another backup may be writing to the file.
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .with_context(write_error)?;
        let is_locked_elsewhere = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        // The previous lock holder may have renamed the file between our `open` and `try_lock`. The open file
        // is then a finished backup and must not be truncated, so check that `path` still refers to it.
        if is_locked_elsewhere || !is_file_at(&file, &path).unwrap_or(false) {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!("another backup is being written to `{}`", path.display()),
                "wait for it to finish, or choose another file",
            ));
        }
        file.set_len(0).with_context(write_error)?;
        Ok(PartialFile {
            path,
            file,
            committed: false,
        })
    }

    /// Durably renames the finished backup to `destination`.
    fn commit(mut self, destination: &Path) -> Result<()> {
        let write_error = || format!("cannot write `{}`", destination.display());
        durable::commit(&self.file, &self.path, destination).with_context(write_error)?;
        self.committed = true;
        Ok(())
    }
}

/// Returns whether `path` refers to the open `file`.
fn is_file_at(file: &File, path: &Path) -> io::Result<bool> {
    Ok(file.metadata()?.ino() == std::fs::metadata(path)?.ino())
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.committed {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

pub(super) async fn backup(env: &Env, pd: &Pd, identity: Identity, name: &str, file: &Path) -> Result<()> {
    let keyspace = pd.keyspace(name).await.map_err(flaredb_failure)?;
    let databases = pd.databases().await.map_err(flaredb_failure)?;
    // Take the last database with this name: any earlier ones are still being deleted.
    let database = databases.into_iter().rfind(|database| database.name == name);
    // The platform's own keyspaces have no database record and no limits, so they use the defaults.
    let database = database.unwrap_or_else(|| Database {
        name: name.to_owned(),
        ..Database::default()
    });
    let partial_file = PartialFile::create(file.with_added_extension("part"))?;
    let handle = KeyspaceHandle {
        pd: pd.clone(),
        identity: Some(identity),
        keyspace,
    };
    let buffered = BufWriter::with_capacity(BUFFER_BYTES, &partial_file.file);
    let result = save(&handle, &database, buffered, progress_reporter()).await;
    let (header, totals) = result
        .map_err(backup_failure)
        .with_context(|| format!("no backup was written to `{}`", file.display()))?;
    partial_file.commit(file)?;
    BackupSummary::new(&header, totals).show(env.out)
}

/// Opens and verifies a backup file, on a blocking thread because it reads the whole file.
async fn open(file: &Path) -> Result<Backup<BufReader<File>>> {
    let input = File::open(file).with_context(|| format!("cannot read `{}`", file.display()))?;
    let input = BufReader::with_capacity(BUFFER_BYTES, input);
    let backup = tokio::task::spawn_blocking(move || Backup::open(input)).await?;
    backup
        .map_err(backup_failure)
        .with_context(|| format!("`{}` cannot be used", file.display()))
}

pub(super) async fn status(env: &Env, file: &Path) -> Result<()> {
    let backup = open(file).await?;
    BackupSummary::new(backup.header(), backup.totals()).show(env.out)
}

/// Loads a backup into the database `name`, which is created if it does not exist.
pub(super) async fn restore(env: &Env, pd: &Pd, identity: Identity, name: &str, file: &Path) -> Result<()> {
    let mut backup = open(file).await?;
    let keyspace = match pd.keyspace(name).await {
        Err(Error::NoKeyspace(_)) => {
            let request = CreateRequest {
                name: name.to_owned(),
                quota_bytes: backup.header().quota_bytes,
                quota_rps: backup.header().quota_rps,
                gc_life_time_s: backup.gc_life_time_s(),
                ..CreateRequest::default()
            };
            pd.create_database(&request).await.map_err(flaredb_failure)?;
            note(format!(
                "created the database `{name}` with the limits from the backup"
            ));
            pd.keyspace(name).await.map_err(flaredb_failure)?
        }
        result => result.map_err(flaredb_failure)?,
    };
    let handle = KeyspaceHandle {
        pd: pd.clone(),
        identity: Some(identity),
        keyspace,
    };
    let existing_keys = backup
        .restore(&handle, progress_reporter())
        .await
        .map_err(backup_failure)?;
    if existing_keys > 0 {
        note(format!("{existing_keys} keys already existed"));
    }
    BackupSummary::new(backup.header(), backup.totals()).show(env.out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_committed_backup_survives_a_power_cut() {
        // `begin` reruns this test under `strace` and checks the trace. Only the traced run gets a scenario.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let mut partial_file = PartialFile::create(scenario.dir().join("backup.part")).unwrap();
        io::Write::write_all(&mut partial_file.file, b"backup").unwrap();
        partial_file.commit(&scenario.dir().join("backup")).unwrap();
        scenario.acknowledge("keep");
    }
}
