//! Records the running servers, and which server (the "hub") each node's agent is connected to. A VM's
//! console can only be opened through the hub of its node.

use std::net::SocketAddr;

use chainfire_client::{Op, Txn};
use hearth_types::Name;
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, VERSION};
use crate::{Store, StoreError, encode, keys, while_doing};

#[derive(Serialize, Deserialize)]
struct HubRecord {
    version: u32,
    address: SocketAddr,
}

impl Record for HubRecord {}

impl Store {
    /// Registers a running server. The entry disappears when `lease` expires.
    pub async fn register_server(&self, address: SocketAddr, lease: i64) -> Result<(), StoreError> {
        let put = Op::put_with_lease(keys::server(address), "", lease);
        self.txn("noting a server", Txn::new().then([put]))
            .await
            .map(drop)
    }

    pub async fn servers(&self) -> Result<Vec<SocketAddr>, StoreError> {
        let listing = self.client().list(keys::SERVERS).await;
        let listing = listing.map_err(while_doing("listing servers"))?;
        Ok(listing
            .kvs
            .iter()
            .filter_map(|kv| keys::parse_last_segment(&kv.key))
            .collect())
    }

    /// Records that the agent of `node` is connected to the server at `address`.
    pub async fn set_node_hub(&self, node: &Name, address: SocketAddr) -> Result<(), StoreError> {
        let put = encode(
            &keys::hub(node),
            &HubRecord {
                version: VERSION,
                address,
            },
        )?;
        self.txn("noting a node's server", Txn::new().then([put]))
            .await
            .map(drop)
    }

    pub async fn hub_of(&self, node: &Name) -> Result<Option<SocketAddr>, StoreError> {
        Ok(self
            .get::<HubRecord>(&keys::hub(node))
            .await?
            .map(|stored| stored.value.address))
    }
}
