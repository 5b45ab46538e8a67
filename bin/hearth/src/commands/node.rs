//! The machines that guests run on.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use kindling_client::types::{MachineDetails, MachineState, TokenRequest};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::host::NodeHost;
use plasmavmc_client::types::{Node, NodeState, NodeUpdate, NodeVm};
use serde::Serialize;

use super::Env;
use crate::cli::{Node as Command, NodeToken, Wait};
use crate::failure::fail;
use crate::host_features;
use crate::output::{Format, Progress, Row, bytes, note, print};

const LOOK: Duration = Duration::from_millis(250);
/// How long the session of a machine that was put out may last.
const SESSION_LIMIT: Duration = Duration::from_secs(90);

/// How long a listing waits for Kindling.
const ROLES_TIMEOUT: Duration = Duration::from_secs(3);

/// A node as PlasmaVMC reports it, with its roles from Kindling.
#[derive(Serialize)]
struct NodeWithRoles {
    #[serde(flatten)]
    node: Node,
    /// Empty where Kindling does not respond, as in a cluster on one machine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<String>,
    /// Only when one node is shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<NodeHost>,
}

impl NodeWithRoles {
    fn new(node: Node, machines: &[MachineDetails]) -> Self {
        let machine = machines.iter().find(|machine| machine.node.as_str() == node.name);
        let roles = machine.map(|machine| machine.roles.clone()).unwrap_or_default();
        Self {
            node,
            roles,
            host: None,
        }
    }
}

async fn machines_if_available(env: &Env) -> Vec<MachineDetails> {
    let list = async { env.context.kindling().await.ok()?.machine_details().await.ok() };
    tokio::time::timeout(ROLES_TIMEOUT, list)
        .await
        .ok()
        .flatten()
        .unwrap_or_default()
}

fn roles_cell(roles: &[String]) -> String {
    if roles.is_empty() {
        "-".to_owned()
    } else {
        roles.join(",")
    }
}

impl Row for NodeWithRoles {
    const HEADER: &'static [&'static str] = &[
        "name",
        "state",
        "vms",
        "cpus",
        "memory",
        "network",
        "accelerator",
        "agent",
        "roles",
    ];

    fn cells(&self) -> Vec<String> {
        let node = &self.node;
        vec![
            node.name.clone(),
            state(node),
            node.vms.to_string(),
            format!("{}/{}", node.vcpus_claimed, node.vcpus),
            format!(
                "{}/{}",
                bytes(node.memory_bytes_claimed),
                bytes(node.memory_bytes >> 20 << 20)
            ),
            node.network_mode.clone(),
            node.accelerator.clone(),
            node.agent_version.clone(),
            roles_cell(&self.roles),
        ]
    }
}

impl Row for MachineDetails {
    const HEADER: &'static [&'static str] = &["node", "state", "address", "roles"];

    fn cells(&self) -> Vec<String> {
        let state = match self.state {
            MachineState::Invited => "invited",
            MachineState::Admitted => "joining",
            MachineState::Joined => "joined",
        };
        vec![
            self.node.to_string(),
            state.to_owned(),
            self.address.map_or_else(|| "-".to_owned(), |a| a.to_string()),
            roles_cell(&self.roles),
        ]
    }
}

async fn create_token(env: &Env, request: &TokenRequest) -> Result<()> {
    let made = env.context.kindling().await?.create_join_token(request).await?;
    if env.out.format != Format::Table {
        return env.out.one(&made, &[]);
    }
    print(&made.token)?;
    note(format!(
        "to add {}, run this on the new machine: ./hearth join ADDRESS --token TOKEN",
        made.node
    ));
    Ok(())
}

