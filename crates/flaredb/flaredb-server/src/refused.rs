//! Refusals in the words of kvproto: its messages have no common place for them.

use flaredb_client::wire::{errorpb, kvrpcpb as kv};

/// An answer that only says why the request was refused: clients hand it on, and do not try again.
pub(crate) trait Refused {
    fn refused(why: String) -> Self;
}

fn aborted(why: String) -> kv::KeyError {
    kv::KeyError {
        abort: why,
        ..Default::default()
    }
}

/// For responses that have no error but the region's. `RaftEntryTooLarge` is the only one of those that clients report with its
/// message instead of retrying.
fn terminal(why: String) -> errorpb::Error {
    errorpb::Error {
        message: why,
        raft_entry_too_large: Some(errorpb::RaftEntryTooLarge::default()),
        ..Default::default()
    }
}

macro_rules! refused {
    ($field:ident = $make:expr; $($kind:ident)*) => {
        $(impl Refused for kv::$kind {
            fn refused(why: String) -> Self {
                let make: fn(String) -> _ = $make;
                Self { $field: make(why), ..Default::default() }
            }
        })*
    };
}

refused!(error = |why| why; RawGetResponse RawPutResponse RawBatchPutResponse RawDeleteResponse RawBatchDeleteResponse
    RawDeleteRangeResponse RawGetKeyTtlResponse RawCasResponse RawChecksumResponse DeleteRangeResponse UnsafeDestroyRangeResponse);
refused!(error = |why| Some(aborted(why)); GetResponse ScanResponse CommitResponse CleanupResponse BatchGetResponse
    BatchRollbackResponse ScanLockResponse ResolveLockResponse GcResponse CheckTxnStatusResponse TxnHeartBeatResponse
    CheckSecondaryLocksResponse BufferBatchGetResponse);
refused!(errors = |why| vec![aborted(why)]; PrewriteResponse PessimisticLockResponse PessimisticRollbackResponse FlushResponse);
refused!(region_error = |why| Some(terminal(why)); RawBatchGetResponse RawScanResponse RawBatchScanResponse
    SplitRegionResponse GetHealthFeedbackResponse);
