//! Streams the changes to a project's VMs and operations.
//!
//! Events are level-triggered: each carries the state of a VM or operation at the time it is sent, which is
//! at least as new as the change that caused it. Several changes in quick succession may produce a single
//! event.

use std::time::Duration;

use futures::stream::{self, Stream, StreamExt, TryStreamExt};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Kind;
use hearth_types::{Name, ProjectId};
use iam_client::OpContext;
use plasmavmc_client::events::Event;
use plasmavmc_store::changes::{ChangeRecord, Changed, Changes};
use plasmavmc_store::{Store, StoreError};
use tokio::sync::mpsc;

use crate::vm::invalid;
use crate::{App, wire};

/// Maximum number of concurrent event streams per server.
pub(crate) const MAX_FOLLOWERS: usize = 1000;
/// A stream is closed after this long, so that the client is authenticated again when it reconnects.
const MAX_LENGTH: Duration = Duration::from_secs(600);
/// Maximum number of batches buffered per stream. A slower client's stream is closed, and the client resumes
/// from the last event ID.
const MAX_WAITING: usize = 32;

/// An event and the position from which to resume after it. Only the last item of a batch has a position.
#[derive(Debug, Default)]
pub struct Told {
    pub event: Option<Event>,
    pub position: Option<i64>,
}

/// Turns a project's change log into batches of events.
struct Follower {
    store: Store,
    project: (ProjectId, Name),
    domain: String,
    changes: Changes,
}

/// The events caused by one change.
type Batch = Result<Vec<Told>, StoreError>;

/// Streams a project's events, starting after the event ID `after` or else from now.
pub async fn follow(
    app: &App,
    ctx: &OpContext,
    project: &str,
    after: Option<&str>,
) -> Result<impl Stream<Item = Result<Told, StoreError>> + Send + use<>, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.list", project)?;
    let after: Option<i64> = after.map(str::parse).transpose().map_err(|_| {
        invalid("the event id is not a number").hint("pass the id of the last event, or omit it")
    })?;
    let permit = app.followers().clone().try_acquire_owned().map_err(|_| {
        let message = format!("this server has reached its limit of {MAX_FOLLOWERS} event streams");
        ApiError::new(ErrorKind::ResourceExhausted, message).hint("use another server or try again later")
    })?;
    let (now, last) = scope.store.revision(scope.project.id).await?;
    // A position in the future must come from another Chainfire cluster, so the client has to reset.
    let known = after.filter(|after| (0..=now).contains(after));
    let event = (after != known).then_some(Event::Reset);
    // If nothing has changed since that position, start from now. This works even if Chainfire has compacted
    // that revision.
    let known = known.filter(|known| *known < last);
    let begin = Told {
        event,
        position: known.is_none().then_some(now),
    };
    let follower = Follower {
        store: scope.store.clone(),
        project: (scope.project.id, scope.project.name.clone()),
        domain: app.config().domain.clone(),
        changes: scope.store.changes(scope.project.id, known.unwrap_or(now)),
    };
    // Read changes from Chainfire immediately, however slow the client is. Unread changes would fill the
    // server's single connection to Chainfire and block all other responses.
    let (tell, told) = mpsc::channel(MAX_WAITING);
    let tasks = app.tasks().clone();
    app.tasks()
        .spawn("events of a project", Kind::Background, async move {
            tokio::select! {
                () = follower.tell(&tell) => {}
                () = tell.closed() => {}
                () = tokio::time::sleep(MAX_LENGTH) => {}
                () = tasks.stopping() => {}
            }
            Ok(())
        });
    // Buffered batches use memory too, so the permit is held until they have been read.
    let batches = stream::unfold((told, permit), |(mut told, permit)| async move {
        let batch: Batch = told.recv().await?;
        Some((batch, (told, permit)))
    });
    let events = batches
        .map_ok(|batch| stream::iter(batch.into_iter().map(Ok::<_, StoreError>)))
        .try_flatten();
    Ok(stream::iter([Ok(begin)]).chain(events))
}

impl Follower {
    async fn next(&mut self) -> Batch {
        let (position, events) = match self.changes.next().await? {
            Changed::These(revision, change) => {
                let events = events(&self.store, &self.project, &self.domain, &change).await?;
                (revision, events)
            }
            Changed::Forgotten => {
                let (now, _) = self.store.revision(self.project.0).await?;
                self.changes = self.store.changes(self.project.0, now);
                (now, vec![Event::Reset])
            }
        };
        let told = |event| Told {
            event: Some(event),
            position: None,
        };
        let mut batch: Vec<Told> = events.into_iter().map(told).collect();
        if let Some(last) = batch.last_mut() {
            last.position = Some(position);
        }
        Ok(batch)
    }

    /// Forwards batches until an error occurs or the channel is full.
    async fn tell(mut self, to: &mpsc::Sender<Batch>) {
        loop {
            let batch = self.next().await;
            let failed = batch.is_err();
            if to.try_send(batch).is_err() || failed {
                return;
            }
        }
    }
}

async fn events(
    store: &Store,
    (id, name): &(ProjectId, Name),
    domain: &str,
    change: &ChangeRecord,
) -> Result<Vec<Event>, StoreError> {
    let mut events = Vec::new();
    for operation in &change.operations {
        if let Some(found) = store.operation(*id, *operation).await? {
            events.push(Event::Operation(Box::new(wire::operation(&found.value, name))));
        }
    }
    for vm in &change.vms {
        events.push(match store.vm(*id, *vm).await? {
            Some(view) => Event::Vm(Box::new(wire::vm(&view, domain).vm)),
            None => Event::Gone(*vm),
        });
    }
    Ok(events)
}
