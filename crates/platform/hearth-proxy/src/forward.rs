//! Forwarding one request to a service, including WebSocket upgrades.

use std::net::IpAddr;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::server::{CLIENT_ADDRESS, REQUEST_ID, RequestId};
use hearth_service::tasks::{Kind, TaskError, Tasks};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode, Uri, Version, header};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::backend::{Backend, BackendError};
use crate::client_address::FORWARDED_FOR;

/// Maximum number of open WebSockets. The listener's connection limit stops counting a connection once it is
/// upgraded.
const MAX_WEBSOCKETS: usize = 4096;
/// How long a client may keep a WebSocket that the service has closed.
const CLOSE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Headers that concern one connection only (RFC 9110 section 7.6.1).
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "expect",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];
/// Headers in which a client can claim an origin. They are removed, and services get one verified address
/// instead.
const FORWARDING_HEADERS: [&str; 5] = [
    "forwarded",
    FORWARDED_FOR,
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
];

#[derive(Debug)]
pub(crate) struct Forwarder {
    tasks: Tasks,
    websockets: std::sync::Arc<Semaphore>,
}

impl Forwarder {
    pub(crate) fn new(tasks: &Tasks) -> Self {
        Self {
            tasks: tasks.clone(),
            websockets: Semaphore::new(MAX_WEBSOCKETS).into(),
        }
    }

    /// Sends `request` to `target`, a path and query of `backend`.
    pub(crate) async fn forward(
        &self,
        backend: &Backend,
        target: Uri,
        client: IpAddr,
        request: Request,
    ) -> Result<Response, ApiError> {
        let (mut head, body) = request.into_parts();
        let protocol = head.headers.get(header::UPGRADE);
        let is_websocket = protocol.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"));
        let upgrade = head.extensions.remove::<OnUpgrade>();
        rewrite_for_service(&mut head, target, client);
        if is_websocket && let Some(upgrade) = upgrade {
            return self.websocket(backend, head, upgrade).await;
        }
        let response = backend
            .send(Request::from_parts(head, body))
            .await
            .map_err(|error| to_api_error(backend, error))?;
        Ok(response_for_client(response))
    }

    /// Sends a WebSocket handshake to the service. If the service accepts it, spawns a tunnel between the two
    /// connections.
    async fn websocket(
        &self,
        backend: &Backend,
        mut head: Parts,
        client_upgrade: OnUpgrade,
    ) -> Result<Response, ApiError> {
        let permit = self.websockets.clone().try_acquire_owned().map_err(|_| {
            let message = format!("this node already has {MAX_WEBSOCKETS} open WebSockets");
            ApiError::new(ErrorKind::ResourceExhausted, message).hint("retry later")
        })?;
        set_upgrade(&mut head.headers);
        let request = || Request::from_parts(head.clone(), Body::empty());
        let map_error = |error| to_api_error(backend, error);
        let mut response = backend.send(request()).await.map_err(map_error)?;
        // PlasmaVMC redirects a VM's console to the server that holds the connection to the VM's node.
        // Follow the redirect here, because the client may reach only the cluster's public address.
        if let Some(address) = redirect_address(&response) {
            response = backend.send_to(address, request()).await.map_err(map_error)?;
        }
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response_for_client(response));
        }

        let service_upgrade = hyper::upgrade::on(&mut response);
        let tunnel = tunnel(client_upgrade, service_upgrade, permit, self.tasks.clone());
        self.tasks.spawn("websocket", Kind::Background, tunnel);
        let mut response = response_for_client(response);
        set_upgrade(response.headers_mut());
        Ok(response)
    }
}

