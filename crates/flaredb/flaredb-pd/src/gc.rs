//! Advances the GC safe points, and manages the barriers that hold them back. See `flaredb_core::safepoint`.
//!
//! No client reads before a safe point. A barrier keeps a timestamp readable for a service such as a backup.
//! A region is settled up to a timestamp once it holds no lock of a transaction that had started by then.
//!
//! Each keyspace has its own safe point, and a common safe point is a lower bound for all of them. Throughout
//! this module, `None` in place of a keyspace selects the common safe point.
//!
//! [`StateOwner`] is the leader's task that changes the cluster state. In the nested results of its methods,
//! the outer error is a storage failure and the inner error is a refusal for the client.

use flaredb_client::wire::own::{SafePoint, SettleReply, SettleRequest};
use flaredb_core::access::Access;
use flaredb_core::keys::KeyspaceId;
use flaredb_core::safepoint;
use hearth_service::clock::now_ms;
use tonic::Status;

use crate::cluster::{BarrierRecord, Cluster};
use crate::event::{BarrierRequest, SafePointRequest};
use crate::state_owner::StateOwner;
use crate::storage::TermError;

/// Maximum number of barriers for one set of keyspaces, because each barrier is a record in Chainfire. The
/// limit is not global, so that the clients of one keyspace cannot block the backups of the others.
const MAX_BARRIERS: usize = 1_024;
/// Maximum length of a service name.
const MAX_SERVICE_BYTES: usize = 128;
/// The feature level that all stores must have before old versions are collected. A store reports the level
/// of its release in its heartbeats.
const GC_FEATURE_LEVEL: u32 = 1;
/// Stores collect up to the timestamp that they are sent, so this value suspends collection.
const COLLECT_NOTHING: u64 = 0;

/// Returns the keyspaces that a caller may access, or `None` for all. A caller may move only these safe
/// points, because other tenants may still read older versions.
pub(crate) fn accessible_keyspaces(access: Access) -> Option<Vec<KeyspaceId>> {
    match access {
        Access::All => None,
        Access::Some(keyspaces) => Some(keyspaces.into_iter().collect()),
    }
}

/// Returns the earliest safe point of these keyspaces, or the common one for `None`.
pub(crate) fn safe_point(cluster: &Cluster, keyspaces: Option<&[KeyspaceId]>) -> u64 {
    let Some(keyspaces) = keyspaces else {
        return cluster.gc_safe_point;
    };
    let earliest = keyspaces.iter().map(|id| cluster.safe_point(*id)).min();
    earliest.unwrap_or(cluster.gc_safe_point)
}

/// Returns the name under which a barrier is stored: `SCOPE/SERVICE`, with the service in hexadecimal.
fn barrier_name(keyspaces: Option<&[KeyspaceId]>, service: &[u8]) -> String {
    let scope = match keyspaces {
        None => "all".to_owned(),
        Some(ids) => ids
            .iter()
            .map(|id| id.0.to_string())
            .collect::<Vec<_>>()
            .join(","),
    };
    format!("{scope}/{}", hex::encode(service))
}

/// Whether the scope of the barrier `name` (`SCOPE/SERVICE`) is below its limit. The barrier itself is not
/// counted, so that it can always be renewed.
fn scope_has_room<'a>(existing: impl Iterator<Item = &'a String>, name: &str) -> bool {
    let scope = name.split('/').next();
    let others = existing.filter(|other| *other != name && other.split('/').next() == scope);
    others.count() < MAX_BARRIERS
}

impl StateOwner {
    /// Advances a keyspace's safe point, or the common one for `None`. A safe point never moves back, and is
    /// persisted before it becomes visible.
    async fn advance_safe_point(&self, keyspace: Option<KeyspaceId>, target: u64) -> Result<(), TermError> {
        let current = match keyspace {
            Some(id) => self.term.cluster().safe_point(id),
            None => self.term.cluster().gc_safe_point,
        };
        if target <= current {
            return Ok(());
        }
        match keyspace {
            Some(id) => {
                self.storage.save_keyspace_safe_point(id, target).await?;
                self.term.cluster().gc_safe_points.insert(id, target);
            }
            None => {
                self.storage.save_safe_point(target).await?;
                self.term.cluster().gc_safe_point = target;
            }
        }
        Ok(())
    }

