//! Merges layers that a running QEMU has open, one job at a time.
//!
//! A disk is a chain of qcow2 files (*layers*). The guest writes the top, *active* one; the others are
//! *frozen*. QEMU has a block *node* for each layer, and opens the file through an *alias*, a symbolic link
//! that follows the file through renames.
//!
//! A *commit* copies a layer down into its parent, and a *stream* copies the parent up into the layer. A
//! *flatten* streams all frozen layers into the active one. None of them changes what the guest reads.
//!
//! `merge.json` is written before the job starts, and removed only when the files match QEMU's backing chain
//! again, so an agent that restarts in between can clean up.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::active_commit::ActiveCommit;
use super::header::{Backing, Header};
use super::live::expect_alias;
use super::nodes::BlockNode;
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

/// A merge in progress, as stored in `merge.json`. Exactly one of the three optional fields is set.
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

/// QEMU's nodes for the files of one disk.
struct ChainNodes {
    /// The frozen layers, from top to bottom.
    frozen_layers: Vec<LayerName>,
    /// The node of the active layer, then those of the frozen layers, then that of the base image, if any.
    nodes: Vec<BlockNode>,
}

impl ChainNodes {
    fn active(&self) -> &BlockNode {
        &self.nodes[0]
    }

    fn frozen(&self, layer: &LayerName) -> Result<&BlockNode, HypervisorError> {
        Ok(&self.nodes[1 + self.position(layer)?])
    }

    fn base_image(&self) -> Option<&BlockNode> {
        self.nodes.get(1 + self.frozen_layers.len())
    }

    /// Returns the frozen layer directly above `layer`, or `None` if only the active layer is above it.
    fn frozen_layer_above(&self, layer: &LayerName) -> Result<Option<&LayerName>, HypervisorError> {
        let layers_above = &self.frozen_layers[..self.position(layer)?];
        Ok(layers_above.last())
    }

    fn position(&self, layer: &LayerName) -> Result<usize, HypervisorError> {
        let position = self.frozen_layers.iter().position(|name| name == layer);
        position.ok_or_else(chain_mismatch)
    }
}

/// A block job that has not been started yet.
struct MergeJob {
    /// The QMP command that starts the job.
    command: &'static str,
    arguments: Value,
    record: MergeRecord,
    /// The frozen layers that the job will write.
    written_layers: Vec<LayerName>,
}

impl MergeJob {
    /// Returns a job with the arguments that all kinds of merge share.
    fn new(command: &'static str, disk: &LayeredDisk, nodes: &ChainNodes) -> Self {
        let device = &nodes.active().name;
        // The job must not finalize itself: QEMU 7.2 aborts if a commit does so while the guest is being
        // paused.
        let arguments =
            json!({ "job-id": JOB, "device": device, "auto-finalize": false, "auto-dismiss": false });
        Self {
            command,
            arguments,
            record: MergeRecord {
                disk: disk.clone(),
                commit: None,
                active_commit: None,
                stream_node: None,
                depth: nodes.frozen_layers.len(),
            },
            written_layers: Vec::new(),
        }
    }

    /// Streams into `frozen_child`, or into the active layer if that is `None`.
    fn stream(
        disk: &LayeredDisk,
        nodes: &ChainNodes,
        frozen_child: Option<&LayerName>,
        new_backing: &Backing,
    ) -> Result<Self, HypervisorError> {
        let child_node = match frozen_child {
            Some(layer) => nodes.frozen(layer)?,
            None => nodes.active(),
        };
        let base_node = match new_backing {
            Backing::Layer(layer) => Some(nodes.frozen(layer)?),
            Backing::None | Backing::Image { .. } => nodes.base_image(),
        };

        let mut job = Self::new("block-stream", disk, nodes);
        if let Some(base_node) = base_node
            && let Some((file, _format)) = new_backing.file_and_format()
        {
            job.arguments["base-node"] = base_node.name.as_str().into();
            job.arguments["backing-file"] = utf8(file)?.into();
        }
        job.arguments["device"] = child_node.name.as_str().into();
        // QEMU 7.2 crashes on `query-named-block-nodes` while a concluded stream job exists.
        job.arguments["auto-dismiss"] = true.into();
        job.record.stream_node = Some(child_node.name.clone());
        if let Some(layer) = frozen_child {
            job.written_layers.push(layer.clone());
        }
        Ok(job)
    }

    fn commit_frozen(
        disk: &LayeredDisk,
        nodes: &ChainNodes,
        parent: &LayerName,
        child: &LayerName,
    ) -> Result<Self, HypervisorError> {
        let mut job = Self::new("block-commit", disk, nodes);
        job.arguments["top-node"] = nodes.frozen(child)?.name.as_str().into();
        job.arguments["base-node"] = nodes.frozen(parent)?.name.as_str().into();
        // The merged parent will be renamed to the child's name.
        job.arguments["backing-file"] = child.as_str().into();
        job.record.commit = Some((parent.clone(), child.clone()));
        job.written_layers.push(parent.clone());
        // QEMU also rewrites the header of the layer above the child, to store `backing-file` in it.
        if let Some(grandchild) = nodes.frozen_layer_above(child)? {
            job.written_layers.push(grandchild.clone());
        }
        Ok(job)
    }

    fn commit_active(
        disk: &LayeredDisk,
        nodes: &ChainNodes,
        parent: &LayerName,
        commit: ActiveCommit,
    ) -> Self {
        let mut job = Self::new("block-commit", disk, nodes);
        job.arguments["base-node"] = commit.base_node.as_str().into();
        job.record.active_commit = Some(commit);
        job.written_layers.push(parent.clone());
        job
    }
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

        self.prepare_flatten(disk, step).await?;

