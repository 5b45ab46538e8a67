//! Discovers a cluster's control-plane nodes through its API address, the proxy that serves all services on
//! one port.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_service::tasks::chain;
use hearth_service::tls::anonymous_client_config;
use hearth_types::ErrorKind;
use monitor_core::facts::{EndpointFacts, Readiness};
use serde::Deserialize;

use crate::failure::fail;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for probing a node. It is long enough for the node to detect that it has no quorum.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long only the context's own address is probed, before the other nodes are probed too.
const PROBE_FANOUT_DELAY: Duration = Duration::from_secs(1);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const MAX_READINESS_CHARS: usize = 500;

/// Paths at which operating systems provide their trust store as one PEM file.
const TRUST_STORES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The response of `/.well-known/hearth`.
#[derive(Debug, Deserialize)]
pub(crate) struct Discovery {
    pub(super) ready: bool,
    /// The API URLs of the control-plane nodes, or `None` if the responding node does not know them yet.
    pub(super) nodes: Option<Vec<String>>,
    pub(super) ca: String,
}

/// Returns the path of the system trust store. A context refers to its CAs by path, so it picks up updates to
/// the trust store.
pub(crate) fn system_trust_store() -> Result<PathBuf> {
    if let Some(file) = std::env::var_os("SSL_CERT_FILE").filter(|file| !file.is_empty()) {
        return std::path::absolute(file).context("invalid SSL_CERT_FILE");
    }
    let trust_store = TRUST_STORES.iter().map(PathBuf::from).find(|path| path.is_file());
    trust_store.ok_or_else(|| {
        let hint = "install the ca-certificates package, or pass the cluster's CA with --ca FILE";
        fail(
            ErrorKind::FailedPrecondition,
            "this system has no trust store",
            hint,
        )
    })
}

pub(super) fn client(ca: &Path) -> Result<reqwest::Client> {
    let tls =
        anonymous_client_config(ca).with_context(|| format!("cannot use the CA file `{}`", ca.display()))?;
    hearth_service::http_client::direct_with_tls(&tls)
        .build()
        .context("cannot set up the HTTP client")
}

/// Requests `/.well-known/hearth`. Returns `None` if the server is not an API proxy.
async fn request_discovery(
    client: &reqwest::Client,
    url: &str,
    timeout: Duration,
) -> reqwest::Result<Option<Discovery>> {
    let request = client.get(format!("{url}/.well-known/hearth")).timeout(timeout);
    let mut response = request.send().await?;
    if response.status().is_server_error() {
        response.error_for_status_ref()?;
    }
    let mut body = vec![];
    while let Some(chunk) = response.chunk().await?
        && body.len() < MAX_RESPONSE_BYTES
    {
        body.extend_from_slice(&chunk);
    }
    Ok(serde_json::from_slice(&body).ok())
}

/// Runs discovery against the address passed to `hearth login`. Returns `None` if the server is not an API
/// proxy.
pub(crate) async fn discover(url: &str, ca: &Path) -> Result<Option<Discovery>> {
    request_discovery(&client(ca)?, url, LOGIN_TIMEOUT).await.map_err(|error| {
        let cause = chain(&error.without_url());
        let hint = if cause.contains("UnknownIssuer") {
            "its certificate is not from a trusted CA; pass the cluster's CA (pki/ca.crt in a node's data directory) with --ca FILE"
        } else if cause.contains("not valid for name") {
            "use the cluster's public name or a node's IP address"
        } else {
            "check the host and the port; the API port is 8440 by default"
        };
        fail(ErrorKind::Unavailable, format!("cannot reach {url}: {cause}"), hint)
    })
}

/// Requests `/readyz` from all addresses concurrently.
pub(super) async fn readiness(urls: Vec<String>, ca: &Path) -> Result<Vec<EndpointFacts>> {
    let client = &client(ca)?;
    let checks = urls.into_iter().map(|url| async move {
        let request = client.get(format!("{url}/readyz")).timeout(2 * PROBE_TIMEOUT);
        let readiness = read_readiness(request).await;
        let readiness = readiness.map_err(|error| chain(&error.without_url()));
        EndpointFacts { url, readiness }
    });
    Ok(futures::future::join_all(checks).await)
}

async fn read_readiness(request: reqwest::RequestBuilder) -> reqwest::Result<Readiness> {
    let response = request.send().await?;
    let header = response.headers().get(hearth_service::health::WAITING_FOR);
    Ok(Readiness {
        ready: response.status() != reqwest::StatusCode::SERVICE_UNAVAILABLE,
        waiting_for: header.and_then(|list| list.to_str().ok()).map(str::to_owned),
        text: hearth_text::format::truncate(response.text().await?.trim(), MAX_READINESS_CHARS),
    })
}

/// Returns the index and response of the first address that reports being ready, or else of the earliest one
/// in `urls` that responds at all.
///
/// The addresses are probed concurrently, so a dead node delays a command once by [`PROBE_FANOUT_DELAY`] instead of
/// delaying every request by a connect timeout.
pub(super) async fn first_ready(client: &reqwest::Client, urls: &[&str]) -> Option<(usize, Discovery)> {
    let mut probes = vec![];
    for (index, url) in urls.iter().enumerate() {
        probes.push(async move {
            match request_discovery(client, url, PROBE_TIMEOUT).await {
                Ok(Some(discovery)) => Some((index, discovery)),
                Ok(None) | Err(_) => None,
            }
        });
    }

    // Give the first address a head start. If its probe is slow, it keeps running alongside the others.
    let mut unstarted = probes.into_iter();
    let mut running = FuturesUnordered::new();
    running.push(unstarted.next()?);
    let mut unready = vec![];
    let head_start = tokio::time::timeout(PROBE_FANOUT_DELAY, running.next()).await;
    if let Ok(Some(response)) = head_start
        && let Some((index, discovery)) = response
    {
        if discovery.ready {
            return Some((index, discovery));
        }
        unready.push((index, discovery));
    }

    running.extend(unstarted);
    while let Some(response) = running.next().await {
        let Some((index, discovery)) = response else {
            continue;
        };
        if discovery.ready {
            return Some((index, discovery));
        }
        unready.push((index, discovery));
    }
    unready.into_iter().min_by_key(|(index, _)| *index)
}
