//! Limits on the leases and the storage quota that a *local user* ([`AccessClass::LocalUser`]) may use. A
//! local user is a plain-text client on this host that does not run as the cluster's owner. It shares leases
//! and quota with Hearth's services, and neither can be restricted by key prefix.
//!
//! A service's lease decides leadership and node liveness, so a local user must not revoke or renew it. Such
//! a lease is recognised by its keys, which lie under a service's prefix. A newly granted lease has no keys
//! yet. Until it does, it is safe only because local users cannot list its random id.
//!
//! The *reserve* is the last fifth of the storage quota. Local users may not write into it, so they cannot
//! raise the cluster-wide NOSPACE alarm. Any other caller can ask to be kept out of the reserve as well.
//! Hearth's services ask for that when they write on behalf of a tenant.

use std::sync::atomic::{AtomicU64, Ordering};

use chainfire_core::{Lease, Op, OpError, Txn};

use crate::auth::{AccessClass, Credential, table::HEARTH_PREFIXES};
use crate::node::Node;

/// The lowest 16 bits of every lease id that the server generates for a local user. Ids generated for other
/// callers never have this tag.
const LOCAL_USER_TAG: i64 = 0x10ca;
const TAG_MASK: i64 = 0xffff;
/// The lease id with which a request names no lease.
const NO_LEASE: i64 = 0;
/// The reserve is the quota divided by this number.
const RESERVED_QUOTA_DIVISOR: u64 = 5;

fn has_local_user_tag(id: i64) -> bool {
    id & TAG_MASK == LOCAL_USER_TAG
}

fn holds_service_keys(lease: &Lease) -> bool {
    HEARTH_PREFIXES.iter().any(|prefix| {
        // The keys are sorted. If any key has the prefix, then so has the first key at or after the prefix.
        let start = bytes::Bytes::from_static(prefix.as_bytes());
        let first_key = lease.keys.range(start..).next();
        first_key.is_some_and(|key| key.starts_with(prefix.as_bytes()))
    })
}

fn must_avoid_reserve(credential: &Credential) -> bool {
    credential.access == AccessClass::LocalUser || credential.must_avoid_reserve
}

/// Counts a write's bytes until it is dropped, which must be after the write has been applied. Otherwise
/// concurrent writes would each be admitted to the same free space.
#[must_use]
pub(crate) struct AdmittedWrite<'a> {
    counter: &'a AtomicU64,
    bytes: u64,
}

