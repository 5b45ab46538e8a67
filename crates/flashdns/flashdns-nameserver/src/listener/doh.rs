//! DNS over HTTPS (RFC 8484): `GET /dns-query?dns=...` and `POST /dns-query`, over HTTP/2 and HTTP/1.1.
//!
//! A response is cacheable for the TTL of its records (RFC 8484, 5.1). Zone transfers and updates are not accepted here.

use std::{io, net::SocketAddr, time::Duration};

use axum::{
    Router,
    body::Bytes,
    extract::{ConnectInfo, DefaultBodyLimit, Query, State},
    http::{
        StatusCode,
        header::{CACHE_CONTROL, CONTENT_TYPE, HeaderMap},
    },
    response::{IntoResponse, Response},
    routing::get,
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flashdns_core::{Outcome, Transport, transfer, update::is_update};
use hearth_service::{
    SyncArc,
    server::{BindError, Listener, ServeOptions, serve},
    tasks::{TaskError, Tasks},
    tls::{ClientAuth, Identity},
};
use serde::Deserialize;

use crate::{
    client::{Client, Protocol},
    context::ServerContext,
    listener::{certificate::ServerTls, signing},
};

const DNS_MESSAGE_MEDIA_TYPE: &str = "application/dns-message";
/// Maximum query size. Only updates can legitimately be larger, and they are not accepted over HTTPS.
const MAX_QUERY_BYTES: usize = 4096;
const REFUSED: u16 = 5;
/// Interval between attempts to bind an address that the host does not have yet.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A configured DoH address and its listener.
#[derive(Debug)]
pub struct DohListener {
    pub address: SocketAddr,
    /// `None` while the host does not have the address.
    listener: Option<Listener>,
}

impl DohListener {
    async fn bind(address: SocketAddr) -> Result<Self, BindError> {
        match Listener::bind(address).await {
            Ok(listener) => Ok(Self {
                address: listener.local_addr(),
                listener: Some(listener),
            }),
            Err(error) if error.source.kind() == io::ErrorKind::AddrNotAvailable => Ok(Self {
                address,
                listener: None,
            }),
            Err(error) => Err(error),
        }
    }

    pub async fn bind_all(mut addresses: Vec<SocketAddr>) -> Result<Vec<Self>, BindError> {
        // Bind IPv6 first, so that a dual-stack listener exists before the IPv4 addresses that it covers are
        // tried.
        addresses.sort_by_key(SocketAddr::is_ipv4);
        let mut listeners: Vec<Self> = Vec::new();
        for address in addresses {
            let dual_stack = SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, address.port()));
            match Self::bind(address).await {
                Ok(listener) => listeners.push(listener),
                Err(error) => {
                    // A dual-stack listener on `[::]` already accepts the IPv4 connections for its port.
                    let is_covered = error.source.kind() == io::ErrorKind::AddrInUse
                        && listeners.iter().any(|bound| bound.address == dual_stack);
                    if !is_covered {
                        return Err(error);
                    }
                }
            }
        }
        Ok(listeners)
    }
}

/// Waits until the address can be bound, then serves DNS over HTTPS until shutdown.
#[hearth_service::boxed]
pub async fn run(
    configured: DohListener,
    tls: ServerTls,
    identity: Identity,
    shared: SyncArc<ServerContext>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let DohListener {
        address,
        mut listener,
    } = configured;
    let listener = loop {
        if let Some(bound) = listener {
            break bound;
        }
        tokio::select! {
        biased;
        () = tasks.stopping() => return Ok(()),
        () = tokio::time::sleep(BIND_RETRY_INTERVAL) => {}
        }
        listener = match DohListener::bind(address).await {
            Ok(bound) => bound.listener,
            Err(error) => {
                tracing::warn!(%address, error = %error.source, "cannot listen for DNS over HTTPS; will retry");
                None
            }
        };
    };
    let listener = match &tls {
        ServerTls::Custom(config) => listener.with_tls_config(config.clone()),
        // `serve` presents the cluster's certificate from `identity`.
        ServerTls::Cluster(_) => listener,
    };

    let router = Router::new()
        .route("/dns-query", get(handle_get).post(handle_post))
        .layer(DefaultBodyLimit::max(MAX_QUERY_BYTES))
        .with_state(shared);
    let options = ServeOptions::tls(identity, ClientAuth::Optional);
    Ok(serve(listener, router, options, tasks).await?)
}

#[derive(Deserialize)]
struct GetParams {
    dns: String,
}

async fn handle_get(
    State(shared): State<SyncArc<ServerContext>>,
    ConnectInfo(remote): ConnectInfo<SocketAddr>,
    Query(params): Query<GetParams>,
) -> Response {
    match URL_SAFE_NO_PAD.decode(params.dns.trim_end_matches('=')) {
        Ok(query) if query.len() <= MAX_QUERY_BYTES => answer(&shared, &query, remote).await,
        Ok(_) => error_response(StatusCode::URI_TOO_LONG, "the query is too long"),
        Err(_) => error_response(
            StatusCode::BAD_REQUEST,
            "`dns` is not a message in base64url (RFC 8484, 4.1)",
        ),
    }
}

async fn handle_post(
    State(shared): State<SyncArc<ServerContext>>,
    ConnectInfo(remote): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    query: Bytes,
) -> Response {
    if headers
        .get(CONTENT_TYPE)
        .is_none_or(|content_type| content_type != DNS_MESSAGE_MEDIA_TYPE)
    {
        return error_response(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "the body must be application/dns-message",
        );
    }
    answer(&shared, &query, remote).await
}

fn error_response(status: StatusCode, reason: &'static str) -> Response {
    (status, reason).into_response()
}

async fn answer(shared: &ServerContext, query: &[u8], remote: SocketAddr) -> Response {
    let client = Client::new(remote, Protocol::Doh);
    let mut reply = Vec::new();
    shared.log_to_dnstap(&client, query);
    let outcome = if is_update(query) || transfer::is_transfer_query(query) {
        transfer::refuse(query, REFUSED, &mut reply);
        Outcome::Reply {
            rcode: REFUSED,
            rtype: None,
        }
    } else {
        let result = signing::answer(shared, query, &client, None, &mut reply).await;
        match result.unresolved_alias {
            None => result.answer.outcome,
            Some((name, rtype)) => {
                let addresses = shared.forwarder.resolve_addresses(name, rtype, &client).await;
                let result = signing::answer(shared, query, &client, Some(&addresses), &mut reply).await;
                result.answer.outcome
            }
        }
    };
    shared.metrics.queries.count(Transport::Tcp, outcome);
    if outcome == Outcome::NoReply || reply.is_empty() {
        return error_response(StatusCode::BAD_REQUEST, "not a DNS query");
    }
    shared.log_to_dnstap(&client, &reply);
    let max_age_s = flashdns_core::freshness(&reply);
    let headers = [
        (CONTENT_TYPE, DNS_MESSAGE_MEDIA_TYPE.to_owned()),
        // Views make a response depend on its client, so a shared cache must not keep it.
        (CACHE_CONTROL, format!("private, max-age={max_age_s}")),
    ];
    (headers, reply).into_response()
}
