//! Online backup of a keyspace to a file, and restore into another keyspace.
//!
//! ```text
//!   save:     take a timestamp -> hold back GC -> read everything as of the timestamp -> write the file
//!   restore:  verify the file -> check that the keyspace holds nothing else -> write the missing pairs
//! ```
//!
//! A GC hold is a lease at the placement driver that keeps old versions from being garbage-collected.
//!
//! An interrupted restore can be run again: the pairs that it has written are a subset of the file, and are
//! left in place.

pub(crate) mod bulk_writer;
mod format;

use std::io::{self, Read, Seek, Write};
use std::time::Duration;

use flaredb_core::keys::{KeyspaceId, Mode};
use hearth_service::tls::Identity;
use tokio::time::sleep;

use self::bulk_writer::BulkWriter;
pub use self::format::{Header, Totals};
use self::format::{Reader, Settings, Writer};
use crate::wire::own::{Database, HoldRequest};
use crate::{Error, Item, KeyspaceCursor, Pd};

#[expect(deprecated, reason = "former names stay at their paths")]
pub use crate::deprecated::Subject;

/// TTL of the GC hold. If a backup dies without releasing its hold, old versions are retained this much
/// longer.
const GC_HOLD_TTL_S: u32 = 300;
/// Setting a hold with this TTL releases it.
const RELEASE_TTL_S: u32 = 0;
const GC_HOLD_RENEW_INTERVAL: Duration = Duration::from_secs(60);

/// An error from a backup or a restore.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A request to FlareDB failed.
    #[error(transparent)]
    Database(#[from] Error),
    /// The file cannot be read or written.
    #[error("cannot read or write the file")]
    File(#[from] io::Error),
    /// The file is not a backup.
    #[error("the file is not a FlareDB backup")]
    Foreign,
    /// The file was written by a later release.
    #[error("the backup has format version {0}, but this build of Hearth reads only version {supported}", supported = format::FORMAT)]
    Format(u32),
    /// The file is truncated.
    #[error("the file is truncated")]
    Cut,
    /// The file's checksum or structure is wrong.
    #[error("the file is damaged: its checksum or its structure is wrong")]
    Damaged,
    /// The database holds something that is not in the backup.
    #[error("the database is not empty: the key `{0}` is not in the backup, or has another value there")]
    NotEmpty(String),
}

/// The keyspace to back up or fill, and the means to access it.
#[derive(Clone, Debug)]
pub struct KeyspaceHandle {
    pub pd: Pd,
    /// The client certificate, which must grant access to the keyspace.
    pub identity: Option<Identity>,
    pub keyspace: KeyspaceId,
}

impl KeyspaceHandle {
    /// Returns a cursor over the whole keyspace as of `ts`.
    fn cursor_at(&self, ts: u64) -> KeyspaceCursor {
        KeyspaceCursor::new(&self.pd, self.identity.clone(), self.keyspace, ts)
    }

    /// Runs `work` while protecting all versions that are readable now from garbage collection.
    pub(crate) async fn with_gc_hold<T, E: From<Error>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let ts = self.pd.timestamp().await?;
        self.set_gc_hold(ts, GC_HOLD_TTL_S).await?;
        let result = tokio::select! {
            result = work => result,
            // The renewal returns only if the hold is lost, which cancels the work.
            error = self.renew_gc_hold(ts) => Err(error.into()),
        };
        self.release_gc_hold(ts).await;
        result
    }

    /// Releases the hold. If that fails, the hold expires by its TTL.
    async fn release_gc_hold(&self, ts: u64) {
        if let Err(error) = self.set_gc_hold(ts, RELEASE_TTL_S).await {
            tracing::debug!(%error, "old versions are held for some minutes more");
        }
    }

    /// Protects the versions visible at `ts` from garbage collection for `ttl_s` seconds. A TTL of 0 releases
    /// the hold. Fails if the versions may already be collected.
    async fn set_gc_hold(&self, ts: u64, ttl_s: u32) -> Result<(), Error> {
        let request = HoldRequest {
            keyspace: self.keyspace.0,
            ts,
            service: format!("backup {ts}"),
            ttl_s,
        };
        let readable_from = self.pd.set_gc_hold(&request).await?;
        if ttl_s != RELEASE_TTL_S && readable_from > ts {
            let message =
                "the required versions were garbage-collected; raise the placement driver's gc_life_time_s";
            return Err(Error::Invalid(message.to_owned()));
        }
        Ok(())
    }

    /// Renews the hold periodically, and returns only when it is lost.
    ///
    /// Transient failures are ignored. If the hold expires, the stores reject reads of collected versions, so
    /// no wrong data is read.
    async fn renew_gc_hold(&self, ts: u64) -> Error {
        loop {
            sleep(GC_HOLD_RENEW_INTERVAL).await;
            match self.set_gc_hold(ts, GC_HOLD_TTL_S).await {
                // `Invalid` means that the versions have been collected, so a retry cannot help.
                Err(error @ Error::Invalid(_)) => return error,
                Err(error) => tracing::debug!(%error, "old versions are not held anew"),
                Ok(()) => {}
            }
        }
    }
}