/// Nothing new is placed there first; then the machine goes.
async fn remove(env: &Env, client: &PlasmaClient, name: &Name, force: bool) -> Result<()> {
    let kindling = env.context.kindling().await?;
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
        // Its agent has never come.
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(error.into()),
    };
    let superseded = superseded_disks(env, client, name).await?;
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
    let had_keys = holds_keys(&kindling, name).await;
    let mut progress = Progress::new();
    progress.show(format!("removing `{name}`"));
    loop {
        match kindling.remove_machine(name).await {
            Err(error) if error.kind() == Some(ErrorKind::Conflict) => {
                progress.show(format!("waiting: {error}"))
            }
            // An earlier command has got that far.
            Err(error) if error.kind() == Some(ErrorKind::NotFound) && node.is_some() => break,
            removed => break removed?,
        }
        tokio::time::sleep(LOOK).await;
    }
    drop(progress);
    if node.is_some() {
        forget(client, name).await?;
    }
    note(
        if !superseded.is_empty() || node.is_some_and(|node| node.vms > 0 || node.disk_bytes_claimed > 0) {
            format!(
                "removed `{name}`; its local disks are the only copies, and `hearth reset` on that machine deletes them"
            )
        } else {
            format!("removed `{name}`; on that machine, run `hearth reset`")
        },
    );
    if had_keys {
        note(
            "it still has the CA key and the seal keys; keep it off the network, and replace them with `hearth cluster rotate-keys`",
        );
    }
    Ok(())
}

async fn holds_keys(kindling: &kindling_client::KindlingClient, name: &Name) -> bool {
    let machines = kindling.machine_details().await.unwrap_or_default();
    machines
        .iter()
        .any(|machine| machine.node == *name && machine.address.is_some() && !machine.compute_only)
}

/// What a node's trash keeps although no user has deleted it, in the projects that the caller may see.
async fn superseded_disks(env: &Env, client: &PlasmaClient, node: &Name) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for project in env.context.aegis().await?.projects().await? {
        let items = match client.list_trash(&project.name).await {
            Err(error) if error.is_not_found() || error.kind() == Some(ErrorKind::PermissionDenied) => {
                continue;
            }
            items => items?,
        };
        let kept = items
            .iter()
            .filter(|item| item.node.as_ref() == Some(node) && item.expires_at.is_none());
        names.extend(kept.map(|item| format!("{}/{}", project.name, item.name)));
    }
    Ok(names)
}

/// Takes a node off the list, so that the next machine of that name does not come into its cordon.
async fn forget(client: &PlasmaClient, name: &Name) -> Result<()> {
    let begin = Instant::now();
    while client.get_node(name).await?.state == NodeState::Ready && begin.elapsed() < SESSION_LIMIT {
        tokio::time::sleep(LOOK).await;
    }
    match client.delete_node(name).await {
        Err(error) if error.kind() == Some(ErrorKind::FailedPrecondition) => {
            note(format!("the node stays listed and cordoned: {error}"));
            Ok(())
        }
        deleted => Ok(deleted?),
    }
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let cordon = |schedulable| NodeUpdate {
        schedulable: Some(schedulable),
        ..NodeUpdate::default()
    };
    match command {
        Command::Token(NodeToken::Create { name, ttl, roles }) => {
            if let Some(name) = &name
                && let Ok(node) = client.get_node(name).await
                && node.vms > 0
            {
                note(format!(
                    "warning: the new machine takes over the {} VMs of `{name}`; those with local disks stay off until they are restored",
                    node.vms
                ));
            }
            let request = TokenRequest {
                node: name,
                ttl_s: Some(ttl),
                roles: roles.roles,
            };
            create_token(env, &request).await
        }
        Command::Machines => env
            .out
            .list(&env.context.kindling().await?.machine_details().await?),
        Command::Remove { name, force } => remove(env, &client, &name, force).await,
        Command::List(selector) => {
            let (nodes, machines) = tokio::join!(client.list_nodes(), machines_if_available(env));
            let nodes = nodes?
                .items
                .into_iter()
                .filter(|node| selector.matches(&node.labels))
                .map(|node| NodeWithRoles::new(node, &machines));
            env.out.list(&nodes.collect::<Vec<_>>())
        }
        Command::Show { name } => show(env, client.get_node(&name).await?).await,
        Command::Pools { name } => super::pools::list(env, &client, name).await,
        Command::Metrics(query) => super::usage::show(
            env,
            &client.node_metrics(&query.name, query.since).await?,
            query.since,
        ),
        Command::Cordon { name } => show(env, client.update_node(&name, &cordon(false)).await?).await,
        Command::Uncordon { name } => show(env, client.update_node(&name, &cordon(true)).await?).await,
        Command::Drain { name, wait } => drain(env, &client, &name, &wait).await,
        Command::Maintenance(command) => super::maintenance::run(env, &client, command).await,
        Command::Label { name, labels } => {
            let change = NodeUpdate {
                labels: labels.into_iter().collect(),
                ..NodeUpdate::default()
            };
            show(env, client.update_node(&name, &change).await?).await
        }
    }
}

