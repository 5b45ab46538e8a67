//! Tells an exporting agent which chunks the backup repository lacks.

use hearth_backup::{Presence, Uploader};
use plasmavmc_client::agent::{ChunkAnswer, ChunkQuery, TransferFrame, chunk_answer};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Frame;

/// An agent that has more unanswered queries than this breaks the protocol.
const MAX_PENDING_QUERIES: usize = 64;

/// Answers each query in a task, because an answer may need a read from the repository.
pub(super) struct QueryResponder {
    uploader: Uploader,
    pending: JoinSet<()>,
}

impl QueryResponder {
    pub(super) fn new(uploader: Uploader) -> Self {
        Self {
            uploader,
            pending: JoinSet::new(),
        }
    }

    /// Starts answering a query. Returns the reason if the query is invalid.
    pub(super) fn respond(
        &mut self,
        query: &ChunkQuery,
        to_agent: mpsc::Sender<TransferFrame>,
    ) -> Result<(), &'static str> {
        while self.pending.try_join_next().is_some() {}
        if self.pending.len() >= MAX_PENDING_QUERIES {
            return Err("it has too many pending queries");
        }
        let id = query
            .id
            .as_slice()
            .try_into()
            .map_err(|_| "a chunk's id is invalid")?;
        let number = query.number;
        let uploader = self.uploader.clone();
        self.pending.spawn(async move {
            let presence = match uploader.presence(id).await {
                Presence::Stored => Some(chunk_answer::Presence::Stored(true)),
                Presence::Unconfirmed { compressed_bytes } => {
                    Some(chunk_answer::Presence::UnconfirmedBytes(compressed_bytes))
                }
                Presence::Missing => None,
            };
            let kind = Some(Frame::Answer(ChunkAnswer { number, presence }));
            // The export's next read reports a closed stream.
            let _ = to_agent.send(TransferFrame { kind }).await;
        });
        Ok(())
    }
}
