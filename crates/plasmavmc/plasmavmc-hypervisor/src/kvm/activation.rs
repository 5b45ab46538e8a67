//! Reactivates the disks of a guest that stays paused after a migration.
//!
//! A migration leaves the disks inactive, and QEMU itself activates them only when the guest resumes. Until
//! then, QEMU aborts on any write to the disks and on another migration.

use serde_json::json;

use super::machine::KvmMachine;
use crate::{HypervisorError, Machine, QmpErrorKind, RunState};

impl KvmMachine {
    pub(super) async fn activate(&mut self) -> Result<(), HypervisorError> {
        if !self.disks_active && self.is_paused_after_migration().await? {
            let result = self
                .qmp_command("blockdev-set-active", json!({ "active": true }))
                .await;
            match result {
                Ok(_) => {}
                Err(error) if error.is_qmp(QmpErrorKind::UnknownCommand) => self.activate_by_export().await?,
                Err(error) => return Err(error),
            }
        }
        self.disks_active = true;
        Ok(())
    }

    async fn is_paused_after_migration(&mut self) -> Result<bool, HypervisorError> {
        let is_paused = matches!(self.status().await?, RunState::Paused(_));
        Ok(is_paused && self.has_migration_status().await?)
    }

    /// Activates the disks by exporting them over NBD. QEMU before 10.0 has no command for activation, but
    /// activates any node that it exports.
    async fn activate_by_export(&mut self) -> Result<(), HypervisorError> {
        // A server is running only if an earlier attempt was interrupted, so this normally fails.
        let _ = self.qmp_command("nbd-server-stop", json!({})).await;
        self.start_nbd_server(super::mirror::MIRROR_IN_SOCKET).await?;
        let nodes = self
            .qmp_command("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        let nodes = nodes.as_array().into_iter().flatten();
        // Skip file nodes. They are activated with their parent node, and cannot be exported while the parent
        // may resize them.
        for (index, node) in nodes.filter(|node| node["drv"] != "file").enumerate() {
            let export =
                json!({ "type": "nbd", "id": format!("activate-{index}"), "node-name": node["node-name"] });
            self.qmp_command("block-export-add", export).await?;
        }
        self.qmp_command("nbd-server-stop", json!({})).await.map(drop)
    }
}
