//! Merges layers that a running QEMU has open, one job at a time.
//!
//! Frozen layers are committed. The active layer is streamed into instead: after an active commit QEMU would write to the
//! parent while the stale active file still hides it, and a crash in that moment would lose writes.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::header::Header;
use super::live::expect_alias;
use super::{Chain, LayerName, LayeredDisk, Step};
use crate::HypervisorError;
use crate::folders::{remove_file, timed_out};
use crate::kvm::command::utf8;
use crate::kvm::jobs::POLL;
use crate::kvm::machine::KvmMachine;
use crate::kvm::sandbox::Access;
use crate::kvm::volume_file;

const JOB: &str = "merge";
const RECORD: &str = "merge.json";
const CANCEL_LIMIT: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize, Deserialize)]
struct Merge {
    disk: LayeredDisk,
    /// The parent and child of a commit.
    commit: Option<(LayerName, LayerName)>,
    /// The number of frozen layers in the chain before the merge.
    depth: usize,
}

impl KvmMachine {
    /// The names of the nodes below a disk's active node, nearest first, including the image's.
    async fn backing_nodes(&mut self, active: &str) -> Result<Vec<String>, HypervisorError> {
        let devices = self.ask("query-blockstats", json!({})).await?;
        let chains = devices.as_array().into_iter().flatten().map(|device| {
            let chain = std::iter::successors(Some(device), |node| node.get("backing"));
            let names = chain.filter_map(|node| node["node-name"].as_str());
            names
                .skip_while(|name| *name != active)
                .map(str::to_owned)
                .collect::<Vec<_>>()
        });
        let chain = chains.max_by_key(Vec::len).unwrap_or_default();
        Ok(chain.into_iter().skip(1).collect())
    }

    pub(super) async fn start_merge_job(
        &mut self,
        disk: &LayeredDisk,
        step: &Step,
    ) -> Result<bool, HypervisorError> {
        let jobs = self.ask("query-jobs", json!({})).await?;
        if jobs.as_array().is_some_and(|jobs| !jobs.is_empty()) {
            return Ok(false);
        }
        expect_alias(&self.active_node(disk.volume.as_ref()).await?.unwrap_or_default())?;
        let active = self.active_name(disk.volume.as_ref()).await?;
        let (chain, nodes) = (Chain::read(&disk.active)?, self.backing_nodes(&active).await?);
        let differs =
            || HypervisorError::Monitor("QEMU's backing chain differs from the disk's layers".to_owned());
        if nodes.len() != chain.frozen.len() + usize::from(chain.image.is_some()) {
            return Err(differs());
        }
        let depth = |layer| {
            chain
                .frozen
                .iter()
                .position(|name| name == layer)
                .ok_or_else(differs)
        };
        // A stream is finalized by `poll_merge_job`, after a flush. It must not linger then: QEMU 7.2 crashes on
        // `query-named-block-nodes` while a concluded stream job exists.
        let streams = !matches!(step, Step::Commit { .. });
        let mut job =
            json!({ "job-id": JOB, "device": active, "auto-finalize": !streams, "auto-dismiss": streams });
        let mut merge = Merge {
            disk: disk.clone(),
            commit: None,
            depth: chain.frozen.len(),
        };
        let (base, backing) = match step {
            Step::Remove(_) => return Err(differs()),
            Step::Flatten => (chain.frozen.len(), disk.base()?),
            Step::MergeActive(parent) => (depth(parent)? + 1, Header::read(&disk.path(parent))?.backing),
            Step::Commit { parent, child } => {
                let top = depth(child)?;
                job["top-node"] = nodes[top].as_str().into();
                merge.commit = Some((parent.clone(), child.clone()));
                // QEMU also rewrites the header of the layer above the child, with the same name.
                for layer in chain.frozen[..top].last().into_iter().chain([parent]) {
                    self.grant(&disk.path(layer), Access::Write)?;
                }
                (depth(parent)?, super::Backing::Layer(child.clone()))
            }
        };
        if let (Some(node), Some((file, _))) = (nodes.get(base), backing.file_and_format()) {
            job["base-node"] = node.as_str().into();
            job["backing-file"] = utf8(file)?.into();
        }
        self.write_record(RECORD, &merge)?;
        let command = if merge.commit.is_some() {
            "block-commit"
        } else {
            "block-stream"
        };
        self.ask(command, job).await.map(|_| true)
    }

