//! Decides who may transfer a zone, based on its own options or those of a catalog that lists it.

use std::net::IpAddr;

use iam_client::Subject;

use crate::{model::ZoneOptions, store::keys::KnownKey};

/// The transfer and NOTIFY options of a primary or secondary zone.
#[derive(Clone, Copy)]
pub(crate) struct TransferPolicy<'a> {
    pub(crate) options: &'a ZoneOptions,
    /// The owners of the keys that `options` names.
    pub(crate) key_owners: &'a [Subject],
}

impl TransferPolicy<'_> {
    /// Returns whether `key` belongs to one of the expected owners. A key that someone else creates under a
    /// listed name is not trusted.
    pub(crate) fn trusts(self, key: &KnownKey) -> bool {
        self.key_owners.contains(&key.owner)
    }

    pub(crate) fn lists_key(self, key: &KnownKey, client: IpAddr) -> bool {
        self.options.lists_transfer_key(key.key.name(), client) && self.trusts(key)
    }

    pub(crate) fn lists_address(self, client: IpAddr) -> bool {
        self.options
            .allow_transfer
            .iter()
            .any(|network| network.contains(client))
    }
}
