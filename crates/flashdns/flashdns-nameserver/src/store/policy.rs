//! Who may transfer a zone, by its own options or by those of a catalog that lists it.

use std::net::IpAddr;

use iam_client::Subject;

use crate::{model::ZoneOptions, store::keys::KnownKey};

/// The transfer and NOTIFY options of a primary or secondary zone.
#[derive(Clone, Copy)]
pub(crate) struct Policy<'a> {
    pub(crate) options: &'a ZoneOptions,
    pub(crate) key_owners: &'a [Subject],
}

impl Policy<'_> {
    /// Whether a key is the one that the options meant by its name.
    pub(crate) fn trusts(self, key: &KnownKey) -> bool {
        self.key_owners.contains(&key.owner)
    }

    pub(crate) fn lists_key(self, key: &KnownKey) -> bool {
        self.options.transfer_keys.contains(key.key.name()) && self.trusts(key)
    }

    pub(crate) fn lists_address(self, client: IpAddr) -> bool {
        self.options
            .allow_transfer
            .iter()
            .any(|network| network.contains(client))
    }
}
