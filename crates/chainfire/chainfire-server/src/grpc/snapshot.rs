//! `Maintenance.Snapshot`: streams a backup of this member's state. A standalone member uses etcd's format, so that
//! existing backup jobs and `etcdutl` keep working.
//!
//! The first chunk carries the total length, so the state is read twice from one snapshot. Nothing is buffered in memory or
//! on the disk, which may be full or failing.

use std::sync::Arc;

use chainfire_client::wire::etcdserverpb as pb;
use chainfire_core::OpError;
use chainfire_member::{
    node::{GROUP, Node},
    status::{status, storage_status},
    version::ETCD_VERSION,
};
use kv_engine::Exported;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::Status;

use crate::offline::{Export, Maker, Picture, WriteEnd, take};

/// Maximum number of concurrent snapshot streams per member. Each one pins old versions of the data, so their
/// space cannot be reclaimed.
pub(crate) const MAX_STREAMS: usize = 4;
/// Size of one chunk. Matches etcd.
const PIECE_BYTES: usize = 32 << 10;
/// Length of the SHA-256 at the end of a snapshot in etcd's format.
const CHECKSUM_BYTES: u64 = 32;
/// Number of chunks buffered for the client.
const QUEUE: usize = 8;

type Piece = Result<pb::SnapshotResponse, Status>;

/// Starts a snapshot stream. The snapshot is taken after this call begins.
pub(crate) async fn stream(
    node: &Node,
    streams: &Arc<Semaphore>,
) -> Result<impl Stream<Item = Piece> + Send + use<>, Status> {
    let permit = streams
        .clone()
        .try_acquire_owned()
        .map_err(|_| status(OpError::TooManyRequests))?;
    let raft = node
        .raft
        .status(GROUP)
        .await
        .ok_or_else(|| status(OpError::Stopped))?;
    let maker = Maker {
        cluster: node.config.cluster.clone(),
        cluster_id: node.config.cluster_id(),
        member: node.config.member.clone(),
        member_id: node.id,
        term: raft.leader.term,
        members: raft.membership,
    };
    let (sender, receiver) = mpsc::channel(QUEUE);
    let node = node.clone();
    // The task ends when everything is sent, or when the client disconnects and thereby closes the channel.
    tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let picture = match take(&node.shared, maker) {
            Ok(picture) => picture,
            Err(error) => return drop(sender.blocking_send(Err(storage_status(&error)))),
        };
        if let Err(error) = send(&node, &picture, &sender) {
            // Sending fails only if the client has disconnected.
            let _ = sender.blocking_send(Err(error));
        }
    });
    Ok(ReceiverStream::new(receiver))
}

fn send(node: &Node, picture: &Picture, sender: &mpsc::Sender<Piece>) -> Result<(), Status> {
    let mut pieces = Pieces {
        sender,
        header: node.header_at(picture.header.revision),
        ready: Vec::with_capacity(PIECE_BYTES),
        remaining: 0,
        trailer: 0,
    };
    if node.config.is_standalone() {
        let records = |each: &mut dyn FnMut(Exported) -> Result<(), String>| picture.records(each);
        let export = Export::plan(&records, picture.header.compacted).map_err(Status::data_loss)?;
        pieces.remaining = export.length();
        pieces.trailer = CHECKSUM_BYTES;
        return export
            .write(&mut |bytes| pieces.push(bytes))
            .map_err(Status::data_loss);
    }
    pieces.remaining = picture.length().map_err(|error| storage_status(&error))?;
    match picture.write(|bytes| pieces.push(bytes)) {
        Ok(()) | Err(WriteEnd::Sink(_)) => Ok(()),
        Err(WriteEnd::Engine(error)) => Err(storage_status(&error)),
    }
}

/// Splits a file of known length into snapshot responses.
struct Pieces<'a> {
    sender: &'a mpsc::Sender<Piece>,
    header: Option<pb::ResponseHeader>,
    ready: Vec<u8>,
    /// Bytes that have not been pushed yet.
    remaining: u64,
    /// Length of the trailing checksum, which etcd sends in a separate response without a header.
    trailer: u64,
}

impl Pieces<'_> {
    fn push(&mut self, mut bytes: &[u8]) -> Result<(), String> {
        while !bytes.is_empty() {
            let before_trailer = usize::try_from(self.remaining.saturating_sub(self.trailer))
                .ok()
                .filter(|bytes| *bytes > 0);
            let room = (PIECE_BYTES - self.ready.len()).min(before_trailer.unwrap_or(usize::MAX));
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.ready.extend_from_slice(now);
            self.remaining = self.remaining.saturating_sub(now.len() as u64);
            bytes = later;
            if self.ready.len() == PIECE_BYTES || self.remaining == self.trailer || self.remaining == 0 {
                let piece = pb::SnapshotResponse {
                    header: self.header.filter(|_| self.remaining >= self.trailer),
                    remaining_bytes: self.remaining,
                    blob: std::mem::replace(&mut self.ready, Vec::with_capacity(PIECE_BYTES)).into(),
                    version: ETCD_VERSION.to_owned(),
                };
                self.sender
                    .blocking_send(Ok(piece))
                    .map_err(|_| "the client is gone")?;
            }
        }
        Ok(())
    }
}
