//! Wraps request bodies so that reading fails when they exceed the route's size limit or the caller's access
//! is revoked.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use futures::future::BoxFuture;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::{Kind, Tasks};
use hyper::body::{Frame, SizeHint};
use iam_client::access::RequestAccess;

/// Maximum size of an unread body that the HTTP listener (in `hearth_service`) drains before it responds.
pub(crate) const MAX_SMALL_BODY_BYTES: u64 = 64 << 10;
/// How long the server keeps reading and discarding a rejected body. Closing the connection at once would
/// reset it, and a client that is still sending would lose the response.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before discarding starts, so that the response is sent first. Reading the body earlier would send
/// `100 Continue`, which asks a waiting client to start its upload.
const DISCARD_DELAY: Duration = Duration::from_millis(50);

/// Returns a 413 response. `hint` tells the client what to do.
#[must_use]
pub fn too_large(limit: u64, hint: &str) -> Response {
    let error = ApiError::new(ErrorKind::InvalidArgument, too_large_message(limit)).hint(hint);
    (StatusCode::PAYLOAD_TOO_LARGE, error).into_response()
}

pub(crate) fn too_large_message(limit: u64) -> String {
    format!("the request body is larger than {limit} bytes, the limit of this operation")
}

/// Returns the body's length in bytes, if it is known before the body is read.
pub(crate) fn declared_length(request: &Request) -> Option<u64> {
    if let Some(length) = request.body().size_hint().exact() {
        return Some(length);
    }
    let content_length = request.headers().get(header::CONTENT_LENGTH)?;
    content_length.to_str().ok()?.parse().ok()
}

/// Reads and discards a rejected body in the background, for at most `DISCARD_TIMEOUT`.
pub(crate) fn discard(body: Body, tasks: &Tasks) {
    // Requests are also dropped while the runtime shuts down, when no task can be spawned.
    if tokio::runtime::Handle::try_current().is_err() {
        return;
    }
    tasks.spawn("refused body", Kind::Background, async move {
        tokio::time::sleep(DISCARD_DELAY).await;
        let mut chunks = body.into_data_stream();
        let _ = tokio::time::timeout(DISCARD_TIMEOUT, async {
            while let Some(Ok(_)) = chunks.next().await {}
        })
        .await;
        Ok(())
    });
}

/// The reason why a body was aborted. The handler sees only a read error, so the middleware uses this to
/// replace its response.
#[derive(Debug)]
pub(crate) enum AbortReason {
    TooLarge,
    Revoked(ApiError),
}

/// A request body that fails when it exceeds its size limit or the caller's access is revoked.
pub(crate) struct GuardedBody {
    body: Body,
    remaining_bytes: u64,
    /// Completes when the caller's access is revoked. `None` once the body has been aborted.
    revoked: Option<BoxFuture<'static, ApiError>>,
    /// Whether the inner body has ever returned `Pending`. Revocation is checked only from then on, so a body
    /// that has already arrived in full is read without the check.
    has_waited: bool,
    has_ended: bool,
    abort_reason: Arc<OnceLock<AbortReason>>,
    tasks: Tasks,
}

impl GuardedBody {
    /// Wraps the request's body. The returned cell receives the reason if the body is aborted.
    pub(crate) fn wrap(
        request: Request,
        limit: u64,
        access: &RequestAccess,
        tasks: &Tasks,
    ) -> (Request, Arc<OnceLock<AbortReason>>) {
        let abort_reason = Arc::new(OnceLock::new());
        let access = access.clone();
        let request = request.map(|body| {
            Body::new(Self {
                body,
                remaining_bytes: limit,
                revoked: Some(Box::pin(async move { access.revoked().await })),
                has_waited: false,
                has_ended: false,
                abort_reason: abort_reason.clone(),
                tasks: tasks.clone(),
            })
        });
        (request, abort_reason)
    }

    fn is_aborted(&self) -> bool {
        self.revoked.is_none()
    }

    fn abort(&mut self, reason: AbortReason) {
        self.revoked = None;
        self.abort_reason.get_or_init(|| reason);
    }
}

impl HttpBody for GuardedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let frame = if this.is_aborted() {
            // Stop polling the inner body. `Pending` is a placeholder: the abort error is returned below.
            Poll::Pending
        } else {
            Pin::new(&mut this.body).poll_frame(context)
        };

        // Abort if the caller's access has been revoked.
        this.has_waited |= frame.is_pending();
        if this.has_waited
            && let Some(revoked) = &mut this.revoked
            && let Poll::Ready(error) = revoked.as_mut().poll(context)
        {
            this.abort(AbortReason::Revoked(error));
        }

        // Abort if this frame exceeds the size limit.
        if let Poll::Ready(Some(Ok(frame))) = &frame {
            let frame_bytes = frame.data_ref().map_or(0, |data| data.len() as u64);
            match this.remaining_bytes.checked_sub(frame_bytes) {
                Some(remaining) => this.remaining_bytes = remaining,
                None => this.abort(AbortReason::TooLarge),
            }
        }

        if this.is_aborted() {
            return Poll::Ready(Some(Err(axum::Error::new("the server ended the request"))));
        }
        let frame = ready!(frame);
        this.has_ended = !matches!(frame, Some(Ok(_)));
        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for GuardedBody {
    fn drop(&mut self) {
        let is_small = self
            .body
            .size_hint()
            .upper()
            .is_some_and(|bytes| bytes <= MAX_SMALL_BODY_BYTES);
        // Drain an unfinished body, unless it is small enough for the listener to drain.
        let is_finished = self.has_ended || self.body.is_end_stream();
        let listener_drains = is_small && !self.has_waited;
        if !is_finished && !listener_drains {
            discard(std::mem::take(&mut self.body), &self.tasks);
        }
    }
}
