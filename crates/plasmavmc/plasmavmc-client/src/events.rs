//! A project's event stream, delivered as server-sent events (WHATWG HTML standard, section 9.2).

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

#[expect(deprecated, reason = "former names stay at their paths")]
pub use crate::deprecated::LAST_EVENT;

/// The request header with the id of the event after which the stream resumes.
pub const LAST_EVENT_ID_HEADER: &str = "last-event-id";
/// The connection is considered dead after this long without data. The server sends keep-alives more often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before reconnecting a stream that has ended.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Maximum length of a line. Longer lines are truncated.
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

/// A project's event stream. It reconnects automatically, without missing events.
pub struct Events {
    client: PlasmaClient,
    path: String,
    /// The response body of the current connection; `None` while disconnected.
    body: Option<BoxStream<'static, Result<Bytes, reqwest::Error>>>,
    parser: EventParser,
    /// The stream position (an event id) of the last event that was returned to the caller. The parser's own
    /// position can be further ahead.
    delivered_position: Option<String>,
    /// Whether a connection has been attempted, so that the next one must be delayed.
    has_tried_to_connect: bool,
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl PlasmaClient {
    /// Follows a project's events, starting after the event with id `after`, or with new events if it is
    /// `None`. No request is sent until the first call of [`Events::next`].
    #[must_use]
    pub fn events(&self, project: &Name, after: Option<String>) -> Events {
        Events {
            client: self.clone(),
            path: format!("/v1/projects/{project}/events"),
            body: None,
            parser: EventParser {
                position: after.clone(),
                ..EventParser::default()
            },
            delivered_position: after,
            has_tried_to_connect: false,
        }
    }
}

impl Events {
    /// Returns the id from which to resume after the last event that [`Events::next`] returned. Resuming from
    /// it may repeat some events.
    #[must_use]
    pub fn position(&self) -> Option<&str> {
        self.delivered_position.as_deref()
    }

    /// Waits for the next event. It can be called again after an error.
    ///
    /// # Errors
    /// [`ClientError`] if the server rejects the request or stays unreachable.
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            if let Some((event, position)) = self.parser.events.pop_front() {
                self.delivered_position = position;
                return Ok(event);
            }
            let Some(body) = &mut self.body else {
                self.open().await?;
                continue;
            };
            let chunk = tokio::time::timeout(IDLE_TIMEOUT, body.next()).await;
            match chunk {
                Ok(Some(Ok(bytes))) => self.parser.feed(&bytes),
                // The stream ended, failed or timed out. The next iteration reconnects.
                _ => self.body = None,
            }
        }
    }

    async fn open(&mut self) -> Result<(), ClientError> {
        let is_reconnect = self.has_tried_to_connect;
        self.has_tried_to_connect = true;
        if is_reconnect {
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
        self.parser.discard_partial_event();
        let mut request = self.client.rest.streaming_request(Method::GET, &self.path);
        if let Some(position) = &self.parser.position {
            request = request.header(LAST_EVENT_ID_HEADER, position);
        }
        // The streaming request has no overall timeout, but the response headers must arrive in time.
        let result = tokio::time::timeout(IDLE_TIMEOUT, self.client.send(request)).await;
        let response = result.map_err(|elapsed| self.client.transport_error(elapsed))??;
        self.body = Some(response.bytes_stream().boxed());
        Ok(())
    }
}

/// Incremental parser for server-sent events.
#[derive(Debug, Default)]
struct EventParser {
    /// The bytes of the current, unterminated line.
    partial_line: Vec<u8>,
    /// The `data` field of the event that is being received.
    data: String,
    /// The `id` field of the event that is being received.
    id: Option<String>,
    /// The id of the last complete event that had one. A new connection resumes after it.
    position: Option<String>,
    /// Parsed events that have not been returned yet, each with its position.
    events: VecDeque<(Event, Option<String>)>,
}

impl EventParser {
    /// Discards a partly received event. The server sends it again after reconnecting.
    fn discard_partial_event(&mut self) {
        self.partial_line.clear();
        self.data.clear();
        self.id = None;
    }

    fn feed(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            if byte != b'\n' {
                if self.partial_line.len() < MAX_LINE_BYTES {
                    self.partial_line.push(byte);
                }
                continue;
            }
            let line = std::mem::take(&mut self.partial_line);
            self.parse_line(String::from_utf8_lossy(&line).trim_end_matches('\r'));
        }
    }

    fn parse_line(&mut self, line: &str) {
        if line.is_empty() {
            // An empty line ends the event.
            if let Some(id) = self.id.take() {
                self.position = Some(id);
            }
            // Skip an event that cannot be decoded: it is of a kind that this version does not know.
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
    fn events_are_parsed_regardless_of_chunk_boundaries() {
        // The text has a comment, an id without data, an event with CRLF, an unknown event, an event with an
        // id, and a truncated event. An event without an id inherits the previous id as its position.
        let text = ": hello\n\nid: 7\n\ndata: \"reset\"\r\n\r\ndata: {\"unheard_of\":1}\n\n\
                    data: {\"gone\":\"0190d0c0-0000-7000-8000-000000000001\"}\nid: 9\n\ndata: \"res";
        for chunk_size in [1, 5, 1000] {
            let mut parser = EventParser::default();
            text.as_bytes()
                .chunks(chunk_size)
                .for_each(|chunk| parser.feed(chunk));
            let gone = "0190d0c0-0000-7000-8000-000000000001".parse().unwrap();
            let id = |position: &str| Some(position.to_owned());
            assert_eq!(
                parser.events,
                [(Event::Reset, id("7")), (Event::Gone(gone), id("9"))]
            );

            // After a reconnect, the truncated event is sent again in full.
            parser.discard_partial_event();
            parser.feed(b"data: \"reset\"\n\n");
            assert_eq!(parser.events.len(), 3);
        }
    }
}
