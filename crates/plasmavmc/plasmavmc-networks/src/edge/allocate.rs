//! Chooses the pool and the address of a new floating IP or load balancer.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::projects::ResourceKind;
use plasmavmc_client::edge::AddressKind;
use plasmavmc_store::network::edge::{Allocation, Pool};
use plasmavmc_store::time::now_ms;
use plasmavmc_vms::error::invalid;

use super::project::{ProjectAddresses, precondition};

const LIST_HINT: &str = "list the project's pools with `hearth ip-pool list`";

/// The pool and address that a request asks for. Either may be left for the server to choose.
#[derive(Clone, Copy)]
pub(super) struct AddressRequest<'a> {
    pool: Option<&'a str>,
    address: Option<IpAddr>,
}

pub(super) fn parse_address(text: &str) -> Result<IpAddr, ApiError> {
    text.parse()
        .map_err(|_| invalid(format!("`{text:.64}` is not an IP address")).hint("write it like 192.0.2.10"))
}

impl<'a> AddressRequest<'a> {
    pub(super) fn new(pool: Option<&'a str>, address: Option<&str>) -> Result<Self, ApiError> {
        let address = address.map(parse_address).transpose()?;
        Ok(Self { pool, address })
    }

    /// Returns whether an existing allocation matches the requested pool and address.
    pub(super) fn is_satisfied_by(self, allocation: &Allocation) -> bool {
        self.pool.is_none_or(|pool| pool == allocation.pool.as_str())
            && self.address.is_none_or(|address| address == allocation.address)
    }
}

impl ProjectAddresses {
    /// Checks the project's quota and picks a free address.
    ///
    /// The snapshot must include the addresses of all projects; see
    /// [`super::project::AddressChange::allocating`].
    pub(super) fn allocate(
        &self,
        kind: AddressKind,
        request: AddressRequest<'_>,
    ) -> Result<Allocation, ApiError> {
        let (resource, used) = match kind {
            AddressKind::FloatingIp => (ResourceKind::FloatingIps, self.record.floating_ips.len()),
            AddressKind::LoadBalancer => (ResourceKind::LoadBalancers, self.record.load_balancers.len()),
        };
        self.limits.admit_one(resource, used)?;

        let (name, pool) = self.choose_pool(request)?;
        // A pool that names a node consists of that node's own address.
        let is_node_address = pool.node.is_some();
        if is_node_address && resource == ResourceKind::LoadBalancers {
            return Err(precondition(format!(
                "IP pool `{name}` is a node's own address, which takes only port forwards"
            ))
            .hint("choose another pool with `--pool`"));
        }

        // An ordinary address has one holder in the cluster. A node's own address can be held once by each
        // project, so only this project's allocations make it unavailable.
        let mut taken: BTreeSet<IpAddr> = BTreeSet::new();
        for (project_id, record) in &self.snapshot.projects {
            if is_node_address && *project_id != self.id {
                continue;
            }
            taken.extend(
                record
                    .value
                    .allocations()
                    .values()
                    .map(|allocation| allocation.address),
            );
        }

        let address = match request.address {
            Some(address) if !pool.contains(address) => {
                return Err(invalid(format!("{address} is not in IP pool `{name}`")).hint(LIST_HINT));
            }
            Some(address) if taken.contains(&address) => {
                let message = format!("{address} is already allocated");
                return Err(ApiError::new(ErrorKind::AlreadyExists, message)
                    .hint("omit the address to get a free one"));
            }
            Some(address) => address,
            None => {
                let first_free = pool.ranges.iter().find_map(|range| range.first_free(&taken));
                first_free.ok_or_else(|| {
                    ApiError::new(
                        ErrorKind::ResourceExhausted,
                        format!("IP pool `{name}` has no free address"),
                    )
                    .hint("release an address, or ask an administrator to add a range")
                })?
            }
        };
        Ok(Allocation {
            address,
            pool: name.clone(),
            is_node_address,
            created_at_ms: now_ms(),
        })
    }

    /// Chooses among the pools that are offered to the project: the named pool, else the pool of the
    /// requested address, else the only pool, else the default pool.
    fn choose_pool(&self, request: AddressRequest<'_>) -> Result<(&Name, &Pool), ApiError> {
        let project = &self.record.project;
        let pools = self.snapshot.pools.value.pools.iter();
        let offered: Vec<(&Name, &Pool)> = pools.filter(|(_, pool)| pool.is_offered_to(self.id)).collect();
        let mut candidates = offered.iter().copied();

        if let Some(requested_name) = request.pool {
            return candidates
                .find(|(name, _)| name.as_str() == requested_name)
                .ok_or_else(|| {
                    let message = format!("IP pool `{requested_name:.64}` not found in project `{project}`");
                    ApiError::new(ErrorKind::NotFound, message).hint(LIST_HINT)
                });
        }
        if offered.is_empty() {
            return Err(
                precondition(format!("no IP pool is offered to project `{project}`")).hint(
                    "an administrator offers one with `hearth ip-pool create` or `hearth ip-pool update`",
                ),
            );
        }
        if let Some(address) = request.address {
            return candidates
                .find(|(_, pool)| pool.contains(address))
                .ok_or_else(|| {
                    invalid(format!("{address} is in no IP pool of project `{project}`")).hint(LIST_HINT)
                });
        }
        if let [only] = offered.as_slice() {
            return Ok(*only);
        }
        candidates.find(|(_, pool)| pool.default).ok_or_else(|| {
            invalid(format!("project `{project}` has several IP pools and no default"))
                .hint("name one with `--pool`; `hearth ip-pool list` lists them")
        })
    }
}
