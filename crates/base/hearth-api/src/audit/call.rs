//! The record of one request, from its start to its result.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use axum::http::StatusCode;
use chainfire_client::Op;
use hearth_service::clock::now_ms;
use hearth_service::error::ApiError;
use iam_client::access::RequestAccess;
use iam_client::wire::AuditResult;
use iam_client::{Actor, ProjectRef};

use super::{Event, Outbox};

const ANONYMOUS: &str = "anonymous";

tokio::task_local! {
    static CURRENT: AuditedCall;
}

/// What is known of a request before its handler runs.
#[derive(Debug, Default)]
pub struct Origin {
    /// The OpenAPI operation ID.
    pub operation: String,
    /// The resource in its path.
    pub target: String,
    /// The project in its path.
    pub project: Option<ProjectRef>,
    /// The client's address.
    pub address: Option<IpAddr>,
    /// The request's ID.
    pub request_id: String,
    /// Whether it deletes something.
    pub deletes: bool,
}

/// A request that gets an audit record.
#[derive(Clone, Debug)]
pub struct AuditedCall(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    outbox: Outbox,
    access: RequestAccess,
    origin: Origin,
    created: OnceLock<String>,
    /// The handler records a success itself.
    recorded: AtomicBool,
    finished: AtomicBool,
}

/// The request that this task handles.
#[must_use]
pub fn current() -> Option<AuditedCall> {
    CURRENT.try_with(AuditedCall::clone).ok()
}

/// Admits the current request. Only handlers that authenticate in their own way need to call it.
///
/// # Errors
/// 429 while too many of the caller's records wait for Aegis.
#[hearth_service::boxed]
pub async fn admit() -> Result<(), ApiError> {
    let Some(call) = current() else { return Ok(()) };
    let admitted = call.0.outbox.admit(&call.0.access, call.0.origin.deletes).await;
    admitted.inspect_err(|_| call.0.finished.store(true, Relaxed))
}

/// The record of the current request's success, if it is `operation`. The handler must commit it with its change, which saves
/// the frame's own write.
#[must_use]
pub fn in_transaction(operation: &str, status: StatusCode) -> Option<PendingRecord> {
    let call =
        current().filter(|call| call.0.origin.operation == operation && call.0.created.get().is_some())?;
    let record = call.pending(status)?;
    call.mark_recorded();
    Some(record)
}

/// A record that a handler commits with its change.
#[derive(Debug)]
pub struct PendingRecord {
    outbox: Outbox,
    tenant: String,
    event: Event,
}

impl PendingRecord {
    /// The writes of one transaction's records, at most one for each. Those of one tenant share a key.
    pub fn writes<'a>(records: impl IntoIterator<Item = &'a Self>) -> Vec<Op> {
        let mut records = records.into_iter().peekable();
        let Some(&first) = records.peek() else {
            return Vec::new();
        };
        first
            .outbox
            .puts(records.map(|record| (record.tenant.as_str(), &record.event)))
    }
}

fn credential(actor: &Actor) -> String {
    match (actor.workload(), actor.expires_s(), actor.api_key()) {
        (Some(_), ..) => "certificate".to_owned(),
        (None, None, _) => "tsig-key".to_owned(),
        (None, _, Some(key)) => format!("key/{key}"),
        (None, _, None) => "token".to_owned(),
    }
}

impl AuditedCall {
    /// Begins the record.
    #[must_use]
    pub fn new(outbox: &Outbox, access: RequestAccess, origin: Origin) -> Self {
        Self(Arc::new(Inner {
            outbox: outbox.clone(),
            access,
            origin,
            created: OnceLock::new(),
            recorded: AtomicBool::new(false),
            finished: AtomicBool::new(false),
        }))
    }

