//! Bridged networks, which connect VMs to a LAN of the nodes.
//!
//! Cluster administrators manage them. A project sees only the networks that are offered to it, without the
//! host interface details. A port is a VM's NIC on the network. Grants are the static ranges, IPv6 prefixes
//! and trunk VLANs that ports may use.
//!
//! All bridged networks are stored in one record. A change runs in `IdempotentRequest::run`, whose closure
//! returns `None` after a conflicting write. `run` then calls the closure again on fresh state.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{Compare, Op};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, NameError, ProjectId};
use iam_client::OpContext;
use plasmavmc_client::bridges::{
    BridgedAddresses, BridgedNetwork, BridgedNetworkConfig, BridgedNetworkCreate, BridgedNetworkNode,
};
use plasmavmc_core::bridge::{LanAddresses, VLAN_RANGE};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::keys::{self, NO_PROJECT};
use plasmavmc_store::network::bridge::{
    BRIDGES, BridgeRecord, BridgeSettings, BridgesRecord, MAX_NETWORKS, has_no_ports,
};
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::{NetworkNumberRecord, VmBridge, VmRecord};
use plasmavmc_store::time::{now_ms, rfc3339};
use plasmavmc_store::{Store, Stored, WriteSet, encode, unchanged};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::{IdempotencyKey, IdempotentRequest};
use plasmavmc_vms::error::{invalid, validation_error};

use crate::bridge_grants;

/// Maximum number of projects, and of nodes, that one network may list. The limit exists because all bridged
/// networks are stored in a single record.
const MAX_LISTED_NAMES: usize = 128;

fn bridge_not_found(name: &str) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("bridged network `{name}` not found"))
        .hint("list them with `hearth bridge list`")
}

fn parse_name(text: &str) -> Result<Name, ApiError> {
    text.parse()
        .map_err(|error: NameError| invalid(error.to_string()))
}

/// Resolves the projects that the network is offered to. `None` means all projects.
fn offered_projects(
    app: &App,
    config: &BridgedNetworkConfig,
) -> Result<Option<BTreeSet<ProjectId>>, ApiError> {
    if config.all_projects {
        if !config.projects.is_empty() {
            return Err(invalid("give either `all_projects` or `projects`"));
        }
        return Ok(None);
    }
    project_ids(app, &config.projects).map(Some)
}

fn project_ids(app: &App, names: &[String]) -> Result<BTreeSet<ProjectId>, ApiError> {
    let resolve_id = |text: &String| {
        let project = app.authorizer().project(&parse_name(text)?);
        let not_found = || {
            invalid(format!("project `{text}` not found")).hint("list projects with `hearth project list`")
        };
        project.map(|project| project.id).ok_or_else(not_found)
    };
    names.iter().map(resolve_id).collect()
}

fn parse_addresses(app: &App, requested: &BridgedAddresses) -> Result<LanAddresses, ApiError> {
    let parsed = LanAddresses::parse(
        &requested.subnet,
        &requested.range,
        requested.gateway.as_deref(),
        &requested.dns_servers,
    )
    .map_err(|error| validation_error(&error))?;
    let shared = app.config().routed_network;
    if parsed.subnet.overlaps(shared) {
        return Err(
            invalid(format!("{} overlaps the shared network {shared}", parsed.subnet))
                .hint("give the subnet of the LAN"),
        );
    }
    Ok(parsed)
}

fn parse_settings(app: &App, config: &BridgedNetworkConfig) -> Result<BridgeSettings, ApiError> {
    let grants = config.grants.clone().unwrap_or_default();
    let interface = match (&config.bridge, &config.uplink) {
        (Some(bridge), None) => bridge,
        (None, Some(uplink)) => uplink,
        _ => {
            return Err(invalid("a bridged network needs either `bridge` or `uplink`")
                .hint("name an existing bridge such as vmbr0, or an interface to put into a new one"));
        }
    };
    if let Some(vlan) = config.vlan.filter(|vlan| !VLAN_RANGE.contains(vlan)) {
        return Err(
            invalid(format!("invalid VLAN ID {vlan}")).hint("use 1 to 4094, or omit it for untagged frames")
        );
    }
    if config.projects.len() > MAX_LISTED_NAMES
        || config.node_interfaces.len() > MAX_LISTED_NAMES
        || grants.trusted_projects.len() > MAX_LISTED_NAMES
    {
        return Err(invalid(format!(
            "a bridged network can name at most {MAX_LISTED_NAMES} projects and {MAX_LISTED_NAMES} nodes"
        ))
        .hint("offer it to all projects, or give the interface the same name on all nodes"));
    }
    let mut node_interfaces = BTreeMap::new();
    for (node, interface) in &config.node_interfaces {
        node_interfaces.insert(
            parse_name(node)?,
            interface.parse().map_err(|error| validation_error(&error))?,
        );
    }
    Ok(BridgeSettings {
        interface: interface.parse().map_err(|error| validation_error(&error))?,
        uplink: config.uplink.is_some(),
        node_interfaces,
        vlan: config.vlan,
        projects: offered_projects(app, config)?,
        grants: bridge_grants::parse(app, config)?,
        trusted_projects: project_ids(app, &grants.trusted_projects)?,
        ports: VmBridge {
            addresses: config
                .addresses
                .as_ref()
                .map(|requested| parse_addresses(app, requested))
                .transpose()?,
            custom_macs: config.custom_macs,
        },
    })
}

