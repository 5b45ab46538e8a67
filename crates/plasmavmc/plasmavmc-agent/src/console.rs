//! Serial consoles: one connection to the guest, any number of viewers, each with a bounded backlog.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use hearth_service::tasks::{Kind, Tasks};
use plasmavmc_hypervisor::ConsoleStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{broadcast, mpsc};

/// Amount of past output that a new viewer receives.
pub(crate) const HISTORY_BYTES: usize = 64 << 10;
/// Number of chunks by which a viewer may lag. Beyond that it loses output, and is notified of the gap.
const MAX_LAG_CHUNKS: usize = 256;
/// Number of input chunks queued for the guest. When the queue is full, viewers wait.
const MAX_INPUT_CHUNKS: usize = 64;
const READ_BYTES: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the VM is not running, so it has no console")]
pub(crate) struct NoConsole;

/// One viewer's attachment to a console.
#[derive(Debug)]
pub(crate) struct Viewer {
    /// The output from before the viewer attached.
    pub(crate) history: Bytes,
    /// All later output. No byte is lost or duplicated between `history` and this stream.
    pub(crate) output: broadcast::Receiver<Bytes>,
    /// Sends keystrokes to the guest.
    pub(crate) input: mpsc::Sender<Bytes>,
}

/// An open connection to a guest's serial port.
#[derive(Debug)]
struct Connection {
    history: VecDeque<u8>,
    output: broadcast::Sender<Bytes>,
    input: mpsc::Sender<Bytes>,
}

impl Connection {
    /// Whether `sender` is this connection's output channel, which identifies the connection.
    fn owns(&self, sender: &broadcast::Sender<Bytes>) -> bool {
        self.output.same_channel(sender)
    }

    fn publish(&mut self, chunk: Bytes) {
        self.history.extend(chunk.iter());
        let excess = self.history.len().saturating_sub(HISTORY_BYTES);
        self.history.drain(..excess);
        // Sending fails only if no viewer is attached.
        let _ = self.output.send(chunk);
    }
}

/// The console of one VM. It has no connection while the VM is not running.
#[derive(Debug, Clone, Default)]
pub(crate) struct Console(Arc<Mutex<Option<Connection>>>);

impl Console {
    /// Serves a new connection to the guest's serial port, replacing any previous one. The task ends when the
    /// guest closes the connection.
    pub(crate) fn connect(&self, stream: Box<dyn ConsoleStream>, history: Vec<u8>, tasks: &Tasks) {
        let (input, input_receiver) = mpsc::channel(MAX_INPUT_CHUNKS);
        let connection = Connection {
            history: history.into(),
            output: broadcast::channel(MAX_LAG_CHUNKS).0,
            input,
        };
        let output_sender = connection.output.clone();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(connection);
        let console = self.clone();
        let task_group = tasks.clone();
        tasks.spawn("console", Kind::Background, async move {
            tokio::select! {
                () = console.serve(stream, input_receiver, &output_sender) => {}
                () = task_group.stopping() => {}
            }
            let mut slot = console.0.lock().unwrap_or_else(PoisonError::into_inner);
            // Clear the slot unless a newer connection has replaced this one.
            if slot
                .as_ref()
                .is_some_and(|connection| connection.owns(&output_sender))
            {
                *slot = None;
            }
            Ok(())
        });
    }

    /// Attaches a new viewer.
    pub(crate) fn attach(&self) -> Result<Viewer, NoConsole> {
        let slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let connection = slot.as_ref().ok_or(NoConsole)?;
        Ok(Viewer {
            history: connection.history.iter().copied().collect(),
            output: connection.output.subscribe(),
            input: connection.input.clone(),
        })
    }

    /// Copies bytes in both directions, until the guest disconnects or a newer connection replaces this one.
    async fn serve(
        &self,
        stream: Box<dyn ConsoleStream>,
        mut input_receiver: mpsc::Receiver<Bytes>,
        output_sender: &broadcast::Sender<Bytes>,
    ) {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut buffer = vec![0; READ_BYTES];
        let output = async {
            // Read even without viewers, because a guest blocks when its console output is not consumed.
            while let Ok(n @ 1..) = reader.read(&mut buffer).await {
                let chunk = Bytes::copy_from_slice(buffer.get(..n).unwrap_or_default());
                let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
                match slot.as_mut() {
                    Some(connection) if connection.owns(output_sender) => connection.publish(chunk),
                    // This connection has been replaced.
                    _ => break,
                }
            }
        };
        let input = async {
            while let Some(chunk) = input_receiver.recv().await {
                if writer.write_all(&chunk).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = output => {}
            () = input => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::net::UnixStream;

    async fn read(viewer: &mut Viewer) -> Bytes {
        tokio::time::timeout(Duration::from_secs(5), viewer.output.recv())
            .await
            .unwrap()
            .unwrap()
    }

    #[tokio::test]
    async fn viewers_receive_history_and_live_output_and_can_send_input() {
        let tasks = Tasks::new();
        let console = Console::default();
        assert_eq!(console.attach().unwrap_err(), NoConsole);
        let (agent_end, mut guest) = UnixStream::pair().unwrap();
        console.connect(Box::new(agent_end), b"earlier ".to_vec(), &tasks);

        // The first viewer receives output live. A later viewer finds the same output in its history.
        let mut first = console.attach().unwrap();
        guest.write_all(b"boot").await.unwrap();
        assert_eq!(read(&mut first).await, "boot");
        let mut second = console.attach().unwrap();
        assert_eq!(second.history, "earlier boot");

        // Both viewers can type, and both see further output.
        for viewer in [&first, &second] {
            viewer.input.send(Bytes::from_static(b"x")).await.unwrap();
        }
        let mut typed = [0; 2];
        guest.read_exact(&mut typed).await.unwrap();
        guest.write_all(b"login").await.unwrap();
        assert_eq!(read(&mut first).await, "login");
        assert_eq!(read(&mut second).await, "login");

        // The console goes away once the guest disconnects.
        drop(guest);
        while console.attach().is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn guest_does_not_block_without_viewers_and_history_is_bounded() {
        let tasks = Tasks::new();
        let console = Console::default();
        let (agent_end, mut guest) = UnixStream::pair().unwrap();
        console.connect(Box::new(agent_end), Vec::new(), &tasks);
        let lines = vec![b'a'; 4 * HISTORY_BYTES];
        tokio::time::timeout(Duration::from_secs(10), guest.write_all(&lines))
            .await
            .unwrap()
            .unwrap();
        guest.write_all(b"end").await.unwrap();
        let mut viewer = console.attach().unwrap();
        while !viewer.history.ends_with(b"end") {
            tokio::time::sleep(Duration::from_millis(5)).await;
            viewer = console.attach().unwrap();
        }
        assert_eq!(viewer.history.len(), HISTORY_BYTES);
    }
}
