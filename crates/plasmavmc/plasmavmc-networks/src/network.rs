//! Creates, lists and deletes the private networks of a project.
//!
//! All networks of a project are stored in one record. A change runs in `IdempotentRequest::run`, whose
//! closure returns `None` after a conflicting write. `run` then calls the closure again on fresh state.

use std::collections::BTreeMap;

use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use iam_client::projects::{ResourceKind, is_open};
use plasmavmc_client::networks::{NetworkConfig, NetworkDetails};
use plasmavmc_core::Network;
use plasmavmc_store::db::deferred::NETWORKS;
use plasmavmc_store::network::NetworkNumberChange;
use plasmavmc_store::records::{NetworkOptions, NetworkRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{keys, unchanged};
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::error::invalid;
use plasmavmc_vms::network::draft;
use plasmavmc_vms::network::lookup::network_not_found;
use plasmavmc_vms::{App, wire};

use crate::edge::overlap;
use crate::network_deferred::{self, deletion_marker};
use crate::{network_ipv6, network_update};

/// Ranges that a private network may not overlap: loopback, link-local, multicast, and the reserved range
/// above multicast.
const RESERVED_RANGES: [&str; 4] = ["127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/8", "240.0.0.0/8"];

pub(super) fn parse_subnet(app: &App, text: &str) -> Result<Network, ApiError> {
    let invalid_subnet = || {
        invalid(format!("`{text}` is not a valid subnet"))
            .hint("use an IPv4 subnet from /16 to /29, such as 10.0.0.0/24")
    };
    let subnet: Network = text.parse().map_err(|_| invalid_subnet())?;
    if !(16..=29).contains(&subnet.prefix_length()) {
        return Err(invalid_subnet());
    }
    check_unreserved(app, subnet)?;
    Ok(subnet)
}

/// Fails if the subnet overlaps one of the project's other networks.
pub(super) fn check_free(subnet: Network, others: &BTreeMap<Name, NetworkRecord>) -> Result<(), ApiError> {
    if let Some((name, other)) = others.iter().find(|(_, other)| other.subnet.overlaps(subnet)) {
        let message = format!("{subnet} overlaps network `{name}` ({})", other.subnet);
        return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another subnet"));
    }
    Ok(())
}

/// The error for a request that names an existing network, but asks for another subnet or other options.
fn name_taken_error(name: &Name, existing: &NetworkRecord, subnet: Network) -> ApiError {
    let mut message = format!("network `{name}` already exists with subnet {}", existing.subnet);
    if existing.subnet == subnet {
        message.push_str(" and other options or labels");
    }
    ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another name")
}

/// Fails if `subnet` overlaps a reserved range, or one of the two ranges from which the cluster itself gives
/// addresses to guests.
pub(super) fn check_unreserved(app: &App, subnet: Network) -> Result<(), ApiError> {
    let config = app.config();
    let mut reserved: Vec<Network> = RESERVED_RANGES
        .iter()
        .filter_map(|text| text.parse().ok())
        .collect();
    reserved.extend([config.routed_network, config.user_network]);
    match reserved.iter().find(|reserved| reserved.overlaps(subnet)) {
        Some(reserved) => Err(
            invalid(format!("{subnet} overlaps the reserved range {reserved}"))
                .hint("choose another subnet; it may overlap the networks of other projects"),
        ),
        None => Ok(()),
    }
}

#[hearth_service::boxed]
pub async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &NetworkConfig,
    key: &IdempotencyKey,
) -> Result<NetworkDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.network.create", project)?;
    let name: Name = request
        .name
        .parse()
        .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
    let subnet = parse_subnet(app, &request.subnet)?;
    let requested_ipv6 = request.ipv6_subnet.as_deref();
    let options = NetworkOptions {
        ipv6: network_ipv6::parse_subnet(app, requested_ipv6)?,
        bridge: None,
        gateway: None,
        // An MTU of 0 means that none is set.
        mtu: draft::validate_mtu(request.mtu.unwrap_or(0))?,
        secondary_ranges: network_update::parse_secondary_ranges(app, subnet, &request.secondary_ranges)?,
    };
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    let idempotent_request = scope.idempotent_request(key, "create_network", request)?;
    network_deferred::delete_unused(scope.store, Some(scope.project.id)).await?;
    idempotent_request
        .run(|| async {
            let mut networks = scope.store.networks(scope.project.id).await?;
            let project_networks = &networks.value.networks;
            let existing = project_networks.get(&name);
            let mut others =
                network_deferred::unmarked(scope.store, scope.project.id, project_networks).await?;
            others.remove(&name);
            let mut options = options.clone();
            // A repeated request for an `auto` subnet has drawn a new random one, but must match the network.
            options.ipv6 = network_ipv6::reuse_existing_if_auto(options.ipv6, requested_ipv6, existing);
            if let Some(existing) = existing {
                // A request cannot name the gateway that a widened network has kept.
                options.gateway = existing.options.gateway;
                // Creating a network that already exists with the same settings succeeds.
                if existing.subnet == subnet
                    && existing.options == options
                    && existing.labels == request.labels
                {
                    let response = wire::network(&name, existing, Vec::new());
                    // It also cancels a deferred deletion, unless another network has taken the subnet.
                    check_free(subnet, &others)?;
                    let marker = deletion_marker(scope.project.id, &name, existing);
                    let mut write_set = idempotent_request.write_set(&response)?;
                    write_set
                        .guards
                        .push(unchanged(&keys::networks(scope.project.id), networks.revision));
                    write_set.writes.push(marker.cancel(NETWORKS));
                    let committed = scope.store.commit("keeping a network", write_set).await?;
                    return Ok(committed.then_some(response));
                }

                return Err(name_taken_error(&name, existing, subnet));
            }

            // The network is new. Check its subnets and the quota.
            check_free(subnet, &others)?;
            network_ipv6::check_free(options.ipv6, &others)?;
            let limits = scope.store.limits(scope.project.id).await?;
            limits.admit_one(ResourceKind::Networks, project_networks.len())?;

            // Choose a cluster-wide network number. If the store was restored from a backup, a number that
            // looks free may still be in use on a node. So all nodes must have reported since then.
            scope.store.check_all_reported().await?;
            let number = scope.store.free_network_number().await?.ok_or_else(|| {
                ApiError::new(
                    ErrorKind::ResourceExhausted,
                    "the cluster has reached its limit of 65535 networks",
                )
                .hint("delete unused networks")
            })?;

            // Store the network and claim its number in one transaction.
            let record = NetworkRecord {
                number,
                subnet,
                created_at_ms: now_ms(),
                options: options.clone(),
                labels: request.labels.clone(),
            };
            let response = wire::network(&name, &record, Vec::new());
            let mut write_set = idempotent_request.write_set(&response)?;
            let pools_unchanged = overlap::check_network(scope.store, &record).await?;
            write_set.guards.push(pools_unchanged);
            let project_not_being_deleted = is_open(scope.project.id);
            write_set.guards.push(project_not_being_deleted);
            networks.value.networks.insert(name.clone(), record);
            let claim = NetworkNumberChange::Claim(number);
            let committed = scope
                .store
                .write_networks(scope.project.id, &networks, claim, write_set)
                .await?;
            Ok(committed.then_some(response))
        })
        .await
}