    /// Runs `work` as the [`current`] request.
    pub fn observe<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), self.0.access.observe(work))
    }

    /// The caller and its checks.
    #[must_use]
    pub fn access(&self) -> &RequestAccess {
        &self.0.access
    }

    /// Whether it deletes something.
    #[must_use]
    pub fn deletes(&self) -> bool {
        self.0.origin.deletes
    }

    /// The record of a success, for the handler to commit with its change. It then calls [`Self::mark_recorded`].
    #[must_use]
    pub fn pending(&self, status: StatusCode) -> Option<PendingRecord> {
        Some(PendingRecord {
            outbox: self.0.outbox.clone(),
            tenant: self.0.access.tenant()?,
            event: self.event(Some(status)),
        })
    }

    /// Says that the handler has recorded its change itself.
    pub fn mark_recorded(&self) {
        self.0.recorded.store(true, Relaxed);
    }

    pub(crate) fn created(&self) -> &OnceLock<String> {
        &self.0.created
    }

    /// The record, if the request ends with `status`. `None`: the client has disconnected.
    #[must_use]
    pub fn event(&self, status: Option<StatusCode>) -> Event {
        let Inner {
            access,
            origin,
            created,
            ..
        } = &*self.0;
        let actor = access.actor();
        let granted = access.granted();
        let denied = access.denied();
        let status = status.map(|status| status.as_u16());
        let (result, permission) = match status {
            Some(..400) => (AuditResult::Success, granted),
            Some(401 | 403) => (AuditResult::Denied, denied.or(granted)),
            // What the caller may not see is reported to it as missing.
            Some(404) if granted.is_none() && denied.is_some() => (AuditResult::Denied, denied),
            Some(400..500) => (AuditResult::Failure, granted),
            _ => (AuditResult::Unknown, granted),
        };
        let mut event = Event {
            time_ms: now_ms(),
            actor: actor
                .as_ref()
                .map_or_else(|| ANONYMOUS.to_owned(), |actor| actor.subject().to_string()),
            actor_name: actor.as_ref().map_or(ANONYMOUS, Actor::name).to_owned(),
            credential: actor.as_ref().map(credential).unwrap_or_default(),
            address: origin
                .address
                .map(|address| address.to_canonical().to_string())
                .unwrap_or_default(),
            request_id: origin.request_id.clone(),
            action: permission
                .map_or(origin.operation.as_str(), |(action, _)| action)
                .to_owned(),
            operation: origin.operation.clone(),
            target: created.get().map_or_else(
                || origin.target.clone(),
                |name| format!("{}/{name}", origin.target),
            ),
            project_id: permission.and_then(|(_, project)| project).or_else(|| granted?.1),
            result,
            status,
            ..Event::default()
        };
        if let Some(described) = access.description() {
            event.action = described.action.to_owned();
            event.target = described.target;
            event.project_id = described.project;
            event.detail = format!("{:.500}", described.detail);
        }
        if let Some(project) = &origin.project {
            event.project_id = Some(project.id);
            event.project = project.name.to_string();
        }
        event
    }

    fn enqueue(&self, status: Option<StatusCode>) -> Option<super::outbox::Receipt> {
        let succeeded = status.is_some_and(|status| status.as_u16() < 400);
        if self.0.finished.swap(true, Relaxed) || (succeeded && self.0.recorded.load(Relaxed)) {
            return None;
        }
        // Strangers must not be able to write to Chainfire.
        let tenant = self
            .0
            .access
            .tenant()
            .or_else(|| succeeded.then(|| ANONYMOUS.to_owned()))?;
        let did_nothing = status == Some(StatusCode::TOO_MANY_REQUESTS)
            || (!succeeded && self.0.access.granted().is_none());
        self.0.outbox.enqueue(tenant, self.event(status), did_nothing)
    }

    /// Records a request of a dry run if it was denied. It counts towards the caller's limit of recorded refusals.
    pub(crate) async fn finish_dry_run(&self, status: StatusCode) {
        let event = Event {
            detail: "dry run".to_owned(),
            ..self.event(Some(status))
        };
        if matches!(event.result, AuditResult::Denied)
            && let Some(tenant) = self.0.access.tenant()
            && let Some(receipt) = self.0.outbox.enqueue(tenant, event, true)
        {
            receipt.wait_briefly().await;
        }
    }

    /// Records the result. Returns false if a success must not be acknowledged, because its record is not stored yet.
    #[hearth_service::boxed]
    pub async fn finish(&self, status: StatusCode) -> bool {
        match self.enqueue(Some(status)) {
            // A machine that joins could not ask for its response again.
            Some(receipt) if status.as_u16() < 400 => {
                receipt.stored().await || self.0.access.actor().is_none()
            }
            Some(receipt) if status.is_client_error() => {
                receipt.wait_briefly().await;
                true
            }
            _ => true,
        }
    }
}

/// Records a request whose client disconnects: its change may have been made.
pub(crate) struct RecordOnDrop(pub(crate) AuditedCall);

impl Drop for RecordOnDrop {
    fn drop(&mut self) {
        self.0.enqueue(None);
    }
}
