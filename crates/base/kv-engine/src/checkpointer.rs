//! The thread that writes the checkpoints of an engine on disk.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::buffer::Buffer;
use crate::error::EngineError;

/// The longest time for which a write waits for a checkpoint to start.
const MAX_DIRTY_TIME: Duration = Duration::from_secs(5);
/// A checkpoint also starts after a pause in the writes. A Raft log learns that its last entries are committed
/// only with the next ones, so a killed process would otherwise come back without its last writes.
const MAX_IDLE_TIME: Duration = Duration::from_millis(100);

/// Owns the thread. Dropping it writes a last checkpoint and waits for the thread to end.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    buffer: Arc<Buffer>,
    thread: Option<JoinHandle<()>>,
}

impl Checkpointer {
    pub(crate) fn start(buffer: Arc<Buffer>) -> io::Result<Checkpointer> {
        let thread_buffer = buffer.clone();
        let thread = std::thread::Builder::new()
            .name("checkpoint".to_owned())
            .spawn(move || run(&thread_buffer))?;
        Ok(Checkpointer {
            buffer,
            thread: Some(thread),
        })
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        self.buffer.close();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn run(buffer: &Buffer) {
    loop {
        let is_open = buffer.wait_until_due(MAX_DIRTY_TIME, MAX_IDLE_TIME);
        // fjall panics on some kinds of corruption. Writers must then fail instead of waiting for room.
        let outcome = catch_unwind(AssertUnwindSafe(|| buffer.checkpoint()));
        if let Err(error) = outcome.unwrap_or(Err(EngineError::CheckpointPanicked)) {
            buffer.poison(&error);
            tracing::warn!(%error, "a checkpoint failed; the next start replays its writes from the log");
            return;
        }
        if !is_open {
            return;
        }
    }
}
