//! The plain HTTP server for network boot. It serves an iPXE script for each machine, the boot artifacts,
//! and the Nix binary cache of a NixOS installer.
//!
//! The server is read-only, and only the script differs between machines.

use std::io::SeekFrom;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hearth_service::clock::now_s;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::server::BindError;
use hearth_service::tasks::{Kind, Tasks};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use kindling_client::manifest::{ARTIFACTS, MANIFEST, NIX_CACHE, SIGNATURE, is_nix_cache_file};
use sha2::{Digest, Sha256};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::io::ReaderStream;

use super::script::{self, InstallerParams};
use crate::app::App;

/// Maximum number of concurrent connections. Further ones wait in the kernel's accept queue.
const MAX_CONNECTIONS: usize = 256;
/// Timeout for reading the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for reading a machine's record. An installed node must be able to boot while Chainfire is down.
const CHAINFIRE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed accept, which avoids a busy loop when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const READ_BUFFER_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct NetbootListener(TcpListener);

impl NetbootListener {
    pub(crate) async fn bind(address: SocketAddr) -> Result<Self, BindError> {
        let listener = TcpListener::bind(address).await;
        listener.map(Self).map_err(|source| BindError { address, source })
    }

    /// Serves until `tasks` is stopped. Transfers in progress are then aborted, and clients request the
    /// remaining range.
    pub(crate) async fn serve(self, app: App, tasks: Tasks) {
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let router = router(app);
        loop {
            // A connection is accepted only when a permit is free.
            let next_connection = async {
                let permit = permits.clone().acquire_owned().await;
                (permit, self.0.accept().await)
            };
            let (permit, accepted) = tokio::select! {
            connection = next_connection => connection,
            () = tasks.stopping() => return,
            };
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let router = router.clone();
            let stop = tasks.clone();
            tasks.spawn("netboot connection", Kind::Background, async move {
                // The permit is released when this task ends.
                let _permit = permit;
                tokio::select! {
                    () = serve_connection(stream, router) => {}
                    () = stop.stopping() => {}
                }
                Ok(())
            });
        }
    }
}

async fn serve_connection(stream: TcpStream, router: Router) {
    let mut server = http1::Builder::new();
    server
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT);
    let connection = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    // Connection errors are caused by the client, so they are only logged at debug level.
    if let Err(error) = connection.await {
        tracing::debug!(%error, "connection ended");
    }
}

fn router(app: App) -> Router {
    Router::new()
        .route("/boot.ipxe", get(chain_script))
        .route("/boot/{machine}", get(boot_script))
        .route("/artifacts/{name}", get(artifact))
        .route("/cache/{*name}", get(nix_cache_file))
        .with_state(app)
}

fn base_url(app: &App) -> Result<String, ApiError> {
    Ok(format!("http://{}", app.netboot()?.listen))
}

/// Returns the script that every machine loads first. It requests [`boot_script`] with the MAC address.
async fn chain_script(State(app): State<App>) -> Result<String, ApiError> {
    Ok(script::chain(&base_url(&app)?))
}

/// Returns the iPXE script for one machine. If the MAC address is invalid or the record cannot be read, the
/// script boots from the local disk.
async fn boot_script(State(app): State<App>, Path(machine): Path<String>) -> Result<String, ApiError> {
    let Ok(machine) = machine.parse() else {
        return Ok(script::LOCAL_BOOT.to_owned());
    };
    let lookup = tokio::time::timeout(CHAINFIRE_TIMEOUT, app.starts_installer(&machine)).await;
    let starts_installer = match lookup {
        Ok(Ok(starts_installer)) => starts_installer,
        Ok(Err(error)) => {
            tracing::warn!(%machine, %error, "cannot read the machine's record; booting it from its disk");
            false
        }
        Err(_) => {
            tracing::warn!(%machine, "Chainfire timed out; booting the machine from its disk");
            false
        }
    };
    if !starts_installer {
        return Ok(script::LOCAL_BOOT.to_owned());
    }
    let installer = InstallerParams {
        base_url: &base_url(&app)?,
        machine: &machine,
        kindling: app.address.to_string(),
        authority: hex::encode(Sha256::digest(app.ca_certificates()?.pinned)),
        now_s: now_s(),
        kernel_args: &app.netboot()?.kernel_args,
    };
    Ok(installer.script())
}

/// Serves a boot artifact, the manifest or its signature.
async fn artifact(
    State(app): State<App>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    if !ARTIFACTS.contains(&name.as_str()) && name != MANIFEST && name != SIGNATURE {
        return Err(not_found(&name));
    }
    published_file(&app, &name, &headers).await
}

