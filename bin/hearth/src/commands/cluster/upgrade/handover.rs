//! Starts the upgrade of a cluster whose servers predate rollouts. This command upgrades the first
//! control-plane node itself, and that node then carries out the rollout.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hearth_types::ErrorKind;
use kindling_client::release::{Release, UpgradeRequest};

use super::machine::{HEALTH_TIMEOUT, Machine, retry_for};
use crate::commands::cluster::rollout::Server;
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::note;

/// How long the machine may take to try the release, including a rollback.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(1800);

/// Makes the first machine run `release`. `binary` is `None` if the machine has the release.
pub(super) async fn upgrade_first_machine(
    env: &Env,
    machines: &[Machine],
    release: &Release,
    binary: Option<&[u8]>,
) -> Result<()> {
    let (first, others) = machines.split_first().context("no machine has joined")?;
    let node = &first.node;
    wait_until_healthy(env, first, others).await?;
    if first.releases(env).await?.running == *release {
        return Ok(());
    }
    if let Some(binary) = binary {
        first.upload(env, release, binary.to_vec()).await?;
        wait_until_healthy(env, first, others).await?;
    }

    note(format!(
        "restarting {node} with {release}; keep this command running until that node has taken over"
    ));
    let trial = UpgradeRequest {
        release: release.clone(),
    };
    first.kindling(env).await?.start_upgrade(&trial).await?;
    // A machine returns no status while it is trying a release, so the first status is the result.
    let status = retry_for(TRIAL_TIMEOUT, async || first.releases(env).await).await?;
    if status.running == *release {
        return Ok(());
    }
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!(
            "{node} rolled back to {}, and the upgrade has stopped: with {release}, {}",
            status.running,
            status.failure.unwrap_or_default()
        ),
        "see the log of that process; no other machine was changed",
    ))
}

/// Returns the server that takes over once the first machine runs `release`.
pub(super) async fn new_server<'a>(
    env: &Env,
    machines: &'a [Machine],
    release: &Release,
) -> Result<Server<'a>> {
    Server::find(env, machines).await?.ok_or_else(|| {
        fail(
            ErrorKind::FailedPrecondition,
            format!("the first machine now runs {release}, which has no rollouts and cannot change the other machines"),
            "repeat the command with the `hearth` of release 42771329; give a rollback its target with --to",
        )
    })
}

/// Waits until `first` responds, and every process on the other control-plane nodes is ready, so that the
/// cluster keeps its quorum while `first` restarts.
async fn wait_until_healthy(env: &Env, first: &Machine, others: &[Machine]) -> Result<()> {
    let check_health = async || {
        first.releases(env).await?;
        for machine in others.iter().filter(|machine| !machine.compute_only) {
            let unready = machine.releases(env).await?.unready;
            ensure!(
                unready.is_empty(),
                "on {} these are not ready: {}",
                machine.node,
                unready.join(", ")
            );
        }
        Ok(())
    };
    retry_for(HEALTH_TIMEOUT, check_health).await.map_err(|error| {
        fail(
            ErrorKind::FailedPrecondition,
            format!(
                "{} was not upgraded, because the cluster is not healthy: {error:#}",
                first.node
            ),
            "check `hearth status` on that machine, then run this command again",
        )
    })
}
