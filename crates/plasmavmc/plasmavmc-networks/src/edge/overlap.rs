//! Keeps IP pools and the subnets of private networks apart.
//!
//! Every node of a private network takes its gateway's address, and so could not serve that address for any project. The
//! network's guests could reach no address of the pool. Overlaps that an earlier version has accepted stay.

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_core::edge::PoolRange;
use plasmavmc_store::edge::{POOLS, PoolsRecord};
use plasmavmc_store::records::NetworkRecord;
use plasmavmc_store::{Store, keys, unchanged};
use plasmavmc_vms::App;

/// The first of a network's subnets that overlaps one of the ranges, with that range.
fn overlap(network: &NetworkRecord, ranges: &[PoolRange]) -> Option<(String, PoolRange)> {
    let ipv6 = network.options.ipv6.map(|subnet| subnet.to_string());
    std::iter::once(network.subnet.to_string())
        .chain(ipv6)
        .find_map(|subnet| {
            let hosts: PoolRange = subnet.parse().ok()?;
            Some((subnet, *ranges.iter().find(|range| range.overlaps(hosts))?))
        })
}

/// Refuses a new network that overlaps a pool. Returns the guard that no pool has changed since.
pub(crate) async fn check_network(store: &Store, network: &NetworkRecord) -> Result<Compare, ApiError> {
    let stored = store.get::<PoolsRecord>(POOLS).await?;
    let mut pools = stored.iter().flat_map(|stored| stored.value.pools.values());
    // The pool is not named: it may be offered to other projects only.
    if let Some((subnet, range)) = pools.find_map(|pool| overlap(network, &pool.ranges)) {
        let message = format!("{subnet} overlaps {range} of an IP pool");
        return Err(ApiError::new(ErrorKind::AlreadyExists, message).hint("choose another subnet"));
    }
    Ok(unchanged(POOLS, stored.map_or(0, |stored| stored.revision)))
}

/// Refuses new ranges of a pool that overlap a private network. Returns the guard that no network has changed since.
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
        // Nobody could delete the network of a deleted project.
        let Some(project) = app.authorizer().project_by_id(project) else {
            continue;
        };
        for (name, network) in &record.networks {
            if let Some((subnet, range)) = overlap(network, ranges) {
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
            .of_prefix()
            .less(revision + 1),
    ))
}
