//! Packet traces: explains how a project's configuration would handle a packet. A trace uses only the VMs,
//! rules and addresses of the caller's project.
//!
//! This module builds a [`Topology`] from the stored records, and `plasmavmc_core::trace` evaluates the
//! packet in it. "Port" means a VM's NIC, except in `target_port` and other TCP or UDP ports. A [`VmView`] is
//! a VM's record with what its node last observed.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use plasmavmc_client::edge::TransportProtocol;
use plasmavmc_client::trace::{Trace, TraceRequest, TraceStep};
use plasmavmc_client::types::SecurityRule;
use plasmavmc_core::trace::{self, Endpoint, External, Forward, Packet, Segment, Step, Topology, Verdict};
use plasmavmc_core::{DEFAULT_GROUP, NetworkMode, Phase, Traffic};
use plasmavmc_hub::config::PlasmaConfig;
use plasmavmc_store::Stored;
use plasmavmc_store::network::edge::{EdgeRecord, Target};
use plasmavmc_store::records::Port;
use plasmavmc_store::records::VmNetwork;
use plasmavmc_store::vm::VmView;
use plasmavmc_vms::error::{invalid, validation_error};
use plasmavmc_vms::{App, Scope};

/// Maximum length of the `from`, `to` and `traffic` fields of a request.
const MAX_FIELD_BYTES: usize = 100;
/// Documentation addresses (RFC 5737, RFC 3849) that represent the endpoint `outside`.
const OUTSIDE_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 254));
const OUTSIDE_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0xffff, 0, 0, 0, 0xfe));
/// The target port of an attached floating IP, which forwards all traffic without changing its port.
const NO_TARGET_PORT: u16 = 0;

/// Returns the name of a NIC in a trace: `VM` for NIC 0, and `VM/INDEX` for the others.
fn port_name(view: &VmView, index: u8) -> String {
    match index {
        0 => view.record.value.name.to_string(),
        index => format!("{}/{index}", view.record.value.name),
    }
}

/// Returns the VM part of a [`port_name`].
fn vm_name(port_name: &str) -> &str {
    port_name.split_once('/').map_or(port_name, |(vm, _)| vm)
}

/// Returns whether the NIC's packets pass through Hearth's routing and firewall rules.
fn is_routed(view: &VmView, port: &Port) -> bool {
    view.record.value.placement.network_mode == NetworkMode::Routed && port.bridge().is_none()
}

fn to_trace_port(view: &VmView, port: &Port, config: &PlasmaConfig) -> trace::Port {
    let mut groups = Vec::from_iter(port.security_groups.iter().cloned());
    // A NIC without explicit groups is in the default group.
    if groups.is_empty()
        && let Ok(default_group) = DEFAULT_GROUP.parse::<hearth_types::Name>()
    {
        groups.push(default_group);
    }
    let (segment, subnet, secondary_ranges) = match &port.network {
        Some(private) => (
            Segment::Private(private.name.clone()),
            private.subnet,
            private.options.secondary_ranges.clone(),
        ),
        // A routed NIC without a private network is in the cluster's shared network.
        None => (Segment::Shared, config.routed_network, Vec::new()),
    };
    trace::Port {
        name: port_name(view, port.index),
        segment,
        subnet,
        gateway: port.network.as_ref().map_or(subnet.gateway(), VmNetwork::gateway),
        secondary_ranges,
        address: port.address,
        ipv6: port.options.ipv6,
        allowed: port
            .options
            .allowed
            .iter()
            .map(|allowed| allowed.range.net().into())
            .collect(),
        groups,
        running: view
            .observed
            .as_ref()
            .is_some_and(|observed| observed.value.phase == Phase::Running),
    }
}

/// Returns the forward of `traffic` to the NIC `target`, or `None` if that NIC no longer exists.
fn forward_to(views: &[VmView], target: Target, traffic: Traffic, target_port: u16) -> Option<Forward> {
    let view = views.iter().find(|view| view.record.value.id == target.vm)?;
    let nic = view.record.value.port(target.nic)?;
    // A later NIC can reuse the index, but has another serial.
    if nic.options.serial != target.serial {
        return None;
    }
    Some(Forward {
        traffic,
        target: port_name(view, nic.index),
        target_port,
    })
}

