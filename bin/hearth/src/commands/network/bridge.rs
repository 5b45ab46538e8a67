//! `hearth network bridge`: bridged networks, which attach VMs directly to a LAN that the hosts are on.
//!
//! A network's grants are the extra addresses, VLANs and privileges that it allows its projects. The server
//! reports the grants in effect in `network.grants`. A request sets `config.grants` only to replace them.
//!
//! A network uses either an existing bridge of the nodes, or an uplink: an interface that each node adds to a
//! new bridge.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::bridges::{BridgedGrants, BridgedNetwork, BridgedNetworkConfig, BridgedNetworkCreate};

use crate::cli::network::bridge::{Bridge as Command, BridgeList, BridgeSettings};
use crate::commands::env::Env;
use crate::commands::vm::nic::view::vlans;
use crate::failure::fail;
use crate::output::{Row, note};

/// How long nodes may take to set a network up, or to roll it back.
const SETUP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

fn format_interface(config: &BridgedNetworkConfig) -> String {
    match &config.uplink {
        Some(uplink) => format!("{uplink} (uplink)"),
        None => config.bridge.clone().unwrap_or_else(|| "-".to_owned()),
    }
}

fn format_vlan(config: &BridgedNetworkConfig) -> String {
    config
        .vlan
        .map_or_else(|| "-".to_owned(), |vlan| vlan.to_string())
}

fn format_addresses(config: &BridgedNetworkConfig) -> String {
    let range = config.addresses.as_ref().map(|addresses| addresses.range.clone());
    range.unwrap_or_else(|| "LAN DHCP".to_owned())
}

fn format_projects(config: &BridgedNetworkConfig) -> String {
    if config.all_projects {
        "all".to_owned()
    } else {
        config.projects.join(", ")
    }
}

fn count_nodes_in_state(network: &BridgedNetwork, state: &str) -> usize {
    network.nodes.iter().filter(|node| node.state == state).count()
}

impl Row for BridgedNetwork {
    const HEADER: &'static [&'static str] = &["name", "interface", "vlan", "addresses", "projects", "ready"];

    fn cells(&self) -> Vec<String> {
        let config = &self.config;
        let ready = match self.nodes.len() {
            0 => "-".to_owned(),
            nodes => format!("{}/{nodes}", count_nodes_in_state(self, "ready")),
        };
        vec![
            self.name.clone(),
            format_interface(config),
            format_vlan(config),
            format_addresses(config),
            format_projects(config),
            ready,
        ]
    }
}

pub(crate) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = || env.project();
    match command {
        Command::List => {
            let list = match client.list_bridged_networks(env.global.project.as_ref()).await {
                // A user who may not see all networks may still see those of the current project.
                Err(error)
                    if matches!(
                        error.kind(),
                        Some(ErrorKind::PermissionDenied | ErrorKind::NotFound)
                    ) =>
                {
                    client.list_bridged_networks(Some(&project()?)).await?
                }
                list => list?,
            };
            env.out.list(&list.items)
        }
        Command::Show { name } => show(env, &client.get_bridged_network(&name).await?),
        Command::Create { name, settings } => {
            let mut network = BridgedNetworkCreate::default();
            network.name = name.to_string();
            if settings.allow_project.is_empty() && !settings.all_projects {
                network.config.projects.push(project()?.to_string());
            }
            apply_settings(settings, &mut network.config, BridgedGrants::default())?;
            client.create_bridged_network(&network).await?;
            wait_for_setup(env, &client, &name).await
        }
        Command::Update {
            name,
            settings,
            untagged,
            lan_dhcp,
            clear,
        } => {
            let network = client.get_bridged_network(&name).await?;
            let env = &env.comparing(async |env| show(env, &network)).await;
            let mut config = network.config;
            if untagged {
                config.vlan = None;
            }
            if lan_dhcp {
                config.addresses = None;
            }
            for list in clear {
                let grants = config.grants.get_or_insert_with(|| network.grants.clone());
                match list {
                    BridgeList::StaticRanges => grants.static_ranges.clear(),
                    BridgeList::Ipv6Prefixes => grants.ipv6_prefixes.clear(),
                    BridgeList::TrunkVlans => grants.trunk_vlans.clear(),
                    BridgeList::TrustedProjects => grants.trusted_projects.clear(),
                }
            }
            apply_settings(settings, &mut config, network.grants)?;
            client.update_bridged_network(&name, &config).await?;
            wait_for_setup(env, &client, &name).await
        }
        Command::Delete { name } => {
            client.delete_bridged_network(&name).await?;
            note(format!("deleted the bridged network `{name}`"));
            Ok(())
        }
    }
}

fn replace_unless_empty<T>(list: &mut Vec<T>, replacement: Vec<T>) {
    if !replacement.is_empty() {
        *list = replacement;
    }
}

