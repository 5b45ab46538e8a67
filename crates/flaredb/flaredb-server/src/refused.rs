//! Builds kvproto responses that reject a request. Each response type has its own field for such an error.

use flaredb_client::wire::{errorpb, kvrpcpb as kv};

/// A response that can carry just the reason for a rejection, which clients return to the application without
/// retrying.
pub(crate) trait Refused {
    fn refused(reason: String) -> Self;
}

fn aborted(reason: String) -> kv::KeyError {
    kv::KeyError {
        abort: reason,
        ..Default::default()
    }
}

/// Builds the error for responses that only have a region error field. `RaftEntryTooLarge` is the only region
/// error that clients report with its message instead of retrying.
fn non_retryable_region_error(reason: String) -> errorpb::Error {
    errorpb::Error {
        message: reason,
        raft_entry_too_large: Some(errorpb::RaftEntryTooLarge::default()),
        ..Default::default()
    }
}

/// Implements [`Refused`] for the listed responses, by setting the named field to the closure's result.
macro_rules! refused {
    ($field:ident = $make:expr; $($kind:ident)*) => {
        $(impl Refused for kv::$kind {
            fn refused(reason: String) -> Self {
                let make: fn(String) -> _ = $make;
                Self { $field: make(reason), ..Default::default() }
            }
        })*
    };
}

refused!(error = |reason| reason; RawGetResponse RawPutResponse RawBatchPutResponse RawDeleteResponse RawBatchDeleteResponse
    RawDeleteRangeResponse RawGetKeyTtlResponse RawCasResponse RawChecksumResponse DeleteRangeResponse UnsafeDestroyRangeResponse);
refused!(error = |reason| Some(aborted(reason)); GetResponse ScanResponse CommitResponse CleanupResponse BatchGetResponse
    BatchRollbackResponse ScanLockResponse ResolveLockResponse GcResponse CheckTxnStatusResponse TxnHeartBeatResponse
    CheckSecondaryLocksResponse BufferBatchGetResponse);
refused!(errors = |reason| vec![aborted(reason)]; PrewriteResponse PessimisticLockResponse PessimisticRollbackResponse FlushResponse);
refused!(region_error = |reason| Some(non_retryable_region_error(reason)); RawBatchGetResponse RawScanResponse RawBatchScanResponse
    SplitRegionResponse GetHealthFeedbackResponse);
