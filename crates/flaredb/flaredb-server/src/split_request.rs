//! `SplitRegion`: a client splits a region at keys of its choice, usually before a bulk load.

use flaredb_client::to_wire;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::access::Access;
use flaredb_core::keys::Mode;
use flaredb_core::region::Region;
use tonic::Status;

use crate::convert;
use crate::record::{CommandAction, Split};
use crate::store::{Refusal, Store};

/// Maximum number of regions per store into which clients can split a database. Even an idle region costs CPU
/// time, which no quota accounts for.
const MAX_REGIONS: usize = 1_024;

/// Returns whether the request's keys are raw or transactional. The mode is taken from the region, because
/// older clients do not set `is_raw_kv`.
pub(crate) fn mode(store: &Store, request: &kv::SplitRegionRequest) -> Mode {
    let keyspace = store.keyspace_of(request.context.as_ref());
    keyspace.map_or(Mode::Txn, |(mode, _)| mode)
}

/// Splits at `split_keys`, and responds with the parts in key order. The region's own start key is skipped.
pub(crate) async fn split(
    store: &Store,
    access: &Access,
    request: kv::SplitRegionRequest,
) -> Result<kv::SplitRegionResponse, Refusal> {
    // The part of the region that has not been split off yet.
    let mut remainder = store.admit(request.context.as_ref(), access, mode(store, &request))?;
    let mut keys = request.split_keys;
    store.check_keys(&remainder, &keys)?;
    keys.retain(|key| *key != remainder.start);
    keys.sort();
    keys.dedup();

    let mut parts = Vec::new();
    if !keys.is_empty() {
        let id_count = check_limit(store, &remainder, keys.len())?;
        let first_id = store
            .pd
            .alloc_ids(id_count)
            .await
            .map_err(|error| convert::busy(&format!("cannot allocate region IDs: {error}")))?;
        // Split from the end: the lower part keeps the region's ID and contains the next split key.
        for (split_key, id) in keys.into_iter().rev().zip(first_id..) {
            // Compute the halves locally, for the response and the next split. Then split through the log.
            let halves = remainder.split(&split_key, id);
            let (lower, upper) = halves.map_err(|error| Status::invalid_argument(error.to_string()))?;
            let split = Split {
                split_key,
                new_region_id: id,
            };
            store.write(&remainder, CommandAction::Split(split)).await?;
            parts.push(to_wire(&upper));
            remainder = lower;
        }
    }
    parts.push(to_wire(&remainder));
    parts.reverse();

    // kvproto's older fields can describe only a split into two.
    let (left, right) = match parts.as_slice() {
        [left, right] => (Some(left.clone()), Some(right.clone())),
        _ => (None, None),
    };
    Ok(kv::SplitRegionResponse {
        region_error: None,
        left,
        right,
        regions: parts,
    })
}

/// Fails unless the region's database may have `count` more regions. Returns `count` as a `u32`.
fn check_limit(store: &Store, region: &Region, count: usize) -> Result<u32, Refusal> {
    let database_id = |region: &Region| region.keyspace().map(|(_, id)| id);
    let Some(id) = database_id(region) else {
        return Err(Refusal::LimitReached(
            "a region outside all databases cannot be split".to_owned(),
        ));
    };
    let existing = store
        .registry
        .matching(|other| database_id(other) == Some(id))
        .len();
    match u32::try_from(count) {
        Ok(allowed) if existing + count <= MAX_REGIONS => Ok(allowed),
        _ => Err(Refusal::LimitReached(format!(
            "clients can split a database into at most {MAX_REGIONS} regions per store, and it has {existing}; use fewer \
             split keys: regions also split by size and load"
        ))),
    }
}
