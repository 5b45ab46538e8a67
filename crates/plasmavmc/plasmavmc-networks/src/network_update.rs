//! Validates and updates the options of a private network.
//!
//! Each VM record holds a copy of its network's options, which is how the VM's node receives them. An update
//! writes the network first and then the VMs one at a time. If it is interrupted, some VMs keep the old
//! options until the request is repeated.
//!
//! The closures of `IdempotentRequest::run` and `retry` return `None` after a conflicting write, and are then
//! called again on fresh state.

use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use iam_client::OpContext;
use plasmavmc_client::networks::{NetworkDetails, NetworkUpdate};
use plasmavmc_core::nic::MAX_SECONDARY_RANGES;
use plasmavmc_core::{Desired, Network};
use plasmavmc_store::records::{NetworkRecord, Port, VmRecord};
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_store::{WriteSet, keys, retry, unchanged};
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::error::invalid;
use plasmavmc_vms::network::draft;
use plasmavmc_vms::network::lookup::network_not_found;
use plasmavmc_vms::vm::nic;
use plasmavmc_vms::{App, Scope, wire};

use crate::network::check_unreserved;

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
            let record = networks.value.networks.get_mut(&name).ok_or_else(not_found)?;
            record.labels = labels::patched(&record.labels, &request.labels)?;
            if let Some(mtu) = request.mtu {
                record.options.mtu = draft::validate_mtu(mtu)?;
            }
            if let Some(ranges) = &request.secondary_ranges {
                record.options.secondary_ranges = parse_secondary_ranges(app, record.subnet, ranges)?;
            }
            let record = record.clone();

            // Find the VMs in the network, and check that each can take the new options.
            let (quota_revision, project_vms) = scope.store.vms_of(scope.project.id).await?;
            let mut members = Vec::new();
            for vm in &project_vms {
                if vm.desired != Desired::Deleted
                    && let Some(port) = updated_port(vm, &name, &record)
                {
                    check_vm(app, &scope, vm, &port).await?;
                    members.push(vm);
                }
            }

            // Write the network. Every VM creation writes the quota record, so the guard fails if `members`
            // misses a new VM.
            let guard = unchanged(&keys::quota(scope.project.id), quota_revision);
            let committed = scope
                .store
                .update_networks(scope.project.id, &networks, guard)
                .await?;
            if !committed {
                return Ok(None);
            }

            // Copy the options to the VMs. The response is stored last, so that an interrupted request runs
            // again when it is repeated.
            for vm in &members {
                refresh_vm_options(&scope, vm.id, &name).await?;
            }
            let member_names = members.iter().map(|vm| vm.name.to_string()).collect();
            let response = wire::network(&name, &record, member_names);
            let response_stored = idempotent_request.store_response(&response, Vec::new()).await?;
            Ok(response_stored.then_some(response))
        })
        .await
}

/// Returns the VM's port (its NIC) in `network` with the network's current options, or `None` if the VM is
/// not in that network.
fn updated_port(vm: &VmRecord, name: &Name, network: &NetworkRecord) -> Option<Port> {
    let mut ports = vm.ports().into_iter();
    let mut port = ports.find(|port| port.network_number() == Some(network.number))?;
    port.network = Some(network.to_vm_network(name));
    Some(port)
}

/// Checks that the VM's allowed addresses and its node are compatible with the updated port.
async fn check_vm(app: &App, scope: &Scope<'_>, vm: &VmRecord, port: &Port) -> Result<(), ApiError> {
    draft::check_addresses(app, port).map_err(|_| {
        let message = format!(
            "VM `{}` has allowed addresses in a range that would be removed",
            vm.name
        );
        ApiError::new(ErrorKind::FailedPrecondition, message).hint("remove them with `hearth vm nic update`")
    })?;
    nic::check_node(scope, vm, port).await
}

/// Copies the network's options into one VM's record.
async fn refresh_vm_options(scope: &Scope<'_>, vm: VmId, name: &Name) -> Result<(), ApiError> {
    let project = scope.project.id;
    retry("updating a NIC", || async {
        let networks = scope.store.networks(project).await?;
        let stored = scope.store.get::<VmRecord>(&keys::vm(project, vm)).await?;
        let (Some(network), Some(stored)) = (networks.value.networks.get(name), stored) else {
            // The network or the VM has been deleted.
            return Ok(Some(()));
        };
        let Some(port) = updated_port(&stored.value, name, network) else {
            // The VM has left the network.
            return Ok(Some(()));
        };
        let is_up_to_date = stored.value.ports().contains(&port);
        if is_up_to_date {
            return Ok(Some(()));
        }

        // Reapplying the VM's desired state increments its generation, so that its node acts on the change.
        let mut updated = DesiredState::current(&stored.value).apply_to(&stored.value);
        updated.set_port(port);
        let write_set = WriteSet {
            guards: vec![unchanged(&keys::networks(project), networks.revision)],
            writes: Vec::new(),
        };
        let committed = scope.store.change_desired(&stored, &updated, write_set).await?;
        Ok(committed.then_some(()))
    })
    .await
}
