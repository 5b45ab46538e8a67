//! A fast path for a server's most frequent unary gRPC methods that bypasses the router, its layers and
//! tonic's buffers.
//!
//! It handles only the common case: one uncompressed message in one frame. Everything else goes to the
//! router, which must therefore serve the same methods. Only the router reports malformed calls.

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

use super::{REQUEST_ID, next_request_id, unknown_path};

/// The size of the prefix of each gRPC message: the compression flag and the length.
pub const MESSAGE_PREFIX_BYTES: usize = 5;

/// The result of a direct call.
pub type UnaryFuture = BoxFuture<'static, Result<UnaryReply, Status>>;

/// gRPC methods that are called without the router. Such calls have no [`super::RequestId`] and no tracing
/// span.
pub trait UnaryService: Send + Sync + 'static {
    /// Returns whether calls to `path` should be offered to [`Self::call`].
    fn serves(&self, path: &str) -> bool;

    /// Starts a call, or returns `None` to pass it to the router. `origin` identifies the client: it holds
    /// the extensions that the server adds to each routed request of the connection.
    fn call(&self, request: &mut Parts, origin: &Extensions, message: Bytes) -> Option<UnaryFuture>;
}

/// An encoded response message.
#[derive(Debug)]
pub struct UnaryReply(Bytes);

impl UnaryReply {
    /// Builds a reply of `length` bytes, which `encode` must append to the buffer. Fails if `length` exceeds
    /// gRPC's limit of 4 GiB.
    pub fn new(length: usize, encode: impl FnOnce(&mut Vec<u8>)) -> Result<Self, Status> {
        let too_large = |_| Status::resource_exhausted(format!("a response of {length} bytes exceeds 4 GiB"));
        let prefix = u32::try_from(length).map_err(too_large)?;
        let mut bytes = Vec::with_capacity(MESSAGE_PREFIX_BYTES + length);
        // The compression flag: uncompressed.
        bytes.put_u8(0);
        bytes.put_u32(prefix);
        encode(&mut bytes);
        Ok(Self(bytes.into()))
    }

    /// Returns the size on the wire, including the prefix.
    #[must_use]
    pub const fn wire_len(&self) -> usize {
        self.0.len()
    }
}

/// Dispatches one connection's calls to a [`UnaryService`].
pub(super) struct DirectDispatcher {
    pub(super) service: Arc<dyn UnaryService>,
    pub(super) origin: Extensions,
}

impl DirectDispatcher {
    /// Returns whether a request may take the fast path, which neither echoes a request id nor decompresses.
    pub(super) fn accepts(&self, request: &Request<Incoming>) -> bool {
        let headers = request.headers();
        self.service.serves(request.uri().path())
            && request.method() == Method::POST
            && unknown_path::is_grpc(headers)
            && !headers.contains_key(REQUEST_ID)
            && !headers.contains_key("grpc-encoding")
    }

    /// Handles the call directly if possible. `Err` is not a failure: it returns the request, with its body
    /// intact, for the router to handle.
    pub(super) async fn try_handle(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response, Box<Request<Body>>> {
        let (mut parts, mut body) = request.into_parts();
        let first_frame = body.frame().await;
        let message = match &first_frame {
            Some(Ok(frame)) => frame.data_ref().and_then(whole_message),
            _ => None,
        };

        // The message must be the whole body. Some clients end the stream with a separate empty DATA frame,
        // which is skipped. Any other frame is kept in `extra_frame`, and sends the request to the router.
        let mut extra_frame = None;
        while message.is_some() && !body.is_end_stream() {
            let next_frame = body.frame().await;
            let is_empty_data = match &next_frame {
                Some(Ok(frame)) => frame.data_ref().is_some_and(Bytes::is_empty),
                _ => false,
            };
            if !is_empty_data {
                extra_frame = next_frame;
                break;
            }
        }

        let direct_call = match message {
            Some(message) if extra_frame.is_none() => self.service.call(&mut parts, &self.origin, message),
            _ => None,
        };
        let Some(call) = direct_call else {
            // Put the frames that were read back in front of the body.
            let consumed_frames = futures::stream::iter(first_frame.into_iter().chain(extra_frame));
            let body = StreamBody::new(consumed_frames.chain(BodyStream::new(body)));
            return Err(Box::new(Request::from_parts(parts, Body::new(body))));
        };
        Ok(match call.await {
            Ok(reply) => success_response(reply),
            Err(status) => error_response(parts.uri.path(), status),
        })
    }
}

/// Returns the message in `data` if `data` is exactly one complete, uncompressed gRPC message.
fn whole_message(data: &Bytes) -> Option<Bytes> {
    let (prefix, message) = data.split_first_chunk::<MESSAGE_PREFIX_BYTES>()?;
    let [compression_flag, length @ ..] = *prefix;
    if compression_flag != 0 || u32::from_be_bytes(length) as usize != message.len() {
        return None;
    }
    Some(data.slice(MESSAGE_PREFIX_BYTES..))
}

fn success_response(reply: UnaryReply) -> Response {
    let mut response = Response::new(Body::new(ReplyBody {
        message: Some(reply.0),
        trailers_sent: false,
    }));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}

fn error_response(path: &str, status: Status) -> Response {
    let id = next_request_id();
    tracing::debug!(id, path, %status, "the call failed");
    let mut response = status.into_http::<Body>();
    if let Ok(id) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(REQUEST_ID, id);
    }
    response
}

/// A response body that yields one message, then the trailers of a successful call.
struct ReplyBody {
    message: Option<Bytes>,
    trailers_sent: bool,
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
        if self.trailers_sent {
            return Poll::Ready(None);
        }
        self.trailers_sent = true;
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
