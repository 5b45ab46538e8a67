//! The machines that guests run on.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use kindling_client::types::{Machine, MachineState, NewToken};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{Node, NodeState, NodeUpdate, NodeVm};

use super::Env;
use crate::cli::{Node as Command, NodeToken, Wait};
use crate::failure::fail;
use crate::output::{Format, Progress, Row, bytes, note, print};

const LOOK: Duration = Duration::from_millis(250);
/// How long the session of a machine that was put out may last.
const SESSION_LIMIT: Duration = Duration::from_secs(90);

impl Row for Node {
    const HEADER: &'static [&'static str] = &[
        "name",
        "state",
        "vms",
        "cpus",
        "memory",
        "network",
        "accelerator",
        "agent",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            state(self),
            self.vms.to_string(),
            format!("{}/{}", self.vcpus_claimed, self.vcpus),
            format!(
                "{}/{}",
                bytes(self.memory_bytes_claimed),
                bytes(self.memory_bytes >> 20 << 20)
            ),
            self.network_mode.clone(),
            self.accelerator.clone(),
            self.agent_version.clone(),
        ]
    }
}

impl Row for Machine {
    const HEADER: &'static [&'static str] = &["node", "state", "address"];

    fn cells(&self) -> Vec<String> {
        let state = match self.state {
            MachineState::Invited => "has a token",
            MachineState::Admitted => "joins",
            MachineState::Joined => "joined",
        };
        vec![
            self.node.to_string(),
            state.to_owned(),
            self.address.map_or_else(|| "-".to_owned(), |a| a.to_string()),
        ]
    }
}

async fn create_token(env: &Env, name: Option<Name>, ttl_s: u64) -> Result<()> {
    let new = NewToken {
        node: name,
        ttl_s: Some(ttl_s),
    };
    let made = env.context.kindling().await?.create_token(&new).await?;
    if env.out.format != Format::Table {
        return env.out.one(&made, &[]);
    }
    print(&made.token)?;
    note(format!(
        "it makes one machine the node {}; there: ./hearth join ADDRESS --token TOKEN",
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
                "delete them first, or say --force: what is on that machine's disks is lost to the cluster then",
            ));
        }
        Ok(node) => Some(node),
        // Its agent has never come.
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(error.into()),
    };
    match kindling.remove_machine(name).await {
        // An earlier command has got that far.
        Err(error) if error.kind() == Some(ErrorKind::NotFound) && node.is_some() => {}
        removed => removed?,
    }
    if node.is_some() {
        forget(client, name).await?;
    }
    note(format!(
        "`{name}` is out of the cluster; `hearth down` there stops what still runs, and its data folder is of no use any more"
    ));
    Ok(())
}

/// Takes a node off the list, so that the next machine of that name does not come into its cordon.
async fn forget(client: &PlasmaClient, name: &Name) -> Result<()> {
    let begin = Instant::now();
    while client.get_node(name).await?.state == NodeState::Ready && begin.elapsed() < SESSION_LIMIT {
        tokio::time::sleep(LOOK).await;
    }
    match client.delete_node(name).await {
        Err(error) if error.kind() == Some(ErrorKind::FailedPrecondition) => {
            note(format!("it stays on the list of nodes, cordoned: {error}"));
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
        Command::Token(NodeToken::Create { name, ttl }) => create_token(env, name, ttl).await,
        Command::Machines => env
            .out
            .list(&env.context.kindling().await?.machines().await?.machines),
        Command::Remove { name, force } => remove(env, &client, &name, force).await,
        Command::List => env.out.list(&client.list_nodes().await?.items),
        Command::Show { name } => show(env, &client.get_node(&name).await?),
        Command::Cordon { name } => show(env, &client.update_node(&name, &cordon(false)).await?),
        Command::Uncordon { name } => show(env, &client.update_node(&name, &cordon(true)).await?),
        Command::Drain { name, wait } => drain(env, &client, &name, &wait).await,
        Command::Label { name, labels } => {
            let change = NodeUpdate {
                labels: labels.into_iter().collect(),
                ..NodeUpdate::default()
            };
            show(env, &client.update_node(&name, &change).await?)
        }
    }
}

impl Row for NodeVm {
    const HEADER: &'static [&'static str] = &["project", "vm", "state", "on its way to", "stays because"];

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
async fn drain(env: &Env, client: &PlasmaClient, name: &Name, wait: &Wait) -> Result<()> {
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
                progress.show(format!("{name}: {going} VMs are still to go"));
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
                "it goes on; the same command waits for it again",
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
            format!("{stay} VMs cannot leave node `{name}` now"),
            "stop them or do what the list says; the node takes no new VMs until `hearth node uncordon`",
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

fn show(env: &Env, node: &Node) -> Result<()> {
    let claimed = |claimed: String, all: String| format!("{claimed} of {all} claimed");
    let labels: Vec<String> = node
        .labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let people = [
        ("name", node.name.clone()),
        ("state", state(node)),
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
    env.out.one(node, &people)
}
