//! Leases and the keys attached to them.
//!
//! Deadlines are not part of the replicated state. Only the remaining time of leases that are not being
//! renewed is checkpointed (see [`crate::timers`]).

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};

use crate::OpError;

/// Maximum TTL, the same as etcd's.
pub const MAX_LEASE_TTL_S: i64 = 9_000_000_000;
/// Minimum TTL: one and a half election timeouts, rounded up. A shorter requested TTL is raised to this.
pub const MIN_LEASE_TTL_S: i64 = 2;

/// The replicated state of a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// Distinguishes leases that have had the same ID, and increases with each grant. It is 0 if an earlier
    /// release granted the lease.
    pub generation: u64,
    /// Time to live after each renewal.
    pub ttl_s: i64,
    /// The checkpointed remaining time, which a new leader starts from. 0 means the full TTL.
    pub remaining_s: i64,
    /// The keys that are deleted when the lease ends.
    pub keys: OrdSet<Bytes>,
}

/// Identifies the lease that a leader decided to expire or checkpoint.
///
/// The ID alone is not enough: it may be revoked and granted again before the decision is applied, and the
/// new lease must not be affected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseRef {
    pub id: i64,
    /// The lease's generation. `None` matches any, because leaders of earlier releases do not send one.
    pub generation: Option<u64>,
}

impl LeaseRef {
    fn matches(self, lease: &Lease) -> bool {
        self.generation
            .is_none_or(|generation| generation == lease.generation)
    }
}

/// The persisted form of a lease, without its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SavedLease {
    pub id: i64,
    /// See [`Lease::generation`].
    pub generation: u64,
    /// See [`Lease::ttl_s`].
    pub ttl_s: i64,
    /// See [`Lease::remaining_s`].
    pub remaining_s: i64,
}

/// All leases. A clone is cheap, and shares the leases that neither copy changes.
#[derive(Debug, Default, Clone)]
pub struct Leases {
    leases: OrdMap<i64, Lease>,
}

impl Leases {
    /// Creates a lease, and returns the TTL that was granted.
    pub(crate) fn grant(&mut self, id: i64, ttl_s: i64, generation: u64) -> Result<i64, OpError> {
        // ID 0 means "no lease" in a put, so it cannot be granted.
        if id == 0 {
            return Err(OpError::LeaseNotFound);
        }
        if ttl_s > MAX_LEASE_TTL_S {
            return Err(OpError::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(OpError::LeaseExists);
        }
        let ttl_s = ttl_s.max(MIN_LEASE_TTL_S);
        self.leases.insert(
            id,
            Lease {
                generation,
                ttl_s,
                remaining_s: 0,
                keys: OrdSet::new(),
            },
        );
        Ok(ttl_s)
    }

    /// Restores a lease from storage. Its keys are attached later, when the key index is loaded.
    pub(crate) fn restore(&mut self, saved: SavedLease) {
        self.leases.insert(
            saved.id,
            Lease {
                generation: saved.generation,
                ttl_s: saved.ttl_s,
                remaining_s: saved.remaining_s,
                keys: OrdSet::new(),
            },
        );
    }

    /// Records a lease's remaining time, or clears it if `remaining_s` is 0. Returns the record to persist,
    /// or `None` if the lease no longer exists.
    pub(crate) fn checkpoint(&mut self, lease_ref: LeaseRef, remaining_s: i64) -> Option<SavedLease> {
        let lease = self.leases.get_mut(&lease_ref.id)?;
        if !lease_ref.matches(lease) {
            return None;
        }
        lease.remaining_s = remaining_s.clamp(0, lease.ttl_s);
        Some(SavedLease {
            id: lease_ref.id,
            generation: lease.generation,
            ttl_s: lease.ttl_s,
            remaining_s: lease.remaining_s,
        })
    }

    /// Whether the referenced lease still exists, and has not been replaced by another with the same ID.
    pub(crate) fn contains(&self, lease_ref: LeaseRef) -> bool {
        self.leases
            .get(&lease_ref.id)
            .is_some_and(|lease| lease_ref.matches(lease))
    }

    pub(crate) fn remove(&mut self, id: i64) -> Option<Lease> {
        self.leases.remove(&id)
    }

    /// Attaches `key` to the lease `id`. Does nothing if there is no such lease, as for ID 0.
    pub(crate) fn attach(&mut self, id: i64, key: &Bytes) {
        if let Some(lease) = self.leases.get_mut(&id) {
            // Copy the key, so that it does not keep the whole request buffer alive.
            lease.keys.insert(Bytes::copy_from_slice(key));
        }
    }

    pub(crate) fn detach(&mut self, id: i64, key: &Bytes) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.keys.remove(key);
        }
    }

    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// Iterates over all leases in order of ID.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }
}
