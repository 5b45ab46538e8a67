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

use super::download::{BackupSource, ByteRange};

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
        .try_for_each_concurrent(MAX_CONNECTIONS, |(stream, _peer)| {
            let connection = Connection {
                source,
                disk,
                cache: VecDeque::new(),
            };
            connection.run(stream)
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
        // Discard the option's data. There is only one export, so even its name does not matter.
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
    /// Serves read requests until the client disconnects. A failed download is an error. A socket error just
    /// ends the connection, because guestfish reports its own failures.
    async fn run(mut self, mut stream: UnixStream) -> Result<()> {
        if negotiate(&mut stream, self.disk.size_bytes).await.is_err() {
            return Ok(());
        }
        while let Ok(Some(request)) = next_read(&mut stream).await {
            let header = [
                &REPLY_MAGIC.to_be_bytes()[..],
                &NO_ERROR.to_be_bytes(),
                &request.cookie.to_be_bytes(),
            ]
            .concat();
            if stream.write_all(&header).await.is_err() {
                return Ok(());
            }

            // The requested range may span several extents.
            let mut offset = request.offset;
            let end = offset.saturating_add(request.length);
            while offset < end {
                let available = self.bytes_at(offset).await?;
                let remaining = usize::try_from(end - offset)?;
                let data = &available[..remaining.min(available.len())];
                offset += data.len() as u64;
                if stream.write_all(data).await.is_err() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns at least one byte starting at `offset`, from the cache or from a new download.
    async fn bytes_at(&mut self, offset: u64) -> Result<&[u8]> {
        // Take the extent out of the cache, evict the least recently used others, and put it back first.
        let cached_index = self
            .cache
            .iter()
            .position(|extent| (extent.start..extent.end()).contains(&offset));
        let extent = match cached_index.and_then(|index| self.cache.remove(index)) {
            Some(extent) => extent,
            None => self.download(offset).await?,
        };
        while self.cached_bytes() > CACHE_BYTES {
            self.cache.pop_back();
        }
        let offset_in_extent = usize::try_from(offset - extent.start)?;
        self.cache.push_front(extent);

        self.cache
            .front()
            .and_then(|extent| extent.data.get(offset_in_extent..))
            .context("a download was lost")
    }

    fn cached_bytes(&self) -> usize {
        self.cache.iter().map(|extent| extent.data.len()).sum()
    }

    /// Downloads an extent that starts with the chunk which contains `offset`.
    async fn download(&self, offset: u64) -> Result<Extent> {
        let start = offset - offset % CHUNK_BYTES;
        let mut data = Vec::new();
        // If a cached extent ends here, the client is reading sequentially, so read further ahead.
        let previous = self.cache.iter().find(|extent| extent.end() == start);
        let length = match previous {
            Some(previous) => MAX_DOWNLOAD_BYTES.min(2 * previous.data.len() as u64),
            None => CHUNK_BYTES,
        };
        // The root disk is requested without a volume name.
        let volume = (self.disk.kind == "volume").then_some(self.disk.name.as_str());
        let range = ByteRange {
            offset: start,
            length,
        };
        let received = self
            .source
            .read(volume, Some(range), &mut |bytes| {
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
