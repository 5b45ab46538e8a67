//! The monitor's changes since the previous release.

use crate::{Feature, FeatureLevel};

/// The previous release would refuse to read a target's proxy, and would drop its template.
pub const WEBHOOK_OPTIONS: Feature = Feature {
    id: "webhook-options",
    level: FeatureLevel(2),
    summary: "a proxy or a body template for a notification target",
    note: "",
    stored: &[
        "monitor-client::NotificationEndpoint.proxy",
        "monitor-server::Target.template",
        "monitor-server::Template",
    ],
};

pub(super) const TABLE: &[Feature] = &[
    WEBHOOK_OPTIONS,
    Feature {
        id: "refused-recipients",
        level: FeatureLevel::PREVIOUS,
        summary: "mail to the other recipients of a notification target when one is refused",
        note: "Retries for the refused recipient may wait until every monitor is upgraded.",
        stored: &["monitor-core::Delivery.is_permanent"],
    },
    Feature {
        id: "survival-findings",
        level: FeatureLevel::PREVIOUS,
        summary: "the findings `two-voters`, `issuer-on-one-machine`, `node-removal` and `vms-lost`",
        note: "`hearth status` fails while a removed node has VMs or volumes.",
        stored: &[
            "monitor-core::AbandonedNode",
            "monitor-core::ComputeFacts.abandoned_nodes",
            "monitor-core::ComputeFacts.removals",
            "monitor-core::NodeFacts.issuer_address",
            "monitor-core::RemovalFacts",
        ],
    },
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
    Feature {
        id: "secondary-finding",
        level: FeatureLevel::PREVIOUS,
        summary: "the finding `dns-secondary-behind`",
        note: "FlashDNS sends SOA queries to the secondaries that it notifies.",
        stored: &["monitor-core::DnsFacts.lagging_secondaries"],
    },
    Feature {
        id: "realm-import-finding",
        level: FeatureLevel::PREVIOUS,
        summary: "the finding `realm-import-outdated`",
        note: "`hearth status` reports the clients that the previous release imported from Keycloak.",
        stored: &["monitor-core::NodeFacts.outdated_clients"],
    },
    Feature {
        id: "hypervisor-finding",
        level: FeatureLevel::PREVIOUS,
        summary: "the finding `hypervisor-unavailable`",
        note: "",
        stored: &["monitor-core::AgentFacts.unavailable_hypervisors"],
    },
];
