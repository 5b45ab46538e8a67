//! Rolling OS updates of bare-metal nodes. Each node decides by itself whether its trial boot succeeded, so
//! the command can be interrupted and run again.
//!
//! A node has two image slots. An update is staged in the spare slot, and then booted on trial. The commands
//! talk to Kindling, the provisioning service on each node. An image's ID has the type [`Release`].

use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use hearth_types::{ErrorKind, Name};
use kindling_client::os::{OsActivity, OsStatus, OsUpdate, TrialBoot};
use kindling_client::release::Release;
use serde::Serialize;

use super::os_image::{self, Image};
use crate::cli::metal::os::{Os, Rollout};
use crate::cli::wait::Wait;
use crate::commands::cluster::upgrade::machine::{Machine, retry_for, wait_until_healthy};
use crate::commands::env::Env;
use crate::commands::node::drain::drain;
use crate::commands::node::maintenance;
use crate::failure::fail;
use crate::output::{Row, note};

/// Timeout for one step of a node: staging an image, or a trial boot. A failed trial boot takes two reboots,
/// because the node falls back to its old image. The rollout's health timeout is added to this timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long the API may take to become available after a reboot.
const API_RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);
const MIGRATION_TIMEOUT_S: u64 = 4 * 3600;
/// How to wait for VMs to migrate off a node and back.
const MIGRATION_WAIT: Wait = Wait {
    wait: true,
    timeout: MIGRATION_TIMEOUT_S,
};
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const SECONDS_PER_DAY: u64 = 86_400;

#[derive(Serialize)]
struct NodeOsRow {
    node: Name,
    os: Option<OsStatus>,
    /// Why the node's OS status could not be read.
    error: Option<String>,
}

impl Row for NodeOsRow {
    const HEADER: &'static [&'static str] = &["node", "image", "age", "kernel", "spare", "state", "error"];

    fn cells(&self) -> Vec<String> {
        let Some(os) = &self.os else {
            // Only the first and the last column are known.
            let mut cells = vec![self.node.to_string()];
            cells.resize(Self::HEADER.len() - 1, String::new());
            cells.push(self.error.clone().unwrap_or_default());
            return cells;
        };
        let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let age = match os.built_at_s {
            Some(built_at_s) => format!("{}d", now_s.saturating_sub(built_at_s) / SECONDS_PER_DAY),
            None => String::new(),
        };
        vec![
            self.node.to_string(),
            os.running.as_deref().unwrap_or("not bare metal").to_owned(),
            age,
            os.kernel.clone(),
            os.spare.as_ref().map(ToString::to_string).unwrap_or_default(),
            format!("{:?}", os.activity).to_lowercase(),
            os.failure.clone().unwrap_or_default(),
        ]
    }
}

/// The image that a rollout moves the nodes to.
enum Goal<'a> {
    /// A local image, which is uploaded to each node that lacks it.
    Update(&'a Image),
    /// An image that the nodes still have in their spare slots. The default is the previous image.
    Rollback { to: Option<Release> },
}

pub(super) async fn run(env: &Env, data_dir: &Path, command: Os) -> Result<()> {
    match command {
        Os::Sign { directory, key } => os_image::sign(&directory, &key),
        Os::List => {
            let mut rows = Vec::new();
            for machine in Machine::list_in_upgrade_order(env).await? {
                let os = os_status(env, &machine).await;
                let error = os.as_ref().err().map(|error| error.root_cause().to_string());
                rows.push(NodeOsRow {
                    node: machine.node,
                    os: os.ok(),
                    error,
                });
            }
            env.out.list(&rows)
        }
        Os::Show { node } => {
            let machines = Machine::list_in_upgrade_order(env).await?;
            let os = os_status(env, find_machine(&machines, &node)?).await?;
            let row = NodeOsRow {
                node,
                os: Some(os.clone()),
                error: None,
            };
            let mut fields: Vec<_> = NodeOsRow::HEADER.iter().copied().zip(row.cells()).collect();
            fields.extend(
                os.packages
                    .iter()
                    .map(|(name, version)| ("package", format!("{name} {version}"))),
            );
            env.out.show(&os, &fields)
        }
        Os::Update {
            directory,
            replace_key,
            rollout,
        } => {
            let mut image = Image::open(directory.unwrap_or_else(|| data_dir.join("metal")))?;
            image.signed.replace_key = replace_key;
            run_rollout(env, data_dir, &rollout, Goal::Update(&image)).await
        }
        Os::Rollback { to, rollout } => run_rollout(env, data_dir, &rollout, Goal::Rollback { to }).await,
    }
}

