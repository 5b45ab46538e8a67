//! Request bodies that a handler leaves unread.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame};

/// Most bytes of an unread request body that are taken before the answer.
const MAX_DRAINED: usize = 64 * 1024;
/// Longest wait for them.
const DRAIN_BODY: Duration = Duration::from_millis(500);

/// A request's body that stays with the connection until somebody reads it.
#[derive(Debug)]
pub(super) struct ReadOnDemand {
    unread: Arc<Mutex<Option<Body>>>,
    reading: Option<Body>,
}

impl ReadOnDemand {
    /// The handler's body, and what [`drain`] needs.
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
            None => with(&self.unread, hyper::body::Body::is_end_stream).unwrap_or(true),
        }
    }

    fn size_hint(&self) -> hyper::body::SizeHint {
        match &self.reading {
            Some(body) => body.size_hint(),
            None => with(&self.unread, hyper::body::Body::size_hint).unwrap_or_default(),
        }
    }
}

fn with<T>(slot: &Mutex<Option<Body>>, look: impl FnOnce(&Body) -> T) -> Option<T> {
    slot.lock()
        .unwrap_or_else(PoisonError::into_inner)
        .as_ref()
        .map(look)
}

/// Reads a small body that the handler has dropped unread, a 401 for example. Without this the stream is reset while
/// the body still arrives, and curl 7.88 then loses the answer (RFC 9113 section 8.1 lets the server reset, and tells
/// the client to keep the answer).
pub(super) async fn drain(unread: Arc<Mutex<Option<Body>>>) {
    // A handler that still holds the body may read it later: streams do.
    let Some(mut body) =
        Arc::into_inner(unread).and_then(|slot| slot.into_inner().unwrap_or_else(PoisonError::into_inner))
    else {
        return;
    };
    let read = async {
        let mut left = MAX_DRAINED;
        while !body.is_end_stream() {
            let Some(Ok(frame)) = body.frame().await else {
                return;
            };
            let length = frame.data_ref().map_or(0, bytes::Bytes::len);
            let Some(rest) = left.checked_sub(length) else {
                return;
            };
            left = rest;
        }
    };
    // Whoever sends no end of a body in time gets the answer all the same.
    let _ = tokio::time::timeout(DRAIN_BODY, read).await;
}
