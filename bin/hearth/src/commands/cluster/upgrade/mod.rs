//! Rolling upgrades and rollbacks of `hearthd`. A release is one binary, identified by its SHA-256 hash.
//!
//! Each machine tries the new release on its own, and rolls itself back if the release does not work. The
//! command can therefore be interrupted at any point and run again. *Finalizing* an upgrade gives up the
//! option to roll back.

mod finalize;
pub(crate) mod machine;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use hearth_types::{ErrorKind, Name};
use kindling_client::release::{Release, UnreadableRecords, UpgradeRequest, UpgradeStatus};
use serde::Serialize;
use sha2::{Digest, Sha256};

use self::machine::{HEALTH_TIMEOUT, Machine, retry_for, wait_until_healthy};
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::{Progress, Row, note};

/// How long one machine may take to try a release, including a rollback.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(1800);

/// One row of `hearth cluster releases`.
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
    switch_machines(env, &machines, release, Some(&binary)).await
}

/// Switches all machines to the release `to`, or by default to the first machine's previous release.
pub(crate) async fn rollback(env: &Env, to: Option<Release>, dry_run: bool, force: bool) -> Result<()> {
    let mut machines = Machine::list_in_upgrade_order(env).await?;
    let mut release = to;
    if release.is_none()
        && let Some(first) = machines.first()
    {
        release = first.releases(env).await?.previous;
    }
    let release = release.ok_or_else(|| {
        fail(
            ErrorKind::FailedPrecondition,
            "the first machine has no previous release",
            "`hearth cluster releases` shows all machines; select a release with --to",
        )
    })?;
    match check_records(env, &machines, &release).await {
        Err(error) if force => note(format!("warning: {error:#}")),
        result => result?,
    }
    if dry_run {
        return Ok(());
    }
    // Roll back the first machine last. Its previous release is the default target, so an interrupted
    // rollback picks the same target when it is run again.
    machines.reverse();
    let binary_to_upload = None;
    switch_machines(env, &machines, release, binary_to_upload).await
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

/// Switches the machines to `release`, one at a time and in order. Machines that already run it are skipped.
/// The binary, if given, is uploaded to each machine first.
async fn switch_machines(
    env: &Env,
    machines: &[Machine],
    release: Release,
    binary: Option<&[u8]>,
) -> Result<()> {
    let mut progress = Progress::new();
    for machine in machines {
        let node = &machine.node;
        if let Some(binary) = binary
            && !is_known_to_run(env, machine, &release).await
        {
            progress.show(format!("uploading {release} to {node}"));
            let kindling = machine.kindling(env).await?;
            kindling
                .send_release(&release, binary.to_vec())
                .await
                .with_context(|| format!("cannot upload the binary to {node}"))?;
        }
        wait_until_healthy(env, machines, machine).await?;
        if machine.releases(env).await?.running != release {
            progress.show(format!("restarting {node} with {release}"));
            try_release_on(env, machine, &release).await?;
        }
        progress.done(format!("{node} runs {release}"));
    }
    drop(progress);
    note(format!("all machines run {release}"));
    Ok(())
}

async fn is_known_to_run(env: &Env, machine: &Machine, release: &Release) -> bool {
    let releases = machine.releases(env).await;
    releases.is_ok_and(|releases| releases.running == *release)
}

/// Has a machine try `release`, waits for the result, and fails if the machine rolled itself back.
async fn try_release_on(env: &Env, machine: &Machine, release: &Release) -> Result<()> {
    let trial = UpgradeRequest {
        release: release.clone(),
    };
    machine.kindling(env).await?.start_upgrade(&trial).await?;
    // A machine returns no status while it is trying a release, so the first status is the result.
    let status = retry_for(UPGRADE_TIMEOUT, async || machine.releases(env).await).await?;
    if status.running == *release {
        return Ok(());
    }
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!(
            "{} rolled back to {}, and the upgrade has stopped: with {release}, {}",
            machine.node,
            status.running,
            status.failure.unwrap_or_default()
        ),
        format!(
            "see the log of that process; `hearth cluster rollback --to {}` rolls back the machines that were already upgraded",
            status.running
        ),
    ))
}
