//! etcd's JSON gateway: `POST /v3/...` on the client port.
//!
//! Each JSON request is translated to a gRPC call on the member's own services, with the caller's identity
//! and token. The gateway itself therefore neither authorizes nor interprets requests. Streaming responses
//! have one JSON object per line.
//!
//! ```text
//!   HTTP body ──json──> gRPC frames ──> the services ──> gRPC frames ──json──> {...} or {"result":{...}} lines
//! ```
//! A [`Policy`] decides which browser origins may call the gateway.

mod endpoints;
mod json;
mod policy;
mod websocket;

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Router,
    body::{Body, BodyDataStream},
    extract::{Request, State},
    response::{IntoResponse, Response},
    routing::any,
};
use bytes::{Bytes, BytesMut};
use hearth_service::{
    tasks::{Kind, Tasks},
    tls::CommonName,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use http_body_util::BodyExt;
use prost_reflect::{DescriptorError, DescriptorPool, MessageDescriptor, MethodDescriptor};
use tokio::sync::mpsc;
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::{Code, Status, service::Routes};
use tower::ServiceExt;

use crate::node::Node;
pub use policy::Policy;

/// Capacity of each stream's queue of request frames or response lines.
const STREAM_QUEUE_CAPACITY: usize = 8;
/// HTTP headers with this prefix are forwarded as gRPC metadata.
const METADATA_HEADER_PREFIX: &str = "grpc-metadata-";

/// State shared by all gateway requests.
struct Gateway {
    routes: Routes,
    /// The gRPC method of each path.
    methods: BTreeMap<&'static str, MethodDescriptor>,
    tasks: Tasks,
    policy: Policy,
    /// Maximum size of one message as JSON.
    max_json_bytes: usize,
}

/// Builds the gateway's router, to be merged into the router of the client port.
pub fn router(routes: &Routes, node: &Node, policy: Policy) -> Result<Router, DescriptorError> {
    let pool = DescriptorPool::decode(chainfire_client::wire::DESCRIPTORS)?;
    let mut methods_by_path = BTreeMap::new();
    for endpoint in endpoints::ENDPOINTS {
        let Some(service) = pool.get_service_by_name(endpoint.service) else {
            continue;
        };
        let method = service.methods().find(|method| method.name() == endpoint.method);
        if let Some(method) = method {
            methods_by_path.insert(endpoint.path, method);
        }
    }
    let gateway = Gateway {
        routes: routes.clone(),
        methods: methods_by_path,
        tasks: node.tasks.clone(),
        policy,
        // base64 encodes three bytes as four. The rest is an allowance for the JSON around them.
        max_json_bytes: node.config.max_message_bytes() * 4 / 3 + 4096,
    };
    Ok(Router::new()
        .route("/v3/{*path}", any(handle_request))
        // etcd still serves the prefix of its 3.3 release.
        .route("/v3beta/{*path}", any(handle_request))
        .with_state(Arc::new(gateway)))
}

async fn handle_request(State(gateway): State<Arc<Gateway>>, request: Request) -> Response {
    let (mut parts, body) = request.into_parts();
    // Strip the version prefix, `/v3/` or `/v3beta/`.
    let path = parts.uri.path().splitn(3, '/').nth(2).unwrap_or_default();
    let method = match gateway.methods.get(path) {
        Some(method) if gateway.policy.enabled => method,
        _ => return error_reply(&Status::not_found("Not Found")),
    };
    let cors_headers = match gateway.policy.check(&parts) {
        Ok(headers) => headers,
        Err(status) => return error_reply(&status),
    };
    // The policy returns CORS headers exactly if the request has an `Origin`, as a browser's requests do.
    let is_from_browser = !cors_headers.is_empty();
    if is_from_browser {
        // A browser presents its client certificate whichever page makes the request, so a page must
        // authenticate with a token instead.
        parts.extensions.remove::<CommonName>();
    }
    let mut response = if websocket::is_requested(&parts) {
        websocket::accept(gateway.clone(), method.clone(), parts).await
    } else if parts.method == Method::POST {
        let call = Call {
            gateway: &gateway,
            method,
        };
        let response = call.run(Request::from_parts(parts, body)).await;
        response.unwrap_or_else(|status| error_reply(&status))
    } else if parts.method == Method::OPTIONS {
        // A CORS preflight, which needs only the headers that are added below.
        StatusCode::OK.into_response()
    } else {
        let reply = error_reply(&Status::unimplemented("Method Not Allowed"));
        let allow_header = [(header::ALLOW, "POST")];
        (StatusCode::METHOD_NOT_ALLOWED, allow_header, reply).into_response()
    };
    response.headers_mut().extend(cors_headers);
    response
}

/// One gateway request and the gRPC method that it maps to.
struct Call<'a> {
    gateway: &'a Gateway,
    method: &'a MethodDescriptor,
}

