//! The exchange that opens a connection: the sender says who it is, and the receiver admits or refuses it.

use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::Bytes;
use hearth_service::raw::{MARKER, RawStream};
use hearth_service::socket::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::sockets::{Attachment, Direction, TrafficMonitor};
use crate::{HostHandle, NodeId};

/// Names the protocol and its version. Both sides send it first.
const PROTOCOL: [u8; 8] = [MARKER, b'r', b'a', b'f', b't', b'/', b'1', b'\n'];
const MAX_GREETING_BYTES: usize = 64 << 10;
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// A sender whose messages are accepted.
pub struct AdmittedPeer {
    /// The only node whose messages the connection may carry.
    pub id: NodeId,
    pub max_message_bytes: usize,
    pub monitor: TrafficMonitor,
}

impl std::fmt::Debug for AdmittedPeer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AdmittedPeer")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// The receiver's response to a greeting.
pub(super) enum GreetingResponse {
    Admitted,
    Refused(String),
    /// The receiver answered in another protocol, as release 42771329 does.
    Unsupported,
}

async fn write_greeting(stream: &mut dyn Stream, content: &[u8]) -> io::Result<()> {
    let length = u32::try_from(content.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&PROTOCOL[..], &length.to_le_bytes(), content].concat())
        .await?;
    stream.flush().await
}

/// Returns `None` if the other side speaks another protocol.
async fn read_greeting(stream: &mut dyn Stream) -> io::Result<Option<Vec<u8>>> {
    let read = async {
        let mut protocol = [0; PROTOCOL.len()];
        stream.read_exact(&mut protocol).await?;
        if protocol != PROTOCOL {
            return Ok(None);
        }
        let length = stream.read_u32_le().await? as usize;
        if length > MAX_GREETING_BYTES {
            return Err(io::Error::new(ErrorKind::InvalidData, "the greeting is too long"));
        }
        let mut content = vec![0; length];
        stream.read_exact(&mut content).await?;
        Ok(Some(content))
    };
    timeout(GREETING_TIMEOUT, read).await?
}

pub(super) async fn greet(stream: &mut RawStream, greeting: &[u8]) -> io::Result<GreetingResponse> {
    write_greeting(stream.as_stream(), greeting).await?;
    Ok(match read_greeting(stream.as_stream()).await? {
        None => GreetingResponse::Unsupported,
        Some(refusal) if refusal.is_empty() => GreetingResponse::Admitted,
        Some(refusal) => GreetingResponse::Refused(String::from_utf8_lossy(&refusal).into_owned()),
    })
}

/// Passes the messages of an accepted connection to the host, until the connection ends or the future is
/// dropped. `admit` gets the sender's greeting. Its error, which must not be empty, is sent to the sender.
pub async fn receive(
    raft: &HostHandle,
    stream: RawStream,
    admit: impl FnOnce(Bytes) -> Result<AdmittedPeer, String>,
) {
    let error = match accept(raft, stream, admit).await {
        Ok(mut attachment) => attachment.closed().await,
        Err(error) => error,
    };
    tracing::debug!(%error, "a peer's connection ended");
}

async fn accept(
    raft: &HostHandle,
    mut stream: RawStream,
    admit: impl FnOnce(Bytes) -> Result<AdmittedPeer, String>,
) -> io::Result<Attachment> {
    let greeting = read_greeting(stream.as_stream()).await?;
    let greeting = greeting.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "an unknown protocol"))?;
    match admit(greeting.into()) {
        Ok(peer) => {
            write_greeting(stream.as_stream(), &[]).await?;
            let direction = Direction::Inbound {
                max_message_bytes: peer.max_message_bytes,
            };
            Attachment::new(raft, stream, peer.id, direction, peer.monitor)
        }
        Err(refusal) => {
            write_greeting(stream.as_stream(), refusal.as_bytes()).await?;
            Err(io::Error::new(ErrorKind::PermissionDenied, refusal))
        }
    }
}
