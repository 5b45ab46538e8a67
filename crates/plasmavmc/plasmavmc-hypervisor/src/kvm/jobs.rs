//! Manages QEMU's block jobs. Each job writes to its own target node.
//!
//! A job's *reserve* is the space that must stay free on the file system that it writes to.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::machine::KvmMachine;
use super::volume_file;
use crate::HypervisorError;
use crate::error::timed_out;
use crate::files::remove_file;
use crate::space::Reserve;

/// How long to wait for a cancelled job to stop.
const JOB_END_TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const JOB_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl KvmMachine {
    pub(super) async fn query_job(&mut self, job: &str) -> Result<Option<Value>, HypervisorError> {
        let jobs = self.qmp_command("query-jobs", json!({})).await?;
        Ok(jobs
            .as_array()
            .into_iter()
            .flatten()
            .find(|entry| entry["id"] == job)
            .cloned())
    }

    pub(super) async fn query_node(&mut self, name: &str) -> Result<Option<Value>, HypervisorError> {
        let nodes = self
            .qmp_command("query-named-block-nodes", json!({ "flat": true }))
            .await?;
        Ok(nodes
            .as_array()
            .into_iter()
            .flatten()
            .find(|entry| entry["node-name"] == name)
            .cloned())
    }

    /// Creates the empty file that `job` will copy a disk into. `size_bytes` is the disk's virtual size.
    /// Fails if there is not enough free space for `data_bytes`, the estimated amount of data on the disk.
    pub(super) async fn prepare_copy(
        &mut self,
        job: &str,
        file: &Path,
        size_bytes: u64,
        data_bytes: u64,
    ) -> Result<(), HypervisorError> {
        remove_file(file)?;
        let reserve = Reserve::new(file);
        reserve.check(data_bytes)?;
        // The job's target takes memory in QEMU, so the cgroup's limits must be up to date.
        self.refresh_limits().await?;
        volume_file::create_empty(file, size_bytes).await?;
        self.reserves.insert(job.to_owned(), reserve);
        Ok(())
    }

    /// Fails if the free space has fallen below the job's reserve.
    pub(super) fn check_reserve(&self, job: &str) -> Result<(), HypervisorError> {
        let Some(reserve) = self.reserves.get(job) else {
            return Ok(());
        };
        let additional_bytes = 0;
        reserve.check(additional_bytes)
    }

    /// Cancels and dismisses a job, if it exists. The caller must apply a timeout.
    pub(super) async fn end_job(&mut self, job: &str) -> Result<(), HypervisorError> {
        while let Some(job_info) = self.query_job(job).await? {
            if job_info["status"] == "concluded" {
                self.qmp_command("job-dismiss", json!({ "id": job })).await?;
            } else {
                // This fails if the job is already stopping.
                let _ = self.qmp_command("job-cancel", json!({ "id": job })).await;
                sleep(JOB_POLL_INTERVAL).await;
            }
        }
        self.reserves.remove(job);
        Ok(())
    }

    /// Ends a job and closes its target node, skipping either one if it does not exist.
    pub(super) async fn clear_job(&mut self, job: &str, target: &str) -> Result<(), HypervisorError> {
        timeout(JOB_END_TIMEOUT, self.end_job(job))
            .await
            .map_err(|_| timed_out("the completion of a copy", JOB_END_TIMEOUT))??;
        if self.query_node(target).await?.is_some() {
            self.qmp_command("blockdev-del", json!({ "node-name": target }))
                .await?;
        }
        Ok(())
    }

    /// Returns whether a job has copied everything. A job that has finished or failed is cleared, and the
    /// partial file of a failed copy is removed.
    pub(super) async fn job_is_done(&mut self, job: &str, target: &str) -> Result<bool, HypervisorError> {
        let job_missing = || HypervisorError::Monitor("the copy job no longer exists".to_owned());
        let job_info = self.query_job(job).await?.ok_or_else(job_missing)?;
        // The reserve holds the path of the copy. Take it now, because `clear_job` forgets the reserve.
        let reserve = self.reserves.get(job).cloned();
        let outcome = if let Some(reason) = job_info["error"].as_str() {
            Err(HypervisorError::Monitor(format!("the copy failed: {reason}")))
        } else if job_info["status"] == "concluded" {
            Ok(true)
        } else if let Err(no_space) = self.check_reserve(job) {
            Err(no_space)
        } else {
            // The job is still running, and may continue.
            return Ok(false);
        };
        self.clear_job(job, target).await?;
        if outcome.is_err()
            && let Some(reserve) = reserve
        {
            remove_file(reserve.path())?;
        }
        outcome
    }
}
