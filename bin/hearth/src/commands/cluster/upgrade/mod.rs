//! Rolling upgrades and rollbacks of `hearthd`. A release is one binary, identified by its SHA-256 hash.
//!
//! These commands start a [`rollout`], which the cluster carries out, and follow it. *Finalizing* an upgrade
//! gives up the option to roll back.

mod finalize;
mod handover;
pub(crate) mod machine;

use std::path::Path;

use anyhow::{Context as _, Result};
use hearth_types::{ErrorKind, Name};
use kindling_client::release::{Release, UnreadableRecords, UpgradeStatus};
use kindling_client::rollout::{RolloutKind, RolloutRequest};
use serde::Serialize;
use sha2::{Digest, Sha256};

use self::machine::{HEALTH_TIMEOUT, Machine, retry_for};
use super::rollout::{self, Server};
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::{Row, note};

/// One row of `hearth cluster release list`.
#[derive(Serialize)]
struct ReleaseStatus {
    node: Name,
    releases: Option<UpgradeStatus>,
    /// Why the machine's releases could not be fetched.
    error: Option<String>,
}

impl Row for ReleaseStatus {
    const HEADER: &'static [&'static str] = &["node", "running", "previous", "not ready", "error"];

    fn cells(&self) -> Vec<String> {
        let node = self.node.to_string();
        let Some(releases) = &self.releases else {
            let error = self.error.clone().unwrap_or_default();
            return vec![node, String::new(), String::new(), String::new(), error];
        };
        vec![
            node,
            releases.running.to_string(),
            releases
                .previous
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            releases.unready.join(", "),
            releases.failure.clone().unwrap_or_default(),
        ]
    }
}

pub(crate) async fn list(env: &Env) -> Result<()> {
    let mut rows = Vec::new();
    for machine in Machine::list_in_upgrade_order(env).await? {
        let (releases, error) = match machine.releases(env).await {
            Ok(releases) => (Some(releases), None),
            Err(error) => (None, Some(error.root_cause().to_string())),
        };
        rows.push(ReleaseStatus {
            node: machine.node,
            releases,
            error,
        });
    }
    env.out.list(&rows)
}

/// Rolls out `binary`, and finalizes the upgrade if asked to. Without a binary, only finalizes.
pub(crate) async fn upgrade(
    env: &Env,
    binary: Option<&Path>,
    should_finalize: bool,
    force: bool,
) -> Result<()> {
    if let Some(path) = binary {
        roll_out(env, path).await?;
        if !should_finalize {
            note("once you need no rollback, run `hearth cluster upgrade --finalize`");
            return Ok(());
        }
        finalize::wait_for_reports(env).await;
    }
    finalize::finalize(env, force).await
}

async fn roll_out(env: &Env, path: &Path) -> Result<()> {
    let binary = std::fs::read(path).with_context(|| format!("cannot read `{}`", path.display()))?;
    let release = Release::from_sha256(Sha256::digest(&binary).into());
    let machines = Machine::list_in_upgrade_order(env).await?;

    let server = match Server::find(env, &machines).await? {
        Some(server) => server,
        None => {
            handover::upgrade_first_machine(env, &machines, &release, Some(&binary)).await?;
            handover::new_server(env, &machines, &release).await?
        }
    };
    // A driver has the binary, and so has a machine that runs it.
    let has_driver = server
        .running()
        .is_some_and(|rollout| rollout.driver.is_some() && rollout.target == release);
    let releases = server.machine.releases(env).await;
    let runs_release = releases.is_ok_and(|releases| releases.running == release);
    if !has_driver && !runs_release {
        server.machine.upload(env, &release, binary).await?;
    }
    let mut request = RolloutRequest::default();
    request.kind = RolloutKind::Upgrade;
    request.target = Some(release);
    let started = server.start(env, &request).await?;
    rollout::follow(env, &machines, started).await
}

