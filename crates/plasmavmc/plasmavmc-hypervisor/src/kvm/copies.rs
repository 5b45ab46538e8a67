//! Point-in-time copies of a volume that a guest is using. QEMU's backup job copies old data before the guest
//! overwrites it, so the copy shows the volume as it was when the job started.
//!
//! ```text
//!   start: create the file ─> blockdev-add ─> blockdev-backup ──query-jobs: concluded──> job-dismiss ─> blockdev-del
//! ```
//!
//! A job left by a dead owner cannot be told apart from one that is still needed, so any existing job is
//! cancelled and the copy starts afresh.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent.

use std::path::Path;

use serde_json::json;

use super::machine::KvmMachine;
use super::volumes::node_name;
use crate::files::utf8;
use crate::{DiskId, HypervisorError};

/// The name of a volume's node starts with `v`. The copy's job and target node have the same name, but with
/// `j` and `t` as the first letter.
fn job_name(id: &DiskId) -> String {
    node_name(id).replacen('v', "j", 1)
}

fn target_name(id: &DiskId) -> String {
    node_name(id).replacen('v', "t", 1)
}

impl KvmMachine {
    pub(super) async fn begin_copy(&mut self, id: &DiskId, to: &Path) -> Result<(), HypervisorError> {
        self.require_guest("copy a volume").await?;
        let path = utf8(to)?;

        // End the jobs that would block this one: an earlier copy, and merges of snapshot layers.
        self.clear_job(&job_name(id), &target_name(id)).await?;
        self.cancel_merges().await?;

        // Create the target file, if the host has room for the data.
        let disks = self.open_disks().await?;
        let disk = disks
            .iter()
            .find(|disk| disk.id == *id)
            .ok_or_else(|| HypervisorError::Monitor(format!("volume {id} is not open in this machine")))?;
        let source = self.active_name(Some(id)).await?;
        let data_bytes = self.largest_layer_bytes(&source).await?;
        self.prepare_copy(&job_name(id), to, disk.size_bytes, data_bytes)
            .await?;

        let target = json!({
            "driver": "qcow2", "node-name": target_name(id),
            "file": { "driver": "file", "filename": path },
        });
        self.qmp_command("blockdev-add", target).await?;
        let backup = json!({
            "job-id": job_name(id), "device": source, "target": target_name(id), "sync": "full",
            "auto-dismiss": false,
        });
        let result = self.qmp_command("blockdev-backup", backup).await;
        if result.is_err() {
            // Ignore a failure of the cleanup, and report the `blockdev-backup` error.
            let _ = self
                .qmp_command("blockdev-del", json!({ "node-name": target_name(id) }))
                .await;
        }
        result.map(drop)
    }

    pub(super) async fn copy_is_complete(&mut self, id: &DiskId) -> Result<bool, HypervisorError> {
        self.job_is_done(&job_name(id), &target_name(id)).await
    }
}
