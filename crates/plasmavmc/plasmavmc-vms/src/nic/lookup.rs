//! Looks up the network and the security groups that a NIC request refers to.

use std::collections::BTreeSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_core::MAX_SECURITY_GROUPS;
use plasmavmc_store::records::VmNetwork;
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::{keys, unchanged};

use crate::Scope;
use crate::vm::invalid;

/// Parses the requested security group names and checks their number.
pub fn group_names(asked: &[String]) -> Result<BTreeSet<Name>, ApiError> {
    if asked.len() > MAX_SECURITY_GROUPS {
        let message = format!("too many security groups for one VM: {}", asked.len());
        return Err(invalid(message).hint(format!("use at most {MAX_SECURITY_GROUPS}")));
    }
    let names = asked
        .iter()
        .map(|name| name.parse::<Name>().map_err(|error| invalid(error.to_string())));
    names.collect()
}

/// Fails if one of the security groups does not exist. The transaction that adds the VM to them checks this
/// again.
pub async fn check_groups(scope: &Scope<'_>, groups: &BTreeSet<Name>) -> Result<(), ApiError> {
    for name in groups {
        if scope
            .store
            .security_group(scope.project.id, name)
            .await?
            .is_none()
        {
            return Err(no_group(name.as_str(), &scope.project.name));
        }
    }
    Ok(())
}

pub fn no_group(group: &str, project: &Name) -> ApiError {
    let message = format!("security group `{group}` not found in project `{project}`");
    ApiError::new(ErrorKind::NotFound, message).hint(
        "list security groups with `hearth security-group list`, or create one with `hearth security-group create`",
    )
}

pub fn no_network(network: &str, project: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("network `{network}` not found in project `{project}`"),
    )
    .hint("list networks with `hearth network list` and `hearth bridge list`, or create one with `hearth network create`")
}

/// Looks up a private or bridged network by name. Also returns a guard that fails if the network changes.
/// Returns `None` if no network is named.
pub async fn network(
    scope: &Scope<'_>,
    network: Option<&str>,
) -> Result<Option<(VmNetwork, WriteSet)>, ApiError> {
    let Some(asked) = network else { return Ok(None) };
    let networks = scope.store.networks(scope.project.id).await?;
    let found = networks
        .value
        .networks
        .iter()
        .find(|(name, _)| name.as_str() == asked);
    let Some((name, record)) = found else {
        let bridged = super::bridged::offered(scope, asked).await?;
        return bridged
            .map(Some)
            .ok_or_else(|| no_network(asked, &scope.project.name));
    };
    let network = record.of_vm(name);
    let guard = WriteSet {
        guards: vec![unchanged(&keys::networks(scope.project.id), networks.revision)],
        writes: Vec::new(),
    };
    Ok(Some((network, guard)))
}
