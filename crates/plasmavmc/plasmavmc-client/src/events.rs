//! What happens in a project, as server-sent events (the WHATWG's HTML standard, section 9.2).

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use hearth_types::{Name, VmId};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::rest::{ClientError, PlasmaClient};
use crate::types::{Operation, Vm};

/// The header that says after which event to go on.
pub const LAST_EVENT: &str = "last-event-id";
/// A server that is silent for so long is gone: it gives a sign of life more often.
const SILENCE: Duration = Duration::from_secs(60);
/// Pause before a stream that has ended is opened again.
const PAUSE: Duration = Duration::from_millis(500);
/// Longest line that is read.
const MAX_LINE_BYTES: usize = 4 << 20;

/// A change in a project. New kinds may be added; ignore those that you do not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// The current state of a VM.
    Vm(Box<Vm>),
    /// The current state of an operation.
    Operation(Box<Operation>),
    /// The VM with this identifier was deleted.
    #[schema(value_type = String, format = Uuid)]
    Gone(VmId),
    /// The history after the given event id is no longer available; list everything again.
    Reset,
}

/// Where an event stream starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct EventQuery {
    /// Id of the last event received. Default: only new events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// The events of a project. A connection that ends is made anew, and nothing is missed.
pub struct Events {
    client: PlasmaClient,
    path: String,
    body: Option<BoxStream<'static, Result<Bytes, reqwest::Error>>>,
    lines: Lines,
    told: Option<String>,
    begun: bool,
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl PlasmaClient {
    /// Follows a project, after the event with this id or from now on. Nothing is sent before the first [`Events::next`].
    #[must_use]
    pub fn events(&self, project: &Name, after: Option<String>) -> Events {
        Events {
            client: self.clone(),
            path: format!("/v1/projects/{project}/events"),
            body: None,
            lines: Lines {
                position: after.clone(),
                ..Lines::default()
            },
            told: after,
            begun: false,
        }
    }
}

impl Events {
    /// Where to go on after the last event that [`Events::next`] gave. Some before it may come again.
    #[must_use]
    pub fn position(&self) -> Option<&str> {
        self.told.as_deref()
    }

    /// Waits for the next event. After an error it can be called again.
    ///
    /// # Errors
    /// [`ClientError`] when the server refuses, or cannot be reached for a while.
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            if let Some((event, position)) = self.lines.events.pop_front() {
                self.told = position;
                return Ok(event);
            }
            let Some(body) = &mut self.body else {
                self.open().await?;
                continue;
            };
            let part = tokio::time::timeout(SILENCE, body.next()).await;
            match part {
                Ok(Some(Ok(bytes))) => self.lines.feed(&bytes),
                _ => self.body = None,
            }
        }
    }

    async fn open(&mut self) -> Result<(), ClientError> {
        if std::mem::replace(&mut self.begun, true) {
            tokio::time::sleep(PAUSE).await;
        }
        self.lines.forget_half();
        let mut request = self.client.rest.streaming_request(Method::GET, &self.path);
        if let Some(position) = &self.lines.position {
            request = request.header(LAST_EVENT, position);
        }
        // The call itself has no end, but its answer begins soon.
        let sent = tokio::time::timeout(SILENCE, self.client.send(request)).await;
        let response = sent.map_err(|silent| self.client.transport(silent))??;
        self.body = Some(response.bytes_stream().boxed());
        Ok(())
    }
}

/// Reads the lines of a stream.
#[derive(Debug, Default)]
struct Lines {
    /// Of the line that has not ended.
    rest: Vec<u8>,
    data: String,
    id: Option<String>,
    /// Of the last event that was read.
    position: Option<String>,
    /// Those that nobody has taken yet, each with its position.
    events: VecDeque<(Event, Option<String>)>,
}

impl Lines {
    /// What was cut off comes again.
    fn forget_half(&mut self) {
        self.rest.clear();
        self.data.clear();
        self.id = None;
    }

    fn feed(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if byte != b'\n' {
                if self.rest.len() < MAX_LINE_BYTES {
                    self.rest.push(byte);
                }
                continue;
            }
            let line = std::mem::take(&mut self.rest);
            self.line(String::from_utf8_lossy(&line).trim_end_matches('\r'));
        }
    }

    fn line(&mut self, line: &str) {
        if line.is_empty() {
            if let Some(id) = self.id.take() {
                self.position = Some(id);
            }
            // One that cannot be read is of a kind that this version does not know.
            if let Ok(event) = crate::TOLERANCE.decode(self.data.as_bytes()) {
                self.events.push_back((event, self.position.clone()));
            }
            self.data.clear();
        } else if let Some((field, value)) = line.split_once(':') {
            let value = value.strip_prefix(' ').unwrap_or(value);
            match field {
                "data" => self.data.push_str(value),
                "id" => self.id = Some(value.to_owned()),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_read_however_they_are_cut() {
        let text = ": hello\n\nid: 7\n\ndata: \"reset\"\r\n\r\ndata: {\"unheard_of\":1}\n\n\
                    data: {\"gone\":\"0190d0c0-0000-7000-8000-000000000001\"}\nid: 9\n\ndata: \"res";
        for size in [1, 5, 1000] {
            let mut lines = Lines::default();
            text.as_bytes().chunks(size).for_each(|part| lines.feed(part));
            let gone = "0190d0c0-0000-7000-8000-000000000001".parse().unwrap();
            let at = |position: &str| Some(position.to_owned());
            assert_eq!(
                lines.events,
                [(Event::Reset, at("7")), (Event::Gone(gone), at("9"))]
            );
            lines.forget_half();
            lines.feed(b"data: \"reset\"\n\n");
            assert_eq!(lines.events.len(), 3);
        }
    }
}
