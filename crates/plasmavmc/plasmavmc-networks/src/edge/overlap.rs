//! Prevents IP pools from overlapping the subnets of private networks.
//!
//! Every node of a private network assigns itself the network's gateway address. If that address were also in
//! a pool, no node could forward it to the project that allocates it. In addition, the network's guests could
//! not reach the pool addresses that lie in their own subnet.
//!
//! Only new networks and newly added ranges are checked, so overlaps that an earlier version accepted remain.

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_core::edge::PoolRange;
use plasmavmc_store::network::edge::{POOLS, PoolsRecord};
use plasmavmc_store::records::NetworkRecord;
use plasmavmc_store::{Store, keys, unchanged};
use plasmavmc_vms::App;

/// Returns the first subnet of the network that overlaps one of `ranges`, together with that range.
fn find_overlap(network: &NetworkRecord, ranges: &[PoolRange]) -> Option<(String, PoolRange)> {
    let mut subnets = vec![network.subnet.to_string()];
    if let Some(subnet) = network.options.ipv6 {
        subnets.push(subnet.to_string());
    }
    for subnet in subnets {
        // The text form converts a subnet of either IP version to a range.
        if let Ok(hosts) = subnet.parse::<PoolRange>()
            && let Some(overlapping) = ranges.iter().find(|range| range.overlaps(hosts))
        {
            return Some((subnet, *overlapping));
        }
    }
    None
}

/// Fails if a new or widened network overlaps a pool. Returns a transaction guard that fails if the pools change before
/// the commit.
pub(crate) async fn check_network(store: &Store, network: &NetworkRecord) -> Result<Compare, ApiError> {
    let stored = store.get::<PoolsRecord>(POOLS).await?;
    let mut pools = stored.iter().flat_map(|stored| stored.value.pools.values());
    // The error does not name the pool, which may be offered only to other projects.
    if let Some((subnet, range)) = pools.find_map(|pool| find_overlap(network, &pool.ranges)) {
        let message = format!("{subnet} overlaps {range} of an IP pool");
        return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another subnet"));
    }
    Ok(unchanged(POOLS, stored.map_or(0, |stored| stored.revision)))
}

/// Fails if a pool's new ranges overlap a private network. Returns a transaction guard that fails if any
/// network is written before the commit. Without new ranges, no guard is needed.
pub(super) async fn check_ranges(
    app: &App,
    store: &Store,
    ranges: &[PoolRange],
) -> Result<Option<Compare>, ApiError> {
    if ranges.is_empty() {
        return Ok(None);
    }
    let (revision, projects) = store.all_networks().await?;
    for (project, record) in projects {
        // Ignore the networks of a deleted project, because no user could delete them to resolve the
        // conflict.
        let Some(project) = app.authorizer().project_by_id(project) else {
            continue;
        };
        for (name, network) in &record.networks {
            if let Some((subnet, range)) = find_overlap(network, ranges) {
                let message = format!(
                    "{range} overlaps network `{name}` ({subnet}) of project `{}`",
                    project.name
                );
                return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                    .hint("choose other addresses, or delete that network"));
            }
        }
    }
    Ok(Some(
        Compare::mod_revision(keys::NETWORKS)
            .with_prefix()
            .less(revision + 1),
    ))
}
