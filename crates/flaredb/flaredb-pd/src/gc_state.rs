//! The calls with which clients read and advance safe points.
//!
//! TiKV's PD has two: the transaction safe point, below which clients resolve locks, and the GC safe point.
//! FlareDB's stores resolve locks themselves before they collect, so one safe point serves as both.

use flaredb_client::wire::pdpb as pb;
use flaredb_core::access::Access;
use flaredb_core::keys::KeyspaceId;
use hearth_service::clock::now_ms;
use http::Extensions;
use tonic::Status;

use crate::cluster::{BarrierRecord, Cluster};
use crate::event::{Event, SafePointRequest};
use crate::gc;
use crate::pd::PdService;

/// The keyspace ID that kvproto uses for a client without a keyspace.
const NULL_KEYSPACE: u32 = u32::MAX;

/// Returns the unexpired barriers that a caller may see, which excludes those of other tenants. A barrier
/// keeps a safe point from advancing past its timestamp.
pub(crate) fn barriers<'a>(
    cluster: &'a Cluster,
    access: &'a Access,
) -> impl Iterator<Item = &'a BarrierRecord> {
    let now_ms = now_ms();
    cluster.barriers.values().filter(move |barrier| {
        let is_accessible = |id: &u32| access.allows(Some(KeyspaceId(*id)));
        let is_visible = *access == Access::All || barrier.keyspaces.iter().any(is_accessible);
        is_visible && barrier.expires_at_ms > now_ms
    })
}

impl PdService {
    /// Narrows the caller's access to the keyspace that the request names, if it names one.
    fn scoped_access(&self, caller: &Extensions, scope: Option<pb::KeyspaceScope>) -> Result<Access, Status> {
        let access = self.access(caller)?;
        let id = match scope.map(|scope| scope.keyspace_id) {
            None | Some(NULL_KEYSPACE) => return Ok(access),
            Some(id) => KeyspaceId(id),
        };
        let keyspaces = self.shared.term()?.cluster().keyspaces();
        let exists = keyspaces.iter().any(|(_, existing)| *existing == id);
        if !access.allows(Some(id)) || !exists {
            return Err(Status::not_found(format!("there is no keyspace {}", id.0)));
        }
        Ok(Access::Some([id].into()))
    }

    /// Advances the safe point toward `target`. Returns its old and new values.
    pub(crate) async fn advance(
        &self,
        caller: &Extensions,
        scope: Option<pb::KeyspaceScope>,
        target: u64,
    ) -> Result<(u64, u64), Status> {
        let keyspaces = gc::accessible_keyspaces(self.scoped_access(caller, scope)?);
        let old = gc::safe_point(&self.shared.term()?.cluster(), keyspaces.as_deref());
        let request = SafePointRequest {
            keyspaces,
            ts: target,
            now: self.shared.timestamp().await?,
        };
        let new = self
            .shared
            .submit(|reply| Event::GcSafePoint(request, reply))
            .await?;
        Ok((old, new))
    }

    pub(crate) fn gc_state(
        &self,
        caller: &Extensions,
        request: &pb::GetGcStateRequest,
    ) -> Result<pb::GcState, Status> {
        let access = self.scoped_access(caller, request.keyspace_scope)?;
        let term = self.shared.term()?;
        let cluster = term.cluster();
        let keyspaces = gc::accessible_keyspaces(access.clone());
        let safe_point = gc::safe_point(&cluster, keyspaces.as_deref());
        let keyspace_id = request
            .keyspace_scope
            .map_or(NULL_KEYSPACE, |scope| scope.keyspace_id);
        let visible_barriers = barriers(&cluster, &access).map(|barrier| {
            let remaining_ms = barrier.expires_at_ms.saturating_sub(now_ms());
            pb::GcBarrierInfo {
                barrier_id: barrier.service.clone(),
                barrier_ts: barrier.ts,
                ttl_seconds: remaining_ms.div_ceil(1_000).cast_signed(),
            }
        });
        Ok(pb::GcState {
            keyspace_scope: Some(pb::KeyspaceScope { keyspace_id }),
            is_keyspace_level_gc: keyspace_id != NULL_KEYSPACE,
            txn_safe_point: safe_point,
            gc_safe_point: safe_point,
            gc_barriers: if request.exclude_gc_barriers {
                Vec::new()
            } else {
                visible_barriers.collect()
            },
        })
    }
}
