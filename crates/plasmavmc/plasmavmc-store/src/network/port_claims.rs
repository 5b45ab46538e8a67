//! The claims that a VM's ports hold: addresses, virtual IPs and chosen MAC addresses.
//!
//! A *port* is one NIC, and a *claim* is a key that reserves an address. A claim is taken and released in the
//! transaction that changes the VM's record, and only a VM that holds a claim can release it. A port that was
//! changed or removed is *retired*: it keeps its claims until the node has applied the change.
//!
//! A *virtual IP* is an additional address that VMs of the same project may share. Its claim lists those VMs
//! in `holders`. It uses the same key as an ordinary address, so an address cannot be both at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use chainfire_client::wire::etcdserverpb::RangeRequest;
use chainfire_client::{Op, Txn, prefix_end};
use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_core::{DEFAULT_GROUP, Desired, Phase};

use crate::db::codec::VERSION;
use crate::records::{ClaimRecord, ObservedRecord, Port, VmRecord, vm_rewrite};
use crate::{Store, StoreError, Stored, WriteSet, encode, keys, revision_of, unchanged, while_doing};

/// Claims by key.
pub type Claims = BTreeMap<String, ClaimRecord>;

/// The IP or MAC address that could not be claimed because another VM holds it.
#[derive(Debug)]
pub struct AddressInUse(pub String);

/// Returns a claim that one VM holds alone, without security groups.
fn plain_claim(project_id: ProjectId, vm: VmId) -> ClaimRecord {
    ClaimRecord {
        version: VERSION,
        project_id,
        vm,
        request_sha256: None,
        security_groups: BTreeSet::new(),
        holders: BTreeMap::new(),
        ipv6: None,
    }
}

/// Returns the claim for a port's own address.
pub fn address_claim(project: ProjectId, vm: VmId, port: &Port) -> ClaimRecord {
    ClaimRecord {
        security_groups: port.security_groups.clone(),
        ipv6: port.ipv6(),
        ..plain_claim(project, vm)
    }
}

/// Returns the claims of `ports`. If two ports claim the same key, the later one wins.
pub fn claims_of(project: ProjectId, vm: VmId, ports: &[Port]) -> Claims {
    let mut claims = Claims::new();
    for port in ports {
        let network = port.network_number();
        if !port.address.is_unspecified() {
            claims.insert(
                keys::address(network, port.address),
                address_claim(project, vm, port),
            );
        }
        if let Some(network) = network
            && let Some(address) = port.options.bridged.static_ipv6
        {
            claims.insert(
                format!("{}{network}/{address}", keys::STATIC_IPV6),
                plain_claim(project, vm),
            );
        }
        if let Some(mac) = port.options.mac {
            claims.insert(keys::mac(network, mac), plain_claim(project, vm));
        }

        // An empty set of security groups means the default group. A virtual IP is in the union of its
        // holders' groups, where an empty set would be lost, so the default group is named explicitly.
        let mut groups: BTreeSet<Name> = port.security_groups.clone();
        if groups.is_empty()
            && let Ok(default_group) = DEFAULT_GROUP.parse::<Name>()
        {
            groups.insert(default_group);
        }
        for address in port.virtual_ips() {
            let claim = ClaimRecord {
                security_groups: groups.clone(),
                holders: BTreeMap::from([(vm, groups.clone())]),
                ..plain_claim(project, vm)
            };
            claims.insert(keys::address(network, address), claim);
        }
    }
    claims
}

impl VmRecord {
    /// Returns the claims of all the VM's ports, including retired and pending ones.
    pub fn port_claims(&self) -> Claims {
        let ports = [self.nics.retired.clone(), self.desired_ports(), self.ports()].concat();
        claims_of(self.project_id, self.id, &ports)
    }

    /// [`Self::port_claims`] without the address of NIC 0, which is claimed and released with the record
    /// itself.
    pub fn additional_claims(&self) -> Claims {
        let mut claims = self.port_claims();
        claims.remove(&keys::address(self.network_number(), self.placement.address));
        claims
    }
}

