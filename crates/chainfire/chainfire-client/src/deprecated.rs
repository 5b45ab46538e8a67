//! Former names of public items, so that programs written against earlier releases still compile. Each is
//! exported at its original path.
//!
//! An enum is re-exported, because `use Enum::*` does not work through a type alias.

use std::time::Duration;

use crate::{Client, CompareTarget, LeaderProbeResult};

#[deprecated(note = "use `LeaderProbeResult`")]
pub use crate::LeaderProbeResult as LeaderAnswer;

#[deprecated(note = "use `SnapshotChunks`")]
pub type SnapshotPieces = crate::SnapshotChunks;

impl Client {
    #[deprecated(note = "use `probe_leaders`")]
    #[hearth_service::boxed]
    pub async fn ask_leaders(&self, timeout: Duration) -> Vec<LeaderProbeResult> {
        self.probe_leaders(timeout).await
    }
}

impl<V> CompareTarget<V> {
    #[deprecated(note = "use `with_prefix`")]
    #[must_use]
    pub fn of_prefix(self) -> Self {
        self.with_prefix()
    }
}