impl Row for NodeVm {
    const HEADER: &'static [&'static str] = &["project", "vm", "state", "migrating to", "blocked by"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.project.to_string(),
            self.name.to_string(),
            self.state.to_string(),
            self.moving_to.clone().unwrap_or_else(|| "-".to_owned()),
            self.stays.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    }
}

/// Begins, and shows what is left; with `--wait` until only those are left that cannot leave.
pub(super) async fn drain(env: &Env, client: &PlasmaClient, name: &Name, wait: &Wait) -> Result<()> {
    let change = NodeUpdate {
        draining: Some(true),
        ..NodeUpdate::default()
    };
    client.update_node(name, &change).await?;
    let (begin, mut progress) = (Instant::now(), Progress::new());
    let left = loop {
        match client.node_vms(name).await {
            Ok(left) if !wait.wait || left.items.iter().all(|vm| vm.stays.is_some()) => break left.items,
            Ok(left) => {
                let going = left.items.iter().filter(|vm| vm.stays.is_none()).count();
                progress.show(format!("{name}: {going} VMs left to migrate"));
            }
            Err(error) if error.kind() == Some(ErrorKind::Unavailable) => {
                progress.show(format!("{name}: waiting for PlasmaVMC"));
            }
            Err(error) => return Err(error.into()),
        }
        if begin.elapsed().as_secs() >= wait.timeout {
            return Err(fail(
                ErrorKind::DeadlineExceeded,
                format!("node `{name}` was not drained after {} s", wait.timeout),
                "draining continues; run the same command to keep waiting",
            ));
        }
        tokio::time::sleep(LOOK).await;
    };
    drop(progress);
    env.out.list(&left)?;
    let stay = left.iter().filter(|vm| vm.stays.is_some()).count();
    if wait.wait && stay > 0 {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("{stay} VMs cannot leave node `{name}`"),
            "stop them or resolve the listed causes; the node stays cordoned until `hearth node uncordon`",
        ));
    }
    Ok(())
}

fn state(node: &Node) -> String {
    let state = match node.state {
        NodeState::Ready => "ready",
        NodeState::Down => "down",
    };
    let more = match (node.draining, node.schedulable) {
        (true, _) => ", draining",
        (false, false) => ", cordoned",
        (false, true) => "",
    };
    format!("{state}{more}")
}

async fn show(env: &Env, node: Node) -> Result<()> {
    let mut shown = NodeWithRoles::new(node, &machines_if_available(env).await);
    shown.host = host_features::fetch(&env.context.plasmavmc().await?, &shown.node.name).await;
    let node = &shown.node;
    let claimed = |claimed: String, all: String| format!("{claimed} of {all} claimed");
    let labels: Vec<String> = node
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let mut people = vec![
        ("name", node.name.clone()),
        ("state", state(node)),
        ("roles", shown.roles.join(", ")),
        ("vms", node.vms.to_string()),
        (
            "cpus",
            claimed(node.vcpus_claimed.to_string(), node.vcpus.to_string()),
        ),
        (
            "memory",
            claimed(bytes(node.memory_bytes_claimed), bytes(node.memory_bytes)),
        ),
        (
            "disk",
            claimed(bytes(node.disk_bytes_claimed), bytes(node.disk_bytes)),
        ),
        ("numa cells", node.numa_cells.to_string()),
        ("labels", labels.join(", ")),
        ("network", node.network_mode.clone()),
        ("architecture", node.architecture.clone()),
        ("hypervisors", node.hypervisors.join(", ")),
        (
            "accelerator",
            format!("{}: {}", node.accelerator, node.accelerator_reason),
        ),
        ("agent", node.agent_version.clone()),
    ];
    people.extend(shown.host.iter().flat_map(host_features::rows));
    env.out.one(&shown, &people)
}
