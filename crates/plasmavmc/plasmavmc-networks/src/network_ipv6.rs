//! Chooses and validates the IPv6 subnet of a private network.

use std::collections::BTreeMap;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_core::Subnet6;
use plasmavmc_core::trace::FOREIGN_METADATA;
use plasmavmc_store::records::NetworkRecord;
use plasmavmc_vms::App;
use plasmavmc_vms::error::invalid;

/// The request value that selects a random subnet.
const AUTO: &str = "auto";

/// Parses or generates the requested subnet.
///
/// Only unique local subnets are accepted, because every node assigns itself the subnet's gateway address. In
/// a global subnet, that would hide the real owner of the address from the node.
pub(super) fn parse_subnet(app: &App, requested: Option<&str>) -> Result<Option<Subnet6>, ApiError> {
    let subnet = match requested {
        None => return Ok(None),
        Some(AUTO) => Subnet6::unique_local(rand::random()),
        Some(text) => {
            let parsed = text
                .parse::<Subnet6>()
                .ok()
                .filter(|subnet| subnet.is_unique_local());
            parsed.ok_or_else(|| {
                invalid(format!("`{text}` is not a valid IPv6 subnet"))
                    .hint("use a /64 within fd00::/8, such as fd20:1:2:3::/64, or `auto`")
            })?
        }
    };
    // A node may itself be a VM in a public cloud, and must still reach that cloud's metadata service.
    let contains_metadata_address = FOREIGN_METADATA.iter().any(|address| subnet.contains(*address));
    if contains_metadata_address || app.config().routed_network6 == Some(subnet) {
        return Err(invalid(format!("{subnet} is reserved")).hint("choose another IPv6 subnet, or `auto`"));
    }
    Ok(Some(subnet))
}

/// Returns the existing network's subnet if the request was `auto`, and `subnet` otherwise. A repeated `auto`
/// request therefore matches the existing network.
pub(super) fn reuse_existing_if_auto(
    subnet: Option<Subnet6>,
    requested: Option<&str>,
    existing: Option<&NetworkRecord>,
) -> Option<Subnet6> {
    match existing {
        Some(network) if requested == Some(AUTO) => network.options.ipv6.or(subnet),
        _ => subnet,
    }
}

/// Fails if another network of the project already uses the subnet.
pub(super) fn check_free(
    subnet: Option<Subnet6>,
    networks: &BTreeMap<Name, NetworkRecord>,
) -> Result<(), ApiError> {
    let Some(subnet) = subnet else { return Ok(()) };
    match networks
        .iter()
        .find(|(_, network)| network.options.ipv6 == Some(subnet))
    {
        Some((name, _)) => Err(ApiError::new(
            ErrorKind::AlreadyExists,
            format!("network `{name}` already has {subnet}"),
        )
        .hint("choose another IPv6 subnet, or `auto`")),
        None => Ok(()),
    }
}