    pub(super) async fn poll_merge_job(&mut self) -> Result<bool, HypervisorError> {
        let job = self.job(JOB).await?;
        let merge: Option<Merge> = self.read_record(RECORD)?;
        if let (Some(job), Some(merge)) = (&job, &merge)
            && job["status"] == "pending"
            && merge.commit.is_none()
        {
            // Finalizing drops the parent from the header but leaves the streamed clusters' mappings in QEMU's cache,
            // where a crash would lose them. QMP has no flush command.
            let active = self.active_name(merge.disk.volume.as_ref()).await?;
            let flush = json!({ "command-line": format!("qemu-io {active} flush") });
            let complaint = self.ask("human-monitor-command", flush).await?;
            if complaint != "" {
                return Err(HypervisorError::Monitor(format!(
                    "cannot flush the merged layer: {complaint}"
                )));
            }
            self.ask("job-finalize", json!({ "id": JOB })).await?;
        }
        if job.as_ref().is_some_and(|job| job["status"] != "concluded") {
            return Ok(false);
        }
        self.finish_merge(job.as_ref()).await?;
        match merge {
            Some(merge) if Chain::read(&merge.disk.active)?.frozen.len() >= merge.depth => {
                let job = job.unwrap_or_default();
                let why = job["error"].as_str().unwrap_or("check the free space");
                Err(HypervisorError::Monitor(format!("the merge failed: {why}")))
            }
            _ => Ok(true),
        }
    }

    /// Ends a merge, which would block other jobs on its disk. It is started again later.
    pub(in crate::kvm) async fn cancel_merges(&mut self) -> Result<(), HypervisorError> {
        if !self.folder().join(RECORD).exists() {
            return Ok(());
        }
        let cancelled = async {
            loop {
                match self.job(JOB).await? {
                    Some(job) if job["status"] != "concluded" => {
                        // Refused for a job that is ending already.
                        let _ = self.ask("job-cancel", json!({ "id": JOB })).await;
                        sleep(POLL).await;
                    }
                    job => return self.finish_merge(job.as_ref()).await,
                }
            }
        };
        let cancelled = timeout(CANCEL_LIMIT, cancelled).await;
        cancelled.map_err(|_| timed_out("cancelling a merge", CANCEL_LIMIT))?
    }

    /// Brings the files in line with what the job has made of QEMU's chain.
    async fn finish_merge(&mut self, job: Option<&Value>) -> Result<(), HypervisorError> {
        // First: a concluded job still holds its nodes.
        if job.is_some() {
            self.ask("job-dismiss", json!({ "id": JOB })).await?;
        }
        if let Some(Merge { disk, commit, .. }) = self.read_record(RECORD)? {
            let volume = disk.volume.as_ref();
            for node in self.nodes_of(volume).await?.iter().skip(1) {
                // Refused for the nodes that are still in the chain.
                let _ = self
                    .ask("blockdev-del", json!({ "node-name": node["node-name"] }))
                    .await;
            }
            let chain = Chain::read(&disk.active)?;
            let active = self.active_node(volume).await?.unwrap_or_default();
            let nodes = self
                .backing_nodes(active["node-name"].as_str().unwrap_or_default())
                .await?;
            let files = chain.frozen.len() + usize::from(chain.image.is_some());
            if let Some((parent, child)) = commit
                && nodes.len() + 1 == files
                && chain.frozen.contains(&parent)
            {
                volume_file::put(&disk.path(&parent), &disk.path(&child))?;
            }
            disk.repair_aliases()?;
            for layer in Chain::read(&disk.active)?.frozen {
                self.grant(&disk.path(&layer), Access::Read)?;
            }
        }
        remove_file(&self.folder().join(RECORD))
    }
}
