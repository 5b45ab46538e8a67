//! VNC and backup streams between this node and a client. They are carried over a console channel to the
//! *hub*, the control plane's endpoint for agents, which relays them.

use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::open_console::Tunnel;
use plasmavmc_client::agent::{Backup, ConsoleChunk, OpenConsole};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Streaming;

use crate::node::Node;
use crate::transfer::export_to_file;

/// Maximum size of a chunk that is sent to the hub.
const CHUNK_BYTES: usize = 64 << 10;
/// How long to wait for the peer to accept a chunk or to close the stream.
const PEER_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends chunks to the hub.
struct ChunkSender<'a> {
    queue: mpsc::Sender<ConsoleChunk>,
    console_id: &'a str,
}

impl ChunkSender<'_> {
    async fn send_data(&self, data: Vec<u8>) -> Result<(), String> {
        self.send(data, String::new()).await
    }

    async fn send_error(&self, error: String) -> Result<(), String> {
        self.send(Vec::new(), error).await
    }

    async fn send(&self, data: Vec<u8>, error: String) -> Result<(), String> {
        let chunk = ConsoleChunk {
            console_id: self.console_id.to_owned(),
            data,
            error,
        };
        self.queue
            .send_timeout(chunk, PEER_TIMEOUT)
            .await
            .map_err(|_| "the client is not reading".to_owned())
    }

    /// Sends everything that `reader` yields.
    async fn send_all(&self, mut reader: impl AsyncRead + Unpin) -> Result<(), String> {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            if reader.read_buf(&mut chunk).await.map_err(|e| e.to_string())? == 0 {
                return Ok(());
            }
            self.send_data(chunk).await?;
        }
    }
}

/// Serves a tunnel until either side closes it.
pub(crate) async fn serve(
    node: &Node,
    outbound: mpsc::Sender<ConsoleChunk>,
    mut inbound: Streaming<ConsoleChunk>,
    open: &OpenConsole,
    tunnel: &Tunnel,
) -> Result<(), String> {
    let outbound = ChunkSender {
        queue: outbound,
        console_id: &open.console_id,
    };
    let outcome = match tunnel {
        Tunnel::Screen(_) => serve_vnc(node, &open.vm_id, &outbound, &mut inbound).await,
        Tunnel::Backup(request) => serve_backup(node, open, request, &outbound, &mut inbound).await,
    };
    if let Err(reason) = outcome {
        outbound.send_error(reason).await?;
    }
    drop(outbound);
    // Wait for the hub to close the stream, because closing it first would discard the data still in flight.
    let _ = timeout(PEER_TIMEOUT, wait_for_close(&mut inbound)).await;
    Ok(())
}

/// Discards incoming data until the hub closes the stream.
async fn wait_for_close(inbound: &mut Streaming<ConsoleChunk>) {
    copy_inbound(inbound, tokio::io::sink()).await;
}

async fn copy_inbound(inbound: &mut Streaming<ConsoleChunk>, mut writer: impl AsyncWrite + Unpin) {
    while let Ok(Some(chunk)) = inbound.message().await {
        if writer.write_all(&chunk.data).await.is_err() {
            return;
        }
    }
}

async fn serve_vnc(
    node: &Node,
    vm_id: &str,
    outbound: &ChunkSender<'_>,
    inbound: &mut Streaming<ConsoleChunk>,
) -> Result<(), String> {
    let (reader, writer) = tokio::io::split(node.open_vnc(vm_id).await?);
    tokio::select! {
        result = outbound.send_all(reader) => result,
        () = copy_inbound(inbound, writer) => Ok(()),
    }
}

/// Exports a disk to a file, and sends the file's length as a big-endian `u64`, followed by its contents.
async fn serve_backup(
    node: &Node,
    open: &OpenConsole,
    request: &Backup,
    outbound: &ChunkSender<'_>,
    inbound: &mut Streaming<ConsoleChunk>,
) -> Result<(), String> {
    let file = tokio::select! {
        file = Box::pin(export_to_file(node, open, request)) => file.map_err(|error| chain(&error))?,
        () = wait_for_close(inbound) => return Ok(()),
    };
    let length = file.metadata().map_err(|e| e.to_string())?.len();
    outbound.send_data(length.to_be_bytes().into()).await?;
    outbound.send_all(tokio::fs::File::from_std(file)).await
}
