//! Networks of a project's own.

use chainfire_client::Retry;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::networks::{NetworkConfig, NetworkDetails as Wire};
use plasmavmc_core::Network;

use super::edge::overlap;
use super::once::{Once, RequestKey};
use super::vm::{invalid, now_ms};
use super::{App, Scope, network_ipv6, network_update, nic, wire};
use crate::store::network::Number;
use crate::store::records::{NetworkOptions, NetworkRecord, VmNetwork};
use crate::store::requests::Along;
use crate::store::{keys, unchanged};

/// Most networks of a project.
const MAX_NETWORKS: usize = 16;
/// Networks that nobody can use as their own: loopback, link-local, multicast and what is above it.
const RESERVED: [&str; 4] = ["127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/8", "240.0.0.0/8"];

pub(super) fn missing(network: &str, project: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("network `{network}` not found in project `{project}`"),
    )
    .hint("list networks with `hearth network list` and `hearth bridge list`, or create one with `hearth network create`")
}

pub(super) fn busy(project: &Name) -> ApiError {
    let message = format!("too many concurrent changes to the networks of project `{project}`");
    ApiError::new(ErrorKind::Unavailable, message).hint("try again")
}

fn subnet(app: &App, text: &str) -> Result<Network, ApiError> {
    let wrong = || {
        invalid(format!("`{text}` is not a valid subnet"))
            .hint("use an IPv4 subnet from /16 to /29, such as 10.0.0.0/24")
    };
    let subnet: Network = text.parse().map_err(|_| wrong())?;
    if !(16..=29).contains(&subnet.prefix_length()) {
        return Err(wrong());
    }
    check_unreserved(app, subnet)?;
    Ok(subnet)
}

pub(super) fn check_unreserved(app: &App, subnet: Network) -> Result<(), ApiError> {
    let config = app.config();
    let taken = RESERVED.iter().filter_map(|text| text.parse().ok());
    let taken: Vec<Network> = taken
        .chain([config.routed_network, config.user_network])
        .collect();
    match taken.iter().find(|taken| taken.overlaps(subnet)) {
        Some(taken) => Err(invalid(format!("{subnet} overlaps the reserved range {taken}"))
            .hint("choose another subnet; it may overlap the networks of other projects")),
        None => Ok(()),
    }
}

pub(crate) async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &NetworkConfig,
    key: &RequestKey,
) -> Result<Wire, ApiError> {
    let scope = app.in_project(ctx, "vmc.network.create", project)?;
    let name: Name = request
        .name
        .parse()
        .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
    let subnet = subnet(app, &request.subnet)?;
    let requested6 = request.ipv6_subnet.as_deref();
    let mut options = NetworkOptions {
        ipv6: network_ipv6::subnet(app, requested6)?,
        bridge: None,
        mtu: nic::draft::mtu(request.mtu.unwrap_or(0))?,
        secondary_ranges: network_update::secondary_ranges(app, subnet, &request.secondary_ranges)?,
    };
    let once = Once::new(
        scope.store,
        Some(scope.project.id),
        key,
        "create_network",
        request,
    )?;
    let mut retry = Retry::new();
    while retry.attempt().await.is_ok() {
        if let Some(earlier) = once.earlier().await? {
            return Ok(earlier);
        }
        let mut networks = scope.store.networks(scope.project.id).await?;
        let known = &networks.value.networks;
        options.ipv6 = network_ipv6::or_existing(options.ipv6, requested6, known.get(&name));
        if let Some(known) = known.get(&name) {
            // One that is there already as it is asked for is as good as a new one.
            if known.subnet == subnet && known.options == options {
                let answer = wire::network(&name, known, Vec::new());
                let guard = unchanged(&keys::networks(scope.project.id), networks.revision);
                if once.keep(&answer, vec![guard]).await? {
                    return Ok(answer);
                }
                continue;
            }
            let other = if known.subnet == subnet {
                " and other options"
            } else {
                ""
            };
            let message = format!(
                "network `{name}` already exists with subnet {}{other}",
                known.subnet
            );
            return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another name"));
        }
        if let Some((other, known)) = known.iter().find(|(_, known)| known.subnet.overlaps(subnet)) {
            let message = format!("{subnet} overlaps network `{other}` ({})", known.subnet);
            return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another subnet"));
        }
        network_ipv6::check_free(options.ipv6, known)?;
        if known.len() >= MAX_NETWORKS {
            let message = format!(
                "project `{}` has reached its limit of {MAX_NETWORKS} networks",
                scope.project.name
            );
            return Err(ApiError::new(ErrorKind::ResourceExhausted, message).hint("delete unused networks"));
        }
        scope.store.check_all_reported().await?;
        let number = scope.store.free_network_number().await?.ok_or_else(|| {
            ApiError::new(
                ErrorKind::ResourceExhausted,
                "the cluster has reached its limit of 65535 networks",
            )
            .hint("delete unused networks")
        })?;
        let record = NetworkRecord {
            number,
            subnet,
            created_at_ms: now_ms(),
            options: options.clone(),
        };
        let answer = wire::network(&name, &record, Vec::new());
        let mut along = once.along(&answer)?;
        along
            .guards
            .push(overlap::check_network(scope.store, &record).await?);
        networks.value.networks.insert(name.clone(), record);
        if scope
            .store
            .write_networks(scope.project.id, &networks, Number::Take(number), along)
            .await?
        {
            return Ok(answer);
        }
    }
    Err(busy(&scope.project.name))
}

