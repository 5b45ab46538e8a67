//! Merges layers that a running QEMU has open, one job at a time.
//!
//! A disk is a chain of qcow2 files (*layers*). The guest writes the top, *active* one; the others are
//! *frozen*. QEMU has a block *node* for each layer, and opens the file through an *alias*, a symbolic link
//! that follows the file through renames.
//!
//! A *commit* copies a layer down into its parent, and a *stream* copies the parent up into the layer.
//! Neither changes what the guest reads. `merge.json` is written before the job starts, and removed only when
//! the files match QEMU's backing chain again, so an agent that restarts in between can clean up.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::active_commit::ActiveCommit;
use super::header::{Backing, Header};
use super::live::expect_alias;
use super::plan::{Direction, MergeMode, Plan};
use super::{Chain, LayerName, LayeredDisk, MAX_DEPTH, Step};
use crate::HypervisorError;
use crate::error::timed_out;
use crate::files::{remove_file, rename_into_place, utf8};
use crate::kvm::machine::KvmMachine;
use crate::kvm::sandbox::Access;

pub(super) const JOB: &str = "merge";
const RECORD_FILE: &str = "merge.json";
const CANCEL_TIMEOUT: Duration = Duration::from_secs(60);

/// A merge in progress. It is written to `merge.json` before the job starts, so that a restarted agent can
/// finish or cancel it.
#[derive(Debug, Serialize, Deserialize)]
struct MergeRecord {
    disk: LayeredDisk,
    /// The parent and child of a commit between frozen layers.
    commit: Option<(LayerName, LayerName)>,
    /// Set for a commit of the active layer into its parent.
    active_commit: Option<ActiveCommit>,
    /// Set for a stream: the node that the job writes to.
    stream_node: Option<String>,
    /// The number of frozen layers in the chain before the merge.
    depth: usize,
}

enum MergeProgress {
    Running,
    /// The job has nothing more to copy. `job` is its last state, or null if QEMU no longer lists it.
    Ended {
        job: Value,
    },
}

fn chain_mismatch() -> HypervisorError {
    HypervisorError::Monitor("QEMU's backing chain differs from the disk's layers".to_owned())
}