impl Call<'_> {
    /// Translates the request to gRPC, calls the service in this process, and translates the response.
    async fn run(&self, request: Request) -> Result<Response, Status> {
        let (parts, body) = request.into_parts();
        let body = if self.method.is_client_streaming() {
            self.request_stream(body).await?
        } else {
            let collected = http_body_util::Limited::new(body, self.gateway.max_json_bytes)
                .collect()
                .await;
            let text = collected
                .map_err(|error| Status::invalid_argument(error.to_string()))?
                .to_bytes();
            Body::from(json::to_frame(&self.method.input(), &text)?)
        };
        let grpc = self.grpc_request(parts, body)?;
        // The router cannot fail. A failed call arrives as a gRPC status in the reply.
        let Ok(reply) = self.gateway.routes.clone().oneshot(grpc).await;
        let mut replies = GrpcResponseReader::new(reply);
        if self.method.is_server_streaming() {
            self.response_stream(replies).await
        } else {
            let message = replies
                .next()
                .await?
                .ok_or_else(|| Status::internal("no answer"))?;
            // Read to the end, because the status follows the message.
            while replies.next().await?.is_some() {}
            let text = json::to_json(&self.method.output(), message)?;
            Ok(json_response(StatusCode::OK, Body::from(text)))
        }
    }

    /// Builds the gRPC request from the head of the HTTP request and a `body` of gRPC frames.
    fn grpc_request(&self, parts: http::request::Parts, body: Body) -> Result<Request, Status> {
        let mut grpc = http::Request::new(body);
        *grpc.method_mut() = Method::POST;
        let service = self.method.parent_service();
        let uri = format!("/{}/{}", service.full_name(), self.method.name());
        *grpc.uri_mut() = uri
            .parse()
            .map_err(|_| Status::internal("the call has no address"))?;
        *grpc.version_mut() = http::Version::HTTP_2;
        *grpc.headers_mut() = grpc_headers(&parts.headers);
        // The extensions carry the identity of the client's connection.
        *grpc.extensions_mut() = parts.extensions;
        Ok(grpc)
    }

    /// Converts a body of JSON objects to a stream of gRPC frames. The first object is parsed eagerly, so
    /// that an error in it becomes the HTTP response.
    async fn request_stream(&self, body: Body) -> Result<Body, Status> {
        let mut objects = JsonObjectReader {
            body: body.into_data_stream(),
            buffer: BytesMut::new(),
            max_json_bytes: self.gateway.max_json_bytes,
        };
        let descriptor = self.method.input();
        let first = match objects.next().await? {
            Some(text) => Some(json::to_frame(&descriptor, &text)?),
            None => None,
        };
        let (frames, stream) = mpsc::channel::<Result<Bytes, Status>>(STREAM_QUEUE_CAPACITY);
        self.gateway
            .tasks
            .spawn("gateway requests", Kind::Background, async move {
                forward_requests(first, objects, descriptor, frames).await;
                Ok(())
            });
        Ok(Body::from_stream(ReceiverStream::new(stream)))
    }

    /// Streams the gRPC responses as one JSON line each. The first response determines the HTTP status.
    async fn response_stream(&self, mut replies: GrpcResponseReader) -> Result<Response, Status> {
        let descriptor = self.method.output();
        let first = match replies.next().await {
            Ok(first) => first,
            Err(status) => {
                return Ok(json_response(
                    http_status(status.code()),
                    Body::from(error_line(&status)),
                ));
            }
        };
        let (lines, stream) = mpsc::channel::<Result<Bytes, Status>>(STREAM_QUEUE_CAPACITY);
        self.gateway
            .tasks
            .spawn("gateway answers", Kind::Background, async move {
                forward_responses(first, replies, descriptor, lines).await;
                Ok(())
            });
        Ok(json_response(
            StatusCode::OK,
            Body::from_stream(ReceiverStream::new(stream)),
        ))
    }
}

/// Sends `first_frame`, and then each further JSON object as a gRPC frame. Returns when the request body
/// ends, when the service stops reading, or after sending an error.
async fn forward_requests(
    first_frame: Option<Bytes>,
    mut objects: JsonObjectReader,
    descriptor: MessageDescriptor,
    frames: mpsc::Sender<Result<Bytes, Status>>,
) {
    if let Some(first_frame) = first_frame
        && frames.send(Ok(first_frame)).await.is_err()
    {
        return;
    }
    loop {
        let next = tokio::select! {
            () = frames.closed() => return,
            next = objects.next() => next,
        };
        let frame = match next {
            Ok(Some(text)) => json::to_frame(&descriptor, &text),
            Ok(None) => return,
            Err(error) => Err(error),
        };
        let is_error = frame.is_err();
        let is_receiver_gone = frames.send(frame).await.is_err();
        if is_receiver_gone || is_error {
            return;
        }
    }
}

