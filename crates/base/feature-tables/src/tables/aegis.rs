//! Aegis's changes since the previous release.

use crate::{Feature, FeatureLevel};

/// The record in Chainfire that stores the cluster's feature level.
pub const FEATURE_LEVEL: Feature = Feature {
    id: "feature-level",
    level: FeatureLevel(2),
    summary: "the cluster's feature level",
    note: "Finalizing ends the possibility of a rollback.",
    stored: &["iam-client::FeatureLevelRecord"],
};

pub(super) const TABLE: &[Feature] = &[
    FEATURE_LEVEL,
    Feature {
        id: "cross-certificates",
        level: FeatureLevel::PREVIOUS,
        summary: "clients with an earlier CA certificate verify the cluster after a CA rotation",
        note: "Upgrade every control-plane node before you replace the CA: an older Aegis omits the cross-certificates.",
        stored: &["iam-app::AuthorityRecord.chain"],
    },
    Feature {
        id: "project-deletion",
        level: FeatureLevel::PREVIOUS,
        summary: "deleting a project that has resources",
        note: "`DELETE /v1/projects/NAME` succeeds, as in `2da93797`, and can be [undone](projects.md#delete-and-restore). Add \
            `?force=false` to refuse such a project. The CLI and the Terraform provider of every release behave as before. \
            In Rust, call `delete_empty_project` for that; in Go, pass `WithForce(false)` to `DeleteProject`.",
        stored: &[],
    },
];
