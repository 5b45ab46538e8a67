//! Answers the UDP queries that had to wait for an upstream resolver.

use std::sync::Arc;

use flashdns_core::Transport;
use hearth_service::{
    SyncArc,
    tasks::{Kind, TaskError, Tasks},
};
use tokio::sync::{Semaphore, mpsc};

use crate::{
    client::Client,
    context::ServerContext,
    forward::{Job, PendingLookup},
    listener::signing,
};

/// Queries in progress at once. Many of them may be waiting for the same upstream response.
const MAX_RUNNING: usize = 1024;

/// Resolves each queued job in its own task and sends the reply, until shutdown.
#[hearth_service::boxed]
pub async fn run(
    shared: SyncArc<ServerContext>,
    mut jobs: mpsc::Receiver<Job>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let slots = Arc::new(Semaphore::new(MAX_RUNNING));
    loop {
        let job = tokio::select! {
            () = tasks.stopping() => return Ok(()),
            job = jobs.recv() => job,
        };
        let Some(job) = job else { return Ok(()) };
        let slot = slots.clone().acquire_owned().await?;
        let shared = shared.clone();
        let stop = tasks.clone();
        tasks.spawn("dns-forward", Kind::Background, async move {
            let Job {
                lookup,
                query,
                socket,
                client,
                permit,
            } = job;
            let reply = tokio::select! {
                () = stop.stopping() => return Ok(()),
                reply = resolve_job(&shared, lookup, &query, &client) => reply,
            };
            shared.log_to_dnstap(&client, &reply);
            if socket.send_to(&reply, client.peer).is_err() {
                shared.metrics.send_failures.inc();
            }
            drop(slot);
            drop(permit);
            Ok(())
        });
    }
}

/// Performs the lookup that a query is waiting for, and returns the reply.
async fn resolve_job(
    shared: &ServerContext,
    lookup: PendingLookup,
    query: &[u8],
    client: &Client,
) -> Vec<u8> {
    let forwarder = &shared.forwarder;
    let mut reply = Vec::new();
    match lookup {
        PendingLookup::Forward(question) => forwarder.reply(question, query, client, &mut reply).await,
        PendingLookup::Alias(name, rtype) => {
            let addresses = forwarder.resolve_addresses(name, rtype, client).await;
            let result = signing::answer(shared, query, client, Some(&addresses), &mut reply).await;
            shared
                .metrics
                .queries
                .count(Transport::Udp, result.answer.outcome);
        }
    }
    reply
}
