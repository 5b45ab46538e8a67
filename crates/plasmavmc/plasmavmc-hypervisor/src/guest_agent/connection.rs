//! The guest agent's wire protocol: one line of JSON for each request and reply.
//!
//! The channel is a serial line, so both ends may hold stale data from an earlier connection. The byte 0xFF,
//! which JSON cannot contain, resets the guest's parser and precedes the reply to `guest-sync-delimited`.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::Path;

use plasmavmc_init::AGENT_VSOCK_PORT;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;

use super::{GuestAgentError, MAX_REPLY_BYTES, SOCKET, VSOCK_SOCKET};

const DELIMITER: u8 = 0xff;
const BUFFER_BYTES: usize = 32 << 10;
/// The maximum amount of stale data to discard while synchronizing. It exceeds the longest possible reply.
const MAX_STALE_BYTES: usize = 64 << 20;
const MAX_SYNC_REPLY_BYTES: usize = 256;
const VSOCK_CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

/// Limits the number of large replies that are read at once, which bounds the memory that a node's guests can
/// make this process allocate.
static LARGE_REPLIES: Semaphore = Semaphore::const_new(4);

#[derive(Debug)]
pub(super) struct Connection {
    stream: BufReader<UnixStream>,
    /// Whether the peer is `hearth-init` instead of `qemu-ga`.
    pub(super) is_init: bool,
}

impl Connection {
    /// Connects and synchronizes. Commands are sent only after the guest has responded, because a queued
    /// command could otherwise run much later.
    pub(super) async fn open(directory: &Path) -> Result<Self, GuestAgentError> {
        let is_vsock = directory.join(VSOCK_SOCKET).exists();
        let stream = crate::serial::connect(directory, if is_vsock { VSOCK_SOCKET } else { SOCKET }).await?;
        let mut connection = Self {
            stream: BufReader::with_capacity(BUFFER_BYTES, stream),
            is_init: false,
        };
        if is_vsock {
            connection.connect_to_port().await?;
        }
        // The guest echoes a random 31-bit ID, which tells our reply from those to earlier connections. The
        // random keys of a new hasher serve as the source of randomness.
        let id = RandomState::new().hash_one(()) >> 33;
        connection.stream.write_all(&[DELIMITER]).await?;
        let request = json!({ "execute": "guest-sync-delimited", "arguments": { "id": id } });
        connection.send(&request).await?;

        // Discard stale data until the reply with our ID arrives.
        let mut budget = MAX_STALE_BYTES;
        loop {
            connection.skip_to_delimiter(&mut budget).await?;
            let line = connection.read_line(MAX_SYNC_REPLY_BYTES).await?;
            // An earlier reply may have been cut short, so that ours follows on the same line. Only the text
            // after the line's last delimiter counts.
            let last_reply = line.rsplit(|byte| *byte == DELIMITER).next().unwrap_or_default();
            let reply = serde_json::from_slice::<Value>(last_reply).unwrap_or_default();
            if reply["return"] == id {
                connection.is_init = reply["hearth-init"] == true;
                return Ok(connection);
            }
        }
    }

    /// Asks Firecracker to connect to the guest (`docs/vsock.md`). It closes the socket if the guest refuses, and
    /// does not answer while the guest has no driver.
    async fn connect_to_port(&mut self) -> Result<(), GuestAgentError> {
        self.stream
            .write_all(format!("CONNECT {AGENT_VSOCK_PORT}\n").as_bytes())
            .await?;
        match tokio::time::timeout(VSOCK_CONNECT_TIMEOUT, self.read_line(MAX_SYNC_REPLY_BYTES)).await {
            Ok(Ok(line)) if line.starts_with(b"OK ") => Ok(()),
            _ => Err(GuestAgentError::NotListening),
        }
    }

    pub(super) async fn exchange(
        &mut self,
        request: &Value,
        max_bytes: usize,
    ) -> Result<Vec<u8>, GuestAgentError> {
        self.send(request).await?;
        self.read_line(max_bytes).await
    }

    async fn send(&mut self, request: &Value) -> io::Result<()> {
        self.stream
            .write_all((request.to_string() + "\n").as_bytes())
            .await
    }

    /// Returns the buffered input, and waits for some if there is none. The end of the stream is an error.
    async fn fill(&mut self) -> io::Result<&[u8]> {
        match self.stream.fill_buf().await? {
            [] => Err(io::ErrorKind::UnexpectedEof.into()),
            bytes => Ok(bytes),
        }
    }

    /// Discards input up to and including the next delimiter. Fails once `budget`, in bytes, is used up, so a
    /// guest cannot keep this task busy with an endless stream.
    async fn skip_to_delimiter(&mut self, budget: &mut usize) -> Result<(), GuestAgentError> {
        loop {
            let bytes = self.fill().await?;
            let delimiter_index = bytes.iter().position(|byte| *byte == DELIMITER);
            let count = delimiter_index.map_or(bytes.len(), |index| index + 1);
            self.stream.consume(count);
            let sync_error = || GuestAgentError::InvalidReply("it does not synchronize".to_owned());
            // The caller reads a line after each delimiter, so that line is deducted from the budget too.
            *budget = budget
                .checked_sub(count + MAX_SYNC_REPLY_BYTES)
                .ok_or_else(sync_error)?;
            if delimiter_index.is_some() {
                return Ok(());
            }
        }
    }

    async fn read_line(&mut self, max_bytes: usize) -> Result<Vec<u8>, GuestAgentError> {
        let mut line = Vec::new();
        let mut permit = None;
        loop {
            let bytes = self.fill().await?;
            let newline_index = bytes.iter().position(|byte| *byte == b'\n');
            let count = newline_index.map_or(bytes.len(), |index| index + 1);
            if line.len() + count > max_bytes {
                let reason = format!("it is longer than {max_bytes} bytes");
                return Err(GuestAgentError::InvalidReply(reason));
            }
            line.extend_from_slice(&bytes[..count]);
            self.stream.consume(count);
            if newline_index.is_some() {
                return Ok(line);
            }
            // A reply above `MAX_REPLY_BYTES` counts as large. Its permit is held until the line is complete.
            if line.len() > MAX_REPLY_BYTES && permit.is_none() {
                permit = LARGE_REPLIES.acquire().await.ok();
            }
        }
    }
}
