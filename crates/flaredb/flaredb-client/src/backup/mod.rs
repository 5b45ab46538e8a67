//! Backups: a keyspace's content in a file, read at one timestamp while it is used, and put into another keyspace.
//!
//! ```text
//!   save:     take a timestamp --have old versions kept--> read everything as of it --> file
//!   restore:  check the whole file --> compare with what is there --only parts of the file--> put what is missing
//! ```
//! A restoration that ended early is repeated: what it has put is a part of the file, and stays.

pub(crate) mod fill;
mod format;

use std::io::{self, Read, Seek, Write};
use std::time::Duration;

use flaredb_core::keys::{KeyspaceId, Mode};
use hearth_service::tls::Identity;
use tokio::time::sleep;

use self::fill::Fill;
pub use self::format::{Header, Totals};
use self::format::{Reader, Settings, Writer};
use crate::wire::own::{Database, HoldRequest};
use crate::{Content, Error, Item, Pd};

/// Old versions are kept for so long after a backup has ended without a word.
const HOLD_S: u32 = 300;
/// How often that is renewed.
const HOLD_PERIOD: Duration = Duration::from_secs(60);

/// Why there is no backup, or no restoration.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The database does not do its part.
    #[error(transparent)]
    Database(#[from] Error),
    /// The file cannot be read or written.
    #[error("cannot read or write the file")]
    File(#[from] io::Error),
    /// It is something else.
    #[error("the file is not a FlareDB backup")]
    Foreign,
    /// A later release wrote it.
    #[error("the backup has format version {0}, but this build of Hearth reads only version {supported}", supported = format::FORMAT)]
    Format(u32),
    /// A part is missing at the end.
    #[error("the file is truncated")]
    Cut,
    /// It is not what was written.
    #[error("the file is damaged: its checksum or its structure is wrong")]
    Damaged,
    /// The database holds something that is not in the backup.
    #[error("the database is not empty: the key `{0}` is not in the backup, or has another value there")]
    NotEmpty(String),
}

/// Who asks, and of which keyspace.
#[derive(Clone, Debug)]
pub struct Subject {
    /// The placement drivers.
    pub pd: Pd,
    /// The certificate, which has to reach the keyspace.
    pub identity: Option<Identity>,
    /// The keyspace.
    pub keyspace: KeyspaceId,
}

impl Subject {
    fn content(&self, ts: u64) -> Content {
        Content::new(&self.pd, self.identity.clone(), self.keyspace, ts)
    }

    /// Runs `work` while what can be read from now on is kept from garbage collection.
    pub(crate) async fn holding<T, E: From<Error>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let ts = self.pd.timestamp().await?;
        self.hold(ts, HOLD_S).await?;
        let done = tokio::select! {
            done = work => done,
            lost = self.keep_holding(ts) => Err(lost.into()),
        };
        if let Err(error) = self.hold(ts, 0).await {
            tracing::debug!(%error, "old versions are held for some minutes more");
        }
        done
    }

    /// Has what can be read at `ts` kept, until it is dropped or for good.
    async fn hold(&self, ts: u64, ttl_s: u32) -> Result<(), Error> {
        let request = HoldRequest {
            keyspace: self.keyspace.0,
            ts,
            service: format!("backup {ts}"),
            ttl_s,
        };
        let from = self.pd.hold(&request).await?;
        if ttl_s > 0 && from > ts {
            let why =
                "the required versions were garbage-collected; raise the placement driver's gc_life_time_s";
            return Err(Error::Invalid(why.to_owned()));
        }
        Ok(())
    }

    /// Renews the hold for ever. Where it cannot be renewed for long, the stores refuse to go on: nothing wrong is read.
    async fn keep_holding(&self, ts: u64) -> Error {
        loop {
            sleep(HOLD_PERIOD).await;
            match self.hold(ts, HOLD_S).await {
                Err(error @ Error::Invalid(_)) => return error,
                Err(error) => tracing::debug!(%error, "old versions are not held anew"),
                Ok(()) => {}
            }
        }
    }
}

