//! The claims that a VM's ports hold: addresses, virtual IPs and chosen MAC addresses.
//!
//! A claim is taken and released in the transaction that changes the VM's record, and only by a VM that it names. A virtual
//! IP has the key of an ordinary address, so neither can be taken while the other exists. VMs of one project may share it.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::{Op, Txn};
use hearth_types::{Name, ProjectId, VmId};
use plasmavmc_core::{DEFAULT_GROUP, Phase};

use crate::port::Port;
use crate::records::{ClaimRecord, ObservedRecord, VERSION, VmRecord};
use crate::requests::WriteSet;
use crate::{Store, StoreError, Stored, encode, keys, unchanged};

/// Claims by key.
pub type Claims = BTreeMap<String, ClaimRecord>;

/// An address or MAC address that another VM has.
#[derive(Debug)]
pub struct Taken(pub String);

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

/// The claim of a port's own address.
pub fn address_claim(project: ProjectId, vm: VmId, port: &Port) -> ClaimRecord {
    ClaimRecord {
        security_groups: port.security_groups.clone(),
        ipv6: port.ipv6(),
        ..plain_claim(project, vm)
    }
}

/// The claims of `ports`. Of two ports with the same key, the later one counts.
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
        if let Some((network, address)) = network.zip(port.options.bridged.static_ipv6) {
            claims.insert(
                format!("{}{network}/{address}", keys::STATIC_IPV6),
                plain_claim(project, vm),
            );
        }
        if let Some(mac) = port.options.mac {
            claims.insert(keys::mac(network, mac), plain_claim(project, vm));
        }
        let mut groups: BTreeSet<Name> = port.security_groups.clone();
        if groups.is_empty() {
            groups.extend(DEFAULT_GROUP.parse::<Name>());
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
    /// All claims of its ports, the retired ones included.
    pub fn port_claims(&self) -> Claims {
        let ports = [self.nics.retired.clone(), self.ports()].concat();
        claims_of(self.project_id, self.id, &ports)
    }

    /// [`Self::port_claims`] without the address of NIC 0, which is claimed and released with the record itself.
    pub fn further_claims(&self) -> Claims {
        let mut claims = self.port_claims();
        claims.remove(&keys::address(self.network_number(), self.placed.address));
        claims
    }
}

/// Makes a virtual IP's owner and groups follow from its holders. `None` if it has none.
fn summarized(mut claim: ClaimRecord) -> Option<ClaimRecord> {
    claim.vm = *claim.holders.keys().next()?;
    claim.security_groups = claim.holders.values().flatten().cloned().collect();
    Some(claim)
}

/// What remains of a claim without `vm`.
fn without(mut claim: ClaimRecord, vm: VmId) -> Option<ClaimRecord> {
    if claim.holders.is_empty() {
        return (claim.vm != vm).then_some(claim);
    }
    claim.holders.remove(&vm);
    summarized(claim)
}

/// The claim once `wanted` is added to what other VMs hold. `None` if they exclude each other.
fn joined(others: Option<ClaimRecord>, wanted: &ClaimRecord) -> Option<ClaimRecord> {
    let Some(mut claim) = others else {
        return Some(wanted.clone());
    };
    if claim.holders.is_empty() || wanted.holders.is_empty() || claim.project_id != wanted.project_id {
        return None;
    }
    claim.holders.extend(wanted.holders.clone());
    summarized(claim)
}

impl Store {
    /// The guards and writes that take `vm` from the claims `before` to the claims `after`.
    pub async fn claim_changes(
        &self,
        vm: VmId,
        before: &Claims,
        after: &Claims,
    ) -> Result<Result<WriteSet, Taken>, StoreError> {
        let mut write_set = WriteSet::default();
        let all: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        for key in all {
            if before.get(key) == after.get(key) {
                continue;
            }
            let stored = self.get::<ClaimRecord>(key).await?;
            write_set.guards.push(unchanged(
                key,
                stored.as_ref().map_or(0, |stored| stored.revision),
            ));
            let mut claim = stored.and_then(|stored| without(stored.value, vm));
            if let Some(wanted) = after.get(key) {
                claim = joined(claim, wanted);
                if claim.is_none() {
                    return Ok(Err(Taken(keys::last(key.as_bytes()).unwrap_or_default())));
                }
            }
            write_set.writes.push(match &claim {
                Some(claim) => encode(key, claim)?,
                None => Op::delete(key),
            });
        }
        Ok(Ok(write_set))
    }

    /// [`Self::claim_changes`] for a change that takes no new claim.
    pub async fn claim_updates(
        &self,
        vm: VmId,
        before: &Claims,
        after: &Claims,
    ) -> Result<WriteSet, StoreError> {
        let changes = self.claim_changes(vm, before, after).await?;
        changes.map_err(|Taken(what)| StoreError::Damaged {
            key: what,
            why: format!("VM {vm} has this address, but another VM has its claim"),
        })
    }

    /// Releases the claims of retired ports once a report shows that the node no longer has them. True if the record must be
    /// read again.
    pub(super) async fn settle_ports(
        &self,
        vm: &Stored<VmRecord>,
        seen: &ObservedRecord,
    ) -> Result<bool, StoreError> {
        let before = &vm.value;
        let applied = match &seen.running {
            Some(running) => seen.phase == Phase::Running && running.error.is_empty(),
            None => seen.phase == Phase::Stopped,
        };
        // A node that is handing the guest over reports without applying anything.
        let is_current = seen.generation >= before.generation && before.migration.is_none();
        if before.nics.retired.is_empty() || !applied || !is_current {
            return Ok(false);
        }
        let mut after = before.clone();
        after.nics.retired.clear();
        let held = before.port_claims();
        let kept = after.port_claims();
        let write_set = self.claim_updates(before.id, &held, &kept).await?;
        let key = keys::vm(before.project_id, before.id);
        let txn = Txn::new()
            .when([unchanged(&key, vm.revision)])
            .when(write_set.guards)
            .then([encode(&key, &after)?])
            .then(write_set.writes);
        self.txn("releasing the addresses of a NIC", txn).await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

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
        for (held, wanted) in [
            (&address, claim(1, 2, None)),
            (&address, claim(1, 2, Some("web"))),
            (&virtual_ip, claim(1, 2, None)),
            (&virtual_ip, claim(2, 2, Some("web"))),
        ] {
            assert_eq!(joined(Some(held.clone()), &wanted), None, "{held:?} {wanted:?}");
        }
        let peer = claim(1, 2, Some("db"));
        let shared = joined(Some(virtual_ip.clone()), &peer).unwrap();
        assert_eq!(shared.security_groups.len(), 2);
        assert_eq!(without(shared, virtual_ip.vm), Some(peer.clone()));
        assert_eq!(without(peer.clone(), peer.vm), None);
        assert_eq!(without(address.clone(), peer.vm), Some(address));
    }
}
