//! Rules for IP pools that share a node's own address, and for the ports that projects may forward from it.

use hearth_node::roles::ROLES;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_client::edge::{NODE_ADDRESS_FEATURE, TransportProtocol};
use plasmavmc_store::Store;
use plasmavmc_store::network::edge::{Allocation, EdgeSnapshot, Forward, Pool};
use plasmavmc_vms::error::invalid;

use super::project::{ProjectAddresses, precondition};

const MAX_RANGES: usize = 64;
/// Port ranges that a node needs, each with what uses it. The ports of Hearth's own services, which are
/// listed in [`ROLES`], are reserved too. Apart from these checks, a node does not forward a port on which a
/// local program listens.
const RESERVED_PORTS: [((u16, u16), &str); 3] = [
    ((22, 22), "SSH"),
    ((14_789, 14_790), "the overlay"),
    ((61_000, 65_535), "load balancers"),
];
/// TCP ports from this one up cannot be forwarded, because the target of a migration listens on an ephemeral
/// port.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

pub(super) fn format_range(first: u16, last: u16) -> String {
    if first == last {
        first.to_string()
    } else {
        format!("{first}-{last}")
    }
}

/// Parses `PORT` or `FIRST-LAST`.
fn parse_range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: u16 = first.parse().ok()?;
    let last: u16 = last.parse().ok()?;
    if first == 0 || first > last {
        return None;
    }
    Some((first, last))
}

/// Fails if the node itself needs one of the ports from `first` to `last`.
fn check_unreserved(first: u16, last: u16) -> Result<(), ApiError> {
    let reserved_error = |port: u16, user: &str| {
        invalid(format!("port {port} of a node is reserved for {user}"))
            .hint("grant ports or ranges without it")
    };
    for ((from, to), user) in RESERVED_PORTS {
        if from <= last && first <= to {
            return Err(reserved_error(from.max(first), user));
        }
    }
    for role in ROLES {
        for port in role.ports {
            if (first..=last).contains(&port.standard) {
                return Err(reserved_error(port.standard, role.name));
            }
        }
    }
    Ok(())
}

/// Parses ports and port ranges into sorted, inclusive ranges. Fails if one includes a reserved port.
pub(super) fn parse_ranges(texts: &[String]) -> Result<Vec<(u16, u16)>, ApiError> {
    if texts.len() > MAX_RANGES {
        return Err(invalid(format!("an IP pool has at most {MAX_RANGES} port ranges")).hint("merge some"));
    }
    let mut ranges = Vec::new();
    for range_text in texts {
        let (first, last) = parse_range(range_text).ok_or_else(|| {
            invalid(format!("`{range_text:.40}` is not a port or a port range"))
                .hint("write it like 443 or 9000-9099")
        })?;
        check_unreserved(first, last)?;
        ranges.push((first, last));
    }
    ranges.sort_unstable();
    ranges.dedup();
    Ok(ranges)
}

/// Fails unless the node exists and can forward ports of its own address. The agents of all nodes with routed
/// networking must support this too, because the target VM may run on any of them.
pub(super) async fn check_node(store: &Store, name: &Name) -> Result<(), ApiError> {
    let nodes = store.nodes().await?;
    if !nodes.iter().any(|node| node.name == *name) {
        return Err(invalid(format!("node `{name}` not found")).hint("list nodes with `hearth node list`"));
    }
    let mut involved = nodes
        .iter()
        .filter(|node| node.name == *name || node.info.value.is_routed());
    match involved.find(|node| !node.info.value.features.contains(NODE_ADDRESS_FEATURE)) {
        Some(node) => Err(precondition(format!(
            "the agent of node {} cannot forward ports of a node's address",
            node.name
        ))
        .hint("run it as root")),
        None => Ok(()),
    }
}

/// Validates the `node` and `ports` of a new or changed pool. The ports must still cover every existing
/// forward.
pub(super) fn check_pool(snapshot: &EdgeSnapshot, name: &Name, pool: &Pool) -> Result<(), ApiError> {
    let has_ports = !pool.ports.is_empty();
    if pool.node.is_some() != has_ports {
        return Err(invalid("`node` and `ports` need each other")
            .hint("give both for a node's own address, and neither for other addresses"));
    }
    let is_node_pool = pool.node.is_some();
    if !is_node_pool {
        return Ok(());
    }
    let is_one_ipv4_address = matches!(pool.ranges.as_slice(), [only] if only.is_ipv4() && only.size() == 1);
    if !is_one_ipv4_address || pool.interface.is_some() {
        return Err(
            invalid("the pool of a node has one IPv4 address and no interface")
                .hint("give an address from `ip address` on that node"),
        );
    }
    for record in snapshot.projects.values().map(|record| &record.value) {
        let ips = record
            .floating_ips
            .values()
            .filter(|ip| ip.allocation.pool == *name);
        if let Some(forward) = ips
            .flat_map(|ip| &ip.forwards)
            .find(|forward| !pool.allows_forward(forward))
        {
            let message = format!(
                "the ports omit {}, which project `{}` forwards",
                format_range(forward.port, forward.last_port),
                record.project
            );
            return Err(precondition(message).hint("keep it, or delete that forward first"));
        }
    }
    Ok(())
}

impl ProjectAddresses {
    /// Validates a new forward on a node's address. The snapshot must include the addresses of all projects.
    pub(super) fn check_node_forward(&self, allocation: &Allocation, new: &Forward) -> Result<(), ApiError> {
        let name = &allocation.pool;
        let ports = format_range(new.port, new.last_port);
        let pool = self.snapshot.pools.value.pools.get(name);
        if !pool.is_some_and(|pool| pool.is_offered_to(self.id) && pool.allows_forward(new)) {
            return Err(invalid(format!(
                "IP pool `{name}` does not grant port {ports} to this project"
            ))
            .hint("`hearth ip-pool list` shows its ports"));
        }
        if new.protocol == TransportProtocol::Tcp && new.last_port >= FIRST_EPHEMERAL_PORT {
            return Err(invalid(format!(
                "a node's TCP ports from {FIRST_EPHEMERAL_PORT} are reserved for migrations"
            ))
            .hint("choose a lower port"));
        }

        let taken_by_other_project = self
            .snapshot
            .projects
            .iter()
            .filter(|(id, _)| **id != self.id)
            .flat_map(|(_, record)| record.value.floating_ips.values())
            .filter(|ip| ip.allocation.address == allocation.address)
            .flat_map(|ip| &ip.forwards)
            .any(|old| old.overlaps(new));
        if taken_by_other_project {
            let message = format!(
                "{}:{ports} of {} is taken by another project",
                new.protocol, allocation.address
            );
            return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another port"));
        }
        Ok(())
    }
}

/// Removes from the snapshot the forwards on node addresses whose VM or NIC no longer exists, so that their
/// ports can be reused.
pub(super) async fn drop_dangling_forwards(
    store: &Store,
    snapshot: &mut EdgeSnapshot,
) -> Result<(), ApiError> {
    for (project, record) in &mut snapshot.projects {
        for ip in record.value.floating_ips.values_mut() {
            if !ip.allocation.is_node_address || ip.forwards.is_empty() {
                continue;
            }
            let (_, vms) = store.vms_of(*project).await?;
            ip.forwards.retain(|forward| {
                vms.iter()
                    .filter(|vm| vm.id == forward.target.vm)
                    .filter_map(plasmavmc_hub::edge::VmSummary::from_record)
                    .any(|vm| vm.has_nic(forward.target))
            });
        }
    }
    Ok(())
}
