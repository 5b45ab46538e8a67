//! Queries notified secondaries for their serials, one bounded round per second. `lag` chooses the queries and
//! judges the results.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use flashdns_core::{
    incoming::{self, IncomingError, Query},
    tsig,
    update::rcode::SERVFAIL,
};
use futures::future::join_all;
use hearth_service::{
    SyncArc,
    clock::now_s,
    tasks::{TaskError, Tasks},
};
use tokio::{
    net::UdpSocket,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{lag::ProbeResult, local_address::connect_udp, notify_message::NotifyMessage};
use crate::context::ServerContext;

/// The minimum time between the starts of two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of queries on one socket, so that their responses fit into its receive buffer.
const MAX_SOCKET_PROBES: usize = 64;
/// The queries have no EDNS, so a response has at most this size.
const MAX_RESPONSE_BYTES: usize = 512;

/// Runs until shutdown.
#[hearth_service::boxed]
pub async fn run(shared: SyncArc<ServerContext>, tasks: Tasks) -> Result<(), TaskError> {
    tokio::select! {
        () = tasks.stopping() => {}
        () = run_rounds(&shared) => {}
    }
    Ok(())
}

async fn run_rounds(shared: &ServerContext) {
    let monitor = &shared.notifies.lag_monitor;
    let mut clock_changes = shared.clock.subscribe();
    loop {
        let next_round_at = Instant::now() + ROUND_INTERVAL;
        let round = monitor.lock().next_round(shared.clock.now_s());
        let mut batches = Vec::new();
        for (target, zones) in &round {
            for zones in zones.chunks(MAX_SOCKET_PROBES) {
                batches.push(probe(shared, *target, zones));
            }
        }
        join_all(batches).await;
        sleep_until(next_round_at).await;

        let due_s = monitor.lock().next_due_s();
        let delay_s = due_s.unwrap_or(0).saturating_sub(shared.clock.now_s());
        tokio::select! {
            () = sleep(Duration::from_secs(delay_s)), if due_s.is_some() => {}
            () = monitor.wake.notified() => {}
            _ = clock_changes.changed() => {}
        }
    }
}

/// Queries one secondary for the serials of `zones`, and records the results.
async fn probe(shared: &ServerContext, target: SocketAddr, zones: &[Arc<NotifyMessage>]) {
    let mut results = vec![None; zones.len()];
    let mut has_route = false;
    // As with NOTIFY, the secondary may accept only one of this server's addresses.
    for source in shared.local_addresses.sources_for(target) {
        let Ok(socket) = connect(source, target) else {
            continue;
        };
        has_route = true;
        let exchanged = timeout(RESPONSE_TIMEOUT, exchange(&socket, zones, &mut results)).await;
        if let Ok(Err(error)) = exchanged {
            tracing::debug!(%target, ?source, %error, "cannot query a secondary's serial");
        }
    }

    // A node without IPv6 cannot judge a name server's IPv6 address.
    let unanswered = if has_route {
        ProbeResult::NoResponse
    } else {
        ProbeResult::Unknown
    };
    let now_s = shared.clock.now_s();
    let mut watches = shared.notifies.lag_monitor.lock();
    for (zone, result) in zones.iter().zip(results) {
        watches.record(target, zone, result.unwrap_or(unanswered), now_s);
    }
}

fn connect(source: Option<IpAddr>, target: SocketAddr) -> io::Result<UdpSocket> {
    let socket = connect_udp(source, target)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Sends a query for each zone that has no conclusive result yet, and stores the results as they arrive.
async fn exchange(
    socket: &UdpSocket,
    zones: &[Arc<NotifyMessage>],
    results: &mut [Option<ProbeResult>],
) -> io::Result<()> {
    let mut id = [0; 2];
    aws_lc_rs::rand::fill(&mut id).map_err(|_| io::Error::other("no randomness"))?;
    let mut waiting = HashMap::new();
    for (message, result) in zones.iter().zip(results) {
        if result.is_some_and(|result| result != ProbeResult::Unknown) {
            continue;
        }
        id = u16::from_be_bytes(id).wrapping_add(1).to_be_bytes();
        let mut query = incoming::encode_query(&message.zone, id, Query::Soa);
        // The key of the NOTIFY may select one of the secondary's views. The response's signature is not
        // verified, because the response can only raise or clear a finding.
        if let Some(key) = &message.key {
            tsig::Signer::request(key.clone()).sign(&mut query, now_s());
        }
        socket.send(&query).await?;
        waiting.insert(id, (&message.zone, result));
    }

    let mut buffer = [0; MAX_RESPONSE_BYTES];
    while !waiting.is_empty() {
        let length = socket.recv(&mut buffer).await?;
        let response = &buffer[..length];
        let Some(&id) = response.first_chunk::<2>() else {
            continue;
        };
        let Some((zone, result)) = waiting.remove(&id) else {
            continue;
        };
        *result = Some(match incoming::parse_soa_reply(zone, id, response) {
            Ok(serial) => ProbeResult::Serial(serial),
            Err(IncomingError::Refused(SERVFAIL)) => ProbeResult::NoCopy,
            Err(_) => ProbeResult::Unknown,
        });
    }
    Ok(())
}
