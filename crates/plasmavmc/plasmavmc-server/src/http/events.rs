//! Handler for `/v1/projects/{project}/events`.

use std::time::Duration;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::sse::{self, KeepAlive, Sse};
use futures::{Stream, StreamExt};
use hearth_api::{Path, Query};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::events::{Event, EventQuery, LAST_EVENT_ID_HEADER};
use plasmavmc_vms::App;
use plasmavmc_vms::project::event;

/// Interval of the keep-alive messages that stop proxies from closing an idle stream.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Stream project events
///
/// Server-sent events whose data is an `Event`, starting after the given event id or now. The stream ends after some
/// minutes; a client that reconnects with the last id misses nothing.
#[utoipa::path(
    get, path = "/v1/projects/{project}/events", operation_id = "follow_events", tag = "events",
    params(("project" = String, Path, description = "Name of the project"), EventQuery,
        ("Last-Event-ID" = Option<String>, Header, description = "Same as `after`; browsers send it automatically")),
    responses((status = 200, body = Event, content_type = "text/event-stream"))
)]
pub(super) async fn follow(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    Query(query): Query<EventQuery>,
    headers: HeaderMap,
) -> Result<Sse<impl Stream<Item = Result<sse::Event, axum::Error>> + use<>>, ApiError> {
    let last_event_id = headers.get(LAST_EVENT_ID_HEADER).and_then(|id| id.to_str().ok());
    let events = event::follow(&app, &ctx, &project, last_event_id.or(query.after.as_deref())).await?;
    let events = events.map(|item| {
        let item = item.map_err(axum::Error::new)?;
        let mut message = sse::Event::default();
        // The position becomes the event id, from which a client resumes the stream.
        if let Some(position) = item.position {
            message = message.id(position.to_string());
        }
        match item.event {
            Some(event) => message.json_data(event),
            // An item without an event only tells the client its position.
            None => Ok(message),
        }
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL)))
}
