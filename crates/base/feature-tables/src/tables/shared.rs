//! Changes since the previous release that apply to all services.

use crate::{Feature, FeatureLevel};

/// Labels in the records of resources. The previous release would drop them when it rewrites a record.
pub const LABELS: Feature = Feature {
    id: "labels",
    level: FeatureLevel(2),
    summary: "labels on volumes, networks, security groups, placement groups, floating IPs, load balancers, images, snapshots, backup schedules and databases",
    note: "",
    stored: &[
        "flaredb-pd::DatabaseRecord.tag_11",
        "hearth-service::Labeled",
        "plasmavmc-client::FloatingIp.labels",
        "plasmavmc-client::ImageCreate.labels",
        "plasmavmc-client::LoadBalancer.labels",
        "plasmavmc-client::VmSnapshotCreate.labels",
        "plasmavmc-client::VolumeConfig.labels",
        "plasmavmc-client::VolumeDetails.labels",
        "plasmavmc-store::FloatingIp.labels",
        "plasmavmc-store::GroupRecord.labels",
        "plasmavmc-store::ImageRecord.labels",
        "plasmavmc-store::LoadBalancer.labels",
        "plasmavmc-store::NetworkRecord.labels",
        "plasmavmc-store::ScheduleRecord.labels",
        "plasmavmc-store::SecurityGroupRecord.labels",
        "plasmavmc-store::SnapshotRecord.labels",
        "plasmavmc-store::VolumeRecord.labels",
    ],
};

pub(super) const TABLE: &[Feature] = &[
    LABELS,
    Feature {
        id: "separate-labels",
        level: FeatureLevel::PREVIOUS,
        summary: "labels on projects, service accounts, DNS zones and TSIG keys",
        note: "The previous release keeps them, but does not show them.",
        stored: &["flashdns-server::KeyLabelsRecord", "iam-app::LabelsRecord"],
    },
    Feature {
        id: "list-options",
        level: FeatureLevel::PREVIOUS,
        summary: "selectors and `sort` on every list, and IDs in place of names",
        note: "A list now refuses [a parameter that looks like a filter](api.md#unknown-parameters), which it used to ignore.",
        stored: &["plasmavmc-store::IndexedVm"],
    },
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
