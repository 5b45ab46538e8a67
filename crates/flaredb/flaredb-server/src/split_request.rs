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

/// Returns the mode of the request's keys. It is taken from the region, because older clients do not set
/// `is_raw_kv`.
pub(crate) fn mode(store: &Store, request: &kv::SplitRegionRequest) -> Mode {
    let keyspace = store.keyspace_of(request.context.as_ref());
    keyspace.map_or(Mode::Txn, |(mode, _)| mode)
}

/// Splits at `split_keys`, and responds with the parts in key order. A key that is a boundary already is skipped.
pub(crate) async fn split(
    store: &Store,
    access: &Access,
    request: kv::SplitRegionRequest,
) -> Result<kv::SplitRegionResponse, Refusal> {
    let mut lower = store.admit(request.context.as_ref(), access, mode(store, &request))?;
    let mut keys = request.split_keys;
    store.check_keys(&lower, &keys)?;
    keys.retain(|key| *key != lower.start);
    keys.sort();
    keys.dedup();
    let mut parts = Vec::new();
    if !keys.is_empty() {
        let count = check_limit(store, &lower, keys.len())?;
        let first_id = store.pd.alloc_ids(count).await;
        let first_id =
            first_id.map_err(|error| convert::busy(&format!("cannot allocate region IDs: {error}")))?;
        // Split from the end: the lower part keeps the region's ID and contains the next split key.
        for (split_key, id) in keys.into_iter().rev().zip(first_id..) {
            let halves = lower.split(&split_key, id);
            let (left, right) = halves.map_err(|error| Status::invalid_argument(error.to_string()))?;
            store
                .write(
                    &lower,
                    CommandAction::Split(Split {
                        split_key,
                        new_region_id: id,
                    }),
                )
                .await?;
            parts.push(to_wire(&right));
            lower = left;
        }
    }
    parts.push(to_wire(&lower));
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

/// Returns `count` as a `u32` if the region's database may have that many more regions.
fn check_limit(store: &Store, region: &Region, count: usize) -> Result<u32, Refusal> {
    let database = |region: &Region| region.keyspace().map(|(_, id)| id);
    let Some(id) = database(region) else {
        return Err(Refusal::LimitReached(
            "a region outside all databases cannot be split".to_owned(),
        ));
    };
    let existing = store.registry.matching(|other| database(other) == Some(id)).len();
    match u32::try_from(count) {
        Ok(allowed) if existing + count <= MAX_REGIONS => Ok(allowed),
        _ => Err(Refusal::LimitReached(format!(
            "clients can split a database into at most {MAX_REGIONS} regions per store, and it has {existing}; use fewer \
             split keys: regions also split by size and load"
        ))),
    }
}
