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
    Feature {
        id: "self-healing-stores",
        level: FeatureLevel::PREVIOUS,
        summary: "scrubs and rebuilds of Chainfire's members and FlareDB's stores; the findings `store-damaged` and `store-repaired`",
        note: "A [damaged replica](integrity.md#chainfire-and-flaredb) replaces itself, and gets a new ID. Before a rollback, let a rebuild finish, and unset `chainfire.scrub_interval_s` and `flaredb-server.scrub_interval_s`.",
        stored: &[
            "chainfire-member::Chainfire.scrub_interval_s",
            "flaredb-pd::StoreRecord.tag_7",
            "flaredb-server::FlareDb.scrub_interval_s",
            "hearth-node::Repair",
            "hearth-node::RepairObstacle",
            "hearth-node::RepairPhase",
            "hearth-node::ReplicaIdentity",
            "monitor-core::DamagedStore",
            "monitor-core::NodeFacts.damaged_stores",
        ],
    },
];
