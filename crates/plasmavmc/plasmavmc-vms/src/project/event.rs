//! Streams the changes to a project's VMs and operations.
//!
//! Events are level-triggered: each carries the state of a VM or operation at the time it is sent, which is
//! at least as new as the change that caused it. Several changes in quick succession may produce a single
//! event.
//!
//! An event's ID, also called its *position*, is a Chainfire revision. [`Event::Reset`] tells the client that
//! events were lost, so that it must list everything again.

use std::time::Duration;

use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Kind;
use hearth_types::{Name, ProjectId};
use iam_client::OpContext;
use plasmavmc_client::events::Event;
use plasmavmc_store::db::changes::ChangeRecord;
use plasmavmc_store::project::watch::{ChangeFeedItem, ChangeWatcher};
use plasmavmc_store::{Store, StoreError};
use tokio::sync::mpsc;

use crate::app::MAX_EVENT_STREAMS;
use crate::error::invalid;
use crate::{App, wire};

/// A stream is closed after this long, so that the client is authenticated again when it reconnects.
const MAX_STREAM_DURATION: Duration = Duration::from_secs(600);
/// Maximum number of batches buffered per stream. A slower client's stream is closed, and the client resumes
/// from the last event ID.
const MAX_BUFFERED_BATCHES: usize = 32;

/// An event and the position from which to resume after it. Only the last item of a batch has a position. The
/// first item of a stream may have no event.
#[derive(Debug, Default)]
pub struct EventStreamItem {
    pub event: Option<Event>,
    pub position: Option<i64>,
}

/// Turns a project's change log into batches of events.
struct EventProducer {
    store: Store,
    project_id: ProjectId,
    project_name: Name,
    domain: String,
    changes: ChangeWatcher,
}

/// The events caused by one change.
type Batch = Result<Vec<EventStreamItem>, StoreError>;

/// Streams a project's events, starting after the event ID `after` or else from now.
pub async fn follow(
    app: &App,
    ctx: &OpContext,
    project: &str,
    after: Option<&str>,
) -> Result<impl Stream<Item = Result<EventStreamItem, StoreError>> + Send + use<>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.list", project)?;
    let after: Option<i64> = after.map(str::parse).transpose().map_err(|_| {
        invalid("the event id is not a number").hint("pass the id of the last event, or omit it")
    })?;
    let permit = app
        .event_stream_permits()
        .clone()
        .try_acquire_owned()
        .map_err(|_| {
            let message = format!("this server has reached its limit of {MAX_EVENT_STREAMS} event streams");
            ApiError::new(ErrorKind::ResourceExhausted, message).hint("use another server or try again later")
        })?;

    // By default the stream starts from now, and tells the client that position at once. That also serves a
    // client that has missed no change, even if Chainfire has compacted the revision in `after`.
    let (current_revision, last_change_revision) = scope.store.revision(scope.project.id).await?;
    let mut start_revision = current_revision;
    let mut first_item = EventStreamItem {
        event: None,
        position: Some(current_revision),
    };
    if let Some(after) = after {
        if !(0..=current_revision).contains(&after) {
            // A position in the future must come from another Chainfire cluster.
            first_item.event = Some(Event::Reset);
        } else if after < last_change_revision {
            // The client has missed changes, so it keeps its position and gets them first.
            start_revision = after;
            first_item.position = None;
        }
    }
    let producer = EventProducer {
        store: scope.store.clone(),
        project_id: scope.project.id,
        project_name: scope.project.name.clone(),
        domain: app.config().domain.clone(),
        changes: scope
            .store
            .watch_project_changes(scope.project.id, start_revision),
    };

    // Read changes from Chainfire immediately, however slow the client is. Unread changes would fill the
    // server's single connection to Chainfire and block all other responses.
    let (sender, receiver) = mpsc::channel(MAX_BUFFERED_BATCHES);
    let tasks = app.tasks().clone();
    app.tasks()
        .spawn("events of a project", Kind::Background, async move {
            tokio::select! {
                () = producer.forward(&sender) => {}
                () = sender.closed() => {}
                () = tokio::time::sleep(MAX_STREAM_DURATION) => {}
                () = tasks.stopping() => {}
            }
            Ok(())
        });

    // Buffered batches use memory too. The permit is part of the stream's state, so it is held until the
    // stream is dropped or has ended.
    let batches = stream::unfold((receiver, permit), |(mut receiver, permit)| async move {
        let batch: Batch = receiver.recv().await?;
        Some((batch, (receiver, permit)))
    });
    let events = batches
        .map_ok(|batch| stream::iter(batch.into_iter().map(Ok::<_, StoreError>)))
        .try_flatten();
    Ok(stream::iter([Ok(first_item)]).chain(events))
}

impl EventProducer {
    async fn next(&mut self) -> Batch {
        let (position, events) = match self.changes.next().await? {
            ChangeFeedItem::Batch(revision, change) => {
                let events = events_of_change(
                    &self.store,
                    self.project_id,
                    &self.project_name,
                    &self.domain,
                    &change,
                )
                .await?;
                (revision, events)
            }
            // Changes were lost, so the stream continues from now.
            ChangeFeedItem::Compacted => {
                let (current_revision, _) = self.store.revision(self.project_id).await?;
                self.changes = self
                    .store
                    .watch_project_changes(self.project_id, current_revision);
                (current_revision, vec![Event::Reset])
            }
        };
        let to_item = |event| EventStreamItem {
            event: Some(event),
            position: None,
        };
        let mut batch: Vec<EventStreamItem> = events.into_iter().map(to_item).collect();
        if let Some(last) = batch.last_mut() {
            last.position = Some(position);
        }
        Ok(batch)
    }

    /// Forwards batches until an error occurs or the channel is full.
    async fn forward(mut self, sender: &mpsc::Sender<Batch>) {
        loop {
            let batch = self.next().await;
            let failed = batch.is_err();
            if sender.try_send(batch).is_err() || failed {
                return;
            }
        }
    }
}

/// Reads the current state of the operations and VMs that `change` names.
async fn events_of_change(
    store: &Store,
    project_id: ProjectId,
    project_name: &Name,
    domain: &str,
    change: &ChangeRecord,
) -> Result<Vec<Event>, StoreError> {
    let mut events = Vec::new();
    for operation in &change.operations {
        if let Some(stored) = store.operation(project_id, *operation).await? {
            let operation = wire::operation(&stored.value, project_name);
            events.push(Event::Operation(Box::new(operation)));
        }
    }
    for vm in &change.vms {
        events.push(match store.vm(project_id, *vm).await? {
            Some(view) => Event::Vm(Box::new(wire::vm(&view, domain).vm)),
            None => Event::Gone(*vm),
        });
    }
    Ok(events)
}
