//! Which server each node's agent is connected to: consoles open there only.

use std::net::SocketAddr;

use chainfire_client::Txn;
use hearth_types::Name;
use serde::{Deserialize, Serialize};

use super::records::{Record, VERSION};
use super::{Store, StoreError, encode, keys};

#[derive(Serialize, Deserialize)]
struct HubRecord {
    version: u32,
    address: SocketAddr,
}

impl Record for HubRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

impl Store {
    pub(crate) async fn note_hub(&self, node: &Name, address: SocketAddr) -> Result<(), StoreError> {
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

    pub(crate) async fn hub_of(&self, node: &Name) -> Result<Option<SocketAddr>, StoreError> {
        Ok(self
            .get::<HubRecord>(&keys::hub(node))
            .await?
            .map(|stored| stored.value.address))
    }
}
