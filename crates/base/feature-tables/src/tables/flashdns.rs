//! FlashDNS's changes since the previous release.

use crate::{Feature, FeatureLevel};

pub(super) const TABLE: &[Feature] = &[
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
