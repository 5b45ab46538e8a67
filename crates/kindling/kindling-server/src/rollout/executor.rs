//! Carries out the steps of a rollout on its current machine, and reports what it finds. It decides nothing.

use std::path::PathBuf;

use hearth_service::error::{ApiError, ErrorKind};
use kindling_client::os::{OsUpdate, TrialBoot};
use kindling_client::release::UpgradeRequest;
use kindling_client::rollout::{RolloutError, RolloutStep};
use tokio_util::io::ReaderStream;

use super::machines::{self, Machine};
use super::maintenance::NodeMaintenance;
use super::plan::check_quorum_survives_reboot;
use super::record::{MachineProgress, RolloutRecord, failure};
use super::step::{Observation, Request, VmHost};
use crate::app::App;
use crate::release::http::ensure_chainfire_grants_leases;

const COPY_BUFFER_BYTES: usize = 256 << 10;

/// Returns where this machine has the rollout's uploaded files, if it has them.
pub(super) fn local_files(app: &App, record: &RolloutRecord) -> Vec<PathBuf> {
    let files = record.files().into_iter();
    files
        .map(|file| app.releases_dir.join(file.to_string()))
        .collect()
}

pub(super) fn has_local_files(app: &App, record: &RolloutRecord) -> bool {
    local_files(app, record).iter().all(|path| path.is_file())
}

fn refusal(error: ApiError) -> RolloutError {
    let hint = error.hint.as_deref();
    let hint = hint.unwrap_or("remove the cause, then run the same command again");
    failure(error.kind, error.message.as_str(), hint)
}

pub(super) struct Executor<'a> {
    pub(super) app: &'a App,
    pub(super) record: &'a RolloutRecord,
    pub(super) progress: &'a MachineProgress,
}

impl Executor<'_> {
    /// Makes one attempt at the current step. An attempt can be repeated, also by another driver.
    pub(super) async fn observe(&self) -> Observation {
        let error = match self.attempt().await {
            Ok(observation) => return observation,
            Err(error) => error,
        };
        // Once a machine is being changed, any error may be a passing effect of that change.
        let is_unchanged = matches!(self.progress.step, RolloutStep::Waiting | RolloutStep::Copying);
        if is_unchanged
            && matches!(
                error.kind,
                ErrorKind::InvalidArgument | ErrorKind::FailedPrecondition
            )
        {
            return Observation::Refused(refusal(error));
        }
        tracing::debug!(error = %hearth_service::tasks::chain(&error), "the rollout waits");
        Observation::Pending(error.message)
    }

    async fn attempt(&self) -> Result<Observation, ApiError> {
        let machines = machines::list(self.app).await?;
        let Some(machine) = machines.iter().find(|machine| machine.node == self.progress.node) else {
            return Ok(Observation::Removed);
        };
        let maintenance = || NodeMaintenance::new(self.app, &machines, &machine.node);
        match self.progress.step {
            RolloutStep::Copying => self.copy_files(machine).await,
            RolloutStep::Checking => self.check_cluster(machine, &machines).await,
            RolloutStep::Draining => maintenance()?.drain(self.progress.ends_maintenance).await,
            RolloutStep::Resuming => maintenance()?.resume().await,
            RolloutStep::Returning => maintenance()?.check_return().await,
            _ => self.read_system(machine).await,
        }
    }

    async fn read_system(&self, machine: &Machine) -> Result<Observation, ApiError> {
        let system = machine.system(self.app, self.record.kind).await?;
        if system.is_busy {
            return Ok(Observation::Pending(format!(
                "{} is updating its OS",
                machine.node
            )));
        }
        Ok(Observation::Idle(system))
    }

    async fn copy_files(&self, machine: &Machine) -> Result<Observation, ApiError> {
        let client = machine.connect(self.app).await?;
        for release in self.record.files() {
            let file = tokio::fs::File::open(self.app.releases_dir.join(release.to_string())).await;
            let file = file.map_err(|error| {
                let message = format!(
                    "cannot read the upload {release} on {}: {error}",
                    self.app.config.node
                );
                ApiError::new(ErrorKind::FailedPrecondition, message)
            })?;
            let body = reqwest::Body::wrap_stream(ReaderStream::with_capacity(file, COPY_BUFFER_BYTES));
            let result = client.stream_release(&release, body).await;
            result.map_err(|error| machine.error(error))?;
        }
        Ok(Observation::Completed)
    }

    /// Checks that every process on all other control-plane nodes is ready, including their Raft members, so
    /// that the cluster keeps its quorum while `next` restarts. `next` itself only has to respond.
    async fn check_cluster(&self, next: &Machine, machines: &[Machine]) -> Result<Observation, ApiError> {
        // A voter may have been removed since the rollout was planned.
        let voters = machines.iter().filter(|machine| !machine.compute_only).count();
        if self.record.kind.is_os()
            && !self.record.restart_vms
            && !next.compute_only
            && let Err(error) = check_quorum_survives_reboot(&next.node, voters, machines.len())
        {
            return Ok(Observation::Refused(refusal(error)));
        }
        for machine in machines {
            if machine.compute_only || machine.node == next.node {
                continue;
            }
            let unready = machine.unready_processes(self.app).await?;
            if !unready.is_empty() {
                let reason = format!("on {} these are not ready: {}", machine.node, unready.join(", "));
                return Ok(Observation::Pending(reason));
            }
        }
        let system = match self.read_system(next).await? {
            Observation::Idle(system) => system,
            pending => return Ok(pending),
        };
        let host = if self.record.kind.is_os() {
            NodeMaintenance::new(self.app, machines, &next.node)?
                .host()
                .await?
        } else {
            VmHost::None
        };
        Ok(Observation::Healthy { system, host })
    }

    /// Sends `request` once. Fails if it has certainly had no effect. If the response is lost, as in a reboot,
    /// the next observation shows what has happened.
    pub(super) async fn send(&self, request: Request) -> Result<(), RolloutError> {
        self.try_send(request).await.map_err(refusal)
    }

    async fn try_send(&self, request: Request) -> Result<(), ApiError> {
        // A request that cannot be sent now counts as lost, and is repeated.
        let machines = machines::list(self.app).await.unwrap_or_default();
        let Some(machine) = machines.iter().find(|machine| machine.node == self.progress.node) else {
            return Ok(());
        };
        let client = match machine.connect(self.app).await {
            Err(error) if error.kind == ErrorKind::Unavailable => return Ok(()),
            client => client?,
        };
        let target = self.record.target.clone();
        let response = match (request, &self.record.image) {
            (Request::Stage, Some(image)) => client.update_os(&OsUpdate::Stage(image.clone())).await,
            (Request::Stage, None) => return Ok(()),
            (Request::Restart, _) if self.record.kind.is_os() => {
                let boot = TrialBoot {
                    image: target,
                    health_timeout_s: self.record.health_timeout_s,
                };
                client.update_os(&OsUpdate::Boot(boot)).await
            }
            (Request::Restart, _) => {
                ensure_chainfire_grants_leases(self.app).await?;
                client.start_upgrade(&UpgradeRequest { release: target }).await
            }
        };
        match response {
            Err(error @ hearth_service::rest::RestError::Refused(_)) => Err(machine.error(error)),
            _ => Ok(()),
        }
    }
}