/// Recomputes a virtual IP's claim from its holders: `vm` is the first holder, and the security groups are
/// the union of all holders' groups. Returns `None` if there are no holders.
fn summarize_holders(mut claim: ClaimRecord) -> Option<ClaimRecord> {
    claim.vm = *claim.holders.keys().next()?;
    claim.security_groups = claim.holders.values().flatten().cloned().collect();
    Some(claim)
}

/// Whether `claim` is for a virtual IP. Any other claim has no holders, and belongs to `claim.vm` alone.
fn is_virtual_ip(claim: &ClaimRecord) -> bool {
    !claim.holders.is_empty()
}

/// Removes `vm` from a claim. Returns `None` if no holder remains. Another VM's claim is returned unchanged.
fn remove_holder(mut claim: ClaimRecord, vm: VmId) -> Option<ClaimRecord> {
    if !is_virtual_ip(&claim) {
        return if claim.vm == vm { None } else { Some(claim) };
    }
    claim.holders.remove(&vm);
    summarize_holders(claim)
}

/// Merges a requested claim into the claim that other VMs hold. Returns `None` on a conflict: only a virtual
/// IP can be shared, and only within one project.
fn merge_claim(others: Option<ClaimRecord>, requested: &ClaimRecord) -> Option<ClaimRecord> {
    let Some(mut claim) = others else {
        return Some(requested.clone());
    };
    let can_share =
        is_virtual_ip(&claim) && is_virtual_ip(requested) && claim.project_id == requested.project_id;
    if !can_share {
        return None;
    }
    claim.holders.extend(requested.holders.clone());
    summarize_holders(claim)
}

impl Store {
    /// Returns the guards and writes that change `vm`'s claims from `before` to `after`.
    ///
    /// Each changed key is guarded by the revision read here, so two VMs that race for an address cannot both
    /// commit.
    pub async fn claim_changes(
        &self,
        vm: VmId,
        before: &Claims,
        after: &Claims,
    ) -> Result<Result<WriteSet, AddressInUse>, StoreError> {
        let mut write_set = WriteSet::default();
        let claim_keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        for key in claim_keys {
            if before.get(key) == after.get(key) {
                continue;
            }
            let stored = self.get::<ClaimRecord>(key).await?;
            write_set
                .guards
                .push(unchanged(key, revision_of(stored.as_ref())));

            // Take `vm` out of the stored claim, then add what it requests now.
            let held_by_others = stored.and_then(|stored| remove_holder(stored.value, vm));
            let claim = match after.get(key) {
                Some(requested) => {
                    let Some(merged) = merge_claim(held_by_others, requested) else {
                        let address: String = keys::parse_last_segment(key.as_bytes()).unwrap_or_default();
                        return Ok(Err(AddressInUse(address)));
                    };
                    Some(merged)
                }
                None => held_by_others,
            };
            write_set.writes.push(match &claim {
                Some(claim) => encode(key, claim)?,
                None => Op::delete(key),
            });
        }
        Ok(Ok(write_set))
    }

    /// Like [`Self::claim_changes`], for a change that takes no new claim. A conflict then means that the
    /// stored data is damaged.
    pub async fn claim_updates(
        &self,
        vm: VmId,
        before: &Claims,
        after: &Claims,
    ) -> Result<WriteSet, StoreError> {
        let changes = self.claim_changes(vm, before, after).await?;
        changes.map_err(|AddressInUse(address)| StoreError::Damaged {
            key: address,
            reason: format!("VM {vm} has this address, but another VM has its claim"),
        })
    }

    /// Puts the pending ports of a VM into use once a report shows that it has stopped. Returns true if the
    /// caller must read the VM record again.
    pub(crate) async fn settle_pending_ports(
        &self,
        vm: &Stored<VmRecord>,
        observation: &ObservedRecord,
    ) -> Result<bool, StoreError> {
        let before = &vm.value;
        let stays_off = before.desired == Desired::Stopped && observation.phase == Phase::Stopped;
        let is_current = observation.generation >= before.generation && before.migration.is_none();
        if before.nics.pending.is_empty() || !stays_off || !is_current {
            return Ok(false);
        }
        let mut after = before.next_generation();
        after.apply_pending_ports();
        after.nics.retired.clear();
        let claims = self
            .claim_updates(before.id, &before.port_claims(), &after.port_claims())
            .await?;
        self.commit(
            "changing the addresses of a NIC",
            vm_rewrite(vm, &after)?.and(claims),
        )
        .await?;
        Ok(true)
    }

