//! Validates and updates the subnets and options of a private network.
//!
//! Each VM record holds a copy of its network's settings, which is how the VM's node receives them. An update
//! writes the network first and then the VMs one at a time. If it is interrupted, the sweep updates the rest.
//!
//! The closure of `IdempotentRequest::run` returns `None` after a conflicting write, and is then called again
//! on fresh state.

use std::collections::BTreeMap;

use feature_tables::tables::plasmavmc::KEPT_GATEWAYS;
use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::networks::{NetworkDetails, NetworkUpdate};
use plasmavmc_core::nic::MAX_SECONDARY_RANGES;
use plasmavmc_core::{Desired, Network};
use plasmavmc_store::records::{NetworkRecord, NetworksRecord, VmRecord};
use plasmavmc_store::{keys, unchanged};
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::error::{invalid, precondition};
use plasmavmc_vms::network::draft;
use plasmavmc_vms::network::lookup::network_not_found;
use plasmavmc_vms::vm::nic;
use plasmavmc_vms::{App, Scope, wire};

use crate::edge::overlap;
use crate::network::{self, check_unreserved};
use crate::network_ipv6;

/// Parses and validates the secondary ranges of a network whose primary subnet is `subnet`.
pub(super) fn parse_secondary_ranges(
    app: &App,
    subnet: Network,
    texts: &[String],
) -> Result<Vec<Network>, ApiError> {
    if texts.len() > MAX_SECONDARY_RANGES {
        return Err(invalid(format!(
            "a network can have at most {MAX_SECONDARY_RANGES} secondary ranges"
        ))
        .hint("use fewer and wider ranges"));
    }
    let mut ranges: Vec<Network> = Vec::new();
    for text in texts {
        let range: Network = text.parse().map_err(|_| {
            invalid(format!("`{text:.60}` is not a valid secondary range"))
                .hint("use an IPv4 range from /8 to /30, such as 10.244.0.0/16")
        })?;
        check_unreserved(app, range)?;
        if let Some(other) = ranges.iter().chain([&subnet]).find(|other| other.overlaps(range)) {
            return Err(invalid(format!(
                "the secondary range {range} overlaps {other} of the same network"
            ))
            .hint("choose another range"));
        }
        ranges.push(range);
    }
    Ok(ranges)
}

pub async fn update(
    app: &App,
    ctx: &OpContext,
    project: &str,
    network: &str,
    request: &NetworkUpdate,
    key: &IdempotencyKey,
) -> Result<NetworkDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.network.update", project)?;
    let idempotent_request = scope.idempotent_request(key, "update_network", &(network, request))?;
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    let not_found = || network_not_found(network, &scope.project.name);
    let name: Name = network.parse().map_err(|_| not_found())?;
    idempotent_request
        .run(|| async {
            let mut networks = scope.store.networks(scope.project.id).await?;
            let old = networks.value.networks.remove(&name).ok_or_else(not_found)?;
            let (quota_revision, mut members) = scope.store.vms_of(scope.project.id).await?;
            members.retain(|vm| vm.is_in_network(old.number));
            let record = changed_network(app, &old, request, &networks.value.networks)?;
            if !members.is_empty() {
                check_keeps_addresses(&name, &old, &record)?;
            }
            if record.options.gateway.is_some() {
                scope.require(&KEPT_GATEWAYS).await?;
            }
            networks.value.networks.insert(name.clone(), record.clone());
            members.retain(|vm| vm.desired != Desired::Deleted);
            for vm in &members {
                check_vm(app, &scope, vm, record.number, &networks.value).await?;
            }

            // Write the network. Every VM creation and NIC change writes the quota record, so the guard fails
            // if `members` misses a VM.
            let mut guards = vec![unchanged(&keys::quota(scope.project.id), quota_revision)];
            if record.subnet != old.subnet || record.options.ipv6 != old.options.ipv6 {
                guards.push(overlap::check_network(scope.store, &record).await?);
            }
            let committed = scope
                .store
                .update_networks(scope.project.id, &networks, guards)
                .await?;
            if !committed {
                return Ok(None);
            }
            scope.store.fail_points().reach("network.updated").await;

            // Copy the settings to the VMs. The response is stored last, so that an interrupted request runs
            // again when it is repeated.
            for vm in &members {
                scope.store.refresh_network_copies(vm).await?;
            }
            let member_names = members.iter().map(|vm| vm.name.to_string()).collect();
            let response = wire::network(&name, &record, member_names);
            let response_stored = idempotent_request.store_response(&response, Vec::new()).await?;
            Ok(response_stored.then_some(response))
        })
        .await
}

