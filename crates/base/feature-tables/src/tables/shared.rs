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
    Feature {
        id: "floating-api-address",
        level: FeatureLevel::PREVIOUS,
        summary: "the setting `public.address`",
        note: "Set it only when all machines are upgraded, and unset it before a rollback: the previous release refuses the key.",
        stored: &[
            "hearth-node::Public.address",
            "hearth-proxy::Api.public_address",
            "iam-server::AegisConfig.public_address",
            "monitor-core::ApiAddressFacts",
            "monitor-core::NodeFacts.api_address",
        ],
    },
];
