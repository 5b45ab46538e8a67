//! VNC and backup streams, carried over the console channel.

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
const PIECE: usize = 64 << 10;
/// How long to wait for the peer to accept a chunk or to close the stream.
const SILENCE: Duration = Duration::from_secs(120);

/// Sends chunks to the hub. The second field is the console id.
struct Out<'a>(mpsc::Sender<ConsoleChunk>, &'a str);

impl Out<'_> {
    async fn send(&self, data: Vec<u8>, error: String) -> Result<(), String> {
        let chunk = ConsoleChunk {
            console_id: self.1.to_owned(),
            data,
            error,
        };
        self.0
            .send_timeout(chunk, SILENCE)
            .await
            .map_err(|_| "the client is not reading".to_owned())
    }

    /// Sends everything that `from` yields.
    async fn pour(&self, mut from: impl AsyncRead + Unpin) -> Result<(), String> {
        loop {
            let mut piece = Vec::with_capacity(PIECE);
            if from.read_buf(&mut piece).await.map_err(|e| e.to_string())? == 0 {
                return Ok(());
            }
            self.send(piece, String::new()).await?;
        }
    }
}

/// Serves a tunnel until either side closes it.
pub(crate) async fn serve(
    node: &Node,
    out: mpsc::Sender<ConsoleChunk>,
    mut inbound: Streaming<ConsoleChunk>,
    open: &OpenConsole,
    tunnel: &Tunnel,
) -> Result<(), String> {
    let out = Out(out, &open.console_id);
    let outcome = match tunnel {
        Tunnel::Screen(_) => screen(node, &open.vm_id, &out, &mut inbound).await,
        Tunnel::Backup(wanted) => back_up(node, open, wanted, &out, &mut inbound).await,
    };
    if let Err(why) = outcome {
        out.send(Vec::new(), why).await?;
    }
    drop(out);
    // Wait for the hub to close the stream, because closing it first would discard the data still in flight.
    let _ = timeout(SILENCE, drain(&mut inbound, tokio::io::sink())).await;
    Ok(())
}

async fn drain(inbound: &mut Streaming<ConsoleChunk>, mut to: impl AsyncWrite + Unpin) {
    while let Ok(Some(chunk)) = inbound.message().await {
        if to.write_all(&chunk.data).await.is_err() {
            return;
        }
    }
}

async fn screen(
    node: &Node,
    vm_id: &str,
    out: &Out<'_>,
    inbound: &mut Streaming<ConsoleChunk>,
) -> Result<(), String> {
    let (from, to) = tokio::io::split(node.screen(vm_id).await?);
    tokio::select! {
        poured = out.pour(from) => poured,
        () = drain(inbound, to) => Ok(()),
    }
}

/// Exports a disk to a file, and sends the file's length as a big-endian `u64`, followed by its contents.
async fn back_up(
    node: &Node,
    open: &OpenConsole,
    wanted: &Backup,
    out: &Out<'_>,
    inbound: &mut Streaming<ConsoleChunk>,
) -> Result<(), String> {
    let file = tokio::select! {
        file = Box::pin(export_to_file(node, open, wanted)) => file.map_err(|error| chain(&error))?,
        () = drain(inbound, tokio::io::sink()) => return Ok(()),
    };
    let length = file.metadata().map_err(|e| e.to_string())?.len();
    out.send(length.to_be_bytes().into(), String::new()).await?;
    out.pour(tokio::fs::File::from_std(file)).await
}
