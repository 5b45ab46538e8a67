//! The threads that answer queries whose signatures must be computed first.
//!
//! A signature costs as much as 10 to 200 plain answers, so the listeners never compute one. They hand such a
//! query to the [`SigningQueue`], after rate limiting.

use std::num::NonZero;

use flashdns_core::{Addresses, Outcome, transfer, update::rcode::SERVFAIL};
use hearth_service::{
    SyncArc,
    tasks::{TaskError, Tasks},
};
use tokio::{sync::oneshot, task::JoinSet};

use crate::{
    client::Client,
    context::{ServerContext, SigningJob},
    listener::{
        backlog::SigningPacer,
        queries::{Answerer, QueryResult},
        signing_queue::Lane,
    },
    priority,
};

/// Signing for queries may use one core in this many, and at least one.
const CORES_PER_THREAD: usize = 4;
/// Leaves a thread a tenth of a core that it shares with a busy thread of normal priority.
const NICE_VALUE: i32 = 10;

/// Runs the threads until shutdown.
#[hearth_service::boxed]
pub async fn run(shared: SyncArc<ServerContext>, tasks: Tasks) -> Result<(), TaskError> {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let mut threads = JoinSet::new();
    for _ in 0..cores.div_ceil(CORES_PER_THREAD) {
        let shared = shared.clone();
        threads.spawn_blocking(move || {
            priority::lower_this_thread(NICE_VALUE);
            let pacer = SigningPacer::new(&shared.backlogs);
            while let Some(job) = shared.signing_queue.pop() {
                job(&shared);
                pacer.give_way();
            }
        });
    }
    // The runtime waits for its blocking threads, so they must end even if this task is dropped.
    let _close_on_drop = CloseOnDrop(&shared);
    tokio::select! {
        () = tasks.stopping() => Ok(()),
        _ = threads.join_next() => Err("a thread that signs for queries has panicked".into()),
    }
}

struct CloseOnDrop<'a>(&'a ServerContext);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.signing_queue.close();
    }
}

/// Answers a query for a caller that can wait. `addresses` are those of an external ALIAS target.
pub(crate) async fn answer(
    shared: &ServerContext,
    query: &[u8],
    client: &Client,
    addresses: Option<&Addresses>,
    reply: &mut Vec<u8>,
) -> QueryResult {
    let result = Answerer::new(shared).answer(query, client, addresses, reply);
    complete(shared, query, client, addresses, result, reply).await
}

/// Answers the query again on a signing thread, if its first answer lacks signatures.
pub(crate) async fn complete(
    shared: &ServerContext,
    query: &[u8],
    client: &Client,
    addresses: Option<&Addresses>,
    mut result: QueryResult,
    reply: &mut Vec<u8>,
) -> QueryResult {
    if !result.answer.lacks_signatures {
        return result;
    }
    let lane = Lane::new(result.answer.zone(query), client, result.is_verified);
    let (sender, receiver) = oneshot::channel();
    let create_job = || -> SigningJob {
        let query = query.to_vec();
        let client = client.clone();
        let addresses = addresses.cloned();
        Box::new(move |shared| {
            // The connection may have been closed while the query waited.
            if !sender.is_closed() {
                let mut reply = Vec::new();
                let result =
                    Answerer::signing(shared).answer(&query, &client, addresses.as_ref(), &mut reply);
                let _ = sender.send((result, reply));
            }
        })
    };
    if shared.signing_queue.push(lane, create_job).is_ok()
        && let Ok((signed_result, signed_reply)) = receiver.await
    {
        *reply = signed_reply;
        return signed_result;
    }

    shared.metrics.signing_overloads.inc();
    transfer::refuse(query, SERVFAIL, reply);
    if let Outcome::Reply { rcode, .. } = &mut result.answer.outcome {
        *rcode = SERVFAIL;
    }
    result.unresolved_alias = None;
    result
}
