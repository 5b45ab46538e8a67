//! The monitor's changes since the previous release.

use crate::{Feature, FeatureLevel};

pub(super) const TABLE: &[Feature] = &[
    Feature {
        id: "proxy-readiness",
        level: FeatureLevel::PREVIOUS,
        summary: "the header `Hearth-Waiting-For` of the API proxy's `/readyz`",
        note: "",
        stored: &["monitor-core::ProcessFacts.waiting_for"],
    },
    Feature {
        id: "upgrade-findings",
        level: FeatureLevel::PREVIOUS,
        summary: "the findings `upgrade-not-finalized` and `build-outdated`",
        note: "`hearth status` warns until you finalize the upgrade.",
        stored: &[
            "monitor-core::FeatureLevelFacts",
            "monitor-core::NodeFacts.feature_level",
        ],
    },
    Feature {
        id: "integrity-findings",
        level: FeatureLevel::PREVIOUS,
        summary: "the findings `backup-damaged`, `backup-scrub-failed`, `disk-damaged`, `replica-damaged`, `image-damaged` and `pool-failed`",
        note: "",
        stored: &[
            "monitor-core::BackupIntegrityFacts",
            "monitor-core::ComputeFacts.backup_integrity",
            "monitor-core::ComputeFacts.damaged_copies",
            "monitor-core::DamagedCopy",
            "monitor-core::PoolFacts.has_failed",
        ],
    },
];