/// Sends `first_message`, and then each further gRPC response, as a line of JSON. Returns when the gRPC
/// stream ends, when the client disconnects, or after sending an error.
async fn forward_responses(
    first_message: Option<Bytes>,
    mut replies: GrpcResponseReader,
    descriptor: MessageDescriptor,
    lines: mpsc::Sender<Result<Bytes, Status>>,
) {
    let mut next = Ok(first_message);
    loop {
        let text = match next {
            Ok(Some(message)) => json::to_json(&descriptor, message),
            Ok(None) => return,
            Err(status) => Err(status),
        };
        let is_error = text.is_err();
        let line = match text {
            Ok(text) => result_line(&text),
            Err(status) => error_line(&status),
        };
        let is_receiver_gone = lines.send(Ok(line)).await.is_err();
        if is_receiver_gone || is_error {
            return;
        }
        // No shutdown branch is needed: a stopping member ends the underlying gRPC stream.
        next = tokio::select! {
            () = lines.closed() => return,
            next = replies.next() => next,
        };
    }
}

/// Splits a request body into JSON objects.
struct JsonObjectReader {
    body: BodyDataStream,
    max_json_bytes: usize,
    buffer: BytesMut,
}

impl JsonObjectReader {
    /// Returns the text of the next object, or `None` at the end of the body.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(text) = json::take_value(&mut self.buffer)? {
                return Ok(Some(text));
            }
            if self.buffer.len() > self.max_json_bytes {
                return Err(Status::invalid_argument("the message is too large"));
            }
            match self.body.next().await {
                Some(Ok(bytes)) => self.buffer.extend_from_slice(&bytes),
                Some(Err(error)) => return Err(Status::cancelled(error.to_string())),
                None if self.buffer.trim_ascii().is_empty() => return Ok(None),
                None => return Err(Status::invalid_argument("the last JSON object is incomplete")),
            }
        }
    }
}

/// Reads the messages of a gRPC response. A non-OK status is returned as the final error.
struct GrpcResponseReader {
    body: tonic::body::Body,
    buffer: BytesMut,
    /// The final status, from the trailers or from the headers of a response without messages.
    final_status: Option<Status>,
}

impl GrpcResponseReader {
    fn new(reply: http::Response<tonic::body::Body>) -> GrpcResponseReader {
        GrpcResponseReader {
            final_status: Status::from_header_map(reply.headers()),
            body: reply.into_body(),
            buffer: BytesMut::new(),
        }
    }

    /// Returns the next message, or `None` once the response has ended successfully.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(status) = self.final_status.take() {
                return end_of_stream(status);
            }
            if let Some(message) = json::take_message(&mut self.buffer)? {
                return Ok(Some(message));
            }
            let frame = match self.body.frame().await {
                None => return Ok(None),
                Some(frame) => frame?,
            };
            match frame.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                // A frame without data holds the trailers.
                Err(frame) => self.final_status = frame.trailers_ref().and_then(Status::from_header_map),
            }
        }
    }
}

fn end_of_stream(status: Status) -> Result<Option<Bytes>, Status> {
    if status.code() == Code::Ok {
        Ok(None)
    } else {
        Err(status)
    }
}

/// Builds the gRPC request headers from the HTTP headers. Only the token and `grpc-metadata-*` headers are
/// forwarded.
fn grpc_headers(http_headers: &HeaderMap) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in http_headers {
        if let Some(metadata_name) = name.as_str().strip_prefix(METADATA_HEADER_PREFIX)
            && let Ok(metadata_name) = HeaderName::try_from(metadata_name)
        {
            headers.append(metadata_name, value.clone());
        }
    }
    if let Some(token) = http_headers.get(header::AUTHORIZATION) {
        headers.insert(header::AUTHORIZATION, token.clone());
        headers.insert("token", token.clone());
    }
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    headers
}

fn json_response(status: StatusCode, body: Body) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Builds an error response. It has the field that older etcd gateways send (`error`), and those that newer
/// ones send (`code`, `message`).
fn error_reply(status: &Status) -> Response {
    let message = serde_json::Value::from(status.message());
    let code = i32::from(status.code());
    let text = format!("{{\"error\":{message},\"message\":{message},\"code\":{code}}}");
    json_response(http_status(status.code()), Body::from(text))
}

fn result_line(text: &[u8]) -> Bytes {
    [b"{\"result\":", text, b"}\n"].concat().into()
}

/// Formats an error as the last line of a streaming response.
fn error_line(status: &Status) -> Bytes {
    let message = serde_json::Value::from(status.message());
    let code = i32::from(status.code());
    let status_code = http_status(status.code());
    let reason = status_code.canonical_reason().unwrap_or_default();
    let http_code = status_code.as_u16();
    let text = format!(
        "{{\"error\":{{\"grpc_code\":{code},\"http_code\":{http_code},\"message\":{message},\"http_status\":\"{reason}\",\"code\":{code}}}}}\n"
    );
    text.into()
}

/// Maps a gRPC code to an HTTP status, as grpc-gateway does.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
