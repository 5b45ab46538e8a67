//! Commits the active layer of a running guest into its parent.
//!
//! A disk is a chain of qcow2 files (*layers*), of which the guest writes only the top, *active* one. QEMU's
//! `block-commit` job copies that layer down into its parent. As in QEMU, the block node of the active layer
//! is called `top` here, and that of the parent `base`. The arrows show the job's states:
//!
//! ```text
//!   copy, and mirror new writes ──ready──> job-complete ──pending──> rename the parent over the active layer
//!                                                                    ──> job-finalize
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
    /// A disk's active node is found by its name: the disk's name plus the highest counter (see [`graph`]).
    /// The parent's node needs such a name too, so that it is found once `top` is gone. A parent that was
    /// already frozen when QEMU started has a generated name instead. Its node is then replaced by a node
    /// whose counter is one less than that of `top`.
    ///
    /// Returns `None` if that name does not exist, because the counter of `top` is zero.
    pub(super) async fn prepare_active_commit(
        &mut self,
        disk: &LayeredDisk,
        parent: &LayerName,
        top: &BlockNode,
        base: &BlockNode,
    ) -> Result<Option<ActiveCommit>, HypervisorError> {
        let disk_name = disk_name(disk.volume.as_ref());
        let mut base_node = base.name.clone();
        let has_generated_name = !graph::is_node_of(&base_node, &disk_name);
        if has_generated_name {
            let Some(name) = graph::previous_name(&top.name, &disk_name) else {
                return Ok(None);
            };
            // A node cannot be renamed, so the layer is opened again under the new name. A node left by an
            // earlier merge may still have that name, and must be closed first.
            self.close_unused_nodes(disk).await?;
            // QEMU opens layers through an alias: a symbolic link that follows the file through renames.
            let parent_alias = alias::ensure(&disk.path(parent))?;
            let mut node = graph::active_node(&name, &parent_alias, json!(base.backing))?;
            self.profile().tune_blockdev(&mut node);
            // Open the new node read-only, because the old node still has the file open. The job makes the
            // new node writable when it starts.
            node["read-only"] = true.into();
            self.qmp_command("blockdev-add", node).await?;

            // Put the new node below `top`, in place of the old one.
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
    ///
    /// Also returns `Ok` if the job fails by itself. The caller tells the two cases apart with
    /// [`ActiveCommit::is_renamed`].
    pub(super) async fn complete_active_commit(
        &mut self,
        disk: &LayeredDisk,
        commit: &ActiveCommit,
    ) -> Result<(), HypervisorError> {
        // Replace the parent's dirty bitmaps with copies of the active layer's, so that the next backup stays
        // incremental. From then on, the mirrored writes keep them current.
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
        let actions = bitmap_copy_actions(&top, &commit.base_node);
        self.qmp_command("transaction", json!({ "actions": actions }))
            .await?;

        self.qmp_command("job-complete", json!({ "id": JOB })).await?;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let job = self.query_job(JOB).await?.unwrap_or_default();
            match job["status"].as_str() {
                Some("pending") => {
                    return rename_into_place(&disk.path(&commit.parent), &disk.active);
                }
                // The job has ended, or is gone, without becoming pending, so it has failed. The parent may
                // be incomplete and must not be renamed.
                Some("concluded") | None => return Ok(()),
                // The job is still copying. Give up at the deadline, or if the host runs low on disk space.
                Some(_) => {
                    if Instant::now() > deadline {
                        return Err(timed_out("catching up with the guest's writes", CATCH_UP_TIMEOUT));
                    }
                    self.check_reserve(JOB)?;
                }
            }
            sleep(JOB_POLL_INTERVAL).await;
        }
    }

    /// Switches the guest to the parent's node after the rename. Each step first checks whether it is still
    /// needed, so that a restarted agent can repeat the call.
    pub(super) async fn pivot(
        &mut self,
        disk: &LayeredDisk,
        commit: &ActiveCommit,
    ) -> Result<(), HypervisorError> {
        let job = self.query_job(JOB).await?;
        let is_pending = job.is_some_and(|job| job["status"] == "pending");
        if is_pending {
            // The process that renamed the file may have died before it synced.
            disk.sync()?;
            // QEMU reopens the file through its alias, which must point to the new name.
            disk.repair_aliases()?;
            self.qmp_command("job-finalize", json!({ "id": JOB })).await?;
        }

        if let Some(job) = self.query_job(JOB).await? {
            if let Value::String(reason) = &job["error"] {
                // The guest still uses `top`, whose file the rename has unlinked. Its writes would be lost,
                // so QEMU is killed.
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

        // The parent's node may still have the options of a frozen layer, such as its small cache.
        let chain = self.chain_nodes(&commit.base_node).await?;
        match chain.first() {
            Some(active) => self.reopen(active, LayerRole::Active).await,
            // No device of the guest uses the disk any more.
            None => Ok(()),
        }
    }
}
