//! Constructors for kvproto's region errors. Clients react to most of them by looking up the region or its
//! leader again.

use flaredb_client::to_wire;
use flaredb_client::wire::{errorpb, metapb};
use flaredb_core::quota::MAX_WRITE_BYTES;
use flaredb_core::region::Region;

pub(crate) fn peer(store: u64) -> metapb::Peer {
    metapb::Peer {
        id: store,
        store_id: store,
        ..Default::default()
    }
}

pub(crate) fn not_leader(region: u64, leader: Option<u64>) -> errorpb::Error {
    errorpb::Error {
        message: format!("this store is not the leader of region {region}"),
        not_leader: Some(errorpb::NotLeader {
            region_id: region,
            leader: leader.map(peer),
        }),
        ..Default::default()
    }
}

pub(crate) fn region_not_found(region: u64) -> errorpb::Error {
    errorpb::Error {
        message: format!("region {region} has no replica here"),
        region_not_found: Some(errorpb::RegionNotFound { region_id: region }),
        ..Default::default()
    }
}

pub(crate) fn epoch_not_match(current: &[Region]) -> errorpb::Error {
    errorpb::Error {
        message: "the region's boundaries have changed".to_owned(),
        epoch_not_match: Some(errorpb::EpochNotMatch {
            current_regions: current.iter().map(to_wire).collect(),
        }),
        ..Default::default()
    }
}

pub(crate) fn stale_command() -> errorpb::Error {
    errorpb::Error {
        message: "the request is for an earlier Raft term".to_owned(),
        stale_command: Some(errorpb::StaleCommand {}),
        ..Default::default()
    }
}

pub(crate) fn store_not_match(requested: u64, actual: u64) -> errorpb::Error {
    errorpb::Error {
        message: format!("this is store {actual}"),
        store_not_match: Some(errorpb::StoreNotMatch {
            request_store_id: requested,
            actual_store_id: actual,
        }),
        ..Default::default()
    }
}

pub(crate) fn key_not_in_region(key: &[u8], region: &Region) -> errorpb::Error {
    let wire = to_wire(region);
    errorpb::Error {
        message: format!("the key is not in region {}", region.id),
        key_not_in_region: Some(errorpb::KeyNotInRegion {
            key: bytes::Bytes::copy_from_slice(key),
            region_id: region.id,
            start_key: wire.start_key,
            end_key: wire.end_key,
        }),
        ..Default::default()
    }
}

pub(crate) fn busy(reason: &str) -> errorpb::Error {
    errorpb::Error {
        message: reason.to_owned(),
        server_is_busy: Some(errorpb::ServerIsBusy {
            reason: reason.to_owned(),
            backoff_ms: 100,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// The error for an exceeded rate limit. The client waits for `wait_ms` and retries.
pub(crate) fn rate_limited(reason: String, wait_ms: u64) -> errorpb::Error {
    errorpb::Error {
        message: reason.clone(),
        server_is_busy: Some(errorpb::ServerIsBusy {
            reason,
            backoff_ms: wait_ms,
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(crate) fn too_large(region: u64, bytes: usize) -> errorpb::Error {
    errorpb::Error {
        message: format!(
            "the request is too large for one Raft log entry; write less at once ({bytes} bytes, the limit is \
             {MAX_WRITE_BYTES})"
        ),
        raft_entry_too_large: Some(errorpb::RaftEntryTooLarge {
            region_id: region,
            entry_size: bytes as u64,
        }),
        ..Default::default()
    }
}
