//! A thin client for QEMU's monitor protocol (QMP): the greeting, capability negotiation, commands with IDs,
//! and events.
//!
//! Unknown events and members are ignored, so the client works with old and new QEMU versions alike. A
//! connection has one owner and no background task. Events that arrive while a response is awaited are
//! queued. Beyond [`MAX_EVENTS`] the oldest are dropped, which is safe because an event only prompts the
//! owner to query the state again. The details of disk errors are kept apart, in [`BlockEvents`].

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::error::timed_out;
use crate::{HypervisorError, QmpErrorKind};

/// The maximum number of unread events.
const MAX_EVENTS: usize = 64;
/// The longest accepted line. The list of block nodes is megabytes long when many disks have many layers.
const MAX_LINE_BYTES: usize = 32 << 20;

/// What the events about disk errors have said.
#[derive(Debug, Default)]
pub(crate) struct BlockEvents {
    /// The reason of the last `BLOCK_IO_ERROR`, unless the disk was only full.
    pub(crate) io_error: Option<String>,
    /// The message of each `BLOCK_IMAGE_CORRUPTED`, by block node.
    pub(crate) corruptions: BTreeMap<String, String>,
}

impl BlockEvents {
    pub(crate) fn is_empty(&self) -> bool {
        self.io_error.is_none() && self.corruptions.is_empty()
    }

    pub(crate) fn note(&mut self, event: &Value) {
        let data = &event["data"];
        let text = |field: &str| data[field].as_str().unwrap_or_default().to_owned();
        if event["event"] == "BLOCK_IO_ERROR" && data["nospace"] != true {
            self.io_error = Some(text("reason"));
        } else if event["event"] == "BLOCK_IMAGE_CORRUPTED" && self.corruptions.len() < MAX_EVENTS {
            self.corruptions.insert(text("node-name"), text("msg"));
        }
    }
}

/// A connection to a monitor.
#[derive(Debug)]
pub(crate) struct Qmp {
    stream: BufReader<UnixStream>,
    /// The bytes of an incomplete line. They are stored here so that a cancelled read loses nothing.
    partial_line: Vec<u8>,
    events: VecDeque<String>,
    block_events: BlockEvents,
    next_id: u64,
    closed: bool,
}

fn monitor_error(message: impl Into<String>) -> HypervisorError {
    HypervisorError::Monitor(message.into())
}

impl Qmp {
    /// Performs the handshake on a new connection: reads the greeting and leaves negotiation mode.
    pub(crate) async fn negotiate(stream: UnixStream, time_limit: Duration) -> Result<Self, HypervisorError> {
        let mut qmp = Self {
            stream: BufReader::new(stream),
            partial_line: Vec::new(),
            events: VecDeque::new(),
            block_events: BlockEvents::default(),
            next_id: 0,
            closed: false,
        };
        let greeting = timeout(time_limit, qmp.read_message())
            .await
            .map_err(|_| timed_out("the greeting", time_limit))??;
        if greeting.get("QMP").is_none() {
            return Err(monitor_error("this is not a QMP socket"));
        }
        qmp.execute("qmp_capabilities", json!({}), time_limit).await?;
        Ok(qmp)
    }

    /// Runs a command and returns its `return` member.
    pub(crate) async fn execute(
        &mut self,
        command: &'static str,
        arguments: Value,
        time_limit: Duration,
    ) -> Result<Value, HypervisorError> {
        if self.closed {
            return Err(monitor_error("the connection is closed"));
        }
        self.next_id += 1;
        let id = self.next_id;
        let mut line = json!({ "execute": command, "arguments": arguments, "id": id })
            .to_string()
            .into_bytes();
        line.push(b'\n');
        let exchange = async {
            if let Err(error) = self.stream.get_mut().write_all(&line).await {
                self.closed = true;
                return Err(monitor_error(format!("send {command}: {error}")));
            }
            loop {
                let message = self.read_message().await?;
                if message.get("event").is_some() {
                    self.queue_event(&message);
                } else if message.get("id").and_then(Value::as_u64) == Some(id) {
                    return parse_response(command, &message);
                }
                // Otherwise this is a late response to a command that timed out, and it is discarded.
            }
        };
        timeout(time_limit, exchange)
            .await
            .map_err(|_| timed_out("a monitor command", time_limit))?
    }

    /// Sends a file descriptor for the next `getfd`. It is attached to a space character, which the monitor's
    /// parser skips.
    pub(crate) async fn send_file(
        &mut self,
        file: &File,
        time_limit: Duration,
    ) -> Result<(), HypervisorError> {
        let stream = self.stream.get_ref();
        let send = stream.async_io(Interest::WRITABLE, || {
            let descriptors = [file.as_raw_fd()];
            let control_messages = [ControlMessage::ScmRights(&descriptors)];
            sendmsg::<()>(
                stream.as_raw_fd(),
                &[IoSlice::new(b" ")],
                &control_messages,
                MsgFlags::MSG_NOSIGNAL,
                None,
            )
            .map_err(io::Error::from)
        });
        let sent = timeout(time_limit, send)
            .await
            .map_err(|_| timed_out("a monitor command", time_limit))?;
        sent.map_err(|error| monitor_error(format!("send a file descriptor: {error}")))?;
        Ok(())
    }