    /// Advances safe points at a client's request, but not past a barrier. Returns the resulting safe point.
    pub(crate) async fn update_safe_point(
        &self,
        request: SafePointRequest,
    ) -> Result<Result<u64, Status>, TermError> {
        if request.ts > request.now {
            let message = "a safe point cannot be in the future; use a timestamp that has been issued";
            return Ok(Err(Status::invalid_argument(message)));
        }
        let keyspaces_to_advance = match &request.keyspaces {
            // Only the common safe point.
            None => vec![None],
            Some(keyspaces) => keyspaces.iter().copied().map(Some).collect(),
        };
        for keyspace in keyspaces_to_advance {
            let barrier_ts = self
                .term
                .cluster()
                .earliest_barrier(keyspace, now_ms())
                .map(|barrier| barrier.ts);
            let target = match barrier_ts {
                Some(barrier_ts) => request.ts.min(barrier_ts),
                None => request.ts,
            };
            self.advance_safe_point(keyspace, target).await?;
        }
        Ok(Ok(safe_point(&self.term.cluster(), request.keyspaces.as_deref())))
    }

    /// Sets, renews or removes the barrier with which a service keeps `request.ts` readable.
    ///
    /// Returns the earliest timestamp that is still readable. If that is later than the requested one, the
    /// request came too late and no barrier was set.
    pub(crate) async fn update_barrier(
        &self,
        request: SafePointRequest,
        barrier_request: BarrierRequest,
    ) -> Result<Result<u64, Status>, TermError> {
        let BarrierRequest { service, ttl_s } = barrier_request;
        if service.is_empty() || service.len() > MAX_SERVICE_BYTES {
            let message = format!("a service name must be 1 to {MAX_SERVICE_BYTES} bytes long");
            return Ok(Err(Status::invalid_argument(message)));
        }
        let name = barrier_name(request.keyspaces.as_deref(), &service);
        let now_ms = now_ms();
        self.delete_expired_barriers(now_ms).await?;
        let current_safe_point = safe_point(&self.term.cluster(), request.keyspaces.as_deref());

        // A TTL of zero or less removes the barrier.
        let is_removal = ttl_s <= 0;
        if is_removal {
            if self.term.cluster().barriers.contains_key(&name) {
                self.delete_barrier(&name).await?;
            }
            return Ok(Ok(current_safe_point));
        }
        let is_too_late = request.ts < current_safe_point;
        if is_too_late {
            return Ok(Ok(current_safe_point));
        }
        if !scope_has_room(self.term.cluster().barriers.keys(), &name) {
            let message = "too many service safe points; remove one, or wait until one expires";
            return Ok(Err(Status::resource_exhausted(message)));
        }

        let ttl_ms = ttl_s.unsigned_abs().saturating_mul(1_000);
        let ids = request.keyspaces.as_deref().unwrap_or_default();
        let record = BarrierRecord {
            service: String::from_utf8_lossy(&service).into_owned(),
            all_keyspaces: request.keyspaces.is_none(),
            keyspaces: ids.iter().map(|id| id.0).collect(),
            ts: request.ts,
            expires_at_ms: now_ms.saturating_add(ttl_ms),
        };
        self.storage.save_barrier(&name, Some(&record)).await?;
        let mut cluster = self.term.cluster();
        cluster.barriers.insert(name, record);

        // Another barrier may keep an even earlier timestamp readable. For a request with several keyspaces,
        // only the first is checked.
        let first_keyspace = ids.first().copied();
        let earliest = cluster.earliest_barrier(first_keyspace, now_ms);
        let readable_from = earliest.map_or(current_safe_point, |barrier| barrier.ts);
        Ok(Ok(readable_from))
    }