/// Copies bytes in both directions between two upgraded connections, until the service closes its side or the
/// proxy stops.
async fn tunnel(
    client: OnUpgrade,
    service: OnUpgrade,
    _permit: OwnedSemaphorePermit,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let copy = async {
        let (mut from_client, mut to_client) = tokio::io::split(TokioIo::new(client.await?));
        let (mut from_service, mut to_service) = tokio::io::split(TokioIo::new(service.await?));
        let client_to_service = async {
            // Errors in this direction are ignored, so that the service's last bytes still reach the client.
            let _ = tokio::io::copy(&mut from_client, &mut to_service).await;
            let _ = to_service.shutdown().await;
        };
        let service_to_client = async {
            let copied = tokio::io::copy(&mut from_service, &mut to_client).await;
            to_client.shutdown().await.and(copied)
        };
        tokio::pin!(client_to_service, service_to_client);
        let copied = tokio::select! {
            // The client has closed first. The service may go on sending until it closes too.
            () = &mut client_to_service => service_to_client.await,
            // The service has closed first. The client gets a short time to close too.
            copied = &mut service_to_client => {
                let _ = tokio::time::timeout(CLOSE_TIMEOUT, client_to_service).await;
                copied
            }
        };
        Ok::<_, TaskError>(copied?)
    };
    tokio::select! {
        ended = copy => tracing::debug!(?ended, "WebSocket closed"),
        () = tasks.stopping() => {}
    }
    Ok(())
}

/// Returns the IP address and port to which a 307 response redirects.
fn redirect_address(response: &http::Response<Incoming>) -> Option<std::net::SocketAddr> {
    if response.status() != StatusCode::TEMPORARY_REDIRECT {
        return None;
    }
    let location = response.headers().get(header::LOCATION)?;
    let location = Uri::try_from(location.as_bytes()).ok()?;
    location.authority()?.as_str().parse().ok()
}

fn set_upgrade(headers: &mut HeaderMap) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
}

/// Turns the client's request, HTTP/1 or HTTP/2, into the HTTP/1.1 request for the service.
fn rewrite_for_service(head: &mut Parts, target: Uri, client: IpAddr) {
    let headers = &mut head.headers;
    remove_hop_by_hop(headers);
    for name in FORWARDING_HEADERS {
        headers.remove(name);
    }
    // RFC 9113 section 8.2.3: HTTP/2 may split the cookies, HTTP/1.1 needs them in one header.
    let cookies: Vec<&[u8]> = headers
        .get_all(header::COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1 {
        let joined = cookies.join(&b"; "[..]);
        set_if_valid(headers, header::COOKIE, joined);
    }
    if let Some(host) = head.uri.authority() {
        set_if_valid(headers, header::HOST, host.as_str());
    }
    if let Some(RequestId(id)) = head.extensions.get() {
        set_if_valid(headers, REQUEST_ID, id.as_str());
    }
    set_if_valid(headers, CLIENT_ADDRESS, client.to_string());

    head.uri = target;
    head.version = Version::HTTP_11;
    head.extensions.clear();
}

fn set_if_valid(headers: &mut HeaderMap, name: header::HeaderName, value: impl TryInto<HeaderValue>) {
    if let Ok(value) = value.try_into() {
        headers.insert(name, value);
    }
}

/// Removes the standard hop-by-hop headers, and those that the `Connection` header names.
fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let connection_values: Vec<HeaderValue> = headers.get_all(header::CONNECTION).iter().cloned().collect();
    let named_headers = connection_values
        .iter()
        .flat_map(|value| value.to_str().unwrap_or_default().split(','));
    for name in named_headers.chain(HOP_BY_HOP) {
        headers.remove(name.trim());
    }
}

fn response_for_client(response: http::Response<Incoming>) -> Response {
    let mut response = response.map(Body::new);
    remove_hop_by_hop(response.headers_mut());
    response
}

/// Converts a backend error to an API error. Clients may retry an `Unavailable` request on another node, so a
/// request that may have reached the service gets a different kind.
fn to_api_error(backend: &Backend, error: BackendError) -> ApiError {
    match error {
        BackendError::Connect(_) | BackendError::Identity(_) => unavailable(&backend.name).source(error),
        BackendError::Broken(_) | BackendError::Timeout => {
            let message = format!("the connection to {} broke before it responded", backend.name);
            ApiError::new(ErrorKind::DeadlineExceeded, message)
                .hint("the request may have been carried out; check, or retry with the same idempotency key")
                .source(error)
        }
    }
}

pub(crate) fn unavailable(service: &str) -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        format!("{service} is not reachable on this node"),
    )
    .hint("retry, or use another node; `hearth status` on the node shows its services")
}
