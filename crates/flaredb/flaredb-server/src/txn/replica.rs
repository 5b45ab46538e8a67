//! Connects [`crate::decide`] to the store's Raft host and to the placement driver.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flaredb_core::region::Region;
use tonic::Status;

use crate::convert;
use crate::decide::Replica;
use crate::record::{CommandAction, Outcome};
use crate::session::{Release, Sessions};
use crate::store::{ReadView, Refusal, Store};
use crate::tables::Tables;

/// How long a request waits for another one's latches, which are usually held for one round of the log.
const LATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// A store's replica of the region that a request was admitted to.
pub(crate) struct LocalReplica<'a> {
    pub(crate) store: &'a Store,
    pub(crate) region: &'a Region,
}

impl Replica for LocalReplica<'_> {
    const TWO_ROUND_COMMITS: u32 = 1_000;

    fn store_id(&self) -> u64 {
        self.store.id
    }

    fn region_id(&self) -> u64 {
        self.region.id
    }

    fn tables(&self) -> &Tables {
        &self.store.tables
    }

    fn sessions(&self) -> &Sessions {
        &self.store.registry.sessions
    }

    fn may_decide(&self) -> bool {
        self.store.may_decide.load(Ordering::Relaxed)
    }

    fn leader_term(&self) -> Result<u64, Refusal> {
        let term = self.store.leader_term(self.region.id);
        term.map_err(|leader| convert::not_leader(self.region.id, leader).into())
    }

    fn view(&self) -> Result<ReadView, Refusal> {
        self.store.snapshot_of(self.region)
    }

    async fn propose(&self, action: CommandAction) -> Result<Outcome, Refusal> {
        self.store.write(self.region, action).await
    }

    async fn read_barrier(&self) -> Result<(), Refusal> {
        self.store.read_barrier(self.region.id).await
    }

    async fn timestamp(&self) -> Result<u64, Refusal> {
        let result = self.store.pd.timestamp().await;
        result.map_err(|e| Status::unavailable(format!("no timestamp to commit with: {e}")).into())
    }

    async fn wait_for(&self, release: &Release) -> bool {
        tokio::time::timeout(LATCH_TIMEOUT, release.wait()).await.is_ok()
    }
}
