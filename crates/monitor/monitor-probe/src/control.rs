//! Client for the control sockets of node agents and guards (fencing agents), which serve HTTP over a Unix
//! socket to the local operator only.

use std::io;
use std::path::Path;
use std::time::Duration;

use hearth_service::socket::connect;
use http_body_util::{BodyExt, Limited};
use hyper::StatusCode;
use hyper_util::rt::TokioIo;

use crate::node::GuardStatus;

const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Whether the socket accepts a connection.
pub async fn accepts(socket: &Path) -> bool {
    matches!(
        tokio::time::timeout(Duration::from_secs(2), connect(socket)).await,
        Ok(Ok(_))
    )
}

/// Whether the agent's node is registered with the cluster. Returns `None` for an older agent that does not
/// report this.
///
/// # Errors
/// Fails if the agent does not respond within `timeout`, or its response is invalid.
pub async fn is_registered(socket: &Path, timeout: Duration) -> io::Result<Option<bool>> {
    let (status, body) = tokio::time::timeout(timeout, exchange(socket, "GET", "/registered")).await??;
    if status == StatusCode::NOT_FOUND {
        return Ok(None);
    }
    let is_registered: bool = body.parse().map_err(io::Error::other)?;
    Ok(Some(is_registered))
}

/// Whether the guard responds within `timeout` and holds its lease.
pub async fn holds_lease(socket: &Path, timeout: Duration) -> bool {
    let body = get(socket, "/status", timeout).await.unwrap_or_default();
    serde_json::from_str::<GuardStatus>(&body).is_ok_and(|status| status.state.lease_held)
}

/// Sends one request and returns the body of a successful response.
///
/// # Errors
/// Fails if the connection fails or the status is not a success.
pub async fn request(socket: &Path, method: &str, path: &str) -> io::Result<String> {
    match exchange(socket, method, path).await? {
        (status, body) if status.is_success() => Ok(body),
        (status, body) => Err(io::Error::other(format!(
            "the request failed with {status}: {}",
            body.trim()
        ))),
    }
}

/// Sends one request and returns the status and body of its response.
pub(crate) async fn exchange(socket: &Path, method: &str, path: &str) -> io::Result<(StatusCode, String)> {
    let stream = connect(socket).await.map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot connect to the control socket: {error}"),
        )
    })?;
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
    let request = hyper::Request::builder()
        .method(method)
        .uri(path)
        .header("host", "node")
        .body(String::new())
        .map_err(io::Error::other)?;
    let round_trip = async move {
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        let (head, body) = response.into_parts();
        let collected = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let bytes = collected.map_err(io::Error::other)?.to_bytes();
        Ok((head.status, String::from_utf8_lossy(&bytes).into_owned()))
    };
    // `connection` must be polled for the request to make progress. It ends when `round_trip` drops the
    // sender.
    let (response, _) = tokio::join!(round_trip, connection);
    response
}

pub(crate) async fn get(socket: &Path, path: &str, timeout: Duration) -> Result<String, String> {
    match tokio::time::timeout(timeout, request(socket, "GET", path)).await {
        Ok(response) => response.map_err(|error| error.to_string()),
        Err(_) => Err(crate::http::TIMED_OUT.to_owned()),
    }
}
