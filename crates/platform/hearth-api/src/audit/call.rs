//! Builds the audit record of one request while it runs, and submits it to the outbox when the request ends.
//! The outbox is a queue in Chainfire, the cluster's key-value store. Aegis, the IAM service, moves records
//! from there to the audit log.
//!
//! An [`AuditedCall`] tracks one request, and an [`Event`] is the content of its record. Each service has one
//! outbox, in which every *tenant* has a limited share. A tenant is one caller, or all service accounts of a
//! project together.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use axum::http::StatusCode;
use chainfire_client::Op;
use hearth_service::clock::now_ms;
use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use iam_client::access::RequestAccess;
use iam_client::wire::AuditResult;
use iam_client::{Actor, ProjectRef};

use super::{Event, Outbox};

const ANONYMOUS: &str = "anonymous";

tokio::task_local! {
    static CURRENT: AuditedCall;
}

/// The information about a request that is available before its handler runs.
#[derive(Debug, Default)]
pub struct RequestMetadata {
    /// The OpenAPI operation ID.
    pub operation: String,
    /// The resource that the request's path names.
    pub target: String,
    /// The project that the request's path names.
    pub project: Option<ProjectRef>,
    pub address: Option<IpAddr>,
    pub request_id: String,
    pub is_deletion: bool,
}

/// A request in progress that gets an audit record.
#[derive(Clone, Debug)]
pub struct AuditedCall(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    outbox: Outbox,
    access: RequestAccess,
    metadata: RequestMetadata,
    /// The name or ID of the resource that the request creates.
    created_name: OnceLock<String>,
    /// Set if a success is recorded elsewhere, such as in the handler's own transaction.
    is_success_recorded: AtomicBool,
    /// Set once the request was submitted to the outbox or refused by [`admit`], so that it is submitted at
    /// most once.
    is_finished: AtomicBool,
}

/// Returns the audited request that the current task is handling, if any.
#[must_use]
pub fn current() -> Option<AuditedCall> {
    CURRENT.try_with(AuditedCall::clone).ok()
}

/// Checks that the tenant's share of the outbox has space for the current request's record. Only handlers
/// that do their own authentication need to call this.
///
/// # Errors
/// Returns 429 while too many of the tenant's records are waiting for Aegis.
#[hearth_service::boxed]
pub async fn admit() -> Result<(), ApiError> {
    let Some(call) = current() else { return Ok(()) };
    let Inner {
        outbox,
        access,
        metadata,
        is_finished,
        ..
    } = &*call.0;
    let admitted = outbox.admit(access, metadata.is_deletion).await;
    if admitted.is_err() {
        // The tenant's share is full, so the refusal is not recorded either.
        is_finished.store(true, Relaxed);
    }
    admitted
}

/// Returns the success record of the current request, and marks the success as recorded. The handler must
/// commit the record together with its change, which saves the middleware a separate write.
///
/// Returns `None` and marks nothing unless the request is `operation`, its caller is authenticated, and the
/// name of what it creates is known.
#[must_use]
pub fn claim_success_record(operation: &str, status: StatusCode) -> Option<PendingRecord> {
    let call = current()?;
    if call.0.metadata.operation != operation || call.0.created_name.get().is_none() {
        return None;
    }
    let record = call.build_success_record(status)?;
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
    /// Returns the writes that store `records` in one transaction. The records of each tenant are batched,
    /// several to a write, so the number of writes never exceeds the number of records.
    pub fn writes<'a>(records: impl IntoIterator<Item = &'a Self>) -> Vec<Op> {
        let mut records = records.into_iter().peekable();
        let Some(&first) = records.peek() else {
            return Vec::new();
        };
        // A service has only one outbox, so the first record's outbox serves for all of them.
        let events = records.map(|record| (record.tenant.as_str(), &record.event));
        first.outbox.put_ops(events)
    }
}

/// A permission that was checked for a request.
#[derive(Clone, Copy)]
struct Permission {
    action: &'static str,
    project: Option<ProjectId>,
}

