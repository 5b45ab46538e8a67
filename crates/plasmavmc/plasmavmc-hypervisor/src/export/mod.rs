//! Reads a disk in chunks over NBD, from a running QEMU or from `qemu-nbd`. Chunks that are zero or unchanged
//! are skipped.
//!
//! A checkpoint marks the moment of an export. From then on QEMU records writes in a dirty bitmap, so that a
//! later, incremental export reads only the chunks that have changed.

mod checkpoint;
mod editor;
mod nbd;
mod offline;
mod rbd;
mod read_ahead;
mod saved;
mod status;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::timed_out;
use crate::{DiskId, HypervisorError};
pub(crate) use checkpoint::CHECKPOINT_PREFIX;
pub use checkpoint::Checkpoint;
pub use editor::DiskEditor;
use read_ahead::Source;
pub use saved::{CheckpointOwner, SavedCheckpoints};
pub(crate) use saved::{SavedBitmap, within_limits};

/// The default chunk size. An incremental export uses the granularity of its change tracking instead.
pub const CHUNK_BYTES: u32 = 4 << 20;
/// The timeout for opening the disk or reading one extent, in case the storage hangs.
const IO_TIMEOUT: Duration = Duration::from_secs(300);

/// A disk that a running guest's export includes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportDisk {
    /// `None` for a root disk that is not a volume.
    pub volume: Option<DiskId>,
    /// The directory in which the old data is kept that the guest overwrites during the export.
    pub scratch_dir: PathBuf,
}

/// Exports a running guest's disks, one export at a time.
pub trait LiveExport: Send {
    /// Does the slow part of [`Self::start`] in advance, so that the guest need not be frozen during it.
    fn prepare<'a>(&'a mut self, disks: &'a [ExportDisk]) -> BoxFuture<'a, Result<(), HypervisorError>>;

    /// Opens a consistent point-in-time view of the prepared disks.
    fn start<'a>(
        &'a mut self,
        disks: &'a [ExportDisk],
        checkpoint: Option<&'a Checkpoint>,
    ) -> BoxFuture<'a, Result<Vec<DiskReader>, HypervisorError>>;

    /// Cleans up the current export, including an export that an earlier agent process left behind.
    ///
    /// `complete` says that the caller has read the disks to their end. The export's checkpoint is then kept,
    /// and an error means that the data that was read is not valid.
    fn finish(&mut self, complete: bool) -> BoxFuture<'_, Result<(), HypervisorError>>;
}

/// A range of a disk that starts at a chunk boundary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Extent {
    /// One chunk of data.
    Data(Vec<u8>),
    /// This many zero bytes.
    Zero(u64),
    /// This many bytes that have not changed since the checkpoint.
    Unchanged(u64),
}

/// Reads a point-in-time view of a disk.
#[derive(Debug)]
pub struct DiskReader {
    size_bytes: u64,
    incremental: bool,
    progress: Progress,
    /// The task that reads ahead. It is aborted when the reader is dropped.
    task: JoinSet<io::Result<()>>,
    /// The `qemu-nbd` processes, if no guest has the disk open. They are killed when the reader is dropped.
    servers: Vec<offline::NbdServer>,
}

/// The task starts with the first read, so that the disks of an export that wait their turn take no memory.
#[derive(Debug)]
enum Progress {
    Unread(Box<Source>),
    Reading(mpsc::Receiver<(u64, Extent)>),
    Complete,
    Failed,
}

fn read_error(source: impl ToString) -> HypervisorError {
    HypervisorError::Program {
        program: "reading the disk",
        message: source.to_string(),
    }
}

async fn open_export(
    stream: UnixStream,
    export: &str,
    context: Option<&str>,
) -> Result<nbd::Client, HypervisorError> {
    timeout(IO_TIMEOUT, nbd::Client::open(stream, export, context))
        .await
        .map_err(|_| timed_out("opening the disk", IO_TIMEOUT))?
        .map_err(read_error)
}