pub(crate) async fn list(app: &App, ctx: &OpContext, project: &str) -> Result<Vec<Wire>, ApiError> {
    let scope = app.in_project(ctx, "vmc.network.list", project)?;
    let networks = scope.store.networks(scope.project.id).await?.value.networks;
    let items = networks
        .iter()
        .map(|(name, network)| wire::network(name, network, Vec::new()));
    Ok(items.collect())
}

pub(crate) async fn get(app: &App, ctx: &OpContext, project: &str, network: &str) -> Result<Wire, ApiError> {
    let scope = app.in_project(ctx, "vmc.network.list", project)?;
    let networks = scope.store.networks(scope.project.id).await?.value.networks;
    let found = networks.iter().find(|(name, _)| name.as_str() == network);
    let (name, found) = found.ok_or_else(|| missing(network, &scope.project.name))?;
    let (_, vms) = scope.store.vms_of(scope.project.id).await?;
    let inside = vms.iter().filter(|vm| vm.is_in_network(found.number));
    Ok(wire::network(
        name,
        found,
        inside.map(|vm| vm.name.to_string()).collect(),
    ))
}

/// Deletes a network that no VM is in.
pub(crate) async fn delete(
    app: &App,
    ctx: &OpContext,
    project: &str,
    network: &str,
    key: &RequestKey,
) -> Result<(), ApiError> {
    let scope = app.in_project(ctx, "vmc.network.delete", project)?;
    let once = Once::new(
        scope.store,
        Some(scope.project.id),
        key,
        "delete_network",
        &network,
    )?;
    let mut retry = Retry::new();
    while retry.attempt().await.is_ok() {
        if let Some(()) = once.earlier().await? {
            return Ok(());
        }
        let mut networks = scope.store.networks(scope.project.id).await?;
        let missing = || missing(network, &scope.project.name);
        let name: Name = network.parse().map_err(|_| missing())?;
        let record = networks.value.networks.remove(&name).ok_or_else(missing)?;
        let (quota_revision, vms) = scope.store.vms_of(scope.project.id).await?;
        let inside = vms.iter().filter(|vm| vm.is_in_network(record.number)).count();
        if inside > 0 {
            let message = format!("network `{network}` still has {inside} VMs");
            return Err(
                ApiError::new(ErrorKind::FailedPrecondition, message).hint(format!(
                    "delete them or their NICs first; `hearth network show {network}` lists them"
                )),
            );
        }
        let mut along = once.along(&())?;
        // Whatever makes a VM writes the quota.
        along
            .guards
            .push(unchanged(&keys::quota(scope.project.id), quota_revision));
        if scope
            .store
            .write_networks(scope.project.id, &networks, Number::Free(record.number), along)
            .await?
        {
            return Ok(());
        }
    }
    Err(busy(&scope.project.name))
}

/// The network that a VM asks for, with the guard that it stays.
pub(crate) async fn asked(
    scope: &Scope<'_>,
    network: Option<&str>,
) -> Result<Option<(VmNetwork, Along)>, ApiError> {
    let Some(asked) = network else { return Ok(None) };
    let networks = scope.store.networks(scope.project.id).await?;
    let found = networks
        .value
        .networks
        .iter()
        .find(|(name, _)| name.as_str() == asked);
    let Some((name, record)) = found else {
        let bridged = nic::bridged::offered(scope, asked).await?;
        return bridged
            .map(Some)
            .ok_or_else(|| missing(asked, &scope.project.name));
    };
    let network = record.of_vm(name);
    let guard = Along {
        guards: vec![unchanged(&keys::networks(scope.project.id), networks.revision)],
        writes: Vec::new(),
    };
    Ok(Some((network, guard)))
}
