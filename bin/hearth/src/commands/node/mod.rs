//! `hearth node`: lists, labels, cordons and drains the hosts that run VMs, and creates join tokens.

pub(super) mod drain;
pub(super) mod maintenance;
mod pools;
pub(super) mod remove;

use std::time::Duration;

use anyhow::Result;
use kindling_client::types::{MachineDetails, MachineState, TokenRequest};
use plasmavmc_client::host::NodeHost;
use plasmavmc_client::types::{Node, NodeState, NodeUpdate};
use serde::Serialize;

use self::drain::drain;
use super::env::Env;
use super::{metric_history, usage};
use crate::cli::node::{Node as Command, NodeToken};
use crate::commands::listing;
use crate::host_features;
use crate::output::{Format, Row, bytes, format_labels, note, print};
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::current_usage::{CurrentUsage, NodeDetails};

const MIB: u64 = 1 << 20;

/// How long a listing waits for Kindling.
const ROLES_TIMEOUT: Duration = Duration::from_secs(3);

/// A node as PlasmaVMC (the VM service) reports it, with its roles from Kindling (the membership service).
#[derive(Serialize)]
struct NodeWithRoles {
    #[serde(flatten, serialize_with = "crate::output::unknown::flattened")]
    node: NodeDetails,
    /// Empty if Kindling does not respond, as in a single-node cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<String>,
    /// Set only by `hearth node show`.
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<NodeHost>,
}

impl NodeWithRoles {
    fn new(details: NodeDetails, machines: &[MachineDetails]) -> Self {
        let machine = machines
            .iter()
            .find(|machine| machine.node.as_str() == details.node.name);
        let roles = machine.map(|machine| machine.roles.clone()).unwrap_or_default();
        Self {
            node: details,
            roles,
            host: None,
        }
    }
}

/// Returns the cluster's machines, or an empty list if Kindling fails or does not respond in time.
async fn machines_if_available(env: &Env) -> Vec<MachineDetails> {
    let request = async {
        let kindling = env.context.kindling().await?;
        anyhow::Ok(kindling.machine_details().await?)
    };
    match tokio::time::timeout(ROLES_TIMEOUT, request).await {
        Ok(Ok(machines)) => machines,
        _ => Vec::new(),
    }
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
        "cpu use",
        "memory use",
        "network",
        "accelerator",
        "agent",
        "roles",
    ];

    fn cells(&self) -> Vec<String> {
        let node = &self.node.node;
        let memory_in_whole_mib = node.memory_bytes - node.memory_bytes % MIB;
        vec![
            node.name.clone(),
            state_label(node),
            node.vms.to_string(),
            format!("{}/{}", node.vcpus_claimed, node.vcpus),
            format!(
                "{}/{}",
                bytes(node.memory_bytes_claimed),
                bytes(memory_in_whole_mib)
            ),
            usage::cpu_cell(self.node.usage.as_ref()),
            usage::memory_cell(self.node.usage.as_ref()),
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
    let join_token = env.context.kindling().await?.create_join_token(request).await?;
    if env.out.format != Format::Table {
        return env.out.show(&join_token, &[]);
    }
    print(&join_token.token)?;
    note(format!(
        "to add {}, run this on the new machine: hearth join ADDRESS --token TOKEN (`./hearth` in a checkout)",
        join_token.node
    ));
    Ok(())
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let set_schedulable = |schedulable| NodeUpdate {
        schedulable: Some(schedulable),
        ..NodeUpdate::default()
    };
    let set_labels = |labels| NodeUpdate {
        labels,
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
        Command::Machines => {
            listing::print(env, &env.context.kindling().await?, async |kindling| {
                kindling.machine_details().await
            })
            .await
        }
        Command::Remove {
            name,
            force,
            options,
            dry_run,
        } => Box::pin(remove::run(env, &name, force, dry_run, options)).await,
        Command::List => {
            let nodes = listing::fetch(&client, env.out.selection, async |client| {
                client.all_node_details().await
            });
            let (nodes, machines) = tokio::join!(nodes, machines_if_available(env));
            let nodes = nodes?.into_iter().map(|node| NodeWithRoles::new(node, &machines));
            env.out.list(&nodes.collect::<Vec<_>>())
        }
        Command::Show { name } => {
            let mut details = NodeDetails::from(client.get_node(&name).await?);
            details.usage = current_usage(&client, &name).await;
            show(env, details).await
        }
        Command::Pools { name } => pools::list(env, &client, name).await,
        Command::Metrics(query) => {
            let history = client.node_metrics(&query.name, query.since).await?;
            metric_history::show(env, &history, query.since)
        }
        Command::Cordon { name } => update(env, &client, &name, &set_schedulable(false)).await,
        Command::Uncordon { name } => update(env, &client, &name, &set_schedulable(true)).await,
        Command::Drain { name, wait } => drain(env, &client, &name, &wait).await,
        Command::Maintenance(command) => maintenance::run(env, &client, command).await,
        Command::Update { name, labels } => update(env, &client, &name, &set_labels(labels.patch()?)).await,
        Command::Label { name, labels } => {
            update(env, &client, &name, &set_labels(labels.into_iter().collect())).await
        }
    }
}

async fn current_usage(client: &PlasmaClient, name: &Name) -> Option<CurrentUsage> {
    let nodes = client.all_node_details().await.ok()?;
    nodes
        .into_iter()
        .find(|details| details.node.name == name.as_str())?
        .usage
}

async fn update(env: &Env, client: &PlasmaClient, name: &Name, change: &NodeUpdate) -> Result<()> {
    let env = &env
        .comparing(async |env| show(env, client.get_node(name).await?).await)
        .await;
    show(env, client.update_node(name, change).await?).await
}

fn state_label(node: &Node) -> String {
    let state = match node.state {
        NodeState::Ready => "ready",
        NodeState::Down => "down",
    };
    let suffix = if node.draining {
        ", draining"
    } else if node.schedulable {
        ""
    } else {
        ", cordoned"
    };
    format!("{state}{suffix}")
}

async fn show(env: &Env, node: impl Into<NodeDetails>) -> Result<()> {
    let mut view = NodeWithRoles::new(node.into(), &machines_if_available(env).await);
    view.host = host_features::fetch(&env.context.plasmavmc().await?, &view.node.node.name).await;
    let node = &view.node.node;
    let claimed = |amount: String, total: String| format!("{amount} of {total} claimed");
    let mut fields = vec![
        ("name", node.name.clone()),
        ("state", state_label(node)),
        ("roles", view.roles.join(", ")),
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
        ("labels", format_labels(&node.labels)),
        ("network", node.network_mode.clone()),
        ("architecture", node.architecture.clone()),
        ("hypervisors", node.hypervisors.join(", ")),
        (
            "accelerator",
            format!("{}: {}", node.accelerator, node.accelerator_reason),
        ),
        ("agent", node.agent_version.clone()),
    ];
    fields.extend(usage::rows(view.node.usage.as_ref()));
    if let Some(host) = &view.host {
        fields.extend(host_features::rows(host));
    }
    env.out.show(&view, &fields)
}