async fn nix_cache_file(
    State(app): State<App>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    if !is_nix_cache_file(&name) {
        return Err(not_found(&name));
    }
    published_file(&app, &format!("{NIX_CACHE}/{name}"), &headers).await
}

fn not_found(name: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("file `{name}` not found"))
}

/// Serves a file of `hearth metal publish`, whose name the caller has checked. Supports a single byte range.
async fn published_file(app: &App, name: &str, headers: &HeaderMap) -> Result<Response, ApiError> {
    let path = app.netboot()?.artifacts.join(name);
    let read_error = |error: std::io::Error| ApiError::internal("reading a boot artifact", error);
    let mut file = match File::open(&path).await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err(not_found(name).hint("publish the installer with `hearth metal publish`"));
        }
        file => file.map_err(read_error)?,
    };
    let size = file.metadata().await.map_err(read_error)?.len();

    // Select the bytes to send.
    let range_header = headers.get(header::RANGE).and_then(|range| range.to_str().ok());
    let selection = range_header.map_or(RangeSelection::All, |range| parse_range(range, size));
    let (status, part) = match selection {
        RangeSelection::All => (StatusCode::OK, 0..size),
        RangeSelection::Part(part) => (StatusCode::PARTIAL_CONTENT, part),
        RangeSelection::Unsatisfiable => {
            let content_range = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, content_range).into_response());
        }
    };

    // Stream them from the file.
    file.seek(SeekFrom::Start(part.start)).await.map_err(read_error)?;
    let length = part.end.saturating_sub(part.start);
    let body = Body::from_stream(ReaderStream::with_capacity(file.take(length), READ_BUFFER_BYTES));
    let response_headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, length.to_string()),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
    ];
    let mut response = (status, response_headers, body).into_response();
    if status == StatusCode::PARTIAL_CONTENT {
        let range = format!("bytes {}-{}/{size}", part.start, part.end.saturating_sub(1));
        if let Ok(range) = range.parse() {
            response.headers_mut().insert(header::CONTENT_RANGE, range);
        }
    }
    Ok(response)
}

/// The part of a file that a `Range` header selects.
#[derive(Debug, PartialEq, Eq)]
enum RangeSelection {
    All,
    Part(Range<u64>),
    Unsatisfiable,
}

/// Parses a `Range` header for a file of `size` bytes. A malformed or multi-range header is ignored, as RFC
/// 9110 section 14.2 permits.
fn parse_range(range: &str, size: u64) -> RangeSelection {
    let Some((first, last)) = range
        .strip_prefix("bytes=")
        .and_then(|range| range.split_once('-'))
    else {
        return RangeSelection::All;
    };
    let first = first.trim();
    let last = last.trim();
    let part = match (first.parse::<u64>(), last.parse::<u64>()) {
        // `FIRST-LAST`, where `LAST` is inclusive.
        (Ok(first), Ok(last)) if first <= last => first..last.saturating_add(1).min(size),
        // `FIRST-` selects the rest of the file.
        (Ok(first), Err(_)) if last.is_empty() => first..size,
        // `-LENGTH` selects the end of the file.
        (Err(_), Ok(length)) if first.is_empty() => size.saturating_sub(length)..size,
        _ => return RangeSelection::All,
    };
    if part.is_empty() {
        RangeSelection::Unsatisfiable
    } else {
        RangeSelection::Part(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_a_nix_cache_are_served_from_it() {
        for name in [
            "nix-cache-info",
            "0a1b.narinfo",
            "nar/0a1b.nar",
            "nar/0a1b.nar.zst",
        ] {
            assert!(is_nix_cache_file(name), "{name}");
        }
        for name in [
            "",
            "nar/",
            "nar/..",
            "nar/../x",
            "../x.narinfo",
            "/x.narinfo",
            "log/x",
            "x.new",
        ] {
            assert!(!is_nix_cache_file(name), "{name}");
        }
    }

    #[test]
    fn parses_range_headers() {
        for (range, expected) in [
            ("bytes=0-9", RangeSelection::Part(0..10)),
            ("bytes=5-", RangeSelection::Part(5..100)),
            ("bytes=90-200", RangeSelection::Part(90..100)),
            ("bytes=-10", RangeSelection::Part(90..100)),
            ("bytes=-1000", RangeSelection::Part(0..100)),
            ("bytes=100-", RangeSelection::Unsatisfiable),
            ("bytes=-0", RangeSelection::Unsatisfiable),
            ("bytes=9-5", RangeSelection::All),
            ("bytes=0-1,5-6", RangeSelection::All),
            ("bytes=-", RangeSelection::All),
            ("lines=0-9", RangeSelection::All),
        ] {
            assert_eq!(parse_range(range, 100), expected, "{range}");
        }
    }
}