fn find_machine<'a>(machines: &'a [Machine], node: &Name) -> Result<&'a Machine> {
    let matching = machines.iter().find(|machine| machine.node == *node);
    matching.ok_or_else(|| {
        fail(
            ErrorKind::NotFound,
            format!("no node `{node}`"),
            "`hearth metal os list` lists them",
        )
    })
}

async fn os_status(env: &Env, machine: &Machine) -> Result<OsStatus> {
    let status = machine.kindling(env).await?.os().await;
    status.with_context(|| {
        format!(
            "cannot get the OS status of {}; an older node needs `hearth cluster upgrade` first",
            machine.node
        )
    })
}

/// Waits until the node has finished its current step. Errors are retried, because the node may be rebooting.
async fn wait_until_idle(env: &Env, machine: &Machine, rollout: &Rollout) -> Result<OsStatus> {
    let deadline = Instant::now() + STEP_TIMEOUT + Duration::from_secs(rollout.health_timeout.into());
    while Instant::now() < deadline {
        match os_status(env, machine).await {
            Ok(status) if status.activity == OsActivity::Idle => return Ok(status),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    let message = format!("{} has not finished its update", machine.node);
    Err(fail(
        ErrorKind::DeadlineExceeded,
        message,
        "check its console; after a power cycle it boots its previous image",
    ))
}

/// Returns the default target of a rollback: what the node with the newest image ran before.
fn previous_image(nodes: &[(&Machine, OsStatus)]) -> Result<Release> {
    let newest = nodes.iter().max_by_key(|(_, os)| os.built_at_s);
    newest.and_then(|(_, os)| os.previous.clone()).ok_or_else(|| {
        fail(
            ErrorKind::FailedPrecondition,
            "there is no previous image",
            "install one with `hearth metal os update`",
        )
    })
}

/// Sorts the nodes into the order in which they reboot.
///
/// An update starts with the control-plane nodes. A rollback runs in the opposite order, and so starts with
/// the compute-only nodes. The local node goes last in its group, because rebooting it ends this command.
fn sort_for_rollout(nodes: &mut [(&Machine, OsStatus)], is_rollback: bool, local_node: Option<&Name>) {
    if is_rollback {
        nodes.reverse();
    }
    // The sort is stable, and `false` sorts first.
    nodes.sort_by_key(|(machine, _)| {
        let is_in_second_group = if is_rollback {
            !machine.compute_only
        } else {
            machine.compute_only
        };
        let is_local = local_node == Some(&machine.node);
        (is_in_second_group, is_local)
    });
}

/// Moves the selected nodes to the image of `goal`, one at a time.
async fn run_rollout(env: &Env, data_dir: &Path, rollout: &Rollout, goal: Goal<'_>) -> Result<()> {
    let machines = Machine::list_in_upgrade_order(env).await?;
    let mut selected = select_nodes(env, &machines, &rollout.node).await?;
    let is_rollback = matches!(goal, Goal::Rollback { .. });
    let (target, local_image) = match goal {
        Goal::Update(image) => (image.id().clone(), Some(image)),
        Goal::Rollback { to: Some(target) } => (target, None),
        Goal::Rollback { to: None } => (previous_image(&selected)?, None),
    };

    let local_node = hearth_node::Layout::load(data_dir)
        .ok()
        .map(|layout| layout.spec.name);
    sort_for_rollout(&mut selected, is_rollback, local_node.as_ref());

    for (machine, _) in selected {
        let node = &machine.node;
        let before = wait_until_idle(env, machine, rollout).await?;
        let runs_target = before.running == Some(target.to_string());
        if !runs_target {
            let is_staged = before.spare.as_ref() == Some(&target);
            if !is_staged {
                let image = local_image.with_context(|| {
                    format!("{node} does not have image {target}; install it with `hearth metal os update`")
                })?;
                stage(env, machine, image, rollout).await?;
            }
            if local_node.as_ref() == Some(node) {
                note(format!(
                    "this machine is next; afterwards run `hearth node maintenance disable {node}`, and this command again"
                ));
            }
            reboot_into_image(env, &machines, machine, &target, rollout).await?;
        }
        note(format!("{node} runs image {target}"));
        let node_status = env.context.plasmavmc().await?.get_node(node).await;
        if node_status.is_ok_and(|status| !status.schedulable) {
            note(format!(
                "{node} was already cordoned and stays so; `hearth node maintenance disable {node}` ends that"
            ));
        }
    }
    Ok(())
}

/// Returns the bare-metal nodes among `requested_nodes`, with their OS status. An empty list selects all
/// `machines`.
async fn select_nodes<'a>(
    env: &Env,
    machines: &'a [Machine],
    requested_nodes: &[Name],
) -> Result<Vec<(&'a Machine, OsStatus)>> {
    // Reject unknown node names.
    for node in requested_nodes {
        find_machine(machines, node)?;
    }
    let mut selected = Vec::new();
    for machine in machines
        .iter()
        .filter(|machine| requested_nodes.is_empty() || requested_nodes.contains(&machine.node))
    {
        let os = os_status(env, machine).await?;
        let is_bare_metal = os.running.is_some();
        if is_bare_metal {
            selected.push((machine, os));
        } else {
            note(format!(
                "skipping {}, which does not run the bare-metal system",
                machine.node
            ));
        }
    }
    if selected.is_empty() {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "there is no bare-metal node to update",
            "update other nodes with their package manager",
        ));
    }
    Ok(selected)
}

