//! The resources that VMs and volumes have claimed on one node.
//!
//! A local volume is stored either on the node's own disk or in a named storage pool. Wherever a pool is an
//! `Option`, `None` means the node's own disk.

use std::collections::BTreeMap;

use hearth_types::{VmId, VolumeId};
use serde::{Deserialize, Serialize};

/// An amount of CPU, memory and disk: a node's capacity or a VM's demand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    pub vcpus: u32,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}

impl Resources {
    /// Returns the sum, or `None` on overflow.
    #[must_use]
    pub fn checked_add(self, other: Self) -> Option<Self> {
        Some(Self {
            vcpus: self.vcpus.checked_add(other.vcpus)?,
            memory_bytes: self.memory_bytes.checked_add(other.memory_bytes)?,
            disk_bytes: self.disk_bytes.checked_add(other.disk_bytes)?,
        })
    }

    #[must_use]
    pub const fn saturating_add(self, other: Self) -> Self {
        Self {
            vcpus: self.vcpus.saturating_add(other.vcpus),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_add(other.disk_bytes),
        }
    }

    #[must_use]
    pub const fn saturating_sub(self, other: Self) -> Self {
        Self {
            vcpus: self.vcpus.saturating_sub(other.vcpus),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_sub(other.disk_bytes),
        }
    }

    /// Returns whether every resource is within `limit`.
    #[must_use]
    pub const fn fits_in(self, limit: Self) -> bool {
        self.vcpus <= limit.vcpus
            && self.memory_bytes <= limit.memory_bytes
            && self.disk_bytes <= limit.disk_bytes
    }
}

/// Returns the resources that belong to a NUMA cell, which are CPUs and memory.
pub(crate) const fn cell_resources(resources: Resources) -> Resources {
    Resources {
        disk_bytes: 0,
        ..resources
    }
}

/// The resources claimed by one VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    vcpus: u32,
    memory_bytes: u64,
    disk_bytes: u64,
    /// The NUMA cell that the VM is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cell: Option<u16>,
    /// The VM is stopped, and other VMs may use its vCPUs and memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    idle: bool,
}

impl Claim {
    /// Returns the resources that count as taken. An idle VM takes only its disk space.
    const fn amount(&self) -> Resources {
        Resources {
            vcpus: if self.idle { 0 } else { self.vcpus },
            memory_bytes: if self.idle { 0 } else { self.memory_bytes },
            disk_bytes: self.disk_bytes,
        }
    }
}

/// The limit on claims in one NUMA cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CellLimit {
    pub number: u16,
    /// The total that VMs bound to the cell may claim. Disk space does not belong to a cell.
    pub limit: Resources,
}

/// The limits that a new claim on a node must stay within.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimLimits {
    /// The limit on all claims on the node.
    pub node: Resources,
    /// The NUMA cell that the VM is bound to, if any, and its limit.
    pub cell: Option<CellLimit>,
}

/// All claims on one node.
///
/// A placement is committed only if this record has not changed since the scheduler read it. Two concurrent
/// placements therefore cannot claim the same free capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alloc {
    claims: BTreeMap<VmId, Claim>,
    /// Bytes claimed by local volumes on the node's disk.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    volumes: BTreeMap<VolumeId, u64>,
    /// Bytes claimed by volumes in each named pool. These do not count against the node's disk.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pools: BTreeMap<String, BTreeMap<VolumeId, u64>>,
}

/// Why a claim was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AllocError {
    #[error("VM {0} already has a claim on this node")]
    Claimed(VmId),
    #[error("the claim of VM {0} does not fit the node")]
    Full(VmId),
}

impl Alloc {
    /// Returns the sum of all claims, excluding volumes in named pools.
    #[must_use]
    pub fn total(&self) -> Resources {
        let volumes = Resources {
            disk_bytes: self
                .volumes
                .values()
                .fold(0, |sum, bytes| sum.saturating_add(*bytes)),
            ..Resources::default()
        };
        self.claims
            .values()
            .fold(volumes, |sum, claim| sum.saturating_add(claim.amount()))
    }

