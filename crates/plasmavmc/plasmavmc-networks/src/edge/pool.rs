//! IP pools: the address ranges from which projects allocate floating IPs and load balancers.
//!
//! The *edge* is where external traffic enters the cluster. An [`EdgeSnapshot`] holds its state: the pools
//! and the projects' allocations from them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, ProjectId};
use iam_client::OpContext;
use plasmavmc_client::edge::{
    AddressKind, AddressName, IpPool, IpPoolAllocation, IpPoolCreate, IpPoolUpdate,
};
use plasmavmc_core::edge::{PoolRange, is_interface_name};
use plasmavmc_store::network::edge::{EdgeSnapshot, Pool, pools_write, project_write};
use plasmavmc_store::time::{now_ms, rfc3339};
use plasmavmc_store::{Store, WriteSet};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::{IdempotencyKey, IdempotentRequest};
use plasmavmc_vms::error::invalid;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::allocate::parse_address;
use super::project::{parse_name, precondition, saturating_u32};
use super::{node_ports, overlap};

const MAX_POOLS: usize = 64;
const MAX_RANGES: usize = 64;
/// Maximum number of projects that one pool may list.
const MAX_PROJECTS: usize = 128;
/// The project filter with which `Store::edge` reads the allocations of every project.
const ALL_PROJECTS: Option<ProjectId> = None;

/// Parses a range of addresses on the nodes' LAN. Fails if it includes reserved addresses or overlaps a guest
/// network.
pub(crate) fn parse_lan_range(app: &App, text: &str) -> Result<PoolRange, ApiError> {
    let config = app.config();
    let mut guest_networks = vec![config.routed_network.to_string(), config.user_network.to_string()];
    if let Some(network) = config.routed_network6 {
        guest_networks.push(network.to_string());
    }
    let range = text.parse::<PoolRange>().map_err(|error| {
        invalid(error.to_string()).hint("write it like 192.0.2.100-192.0.2.150, 192.0.2.64/27 or 192.0.2.7")
    })?;
    if range.is_reserved() {
        return Err(invalid(format!(
            "{range} contains loopback, link-local, multicast or reserved addresses"
        ))
        .hint("use unicast addresses of the nodes' network"));
    }
    for network in &guest_networks {
        // The text form converts a network of either IP version to a range.
        if let Ok(guest_range) = network.parse::<PoolRange>()
            && range.overlaps(guest_range)
        {
            return Err(invalid(format!("{range} overlaps the guests' range {network}"))
                .hint("use addresses of the nodes' network"));
        }
    }
    Ok(range)
}

fn parse_ranges(app: &App, texts: &[String]) -> Result<Vec<PoolRange>, ApiError> {
    if !(1..=MAX_RANGES).contains(&texts.len()) {
        return Err(invalid(format!(
            "an IP pool has 1 to {MAX_RANGES} ranges, not {}",
            texts.len()
        )));
    }
    let mut ranges: Vec<PoolRange> = Vec::new();
    for text in texts {
        let range = parse_lan_range(app, text)?;
        if let Some(other) = ranges.iter().find(|other| other.overlaps(range)) {
            return Err(invalid(format!("the ranges {other} and {range} overlap")).hint("merge them"));
        }
        if ranges.iter().any(|other| other.is_ipv4() != range.is_ipv4()) {
            return Err(invalid("an IP pool cannot mix IPv4 and IPv6").hint("create one pool for each"));
        }
        ranges.push(range);
    }
    ranges.sort_unstable();
    Ok(ranges)
}

/// Resolves project names to ids. A project that `pool` already lists is accepted even if it has since been
/// deleted.
fn resolve_projects(app: &App, names: &[String], pool: &Pool) -> Result<BTreeMap<ProjectId, Name>, ApiError> {
    if names.len() > MAX_PROJECTS {
        return Err(
            invalid(format!("an IP pool names at most {MAX_PROJECTS} projects"))
                .hint("offer it to all projects, and limit them by quota"),
        );
    }
    let mut projects = BTreeMap::new();
    for text in names {
        let name = parse_name(text)?;
        let existing_id = app.authorizer().project(&name).map(|project| project.id);
        let listed_id = pool
            .projects
            .iter()
            .find(|(_, listed)| **listed == name)
            .map(|(id, _)| *id);
        let id = existing_id.or(listed_id).ok_or_else(|| {
            ApiError::new(ErrorKind::NotFound, format!("project `{name}` not found"))
                .hint("list projects with `hearth project list`")
        })?;
        projects.insert(id, name);
    }
    Ok(projects)
}

