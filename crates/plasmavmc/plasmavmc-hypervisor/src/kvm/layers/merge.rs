//! Merges layers that a running QEMU has open, one job at a time.
//!
//! A disk is a chain of qcow2 files (*layers*). The guest writes the top, *active* one; the others are *frozen*.
//!
//! A *commit* copies a layer down into its parent, and a *stream* copies the parent up into the layer. Neither
//! changes what the guest reads. `merge.json` is written before the job starts, and removed only when the
//! files match QEMU's backing chain again, so an agent that restarts in between can clean up.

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
    /// Set if the active layer is committed into its parent.
    active_commit: Option<ActiveCommit>,
    /// The node that a stream writes to.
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
    /// Starts the job for `step`. Returns `false` if another block job exists; the caller must then retry later.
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
        let active = self.active_name(disk.volume.as_ref()).await?;
        let chain = Chain::read(&disk.active)?;
        let nodes = self.chain_nodes(&active).await?;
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
        let top = match &child {
            Some(layer) => node_index(layer)?,
            None => 0,
        };

        // QEMU 7.2 aborts if a commit finalizes itself while the guest is being paused.
        let mut job =
            json!({ "job-id": JOB, "device": active, "auto-finalize": false, "auto-dismiss": false });
        let mut merge = MergeRecord {
            disk: disk.clone(),
            commit: None,
            active_commit: None,
            stream_node: None,
            depth: chain.frozen.len(),
        };

        // Complete the job's arguments, and collect the frozen layers that it will write.
        let (command, written_layers) = match (&direction, &child) {
            (Direction::Stream(onto), _) => {
                let base = match onto {
                    Backing::Layer(layer) => node_index(layer)?,
                    // The index of the image. Without an image it is out of range, and the job gets no base.
                    Backing::None | Backing::Image { .. } => chain.frozen.len() + 1,
                };
                if let (Some(node), Some((file, _))) = (nodes.get(base), onto.file_and_format()) {
                    job["base-node"] = node.name.as_str().into();
                    job["backing-file"] = utf8(file)?.into();
                }
                job["device"] = nodes[top].name.as_str().into();
                // QEMU 7.2 crashes on `query-named-block-nodes` while a concluded stream job exists.
                job["auto-dismiss"] = true.into();
                merge.stream_node = Some(nodes[top].name.clone());
                ("block-stream", [child.as_ref(), None])
            }
            (Direction::Commit(parent), Some(child)) => {
                job["top-node"] = nodes[top].name.as_str().into();
                job["base-node"] = nodes[node_index(parent)?].name.as_str().into();
                job["backing-file"] = child.as_str().into();
                merge.commit = Some((parent.clone(), child.clone()));
                // QEMU also rewrites the header of the layer above the child, with the same name.
                let frozen_above_child = &chain.frozen[..top - 1];
                ("block-commit", [Some(parent), frozen_above_child.last()])
            }
            (Direction::Commit(parent), None) => {
                let active = &nodes[0];
                let base = &nodes[node_index(parent)?];
                let Some(commit) = self.prepare_active_commit(disk, parent, active, base).await? else {
                    // The parent's node needs a lower counter in its name than the active node, whose counter
                    // is zero. Freeze the active layer instead of starting a job: the next step merges that
                    // layer, which frees its node's name.
                    self.freeze_with_depth_limit(std::slice::from_ref(disk), MAX_DEPTH + 1)
                        .await?;
                    return Ok(true);
                };
                job["base-node"] = commit.base_node.as_str().into();
                merge.active_commit = Some(commit);
                ("block-commit", [Some(parent), None])
            }
        };

        self.write_record(RECORD_FILE, &merge)?;
        for layer in written_layers.into_iter().flatten() {
            self.grant(&disk.path(layer), Access::Write)?;
        }
        self.reserves.insert(JOB.to_owned(), reserve);
        self.qmp_command(command, job).await?;
        Ok(true)
    }

    /// Prepares for flattening a disk that has grown since its last layer was frozen.
    async fn ensure_full_size_parent(
        &mut self,
        disk: &LayeredDisk,
        step: &Step,
    ) -> Result<(), HypervisorError> {
        let before = Chain::read(&disk.active)?;
        if let (Step::Flatten, Some(parent)) = (step, before.frozen.first())
            && Header::read(&disk.path(parent))?.size_bytes < before.size_bytes
        {
            // A stream needs a parent with the disk's full size (see `plan`), so freeze the active layer to
            // create one. This may exceed the depth limit by one, or a full chain could never be merged.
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
            (Some("ready"), _, Some(commit)) => {
                self.complete_active_commit(&merge.disk, commit).await?;
                let job = self.query_job(JOB).await?.unwrap_or_default();
                return Ok(MergeProgress::Ended { job });
            }
            (Some("pending"), Some(node), _) => {
                // Finalizing drops the parent from the header but leaves the streamed clusters' mappings in QEMU's cache,
                // where a crash would lose them.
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

    /// Uses the human monitor, because QMP has no flush command.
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

    /// Ends any merge, because it would block other jobs on its disk. An unfinished merge is started again
    /// later.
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
        // The first node is the active one.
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
        let active = self.active_node(disk.volume.as_ref()).await?.unwrap_or_default();
        let active = active["node-name"].as_str().unwrap_or_default();
        // After a successful commit, QEMU's chain is one shorter than the chain of files. The parent then holds
        // the merged data, and takes the child's name.
        if let Some((parent, child)) = &merge.commit
            && self.chain_nodes(active).await?.len() + 1 == chain.file_count()
            && chain.frozen.contains(parent)
        {
            rename_into_place(&disk.path(parent), &disk.path(child))?;
        }
        disk.repair_aliases()?;
        if merge.active_commit.is_some() {
            // QEMU leaves the parent of a cancelled commit writable, and its last writes in the cache.
            self.freeze_parent(active).await?;
        }
        for layer in Chain::read(&disk.active)?.frozen {
            self.grant(&disk.path(&layer), Access::Read)?;
        }
        Ok(())
    }
}