    /// Returns the claimed CPUs and memory of each NUMA cell, by cell number.
    #[must_use]
    pub fn in_cells(&self) -> BTreeMap<u16, Resources> {
        let mut cells: BTreeMap<u16, Resources> = BTreeMap::new();
        for claim in self.claims.values() {
            if let Some(cell) = claim.cell {
                let sum = cells.entry(cell).or_default();
                *sum = sum.saturating_add(cell_resources(claim.amount()));
            }
        }
        cells
    }

    /// Returns the resources that `vm` currently claims.
    #[must_use]
    pub fn claim_of(&self, vm: VmId) -> Option<Resources> {
        self.claims.get(&vm).map(Claim::amount)
    }

    /// Returns the number of VMs that have a claim.
    #[must_use]
    pub fn len(&self) -> usize {
        self.claims.len()
    }

    /// Returns whether there are no claims, either by VMs or by volumes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.claims.is_empty() && self.volumes.is_empty() && self.pools.is_empty()
    }

    /// Returns each volume's claim as (pool, volume, bytes).
    pub fn volumes(&self) -> impl Iterator<Item = (Option<&str>, VolumeId, u64)> {
        let named_pools = self
            .pools
            .iter()
            .map(|(pool, volumes)| (Some(pool.as_str()), volumes));
        let node_disk = (None, &self.volumes);
        named_pools
            .chain([node_disk])
            .flat_map(|(pool, volumes)| volumes.iter().map(move |(id, bytes)| (pool, *id, *bytes)))
    }

    /// Returns the bytes claimed in a named pool, or on the node's disk if `pool` is `None`.
    #[must_use]
    pub fn pool_bytes(&self, pool: Option<&str>) -> u64 {
        match pool {
            Some(pool) => self.pools.get(pool).map_or(0, |volumes| volumes.values().sum()),
            None => self.total().disk_bytes,
        }
    }

    /// Sets a volume's claim on a pool without checking capacity. A size of 0 releases the claim.
    pub fn set_volume(&mut self, pool: Option<&str>, volume: VolumeId, bytes: u64) {
        let volumes = match pool {
            Some(pool) => self.pools.entry(pool.to_owned()).or_default(),
            None => &mut self.volumes,
        };
        if bytes == 0 {
            volumes.remove(&volume);
        } else {
            volumes.insert(volume, bytes);
        }
        self.pools.retain(|_, volumes| !volumes.is_empty());
    }

    /// Sets a volume's claim on the node's disk to `bytes`, provided that all claims then fit within `limit`.
    /// Returns `false` and changes nothing if they do not.
    pub fn claim_volume(&mut self, volume: VolumeId, bytes: u64, limit: Resources) -> bool {
        // Apply the claim first, and undo it below if it does not fit.
        let old_claim = self.volumes.insert(volume, bytes);
        let fits = self.total().disk_bytes <= limit.disk_bytes;
        // A claim that does not grow is accepted even if the disk is already overcommitted.
        let does_not_grow = old_claim.is_some_and(|old_bytes| bytes <= old_bytes);
        if fits || does_not_grow {
            return true;
        }
        match old_claim {
            Some(old_bytes) => self.volumes.insert(volume, old_bytes),
            None => self.volumes.remove(&volume),
        };
        false
    }

    /// Releases a volume's claims on all pools. Returns whether it had any.
    pub fn release_volume(&mut self, volume: VolumeId) -> bool {
        let mut was_claimed = self.volumes.remove(&volume).is_some();
        for volumes in self.pools.values_mut() {
            was_claimed |= volumes.remove(&volume).is_some();
        }
        self.pools.retain(|_, volumes| !volumes.is_empty());
        was_claimed
    }

    /// Returns the VMs that have a claim.
    pub fn vms(&self) -> impl Iterator<Item = VmId> {
        self.claims.keys().copied()
    }

    /// Adds a VM's claim, provided that all claims then fit within `limits`. On error, nothing is changed.
    pub fn claim(&mut self, vm: VmId, amount: Resources, limits: ClaimLimits) -> Result<(), AllocError> {
        if self.claims.contains_key(&vm) {
            return Err(AllocError::Claimed(vm));
        }
        let full = AllocError::Full(vm);
        let node_total = self.total().checked_add(amount).ok_or(full)?;
        if !node_total.fits_in(limits.node) {
            return Err(full);
        }
        if let Some(cell) = limits.cell {
            let claimed_in_cell = self.in_cells().get(&cell.number).copied().unwrap_or_default();
            let cell_total = claimed_in_cell.checked_add(cell_resources(amount)).ok_or(full)?;
            if !cell_total.fits_in(cell.limit) {
                return Err(full);
            }
        }
        let claim = Claim {
            vcpus: amount.vcpus,
            memory_bytes: amount.memory_bytes,
            disk_bytes: amount.disk_bytes,
            cell: limits.cell.map(|cell| cell.number),
            idle: false,
        };
        self.claims.insert(vm, claim);
        assert!(
            self.total().fits_in(limits.node),
            "the accepted claim exceeds the node's limit"
        );
        Ok(())
    }

    /// Changes a VM's claim, if it has one, without checking capacity. Use [`crate::Policy::shortage`] for
    /// that check.
    pub fn resize(&mut self, vm: VmId, amount: Resources) {
        if let Some(claim) = self.claims.get_mut(&vm) {
            claim.vcpus = amount.vcpus;
            claim.memory_bytes = amount.memory_bytes;
            claim.disk_bytes = amount.disk_bytes;
        }
    }

    /// Records resources that a VM already uses, without checking capacity. An existing claim is left
    /// unchanged.
    pub fn restore(&mut self, vm: VmId, amount: Resources) {
        self.claims.entry(vm).or_insert(Claim {
            vcpus: amount.vcpus,
            memory_bytes: amount.memory_bytes,
            disk_bytes: amount.disk_bytes,
            cell: None,
            idle: false,
        });
    }

    /// Sets whether a VM claims only its disk. Returns whether that changed anything.
    pub fn set_idle(&mut self, vm: VmId, idle: bool) -> bool {
        let Some(claim) = self.claims.get_mut(&vm) else {
            return false;
        };
        let has_changed = claim.idle != idle;
        claim.idle = idle;
        has_changed
    }

    /// Releases a VM's claim. Returns whether it had one.
    pub fn release(&mut self, vm: VmId) -> bool {
        self.claims.remove(&vm).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_without_a_cell_field_round_trip() {
        let old = r#"{"claims":{"0190d0c0-0000-7000-8000-000000000001":{"vcpus":2,"memory_bytes":7,"disk_bytes":9}}}"#;
        let alloc: Alloc = serde_json::from_str(old).unwrap();
        assert_eq!(alloc.total().vcpus, 2);
        assert_eq!(alloc.in_cells().len(), 0);
        assert_eq!(serde_json::to_string(&alloc).unwrap(), old);
    }

    #[test]
    fn volumes_claim_and_release_disk_space() {
        let id = |number: u8| {
            format!("0190d0c0-0000-7000-8000-00000000000{number}")
                .parse::<VolumeId>()
                .unwrap()
        };
        let limit = Resources {
            vcpus: 1,
            memory_bytes: 1,
            disk_bytes: 10,
        };
        let mut alloc = Alloc::default();
        assert!(alloc.claim_volume(id(1), 6, limit));
        assert!(!alloc.claim_volume(id(2), 5, limit), "6 of 10 are taken");
        assert!(
            alloc.claim_volume(id(1), 10, limit),
            "the new claim replaces the old one"
        );
        assert!(!alloc.claim_volume(id(1), 11, limit));
        assert_eq!(alloc.total().disk_bytes, 10);
        assert!(alloc.release_volume(id(1)) && alloc.is_empty());
    }
}