/// Rejects a second network with the same interface and VLAN. The VMs of both networks would share a LAN, yet
/// security groups would treat the VMs of the other network as `outside` the cluster.
fn check_unique(bridges: &BridgesRecord, name: &Name, new: &BridgeSettings) -> Result<(), ApiError> {
    for (other_name, other) in &bridges.networks {
        let is_same_lan = other.settings.interface == new.interface && other.settings.vlan == new.vlan;
        if other_name != name && is_same_lan {
            let message = format!(
                "bridged network `{other_name}` already uses `{}` with the same VLAN",
                new.interface
            );
            return Err(
                ApiError::new(ErrorKind::AlreadyExists, message).hint("offer that network to more projects")
            );
        }
    }
    Ok(())
}

/// Returns the parts of a network that a project may see.
fn project_view(name: &Name, bridge: &BridgeRecord) -> BridgedNetwork {
    let mut view = BridgedNetwork::default();
    let ports = &bridge.settings.ports;
    view.name = name.to_string();
    view.created_at = rfc3339(bridge.created_at_ms);
    view.config.vlan = bridge.settings.vlan;
    view.config.custom_macs = ports.custom_macs;
    let grants = &bridge.settings.grants;
    view.grants.static_ranges = grants.static_ranges.iter().map(ToString::to_string).collect();
    view.grants.ipv6_prefixes = grants.ipv6_prefixes.iter().map(ToString::to_string).collect();
    view.grants.trunk_vlans = grants.trunk_vlans.iter().copied().collect();
    view.config.addresses = ports.addresses.as_ref().map(|addresses| {
        let mut addresses_view = BridgedAddresses::default();
        addresses_view.subnet = addresses.subnet.to_string();
        addresses_view.range = addresses.range();
        addresses_view.gateway = addresses.gateway.map(|gateway| gateway.to_string());
        addresses_view.dns_servers = addresses.dns_servers.iter().map(ToString::to_string).collect();
        addresses_view
    });
    view
}

/// Returns the state of a network on one node. The node's report counts only if it is about the network's
/// current generation, which rises with each update.
fn node_view(name: &Name, bridge: &BridgeRecord, node: &NodeSnapshot) -> BridgedNetworkNode {
    let info = &node.info.value;
    let mut reports = info.network.iter().flat_map(|network| &network.bridges);
    let report =
        reports.find(|report| report.name == name.as_str() && report.generation == bridge.generation);
    let mut view = BridgedNetworkNode::default();
    view.node = node.name.to_string();
    view.reason = if !node.alive {
        Some("the node is down".to_owned())
    } else if !info.is_routed() {
        // Only an agent that runs as root can set up routed or bridged networks.
        Some("its agent does not run as root".to_owned())
    } else if info.network.is_none() {
        Some("its agent is too old; run `hearth cluster upgrade`".to_owned())
    } else {
        report.and_then(|report| report.error.clone())
    };
    let state = match (&view.reason, report) {
        (Some(_), _) => "unavailable",
        (None, Some(_)) => "ready",
        (None, None) => "pending",
    };
    view.state = state.to_owned();
    view
}

/// Returns the sorted names of the projects among `ids` that still exist.
fn project_names<'a>(app: &App, ids: impl Iterator<Item = &'a ProjectId>) -> Vec<String> {
    let mut names: Vec<String> = ids
        .filter_map(|id| app.authorizer().project_by_id(*id))
        .map(|project| project.name.to_string())
        .collect();
    names.sort();
    names
}

/// Returns the full view of a network, for cluster administrators.
fn admin_view(app: &App, name: &Name, bridge: &BridgeRecord, nodes: &[NodeSnapshot]) -> BridgedNetwork {
    let mut view = project_view(name, bridge);
    let settings = &bridge.settings;
    let interface = Some(settings.interface.to_string());
    if settings.uplink {
        view.config.uplink = interface;
    } else {
        view.config.bridge = interface;
    }
    view.config.node_interfaces = settings
        .node_interfaces
        .iter()
        .map(|(node, interface)| (node.to_string(), interface.to_string()))
        .collect();
    view.config.all_projects = settings.projects.is_none();
    view.config.projects = project_names(app, settings.projects.iter().flatten());
    view.grants.trusted_projects = project_names(app, settings.trusted_projects.iter());
    view.nodes = nodes.iter().map(|node| node_view(name, bridge, node)).collect();
    view
}

