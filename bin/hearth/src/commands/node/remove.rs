//! `hearth node remove`: cordons a node, removes its machine from the cluster, and deletes the node's record.
//!
//! Two services know a host. Kindling, which manages the cluster's membership, calls it a machine. PlasmaVMC,
//! which runs VMs, calls it a node, and has a record of it once the host's agent has registered.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use kindling_client::types::MachineDetails;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{NodeState, NodeUpdate};
use tokio::time::sleep;

use crate::commands::env::Env;
use crate::failure::{self, fail};
use crate::output::{Progress, bytes, note};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request is retried after its first failure.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the agent session of a removed machine to end.
const SESSION_END_TIMEOUT: Duration = Duration::from_secs(90);

/// What PlasmaVMC knows about the node that was cordoned.
struct CordonedNode {
    /// Whether PlasmaVMC has a record of the node.
    is_registered: bool,
    /// Whether data remains on the node, which `--force` allows.
    has_disks: bool,
}

/// Removes the node. Every request creates its own client, because the access token may expire during the
/// removal.
pub(super) async fn run(env: &Env, name: &Name, force: bool) -> Result<()> {
    let node = retry_during_failover(|| cordon(env, name, force)).await?;
    let machine = retry_during_failover(|| find_machine(env, name)).await?;
    let node_existed = node.is_registered || machine.is_some();

    let mut progress = Progress::new();
    progress.show(format!("removing `{name}`"));
    while let Err(error) = retry_during_failover(|| remove_machine(env, name)).await {
        match failure::kind(&error) {
            // The machine's data is still moving to the other machines.
            Some(ErrorKind::Conflict) => progress.show(format!("waiting: {error}")),
            // An earlier request or command has removed the machine.
            Some(ErrorKind::NotFound) if node_existed => break,
            _ => return Err(error),
        }
        sleep(POLL_INTERVAL).await;
    }
    drop(progress);
    if node.is_registered {
        delete_node_record(env, name).await?;
    }

    note(if node.has_disks {
        format!(
            "removed `{name}`; its local disks are the only copies, and `hearth reset` on that machine deletes them"
        )
    } else {
        format!("removed `{name}`; on that machine, run `hearth reset`")
    });
    // A machine has an address only once it has used its join token.
    let had_joined_control_plane =
        machine.is_some_and(|machine| machine.address.is_some() && !machine.compute_only);
    if had_joined_control_plane {
        note(
            "it still has the CA key and the seal keys; keep it off the network, and replace them with `hearth cluster rotate-keys`",
        );
    }
    Ok(())
}

/// Cordons the node. Without `force`, fails if it has the only copy of some data.
async fn cordon(env: &Env, name: &Name, force: bool) -> Result<CordonedNode> {
    let client = env.plasmavmc().await?;
    let cordon = NodeUpdate {
        schedulable: Some(false),
        ..NodeUpdate::default()
    };
    let node = match client.update_node(name, &cordon).await {
        Ok(node) if node.vms > 0 && !force => {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!("{} VMs are placed on `{name}`", node.vms),
                "move them with `hearth node drain` or delete them; --force abandons the data on that node",
            ));
        }
        Ok(node) if node.disk_bytes_claimed > 0 && !force => {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!(
                    "`{name}` has the only copy of {} of local volumes or replicas",
                    bytes(node.disk_bytes_claimed)
                ),
                "move them with `hearth volume move --node` and `hearth vm replication set --to`; --force abandons the data on that node",
            ));
        }
        Ok(node) => Some(node),
        // The node's agent has never registered.
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(error.into()),
    };
    let superseded = superseded_disks(env, &client, name).await?;
    if !superseded.is_empty() && !force {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!(
                "the trash on `{name}` has the only copy of earlier disks of {}",
                superseded.join(", ")
            ),
            "restore or purge them with `hearth trash`; --force abandons the data on that node",
        ));
    }
    let has_disks_in_use = node
        .as_ref()
        .is_some_and(|node| node.vms > 0 || node.disk_bytes_claimed > 0);
    Ok(CordonedNode {
        is_registered: node.is_some(),
        has_disks: has_disks_in_use || !superseded.is_empty(),
    })
}

