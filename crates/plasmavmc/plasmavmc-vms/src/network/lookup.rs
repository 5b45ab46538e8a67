//! Looks up the network and the security groups that a NIC request refers to.

use std::collections::BTreeSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_core::MAX_SECURITY_GROUPS;
use plasmavmc_store::records::VmNetwork;
use plasmavmc_store::{WriteSet, keys, unchanged};

use super::bridged;
use crate::Scope;
use crate::error::invalid;

/// Parses the requested security group names and checks their number.
pub fn group_names(requested: &[String]) -> Result<BTreeSet<Name>, ApiError> {
    if requested.len() > MAX_SECURITY_GROUPS {
        let message = format!("too many security groups for one VM: {}", requested.len());
        return Err(invalid(message).hint(format!("use at most {MAX_SECURITY_GROUPS}")));
    }
    let names = requested
        .iter()
        .map(|name| name.parse::<Name>().map_err(|error| invalid(error.to_string())));
    names.collect()
}

/// Fails if one of the security groups does not exist. The transaction that adds the VM to them checks this
/// again.
pub async fn check_groups(scope: &Scope<'_>, groups: &BTreeSet<Name>) -> Result<(), ApiError> {
    for name in groups {
        let group = scope.store.security_group(scope.project.id, name).await?;
        if group.is_none() {
            return Err(security_group_not_found(name.as_str(), &scope.project.name));
        }
    }
    Ok(())
}

pub fn security_group_not_found(group: &str, project: &Name) -> ApiError {
    let message = format!("security group `{group}` not found in project `{project}`");
    ApiError::new(ErrorKind::NotFound, message).hint(
        "list security groups with `hearth security-group list`, \
         or create one with `hearth security-group create`",
    )
}

pub fn network_not_found(network: &str, project: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("network `{network}` not found in project `{project}`"),
    )
    .hint(
        "list networks with `hearth network list` and `hearth bridge list`, \
         or create one with `hearth network create`",
    )
}

/// Looks up a private or bridged network by name. Also returns a guard that fails if the network changes.
/// Returns `None` if no network is named.
pub async fn network(
    scope: &Scope<'_>,
    network: Option<&str>,
) -> Result<Option<(VmNetwork, WriteSet)>, ApiError> {
    let Some(requested) = network else { return Ok(None) };
    let networks = scope.store.networks(scope.project.id).await?;
    let private = networks
        .value
        .networks
        .iter()
        .find(|(name, _)| name.as_str() == requested);
    let Some((name, record)) = private else {
        let Some(bridged) = bridged::find_offered(scope, requested).await? else {
            return Err(network_not_found(requested, &scope.project.name));
        };
        return Ok(Some(bridged));
    };
    let network = record.to_vm_network(name);
    let guard = WriteSet::from_guards(vec![unchanged(
        &keys::networks(scope.project.id),
        networks.revision,
    )]);
    Ok(Some((network, guard)))
}