/// Returns the project's floating IPs and load balancers, which its [`EdgeRecord`] holds.
///
/// If the packet comes from a guest, floating IPs on a node's own address are omitted, because such a packet
/// goes to the node itself.
fn external_addresses(record: &EdgeRecord, views: &[VmView], from_guest: bool) -> Vec<External> {
    let mut addresses = Vec::new();
    for (name, ip) in &record.floating_ips {
        if from_guest && ip.allocation.is_node_address {
            continue;
        }
        let mut forwards: Vec<Forward> = Vec::new();
        if let Some(target) = ip.attached
            && let Some(forward) = forward_to(views, target, Traffic::Any, NO_TARGET_PORT)
        {
            forwards.push(forward);
        }
        for stored in &ip.forwards {
            let traffic = match stored.protocol {
                TransportProtocol::Tcp => Traffic::Tcp(stored.port, stored.last_port),
                TransportProtocol::Udp => Traffic::Udp(stored.port, stored.last_port),
            };
            if let Some(forward) = forward_to(views, stored.target, traffic, stored.target_port) {
                forwards.push(forward);
            }
        }
        addresses.push(External {
            name: name.clone(),
            address: ip.allocation.address,
            forwards: Some(forwards),
        });
    }
    for (name, balancer) in &record.load_balancers {
        addresses.push(External {
            name: name.clone(),
            address: balancer.allocation.address,
            // `None` marks a load balancer.
            forwards: None,
        });
    }
    addresses
}

/// Builds the project's topology as it appears to a packet from the endpoint `from`.
async fn build_topology(
    scope: &Scope<'_>,
    views: &[VmView],
    config: &PlasmaConfig,
    from: &str,
) -> Result<Topology, ApiError> {
    let mut ports = Vec::new();
    for view in views {
        let nics = view.record.value.ports();
        ports.extend(
            nics.iter()
                .filter(|nic| is_routed(view, nic))
                .map(|nic| to_trace_port(view, nic, config)),
        );
    }
    // The sender is a guest if `from` names the VM of a routed NIC, or is such a NIC's IPv4 address.
    let from_guest = ports
        .iter()
        .any(|port| vm_name(&port.name) == vm_name(from) || port.address.to_string() == from);

    // The edge is where external traffic enters the cluster. Only this project's edge record is read.
    let edge = scope.store.edge(Some(scope.project.id)).await?;
    let mut external = Vec::new();
    for record in edge.projects.values() {
        external.extend(external_addresses(&record.value, views, from_guest));
    }

    let groups = scope.store.security_groups(scope.project.id).await?.into_iter();
    Ok(Topology {
        shared: config.routed_network,
        shared6: config.routed_network6,
        ports,
        external,
        groups: groups
            .map(|group| (group.name, Vec::from_iter(group.rules)))
            .collect(),
        resolver_port: config.resolver.port(),
    })
}

/// Resolves `text` to its candidate endpoints: one address, one NIC, or every routed NIC of a VM. `text` is
/// an IP address, `VM`, `VM/INDEX`, or the keyword `outside` for a host outside the cluster.
fn endpoint_candidates<'a>(
    text: &str,
    topology: &'a Topology,
    views: &[VmView],
    ipv6: bool,
) -> Result<Vec<Endpoint<'a>>, ApiError> {
    if let Ok(address) = text.parse() {
        return Ok(vec![Endpoint::Address(address)]);
    }
    let (name, index) = match text.split_once('/') {
        Some((name, index)) => (name, Some(index)),
        None => (text, None),
    };

    // A VM that is called `outside` takes precedence over the keyword.
    let Some(view) = views.iter().find(|view| view.record.value.name.as_str() == name) else {
        if text == "outside" {
            let address = if ipv6 { OUTSIDE_IPV6 } else { OUTSIDE_IPV4 };
            return Ok(vec![Endpoint::Address(address)]);
        }
        return Err(ApiError::new(
            ErrorKind::NotFound,
            format!("VM `{name}` not found in this project"),
        )
        .hint("name a VM from `hearth vm list`, a NIC as VM/INDEX, a single IP address, or `outside`"));
    };
    let mut nics = view.record.value.ports();
    if let Some(index) = index {
        nics.retain(|nic| nic.index.to_string() == index);
    }
    if nics.is_empty() {
        return Err(
            ApiError::new(ErrorKind::NotFound, format!("NIC `{text}` not found"))
                .hint(format!("list the VM's NICs with `hearth vm nic list {name}`")),
        );
    }

    // The topology has only the routed NICs.
    let names: Vec<String> = nics.iter().map(|nic| port_name(view, nic.index)).collect();
    let routed_ports = topology.ports.iter().filter(|port| names.contains(&port.name));
    let candidates: Vec<_> = routed_ports.map(Endpoint::Port).collect();
    if candidates.is_empty() {
        return Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("`{text}` is not in a routed network"),
        )
        .hint("traces cover the shared and the private networks, but not bridged or user-mode networks"));
    }
    Ok(candidates)
}

/// Returns the names of the NICs that an endpoint refers to, including those behind a floating IP.
fn port_names_of<'a>(endpoint: Endpoint<'a>, topology: &'a Topology) -> Vec<&'a String> {
    match endpoint {
        Endpoint::Port(port) => vec![&port.name],
        Endpoint::Address(address) => {
            let owners = topology
                .ports
                .iter()
                .filter(|port| port.address == address || port.ipv6.is_some_and(|ipv6| ipv6 == address))
                .map(|port| &port.name);
            let forward_targets = topology
                .external
                .iter()
                .filter(|external| external.address == address)
                .flat_map(|external| external.forwards.iter().flatten())
                .map(|forward| &forward.target);
            owners.chain(forward_targets).collect()
        }
    }
}

