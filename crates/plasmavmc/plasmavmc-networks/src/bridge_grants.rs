//! Validates the grants of a bridged network: the static ranges, IPv6 prefixes and trunk VLANs that VMs may
//! use.

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::bridges::BridgedNetworkConfig;
use plasmavmc_core::bridge::VLAN_RANGE;
use plasmavmc_core::bridged_port::{Grants, Ipv6Prefix, MAX_RANGES, MAX_TRUNK_VLANS};
use plasmavmc_store::network::bridge::BridgeRecord;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::{Store, keys};
use plasmavmc_vms::App;
use plasmavmc_vms::error::invalid;

use crate::edge::pool::parse_lan_range;

pub(crate) fn parse(app: &App, config: &BridgedNetworkConfig) -> Result<Grants, ApiError> {
    let requested = config.grants.clone().unwrap_or_default();
    if requested.static_ranges.len().max(requested.ipv6_prefixes.len()) > MAX_RANGES
        || requested.trunk_vlans.len() > MAX_TRUNK_VLANS
    {
        let limits = format!(
            "{MAX_RANGES} static ranges, {MAX_RANGES} IPv6 prefixes and {MAX_TRUNK_VLANS} trunk VLANs"
        );
        return Err(invalid(format!("a bridged network has at most {limits}")).hint("merge or remove some"));
    }
    if let Some(vlan) = requested
        .trunk_vlans
        .iter()
        .find(|vlan| !VLAN_RANGE.contains(vlan))
    {
        return Err(invalid(format!("invalid VLAN ID {vlan}")).hint("use 1 to 4094"));
    }
    if config.vlan.is_some() && !requested.trunk_vlans.is_empty() {
        return Err(invalid("a network on a VLAN cannot have trunks")
            .hint("offer the trunk VLANs on an untagged network"));
    }
    let mut grants = Grants {
        trunk_vlans: requested.trunk_vlans.iter().copied().collect(),
        ..Grants::default()
    };
    for text in &requested.ipv6_prefixes {
        let prefix = text
            .parse::<Ipv6Prefix>()
            .map_err(|error| invalid(error.to_string()).hint("write it like 2001:db8:1::/64"))?;
        grants.ipv6_prefixes.insert(prefix);
    }
    for text in &requested.static_ranges {
        let range = parse_lan_range(app, text)?;
        let hearth_assigns_ipv4 = config.addresses.is_some();
        if range.is_ipv4() && hearth_assigns_ipv4 {
            return Err(
                invalid("a network whose addresses Hearth assigns has no static IPv4 ranges")
                    .hint("projects can already choose addresses from its range"),
            );
        }
        if !range.is_ipv4() && grants.ipv6_prefixes.is_empty() {
            return Err(invalid(format!("the static range {range} needs IPv6"))
                .hint("give the LAN's IPv6 prefix too"));
        }
        grants.static_ranges.insert(range);
    }
    Ok(grants)
}

/// Fails if the new grants withdraw a static address that a VM uses.
///
/// Returns transaction guards that fail if an address in the network is claimed between this check and the
/// commit.
pub(crate) async fn check_withdrawn(
    store: &Store,
    bridge: &BridgeRecord,
    new: &Grants,
) -> Result<Vec<Compare>, ApiError> {
    let old = &bridge.settings.grants;
    if old.static_ranges.is_subset(&new.static_ranges) {
        return Ok(Vec::new());
    }

    // This read is made only for its revision. It comes before the check, so that the guards catch every
    // address that is claimed during or after the check.
    let (revision, _) = store.all_networks().await?;
    for claim in store.bridged_ports(bridge.number).await? {
        let Some(vm) = store
            .get::<VmRecord>(&keys::vm(claim.project_id, claim.vm))
            .await?
        else {
            continue;
        };
        let ports = [vm.value.ports(), vm.value.desired_ports()]
            .into_iter()
            .flatten()
            .filter(|port| port.network_number() == Some(bridge.number));
        if let Some(address) = ports
            .flat_map(|port| port.static_addresses())
            .find(|address| old.is_static(*address) && !new.is_static(*address))
        {
            let message = format!(
                "the static ranges omit {address}, which VM {}/{} has",
                vm.value.project, vm.value.name
            );
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message)
                .hint("keep it in a range, or delete that VM or NIC first"));
        }
    }

    let no_write_since_check = |prefix: &str| {
        Compare::mod_revision(format!("{prefix}{}/", bridge.number))
            .with_prefix()
            .less(revision + 1)
    };
    Ok(vec![
        no_write_since_check(keys::NETWORK_ADDRESSES),
        no_write_since_check(keys::STATIC_IPV6),
    ])
}