/// Uploads `image` to a node and waits until the node has written it to its spare slot.
async fn stage(env: &Env, machine: &Machine, image: &Image, rollout: &Rollout) -> Result<()> {
    let node = &machine.node;
    let id = image.id();
    note(format!("staging image {id} on {node}"));
    for file in &image.files {
        let bytes = std::fs::read(image.directory.join(file.name))?;
        let upload_result = machine
            .kindling(env)
            .await?
            .send_release(&file.release, bytes)
            .await;
        upload_result.with_context(|| format!("cannot upload {} to {node}", file.name))?;
    }

    machine
        .kindling(env)
        .await?
        .update_os(&OsUpdate::Stage(image.signed.clone()))
        .await?;
    let after = wait_until_idle(env, machine, rollout).await?;
    if after.spare.as_ref() == Some(id) {
        return Ok(());
    }

    let reason = after.failure.as_deref().unwrap_or("staging was interrupted");
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("{node}: {reason}"),
        "the node keeps running its image; remove the cause and run this command again",
    ))
}

/// Drains the node, starts a trial boot of `image`, and moves the VMs back, even if the node falls back to
/// its old image.
async fn reboot_into_image(
    env: &Env,
    machines: &[Machine],
    machine: &Machine,
    image: &Release,
    rollout: &Rollout,
) -> Result<()> {
    let node = &machine.node;
    check_quorum_during_reboot(machines, machine, rollout)?;
    wait_until_healthy(env, machines, machine).await?;
    let client = env.context.plasmavmc().await?;
    // A node that the VM service does not know hosts no VMs, so there is nothing to drain.
    let vm_host = match client.get_node(node).await {
        Err(error) if error.is_not_found() => None,
        result => Some(result?),
    };
    let was_in_service = vm_host.as_ref().is_some_and(|host| host.schedulable);
    if was_in_service {
        client.set_maintenance(node, true).await?;
    }

    // An error is not returned at once, because the node must first leave maintenance again.
    let boot_result = async {
        if vm_host.is_some() {
            drain_for_reboot(env, &client, node, rollout).await?;
        }
        // Check the cluster again, because a drain can take hours.
        wait_until_healthy(env, machines, machine).await?;
        start_trial_boot(env, machine, image, rollout).await
    }
    .await;
    let after = wait_until_idle(env, machine, rollout).await?;
    if was_in_service {
        end_maintenance(env, node).await?;
    }

    // Check the running image before `boot_result`, because the reboot may have dropped the response to a
    // successful request.
    if after.running == Some(image.to_string()) {
        return Ok(());
    }
    boot_result?;
    let running = after.running.unwrap_or_default();
    let reason = after.failure.unwrap_or_default();
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("{node} fell back to image {running}, and the update has stopped: {reason}"),
        format!(
            "see its console and logs; `hearth metal os rollback --to {running}` returns the nodes that were already updated"
        ),
    ))
}