    /// Releases the claims of retired ports once a report shows that the node has removed those ports.
    /// Releasing them earlier could give a second VM an address that is still in use. Returns true if the
    /// caller must read the VM record again.
    pub(crate) async fn settle_ports(
        &self,
        vm: &Stored<VmRecord>,
        observation: &ObservedRecord,
    ) -> Result<bool, StoreError> {
        let before = &vm.value;
        let is_applied = match &observation.running {
            Some(running) => observation.phase == Phase::Running && running.error.is_empty(),
            None => observation.phase == Phase::Stopped,
        };
        // A node that is migrating the guest away sends reports without applying changes.
        let is_current = observation.generation >= before.generation && before.migration.is_none();
        if before.nics.retired.is_empty() || !is_applied || !is_current {
            return Ok(false);
        }

        let mut after = before.clone();
        after.nics.retired.clear();
        let old_claims = before.port_claims();
        let new_claims = after.port_claims();
        let write_set = self.claim_updates(before.id, &old_claims, &new_claims).await?;
        let key = keys::vm(before.project_id, before.id);
        let txn = Txn::new()
            .when([unchanged(&key, vm.revision)])
            .when(write_set.guards)
            .then([encode(&key, &after)?])
            .then(write_set.writes);
        self.txn("releasing the addresses of a NIC", txn).await?;
        Ok(true)
    }

    /// Returns the addresses in use in a project's network or, for `None`, in the shared networks.
    pub async fn taken_addresses(&self, network: Option<u16>) -> Result<BTreeSet<Ipv4Addr>, StoreError> {
        let prefix = keys::addresses_of(network);
        let range = RangeRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into_bytes().into(),
            keys_only: true,
            ..Default::default()
        };
        let listing = self
            .client()
            .range(range)
            .await
            .map_err(while_doing("listing addresses"))?;
        Ok(listing
            .kvs
            .iter()
            .filter_map(|kv| keys::parse_last_segment(&kv.key))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    /// Returns the claim of a virtual IP in the security group `group`, or of a plain address for `None`.
    /// `project` and `vm` are small numbers that stand for IDs.
    fn claim(project: u128, vm: u128, group: Option<&str>) -> ClaimRecord {
        let vm = VmId::from_uuid(Uuid::from_u128(vm));
        let mut claim = plain_claim(ProjectId::from_uuid(Uuid::from_u128(project)), vm);
        if let Some(group) = group {
            claim.security_groups.insert(group.parse().unwrap());
            claim.holders.insert(vm, claim.security_groups.clone());
        }
        claim
    }

    #[test]
    fn only_virtual_ips_of_one_project_are_shared() {
        let address = claim(1, 1, None);
        let virtual_ip = claim(1, 1, Some("web"));
        for (held, requested) in [
            // A plain address is never shared, whichever side has it.
            (&address, claim(1, 2, None)),
            (&address, claim(1, 2, Some("web"))),
            (&virtual_ip, claim(1, 2, None)),
            // The second VM is in another project.
            (&virtual_ip, claim(2, 2, Some("web"))),
        ] {
            assert_eq!(
                merge_claim(Some(held.clone()), &requested),
                None,
                "{held:?} {requested:?}"
            );
        }

        // Two VMs of one project share the virtual IP until both have released it.
        let peer = claim(1, 2, Some("db"));
        let shared = merge_claim(Some(virtual_ip.clone()), &peer).unwrap();
        assert_eq!(shared.security_groups.len(), 2);
        assert_eq!(remove_holder(shared, virtual_ip.vm), Some(peer.clone()));
        assert_eq!(remove_holder(peer.clone(), peer.vm), None);

        // A VM cannot release another VM's address.
        assert_eq!(remove_holder(address.clone(), peer.vm), Some(address));
    }
}