impl KvmMachine {
    /// Starts the job for `step`, or freezes the active layer if that must happen first. Returns `false`,
    /// having done nothing, if another block job exists; the caller must then retry later.
    pub(super) async fn start_merge_job(
        &mut self,
        disk: &LayeredDisk,
        step: &Step,
    ) -> Result<bool, HypervisorError> {
        let jobs = self.qmp_command("query-jobs", json!({})).await?;
        if jobs.as_array().is_some_and(|jobs| !jobs.is_empty()) {
            return Ok(false);
        }
        let active_node = self.active_node(disk.volume.as_ref()).await?.unwrap_or_default();
        expect_alias(&active_node)?;

        self.ensure_full_size_parent(disk, step).await?;

        // Match the layers with QEMU's nodes, and choose the direction.
        let active_name = self.active_name(disk.volume.as_ref()).await?;
        let chain = Chain::read(&disk.active)?;
        let nodes = self.chain_nodes(&active_name).await?;
        if nodes.len() != chain.file_count() {
            return Err(chain_mismatch());
        }
        // `nodes` has the active layer at index 0, then the frozen layers, then the image.
        let node_index = |layer: &LayerName| {
            let position = chain.frozen.iter().position(|name| name == layer);
            position
                .map(|frozen_index| frozen_index + 1)
                .ok_or_else(chain_mismatch)
        };
        let Plan {
            child,
            direction,
            reserve,
        } = disk.plan(step, MergeMode::Live).await?;
        let child_index = match &child {
            Some(layer) => node_index(layer)?,
            // The child is the active layer.
            None => 0,
        };

        // The job must not finalize itself: QEMU 7.2 aborts if a commit does so while the guest is being
        // paused.
        let mut job =
            json!({ "job-id": JOB, "device": active_name, "auto-finalize": false, "auto-dismiss": false });
        let mut merge = MergeRecord {
            disk: disk.clone(),
            commit: None,
            active_commit: None,
            stream_node: None,
            depth: chain.frozen.len(),
        };

        // Complete the job's arguments, and collect the frozen layers that it will write.
        let mut written_layers: Vec<&LayerName> = Vec::new();
        let command = match (&direction, &child) {
            (Direction::Stream(new_backing), _) => {
                let base_index = match new_backing {
                    Backing::Layer(layer) => node_index(layer)?,
                    // The index of the image. Without an image it is out of range, and the job gets no base.
                    Backing::None | Backing::Image { .. } => chain.frozen.len() + 1,
                };
                if let (Some(node), Some((file, _))) = (nodes.get(base_index), new_backing.file_and_format())
                {
                    job["base-node"] = node.name.as_str().into();
                    job["backing-file"] = utf8(file)?.into();
                }
                job["device"] = nodes[child_index].name.as_str().into();
                // QEMU 7.2 crashes on `query-named-block-nodes` while a concluded stream job exists.
                job["auto-dismiss"] = true.into();
                merge.stream_node = Some(nodes[child_index].name.clone());
                if let Some(frozen_child) = &child {
                    written_layers.push(frozen_child);
                }
                "block-stream"
            }
            // A commit between two frozen layers.
            (Direction::Commit(parent), Some(child)) => {
                job["top-node"] = nodes[child_index].name.as_str().into();
                job["base-node"] = nodes[node_index(parent)?].name.as_str().into();
                // The merged parent will be renamed to the child's name.
                job["backing-file"] = child.as_str().into();
                merge.commit = Some((parent.clone(), child.clone()));
                written_layers.push(parent);
                // QEMU also rewrites the header of the layer above the child, to store `backing-file` in it.
                let frozen_above_child = &chain.frozen[..child_index - 1];
                if let Some(grandchild) = frozen_above_child.last() {
                    written_layers.push(grandchild);
                }
                "block-commit"
            }
            // A commit of the active layer.
            (Direction::Commit(parent), None) => {
                let active = &nodes[0];
                let base = &nodes[node_index(parent)?];
                let Some(commit) = self.prepare_active_commit(disk, parent, active, base).await? else {
                    // A disk's active node is found by a counter in its name. The parent's node would need a
                    // lower counter than the active node, but that counter is already zero. So freeze the
                    // active layer instead of starting a job. The next step merges the newly frozen layer,
                    // which frees the name with counter zero.
                    self.freeze_with_depth_limit(std::slice::from_ref(disk), MAX_DEPTH + 1)
                        .await?;
                    return Ok(true);
                };
                job["base-node"] = commit.base_node.as_str().into();
                merge.active_commit = Some(commit);
                written_layers.push(parent);
                "block-commit"
            }
        };

        self.write_record(RECORD_FILE, &merge)?;
        for layer in written_layers {
            self.grant(&disk.path(layer), Access::Write)?;
        }
        // While the job runs, `check_reserve` uses this entry to watch the free disk space.
        self.reserves.insert(JOB.to_owned(), reserve);
        self.qmp_command(command, job).await?;
        Ok(true)
    }

    /// Before a flatten, gives the active layer a parent of the disk's full size. The parent is shorter if
    /// the disk has grown since the parent was frozen. Does nothing for other steps.
    async fn ensure_full_size_parent(
        &mut self,
        disk: &LayeredDisk,
        step: &Step,
    ) -> Result<(), HypervisorError> {
        let chain = Chain::read(&disk.active)?;
        if let (Step::Flatten, Some(parent)) = (step, chain.frozen.first())
            && Header::read(&disk.path(parent))?.size_bytes < chain.size_bytes
        {
            // A live stream from a shorter parent makes the guest read garbage. Freezing the active layer
            // turns it into a parent of full size. This may exceed the depth limit by one, because a chain at
            // the limit could otherwise never be flattened.
            self.freeze_with_depth_limit(std::slice::from_ref(disk), MAX_DEPTH + 1)
                .await?;
        }
        Ok(())
    }

    /// Advances the merge. Returns `true` once it has finished, or if there is none.
    pub(super) async fn poll_merge_job(&mut self) -> Result<bool, HypervisorError> {
        let Some(merge) = self.read_record::<MergeRecord>(RECORD_FILE)? else {
            return Ok(true);
        };
        let outcome = match self.advance_merge(&merge).await {
            Ok(MergeProgress::Running) => return Ok(false),
            Ok(MergeProgress::Ended { job }) => Ok(job),
            Err(error) => Err(error),
        };
        // Clean up even after an error, because the job may be blocking the guest's I/O.
        self.cancel_merges().await?;
        let job = outcome?;
        // A stream job dismisses itself, so only a shorter chain shows that the merge succeeded.
        if Chain::read(&merge.disk.active)?.frozen.len() >= merge.depth {
            let reason = job["error"].as_str().unwrap_or("check the free space");
            return Err(HypervisorError::Monitor(format!("the merge failed: {reason}")));
        }
        Ok(true)
    }

