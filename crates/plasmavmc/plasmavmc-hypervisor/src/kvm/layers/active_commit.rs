//! Commits the active layer of a running guest into its parent.
//!
//! ```text
//!   copy, and mirror new writes ──ready──> job-complete ──pending──> rename the parent over the active layer ──> job-finalize
//! ```
//!
//! Until the rename, the active layer hides the partly written parent. While the job is pending, both layers
//! have the same contents, the parent is flushed, and QEMU blocks the guest's I/O. So the file with the
//! active layer's name always has every acknowledged write. After the rename the job must be finalized, never
//! cancelled.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::graph::{self, LayerRole};
use super::live::{bitmap_copy_actions, disk_name};
use super::merge::JOB;
use super::nodes::BlockNode;
use super::{LayerName, LayeredDisk, alias};
use crate::error::timed_out;
use crate::files::rename_into_place;
use crate::kvm::jobs::JOB_POLL_INTERVAL;
use crate::kvm::machine::KvmMachine;
use crate::{HypervisorError, Machine};

/// How long the job may take, after `job-complete`, to catch up with the guest's latest writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// An active commit in progress.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct ActiveCommit {
    parent: LayerName,
    top_node: String,
    pub(super) base_node: String,
}

impl ActiveCommit {
    /// Returns whether the parent has been renamed over the active layer, which is the point of no return.
    pub(super) fn is_renamed(&self, disk: &LayeredDisk) -> Result<bool, HypervisorError> {
        Ok(!disk.layers()?.contains(&self.parent))
    }
}

impl KvmMachine {
    /// Prepares the parent's node to become the active node.
    ///
    /// Of the nodes that are named after a disk, the one with the highest counter is taken to be active (see
    /// [`graph`]). If the parent has another name, it is reopened with the counter just below that of `top`.
    /// Returns `None` if the counter of `top` is zero.
    pub(super) async fn prepare_active_commit(
        &mut self,
        disk: &LayeredDisk,
        parent: &LayerName,
        top: &BlockNode,
        base: &BlockNode,
    ) -> Result<Option<ActiveCommit>, HypervisorError> {
        let disk_name = disk_name(disk.volume.as_ref());
        let mut base_node = base.name.clone();
        if !graph::is_node_of(&base_node, &disk_name) {
            let Some(name) = graph::previous_name(&top.name, &disk_name) else {
                return Ok(None);
            };
            // A node cannot be renamed, so the layer is opened again.
            self.close_unused_nodes(disk).await?;
            let mut node =
                graph::active_node(&name, &alias::ensure(&disk.path(parent))?, json!(base.backing))?;
            self.profile().tune_blockdev(&mut node);
            node["read-only"] = true.into();
            self.qmp_command("blockdev-add", node).await?;
            let mut top = top.clone();
            top.backing = Some(name.clone());
            self.reopen(&top, LayerRole::Active).await?;
            base_node = name;
        }
        Ok(Some(ActiveCommit {
            parent: parent.clone(),
            top_node: top.name.clone(),
            base_node,
        }))
    }

    /// Completes a job that is ready, waits until it is pending, and renames the parent over the active
    /// layer.
    pub(super) async fn complete_active_commit(
        &mut self,
        disk: &LayeredDisk,
        commit: &ActiveCommit,
    ) -> Result<(), HypervisorError> {
        // Replace the parent's dirty bitmaps with copies of the active layer's. From then on, the mirrored
        // writes keep them current.
        let base = self.query_node(&commit.base_node).await?.unwrap_or_default();
        let bitmaps = base["dirty-bitmaps"].as_array().into_iter().flatten();
        for outdated in bitmaps.filter_map(|bitmap| bitmap["name"].as_str()) {
            self.qmp_command(
                "block-dirty-bitmap-remove",
                json!({ "node": commit.base_node, "name": outdated }),
            )
            .await?;
        }
        let top = self.query_node(&commit.top_node).await?.unwrap_or_default();
        self.qmp_command(
            "transaction",
            json!({ "actions": bitmap_copy_actions(&top, &commit.base_node) }),
        )
        .await?;

        self.qmp_command("job-complete", json!({ "id": JOB })).await?;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            match self.query_job(JOB).await?.unwrap_or_default()["status"].as_str() {
                Some("pending") => {
                    return rename_into_place(&disk.path(&commit.parent), &disk.active);
                }
                Some("concluded") | None => return Ok(()),
                _ if Instant::now() > deadline => {
                    return Err(timed_out("catching up with the guest's writes", CATCH_UP_TIMEOUT));
                }
                _ => self.check_reserve(JOB)?,
            }
            sleep(JOB_POLL_INTERVAL).await;
        }
    }

    /// Switches the guest to the parent's node after the rename. Idempotent.
    pub(super) async fn pivot(
        &mut self,
        disk: &LayeredDisk,
        commit: &ActiveCommit,
    ) -> Result<(), HypervisorError> {
        if self
            .query_job(JOB)
            .await?
            .is_some_and(|job| job["status"] == "pending")
        {
            // The process that renamed the file may have died before it synced.
            disk.sync()?;
            disk.repair_aliases()?;
            self.qmp_command("job-finalize", json!({ "id": JOB })).await?;
        }
        if let Some(job) = self.query_job(JOB).await? {
            if let Value::String(reason) = &job["error"] {
                // Kill QEMU, because the guest would keep writing to an unlinked file.
                self.end().await?;
                return Err(HypervisorError::Monitor(format!(
                    "cannot switch to the merged layer: {reason}"
                )));
            }
            self.qmp_command("job-dismiss", json!({ "id": JOB })).await?;
        }
        if self.query_node(&commit.top_node).await?.is_some() {
            self.qmp_command("blockdev-del", json!({ "node-name": commit.top_node }))
                .await?;
        }
        match self.chain_nodes(&commit.base_node).await?.first() {
            Some(active) => self.reopen(active, LayerRole::Active).await,
            None => Ok(()),
        }
    }
}
