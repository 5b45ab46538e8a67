//! `hearth cluster rollout`, and following the rollouts that other commands start.
//!
//! The cluster carries a rollout out by itself. Its servers restart meanwhile, and some may predate rollouts,
//! so these commands ask each control-plane node in turn.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_types::ErrorKind;
use kindling_client::os::OsActivity;
use kindling_client::rollout::{Rollout, RolloutCancellation, RolloutRequest, RolloutState, RolloutStep};

use super::upgrade::machine::Machine;
use crate::cli::cluster::ClusterRollout;
use crate::commands::env::Env;
use crate::failure::{self, fail};
use crate::output::{Progress, note};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long no server may respond. The only control-plane node can take this long to fall back from an image.
const MAX_SILENCE: Duration = Duration::from_secs(3600);
/// How long restarting servers may refuse the user's credentials.
const MAX_REFUSAL: Duration = Duration::from_secs(60);

/// A control-plane node that carries out rollouts.
pub(crate) struct Server<'a> {
    pub(crate) machine: &'a Machine,
    /// The running or the last rollout.
    rollout: Option<Rollout>,
}

impl<'a> Server<'a> {
    /// Returns the first control-plane node that has rollouts, or `None` if all that respond predate them.
    pub(crate) async fn find(
        env: &Env,
        machines: impl IntoIterator<Item = &'a Machine>,
    ) -> Result<Option<Self>> {
        let mut outcome = None;
        for machine in machines.into_iter().filter(|machine| !machine.compute_only) {
            match machine.kindling(env).await?.rollout_status().await {
                Ok(Some(status)) => {
                    let rollout = status.rollout;
                    return Ok(Some(Self { machine, rollout }));
                }
                Ok(None) => outcome = Some(Ok(None)),
                Err(error) => outcome = outcome.or(Some(Err(error.into()))),
            }
        }
        outcome.unwrap_or(Ok(None))
    }

    /// Like [`Self::find`], but fails if the cluster is too old.
    pub(crate) async fn require(env: &Env, machines: &'a [Machine]) -> Result<Self> {
        Self::find(env, machines).await?.ok_or_else(|| {
            fail(
                ErrorKind::FailedPrecondition,
                "the cluster's servers run a release that has no rollouts",
                "upgrade them to this release with `hearth cluster upgrade`, or use the `hearth` of their release",
            )
        })
    }

    pub(crate) fn running(&self) -> Option<&Rollout> {
        let rollout = self.rollout.as_ref()?;
        (rollout.state == RolloutState::Running).then_some(rollout)
    }

    /// Starts a rollout, or attaches to the one that the same request has started.
    pub(crate) async fn start(&self, env: &Env, request: &RolloutRequest) -> Result<Rollout> {
        let rollout = self.machine.kindling(env).await?.start_rollout(request).await?;
        for node in &rollout.skipped {
            note(format!(
                "skipping {node}, which does not run the bare-metal system"
            ));
        }
        if rollout.state == RolloutState::Running {
            note(format!(
                "the {} continues if this command ends; `hearth cluster rollout cancel` stops it",
                rollout.kind.noun()
            ));
        }
        Ok(rollout)
    }
}

pub(crate) async fn run(env: &Env, command: ClusterRollout) -> Result<()> {
    let machines = Machine::list_in_upgrade_order(env).await?;
    let server = Server::require(env, &machines).await?;
    let rollout = server.rollout.ok_or_else(|| {
        fail(
            ErrorKind::NotFound,
            "the cluster has had no rollout",
            "`hearth cluster upgrade` and `hearth metal os update` start one",
        )
    })?;
    match command {
        ClusterRollout::Show => show(env, &rollout),
        ClusterRollout::Follow => follow(env, &machines, rollout).await,
        ClusterRollout::Cancel { force } => {
            let mut request = RolloutCancellation::default();
            request.force = force;
            let rollout = server
                .machine
                .kindling(env)
                .await?
                .cancel_rollout(&request)
                .await?;
            if rollout.is_cancelling {
                note("the rollout stops once its current machine is back in service");
            }
            show(env, &rollout)
        }
    }
}

fn show(env: &Env, rollout: &Rollout) -> Result<()> {
    let state = if rollout.is_cancelling {
        "cancelling".to_owned()
    } else {
        format!("{:?}", rollout.state).to_lowercase()
    };
    let started = hearth_service::clock::rfc3339(Duration::from_secs(rollout.started_s));
    let mut fields = vec![
        ("kind", rollout.kind.noun().to_owned()),
        ("target", rollout.target.to_string()),
        ("state", state),
        ("started", started.unwrap_or_default()),
        ("started by", rollout.actor.clone()),
    ];
    fields.extend(rollout.driver.clone().map(|node| ("driver", node)));
    for machine in &rollout.machines {
        let step = format!("{:?}", machine.step).to_lowercase();
        fields.push(("machine", format!("{} {step}", machine.node)));
    }
    fields.extend(rollout.waiting_for.clone().map(|reason| ("waiting for", reason)));
    if let Some(error) = &rollout.error {
        fields.push(("error", error.message.clone()));
        fields.push(("hint", error.hint.clone()));
    }
    env.out.show(rollout, &fields)
}