    /// Advances the job by one step.
    async fn advance_merge(&mut self, merge: &MergeRecord) -> Result<MergeProgress, HypervisorError> {
        let job = self.query_job(JOB).await?.unwrap_or_default();
        match (job["status"].as_str(), &merge.stream_node, &merge.active_commit) {
            (None | Some("concluded"), ..) => return Ok(MergeProgress::Ended { job }),
            // An active commit has caught up with the guest.
            (Some("ready"), _, Some(commit)) => {
                self.complete_active_commit(&merge.disk, commit).await?;
                let job = self.query_job(JOB).await?.unwrap_or_default();
                return Ok(MergeProgress::Ended { job });
            }
            (Some("pending"), Some(node), _) => {
                // A stream has copied everything. Finalizing drops the parent from the header, but leaves the
                // streamed clusters' mappings in QEMU's cache. A crash would lose them, so flush first.
                self.flush_merged_node(node).await?;
                self.qmp_command("job-finalize", json!({ "id": JOB })).await?;
            }
            // A commit between frozen layers has copied everything.
            (Some("pending"), None, None) => {
                self.qmp_command("job-finalize", json!({ "id": JOB })).await?;
            }
            // The job is still copying. Give up if the host runs low on disk space.
            _ => self.check_reserve(JOB)?,
        }
        Ok(MergeProgress::Running)
    }

    /// Writes a node's cached data to its file. Uses the human monitor, because QMP has no flush command.
    async fn flush_merged_node(&mut self, node: &str) -> Result<(), HypervisorError> {
        let flush = json!({ "command-line": format!("qemu-io {node} flush") });
        let error_output = self.qmp_command("human-monitor-command", flush).await?;
        if error_output != "" {
            return Err(HypervisorError::Monitor(format!(
                "cannot flush the merged layer: {error_output}"
            )));
        }
        Ok(())
    }

    /// Ends any merge, finished or not, and cleans up after it. A merge would block other jobs on its disk.
    /// An unfinished merge is started again later.
    pub(in crate::kvm) async fn cancel_merges(&mut self) -> Result<(), HypervisorError> {
        if !self.dir().join(RECORD_FILE).exists() {
            return Ok(());
        }
        if let Some(merge) = self.read_record::<MergeRecord>(RECORD_FILE)? {
            let result = timeout(CANCEL_TIMEOUT, self.end_merge_job(&merge)).await;
            result.map_err(|_| timed_out("cancelling a merge", CANCEL_TIMEOUT))??;
            self.finish_merge(merge).await?;
        }
        remove_file(&self.dir().join(RECORD_FILE))
    }

    /// Cancels the job, or finishes it if it is an active commit that has already replaced the active file.
    async fn end_merge_job(&mut self, merge: &MergeRecord) -> Result<(), HypervisorError> {
        if let Some(commit) = &merge.active_commit
            && commit.is_renamed(&merge.disk)?
        {
            return self.pivot(&merge.disk, commit).await;
        }
        self.end_job(JOB).await
    }

    /// Closes a disk's formerly active nodes that are no longer in its backing chain.
    pub(super) async fn close_unused_nodes(&mut self, disk: &LayeredDisk) -> Result<(), HypervisorError> {
        // Skip the first node, which is the active one.
        for node in self.nodes_of(disk.volume.as_ref()).await?.iter().skip(1) {
            // QEMU rejects this for nodes that are still in the chain, so errors are ignored.
            let _ = self
                .qmp_command("blockdev-del", json!({ "node-name": node["node-name"] }))
                .await;
        }
        Ok(())
    }

    /// Updates the files, aliases and permissions to match QEMU's backing chain after the job has ended.
    async fn finish_merge(&mut self, merge: MergeRecord) -> Result<(), HypervisorError> {
        let disk = &merge.disk;
        self.close_unused_nodes(disk).await?;
        let chain = Chain::read(&disk.active)?;
        let active_node = self.active_node(disk.volume.as_ref()).await?.unwrap_or_default();
        let active_name = active_node["node-name"].as_str().unwrap_or_default();
        // After a successful commit, QEMU's chain is one shorter than the chain of files. The parent then
        // holds the merged data, and takes the child's name.
        if let Some((parent, child)) = &merge.commit
            && self.chain_nodes(active_name).await?.len() + 1 == chain.file_count()
            && chain.frozen.contains(parent)
        {
            rename_into_place(&disk.path(parent), &disk.path(child))?;
        }
        disk.repair_aliases()?;
        if merge.active_commit.is_some() {
            // QEMU leaves the parent of a cancelled commit writable, and its last writes in the cache.
            self.freeze_parent(active_name).await?;
        }
        for layer in Chain::read(&disk.active)?.frozen {
            self.grant(&disk.path(&layer), Access::Read)?;
        }
        Ok(())
    }
}
