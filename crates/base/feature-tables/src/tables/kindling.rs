//! Kindling's changes since the previous release.

use crate::{Feature, FeatureLevel};

pub(super) const TABLE: &[Feature] = &[Feature {
    id: "rollouts",
    level: FeatureLevel::PREVIOUS,
    summary: "upgrades and OS updates as operations of the server",
    note: "The new CLI upgrades the first control-plane node itself, which then takes over. Its `metal os update` needs an upgraded \
           cluster. Upgraded nodes refuse an older CLI's upgrade while a rollout runs.",
    stored: &[
        "kindling-client::RolloutError",
        "kindling-client::RolloutKind",
        "kindling-client::RolloutState",
        "kindling-client::RolloutStep",
        "kindling-client::SignedImage",
        "kindling-server::MachineProgress",
        "kindling-server::RolloutRecord",
        "monitor-core::NodeFacts.failed_rollout",
        "monitor-core::RolloutFailureFacts",
    ],
}];