/// An empty text means that the pool names no interface.
fn parse_interface(text: &str) -> Result<Option<String>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    if !is_interface_name(text) {
        return Err(
            invalid(format!("`{text:.64}` is not an interface name")).hint("use a name from `ip link`")
        );
    }
    Ok(Some(text.to_owned()))
}

fn find_pool(snapshot: &EdgeSnapshot, name: &str) -> Result<(Name, Pool), ApiError> {
    let mut pools = snapshot.pools.value.pools.iter();
    let Some((stored_name, pool)) = pools.find(|(candidate, _)| candidate.as_str() == name) else {
        return Err(
            ApiError::new(ErrorKind::NotFound, format!("IP pool `{name:.64}` not found"))
                .hint("list pools with `hearth ip-pool list --all`"),
        );
    };
    Ok((stored_name.clone(), pool.clone()))
}

fn all_ranges(snapshot: &EdgeSnapshot) -> BTreeSet<PoolRange> {
    let pools = snapshot.pools.value.pools.values();
    pools.flat_map(|pool| &pool.ranges).copied().collect()
}

/// An address that a project has allocated from a pool.
struct AllocatedAddress {
    project_id: ProjectId,
    /// The floating IP or load balancer that has the address.
    holder: AddressName,
    address: IpAddr,
}

/// Returns the allocations from a pool, ordered by address.
fn pool_allocations(snapshot: &EdgeSnapshot, pool: &Name) -> Vec<AllocatedAddress> {
    let mut allocations = Vec::new();
    for (project_id, record) in &snapshot.projects {
        for (holder, allocation) in record.value.allocations() {
            if allocation.pool == *pool {
                allocations.push(AllocatedAddress {
                    project_id: *project_id,
                    holder,
                    address: allocation.address,
                });
            }
        }
    }
    allocations.sort_by_key(|allocation| allocation.address);
    allocations
}

fn allocation_view(allocation: AllocatedAddress) -> IpPoolAllocation {
    let holder = allocation.holder;
    let kind = match holder.kind {
        AddressKind::FloatingIp => "floating_ip",
        AddressKind::LoadBalancer => "load_balancer",
    };
    let mut view = IpPoolAllocation::default();
    view.address = allocation.address.to_string();
    view.project = holder.project.into();
    view.kind = kind.into();
    view.name = holder.name.into();
    view
}

fn pool_view(snapshot: &EdgeSnapshot, name: &Name, pool: &Pool) -> IpPool {
    let mut view = IpPool::default();
    view.name = name.to_string();
    view.ranges = pool.ranges.iter().map(PoolRange::to_string).collect();
    view.projects = pool.projects.values().map(Name::to_string).collect();
    view.projects.sort();
    view.all_projects = pool.all_projects;
    view.default = pool.default;
    view.node = pool.node.as_ref().map(Name::to_string);
    view.ports = pool
        .ports
        .iter()
        .map(|&(first, last)| node_ports::format_range(first, last))
        .collect();
    view.interface.clone_from(&pool.interface);
    view.size = pool
        .ranges
        .iter()
        .fold(0, |size: u32, range| size.saturating_add(range.size()));
    view.allocations = pool_allocations(snapshot, name)
        .into_iter()
        .map(allocation_view)
        .collect();
    // Several projects can hold a node's own address, so there may be more allocations than addresses.
    view.allocated = saturating_u32(view.allocations.len()).min(view.size);
    view.created_at = rfc3339(pool.created_at_ms);
    view
}

/// Validates a new or changed pool against the existing allocations and the other pools, and stores it in the
/// snapshot. If the pool is the default, all other pools stop being the default.
fn put_pool(snapshot: &mut EdgeSnapshot, name: &Name, pool: Pool) -> Result<IpPool, ApiError> {
    node_ports::check_pool(snapshot, name, &pool)?;
    let allocations = pool_allocations(snapshot, name);
    if let Some(omitted) = allocations
        .iter()
        .find(|allocation| !pool.contains(allocation.address))
    {
        let address = omitted.address;
        let project = &omitted.holder.project;
        return Err(precondition(format!(
            "the ranges omit {address}, which project `{project}` has allocated"
        ))
        .hint(format!(
            "keep it in a range, or release it with `hearth ip-pool release {name} {address}`"
        )));
    }

    let pools = &mut snapshot.pools.value.pools;
    for (other_name, other) in pools.iter_mut().filter(|(other, _)| *other != name) {
        if let Some(range) = other
            .ranges
            .iter()
            .find(|range| pool.ranges.iter().any(|new_range| new_range.overlaps(**range)))
        {
            let message = format!("the ranges overlap {range} of IP pool `{other_name}`");
            return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("choose other addresses"));
        }
        if pool.default {
            other.default = false;
        }
    }
    let view = pool_view(snapshot, name, &pool);
    snapshot.pools.value.pools.insert(name.clone(), pool);
    Ok(view)
}

