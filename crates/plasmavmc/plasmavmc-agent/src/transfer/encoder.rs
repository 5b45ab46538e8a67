//! Turns the extents of an export into frames. For a backup, it hashes each chunk, asks the server whether
//! the repository has it, and compresses only those that must travel.
//!
//! ```text
//! read ──> hash ──> query ──> compress ──> send
//!          └── several chunks at once ──┘  in order
//! ```

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hearth_backup::codec::{self, HashKey};
use plasmavmc_client::agent::chunk_answer::Presence;
use plasmavmc_client::agent::transfer_extent::Content;
use plasmavmc_client::agent::{ChunkQuery, TransferChunk, TransferExtent, TransferFrame, TransferRequest};
use plasmavmc_hypervisor::export::{DiskReader, Extent};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Streaming;

use super::{Frame, IDLE_TIMEOUT, Sender, TransferError, blocking, task_output};
use crate::node::Node;

/// Number of extents that are encoded ahead of the one that is being sent. Each holds up to 4 MiB, and may
/// use a core.
const ENCODE_AHEAD: usize = 4;

#[derive(Debug, Default)]
struct Queries {
    next_number: u64,
    pending: HashMap<u64, oneshot::Sender<Option<Presence>>>,
}

/// The sending side of one export. Cloning is cheap.
#[derive(Clone, Debug)]
pub(super) struct Encoder {
    sender: Sender,
    /// Set if the export is for a backup.
    hash_key: Option<HashKey>,
    queries: Arc<Mutex<Queries>>,
}

impl Encoder {
    pub(super) fn new(request: &TransferRequest, sender: &Sender) -> Result<Self, TransferError> {
        let hash_key = match request.hash_key.as_slice() {
            [] => None,
            key => Some(HashKey(key.try_into().map_err(|_| TransferError::Protocol)?)),
        };
        Ok(Self {
            sender: sender.clone(),
            hash_key,
            queries: Arc::default(),
        })
    }

    fn queries(&self) -> MutexGuard<'_, Queries> {
        self.queries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes the server's answers on until it closes its side. Returns the error with which the transfer
    /// then ends.
    pub(super) async fn receive_answers(&self, inbound: &mut Streaming<TransferFrame>) -> TransferError {
        while let Ok(Some(frame)) = inbound.message().await {
            let Some(Frame::Answer(answer)) = frame.kind else {
                continue;
            };
            let Some(waiter) = self.queries().pending.remove(&answer.number) else {
                return TransferError::Protocol;
            };
            // The waiter is gone if the export has failed.
            let _ = waiter.send(answer.presence);
        }
        TransferError::Disconnected
    }

    pub(super) async fn send(&self, frame: Frame) -> Result<(), TransferError> {
        self.sender.send(frame).await
    }

    async fn send_extent(&self, item: u32, offset: u64, content: Content) -> Result<(), TransferError> {
        let content = Some(content);
        self.send(Frame::Extent(TransferExtent {
            item,
            offset,
            content,
        }))
        .await
    }

    /// Sends a UEFI or TPM state file, which fits into one chunk.
    pub(super) async fn send_state_file(&self, item: u32, bytes: Vec<u8>) -> Result<(), TransferError> {
        if bytes.is_empty() {
            return Ok(());
        }
        let content = self.clone().encode(Extent::Data(bytes)).await?;
        self.send_extent(item, 0, content).await
    }

    pub(super) async fn send_disk(
        &self,
        node: &Node,
        item: u32,
        reader: &mut DiskReader,
    ) -> Result<(), TransferError> {
        let (tasks, mut tasks_in_order) = mpsc::channel(ENCODE_AHEAD);
        let read = async move {
            while let Ok(slot) = tasks.reserve().await
                && let Some((offset, extent)) = reader.next().await?
            {
                // Each task has a set of its own, which aborts it when the export ends.
                let mut task = JoinSet::new();
                task.spawn(self.clone().encode(extent));
                slot.send((offset, task));
            }
            Ok::<_, TransferError>(())
        };
        let send = async {
            while let Some((offset, mut task)) = tasks_in_order.recv().await {
                let result = task.join_next().await.ok_or(TransferError::Cancelled)?;
                let content = task_output(result).await?;
                self.send_extent(item, offset, content).await?;
                node.fail_points.reach("agent.export.sent").await;
            }
            Ok(())
        };
        tokio::try_join!(read, send).map(drop)
    }

    async fn encode(self, extent: Extent) -> Result<Content, TransferError> {
        match (extent, self.hash_key) {
            (Extent::Data(data), Some(key)) => self.encode_chunk(key, data).await,
            (Extent::Data(data), None) => Ok(Content::Data(data)),
            (Extent::Zero(length), _) => Ok(Content::ZeroBytes(length)),
            (Extent::Unchanged(length), _) => Ok(Content::UnchangedBytes(length)),
        }
    }

    async fn encode_chunk(&self, key: HashKey, mut data: Vec<u8>) -> Result<Content, TransferError> {
        let length = data.len() as u64;
        let (id, contents) = blocking(move || {
            codec::trim_to_blocks(&mut data);
            (key.chunk_id(&data).to_vec(), data)
        })
        .await;
        if contents.is_empty() {
            return Ok(Content::ZeroBytes(length));
        }

        let mut chunk = TransferChunk {
            id,
            compressed: Vec::new(),
        };
        let unconfirmed_bytes = match self.query(&chunk.id).await? {
            Some(Presence::Stored(_)) => return Ok(Content::Chunk(chunk)),
            Some(Presence::UnconfirmedBytes(bytes)) => Some(bytes as usize),
            None => None,
        };
        let compressed = blocking(move || codec::compress(&contents)).await;
        let compressed = compressed.map_err(TransferError::Compress)?;
        if unconfirmed_bytes != Some(compressed.len()) {
            chunk.compressed = compressed;
        }
        Ok(Content::Chunk(chunk))
    }

    /// Asks whether the repository has a chunk. `None` means that it does not.
    async fn query(&self, id: &[u8]) -> Result<Option<Presence>, TransferError> {
        let (waiter, answer) = oneshot::channel();
        let number = {
            let mut queries = self.queries();
            let number = queries.next_number;
            queries.next_number += 1;
            queries.pending.insert(number, waiter);
            number
        };
        let id = id.to_vec();
        self.send(Frame::Query(ChunkQuery { number, id })).await?;
        match timeout(IDLE_TIMEOUT, answer).await {
            Ok(Ok(presence)) => Ok(presence),
            Ok(Err(_)) | Err(_) => Err(TransferError::Disconnected),
        }
    }
}