/// Applies the settings from the command line to `config`. Omitted settings keep their values.
fn apply_settings(
    settings: BridgeSettings,
    config: &mut BridgedNetworkConfig,
    current_grants: BridgedGrants,
) -> Result<()> {
    if settings.bridge.is_some() || settings.uplink.is_some() {
        config.bridge = settings.bridge;
        config.uplink = settings.uplink;
    }
    for pair in &settings.node_interface {
        apply_node_interface(pair, config)?;
    }
    if settings.all_projects || !settings.allow_project.is_empty() {
        config.all_projects = settings.all_projects;
        config.projects = settings.allow_project;
    }

    config.vlan = settings.vlan.or(config.vlan);
    config.custom_macs = settings.custom_macs.unwrap_or(config.custom_macs);

    // `config.grants` is already set if `--clear` has emptied some of the lists.
    let mut grants = config.grants.take().unwrap_or_else(|| current_grants.clone());
    replace_unless_empty(&mut grants.static_ranges, settings.static_range);
    replace_unless_empty(&mut grants.ipv6_prefixes, settings.ipv6_prefix);
    replace_unless_empty(&mut grants.trunk_vlans, settings.trunk_vlan);
    replace_unless_empty(&mut grants.trusted_projects, settings.trust_project);
    // Send the grants only if they changed, because older servers reject the field.
    if grants != current_grants {
        config.grants = Some(grants);
    }

    let changes_addresses = settings.range.is_some()
        || settings.subnet.is_some()
        || settings.gateway.is_some()
        || !settings.dns.is_empty();
    if changes_addresses {
        let mut addresses = config.addresses.take().unwrap_or_default();
        addresses.range = settings.range.unwrap_or(addresses.range);
        addresses.subnet = settings.subnet.unwrap_or(addresses.subnet);
        addresses.gateway = settings.gateway.or(addresses.gateway);
        replace_unless_empty(&mut addresses.dns_servers, settings.dns);
        if addresses.range.is_empty() || addresses.subnet.is_empty() {
            return Err(fail(
                ErrorKind::InvalidArgument,
                "assigning addresses needs both --range and --subnet",
                "give both, or leave addresses to the LAN's DHCP server",
            ));
        }
        config.addresses = Some(addresses);
    }
    Ok(())
}

/// Applies `--node-interface NODE=INTERFACE`, which names the bridge or uplink on one node. `NODE=` without
/// an interface makes the node use the network's default again.
fn apply_node_interface(pair: &str, config: &mut BridgedNetworkConfig) -> Result<()> {
    let Some((node, interface)) = pair.split_once('=') else {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!("`{pair}` is not NODE=INTERFACE"),
            "write it like node02=eno1",
        ));
    };
    if interface.is_empty() {
        config.node_interfaces.remove(node);
    } else {
        config
            .node_interfaces
            .insert(node.to_owned(), interface.to_owned());
    }
    Ok(())
}

/// Waits until every node has reported its state, and shows the network. Fails if no node has it ready.
async fn wait_for_setup(env: &Env, client: &PlasmaClient, name: &Name) -> Result<()> {
    let started = Instant::now();
    let network = loop {
        match client.get_bridged_network(name).await {
            Ok(network) if count_nodes_in_state(&network, "pending") == 0 => break network,
            Err(error) if error.is_not_found() => return Err(error.into()),
            // After the timeout, show the network with its pending nodes, or report the last error.
            last_result if started.elapsed() > SETUP_TIMEOUT => break last_result?,
            // Other errors are retried: the node that serves the request may be moving its own address to
            // the bridge.
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    show(env, &network)?;
    if count_nodes_in_state(&network, "ready") == 0 {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("bridged network `{name}` is not ready on any node"),
            format!(
                "fix the cause and run `hearth network bridge update {name}`, or remove it with `hearth network bridge delete {name}`"
            ),
        ));
    }
    Ok(())
}

fn show(env: &Env, network: &BridgedNetwork) -> Result<()> {
    let config = &network.config;
    let grants = &network.grants;
    let mut fields = vec![
        ("name", network.name.clone()),
        ("interface", format_interface(config)),
        ("vlan", format_vlan(config)),
        ("addresses", format_addresses(config)),
    ];
    if let Some(addresses) = &config.addresses {
        fields.extend([
            ("subnet", addresses.subnet.clone()),
            ("gateway", addresses.gateway.clone().unwrap_or_default()),
            ("dns", addresses.dns_servers.join(", ")),
        ]);
    }

    fields.extend([
        ("custom macs", config.custom_macs.to_string()),
        ("static ranges", grants.static_ranges.join(", ")),
        ("ipv6 prefixes", grants.ipv6_prefixes.join(", ")),
        ("trunk vlans", vlans(&grants.trunk_vlans)),
        ("projects", format_projects(config)),
        ("trusted projects", grants.trusted_projects.join(", ")),
        ("vms", network.vms.join(", ")),
    ]);
    for node in &network.nodes {
        let mut state = node.state.clone();
        if let Some(interface) = config.node_interfaces.get(&node.node) {
            state += &format!(" ({interface})");
        }
        if let Some(reason) = &node.reason {
            state += &format!(": {reason}");
        }
        fields.push((&node.node, state));
    }
    env.out.show(network, &fields)
}
