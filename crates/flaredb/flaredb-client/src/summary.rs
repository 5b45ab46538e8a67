//! Converts the placement driver's status into a form for display to users.

use flaredb_core::region::{Region, first_gap_or_overlap};
use prost::Message;

use crate::wire::own::StatusReply;

#[expect(deprecated, reason = "former names stay at their paths")]
pub use crate::deprecated::ShownRegion;

/// A region, prepared for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionSummary {
    pub id: u64,
    /// ID of the keyspace that contains the region.
    pub keyspace: Option<u32>,
    /// Start key (inclusive), with non-printable bytes escaped.
    pub start: String,
    /// End key (exclusive), escaped in the same way.
    pub end: String,
    /// ID of the leader's store, or 0 if unknown.
    pub leader: u64,
    /// IDs of the stores that have a replica.
    pub stores: Vec<u64>,
    /// Approximate number of keys.
    pub keys: u64,
    /// Approximate size.
    pub bytes: u64,
}

/// Returns all regions, and whether they cover the key space without gaps or overlaps.
pub fn regions(reply: &StatusReply) -> (Vec<RegionSummary>, bool) {
    let decoded = reply.regions.iter().filter_map(|status| {
        let region = Region::decode(status.region.clone()).ok()?;
        Some((region, status))
    });
    let decoded: Vec<_> = decoded.collect();
    let is_covered =
        !reply.regions.is_empty() && first_gap_or_overlap(decoded.iter().map(|(region, _)| region)).is_none();
    let summaries = decoded.into_iter().map(|(region, status)| RegionSummary {
        id: region.id,
        keyspace: region.keyspace().map(|(_, id)| id.0),
        start: region.start.escape_ascii().to_string(),
        end: region.end.escape_ascii().to_string(),
        leader: status.leader,
        stores: region.replicas.iter().map(|r| r.store).collect(),
        keys: status.keys,
        bytes: status.bytes,
    });
    (summaries.collect(), is_covered)
}
