//! Gives a paused guest its disks back after a migration.
//!
//! QEMU activates disks only when the guest resumes. Until then it aborts on whatever writes to them, and on another migration.

use serde_json::json;

use super::machine::KvmMachine;
use crate::{HypervisorError, Machine, RunState};

impl KvmMachine {
    pub(super) async fn activate(&mut self) -> Result<(), HypervisorError> {
        if !self.disks_active
            && matches!(self.status().await?, RunState::Paused(_))
            && self.ask("query-migrate", json!({})).await?["status"].is_string()
        {
            match self.ask("blockdev-set-active", json!({ "active": true })).await {
                Err(HypervisorError::Monitor(why)) if why.contains("has not been found") => {
                    self.activate_by_export().await?
                }
                activated => drop(activated?),
            }
        }
        self.disks_active = true;
        Ok(())
    }

    /// QEMU before 10.0 has no command for it, but activates a node that it exports.
    async fn activate_by_export(&mut self) -> Result<(), HypervisorError> {
        // Refused unless an earlier attempt was interrupted.
        let _ = self.ask("nbd-server-stop", json!({})).await;
        self.start_nbd_server(super::mirror::IN).await?;
        let nodes = self
            .ask("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        let nodes = nodes.as_array().into_iter().flatten();
        // A file is activated with the node above it, and cannot be exported while that may resize it.
        for (index, node) in nodes.filter(|node| node["drv"] != "file").enumerate() {
            let export =
                json!({ "type": "nbd", "id": format!("activate-{index}"), "node-name": node["node-name"] });
            self.ask("block-export-add", export).await?;
        }
        self.ask("nbd-server-stop", json!({})).await.map(drop)
    }
}