/// Writes a backup to `out`.
///
/// Transactional keys are read as of one timestamp. Raw keys have no versions, so each reflects some moment
/// during the backup. The name and limits of `database` are recorded in the header. `progress` is called with
/// the totals written so far.
pub async fn save(
    handle: &KeyspaceHandle,
    database: &Database,
    out: impl Write,
    progress: impl FnMut(Totals),
) -> Result<(Header, Totals), BackupError> {
    let ts = handle.pd.timestamp().await?;
    handle.set_gc_hold(ts, GC_HOLD_TTL_S).await?;
    let header = Header {
        name: database.name.clone(),
        ts,
        quota_bytes: database.quota_bytes,
        quota_rps: database.quota_rps,
        release: hearth_service::version().to_owned(),
    };
    let settings = Settings {
        gc_life_time_s: database.gc_life_time_s,
    };
    let result = tokio::select! {
        result = write_backup(handle.cursor_at(ts), &header, settings, out, progress) => result,
        // The renewal returns only if the hold is lost, which cancels the backup.
        error = handle.renew_gc_hold(ts) => Err(error.into()),
    };
    handle.release_gc_hold(ts).await;
    Ok((header, result?))
}

async fn write_backup(
    mut cursor: KeyspaceCursor,
    header: &Header,
    settings: Settings,
    out: impl Write,
    mut progress: impl FnMut(Totals),
) -> Result<Totals, BackupError> {
    let mut writer = Writer::new(out, header, settings)?;
    while let Some(item) = cursor.next().await? {
        writer.add(&item)?;
        progress(writer.totals());
    }
    Ok(writer.finish()?)
}

/// A backup file that has been read completely and verified.
#[derive(Debug)]
pub struct Backup<R> {
    input: R,
    header: Header,
    settings: Settings,
    totals: Totals,
}

impl<R: Read + Seek> Backup<R> {
    /// Reads the whole file and verifies its structure and checksum.
    pub fn open(mut input: R) -> Result<Backup<R>, BackupError> {
        input.rewind()?;
        let mut reader = Reader::open(&mut input)?;
        // Reading every item verifies the file and counts the totals.
        while reader.next_item()?.is_some() {}
        let header = reader.header().clone();
        let settings = reader.settings();
        let totals = reader.totals();
        Ok(Backup {
            input,
            header,
            settings,
            totals,
        })
    }

    /// Returns the header, which describes the source database.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The source database's GC life time in seconds, or 0 if it used the cluster's setting.
    pub fn gc_life_time_s(&self) -> u64 {
        self.settings.gc_life_time_s
    }

    /// Returns the number and size of the pairs in the backup.
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// Restores the backup into a keyspace that is empty or holds only a part of this backup. No other client
    /// may write to the keyspace meanwhile.
    ///
    /// Expired raw values are skipped. Returns the number of pairs that were already present.
    pub async fn restore(
        &mut self,
        handle: &KeyspaceHandle,
        progress: impl FnMut(Totals),
    ) -> Result<u64, BackupError> {
        // The comparison with existing pairs reads a snapshot, which must survive a long restore.
        handle.with_gc_hold(self.restore_missing(handle, progress)).await
    }

    async fn restore_missing(
        &mut self,
        handle: &KeyspaceHandle,
        mut progress: impl FnMut(Totals),
    ) -> Result<u64, BackupError> {
        // The first pass only compares, so that a database with other contents is left unchanged. An empty
        // database needs no comparison.
        let mut existing = handle.cursor_at(handle.pd.timestamp().await?);
        let mut existing_count = 0;
        if let Some(first) = existing.next().await? {
            let no_writer = None;
            let mut ignore_progress = |_: Totals| {};
            existing_count = self
                .compare_and_fill(existing, Some(first), no_writer, &mut ignore_progress)
                .await?;
        }

        // The second pass writes the missing pairs.
        let mut existing = handle.cursor_at(handle.pd.timestamp().await?);
        let first = existing.next().await?;
        let mut writer = BulkWriter::new(&handle.pd, handle.identity.clone(), handle.keyspace);
        self.compare_and_fill(existing, first, Some(&mut writer), &mut progress)
            .await?;
        writer.flush().await?;
        Ok(existing_count)
    }

    /// Walks the file and the database side by side in key order. Returns the number of pairs that are in
    /// both, and fails at the first pair of the database that is not in the file.
    ///
    /// Pairs that are only in the file are passed to `writer`, if there is one. `first` is the pair that the
    /// caller has already taken from `existing`, or `None` if the database is empty.
    async fn compare_and_fill(
        &mut self,
        mut existing: KeyspaceCursor,
        first: Option<Item>,
        mut writer: Option<&mut BulkWriter>,
        progress: &mut impl FnMut(Totals),
    ) -> Result<u64, BackupError> {
        self.input.rewind()?;
        let mut file = Reader::open(&mut self.input)?;
        let mut next_stored = first;
        let mut existing_count = 0;
        while let Some(item) = file.next_item()? {
            progress(file.totals());
            match &next_stored {
                // The file has passed the stored key without containing it.
                Some(stored) if sort_key(stored) < sort_key(&item) => return Err(not_empty_error(stored)),
                Some(stored) if sort_key(stored) == sort_key(&item) => {
                    if stored.value != item.value {
                        return Err(not_empty_error(stored));
                    }
                    existing_count += 1;
                    next_stored = existing.next().await?;
                }
                // The next stored key is greater, or there is none: the database lacks the file's pair.
                _ => {
                    if let Some(writer) = writer.as_deref_mut() {
                        writer.add(item).await?;
                    }
                }
            }
        }
        // A stored pair that is left over lies beyond the end of the file.
        match next_stored {
            Some(stored) => Err(not_empty_error(&stored)),
            None => Ok(existing_count),
        }
    }
}

fn sort_key(item: &Item) -> (Mode, &[u8]) {
    (item.mode, &item.key)
}

fn not_empty_error(item: &Item) -> BackupError {
    BackupError::NotEmpty(item.key.escape_ascii().to_string())
}
