//! Changes since the previous release that apply to all services.

use crate::{Feature, FeatureLevel};

pub(super) const TABLE: &[Feature] = &[
    Feature {
        id: "disabled-roles",
        level: FeatureLevel::PREVIOUS,
        summary: "`disabled_roles` in the node spec",
        note: "Unset it before a rollback: the previous release refuses a spec that has it.",
        stored: &["hearth-node::NodeSpec.disabled_roles"],
    },
    Feature {
        id: "error-reasons",
        level: FeatureLevel::PREVIOUS,
        summary: "the field `reason` of error responses",
        note: "Decide by this code instead of by the message.",
        stored: &["hearth-service::ErrorDetail.reason"],
    },
];
