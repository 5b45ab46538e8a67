//! Deletes the entire contents of a keyspace.

use bytes::Bytes;
use flaredb_core::keys::{KeyspaceId, Mode, bounds};
use hearth_service::tls::Identity;
use tonic::transport::Channel;

use crate::router::{AttemptResult, CallKind, Router, StoreReply};
use crate::wire::kvrpcpb as kv;
use crate::wire::tikvpb::tikv_client::TikvClient;
use crate::{Error, Pd, Result};

/// Empties keyspaces, region by region.
#[derive(Clone)]
pub struct Eraser {
    router: Router,
}

impl std::fmt::Debug for Eraser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Eraser").finish_non_exhaustive()
    }
}

impl Eraser {
    /// Creates an eraser that authenticates with `identity`.
    pub fn new(pd: Pd, identity: Option<Identity>) -> Eraser {
        Eraser {
            router: Router::new(pd, identity),
        }
    }

    /// Deletes every raw and transactional key. Keys that are written concurrently may survive.
    #[hearth_service::boxed]
    pub async fn erase(&self, keyspace: KeyspaceId) -> Result<()> {
        for mode in [Mode::Raw, Mode::Txn] {
            let (mut from, end) = bounds(mode, keyspace);
            while from < end {
                // Deleting a range is idempotent, so the request may be retried.
                let ((), route) = self
                    .router
                    .call_routed(&from, CallKind::Idempotent, |stub, context| {
                        delete_range(stub, context, mode, from.clone(), end.clone())
                    })
                    .await?;
                // The store has deleted only the part of the range that lies in its region.
                let region_end: Bytes = route.region.end;
                if region_end <= from {
                    return Err(Error::Unavailable(
                        "the region map has a hole at the moment".to_owned(),
                    ));
                }
                from = region_end;
            }
        }
        Ok(())
    }
}

/// Sends one request that deletes a range to the region in `context`.
async fn delete_range(
    mut stub: TikvClient<Channel>,
    context: Option<kv::Context>,
    mode: Mode,
    start_key: Bytes,
    end_key: Bytes,
) -> AttemptResult<()> {
    match mode {
        Mode::Raw => {
            let request = kv::RawDeleteRangeRequest {
                context,
                start_key,
                end_key,
                ..Default::default()
            };
            let reply = stub.raw_delete_range(request).await?.into_inner();
            Ok(StoreReply {
                region_error: reply.region_error,
                error: reply.error,
                value: (),
            })
        }
        Mode::Txn => {
            let request = kv::DeleteRangeRequest {
                context,
                start_key,
                end_key,
                ..Default::default()
            };
            let reply = stub.kv_delete_range(request).await?.into_inner();
            Ok(StoreReply {
                region_error: reply.region_error,
                error: reply.error,
                value: (),
            })
        }
    }
}