/// Returns the superseded disks in a node's trash, as `PROJECT/NAME`. Such a disk was replaced by another
/// copy rather than deleted by a user, and is recognized by having no expiry time. Only projects that the
/// caller can access are searched.
async fn superseded_disks(env: &Env, client: &PlasmaClient, node: &Name) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for project in env.context.aegis().await?.projects().await? {
        let items = match client.list_trash(&project.name).await {
            Err(error) if error.is_not_found() || error.kind() == Some(ErrorKind::PermissionDenied) => {
                continue;
            }
            items => items?,
        };
        let superseded = items
            .iter()
            .filter(|item| item.node.as_ref() == Some(node) && item.expires_at.is_none());
        names.extend(superseded.map(|item| format!("{}/{}", project.name, item.name)));
    }
    Ok(names)
}

/// Returns the node's machine, or `None` if there is none or the caller may not list machines.
async fn find_machine(env: &Env, name: &Name) -> Result<Option<MachineDetails>> {
    let machines = env.context.kindling().await?.machine_details().await;
    match machines.map_err(anyhow::Error::from) {
        Ok(machines) => Ok(machines.into_iter().find(|machine| machine.node == *name)),
        Err(error) if is_outage(&error) => Err(error),
        Err(_) => Ok(None),
    }
}

async fn remove_machine(env: &Env, name: &Name) -> Result<()> {
    match env.context.kindling().await?.remove_machine(name).await {
        // A server of the older release 2da93797 also responds with 404 if it cannot find the machine's
        // member in Chainfire, the metadata store. It has then not revoked the machine's certificates yet. So
        // a 404 counts as success only if the machine is no longer listed.
        Err(error)
            if error.kind() == Some(ErrorKind::NotFound) && find_machine(env, name).await?.is_some() =>
        {
            Err(fail(
                ErrorKind::Unavailable,
                error.to_string(),
                "run the command again",
            ))
        }
        result => Ok(result?),
    }
}

/// Deletes the node's record once its agent has disconnected, so that the next machine with that name does
/// not start out cordoned.
async fn delete_node_record(env: &Env, name: &Name) -> Result<()> {
    let started = Instant::now();
    let is_agent_connected = async || {
        let node = env.plasmavmc().await?.get_node(name).await?;
        Ok(node.state == NodeState::Ready)
    };
    while retry_during_failover(&is_agent_connected).await? && started.elapsed() < SESSION_END_TIMEOUT {
        sleep(POLL_INTERVAL).await;
    }

    let result = retry_during_failover(async || Ok(env.plasmavmc().await?.delete_node(name).await?)).await;
    let Err(error) = result else { return Ok(()) };
    match failure::kind(&error) {
        Some(ErrorKind::FailedPrecondition) => {
            note(format!("the node stays listed and cordoned: {error}"));
            Ok(())
        }
        // The response to an earlier attempt was lost.
        Some(ErrorKind::NotFound) => Ok(()),
        _ => Err(error),
    }
}

fn is_outage(error: &anyhow::Error) -> bool {
    matches!(
        failure::kind(error),
        Some(ErrorKind::Unavailable | ErrorKind::DeadlineExceeded)
    )
}

/// Retries a request while the cluster is unavailable. The machine being removed may be the leader of one of
/// the cluster's Raft groups, in which case requests fail until a new leader is elected.
async fn retry_during_failover<T>(request: impl AsyncFn() -> Result<T>) -> Result<T> {
    let mut first_failure = None;
    loop {
        let result = request().await;
        if !result.as_ref().is_err_and(is_outage) {
            return result;
        }
        let outage_start = *first_failure.get_or_insert_with(Instant::now);
        if outage_start.elapsed() >= FAILOVER_TIMEOUT {
            return result;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