/// Lists the project's networks, without the names of their VMs.
#[hearth_service::boxed]
pub async fn list(app: &App, ctx: &OpContext, project: &str) -> Result<Vec<NetworkDetails>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.network.list", project)?;
    let networks = scope.store.networks(scope.project.id).await?.value.networks;
    let items = networks
        .iter()
        .map(|(name, network)| wire::network(name, network, Vec::new()));
    Ok(items.collect())
}

#[hearth_service::boxed]
pub async fn get(
    app: &App,
    ctx: &OpContext,
    project: &str,
    network: &str,
) -> Result<NetworkDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.network.list", project)?;
    let networks = scope.store.networks(scope.project.id).await?.value.networks;
    let record = networks.iter().find(|(name, _)| name.as_str() == network);
    let (name, record) = record.ok_or_else(|| network_not_found(network, &scope.project.name))?;
    let (_, vms) = scope.store.vms_of(scope.project.id).await?;
    let members = vms.iter().filter(|vm| vm.is_in_network(record.number));
    let member_names = members.map(|vm| vm.name.to_string()).collect();
    let mut details = wire::network(name, record, member_names);
    let marker = deletion_marker(scope.project.id, name, record);
    details.delete_when_unused = scope.store.is_deferred(NETWORKS, &marker).await?;
    Ok(details)
}

/// Deletes a network. If a VM has a NIC in it, this fails, or with `when_unused` defers the deletion.
#[hearth_service::boxed]
pub async fn delete(
    app: &App,
    ctx: &OpContext,
    project: &str,
    network: &str,
    when_unused: bool,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.network.delete", project)?;
    let idempotent_request = scope.idempotent_request(key, "delete_network", &network)?;
    idempotent_request
        .run(|| async {
            let mut networks = scope.store.networks(scope.project.id).await?;
            let missing = || network_not_found(network, &scope.project.name);
            let name: Name = network.parse().map_err(|_| missing())?;
            let record = networks.value.networks.remove(&name).ok_or_else(missing)?;
            let (quota_revision, vms) = scope.store.vms_of(scope.project.id).await?;
            let vm_count = vms.iter().filter(|vm| vm.is_in_network(record.number)).count();
            if vm_count > 0 && when_unused {
                let mut write_set = idempotent_request.write_set(&())?;
                write_set.writes.push(deletion_marker(scope.project.id, &name, &record).write(NETWORKS)?);
                let committed = scope.store.commit("marking a network for deletion", write_set).await?;
                return Ok(committed.then_some(()));
            }
            if vm_count > 0 {
                let message = format!("network `{network}` still has {vm_count} VMs");
                return Err(
                    ApiError::new(ErrorKind::FailedPrecondition, message).hint(format!(
                        "move them to another network or delete them first; `hearth network show {network}` lists them"
                    )),
                );
            }
            let mut write_set = idempotent_request.write_set(&())?;

            // Every VM creation writes the project's quota record, so this guard fails if a VM was created
            // after the check above.
            write_set
                .guards
                .push(unchanged(&keys::quota(scope.project.id), quota_revision));
            let release = NetworkNumberChange::Release(record.number);
            let committed = scope
                .store
                .write_networks(scope.project.id, &networks, release, write_set)
                .await?;
            Ok(committed.then_some(()))
        })
        .await
}
