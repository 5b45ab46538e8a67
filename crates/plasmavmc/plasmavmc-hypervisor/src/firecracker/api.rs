//! A thin client for Firecracker's API: HTTP/1.1 with JSON over a Unix socket, with one connection per
//! request.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::time::timeout;

use crate::HypervisorError;
use crate::error::timed_out;
use crate::serial::connect;

const PROGRAM: &str = "firecracker";
/// The timeout for a response. `InstanceStart` loads the kernel and is the slowest request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The largest accepted response. Responses to the requests used here are a few hundred bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The name of the API socket in the machine's directory.
pub(super) const SOCKET: &str = "api.sock";

/// A request to Firecracker's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// `GET`, `PUT` or `PATCH`.
    pub method: &'static str,
    /// Path, with its leading slash.
    pub path: String,
    /// The JSON body; `None` for `GET`.
    pub body: Option<Value>,
}

impl Request {
    pub(super) fn get(path: &str) -> Self {
        Self {
            method: "GET",
            path: path.to_owned(),
            body: None,
        }
    }

    pub(super) fn put(path: &str, body: Value) -> Self {
        Self {
            method: "PUT",
            path: path.to_owned(),
            body: Some(body),
        }
    }

    pub(super) fn patch(path: &str, body: Value) -> Self {
        Self {
            method: "PATCH",
            path: path.to_owned(),
            body: Some(body),
        }
    }

    /// Describes the request for an error message, such as `PUT /actions InstanceStart`.
    fn summary(&self) -> String {
        let action = self.body.as_ref().and_then(|body| body["action_type"].as_str());
        match action {
            Some(action) => format!("{} {} {action}", self.method, self.path),
            None => format!("{} {}", self.method, self.path),
        }
    }
}

fn api_error(error: impl std::fmt::Display) -> HypervisorError {
    HypervisorError::Monitor(format!("firecracker's API: {error}"))
}

/// Sends a request to the machine in the given directory. Returns the response's JSON, or `Null` if it has no
/// body.
pub(super) async fn call(machine_dir: &Path, request: &Request) -> Result<Value, HypervisorError> {
    timeout(REQUEST_TIMEOUT, exchange(machine_dir, request))
        .await
        .map_err(|_| timed_out("a response from Firecracker's API", REQUEST_TIMEOUT))?
}

/// Like [`call`], but retries a refused connection: a starting process creates its socket a moment before it
/// listens.
pub(super) async fn call_at_start(machine_dir: &Path, request: &Request) -> Result<Value, HypervisorError> {
    let started = std::time::Instant::now();
    loop {
        match call(machine_dir, request).await {
            Err(HypervisorError::Io { source, .. })
                if source.kind() == std::io::ErrorKind::ConnectionRefused
                    && started.elapsed() < REQUEST_TIMEOUT =>
            {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            outcome => return outcome,
        }
    }
}

async fn exchange(machine_dir: &Path, request: &Request) -> Result<Value, HypervisorError> {
    let stream = connect(machine_dir, SOCKET)
        .await
        .map_err(HypervisorError::io("connect to", machine_dir.join(SOCKET)))?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(api_error)?;

    let mut message = hyper::Request::builder()
        .method(request.method)
        .uri(&request.path)
        .header("Host", "localhost")
        .header("Accept", "application/json");
    if request.body.is_some() {
        message = message.header("Content-Type", "application/json");
    }
    let body = match &request.body {
        Some(json) => Bytes::from(json.to_string()),
        None => Bytes::new(),
    };
    let message = message.body(Full::new(body)).map_err(api_error)?;

    let read_response = async {
        let response = sender.send_request(message).await.map_err(api_error)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
            .collect()
            .await;
        Ok((status, body.map_err(api_error)?.to_bytes()))
    };
    // hyper does its I/O in `connection`, so that future must be polled while the response is awaited.
    let (status, body) = match select(std::pin::pin!(read_response), std::pin::pin!(connection)).await {
        Either::Left((response, _connection)) => response?,
        // The connection ended first. Firecracker may have responded and closed it right away.
        Either::Right((_closed, read_response)) => read_response.await?,
    };
    parse_response(request, status, &body)
}

fn parse_response(
    request: &Request,
    status: hyper::StatusCode,
    body: &[u8],
) -> Result<Value, HypervisorError> {
    let json = match body {
        [] => Value::Null,
        body => serde_json::from_slice(body).map_err(api_error)?,
    };
    if status.is_success() {
        return Ok(json);
    }
    let message = json.get("fault_message").and_then(Value::as_str);
    Err(HypervisorError::Refused {
        program: PROGRAM,
        request: request.summary(),
        message: message.map_or_else(|| format!("status {status}, without a reason"), str::to_owned),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn error_includes_the_fault_message() {
        let request = Request::put("/actions", json!({"action_type": "InstanceStart"}));
        let body = br#"{"fault_message":"Start microvm error: no kernel"}"#;
        let error = parse_response(&request, hyper::StatusCode::BAD_REQUEST, body).unwrap_err();
        assert_eq!(
            error.to_string(),
            "firecracker refused `PUT /actions InstanceStart`: Start microvm error: no kernel"
        );
        assert_eq!(
            parse_response(&request, hyper::StatusCode::NO_CONTENT, b"").unwrap(),
            Value::Null
        );
    }
}
