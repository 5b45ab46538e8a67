//! Changes since the previous release that apply to all services.

use crate::{Feature, FeatureLevel};

pub(super) const TABLE: &[Feature] = &[Feature {
    id: "error-reasons",
    level: FeatureLevel::PREVIOUS,
    summary: "the field `reason` of error responses",
    note: "Decide by this code instead of by the message.",
    stored: &["hearth-service::ErrorDetail.reason"],
}];