/// Applies `edit` to a fresh snapshot and commits the pools together with the extra writes that `edit`
/// returns. Retries after a conflict.
///
/// Every allocation also rewrites the pools record, so the guard on that record fails if an address is
/// allocated while `edit` runs.
async fn commit<T>(
    app: &App,
    store: &Store,
    idempotent_request: IdempotentRequest<'_>,
    edit: impl Fn(&mut EdgeSnapshot) -> Result<(T, WriteSet), ApiError> + Send + Sync,
) -> Result<T, ApiError>
where
    T: Serialize + DeserializeOwned + Send + Sync,
{
    idempotent_request
        .run(|| async {
            let mut snapshot = store.edge(ALL_PROJECTS).await?;
            node_ports::drop_dangling_forwards(store, &mut snapshot).await?;
            let old_ranges = all_ranges(&snapshot);
            let (response, mut extra_writes) = edit(&mut snapshot)?;

            // Only the ranges that `edit` has added are checked against the private networks.
            let added: Vec<PoolRange> = all_ranges(&snapshot).difference(&old_ranges).copied().collect();
            let networks_guard = overlap::check_ranges(app, store, &added).await?;
            extra_writes.guards.extend(networks_guard);

            let write = idempotent_request
                .write_set(&response)?
                .and(pools_write(&snapshot.pools)?)
                .and(extra_writes);
            let committed = store.write_edge(write).await?;
            // After a conflict, `None` makes `run` call this closure again.
            Ok(committed.then_some(response))
        })
        .await
}

#[hearth_service::boxed]
pub async fn create(
    app: &App,
    ctx: &OpContext,
    request: &IpPoolCreate,
    key: &IdempotencyKey,
) -> Result<IpPool, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.ippool.set")?;
    let name = parse_name(&request.name)?;
    let pool = Pool {
        ranges: parse_ranges(app, &request.ranges)?,
        projects: resolve_projects(app, &request.projects, &Pool::default())?,
        all_projects: request.all_projects,
        default: request.default,
        interface: parse_interface(request.interface.as_deref().unwrap_or_default())?,
        created_at_ms: now_ms(),
        node: request.node.as_deref().map(parse_name).transpose()?,
        ports: node_ports::parse_ranges(&request.ports)?,
    };
    if let Some(node) = &pool.node {
        node_ports::check_node(store, node).await?;
    }
    let edit = |snapshot: &mut EdgeSnapshot| {
        let pools = &snapshot.pools.value.pools;
        let mut pool = pool.clone();
        if let Some(existing) = pools.get(&name) {
            // Creating the same pool again succeeds. Only the creation time may differ.
            pool.created_at_ms = existing.created_at_ms;
            if *existing != pool {
                let message = format!("IP pool `{name}` already exists with other settings");
                return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                    .hint("choose another name, or change it with `hearth ip-pool update`"));
            }
        } else if pools.len() >= MAX_POOLS {
            let message = format!("the cluster has reached its limit of {MAX_POOLS} IP pools");
            return Err(
                ApiError::new(ErrorKind::ResourceExhausted, message).hint("add ranges to a pool instead")
            );
        }
        Ok((put_pool(snapshot, &name, pool)?, WriteSet::default()))
    };
    let idempotent_request = IdempotentRequest::new(store, None, key, "create_ip_pool", request)?;
    commit(app, store, idempotent_request, edit).await
}

#[hearth_service::boxed]
pub async fn list(app: &App, ctx: &OpContext) -> Result<Vec<IpPool>, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.ippool.list")?;
    let snapshot = store.edge(ALL_PROJECTS).await?;
    let to_view = |(name, pool): (&Name, &Pool)| {
        let mut view = pool_view(&snapshot, name, pool);
        view.allocations.clear();
        view
    };
    Ok(snapshot.pools.value.pools.iter().map(to_view).collect())
}

/// Lists the pools that a project may allocate from, omitting the names and allocations of projects.
#[hearth_service::boxed]
pub async fn list_offered(app: &App, ctx: &OpContext, project: &str) -> Result<Vec<IpPool>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.ippool.list", project)?;
    let snapshot = scope.store.edge(ALL_PROJECTS).await?;
    let to_view = |(name, pool): (&Name, &Pool)| {
        let mut view = pool_view(&snapshot, name, pool);
        view.allocations.clear();
        view.projects.clear();
        view
    };
    let pools = snapshot.pools.value.pools.iter();
    Ok(pools
        .filter(|(_, pool)| pool.is_offered_to(scope.project.id))
        .map(to_view)
        .collect())
}

