//! kvproto's `BatchCommands`: many requests on one stream, as client-go sends them. Each is the call of its own name, made by
//! the same caller; answers go out as they come.

use std::sync::Arc;

use flaredb_client::wire::tikvpb::batch_commands_request::request::Cmd as Asked;
use flaredb_client::wire::tikvpb::batch_commands_response::{Response as Answer, response::Cmd as Answered};
use flaredb_client::wire::tikvpb::tikv_server::Tikv;
use flaredb_client::wire::tikvpb::{
    BatchCommandsEmptyResponse, BatchCommandsRequest, BatchCommandsResponse, batch_commands_request,
};
use futures::stream::{self, Stream, StreamExt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::{Code, Extensions, Request, Status, Streaming};

use crate::refused::Refused;
use crate::version1::Version1;

/// Requests of one stream that are worked on at once.
const MAX_AT_ONCE: usize = 512;
/// How many of them may wait for a lock. The request that releases it may be behind them on the stream.
const MAX_WAITING: usize = 256;
/// Answers in one message.
const MAX_ANSWERS: usize = 128;

/// Serves one stream.
pub(crate) fn serve(
    service: Version1,
    caller: Extensions,
    asked: Streaming<BatchCommandsRequest>,
) -> impl Stream<Item = Result<BatchCommandsResponse, Status>> + Send {
    let requests = asked.flat_map(|message| {
        let each: Vec<Result<(u64, batch_commands_request::Request), Status>> = match message {
            Ok(message) => message
                .request_ids
                .into_iter()
                .zip(message.requests)
                .map(Ok)
                .collect(),
            Err(status) => vec![Err(status)],
        };
        stream::iter(each)
    });
    let waiting = Arc::new(Semaphore::new(MAX_WAITING));
    let answers = requests.map(move |request| {
        let service = service.clone();
        let caller = caller.clone();
        let waiting = waiting.clone();
        async move {
            let (id, request) = request?;
            // An empty response fails only this request; clients report an unknown command.
            let Some(mut asked) = request.cmd else {
                return Ok((id, Answer { cmd: None }));
            };
            let _permit = permit_wait(&waiting, &mut asked);
            let cmd = answer(&service, caller, asked).await?;
            Ok((id, Answer { cmd: Some(cmd) }))
        }
    });
    answers
        .buffer_unordered(MAX_AT_ONCE)
        .ready_chunks(MAX_ANSWERS)
        .map(|ready| {
            let ready = ready.into_iter().collect::<Result<Vec<_>, Status>>()?;
            // client-go takes the score from the batch, not from the response.
            let health_feedback = ready.iter().find_map(|(_, answer)| match &answer.cmd {
                Some(Answered::GetHealthFeedback(response)) => response.health_feedback,
                _ => None,
            });
            let (request_ids, responses) = ready.into_iter().unzip();
            Ok(BatchCommandsResponse {
                responses,
                request_ids,
                health_feedback,
                ..Default::default()
            })
        })
}

/// Without a permit, a lock request waits for as short a time as kvproto can express.
fn permit_wait<'a>(waiting: &'a Semaphore, asked: &mut Asked) -> Option<SemaphorePermit<'a>> {
    let Asked::PessimisticLock(request) = asked else {
        return None;
    };
    let permit = waiting.try_acquire().ok();
    if permit.is_none() && request.wait_timeout >= 0 {
        request.wait_timeout = 1;
    }
    permit
}

/// Whether a request was certainly not carried out. Anything else ends the stream, which is how clients learn that they do not know:
/// told that a commit was refused, they would report a transaction as failed that may yet be committed.
fn is_refusal(status: &Status) -> bool {
    !matches!(
        status.code(),
        Code::DeadlineExceeded | Code::Unavailable | Code::Internal
    )
}

macro_rules! calls {
    ($service:ident, $caller:ident, $asked:ident; $($name:ident => $call:ident,)*) => {
        match $asked {
            $(Asked::$name(request) => {
                let mut request = Request::new(request);
                *request.extensions_mut() = $caller;
                let answer = $service.$call(request).await;
                Answered::$name(match answer {
                    Ok(answer) => answer.into_inner(),
                    // There is no status for one of many.
                    Err(status) if is_refusal(&status) => Refused::refused(status.message().to_owned()),
                    Err(status) => return Err(status),
                })
            })*
            Asked::Empty(request) => Answered::Empty(BatchCommandsEmptyResponse {
                test_id: request.test_id,
            }),
        }
    };
}

async fn answer(service: &Version1, caller: Extensions, asked: Asked) -> Result<Answered, Status> {
    Ok(calls!(service, caller, asked;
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
