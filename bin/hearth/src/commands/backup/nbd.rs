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
        .map(|accepted| Ok(accepted?.0))
        .try_for_each_concurrent(MAX_CONNECTIONS, |stream| {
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
    stream.write_all(b"NBDMAGICIHAVEOPT\0\x01").await?;
    stream.read_u32().await?;
    loop {
        let _magic = stream.read_u64().await?;
        let option = stream.read_u32().await?;
        let length = stream.read_u32().await?;
        tokio::io::copy(&mut stream.take(length.into()), &mut tokio::io::sink()).await?;
        if option == OPT_EXPORT_NAME {
            return stream
                .write_all(&[&size_bytes.to_be_bytes()[..], &READ_ONLY.to_be_bytes(), &[0; 124]].concat())
                .await;
        }
        stream
            .write_all(
                &[
                    &OPTION_REPLY_MAGIC.to_be_bytes()[..],
                    &option.to_be_bytes(),
                    &REP_ERR_UNSUP.to_be_bytes(),
                    &[0; 4],
                ]
                .concat(),
            )
            .await?;
    }
}

/// Returns the cookie, offset and length of the next read request. Any other command yields `None`, which
/// ends the connection.
async fn next_read(stream: &mut UnixStream) -> io::Result<Option<(u64, u64, u64)>> {
    let magic = stream.read_u32().await?;
    let _flags = stream.read_u16().await?;
    let command = stream.read_u16().await?;
    let cookie = stream.read_u64().await?;
    let offset = stream.read_u64().await?;
    let length = u64::from(stream.read_u32().await?);
    Ok((magic == REQUEST_MAGIC && command == CMD_READ).then_some((cookie, offset, length)))
}

struct Connection<'a> {
    source: &'a BackupSource<'a>,
    disk: &'a BackupDisk,
    /// Downloaded ranges with their offsets, most recently used first.
    cache: VecDeque<(u64, Vec<u8>)>,
}

impl Connection<'_> {
    /// Serves read requests until the client disconnects. Socket errors are ignored, because guestfish
    /// reports its own failures.
    async fn run(mut self, mut stream: UnixStream) -> Result<()> {
        let mut io_result = negotiate(&mut stream, self.disk.size_bytes).await;
        while io_result.is_ok()
            && let Ok(Some((cookie, mut offset, length))) = next_read(&mut stream).await
        {
            let end = offset.saturating_add(length);
            io_result = stream
                .write_all(&[&REPLY_MAGIC.to_be_bytes()[..], &[0; 4], &cookie.to_be_bytes()].concat())
                .await;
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
            .position(|(start, data)| (*start..start + data.len() as u64).contains(&offset));
        let entry = match cached.and_then(|index| self.cache.remove(index)) {
            Some(entry) => entry,
            None => self.download(offset).await?,
        };
        while self.cache.iter().map(|(_, data)| data.len()).sum::<usize>() > CACHE_BYTES {
            self.cache.pop_back();
        }
        let skipped = usize::try_from(offset - entry.0)?;
        self.cache.push_front(entry);
        self.cache
            .front()
            .and_then(|(_, data)| data.get(skipped..))
            .context("a download was lost")
    }

    async fn download(&self, offset: u64) -> Result<(u64, Vec<u8>)> {
        let start = offset - offset % CHUNK_BYTES;
        let mut data = Vec::new();
        let previous = self
            .cache
            .iter()
            .find(|(cached_start, data)| cached_start + data.len() as u64 == start);
        let length = previous.map_or(CHUNK_BYTES, |(_, data)| {
            MAX_DOWNLOAD_BYTES.min(2 * data.len() as u64)
        });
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
        Ok((start, data))
    }
}