    async fn delete_expired_barriers(&self, now_ms: u64) -> Result<(), TermError> {
        let expired: Vec<String> = {
            let cluster = self.term.cluster();
            let expired = cluster
                .barriers
                .iter()
                .filter(|(_, barrier)| barrier.expires_at_ms <= now_ms);
            expired.map(|(name, _)| name.clone()).collect()
        };
        for name in expired {
            self.delete_barrier(&name).await?;
        }
        Ok(())
    }

    async fn delete_barrier(&self, name: &str) -> Result<(), TermError> {
        let no_record = None;
        self.storage.save_barrier(name, no_record).await?;
        self.term.cluster().barriers.remove(name);
        Ok(())
    }

    /// Advances a safe point as far toward the timestamp `now_ts` as its GC life time and its barriers allow.
    async fn advance_with_clock(&self, keyspace: Option<KeyspaceId>, now_ts: u64) -> Result<(), TermError> {
        let next = {
            let cluster = self.term.cluster();
            let current = keyspace.map_or(cluster.gc_safe_point, |id| cluster.safe_point(id));
            let barrier = cluster
                .earliest_barrier(keyspace, now_ms())
                .map(|earliest| earliest.ts);
            let life_ms = cluster.gc_life_ms(keyspace, self.gc_life_ms);
            safepoint::next_safe_point(now_ts, life_ms, current, barrier)
        };
        if let Some(next) = next {
            self.advance_safe_point(keyspace, next).await?;
        }
        Ok(())
    }

    /// Records how far a store's regions are settled, and forgets the reports of regions that no longer exist.
    fn record_settled_regions(&self, request: SettleRequest) {
        let mut guard = self.term.cluster();
        // Two fields can be borrowed at once through a plain reference, but not through the guard.
        let cluster = &mut *guard;
        for report in request.regions {
            cluster.settle(report.region, report.version, report.until);
        }
        let regions = &cluster.regions;
        cluster.settled.retain(|id, _| regions.get(*id).is_some());
    }

    /// Handles the start of a store's GC round: records how far its regions are settled, advances the safe
    /// points, and returns them. This is how safe points advance when no client moves them.
    pub(crate) async fn settle(
        &self,
        request: SettleRequest,
        now_ts: u64,
    ) -> Result<Result<SettleReply, Status>, TermError> {
        self.record_settled_regions(request);

        // Advance the common safe point first, then each keyspace that can go further.
        let keyspaces: Vec<KeyspaceId> = self
            .term
            .cluster()
            .keyspaces()
            .iter()
            .map(|(_, id)| *id)
            .collect();
        self.advance_with_clock(None, now_ts).await?;
        for keyspace in &keyspaces {
            self.advance_with_clock(Some(*keyspace), now_ts).await?;
        }

        let cluster = self.term.cluster();
        let all_stores_support_gc = self.term.min_feature_level(&cluster) >= GC_FEATURE_LEVEL;
        let points = keyspaces.into_iter().map(|id| SafePoint {
            keyspace: id.0,
            safe_point: cluster.safe_point(id),
            settled: if all_stores_support_gc {
                cluster.collectable(id)
            } else {
                COLLECT_NOTHING
            },
        });
        Ok(Ok(SettleReply {
            keyspaces: points.collect(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn barriers_of_one_keyspace_leave_room_for_the_others() {
        let full: Vec<String> = (0..MAX_BARRIERS).map(|number| format!("0/{number}")).collect();
        for (name, expected) in [
            // Keyspace 0 is full, but its barriers can be renewed.
            ("0/new", false),
            ("0/7", true),
            // Other scopes are unaffected.
            ("16/new", true),
            ("all/new", true),
        ] {
            assert_eq!(scope_has_room(full.iter(), name), expected, "{name}");
        }
    }
}