/// Returns the network with the request applied. `others` are the project's other networks.
fn changed_network(
    app: &App,
    old: &NetworkRecord,
    request: &NetworkUpdate,
    others: &BTreeMap<Name, NetworkRecord>,
) -> Result<NetworkRecord, ApiError> {
    let mut record = old.clone();
    record.labels = labels::patched(&old.labels, &request.labels)?;
    if let Some(mtu) = request.mtu {
        record.options.mtu = draft::validate_mtu(mtu)?;
    }
    if let Some(text) = &request.subnet {
        let subnet = network::parse_subnet(app, text)?;
        network::check_free(subnet, others)?;
        let keeps_gateway = subnet.includes(old.subnet) && subnet.gateway() != old.gateway();
        record.subnet = subnet;
        record.options.gateway = keeps_gateway.then(|| old.gateway());
    }
    if request.subnet.is_some() || request.secondary_ranges.is_some() {
        let old_ranges: Vec<String> = old
            .options
            .secondary_ranges
            .iter()
            .map(Network::to_string)
            .collect();
        let ranges = request.secondary_ranges.as_ref().unwrap_or(&old_ranges);
        record.options.secondary_ranges = parse_secondary_ranges(app, record.subnet, ranges)?;
    }
    if let requested @ Some(_) = request.ipv6_subnet.as_deref() {
        let subnet = network_ipv6::parse_subnet(app, requested)?;
        record.options.ipv6 = network_ipv6::reuse_existing_if_auto(subnet, requested, Some(old));
        network_ipv6::check_free(record.options.ipv6, others)?;
    }
    Ok(record)
}

/// Fails if the change takes addresses away from the NICs that the network has.
fn check_keeps_addresses(name: &Name, old: &NetworkRecord, new: &NetworkRecord) -> Result<(), ApiError> {
    let move_hint = "first move the NICs to another network with `hearth vm nic update`";
    if !new.subnet.includes(old.subnet) {
        let message = format!(
            "network `{name}` has NICs, and {} does not contain its subnet {}",
            new.subnet, old.subnet
        );
        return Err(precondition(message).hint(format!("choose a wider subnet, or {move_hint}")));
    }
    if let Some(subnet) = old
        .options
        .ipv6
        .filter(|subnet| new.options.ipv6 != Some(*subnet))
    {
        return Err(
            precondition(format!("network `{name}` has NICs in its IPv6 subnet {subnet}")).hint(move_hint),
        );
    }
    Ok(())
}

/// Checks that the VM's allowed addresses and its node suit the updated network with this `number`.
async fn check_vm(
    app: &App,
    scope: &Scope<'_>,
    vm: &VmRecord,
    number: u16,
    networks: &NetworksRecord,
) -> Result<(), ApiError> {
    let mut ports = vm.ports();
    ports.extend(vm.nics.pending.iter().cloned());
    for port in ports.iter().filter(|port| port.network_number() == Some(number)) {
        let port = port.in_current_network(networks);
        draft::check_addresses(app, &port).map_err(|_| {
            let message = format!(
                "VM `{}` has allowed addresses in a range that would be removed",
                vm.name
            );
            ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("remove them with `hearth vm nic update`")
        })?;
        nic::check_node(scope, vm, &port).await?;
    }
    Ok(())
}
