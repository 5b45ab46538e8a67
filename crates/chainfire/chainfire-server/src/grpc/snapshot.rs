//! `Maintenance.Snapshot`: streams a backup of this member's state. A standalone member, which runs outside a
//! Hearth cluster, uses etcd's format, so that existing backup jobs and `etcdutl` keep working.
//!
//! The first chunk carries the total length. So the state is read twice from one snapshot: once to measure
//! it, and once to send it. The file is not buffered in memory, nor on the disk, which may be full or
//! failing.

use std::sync::Arc;

use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::OpError;
use chainfire_member::{
    node::{GROUP, Node},
    status::{status, storage_status},
    version::ETCD_VERSION,
};
use kv_engine::ExportedPairs;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::Status;

use crate::offline::{BackupOrigin, BackupWriteError, Export, StateSnapshot, capture_snapshot};

/// Maximum number of concurrent snapshot streams per member. Each one pins old versions of the data, so their
/// space cannot be reclaimed.
pub(crate) const MAX_STREAMS: usize = 4;
/// Size of one chunk. Matches etcd.
const CHUNK_BYTES: usize = 32 << 10;
/// Length of the SHA-256 at the end of a snapshot in etcd's format.
const CHECKSUM_BYTES: u64 = 32;
/// Number of chunks buffered for the client.
const CHUNK_QUEUE_CAPACITY: usize = 8;

type ChunkResult = Result<pb::SnapshotResponse, Status>;

/// Starts a snapshot stream. The snapshot is taken after this call begins.
pub(crate) async fn stream(
    node: &Node,
    permits: &Arc<Semaphore>,
) -> Result<impl Stream<Item = ChunkResult> + Send + use<>, Status> {
    let permit = permits
        .clone()
        .try_acquire_owned()
        .map_err(|_| status(OpError::TooManyRequests))?;
    let raft = node
        .raft
        .status(GROUP)
        .await
        .ok_or_else(|| status(OpError::Stopped))?;
    let origin = BackupOrigin {
        cluster: node.config.cluster.clone(),
        cluster_id: node.config.cluster_id(),
        member: node.config.member.clone(),
        member_id: node.id,
        term: raft.leader.term,
        members: raft.membership,
    };
    let (sender, receiver) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let node = node.clone();
    // The task ends when everything is sent, or when the client disconnects and thereby closes the channel.
    tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let result = match capture_snapshot(&node.shared, origin) {
            Ok(snapshot) => send(&node, &snapshot, &sender),
            Err(error) => Err(storage_status(&error)),
        };
        if let Err(error) = result {
            // Sending fails only if the client has disconnected.
            let _ = sender.blocking_send(Err(error));
        }
    });
    Ok(ReceiverStream::new(receiver))
}

/// Writes the snapshot to the client: in etcd's format on a standalone member, and else in Chainfire's.
fn send(node: &Node, snapshot: &StateSnapshot, sender: &mpsc::Sender<ChunkResult>) -> Result<(), Status> {
    if node.config.is_standalone() {
        send_in_etcd_format(node, snapshot, sender)
    } else {
        send_in_chainfire_format(node, snapshot, sender)
    }
}

fn send_in_etcd_format(
    node: &Node,
    snapshot: &StateSnapshot,
    sender: &mpsc::Sender<ChunkResult>,
) -> Result<(), Status> {
    let header = node.header_at(snapshot.header.revision);
    // The export calls this whenever it needs a pass over all stored records.
    let visit_records =
        |on_records: &mut dyn FnMut(ExportedPairs) -> Result<(), String>| snapshot.records(on_records);
    let export = Export::plan(&visit_records, snapshot.header.compacted).map_err(Status::data_loss)?;
    let mut chunker = Chunker {
        sender,
        header,
        buffer: Vec::with_capacity(CHUNK_BYTES),
        remaining: export.length(),
        separate_checksum_bytes: CHECKSUM_BYTES,
    };
    export
        .write(&mut |bytes| chunker.push(bytes))
        .map_err(Status::data_loss)
}

fn send_in_chainfire_format(
    node: &Node,
    snapshot: &StateSnapshot,
    sender: &mpsc::Sender<ChunkResult>,
) -> Result<(), Status> {
    let header = node.header_at(snapshot.header.revision);
    let length = snapshot.length().map_err(|error| storage_status(&error))?;
    let mut chunker = Chunker {
        sender,
        header,
        buffer: Vec::with_capacity(CHUNK_BYTES),
        remaining: length,
        separate_checksum_bytes: 0,
    };
    match snapshot.write(|bytes| chunker.push(bytes)) {
        // A sink error means that the client has disconnected, so there is nobody to tell.
        Ok(()) | Err(BackupWriteError::Sink(_)) => Ok(()),
        Err(BackupWriteError::Engine(error)) => Err(storage_status(&error)),
    }
}

/// Splits a file of known length into snapshot responses.
struct Chunker<'a> {
    sender: &'a mpsc::Sender<ChunkResult>,
    header: Option<pb::ResponseHeader>,
    buffer: Vec<u8>,
    /// Bytes that have not been pushed yet.
    remaining: u64,
    /// Length of the trailing checksum, which etcd sends in a separate response without a header. It is 0 in
    /// Chainfire's own format, whose checksum is sent like any other bytes.
    separate_checksum_bytes: u64,
}

impl Chunker<'_> {
    /// Appends bytes of the file, and sends each chunk that they complete.
    fn push(&mut self, mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            let (head, tail) = bytes.split_at(self.room_in_chunk().min(bytes.len()));
            self.buffer.extend_from_slice(head);
            self.remaining = self.remaining.saturating_sub(head.len() as u64);
            bytes = tail;

            let is_chunk_full = self.buffer.len() == CHUNK_BYTES;
            let is_checksum_next = self.remaining == self.separate_checksum_bytes;
            let is_at_end = self.remaining == 0;
            if is_chunk_full || is_checksum_next || is_at_end {
                self.send_chunk()?;
            }
        }
        Ok(())
    }

    /// Returns how many more bytes the current chunk can take. A chunk ends where a separate checksum starts.
    fn room_in_chunk(&self) -> usize {
        let free = CHUNK_BYTES - self.buffer.len();
        let bytes_before_checksum = self.remaining.saturating_sub(self.separate_checksum_bytes);
        if bytes_before_checksum == 0 {
            return free;
        }
        free.min(usize::try_from(bytes_before_checksum).unwrap_or(usize::MAX))
    }

    /// Sends the buffered bytes as one response.
    fn send_chunk(&mut self) -> Result<(), String> {
        let holds_checksum = self.remaining < self.separate_checksum_bytes;
        let chunk = pb::SnapshotResponse {
            header: if holds_checksum { None } else { self.header },
            remaining_bytes: self.remaining,
            blob: std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES)).into(),
            version: ETCD_VERSION.to_owned(),
        };
        self.sender
            .blocking_send(Ok(chunk))
            .map_err(|_| "the client is gone".to_owned())
    }
}
