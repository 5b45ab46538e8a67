//! kvproto's `BatchCommands`, with which client-go multiplexes many requests on one stream. Each request is
//! dispatched to the matching unary call with the stream's caller identity. Responses are sent in order of
//! completion.

use std::sync::Arc;

use flaredb_client::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use flaredb_client::wire::tikvpb::batch_commands_response::{Response, response::Cmd as ResponseCmd};
use flaredb_client::wire::tikvpb::tikv_server::Tikv;
use flaredb_client::wire::tikvpb::{
    BatchCommandsEmptyResponse, BatchCommandsRequest, BatchCommandsResponse, batch_commands_request,
};
use futures::stream::{self, Stream, StreamExt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::{Code, Extensions, Request, Status, Streaming};

use crate::refused::Refused;
use crate::version1::ApiV1Adapter;

/// Maximum number of requests of one stream that are processed concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 512;
/// Maximum number of those requests that may wait for a lock. The remaining slots stay free because the
/// request that releases the lock may be behind them on the stream.
const MAX_LOCK_WAITERS: usize = 256;
/// Maximum number of responses in one message.
const MAX_RESPONSES_PER_MESSAGE: usize = 128;

/// Serves one `BatchCommands` stream and returns its responses.
pub(crate) fn serve(
    service: ApiV1Adapter,
    caller: Extensions,
    incoming: Streaming<BatchCommandsRequest>,
) -> impl Stream<Item = Result<BatchCommandsResponse, Status>> + Send {
    // Unpack each message into its requests, with the IDs by which the client matches the responses.
    let requests = incoming.flat_map(|message| {
        let batch: Vec<Result<(u64, batch_commands_request::Request), Status>> = match message {
            Ok(message) => message
                .request_ids
                .into_iter()
                .zip(message.requests)
                .map(Ok)
                .collect(),
            Err(status) => vec![Err(status)],
        };
        stream::iter(batch)
    });
    let lock_waiters = Arc::new(Semaphore::new(MAX_LOCK_WAITERS));
    let calls = requests.map(move |request| {
        let service = service.clone();
        let caller = caller.clone();
        let lock_waiters = lock_waiters.clone();
        async move {
            let (id, request) = request?;
            // An empty response fails only this request; clients report an unknown command.
            let Some(mut command) = request.cmd else {
                return Ok((id, Response { cmd: None }));
            };
            let _permit = acquire_wait_permit(&lock_waiters, &mut command);
            let cmd = dispatch(&service, caller, command).await?;
            Ok((id, Response { cmd: Some(cmd) }))
        }
    });
    calls
        .buffer_unordered(MAX_CONCURRENT_REQUESTS)
        .ready_chunks(MAX_RESPONSES_PER_MESSAGE)
        .map(pack_responses)
}

/// Packs completed responses, each with its request's ID, into one message.
fn pack_responses(ready: Vec<Result<(u64, Response), Status>>) -> Result<BatchCommandsResponse, Status> {
    let ready = ready.into_iter().collect::<Result<Vec<_>, Status>>()?;
    // client-go reads the health feedback from the batch, not from the individual response.
    let health_feedback = ready.iter().find_map(|(_, response)| match &response.cmd {
        Some(ResponseCmd::GetHealthFeedback(response)) => response.health_feedback,
        _ => None,
    });
    let (request_ids, responses) = ready.into_iter().unzip();
    Ok(BatchCommandsResponse {
        responses,
        request_ids,
        health_feedback,
        ..Default::default()
    })
}

/// Takes a lock-waiter permit for a pessimistic lock request. If none is free, cuts the request's wait to the
/// shortest timeout that kvproto can express.
fn acquire_wait_permit<'a>(
    lock_waiters: &'a Semaphore,
    command: &mut RequestCmd,
) -> Option<SemaphorePermit<'a>> {
    let RequestCmd::PessimisticLock(request) = command else {
        return None;
    };
    let permit = lock_waiters.try_acquire().ok();
    // The timeout is in milliseconds. 0 selects the default, and a negative value means not to wait.
    if permit.is_none() && request.wait_timeout >= 0 {
        request.wait_timeout = 1;
    }
    permit
}

/// Returns whether `status` guarantees that the request had no effect. Any other error ends the stream, which
/// tells clients that the outcome is unknown. If it were reported as a rejection, a client could treat a
/// transaction as failed although it may still commit.
fn is_refusal(status: &Status) -> bool {
    !matches!(
        status.code(),
        Code::DeadlineExceeded | Code::Unavailable | Code::Internal
    )
}

/// Expands to a `match` that passes each listed kind of command to its unary call.
macro_rules! calls {
    ($service:ident, $caller:ident, $command:ident; $($name:ident => $call:ident,)*) => {
        match $command {
            $(RequestCmd::$name(request) => {
                let mut request = Request::new(request);
                *request.extensions_mut() = $caller;
                let result = $service.$call(request).await;
                ResponseCmd::$name(match result {
                    Ok(response) => response.into_inner(),
                    // A batched request has no gRPC status of its own, so the error goes into its response.
                    Err(status) if is_refusal(&status) => Refused::refused(status.message().to_owned()),
                    Err(status) => return Err(status),
                })
            })*
            RequestCmd::Empty(request) => ResponseCmd::Empty(BatchCommandsEmptyResponse {
                test_id: request.test_id,
            }),
        }
    };
}

async fn dispatch(
    service: &ApiV1Adapter,
    caller: Extensions,
    command: RequestCmd,
) -> Result<ResponseCmd, Status> {
    Ok(calls!(service, caller, command;
        Get => kv_get,
        Scan => kv_scan,
        Prewrite => kv_prewrite,
        Commit => kv_commit,
        Cleanup => kv_cleanup,
        BatchGet => kv_batch_get,
        BatchRollback => kv_batch_rollback,
        ScanLock => kv_scan_lock,
        ResolveLock => kv_resolve_lock,
        Gc => kv_gc,
        DeleteRange => kv_delete_range,
        RawGet => raw_get,
        RawBatchGet => raw_batch_get,
        RawPut => raw_put,
        RawBatchPut => raw_batch_put,
        RawDelete => raw_delete,
        RawBatchDelete => raw_batch_delete,
        RawScan => raw_scan,
        RawDeleteRange => raw_delete_range,
        RawBatchScan => raw_batch_scan,
        PessimisticLock => kv_pessimistic_lock,
        PessimisticRollback => kv_pessimistic_rollback,
        CheckTxnStatus => kv_check_txn_status,
        TxnHeartBeat => kv_txn_heart_beat,
        CheckSecondaryLocks => kv_check_secondary_locks,
        Flush => kv_flush,
        BufferBatchGet => kv_buffer_batch_get,
        GetHealthFeedback => get_health_feedback,
    ))
}
