//! Long-lived requests: WebSockets, event streams, uploads, downloads and commands. Their number is limited
//! per tenant and per project, and they are closed when the caller's access is revoked.
//!
//! A *tenant* is whoever a limit applies to: one caller, or all service accounts of a project together.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::{Kind, Tasks};
use hyper::body::{Frame, SizeHint};
use iam_client::ProjectRef;
use iam_client::access::RequestAccess;
use tokio::sync::oneshot;

/// Maximum number of open streams per operation, project and server.
const MAX_PER_PROJECT: usize = 100;
/// Maximum number of open streams per tenant and server.
const MAX_PER_TENANT: usize = 256;
/// Large bodies are passed to the connection in chunks of at most this size. Data that the connection has
/// accepted cannot be withdrawn, so the chunk size bounds what is still sent after a revocation.
const MAX_CHUNK_BYTES: usize = 256 << 10;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Counts the open streams, keyed by tenant or by project and operation.
#[derive(Clone, Debug, Default)]
pub(crate) struct StreamLimiter(Arc<Mutex<HashMap<String, usize>>>);

/// One open stream counted under a key. Dropping the slot decrements the count.
#[derive(Debug)]
struct Slot {
    limiter: StreamLimiter,
    key: String,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut counts = lock(&self.limiter.0);
        match counts.get_mut(&self.key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                counts.remove(&self.key);
            }
        }
    }
}

impl StreamLimiter {
    /// Counts a stream under `key`, or fails if `limit` is reached. `holder` is the start of the error
    /// message, such as "you have".
    fn acquire_slot(&self, key: String, limit: usize, holder: &str) -> Result<Slot, ApiError> {
        let mut counts = lock(&self.0);
        let count = counts.entry(key.clone()).or_default();
        if *count >= limit {
            let message = format!("{holder} reached the limit of {limit} open streams on this server");
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                .hint("close consoles or event streams, or wait for commands and transfers to end"));
        }
        *count += 1;
        Ok(Slot {
            limiter: self.clone(),
            key,
        })
    }

    /// Counts a new stream towards the caller's tenant, and towards `project` if one is given.
    pub(crate) fn open(
        &self,
        operation: &str,
        access: &RequestAccess,
        project: Option<&ProjectRef>,
    ) -> Result<OpenStream, ApiError> {
        let mut slots = Vec::new();
        // Administrators are exempt, so that they can still open the consoles of a project that has reached
        // its limit.
        if let Some(tenant) = access.tenant()
            && !access.is_administrator()
        {
            slots.push(self.acquire_slot(tenant, MAX_PER_TENANT, "you have")?);
            // Only members count, so that an outsider cannot use up a project's slots.
            if let Some(project) = project
                && access.can_see_project(project.id)
            {
                let key = format!("{}/{operation}", project.id);
                let holder = format!("project `{}` has", project.name);
                slots.push(self.acquire_slot(key, MAX_PER_PROJECT, &holder)?);
            }
        }
        Ok(OpenStream {
            access: access.clone(),
            slots: slots.into(),
        })
    }
}

/// A permit for one open stream. A handler whose work outlasts its response, such as a WebSocket handler,
/// must hold the permit until the work ends, and must stop the work when [`Self::revoked`] completes.
#[derive(Clone, Debug)]
pub struct OpenStream {
    access: RequestAccess,
    slots: Arc<[Slot]>,
}

impl<S: Send + Sync> FromRequestParts<S> for OpenStream {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        parts
            .extensions
            .remove()
            .ok_or_else(|| ApiError::new(ErrorKind::Internal, "this operation is not declared as a stream"))
    }
}

impl OpenStream {
    /// Completes with the reason when the caller loses the access with which it opened the stream.
    pub async fn revoked(&self) -> ApiError {
        self.access.revoked().await
    }

    /// Releases the permit and keeps only the access check, for work that has its own limit.
    #[must_use]
    pub fn into_access(self) -> RequestAccess {
        self.access
    }

    /// Wraps the response so that its body is aborted when the caller's access is revoked.
    pub(crate) fn abort_on_revocation(self, response: Response, tasks: &Tasks) -> Response {
        // A WebSocket outlives its response. If the handler kept no clone of the permit, nothing would close
        // the socket on revocation.
        let handler_holds_permit = Arc::strong_count(&self.slots) > 1;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS && !handler_holds_permit {
            return ApiError::new(
                ErrorKind::Internal,
                "this WebSocket would not end at a revocation",
            )
            .into_response();
        }
        // A body of one chunk goes to the connection at once, which leaves nothing to abort.
        let max_body_bytes = response.body().size_hint().upper();
        if max_body_bytes.is_some_and(|bytes| bytes <= MAX_CHUNK_BYTES as u64) {
            return response;
        }
        response.map(|body| self.revocable_body(body, tasks))
    }

    /// Wraps `body` so that it fails once the caller's access is revoked. The permit is held until then, or
    /// until the returned body is dropped.
    fn revocable_body(self, body: Body, tasks: &Tasks) -> Body {
        let state = Arc::new(Mutex::new(Some(BodyState {
            body,
            unsent: Bytes::new(),
            waker: None,
        })));
        let (body_alive, body_dropped) = oneshot::channel::<()>();
        let shared_state = state.clone();
        // Wait for the revocation in a separate task, because the body is not polled while the client is not
        // reading.
        tasks.spawn("stream", Kind::Background, async move {
            tokio::select! {
                _ = body_dropped => {}
                error = self.revoked() => tracing::info!(reason = error.message, "a stream was revoked"),
            }
            // Without its state, the body fails at the next poll. Wake the connection so that it polls.
            let removed_state = lock(&shared_state).take();
            if let Some(waker) = removed_state.and_then(|state| state.waker) {
                waker.wake();
            }
            Ok(())
        });
        Body::new(RevocableBody {
            state,
            _alive: body_alive,
        })
    }
}

/// The state of a [`RevocableBody`]. The task that waits for the revocation drops it to abort the response.
struct BodyState {
    body: Body,
    /// The part of the last data frame that has not been sent yet.
    unsent: Bytes,
    waker: Option<Waker>,
}

struct RevocableBody {
    /// `None` once access has been revoked.
    state: Arc<Mutex<Option<BodyState>>>,
    /// Dropped with the body, which stops the task that waits for the revocation.
    _alive: oneshot::Sender<()>,
}

impl HttpBody for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut state = lock(&self.state);
        // Return an error rather than the end of the body, so that the client cannot mistake the response for
        // a complete one.
        let Some(state) = state.as_mut() else {
            return Poll::Ready(Some(Err(axum::Error::new("access was revoked"))));
        };
        state.waker = Some(context.waker().clone());
        if state.unsent.is_empty() {
            match ready!(Pin::new(&mut state.body).poll_frame(context)) {
                Some(Ok(frame)) if frame.is_data() => state.unsent = frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            }
        }
        let length = state.unsent.len().min(MAX_CHUNK_BYTES);
        Poll::Ready(Some(Ok(Frame::data(state.unsent.split_to(length)))))
    }

    fn size_hint(&self) -> SizeHint {
        let guard = lock(&self.state);
        if let Some(state) = guard.as_ref()
            && let Some(unread_bytes) = state.body.size_hint().exact()
        {
            return SizeHint::with_exact(unread_bytes + state.unsent.len() as u64);
        }
        SizeHint::default()
    }
}

#[cfg(test)]
mod guard_tests;
