//! Splitting regions at chosen keys.

use bytes::Bytes;
use hearth_service::tls::Identity;

use crate::router::{CallKind, RequestTarget, Router, StoreReply, stub};
use crate::wire::kvrpcpb as kv;
use crate::{Pd, Result};

/// Maximum number of split keys per request. Each key costs one Raft round.
const MAX_KEYS: usize = 32;

/// Splits regions. Clones share connections.
#[derive(Clone)]
pub struct Splitter {
    router: Router,
}

impl std::fmt::Debug for Splitter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Splitter").finish_non_exhaustive()
    }
}

impl Splitter {
    /// Creates a splitter that authenticates with `identity`.
    pub fn new(pd: Pd, identity: Option<Identity>) -> Splitter {
        Splitter {
            router: Router::new(pd, identity),
        }
    }

    /// Makes each key, given with its keyspace's prefix, the start of a region. Returns the IDs of the new
    /// regions.
    #[hearth_service::boxed]
    pub async fn split(&self, mut keys: Vec<Bytes>) -> Result<Vec<u64>> {
        keys.sort();
        let mut rest = keys.as_slice();
        let mut new_region_ids = Vec::new();
        while let Some(first) = rest.first() {
            // Each request carries the leading keys that are in the region of `first`.
            let split = |target: RequestTarget| {
                let batch = rest
                    .iter()
                    .take(MAX_KEYS)
                    .take_while(|key| target.region.contains(key));
                let request = kv::SplitRegionRequest {
                    split_keys: batch.cloned().collect(),
                    context: Some(target.context),
                    ..Default::default()
                };
                async move {
                    let count = request.split_keys.len();
                    let reply = stub(target.connection).split_region(request).await?.into_inner();
                    Ok(StoreReply::new(reply.region_error, (count, reply.regions)))
                }
            };
            let ((count, regions), route) = self.router.call_at(first, CallKind::Idempotent, split).await?;
            // One of the resulting regions keeps the ID of the region that was split.
            let region_ids = regions.iter().map(|region| region.id);
            new_region_ids.extend(region_ids.filter(|id| *id != route.region.id));
            // The batch always holds `first`. `max(1)` only makes it certain that the loop ends.
            rest = rest.get(count.max(1)..).unwrap_or_default();
        }
        Ok(new_region_ids)
    }
}