    /// Returns the name of the next event, or `None` once the connection is closed. This method is
    /// cancel-safe.
    pub(crate) async fn next_event(&mut self) -> Option<String> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Some(event);
            }
            if self.closed {
                return None;
            }
            match self.read_message().await {
                Ok(message) => self.queue_event(&message),
                Err(error) => {
                    tracing::debug!(%error, "monitor connection ended");
                    self.closed = true;
                }
            }
        }
    }

    /// Whether the connection has been closed or has failed.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Returns the disk errors that have been received since the last call.
    pub(crate) fn take_block_events(&mut self) -> BlockEvents {
        std::mem::take(&mut self.block_events)
    }

    fn queue_event(&mut self, message: &Value) {
        self.block_events.note(message);
        if let Some(event) = message.get("event").and_then(Value::as_str) {
            if self.events.len() == MAX_EVENTS {
                self.events.pop_front();
            }
            self.events.push_back(event.to_owned());
        }
    }

    async fn read_message(&mut self) -> Result<Value, HypervisorError> {
        loop {
            let read = self.stream.read_until(b'\n', &mut self.partial_line).await;
            match read {
                Ok(0) => {
                    self.closed = true;
                    return Err(monitor_error("the machine closed the connection"));
                }
                Ok(_) if self.partial_line.len() > MAX_LINE_BYTES => {
                    self.closed = true;
                    return Err(monitor_error("a message is too long"));
                }
                Ok(_) => {}
                Err(error) => {
                    self.closed = true;
                    return Err(monitor_error(format!("read: {error}")));
                }
            }
            // A line without a newline means that the stream has ended, which the next read reports.
            if self.partial_line.last() != Some(&b'\n') {
                continue;
            }
            let line = std::mem::take(&mut self.partial_line);
            if line.iter().all(u8::is_ascii_whitespace) {
                continue;
            }
            return serde_json::from_slice(&line)
                .map_err(|e| monitor_error(format!("unreadable message: {e}")));
        }
    }
}

fn parse_response(command: &'static str, message: &Value) -> Result<Value, HypervisorError> {
    if let Some(value) = message.get("return") {
        return Ok(value.clone());
    }
    let text = message
        .pointer("/error/desc")
        .and_then(Value::as_str)
        .unwrap_or("no reason given");
    Err(HypervisorError::Qmp {
        command,
        kind: QmpErrorKind::classify(text),
        description: text.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    const TIMEOUT: Duration = Duration::from_secs(2);
    const GREETING: &[u8] = b"{\"QMP\":{\"version\":{},\"capabilities\":[]}}\r\n";

    /// Connects to a fake monitor that responds to each command with the next entry of `script`.
    async fn with_script(script: Vec<&'static str>) -> Qmp {
        let (client_end, server_end) = UnixStream::pair().unwrap();
        let server = async move {
            let mut stream = BufReader::new(server_end);
            stream.get_mut().write_all(GREETING).await.unwrap();
            // The handshake is the command with ID 1, so the test's first command has ID 2.
            let mut replies = vec!["{\"return\":{},\"id\":1}\n"];
            replies.extend(script);
            for reply in replies {
                let mut line = String::new();
                stream.read_line(&mut line).await.unwrap();
                stream.get_mut().write_all(reply.as_bytes()).await.unwrap();
            }
            stream
        };
        let mut set = tokio::task::JoinSet::new();
        set.spawn(async move {
            let mut stream = server.await;
            // Keep the connection open until the client closes it.
            let mut rest = Vec::new();
            let _ = stream.read_to_end(&mut rest).await;
        });
        set.detach_all(); // The task ends when its socket closes.
        Qmp::negotiate(client_end, TIMEOUT).await.unwrap()
    }

    #[tokio::test]
    async fn events_before_a_response_are_queued_in_order() {
        // The monitor sends two events and a response to some other command before the real response.
        let mut qmp = with_script(vec![
            "{\"event\":\"RESET\",\"data\":{},\"timestamp\":{}}\n{\"event\":\"FROM_THE_FUTURE\"}\n\
             {\"return\":{\"late\":true},\"id\":999}\n{\"return\":{\"status\":\"running\"},\"id\":2}\n",
        ])
        .await;
        let status = qmp.execute("query-status", json!({}), TIMEOUT).await.unwrap();
        assert_eq!(status["status"], "running");
        assert_eq!(qmp.next_event().await.as_deref(), Some("RESET"));
        assert_eq!(qmp.next_event().await.as_deref(), Some("FROM_THE_FUTURE"));
    }

    #[tokio::test]
    async fn error_includes_the_monitor_description() {
        let mut qmp = with_script(vec![
            "{\"error\":{\"class\":\"GenericError\",\"desc\":\"no such device\"},\"id\":2}\n",
        ])
        .await;
        let error = qmp.execute("device_del", json!({}), TIMEOUT).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "monitor of the machine: device_del: no such device"
        );
    }

    #[tokio::test]
    async fn cancelled_read_loses_nothing_and_disconnect_is_detected() {
        let (client_end, mut server_end) = UnixStream::pair().unwrap();
        server_end.write_all(GREETING).await.unwrap();
        // Send the response to the handshake, and the first half of an event.
        server_end
            .write_all(b"{\"return\":{},\"id\":1}\n{\"event\":\"SHUT")
            .await
            .unwrap();
        let mut qmp = Qmp::negotiate(client_end, TIMEOUT).await.unwrap();

        // The timeout cancels the read in the middle of the event.
        let cancelled = timeout(Duration::from_millis(50), qmp.next_event()).await;
        assert!(cancelled.is_err());
        server_end.write_all(b"DOWN\"}\n").await.unwrap();
        assert_eq!(qmp.next_event().await.as_deref(), Some("SHUTDOWN"));

        drop(server_end);
        assert_eq!(qmp.next_event().await, None);
        assert!(qmp.is_closed());
    }

    #[tokio::test]
    async fn missing_greeting_times_out() {
        let (client_end, _server_end) = UnixStream::pair().unwrap();
        let error = Qmp::negotiate(client_end, Duration::from_millis(50))
            .await
            .unwrap_err();
        assert!(
            matches!(error, HypervisorError::Timeout { limit_ms: 50, .. }),
            "{error}"
        );
    }
}
