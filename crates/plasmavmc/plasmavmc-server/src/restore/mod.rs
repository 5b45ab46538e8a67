//! Reconciles the records with the nodes after Chainfire was restored from a backup.
//!
//! The records go back to the time of the backup; guests, disks and their epochs do not. Every agent therefore reports its holdings
//! before each session (`holdings.proto`):
//!
//! ```text
//!   no record            --> orphan: holds its capacity and address --adopt--> a VM or volume of a project   (orphan.rs, adopt.rs)
//!                                                                  '--delete-> removed by its node
//!   record behind node   --> the record catches up: epoch, generation, node                                  (catch_up.rs)
//!   node not heard yet   --> no address and no network number is given out                                   (barrier.rs)
//! ```

pub(crate) mod adopt;
pub(crate) mod barrier;
mod catch_up;
mod from_trash;
pub(crate) mod orphan;
mod ports;
pub(crate) mod report;
pub(crate) mod spec;

use chainfire_client::Txn;

use crate::store::records::Record;
use crate::store::requests::Along;
use crate::store::{Store, StoreError, Stored, decode, while_doing};

impl Store {
    pub(crate) async fn list_all<T: Record>(&self, prefix: &str) -> Result<Vec<Stored<T>>, StoreError> {
        let listing = self.client().list(prefix).await;
        let listing = listing.map_err(while_doing("listing records"))?;
        listing.kvs.iter().map(decode).collect()
    }

    /// Writes a change if its guards hold; false when they do not.
    pub(crate) async fn commit(&self, doing: &'static str, change: Along) -> Result<bool, StoreError> {
        let txn = Txn::new().when(change.guards).then(change.writes);
        Ok(self.txn(doing, txn).await?.succeeded)
    }
}
