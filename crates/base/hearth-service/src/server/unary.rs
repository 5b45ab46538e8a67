//! A direct path for a server's most frequent unary gRPC methods, around the router, its layers and tonic's buffers.
//!
//! It takes only the ordinary case: one uncompressed message in one piece. Everything else goes to the router, which must
//! serve the same methods and so remains the one place that reports malformed calls.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::response::Response;
use bytes::{BufMut, Bytes};
use futures::StreamExt;
use futures::future::BoxFuture;
use http::{Extensions, HeaderMap, HeaderValue, Method, Request, header, request::Parts};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use tonic::Status;

use super::{REQUEST_ID, next_id, unknown_path};

/// Bytes before each gRPC message: the compression flag and the length.
pub const MESSAGE_PREFIX: usize = 5;

/// The result of a direct call.
pub type UnaryFuture = BoxFuture<'static, Result<UnaryReply, Status>>;

/// Methods that are called directly. Calls have no [`super::RequestId`] and no tracing span.
pub trait UnaryService: Send + Sync + 'static {
    /// Whether calls to this path are offered to [`Self::call`].
    fn serves(&self, path: &str) -> bool;

    /// Starts a call, or leaves it to the router. `origin` identifies the client, as a routed request's extensions do.
    fn call(&self, request: &mut Parts, origin: &Extensions, message: Bytes) -> Option<UnaryFuture>;
}

/// An encoded response message.
#[derive(Debug)]
pub struct UnaryReply(Bytes);

impl UnaryReply {
    /// A message of `length` bytes, which `encode` appends.
    ///
    /// # Errors
    /// When gRPC cannot carry that many.
    pub fn new(length: usize, encode: impl FnOnce(&mut Vec<u8>)) -> Result<Self, Status> {
        let too_large = |_| Status::resource_exhausted(format!("a response of {length} bytes exceeds 4 GiB"));
        let prefix = u32::try_from(length).map_err(too_large)?;
        let mut bytes = Vec::with_capacity(MESSAGE_PREFIX + length);
        bytes.put_u8(0);
        bytes.put_u32(prefix);
        encode(&mut bytes);
        Ok(Self(bytes.into()))
    }

    /// Bytes that are sent, with the prefix.
    #[must_use]
    pub const fn wire_len(&self) -> usize {
        self.0.len()
    }
}

/// One connection's way to a [`UnaryService`].
pub(super) struct Direct {
    pub(super) service: Arc<dyn UnaryService>,
    pub(super) origin: Extensions,
}

impl Direct {
    pub(super) fn accepts(&self, request: &Request<Incoming>) -> bool {
        let headers = request.headers();
        self.service.serves(request.uri().path())
            && request.method() == Method::POST
            && unknown_path::is_grpc(headers)
            && !headers.contains_key(REQUEST_ID)
            && !headers.contains_key("grpc-encoding")
    }

    /// The response, or the request as it came if it is for the router.
    pub(super) async fn answer(&self, request: Request<Incoming>) -> Result<Response, Box<Request<Body>>> {
        let (mut parts, mut body) = request.into_parts();
        let first = body.frame().await;
        let data = first.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        let message = data.and_then(whole_message);
        // Some clients end the stream with a frame of its own.
        let mut next = None;
        while message.is_some() && !body.is_end_stream() {
            next = body.frame().await;
            if !matches!(&next, Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty)) {
                break;
            }
            next = None;
        }
        let message = message.filter(|_| next.is_none());
        let Some(call) = message.and_then(|message| self.service.call(&mut parts, &self.origin, message))
        else {
            let read = futures::stream::iter(first.into_iter().chain(next));
            let body = StreamBody::new(read.chain(BodyStream::new(body)));
            return Err(Box::new(Request::from_parts(parts, Body::new(body))));
        };
        Ok(match call.await {
            Ok(reply) => success(reply),
            Err(status) => failure(parts.uri.path(), status),
        })
    }
}

fn whole_message(data: &Bytes) -> Option<Bytes> {
    let ([compressed, length @ ..], message) = data.split_first_chunk::<MESSAGE_PREFIX>()?;
    let is_whole = *compressed == 0 && u32::from_be_bytes(*length) as usize == message.len();
    is_whole.then(|| data.slice(MESSAGE_PREFIX..))
}

fn success(reply: UnaryReply) -> Response {
    let mut response = Response::new(Body::new(ReplyBody {
        message: Some(reply.0),
        ended: false,
    }));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}

fn failure(path: &str, status: Status) -> Response {
    let id = next_id();
    tracing::debug!(id, path, %status, "the call failed");
    let mut response = status.into_http::<Body>();
    if let Ok(id) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(REQUEST_ID, id);
    }
    response
}

/// One message, then the trailers of a successful call.
struct ReplyBody {
    message: Option<Bytes>,
    ended: bool,
}

impl hyper::body::Body for ReplyBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if let Some(message) = self.message.take() {
            return Poll::Ready(Some(Ok(Frame::data(message))));
        }
        if std::mem::replace(&mut self.ended, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