impl Drop for AdmittedWrite<'_> {
    fn drop(&mut self) {
        self.counter.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// Whether a write that leaves `bytes_after` bytes stored uses space that is reserved for other callers.
fn intrudes_on_reserve(credential: &Credential, bytes_after: u64, quota: u64) -> bool {
    let reserve_start = quota - quota / RESERVED_QUOTA_DIVISOR;
    must_avoid_reserve(credential) && bytes_after > reserve_start
}

/// The leases that a transaction attaches keys to, on both branches.
pub(crate) fn leases_in(txn: &Txn) -> Vec<i64> {
    let ops = txn.success.iter().chain(&txn.failure);
    ops.flat_map(|op| match op {
        Op::Put(put) => vec![put.lease],
        Op::Txn(txn) => leases_in(txn),
        Op::Range(_) | Op::Delete(_) | Op::Unset => Vec::new(),
    })
    .collect()
}

impl AccessClass {
    /// Generates a random lease id, which is tagged if the caller is a local user.
    pub(crate) fn new_lease_id(&self) -> i64 {
        loop {
            // The shift clears the sign bit.
            let id = (rand::random::<u64>() >> 1).cast_signed();
            if *self == AccessClass::LocalUser {
                return (id & !TAG_MASK) | LOCAL_USER_TAG;
            }
            if id != NO_LEASE && !has_local_user_tag(id) {
                return id;
            }
        }
    }

    /// Whether this lease is visible to the caller in the list of leases.
    ///
    /// A lease without keys may be one that a service has just been granted, so a local user sees it only if
    /// it is tagged.
    pub(crate) fn can_list_lease(&self, id: i64, lease: &Lease) -> bool {
        if *self != AccessClass::LocalUser {
            return true;
        }
        if lease.keys.is_empty() {
            return has_local_user_tag(id);
        }
        !holds_service_keys(lease)
    }
}

impl Node {
    /// Fails if a local user names a lease that holds a service's keys.
    pub(crate) async fn check_leases_not_reserved(
        &self,
        credential: &Credential,
        ids: &[i64],
    ) -> Result<(), OpError> {
        let names_no_lease = ids.iter().all(|id| *id == NO_LEASE);
        if credential.access != AccessClass::LocalUser || names_no_lease {
            return Ok(());
        }
        // A member that lags may not know the lease's keys yet.
        self.read_barrier().await?;
        let store = self.shared.store();
        let mut leases = ids.iter().filter_map(|id| store.leases().get(*id));
        if leases.any(holds_service_keys) {
            return Err(OpError::LeaseReserved);
        }
        Ok(())
    }

    /// Checks that the disk and the quota have space for a write of `bytes`, and that the caller may use that
    /// space. When space is short, it also requests a compaction or raises the NOSPACE alarm.
    pub(crate) async fn check_space_for(
        &self,
        credential: &Credential,
        bytes: usize,
    ) -> Result<Option<AdmittedWrite<'_>>, OpError> {
        let is_service = matches!(
            credential.access,
            AccessClass::Service { .. } | AccessClass::Node { .. }
        );
        let quota = self.config.quota_bytes;
        let bytes_after = self.shared.live_bytes() + bytes as u64;
        if is_service && bytes_after > quota / 2 {
            // Ask for an early compaction, before history fills the rest of the quota.
            self.needs_space.notify_one();
        }
        self.raise_alarm_if_over_quota().await;

        let may_write_on_full_disk = is_service;
        self.check_space(may_write_on_full_disk, bytes)?;
        if !must_avoid_reserve(credential) {
            return Ok(None);
        }
        let admitted = AdmittedWrite {
            counter: &self.admitted_bytes,
            bytes: bytes as u64,
        };
        // The stored bytes are read last, so a write that finishes meanwhile counts twice instead of not at all.
        let unfinished_bytes = admitted.counter.fetch_add(admitted.bytes, Ordering::AcqRel) + admitted.bytes;
        if intrudes_on_reserve(credential, unfinished_bytes + self.shared.live_bytes(), quota) {
            return Err(OpError::SpaceReserved);
        }
        Ok(Some(admitted))
    }

    /// Raises the NOSPACE alarm before a write is refused, so that the refused client can see the alarm.
    async fn raise_alarm_if_over_quota(&self) {
        let is_over_quota = self.shared.live_bytes() > self.config.quota_bytes;
        if is_over_quota && !self.shared.has_no_space_alarm() {
            let timeout = self.config.leader_wait_timeout();
            // The future is boxed, because it would otherwise enlarge the future of every write.
            let update_alarm = Box::pin(tokio::time::timeout(timeout, crate::quota::update(self)));
            // A write over the quota is refused even if the alarm is not raised in time.
            let _ = update_alarm.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use chainfire_core::Put;

    use super::*;

    fn lease(keys: &[&str]) -> Lease {
        Lease {
            generation: 1,
            ttl_s: 60,
            remaining_s: 0,
            keys: keys
                .iter()
                .map(|key| Bytes::copy_from_slice(key.as_bytes()))
                .collect(),
        }
    }

    #[test]
    fn a_single_service_key_reserves_the_lease() {
        for prefix in HEARTH_PREFIXES {
            let key = format!("{prefix}leader");
            let mixed = lease(&["/a", key.as_str(), "/z"]);
            let tagged_id = LOCAL_USER_TAG;
            let untagged_id = 1;
            assert!(holds_service_keys(&mixed), "{prefix}");
            assert!(
                !AccessClass::LocalUser.can_list_lease(tagged_id, &mixed),
                "{prefix}"
            );
            assert!(AccessClass::Tool.can_list_lease(untagged_id, &mixed), "{prefix}");
        }
        // `/aegis0` is the first key after the prefix `/aegis/`.
        assert!(!holds_service_keys(&lease(&["/a", "/aegis0", "/z"])));
    }

    #[test]
    fn local_user_lists_an_empty_lease_only_if_it_is_tagged() {
        let local = AccessClass::LocalUser;
        let untagged_id = AccessClass::Unlimited.new_lease_id();
        assert!(local.can_list_lease(local.new_lease_id(), &lease(&[])));
        assert!(!local.can_list_lease(untagged_id, &lease(&[])));
        assert!(local.can_list_lease(untagged_id, &lease(&["/own"])));
    }

    #[test]
    fn leases_are_found_on_both_branches_and_in_nested_transactions() {
        let put = |lease| {
            Op::Put(Put {
                lease,
                ..Put::default()
            })
        };
        let nested = Txn {
            compare: Vec::new(),
            success: vec![put(3)],
            failure: vec![put(4)],
        };
        let txn = Txn {
            compare: Vec::new(),
            success: vec![put(1)],
            failure: vec![put(2), Op::Txn(nested)],
        };
        assert_eq!(leases_in(&txn), [1, 2, 3, 4]);
    }

    #[test]
    fn local_users_and_tenants_stay_out_of_the_last_fifth_of_the_quota() {
        let credential = |access| Credential {
            access,
            token: None,
            common_name: None,
            must_avoid_reserve: false,
        };
        let local_user = credential(AccessClass::LocalUser);
        let unlimited = credential(AccessClass::Unlimited);
        let for_tenant = Credential {
            must_avoid_reserve: true,
            ..credential(AccessClass::Unlimited)
        };
        let quota = 1000;
        for limited in [local_user, for_tenant] {
            assert!(!intrudes_on_reserve(&limited, 800, quota), "{limited:?}");
            assert!(intrudes_on_reserve(&limited, 801, quota), "{limited:?}");
        }
        assert!(!intrudes_on_reserve(&unlimited, quota, quota));
    }
}