/// Switches all machines to the release `to`, or by default to the first machine's previous release.
pub(crate) async fn rollback(env: &Env, to: Option<Release>, dry_run: bool, force: bool) -> Result<()> {
    let machines = Machine::list_in_upgrade_order(env).await?;
    let server = Server::find(env, &machines).await?;
    // Attach before asking the machines anything, because one of them is restarting.
    if let Some(running) = server.as_ref().and_then(Server::running)
        && running.kind == RolloutKind::Rollback
        && to.as_ref().is_none_or(|to| *to == running.target)
        && !dry_run
    {
        return rollout::follow(env, &machines, running.clone()).await;
    }

    let release = match to {
        Some(release) => release,
        None => previous_release(env, &machines).await?,
    };
    match check_records(env, &machines, &release).await {
        Err(error) if force => note(format!("warning: {error:#}")),
        result => result?,
    }
    if dry_run {
        return Ok(());
    }
    let server = match server {
        Some(server) => server,
        None if all_run(env, &machines, &release).await? => {
            note(format!("all machines run {release}"));
            return Ok(());
        }
        // The target can also be the newer release, from which the cluster has rolled back before.
        None => {
            let binary_to_upload = None;
            handover::upgrade_first_machine(env, &machines, &release, binary_to_upload).await?;
            handover::new_server(env, &machines, &release).await?
        }
    };
    let mut request = RolloutRequest::default();
    request.kind = RolloutKind::Rollback;
    request.target = Some(release);
    request.force = force;
    let started = server.start(env, &request).await?;
    rollout::follow(env, &machines, started).await
}

/// Returns the first machine's previous release. That machine rolls back last, so a rollback that has failed
/// picks the same target when it is run again.
async fn previous_release(env: &Env, machines: &[Machine]) -> Result<Release> {
    let first = machines.first().context("no machine has joined")?;
    first.releases(env).await?.previous.ok_or_else(|| {
        fail(
            ErrorKind::FailedPrecondition,
            "the first machine has no previous release",
            "`hearth cluster release list` shows all machines; select a release with --to",
        )
    })
}

async fn all_run(env: &Env, machines: &[Machine], release: &Release) -> Result<bool> {
    for machine in machines {
        if machine.releases(env).await?.running != *release {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Row for UnreadableRecords {
    const HEADER: &'static [&'static str] = &["format", "blocks", "count", "resources"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.format.clone(),
            if self.blocks { "yes" } else { "no" }.to_owned(),
            // Zero means that the records were not counted.
            if self.count == 0 {
                String::new()
            } else {
                self.count.to_string()
            },
            self.names.join(", "),
        ]
    }
}

/// Checks that `release`, the target of a rollback, can read the cluster's stored records. Only the newer
/// build knows which formats it has introduced, so this asks a control-plane node that still runs that build.
async fn check_records(env: &Env, machines: &[Machine], release: &Release) -> Result<()> {
    for machine in machines.iter().filter(|machine| !machine.compute_only) {
        let releases = retry_for(HEALTH_TIMEOUT, async || machine.releases(env).await).await?;
        if releases.running == *release {
            continue;
        }
        let unreadable = match machine.kindling(env).await?.compatibility(release).await {
            // This build is too old to have the endpoint.
            Err(error) if error.kind() == Some(ErrorKind::NotFound) => {
                note(format!(
                    "warning: the build on {} cannot check the cluster's records",
                    machine.node
                ));
                continue;
            }
            result => {
                result
                    .context("cannot check the cluster's records (--force rolls back anyway)")?
                    .unreadable
            }
        };
        // The first machine that can check answers for the whole cluster.
        return report_unreadable_records(env, release, &unreadable);
    }
    Ok(())
}

/// Prints the records that `release` cannot read, and fails if any of them block the rollback.
fn report_unreadable_records(env: &Env, release: &Release, unreadable: &[UnreadableRecords]) -> Result<()> {
    if unreadable.is_empty() {
        note(format!("release {release} can read the cluster's records"));
        return Ok(());
    }
    env.out.list(unreadable)?;
    for records in unreadable {
        note(format!("{}: {}", records.format, records.description));
        note(format!("  fix: {}", records.fix));
    }
    if !unreadable.iter().any(|records| records.blocks) {
        return Ok(());
    }
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("release {release} cannot read these records"),
        "a cluster can roll back only to the previous release, and only before the upgrade is finalized; --force rolls back anyway",
    ))
}