        let nodes = self.match_layers_with_nodes(disk).await?;
        let Plan {
            child: frozen_child,
            direction,
            reserve,
        } = disk.plan(step, MergeMode::Live).await?;
        let job = match (&direction, frozen_child.as_ref()) {
            (Direction::Stream(new_backing), child) => MergeJob::stream(disk, &nodes, child, new_backing)?,
            (Direction::Commit(parent), Some(child)) => MergeJob::commit_frozen(disk, &nodes, parent, child)?,
            (Direction::Commit(parent), None) => {
                let parent_node = nodes.frozen(parent)?;
                let prepared = self
                    .prepare_active_commit(disk, parent, nodes.active(), parent_node)
                    .await?;
                let Some(commit) = prepared else {
                    // Node names end in a counter, and the parent's node needs a lower counter than the
                    // active node. That is impossible if the active node has counter zero. Freezing adds
                    // an active node with a higher counter, so that later steps can merge.
                    self.freeze_for_merge(disk, super::overlay_options()).await?;
                    return Ok(true);
                };
                MergeJob::commit_active(disk, &nodes, parent, commit)
            }
        };

        self.write_record(RECORD_FILE, &job.record)?;
        for layer in &job.written_layers {
            self.grant(&disk.path(layer), Access::Write)?;
        }
        // While the job runs, `check_reserve` uses this entry to watch the free disk space.
        self.reserves.insert(JOB.to_owned(), reserve);
        self.qmp_command(job.command, job.arguments).await?;
        Ok(true)
    }

    async fn match_layers_with_nodes(&mut self, disk: &LayeredDisk) -> Result<ChainNodes, HypervisorError> {
        let active_name = self.active_name(disk.volume.as_ref()).await?;
        let chain = Chain::read(&disk.active)?;
        let nodes = self.chain_nodes(&active_name).await?;
        if nodes.len() != chain.file_count() {
            return Err(chain_mismatch());
        }
        Ok(ChainNodes {
            frozen_layers: chain.frozen,
            nodes,
        })
    }

    /// Freezes the active layer to make a merge possible. This may exceed the depth limit by one, because a
    /// chain at the limit could otherwise never be shortened. `qemu-img create` gets `options`.
    async fn freeze_for_merge(
        &mut self,
        disk: &LayeredDisk,
        options: &[&str],
    ) -> Result<(), HypervisorError> {
        self.freeze_with_depth_limit(std::slice::from_ref(disk), MAX_DEPTH + 1, options)
            .await?;
        Ok(())
    }

    /// Before a flatten, gives the active layer a parent of the disk's full size. The parent is shorter if
    /// the disk has grown since the parent was frozen. Also replaces an active layer that has subclusters, because
    /// QEMU 7.2 aborts when it streams into one. Does nothing for other steps.
    async fn prepare_flatten(&mut self, disk: &LayeredDisk, step: &Step) -> Result<(), HypervisorError> {
        let chain = Chain::read(&disk.active)?;
        if let (Step::Flatten, Some(parent)) = (step, chain.frozen.first())
            && (Header::read(&disk.path(parent))?.size_bytes < chain.size_bytes
                || Header::read(&disk.active)?.has_subclusters)
        {
            // A live stream from a shorter parent makes the guest read garbage. Freezing the active layer
            // turns it into a parent of full size.
            let no_subclusters = &[];
            self.freeze_for_merge(disk, no_subclusters).await?;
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
        // End the job and clean up, whether it succeeded or not, because it may be blocking the guest's I/O.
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
        match (job["status"].as_str(), &merge.active_commit) {
            (None | Some("concluded"), _) => return Ok(MergeProgress::Ended { job }),
            // An active commit has caught up with the guest.
            (Some("ready"), Some(commit)) => {
                self.complete_active_commit(&merge.disk, commit).await?;
                let job = self.query_job(JOB).await?.unwrap_or_default();
                return Ok(MergeProgress::Ended { job });
            }
            // A stream, or a commit between frozen layers, has copied everything.
            (Some("pending"), None) => {
                if let Some(node) = &merge.stream_node {
                    // Finalizing a stream drops the parent from the header, but leaves the streamed clusters'
                    // mappings in QEMU's cache. A crash would lose them, so flush first.
                    self.flush_merged_node(node).await?;
                }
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
            let result = timeout(CANCEL_TIMEOUT, self.cancel_or_pivot_job(&merge)).await;
            result.map_err(|_| timed_out("cancelling a merge", CANCEL_TIMEOUT))??;
            self.clean_up_after_job(merge).await?;
        }
        remove_file(&self.dir().join(RECORD_FILE))
    }

    /// Cancels the job. An active commit that has already replaced the active file cannot be cancelled, so
    /// the guest is switched (*pivoted*) to the merged layer instead.
    async fn cancel_or_pivot_job(&mut self, merge: &MergeRecord) -> Result<(), HypervisorError> {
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
    async fn clean_up_after_job(&mut self, merge: MergeRecord) -> Result<(), HypervisorError> {
        let disk = &merge.disk;
        self.close_unused_nodes(disk).await?;
        let chain = Chain::read(&disk.active)?;
        let active_node = self.active_node(disk.volume.as_ref()).await?.unwrap_or_default();
        let active_name = active_node["node-name"].as_str().unwrap_or_default();
        if let Some((parent, child)) = &merge.commit {
            // After a successful commit, QEMU's chain is one shorter than the chain of files. The parent then
            // holds the merged data, and takes the child's name.
            let node_count = self.chain_nodes(active_name).await?.len();
            let has_committed = node_count + 1 == chain.file_count();
            let is_renamed = !chain.frozen.contains(parent);
            if has_committed && !is_renamed {
                rename_into_place(&disk.path(parent), &disk.path(child))?;
            }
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