fn find(bridges: &BridgesRecord, name: &str) -> Result<(Name, BridgeRecord), ApiError> {
    let entry = bridges
        .networks
        .iter()
        .find(|(candidate, _)| candidate.as_str() == name);
    let (name, bridge) = entry.ok_or_else(|| bridge_not_found(name))?;
    Ok((name.clone(), bridge.clone()))
}

/// Returns an unused network number. Bridged and private networks share these numbers.
async fn free_number(store: &Store, bridges: &BridgesRecord) -> Result<u16, ApiError> {
    if let Some(number) = store.free_network_number().await?
        && bridges.networks.len() < MAX_NETWORKS
    {
        return Ok(number);
    }
    let message = format!(
        "the cluster has reached its limit of {MAX_NETWORKS} bridged networks, or 65535 networks in all"
    );
    Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete unused networks"))
}

/// Commits the bridged networks together with `change`. Returns `false` if the record changed since it was
/// read or another guard failed.
async fn commit_bridges(
    store: &Store,
    bridges: &Stored<BridgesRecord>,
    mut change: WriteSet,
) -> Result<bool, ApiError> {
    change.guards.push(unchanged(BRIDGES, bridges.revision));
    change.writes.push(if bridges.value.networks.is_empty() {
        Op::delete(BRIDGES)
    } else {
        encode(BRIDGES, &bridges.value)?
    });
    Ok(store.commit("writing the bridged networks", change).await?)
}

/// Fails if any VM has a port in the network. Otherwise returns a transaction guard that fails if a port is
/// added before the commit. `consequence` completes the error message "... still has VMs, so ...".
async fn check_unused(
    store: &Store,
    name: &Name,
    bridge: &BridgeRecord,
    consequence: &str,
) -> Result<Compare, ApiError> {
    let count = store.bridged_ports(bridge.number).await?.len();
    if count > 0 {
        let message = format!("bridged network `{name}` still has {count} VMs, so {consequence}");
        let hint = format!("delete them or their NICs first; `hearth bridge show {name}` lists them");
        return Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint(hint));
    }
    Ok(has_no_ports(bridge.number))
}

#[hearth_service::boxed]
pub async fn create(
    app: &App,
    ctx: &OpContext,
    request: &BridgedNetworkCreate,
    key: &IdempotencyKey,
) -> Result<BridgedNetwork, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.bridge.set")?;
    let name = parse_name(&request.name)?;
    let settings = parse_settings(app, &request.config)?;
    let idempotent_request = IdempotentRequest::new(store, None, key, "create_bridged_network", request)?;
    idempotent_request
        .run(|| async {
            let mut bridges = store.bridges().await?;
            let nodes = store.nodes().await?;

            // Creating the same network again succeeds without a change.
            if let Some(existing) = bridges.value.networks.get(&name) {
                if existing.settings != settings {
                    let message = format!("bridged network `{name}` already exists with other settings");
                    return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                        .hint("change it with `hearth bridge update`"));
                }
                let response = admin_view(app, &name, existing, &nodes);
                let guards = vec![unchanged(BRIDGES, bridges.revision)];
                let committed = idempotent_request.store_response(&response, guards).await?;
                return Ok(committed.then_some(response));
            }

            check_unique(&bridges.value, &name, &settings)?;
            // If the store was restored from a backup, a number that looks free may still be in use on a
            // node. So all nodes must have reported since then.
            store.check_all_reported().await?;
            let number = free_number(store, &bridges.value).await?;
            let bridge = BridgeRecord {
                number,
                // Starting from the current time ensures that the generation differs from that of a deleted
                // network with the same name.
                generation: now_ms().unsigned_abs(),
                created_at_ms: now_ms(),
                settings: settings.clone(),
            };
            let response = admin_view(app, &name, &bridge, &nodes);
            bridges.value.networks.insert(name.clone(), bridge);
            let mut change = idempotent_request.write_set(&response)?;

            // Claim the number, so that no private network takes it.
            let number_key = keys::network_number(number);
            let owner = NetworkNumberRecord {
                version: VERSION,
                project_id: NO_PROJECT,
            };
            change.guards.push(Compare::absent(&number_key));
            change.writes.push(encode(&number_key, &owner)?);
            let committed = commit_bridges(store, &bridges, change).await?;
            Ok(committed.then_some(response))
        })
        .await
}

