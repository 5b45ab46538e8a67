//! FlareDB's changes since the previous release.

use crate::{Feature, FeatureLevel};

/// A region's leader evaluates transaction commands, and replicates only their changes.
pub const LEADER_DECISIONS: Feature = Feature {
    id: "leader-decisions",
    level: FeatureLevel(2),
    summary: "transactions that a region's leader decides",
    note: "One-phase and async commits then take one round of the log instead of two.",
    stored: &[
        "flaredb-core::Decider",
        "flaredb-core::Region.tag_9",
        "flaredb-server::CommandAction",
        "flaredb-server::StoredChange",
    ],
};

pub(super) const TABLE: &[Feature] = &[LEADER_DECISIONS];