/// Writes a backup. Transactional keys are as of one timestamp; raw keys have no versions, and each is as it was at some moment
/// meanwhile. `database`: whose name and limits are noted. `progress` hears now and then how much is written.
pub async fn save(
    subject: &Subject,
    database: &Database,
    out: impl Write,
    progress: impl FnMut(Totals),
) -> Result<(Header, Totals), BackupError> {
    let ts = subject.pd.timestamp().await?;
    subject.hold(ts, HOLD_S).await?;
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
    let written = tokio::select! {
        written = copy(subject.content(ts), &header, settings, out, progress) => written,
        lost = subject.keep_holding(ts) => Err(lost.into()),
    };
    if let Err(error) = subject.hold(ts, 0).await {
        tracing::debug!(%error, "old versions are held for some minutes more");
    }
    Ok((header, written?))
}

async fn copy(
    mut content: Content,
    header: &Header,
    settings: Settings,
    out: impl Write,
    mut progress: impl FnMut(Totals),
) -> Result<Totals, BackupError> {
    let mut writer = Writer::new(out, header, settings)?;
    while let Some(item) = content.next().await? {
        writer.add(&item)?;
        progress(writer.totals());
    }
    Ok(writer.finish()?)
}

/// A backup's file that was read from end to end, and is whole.
#[derive(Debug)]
pub struct Backup<R> {
    input: R,
    header: Header,
    settings: Settings,
    totals: Totals,
}

impl<R: Read + Seek> Backup<R> {
    /// Checks the file.
    pub fn open(mut input: R) -> Result<Backup<R>, BackupError> {
        input.rewind()?;
        let mut reader = Reader::open(&mut input)?;
        while reader.pair()?.is_some() {}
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

    /// What it is of.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The database's own GC life time in seconds; 0: it had none.
    pub fn gc_life_time_s(&self) -> u64 {
        self.settings.gc_life_time_s
    }

    /// What it holds.
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// Puts everything into a keyspace that is empty, or holds a part of this backup already; nobody else may write to it
    /// meanwhile. Raw values whose time has ended are left out. Returns how many pairs were there.
    pub async fn restore(
        &mut self,
        subject: &Subject,
        progress: impl FnMut(Totals),
    ) -> Result<u64, BackupError> {
        // What an earlier restoration has put is read at one timestamp, too, and may be much.
        subject.holding(self.complete(subject, progress)).await
    }

    async fn complete(
        &mut self,
        subject: &Subject,
        mut progress: impl FnMut(Totals),
    ) -> Result<u64, BackupError> {
        // First a look: a database with something else in it stays as it is.
        let mut there = subject.content(subject.pd.timestamp().await?);
        let mut found = 0;
        if let Some(first) = there.next().await? {
            found = self.merge(there, Some(first), None, &mut |_| {}).await?;
        }
        let mut there = subject.content(subject.pd.timestamp().await?);
        let first = there.next().await?;
        let mut fill = Fill::new(&subject.pd, subject.identity.clone(), subject.keyspace);
        self.merge(there, first, Some(&mut fill), &mut progress).await?;
        fill.flush().await?;
        Ok(found)
    }

    /// Goes over the file and the database side by side, and hands on what only the file has. Fails at what it has not.
    async fn merge(
        &mut self,
        mut there: Content,
        first: Option<Item>,
        mut missing: Option<&mut Fill>,
        progress: &mut impl FnMut(Totals),
    ) -> Result<u64, BackupError> {
        self.input.rewind()?;
        let mut file = Reader::open(&mut self.input)?;
        let mut next = first;
        let mut found = 0;
        while let Some(item) = file.pair()? {
            progress(file.totals());
            match next.take() {
                Some(other) if place(&other) < place(&item) => return Err(foreign(&other)),
                Some(other) if place(&other) == place(&item) => {
                    if other.value != item.value {
                        return Err(foreign(&other));
                    }
                    found += 1;
                    next = there.next().await?;
                }
                later => {
                    next = later;
                    if let Some(fill) = missing.as_deref_mut() {
                        fill.add(item).await?;
                    }
                }
            }
        }
        match next {
            Some(other) => Err(foreign(&other)),
            None => Ok(found),
        }
    }
}

fn place(item: &Item) -> (Mode, &[u8]) {
    (item.mode, &item.key)
}

fn foreign(item: &Item) -> BackupError {
    BackupError::NotEmpty(item.key.escape_ascii().to_string())
}
