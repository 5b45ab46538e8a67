//! The task that reads a disk ahead of its consumer, with several requests in flight.
//!
//! Invariant: while a read is in flight, the task waits only for replies to reads. QEMU blocks its main loop
//! until a reply is taken whenever it drains a disk, for example to pause the guest. So a request is sent only
//! when the queue has room for its result, and trims run beside the reads.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use tokio::sync::mpsc;

use super::nbd::Client;
use super::status::{ChunkState, Run, Window};
use super::{CHUNK_BYTES, Extent};

/// The size of a window: the part of the disk that one block status request covers.
const STATUS_WINDOW_BYTES: u32 = 1 << 30;
/// The most data that is in flight or waits for the consumer.
const READ_AHEAD_BYTES: u32 = 4 * CHUNK_BYTES;
/// QEMU serves no more requests of one connection at a time.
const MAX_READS_IN_FLIGHT: u32 = 16;
/// A trim only saves space, so it is left out if this many are waiting.
const MAX_QUEUED_TRIMS: usize = 256;
/// QEMU 7.2 aborts on a trim that is not aligned to the clusters of copy-before-write.
const TRIM_ALIGNMENT_BYTES: u32 = 64 << 10;

/// Each extent with its offset, in order.
pub(super) type ExtentSender = mpsc::Sender<(u64, Extent)>;

/// The connections through which one disk is read.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) disk: Client,
    /// Serves the dirty bitmap of an incremental export.
    pub(super) changes: Option<Client>,
    /// Takes trims for the ranges that have been read, if a guest is writing to the disk.
    pub(super) trims: Option<Client>,
    pub(super) chunk_bytes: u32,
    pub(super) start_offset: u64,
}

#[derive(Debug, Clone, Copy)]
struct Trim {
    offset: u64,
    length: u32,
}

impl Source {
    /// Returns the capacity for the channel of [`Self::read_into`], which limits the reads in flight.
    pub(super) fn queue_depth(&self) -> usize {
        (READ_AHEAD_BYTES / self.chunk_bytes).min(MAX_READS_IN_FLIGHT) as usize
    }

    /// Reads the disk to its end.
    pub(super) async fn read_into(mut self, extents: ExtentSender) -> io::Result<()> {
        let (trim_sender, trim_receiver) = mpsc::channel(MAX_QUEUED_TRIMS);
        let trims = send_trims(self.trims.take(), trim_receiver);
        tokio::try_join!(self.read_windows(extents, trim_sender), trims)?;
        Ok(())
    }

    async fn read_windows(&mut self, extents: ExtentSender, trims: mpsc::Sender<Trim>) -> io::Result<()> {
        let mut offset = self.start_offset;
        while offset < self.disk.size_bytes {
            let remaining_bytes = u32::try_from(self.disk.size_bytes - offset).unwrap_or(u32::MAX);
            let window = Window {
                offset,
                bytes: remaining_bytes.min(STATUS_WINDOW_BYTES),
                chunk_bytes: self.chunk_bytes,
            };
            let runs = window.query(&mut self.disk, self.changes.as_mut()).await?;
            self.read_runs(runs, &extents, &trims).await?;
            offset += u64::from(window.bytes);
        }
        Ok(())
    }

    async fn read_runs(
        &mut self,
        mut runs: VecDeque<Run>,
        extents: &ExtentSender,
        trims: &mpsc::Sender<Trim>,
    ) -> io::Result<()> {
        // The runs that have a place in the queue, and the replies that have arrived out of order.
        let mut started = VecDeque::new();
        let mut arrived = BTreeMap::new();
        loop {
            while let Some(&run) = runs.front() {
                let place = match extents.try_reserve() {
                    Ok(place) => place,
                    Err(_) if started.is_empty() => extents.reserve().await.map_err(io::Error::other)?,
                    Err(_) => break,
                };
                if run.state == ChunkState::Data {
                    self.disk.start_read(run.offset, run.length).await?;
                }
                started.push_back((run, place));
                runs.pop_front();
            }

            let Some((run, place)) = started.pop_front() else {
                return Ok(());
            };
            let extent = match run.state {
                ChunkState::Zero => Extent::Zero(run.length.into()),
                ChunkState::Unchanged => Extent::Unchanged(run.length.into()),
                ChunkState::Data => {
                    let data = self.receive(run.offset, &mut arrived).await?;
                    let _ = trims.try_send(Trim {
                        offset: run.offset,
                        length: run.length - run.length % TRIM_ALIGNMENT_BYTES,
                    });
                    if is_zero(&data) {
                        Extent::Zero(run.length.into())
                    } else {
                        Extent::Data(data)
                    }
                }
            };
            place.send((run.offset, extent));
        }
    }

    /// Returns the data of the read at `offset`. The replies that precede it are kept in `arrived`.
    async fn receive(&mut self, offset: u64, arrived: &mut BTreeMap<u64, Vec<u8>>) -> io::Result<Vec<u8>> {
        loop {
            if let Some(data) = arrived.remove(&offset) {
                return Ok(data);
            }
            let (reply_offset, data) = self.disk.finish_read().await?;
            arrived.insert(reply_offset, data);
        }
    }
}

/// Tells QEMU which ranges have been read. It then frees their old data, and does not save it again.
async fn send_trims(client: Option<Client>, mut queue: mpsc::Receiver<Trim>) -> io::Result<()> {
    let Some(mut client) = client else {
        return Ok(());
    };
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, MAX_QUEUED_TRIMS).await > 0 {
        // Adjacent ranges become one request, so that the trims keep up with the reads.
        waiting.dedup_by(|next, merged| {
            let is_adjacent = merged.offset + u64::from(merged.length) == next.offset;
            if is_adjacent {
                merged.length += next.length;
            }
            is_adjacent
        });
        for trim in waiting.drain(..).filter(|trim| trim.length > 0) {
            client.trim(trim.offset, trim.length).await?;
        }
    }
    Ok(())
}

fn is_zero(data: &[u8]) -> bool {
    const ZERO_PAGE: [u8; 4096] = [0; 4096];
    data.chunks(ZERO_PAGE.len())
        .all(|page| ZERO_PAGE.starts_with(page))
}