async fn start_trial_boot(env: &Env, machine: &Machine, image: &Release, rollout: &Rollout) -> Result<()> {
    note(format!("rebooting {} into image {image}", machine.node));
    let step = OsUpdate::Boot(TrialBoot {
        image: image.clone(),
        health_timeout_s: rollout.health_timeout,
    });
    machine.kindling(env).await?.update_os(&step).await?;
    Ok(())
}

/// Fails, unless `--restart-vms` was given, if the reboot would leave other machines without a quorum.
fn check_quorum_during_reboot(machines: &[Machine], machine: &Machine, rollout: &Rollout) -> Result<()> {
    let node = &machine.node;
    let control_plane_count = machines.iter().filter(|other| !other.compute_only).count();
    // A majority survives the loss of one member only if there are at least three.
    let loses_quorum = !machine.compute_only && control_plane_count < 3;
    if loses_quorum && machines.len() > 1 && !rollout.restart_vms {
        let message =
            format!("while {node} reboots there is no quorum, so the other nodes would kill their HA guests");
        return Err(fail(
            ErrorKind::FailedPrecondition,
            message,
            "stop any HA VMs, then add --restart-vms",
        ));
    }
    Ok(())
}

/// Drains the node. An incomplete drain is accepted only with `--restart-vms`, and only if none of the
/// remaining VMs can be live-migrated.
async fn drain_for_reboot(
    env: &Env,
    client: &plasmavmc_client::PlasmaClient,
    node: &Name,
    rollout: &Rollout,
) -> Result<()> {
    let Err(error) = drain(env, client, node, &MIGRATION_WAIT).await else {
        return Ok(());
    };
    let remaining = client.node_vms(node).await?.items;
    // `stays` is the reason why a VM cannot be live-migrated.
    let has_migratable_vms = remaining.iter().any(|vm| vm.stays.is_none());
    if has_migratable_vms {
        return Err(error);
    }
    if !rollout.restart_vms {
        let message = format!("{node} was not updated, because the VMs above cannot leave it");
        return Err(fail(
            ErrorKind::FailedPrecondition,
            message,
            "--restart-vms restarts them with the node",
        ));
    }
    Ok(())
}

/// Takes the node out of maintenance once it is ready again, and waits for its VMs to migrate back.
async fn end_maintenance(env: &Env, node: &Name) -> Result<()> {
    let result = retry_for(API_RECOVERY_TIMEOUT, async || {
        let client = env.context.plasmavmc().await?;
        let state = client.get_node(node).await?.state;
        ensure!(
            state == plasmavmc_client::types::NodeState::Ready,
            "it is not ready"
        );
        Ok(client.set_maintenance(node, false).await?)
    })
    .await;
    let status = result.with_context(|| format!("{node} stays in maintenance"))?;
    let client = env.context.plasmavmc().await?;
    maintenance::wait_for_vms_to_return(&client, node, status, &MIGRATION_WAIT).await?;
    Ok(())
}
