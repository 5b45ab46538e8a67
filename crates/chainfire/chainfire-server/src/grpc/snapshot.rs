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
    let mut chunker = Chunker {
        sender,
        header: node.header_at(snapshot.header.revision),
        buffer: Vec::with_capacity(CHUNK_BYTES),
        remaining: 0,
        trailer_bytes: 0,
    };
    if node.config.is_standalone() {
        let records = |each: &mut dyn FnMut(ExportedPairs) -> Result<(), String>| snapshot.records(each);
        let export = Export::plan(&records, snapshot.header.compacted).map_err(Status::data_loss)?;
        chunker.remaining = export.length();
        chunker.trailer_bytes = CHECKSUM_BYTES;
        return export
            .write(&mut |bytes| chunker.push(bytes))
            .map_err(Status::data_loss);
    }
    chunker.remaining = snapshot.length().map_err(|error| storage_status(&error))?;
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
    trailer_bytes: u64,
}

impl Chunker<'_> {
    /// Appends bytes of the file, and sends each chunk that they complete.
    fn push(&mut self, mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            let mut capacity = CHUNK_BYTES - self.buffer.len();
            // A chunk must not span the start of the trailer.
            let before_trailer = self.remaining.saturating_sub(self.trailer_bytes);
            if before_trailer > 0 {
                capacity = capacity.min(usize::try_from(before_trailer).unwrap_or(usize::MAX));
            }
            let (head, tail) = bytes.split_at(capacity.min(bytes.len()));
            self.buffer.extend_from_slice(head);
            self.remaining = self.remaining.saturating_sub(head.len() as u64);
            bytes = tail;
            let is_at_trailer = self.remaining == self.trailer_bytes;
            let is_at_end = self.remaining == 0;
            if self.buffer.len() == CHUNK_BYTES || is_at_trailer || is_at_end {
                let is_trailer = self.remaining < self.trailer_bytes;
                let chunk = pb::SnapshotResponse {
                    header: if is_trailer { None } else { self.header },
                    remaining_bytes: self.remaining,
                    blob: std::mem::replace(&mut self.buffer, Vec::with_capacity(CHUNK_BYTES)).into(),
                    version: ETCD_VERSION.to_owned(),
                };
                self.sender
                    .blocking_send(Ok(chunk))
                    .map_err(|_| "the client is gone")?;
            }
        }
        Ok(())
    }
}
