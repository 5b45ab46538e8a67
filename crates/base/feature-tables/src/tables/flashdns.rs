//! FlashDNS's changes since the previous release.

use crate::{Feature, FeatureLevel};

/// A zone answers by the client's address. The previous release would not serve such a primary zone, and would
/// serve such a secondary zone to everyone.
pub const CLIENT_NETWORKS: Feature = Feature {
    id: "zone-views",
    level: FeatureLevel(2),
    summary: "a zone with a view or `allow_query`",
    note: "",
    stored: &[
        "flashdns-nameserver::MatchRule",
        "flashdns-nameserver::View",
        "flashdns-nameserver::ZoneOptions.allow_query",
        "flashdns-nameserver::ZoneOptions.view",
    ],
};

pub(super) const TABLE: &[Feature] = &[
    CLIENT_NETWORKS,
    Feature {
        id: "peer-keys",
        level: FeatureLevel::PREVIOUS,
        summary: "a zone's `update_policy`, `transfer_peer_keys` and `notify_peer_keys`",
        note: "The previous release keeps them, but ignores them: it refuses the keys that only they admit, does not \
        limit other keys by the policy, and signs each NOTIFY with `notify_key`.",
        stored: &[],
    },
    Feature {
        id: "dns-xdp",
        level: FeatureLevel::PREVIOUS,
        summary: "DNS through AF_XDP",
        note: "Unset `flashdns.xdp_interfaces` before a rollback.",
        stored: &[
            "flashdns-nameserver::FlashDnsConfig.xdp_interfaces",
            "monitor-core::DnsFacts.xdp",
            "monitor-core::XdpInterface",
        ],
    },
    Feature {
        id: "server-id",
        level: FeatureLevel::PREVIOUS,
        summary: "NSID and `id.server`",
        note: "Unset `flashdns.server_id` before a rollback.",
        stored: &["flashdns-nameserver::FlashDnsConfig.server_id"],
    },
    Feature {
        id: "default-chains",
        level: FeatureLevel::PREVIOUS,
        summary: "a newly signed primary zone serves its NSEC chain",
        note: "The chain lets anyone list the zone's names; to hide them, [choose another denial mode](dns.md#dnssec). Zones that are already signed keep theirs.",
        stored: &[],
    },
    Feature {
        id: "tsig-keys-by-session",
        level: FeatureLevel::PREVIOUS,
        summary: "creating a TSIG key with an ordinary access token",
        note: "It succeeds, as in `2da93797`. To [refuse it](dns.md#key-lifetime-and-permissions), set \
        `flashdns.keys_need_credentials_token` to `true`.",
        stored: &[],
    },
];