/// Prints the progress of `rollout` until it ends, and fails unless it succeeds.
pub(crate) async fn follow(env: &Env, machines: &[Machine], mut rollout: Rollout) -> Result<()> {
    let mut report = Report {
        progress: Progress::new(),
        finished_nodes: BTreeSet::new(),
    };
    let mut servers: Vec<&Machine> = machines.iter().collect();
    let mut last_response = Instant::now();
    report.update(&rollout);
    while rollout.state == RolloutState::Running {
        tokio::time::sleep(POLL_INTERVAL).await;
        match Box::pin(refresh(env, &mut servers, &rollout)).await {
            Ok(Some(latest)) if latest.id == rollout.id => rollout = latest,
            Ok(_) => {
                return Err(fail(
                    ErrorKind::Conflict,
                    "the rollout has ended, and another has replaced it",
                    "`hearth cluster rollout show` shows that one",
                ));
            }
            Err(error) if last_response.elapsed() < patience_with(&error) => continue,
            Err(error) => {
                return Err(error
                    .context("lost contact with the rollout, which continues; run the same command again"));
            }
        }
        last_response = Instant::now();
        report.update(&rollout);
    }
    drop(report);
    outcome(rollout)
}

fn patience_with(error: &anyhow::Error) -> Duration {
    match failure::kind(error) {
        Some(ErrorKind::Unauthenticated | ErrorKind::PermissionDenied) => MAX_REFUSAL,
        _ => MAX_SILENCE,
    }
}

/// Returns the cluster's rollout. The server that has responded moves to the front of `machines`.
async fn refresh(env: &Env, machines: &mut [&Machine], known: &Rollout) -> Result<Option<Rollout>> {
    if let Some(server) = Server::find(env, machines.to_vec()).await? {
        machines.sort_by_key(|machine| machine.node != server.machine.node);
        return Ok(server.rollout);
    }

    // The machines have returned to a release without rollouts, so no server records the end. While the last
    // one is still on trial, it does not report its release.
    let mut finished = known.clone();
    for progress in &mut finished.machines {
        let machine = machines
            .iter()
            .find(|machine| machine.node.as_str() == progress.node);
        if let Some(machine) = machine.filter(|_| progress.step != RolloutStep::Done) {
            ensure_runs_target(env, machine, known).await?;
            progress.step = RolloutStep::Done;
        }
    }
    finished.state = RolloutState::Succeeded;
    Ok(Some(finished))
}

async fn ensure_runs_target(env: &Env, machine: &Machine, rollout: &Rollout) -> Result<()> {
    let runs_target = if rollout.kind.is_os() {
        let os = machine.kindling(env).await?.os().await?;
        os.activity == OsActivity::Idle && os.running == Some(rollout.target.to_string())
    } else {
        machine.releases(env).await?.running == rollout.target
    };
    let not_reached = || {
        format!(
            "{} does not run {}, and no server carries out rollouts",
            machine.node, rollout.target
        )
    };
    runs_target.then_some(()).with_context(not_reached)
}

fn outcome(rollout: Rollout) -> Result<()> {
    if let Some(error) = rollout.error {
        return Err(fail(error.kind, error.message, error.hint));
    }
    if rollout.state != RolloutState::Succeeded {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("the {} was cancelled", rollout.kind.noun()),
            "the machines that it has changed stay so; run the same command to continue",
        ));
    }
    if !rollout.kind.is_os() {
        note(format!("all machines run {}", rollout.target));
    }
    Ok(())
}

/// What has been printed about a rollout.
struct Report {
    progress: Progress,
    finished_nodes: BTreeSet<String>,
}

impl Report {
    fn update(&mut self, rollout: &Rollout) {
        let target = if rollout.kind.is_os() {
            format!("image {}", rollout.target)
        } else {
            rollout.target.to_string()
        };
        let mut activity = None;
        for machine in &rollout.machines {
            let node = &machine.node;
            let text = match machine.step {
                RolloutStep::Done if self.finished_nodes.insert(node.clone()) => {
                    self.progress.done(format!("{node} runs {target}"));
                    continue;
                }
                RolloutStep::Waiting | RolloutStep::Done | RolloutStep::Failed => continue,
                RolloutStep::Copying => format!("copying {target} to {node}"),
                RolloutStep::Staging => format!("staging {target} on {node}"),
                RolloutStep::Checking => format!("checking that the cluster can do without {node}"),
                RolloutStep::Draining => format!("draining {node}"),
                RolloutStep::Restarting if rollout.kind.is_os() => format!("rebooting {node} into {target}"),
                RolloutStep::Restarting => format!("restarting {node} with {target}"),
                RolloutStep::Resuming | RolloutStep::Returning => format!("returning VMs to {node}"),
            };
            // A machine that restarts is expected not to respond.
            let is_changing = matches!(machine.step, RolloutStep::Staging | RolloutStep::Restarting);
            activity.get_or_insert(match &rollout.waiting_for {
                Some(reason) if !is_changing => format!("{text}: {reason}"),
                _ => text,
            });
        }
        if let Some(activity) = activity.filter(|_| rollout.state == RolloutState::Running) {
            self.progress.show(activity);
        }
    }
}