#[hearth_service::boxed]
pub async fn get(app: &App, ctx: &OpContext, name: &str) -> Result<IpPool, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.ippool.list")?;
    let snapshot = store.edge(ALL_PROJECTS).await?;
    let (name, pool) = find_pool(&snapshot, name)?;
    Ok(pool_view(&snapshot, &name, &pool))
}

#[hearth_service::boxed]
pub async fn update(
    app: &App,
    ctx: &OpContext,
    name: &str,
    request: &IpPoolUpdate,
    key: &IdempotencyKey,
) -> Result<IpPool, ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.ippool.set")?;
    let edit = |snapshot: &mut EdgeSnapshot| {
        let (name, mut pool) = find_pool(snapshot, name)?;
        if let Some(texts) = &request.ranges {
            pool.ranges = parse_ranges(app, texts)?;
        }
        if let Some(names) = &request.projects {
            pool.projects = resolve_projects(app, names, &pool)?;
        }
        if let Some(texts) = &request.ports {
            pool.ports = node_ports::parse_ranges(texts)?;
        }
        if let Some(text) = &request.interface {
            pool.interface = parse_interface(text)?;
        }
        pool.all_projects = request.all_projects.unwrap_or(pool.all_projects);
        pool.default = request.default.unwrap_or(pool.default);
        Ok((put_pool(snapshot, &name, pool)?, WriteSet::default()))
    };
    let idempotent_request = IdempotentRequest::new(store, None, key, "update_ip_pool", &(name, request))?;
    commit(app, store, idempotent_request, edit).await
}

#[hearth_service::boxed]
pub async fn delete(app: &App, ctx: &OpContext, name: &str, key: &IdempotencyKey) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.ippool.delete")?;
    let edit = |snapshot: &mut EdgeSnapshot| {
        let (name, _) = find_pool(snapshot, name)?;
        let allocated = pool_allocations(snapshot, &name).len();
        if allocated > 0 {
            return Err(precondition(format!(
                "IP pool `{name}` still has {allocated} allocated addresses"
            ))
            .hint(format!(
                "release them first; `hearth ip-pool show {name}` lists them"
            )));
        }
        snapshot.pools.value.pools.remove(&name);
        Ok(((), WriteSet::default()))
    };
    let idempotent_request = IdempotentRequest::new(store, None, key, "delete_ip_pool", &name)?;
    commit(app, store, idempotent_request, edit).await
}

/// Releases an address by deleting the floating IP or load balancer that holds it, even if its project no
/// longer exists.
pub async fn release(
    app: &App,
    ctx: &OpContext,
    name: &str,
    address: &str,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, "vmc.ippool.delete")?;
    let edit = |snapshot: &mut EdgeSnapshot| {
        let (name, pool) = find_pool(snapshot, name)?;
        let address = parse_address(address)?;
        let not_found = || {
            ApiError::new(
                ErrorKind::NotFound,
                format!("address `{address}` not found among those allocated from `{name}`"),
            )
            .hint(format!("`hearth ip-pool show {name}` lists them"))
        };
        let mut candidates = pool_allocations(snapshot, &name);
        candidates.retain(|allocation| allocation.address == address);

        // Several projects may hold a node's address. In that case, release it only from a project that was
        // deleted or is no longer offered the pool.
        if candidates.len() > 1 {
            candidates.retain(|allocation| {
                let id = allocation.project_id;
                !pool.is_offered_to(id) || app.authorizer().project_by_id(id).is_none()
            });
            if candidates.is_empty() {
                return Err(
                    precondition(format!("several projects hold {address}")).hint(format!(
                        "first run `hearth ip-pool update {name} --remove-project NAME`"
                    )),
                );
            }
        }

        let AllocatedAddress {
            project_id, holder, ..
        } = candidates.pop().ok_or_else(not_found)?;
        let before = snapshot.projects.get(&project_id).ok_or_else(not_found)?;
        let mut after = before.value.clone();
        match holder.kind {
            AddressKind::FloatingIp => {
                after.floating_ips.remove(&holder.name);
            }
            AddressKind::LoadBalancer => {
                after.load_balancers.remove(&holder.name);
            }
        }
        let project_writes = project_write(project_id, before, &after)?;
        Ok(((), project_writes))
    };
    let idempotent_request =
        IdempotentRequest::new(store, None, key, "release_ip_pool_address", &(name, address))?;
    commit(app, store, idempotent_request, edit).await
}
