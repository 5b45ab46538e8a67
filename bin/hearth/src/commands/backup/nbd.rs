//! Serves one disk of a backup read-only over NBD, downloading chunks as they are read.
//!
//! This implements a minimal subset of the NBD project's `doc/proto.md`: fixed newstyle negotiation by export
//! name, and simple replies.

use std::collections::VecDeque;
use std::io;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use plasmavmc_client::backups::BackupDisk;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use super::download::BackupSource;

/// The two magic strings of the handshake, followed by `NBD_FLAG_FIXED_NEWSTYLE`.
const GREETING: &[u8] = b"NBDMAGICIHAVEOPT\0\x01";
/// The reserved bytes that end the reply to `NBD_OPT_EXPORT_NAME`.
const EXPORT_PADDING: [u8; 124] = [0; 124];
const NO_ERROR: u32 = 0;
const OPTION_REPLY_MAGIC: u64 = 0x3_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;
const OPT_EXPORT_NAME: u32 = 1;
const REP_ERR_UNSUP: u32 = (1 << 31) + 1;
/// `NBD_FLAG_HAS_FLAGS` and `NBD_FLAG_READ_ONLY`.
const READ_ONLY: u16 = 3;
const CMD_READ: u16 = 0;

/// The backup repository's chunk size. Downloads are aligned to it.
const CHUNK_BYTES: u64 = 4 << 20;
/// During sequential reads, each download is twice as large as the previous one, up to this size.
const MAX_DOWNLOAD_BYTES: u64 = 32 << 20;
const CACHE_BYTES: usize = 96 << 20;
const MAX_CONNECTIONS: usize = 4;

/// Serves `disk` to the clients of `listener`. Returns only on failure.
pub(super) async fn serve(
    listener: UnixListener,
    source: &BackupSource<'_>,
    disk: &BackupDisk,
) -> Result<()> {
    let connections = stream::poll_fn(|context| listener.poll_accept(context).map(Some));
    connections
        .map(|accepted| Ok(accepted?))
        .try_for_each_concurrent(MAX_CONNECTIONS, |(stream, _)| {
            Connection {
                source,
                disk,
                cache: VecDeque::new(),
            }
            .run(stream)
        })
        .await
}

/// Performs the handshake. Every option except `NBD_OPT_EXPORT_NAME` is rejected as unsupported.
async fn negotiate(stream: &mut UnixStream, size_bytes: u64) -> io::Result<()> {
    stream.write_all(GREETING).await?;
    let _client_flags = stream.read_u32().await?;
    loop {
        let _magic = stream.read_u64().await?;
        let option = stream.read_u32().await?;
        let length = stream.read_u32().await?;
        tokio::io::copy(&mut stream.take(length.into()), &mut tokio::io::sink()).await?;
        if option == OPT_EXPORT_NAME {
            let export = [
                &size_bytes.to_be_bytes()[..],
                &READ_ONLY.to_be_bytes(),
                &EXPORT_PADDING,
            ]
            .concat();
            return stream.write_all(&export).await;
        }
        let payload_length = 0_u32;
        let rejection = [
            &OPTION_REPLY_MAGIC.to_be_bytes()[..],
            &option.to_be_bytes(),
            &REP_ERR_UNSUP.to_be_bytes(),
            &payload_length.to_be_bytes(),
        ]
        .concat();
        stream.write_all(&rejection).await?;
    }
}

struct ReadRequest {
    /// The client's id for the request, which the reply repeats.
    cookie: u64,
    offset: u64,
    length: u64,
}

/// Returns the next read request. Any other command yields `None`, which ends the connection.
async fn next_read(stream: &mut UnixStream) -> io::Result<Option<ReadRequest>> {
    let magic = stream.read_u32().await?;
    let _flags = stream.read_u16().await?;
    let command = stream.read_u16().await?;
    let cookie = stream.read_u64().await?;
    let offset = stream.read_u64().await?;
    let length = u64::from(stream.read_u32().await?);
    if magic != REQUEST_MAGIC || command != CMD_READ {
        return Ok(None);
    }
    Ok(Some(ReadRequest {
        cookie,
        offset,
        length,
    }))
}

/// A downloaded range of the disk.
struct Extent {
    start: u64,
    data: Vec<u8>,
}

impl Extent {
    fn end(&self) -> u64 {
        self.start + self.data.len() as u64
    }
}

struct Connection<'a> {
    source: &'a BackupSource<'a>,
    disk: &'a BackupDisk,
    /// The most recently used extent is first.
    cache: VecDeque<Extent>,
}

impl Connection<'_> {
    /// Serves read requests until the client disconnects. Socket errors are ignored, because guestfish
    /// reports its own failures.
    async fn run(mut self, mut stream: UnixStream) -> Result<()> {
        let mut io_result = negotiate(&mut stream, self.disk.size_bytes).await;
        while io_result.is_ok()
            && let Ok(Some(request)) = next_read(&mut stream).await
        {
            let mut offset = request.offset;
            let end = offset.saturating_add(request.length);
            let header = [
                &REPLY_MAGIC.to_be_bytes()[..],
                &NO_ERROR.to_be_bytes(),
                &request.cookie.to_be_bytes(),
            ]
            .concat();
            io_result = stream.write_all(&header).await;
            while io_result.is_ok() && offset < end {
                let data = self.bytes_at(offset).await?;
                let data = data.get(..usize::try_from(end - offset)?).unwrap_or(data);
                offset += data.len() as u64;
                io_result = stream.write_all(data).await;
            }
        }
        Ok(())
    }

    /// Returns at least one byte starting at `offset`, from the cache or from a new download.
    async fn bytes_at(&mut self, offset: u64) -> Result<&[u8]> {
        let cached = self
            .cache
            .iter()
            .position(|extent| (extent.start..extent.end()).contains(&offset));
        let entry = match cached.and_then(|index| self.cache.remove(index)) {
            Some(entry) => entry,
            None => self.download(offset).await?,
        };
        while self.cache.iter().map(|extent| extent.data.len()).sum::<usize>() > CACHE_BYTES {
            self.cache.pop_back();
        }
        let skipped = usize::try_from(offset - entry.start)?;
        self.cache.push_front(entry);
        self.cache
            .front()
            .and_then(|extent| extent.data.get(skipped..))
            .context("a download was lost")
    }

    async fn download(&self, offset: u64) -> Result<Extent> {
        let start = offset - offset % CHUNK_BYTES;
        let mut data = Vec::new();
        let previous = self.cache.iter().find(|extent| extent.end() == start);
        let length = match previous {
            Some(previous) => MAX_DOWNLOAD_BYTES.min(2 * previous.data.len() as u64),
            None => CHUNK_BYTES,
        };
        let volume = (self.disk.kind == "volume").then_some(self.disk.name.as_str());
        let received = self
            .source
            .read(volume, Some((start, length)), &mut |bytes| {
                io::Write::write_all(&mut data, bytes)
            })
            .await?;
        ensure!(
            start + received > offset,
            "guestfish read beyond the end of disk `{}`",
            self.disk.name
        );
        Ok(Extent { start, data })
    }
}