fn credential_label(actor: &Actor) -> String {
    if actor.workload().is_some() {
        "certificate".to_owned()
    } else if actor.expires_s().is_none() {
        // Apart from a certificate, only a TSIG key (for DNS updates) has no expiry time.
        "tsig-key".to_owned()
    } else if let Some(key) = actor.api_key() {
        format!("key/{key}")
    } else {
        "token".to_owned()
    }
}

impl AuditedCall {
    #[must_use]
    pub fn new(outbox: &Outbox, access: RequestAccess, metadata: RequestMetadata) -> Self {
        Self(Arc::new(Inner {
            outbox: outbox.clone(),
            access,
            metadata,
            created_name: OnceLock::new(),
            is_success_recorded: AtomicBool::new(false),
            is_finished: AtomicBool::new(false),
        }))
    }

    /// Runs `work` with this request as the [`current`] one, and tracks the permission checks that it makes.
    pub fn run_as_current<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(self.clone(), self.0.access.observe(work))
    }

    /// Returns the caller and the permission checks made so far.
    #[must_use]
    pub fn access(&self) -> &RequestAccess {
        &self.0.access
    }

    #[must_use]
    pub fn is_deletion(&self) -> bool {
        self.0.metadata.is_deletion
    }

    /// Builds a success record for the handler to commit together with its change. This marks nothing, so the
    /// handler must then call [`Self::mark_recorded`]. Returns `None` if the caller is not authenticated.
    #[must_use]
    pub fn build_success_record(&self, status: StatusCode) -> Option<PendingRecord> {
        Some(PendingRecord {
            outbox: self.0.outbox.clone(),
            tenant: self.0.access.tenant()?,
            event: self.event(Some(status)),
        })
    }

    /// Notes that the handler has recorded its change itself, so that a success is not recorded twice.
    pub fn mark_recorded(&self) {
        self.0.is_success_recorded.store(true, Relaxed);
    }

    pub(crate) fn created_name(&self) -> &OnceLock<String> {
        &self.0.created_name
    }

    /// Builds the record's content for a request that ends with `status`. A status of `None` means that the
    /// client has disconnected.
    #[must_use]
    pub fn event(&self, status: Option<StatusCode>) -> Event {
        let Inner {
            access,
            metadata,
            created_name,
            ..
        } = &*self.0;
        let actor = access.actor();
        // `granted` is the write permission that the request used, and `denied` the last one that it lacked.
        // Whichever of the two explains the result is reported as the record's action.
        let granted = access
            .granted()
            .map(|(action, project)| Permission { action, project });
        let denied = access
            .denied()
            .map(|(action, project)| Permission { action, project });
        let status = status.map(|status| status.as_u16());
        let (result, reported) = match status {
            Some(..400) => (AuditResult::Success, granted),
            Some(401 | 403) => (AuditResult::Denied, denied.or(granted)),
            // A resource that the caller may not see is reported as 404, but the request was in fact denied.
            Some(404) if granted.is_none() && denied.is_some() => (AuditResult::Denied, denied),
            Some(400..500) => (AuditResult::Failure, granted),
            // After a server error or a disconnect, the change may or may not have been made.
            _ => (AuditResult::Unknown, granted),
        };
        let target = match created_name.get() {
            Some(name) => format!("{}/{name}", metadata.target),
            None => metadata.target.clone(),
        };
        let description = access.description();

        // The record belongs to the first of these that applies: the project in the request's path, the one
        // in the handler's description, that of the reported permission, or that of the granted permission.
        let project_id = if let Some(project) = &metadata.project {
            Some(project.id)
        } else if let Some(description) = &description {
            description.project
        } else {
            let reported_project = reported.and_then(|permission| permission.project);
            let granted_project = granted.and_then(|permission| permission.project);
            reported_project.or(granted_project)
        };

        let mut event = Event {
            time_ms: now_ms(),
            actor: actor
                .as_ref()
                .map_or_else(|| ANONYMOUS.to_owned(), |actor| actor.subject().to_string()),
            actor_name: actor.as_ref().map_or(ANONYMOUS, Actor::name).to_owned(),
            credential: actor.as_ref().map(credential_label).unwrap_or_default(),
            address: metadata
                .address
                .map(|address| address.to_canonical().to_string())
                .unwrap_or_default(),
            request_id: metadata.request_id.clone(),
            action: reported
                .map_or(metadata.operation.as_str(), |permission| permission.action)
                .to_owned(),
            operation: metadata.operation.clone(),
            target,
            project_id,
            result,
            status,
            ..Event::default()
        };
        // A handler's own description takes precedence over what was derived from the request.
        if let Some(description) = description {
            event.action = description.action.to_owned();
            event.target = description.target;
            event.detail = format!("{:.500}", description.detail);
        }
        if let Some(project) = &metadata.project {
            event.project = project.name.to_string();
        }
        event
    }

    /// Submits the request's record to the outbox. Returns `None` if there is nothing to record.
    fn enqueue(&self, status: Option<StatusCode>) -> Option<super::outbox::Receipt> {
        let succeeded = status.is_some_and(|status| status.as_u16() < 400);
        let was_finished = self.0.is_finished.swap(true, Relaxed);
        if was_finished {
            return None;
        }
        if succeeded && self.0.is_success_recorded.load(Relaxed) {
            return None;
        }
        // A failed request without an authenticated caller is not recorded, so that anonymous clients cannot
        // write to Chainfire.
        let tenant = match self.0.access.tenant() {
            Some(tenant) => tenant,
            None if succeeded => ANONYMOUS.to_owned(),
            None => return None,
        };
        // A request cannot have changed anything if it was rate-limited, or if it failed before it passed a
        // check of a write permission. The outbox records only a limited number of such requests.
        let had_no_effect = status == Some(StatusCode::TOO_MANY_REQUESTS)
            || (!succeeded && self.0.access.granted().is_none());
        self.0.outbox.enqueue(tenant, self.event(status), had_no_effect)
    }

    /// Records a request of a dry run if it was denied. The record counts towards the caller's limit of
    /// recorded refusals.
    pub(crate) async fn finish_dry_run(&self, status: StatusCode) {
        let event = Event {
            detail: "dry run".to_owned(),
            ..self.event(Some(status))
        };
        let had_no_effect = true;
        if matches!(event.result, AuditResult::Denied)
            && let Some(tenant) = self.0.access.tenant()
            && let Some(receipt) = self.0.outbox.enqueue(tenant, event, had_no_effect)
        {
            receipt.wait_briefly().await;
        }
    }

    /// Records the result, and returns whether the response may be sent. Returns `false` only for a success
    /// whose record was not stored in time.
    #[hearth_service::boxed]
    pub async fn finish(&self, status: StatusCode) -> bool {
        let Some(receipt) = self.enqueue(Some(status)) else {
            // There is nothing to record.
            return true;
        };
        if status.as_u16() < 400 {
            let is_stored = receipt.wait_until_stored().await;
            // An unauthenticated success is acknowledged even without a stored record. For example, a machine
            // that joins the cluster has used up its single-use token. If the response were withheld, the
            // machine could not repeat the request to get it.
            let is_anonymous = self.0.access.actor().is_none();
            return is_stored || is_anonymous;
        }
        // A client error waits briefly for its record. A server error does not wait at all.
        if status.is_client_error() {
            receipt.wait_briefly().await;
        }
        true
    }
}

/// Records the request with an unknown result if it is dropped before it finishes, as when its client
/// disconnects. Its change may have been made.
pub(crate) struct RecordOnDrop(pub(crate) AuditedCall);

impl Drop for RecordOnDrop {
    fn drop(&mut self) {
        // This does nothing if the request has finished.
        let unknown_status = None;
        self.0.enqueue(unknown_status);
    }
}