/// Returns a step with the verdict `Unknown` for each node of these NICs whose kernel state may differ from
/// the configuration. The step omits the details, which only administrators may see.
async fn uncertain_node_steps(
    scope: &Scope<'_>,
    views: &[VmView],
    port_names: &[&String],
) -> Result<Vec<TraceStep>, ApiError> {
    let mut node_names = BTreeSet::new();
    for view in views {
        let vm = &view.record.value;
        if port_names.iter().any(|port| vm_name(port) == vm.name.as_str()) {
            node_names.insert(&vm.placement.node);
        }
    }

    let mut steps = Vec::new();
    for name in node_names {
        let detail = match scope.store.node(name).await? {
            Some(node) if node.alive => {
                let network = node.info.value.network.unwrap_or_default();
                let matches_configuration = !network.has_drifted && network.overlay_error.is_none();
                if matches_configuration {
                    continue;
                }
                format!("the kernel of node {name} differs from this configuration; `hearth status` says how")
            }
            _ => {
                format!("the agent of node {name} is down, so its kernel may differ from this configuration")
            }
        };
        steps.push(TraceStep {
            stage: "node".to_owned(),
            verdict: Verdict::Unknown.as_str().to_owned(),
            detail,
            security_group: None,
            rule: None,
        });
    }
    Ok(steps)
}

fn to_api_step(step: Step) -> TraceStep {
    // A step that allows the packet may name the security group and its rule that do so.
    let (group, rule) = step.rule.unzip();
    TraceStep {
        stage: step.stage.as_str().to_owned(),
        verdict: step.verdict.as_str().to_owned(),
        detail: step.detail,
        security_group: group.map(|group| group.to_string()),
        rule: rule.map(|rule| SecurityRule {
            direction: rule.direction.as_str().to_owned(),
            traffic: rule.traffic.to_string(),
            peer: rule.peer.to_string(),
        }),
    }
}

/// Returns the project's VMs, with what their nodes last observed.
async fn project_vms(scope: &Scope<'_>) -> Result<Vec<VmView>, ApiError> {
    let (_, records) = scope.store.vms_of(scope.project.id).await?;
    // A trace writes nothing, so the revisions do not matter.
    let stored = records.into_iter().map(|value| Stored { value, revision: 0 });
    let views = scope.store.with_observations(stored.collect()).await?;
    Ok(views)
}

#[hearth_service::boxed]
pub async fn trace(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &TraceRequest,
) -> Result<Trace, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.network.trace", project)?;
    if [&request.from, &request.to, &request.traffic]
        .iter()
        .any(|text| text.len() > MAX_FIELD_BYTES)
    {
        return Err(invalid(format!(
            "`from`, `to` and `traffic` can be at most {MAX_FIELD_BYTES} bytes long"
        )));
    }
    let traffic: Traffic = request
        .traffic
        .parse()
        .map_err(|error| validation_error(&error))?;

    // Build the project's topology, and find both endpoints in it.
    let views = project_vms(&scope).await?;
    let topology = build_topology(&scope, &views, app.config(), &request.from).await?;
    let is_ipv6_address = |text: &str| text.parse::<IpAddr>().is_ok_and(|address| address.is_ipv6());
    let ipv6 = request.ipv6
        || traffic == Traffic::ICMPV6
        || is_ipv6_address(&request.from)
        || is_ipv6_address(&request.to);
    let senders = endpoint_candidates(&request.from, &topology, &views, ipv6)?;
    let receivers = endpoint_candidates(&request.to, &topology, &views, ipv6)?;
    // A VM with several NICs has several candidates, of which the trace follows one pair.
    let (from, to) =
        trace::choose_endpoints(&senders, &receivers).ok_or_else(|| invalid("the trace has no ends"))?;

    let packet = Packet {
        from,
        to,
        traffic,
        ipv6,
    };
    let outcome = trace::trace(&topology, &packet).map_err(|error| validation_error(&error))?;

    // The verdict holds only if the nodes have applied this configuration.
    let mut involved_ports = port_names_of(from, &topology);
    involved_ports.extend(port_names_of(to, &topology));
    let uncertain_steps = uncertain_node_steps(&scope, &views, &involved_ports).await?;
    let verdict = if uncertain_steps.is_empty() {
        outcome.verdict()
    } else {
        Verdict::Unknown
    };
    Ok(Trace {
        verdict: verdict.as_str().to_owned(),
        source: outcome.source.map(|address| address.to_string()),
        destination: outcome.destination.map(|address| address.to_string()),
        steps: outcome
            .steps
            .into_iter()
            .map(to_api_step)
            .chain(uncertain_steps)
            .collect(),
    })
}