impl DiskReader {
    /// Opens an NBD export.
    pub(crate) async fn connect(stream: UnixStream, export: &str) -> Result<Self, HypervisorError> {
        let disk = open_export(stream, export, Some("base:allocation")).await?;
        Ok(Self {
            size_bytes: disk.size_bytes,
            incremental: false,
            progress: Progress::Unread(Box::new(Source {
                disk,
                changes: None,
                trims: None,
                chunk_bytes: CHUNK_BYTES,
                start_offset: 0,
            })),
            task: JoinSet::new(),
            servers: Vec::new(),
        })
    }

    fn unread_source(&mut self) -> Result<&mut Source, HypervisorError> {
        match &mut self.progress {
            Progress::Unread(source) => Ok(source),
            _ => Err(HypervisorError::Busy("the disk is already being read")),
        }
    }

    /// Makes the export incremental: chunks that are clean in the dirty `bitmap` of `export` are not read.
    pub(crate) async fn skip_clean_chunks(
        &mut self,
        stream: UnixStream,
        export: &str,
        bitmap: &str,
        granularity_bytes: u32,
    ) -> Result<(), HypervisorError> {
        let context = format!("qemu:dirty-bitmap:{bitmap}");
        let changes = open_export(stream, export, Some(&context)).await?;
        let source = self.unread_source()?;
        source.changes = Some(changes);
        source.chunk_bytes = granularity_bytes;
        self.incremental = true;
        Ok(())
    }

    /// Has each chunk trimmed in `export` once it has been read.
    pub(crate) async fn trim_after_reading(
        &mut self,
        stream: UnixStream,
        export: &str,
    ) -> Result<(), HypervisorError> {
        let no_context = None;
        self.unread_source()?.trims = Some(open_export(stream, export, no_context).await?);
        Ok(())
    }

    #[must_use]
    pub const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Whether the reader may return [`Extent::Unchanged`].
    #[must_use]
    pub const fn is_incremental(&self) -> bool {
        self.incremental
    }

    /// Starts at the chunk of [`CHUNK_BYTES`] that contains `offset`. This must precede the first read, or else
    /// the next read fails.
    pub fn seek(&mut self, offset: u64) {
        match self.unread_source() {
            Ok(source) => source.start_offset = offset - offset % u64::from(CHUNK_BYTES),
            Err(_) => self.progress = Progress::Failed,
        }
    }

    /// Returns the next extent and its offset, or `None` at the end of the disk. This is cancel-safe.
    ///
    /// # Errors
    /// Fails if the disk cannot be read or its QEMU has exited.
    pub async fn next(&mut self) -> Result<Option<(u64, Extent)>, HypervisorError> {
        self.progress = match std::mem::replace(&mut self.progress, Progress::Failed) {
            Progress::Unread(source) => {
                let (sender, receiver) = mpsc::channel(source.queue_depth());
                self.task.spawn(source.read_into(sender));
                Progress::Reading(receiver)
            }
            progress => progress,
        };
        let extent = timeout(IO_TIMEOUT, self.receive_extent()).await;
        extent.map_err(|_| timed_out("reading the disk", IO_TIMEOUT))?
    }

    async fn receive_extent(&mut self) -> Result<Option<(u64, Extent)>, HypervisorError> {
        let extents = match &mut self.progress {
            Progress::Reading(extents) => extents,
            Progress::Complete => return Ok(None),
            Progress::Unread(_) | Progress::Failed => return Err(read_error("an earlier read has failed")),
        };
        if let Some(extent) = extents.recv().await {
            return Ok(Some(extent));
        }
        // The channel also closes after a failure, so only the task's result shows that the disk is complete.
        let result = self.task.join_next().await;
        self.progress = Progress::Failed;
        let result = result.ok_or_else(|| read_error("the reading task is gone"))?;
        result.map_err(read_error)?.map_err(read_error)?;
        self.progress = Progress::Complete;
        Ok(None)
    }
}
