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
    listener::{certificate::ServerTls, queries},
};

const MESSAGE: &str = "application/dns-message";
/// Maximum query size. Only updates can legitimately be larger, and they are not accepted over HTTPS.
const MAX_QUERY: usize = 4096;
const REFUSED: u16 = 5;
/// Interval between attempts to bind an address that the host does not have yet.
const BIND_RETRY: Duration = Duration::from_secs(1);

/// A configured DoH address and its listener.
#[derive(Debug)]
pub struct Port {
    pub address: SocketAddr,
    /// `None` while the host does not have the address.
    listener: Option<Listener>,
}

impl Port {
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
        let mut ports: Vec<Self> = Vec::new();
        for address in addresses {
            let dual_stack = SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, address.port()));
            match Self::bind(address).await {
                // The dual-stack listener on `[::]` already accepts these IPv4 connections.
                Err(error)
                    if error.source.kind() == io::ErrorKind::AddrInUse
                        && ports.iter().any(|port| port.address == dual_stack) => {}
                bound => ports.push(bound?),
            }
        }
        Ok(ports)
    }
}

/// Waits until the address can be bound, then serves DNS over HTTPS until shutdown.
#[hearth_service::boxed]
pub async fn run(
    port: Port,
    tls: ServerTls,
    identity: Identity,
    shared: SyncArc<ServerContext>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let Port {
        address,
        mut listener,
    } = port;
    let listener = loop {
        match (listener, &tls) {
            (Some(listener), ServerTls::Own(config)) => break listener.with_tls_config(config.clone()),
            (Some(listener), ServerTls::Cluster(_)) => break listener,
            (None, _) => {}
        }
        if tokio::time::timeout(BIND_RETRY, tasks.stopping()).await.is_ok() {
            return Ok(());
        }
        listener = Port::bind(address).await.map_or_else(|error| {
tracing::warn!(%address, error = %error.source, "cannot listen for DNS over HTTPS; will retry");
None
}, |port| port.listener);
    };
    let router = Router::new()
        .route("/dns-query", get(by_get).post(by_post))
        .layer(DefaultBodyLimit::max(MAX_QUERY))
        .with_state(shared);
    let options = ServeOptions::tls(identity, ClientAuth::Optional);
    Ok(serve(listener, router, options, tasks).await?)
}

#[derive(Deserialize)]
struct Asked {
    dns: String,
}

async fn by_get(
    State(shared): State<SyncArc<ServerContext>>,
    ConnectInfo(remote): ConnectInfo<SocketAddr>,
    Query(asked): Query<Asked>,
) -> Response {
    match URL_SAFE_NO_PAD.decode(asked.dns.trim_end_matches('=')) {
        Ok(query) if query.len() <= MAX_QUERY => answer(&shared, &query, remote).await,
        Ok(_) => refused(StatusCode::URI_TOO_LONG, "the query is too long"),
        Err(_) => refused(
            StatusCode::BAD_REQUEST,
            "`dns` is not a message in base64url (RFC 8484, 4.1)",
        ),
    }
}

async fn by_post(
    State(shared): State<SyncArc<ServerContext>>,
    ConnectInfo(remote): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    query: Bytes,
) -> Response {
    if headers.get(CONTENT_TYPE).is_none_or(|given| given != MESSAGE) {
        return refused(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "the body must be application/dns-message",
        );
    }
    answer(&shared, &query, remote).await
}

fn refused(status: StatusCode, why: &'static str) -> Response {
    (status, why).into_response()
}

async fn answer(shared: &ServerContext, query: &[u8], remote: SocketAddr) -> Response {
    let client = Client::new(remote, Protocol::Doh);
    let mut reply = Vec::new();
    shared.note(&client, query);
    let outcome = if is_update(query) || transfer::may_ask(query) {
        transfer::refuse(query, REFUSED, &mut reply);
        Outcome::Reply {
            rcode: REFUSED,
            rtype: None,
        }
    } else {
        let answered = queries::Answerer::new(shared).answer(query, &client, &mut reply);
        match answered.wanted {
            None => answered.outcome,
            Some((name, rtype)) => {
                let addresses = shared.forwarder.addresses(name, rtype, &client).await;
                queries::complete(shared, query, &client, &addresses, &mut reply)
            }
        }
    };
    shared.metrics.queries.count(Transport::Tcp, outcome);
    if outcome == Outcome::Silence || reply.is_empty() {
        return refused(StatusCode::BAD_REQUEST, "not a DNS query");
    }
    shared.note(&client, &reply);
    let fresh = format!("max-age={}", flashdns_core::freshness(&reply));
    (
        [(CONTENT_TYPE, MESSAGE.to_owned()), (CACHE_CONTROL, fresh)],
        reply,
    )
        .into_response()
}