#[hearth_service::boxed]
pub async fn list(app: &App, ctx: &OpContext) -> Result<Vec<BridgedNetwork>, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.bridge.list")?;
    let networks = store.bridges().await?.value.networks;
    let nodes = store.nodes().await?;
    Ok(networks
        .iter()
        .map(|(name, bridge)| admin_view(app, name, bridge, &nodes))
        .collect())
}

#[hearth_service::boxed]
pub async fn list_in_project(
    app: &App,
    ctx: &OpContext,
    project: &str,
) -> Result<Vec<BridgedNetwork>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.bridge.list", project)?;
    let networks = scope.store.bridges().await?.value.networks;
    let offered = networks
        .iter()
        .filter(|(_, bridge)| bridge.is_offered_to(scope.project.id));
    Ok(offered.map(|(name, bridge)| project_view(name, bridge)).collect())
}

#[hearth_service::boxed]
pub async fn get(app: &App, ctx: &OpContext, name: &str) -> Result<BridgedNetwork, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.bridge.list")?;
    let (name, bridge) = find(&store.bridges().await?.value, name)?;
    let mut view = admin_view(app, &name, &bridge, &store.nodes().await?);
    for port in store.bridged_ports(bridge.number).await? {
        let vm = store.get::<VmRecord>(&keys::vm(port.project_id, port.vm)).await?;
        if let Some(vm) = vm {
            view.vms.push(format!("{}/{}", vm.value.project, vm.value.name));
        }
    }
    view.vms.sort();
    Ok(view)
}

/// Returns whether the new settings would invalidate the ports of VMs that are already on the network.
fn invalidates_ports(old: &BridgeSettings, new: &BridgeSettings) -> bool {
    let keeps_addresses = match (&old.ports.addresses, &new.ports.addresses) {
        (Some(old), Some(new)) => {
            let covers_old_range = new.contains(old.first) && new.contains(old.last);
            old.subnet == new.subnet && covers_old_range
        }
        (None, None) => true,
        _ => false,
    };
    let keeps_lan = old.interface == new.interface && old.uplink == new.uplink && old.vlan == new.vlan;
    !keeps_lan || !keeps_addresses
}

#[hearth_service::boxed]
pub async fn update(
    app: &App,
    ctx: &OpContext,
    name: &str,
    config: &BridgedNetworkConfig,
    key: &IdempotencyKey,
) -> Result<BridgedNetwork, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.bridge.set")?;

    // Reject an invalid request before reading the stored networks.
    parse_settings(app, config)?;
    let idempotent_request =
        IdempotentRequest::new(store, None, key, "update_bridged_network", &(name, config))?;
    idempotent_request
        .run(|| async {
            let mut bridges = store.bridges().await?;
            let (name, mut bridge) = find(&bridges.value, name)?;

            // A request without `grants` keeps the current grants.
            let mut config = config.clone();
            if config.grants.is_none() {
                let current = admin_view(app, &name, &bridge, &[]);
                config.grants = Some(current.grants);
            }
            let settings = parse_settings(app, &config)?;
            check_unique(&bridges.value, &name, &settings)?;

            // The VMs on the network must not lose anything that they use.
            let mut usage_guards = bridge_grants::check_withdrawn(store, &bridge, &settings.grants).await?;
            if invalidates_ports(&bridge.settings, &settings) {
                let consequence = "its interface, VLAN and subnet cannot change, and its range can only grow";
                usage_guards.push(check_unused(store, &name, &bridge, consequence).await?);
            }

            bridge.settings = settings;
            bridge.generation += 1;
            let response = admin_view(app, &name, &bridge, &store.nodes().await?);
            bridges.value.networks.insert(name, bridge);
            let mut change = idempotent_request.write_set(&response)?;
            change.guards.extend(usage_guards);
            let committed = commit_bridges(store, &bridges, change).await?;
            Ok(committed.then_some(response))
        })
        .await
}

#[hearth_service::boxed]
pub async fn delete(app: &App, ctx: &OpContext, name: &str, key: &IdempotencyKey) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.bridge.delete")?;
    let idempotent_request = IdempotentRequest::new(store, None, key, "delete_bridged_network", &name)?;
    idempotent_request
        .run(|| async {
            let mut bridges = store.bridges().await?;
            let (name, bridge) = find(&bridges.value, name)?;
            let mut change = idempotent_request.write_set(&())?;
            let no_ports_guard = check_unused(store, &name, &bridge, "it cannot be deleted").await?;
            change.guards.push(no_ports_guard);
            change
                .writes
                .push(Op::delete(keys::network_number(bridge.number)));
            bridges.value.networks.remove(&name);
            let committed = commit_bridges(store, &bridges, change).await?;
            Ok(committed.then_some(()))
        })
        .await
}
