//! FlashDNS's changes since the previous release.

use crate::{Feature, FeatureLevel};

pub(super) const TABLE: &[Feature] = &[Feature {
    id: "tsig-keys-by-session",
    level: FeatureLevel::PREVIOUS,
    summary: "creating a TSIG key with an ordinary access token",
    note: "It succeeds, as in `2da93797`. To [refuse it](dns.md#key-lifetime-and-permissions), set \
        `flashdns.keys_need_credentials_token` to `true`.",
    stored: &[],
}];
