//! Drains request bodies that a handler leaves unread.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame};

/// Maximum number of bytes of an unread request body that are drained before the response is sent.
const MAX_DRAIN_BYTES: usize = 64 * 1024;
/// Time limit for draining an unread body.
const BODY_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// A request body that stays in a shared slot until it is first polled, so that the server can still drain it
/// if the handler never reads it.
#[derive(Debug)]
pub(super) struct ReadOnDemand {
    /// The shared slot. It holds the body until the handler first polls it.
    unread: Arc<Mutex<Option<Body>>>,
    /// The body after the first poll has taken it out of the slot.
    reading: Option<Body>,
}

impl ReadOnDemand {
    /// Returns the body to give to the handler and the slot to pass to [`drain`].
    pub(super) fn wrap(body: Body) -> (Body, Arc<Mutex<Option<Body>>>) {
        let unread = Arc::new(Mutex::new(Some(body)));
        let body = Self {
            unread: unread.clone(),
            reading: None,
        };
        (Body::new(body), unread)
    }
}

impl hyper::body::Body for ReadOnDemand {
    type Data = bytes::Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        if self.reading.is_none() {
            let body = self.unread.lock().unwrap_or_else(PoisonError::into_inner).take();
            self.reading = body;
        }
        match &mut self.reading {
            Some(body) => Pin::new(body).poll_frame(context),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.reading {
            Some(body) => body.is_end_stream(),
            None => inspect_body(&self.unread, hyper::body::Body::is_end_stream).unwrap_or(true),
        }
    }

    fn size_hint(&self) -> hyper::body::SizeHint {
        match &self.reading {
            Some(body) => body.size_hint(),
            None => inspect_body(&self.unread, hyper::body::Body::size_hint).unwrap_or_default(),
        }
    }
}

/// Calls `inspect` on the body in `slot`. Returns `None` if the slot is empty.
fn inspect_body<T>(slot: &Mutex<Option<Body>>, inspect: impl FnOnce(&Body) -> T) -> Option<T> {
    slot.lock()
        .unwrap_or_else(PoisonError::into_inner)
        .as_ref()
        .map(inspect)
}

/// Drains a small body that the handler dropped without reading, for example when it responded with 401.
///
/// Otherwise the stream is reset while the body is still arriving, and curl 7.88 then loses the response,
/// although RFC 9113 section 8.1 allows the reset and requires the client to keep the response.
pub(super) async fn drain(unread: Arc<Mutex<Option<Body>>>) {
    // If the slot is still shared, a streaming handler holds the body and may read it later.
    let Some(slot) = Arc::into_inner(unread) else {
        return;
    };
    // If the slot is empty, the handler has started to read the body.
    let Some(mut body) = slot.into_inner().unwrap_or_else(PoisonError::into_inner) else {
        return;
    };

    let read = async {
        let mut budget = MAX_DRAIN_BYTES;
        while !body.is_end_stream() {
            let Some(Ok(frame)) = body.frame().await else {
                return;
            };
            let length = frame.data_ref().map_or(0, bytes::Bytes::len);
            let Some(remaining) = budget.checked_sub(length) else {
                return;
            };
            budget = remaining;
        }
    };
    // The response is sent even if the client does not finish its body in time.
    let _ = tokio::time::timeout(BODY_DRAIN_TIMEOUT, read).await;
}
