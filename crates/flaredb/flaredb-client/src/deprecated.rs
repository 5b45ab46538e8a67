//! Former names of public items, so that programs written against earlier releases still compile. Each is
//! exported at its original path.
//!
//! An enum is re-exported, because `use Enum::*` does not work through a type alias.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::metrics::MetricMetadata;
use crate::wire::own::{HoldRequest, SettleReply, SettleRequest, WaitReply, WaitRequest};
use crate::{LockResolver, Pd, Raw, Result, TxnStatus};

#[deprecated(note = "use `TxnStatus`")]
pub use crate::TxnStatus as Fate;

#[deprecated(note = "use `LockResolver`")]
pub type Fates = LockResolver;

#[deprecated(note = "use `KeyspaceHandle`")]
pub type Subject = crate::backup::KeyspaceHandle;

#[deprecated(note = "use `KeyspaceCursor`")]
pub type Content = crate::KeyspaceCursor;

#[deprecated(note = "use `CasOutcome`")]
pub type Swap = crate::CasOutcome;

#[deprecated(note = "use `MetricMetadata`")]
pub type Meaning = MetricMetadata;

#[deprecated(note = "use `RegionSummary`")]
pub type ShownRegion = crate::summary::RegionSummary;

#[deprecated(note = "use `read_samples`")]
#[hearth_service::boxed]
pub async fn course(raw: &Raw, metric: &str, since_ms: u64) -> Result<BTreeMap<String, Vec<(u64, f64)>>> {
    crate::metrics::read_samples(raw, metric, since_ms).await
}

#[deprecated(note = "use `read_metadata`")]
#[hearth_service::boxed]
pub async fn names(raw: &Raw) -> Result<BTreeMap<String, MetricMetadata>> {
    crate::metrics::read_metadata(raw).await
}

impl LockResolver {
    #[deprecated(note = "use `txn_status`")]
    #[hearth_service::boxed]
    pub async fn of(&self, primary: &Bytes, start_ts: u64, now: u64) -> Result<TxnStatus> {
        self.txn_status(primary, start_ts, now).await
    }
}

impl Pd {
    #[deprecated(note = "use `set_gc_hold`")]
    #[hearth_service::boxed]
    pub async fn hold(&self, request: &HoldRequest) -> Result<u64> {
        self.set_gc_hold(request).await
    }

    #[deprecated(note = "use `sync_safe_points`")]
    #[hearth_service::boxed]
    pub async fn settle(&self, request: &SettleRequest) -> Result<SettleReply> {
        self.sync_safe_points(request).await
    }

    #[deprecated(note = "use `report_lock_wait`")]
    #[hearth_service::boxed]
    pub async fn wait(&self, request: &WaitRequest) -> Result<WaitReply> {
        self.report_lock_wait(request).await
    }
}
