//! Zone options that tie a TSIG key to the addresses of a peer.
//!
//! They are stored in the zone's metadata. A release that does not know them therefore sends NOTIFY with the
//! zone's `notify_key`, and refuses transfers with these keys.

use std::{cmp::Reverse, fmt, net::IpAddr, str::FromStr};

use flashdns_core::DnsName;

use crate::{model::ZoneOptions, network::Network};

/// A network and its key, written as `NETWORK=KEY`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerKey {
    pub network: Network,
    /// `None`, written as `NETWORK=`, exempts the network from the key of a larger one.
    pub key: Option<DnsName>,
}

/// A string that is not a [`PeerKey`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a network and a key name, such as 192.0.2.0/24=office")]
pub struct PeerKeyTextError(String);

impl FromStr for PeerKey {
    type Err = PeerKeyTextError;

    fn from_str(text: &str) -> Result<Self, PeerKeyTextError> {
        let invalid = || PeerKeyTextError(text.to_owned());
        let (network, key) = text.split_once('=').ok_or_else(invalid)?;
        let key = match key {
            "" => None,
            name => Some(name.parse().map_err(|_| invalid())?),
        };
        Ok(Self {
            network: network.parse().map_err(|_| invalid())?,
            key,
        })
    }
}

impl fmt::Display for PeerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.key {
            Some(key) => write!(f, "{}={key}", self.network),
            None => write!(f, "{}=", self.network),
        }
    }
}

/// Selects one of a zone's lists of peer keys.
#[derive(Clone, Copy, Debug)]
pub enum PeerKeyList {
    /// The key that signs the NOTIFY messages to a network.
    Notify,
    /// A key that may transfer the zone, but only from a network.
    Transfer,
}

impl PeerKeyList {
    fn metadata_key(self) -> &'static str {
        match self {
            Self::Notify => "notify-peer-keys",
            Self::Transfer => "transfer-peer-keys",
        }
    }
}

impl ZoneOptions {
    pub fn peer_keys(&self, list: PeerKeyList) -> Vec<PeerKey> {
        let stored = self.metadata.get(list.metadata_key()).into_iter().flatten();
        stored.filter_map(|text| text.parse().ok()).collect()
    }

    pub fn set_peer_keys(&mut self, list: PeerKeyList, peers: &[PeerKey]) {
        self.metadata.remove(list.metadata_key());
        if !peers.is_empty() {
            let texts = peers.iter().map(ToString::to_string).collect();
            self.metadata.insert(list.metadata_key().to_owned(), texts);
        }
    }

    /// Returns the names of all keys that may transfer the zone or that sign its NOTIFY messages.
    pub fn secondary_key_names(&self) -> Vec<DnsName> {
        let mut names = [&self.transfer_keys[..], self.notify_key.as_slice()].concat();
        for list in [PeerKeyList::Notify, PeerKeyList::Transfer] {
            names.extend(self.peer_keys(list).into_iter().filter_map(|peer| peer.key));
        }
        names
    }

    /// Returns the name of the key that signs a NOTIFY to `target`. The smallest network that contains the
    /// target decides. Without one, the zone's `notify_key` is used.
    pub fn notify_key_for(&self, target: IpAddr) -> Option<DnsName> {
        let peers = self.peer_keys(PeerKeyList::Notify).into_iter();
        let closest = peers
            .filter(|peer| peer.network.contains(target))
            .min_by_key(|peer| Reverse(peer.network.prefix_len()));
        match closest {
            Some(peer) => peer.key,
            None => self.notify_key.clone(),
        }
    }

    /// Returns whether the options let a client at `client` transfer the zone with the key `name`.
    pub fn lists_transfer_key(&self, name: &DnsName, client: IpAddr) -> bool {
        let is_listed_for_client =
            |peer: &PeerKey| peer.key.as_ref() == Some(name) && peer.network.contains(client);
        self.transfer_keys.contains(name)
            || self
                .peer_keys(PeerKeyList::Transfer)
                .iter()
                .any(is_listed_for_client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_network_chooses_the_notify_key() {
        let mut options = ZoneOptions {
            notify_key: Some("zone".parse().unwrap()),
            ..ZoneOptions::default()
        };
        let peers = ["192.0.2.0/24=lan", "192.0.2.1=one", "192.0.2.2="].map(|text| text.parse().unwrap());
        options.set_peer_keys(PeerKeyList::Notify, &peers);
        for (target, expected) in [
            ("192.0.2.1", Some("one.")),
            ("192.0.2.2", None),
            ("192.0.2.3", Some("lan.")),
            ("198.51.100.1", Some("zone.")),
        ] {
            let key = options.notify_key_for(target.parse().unwrap());
            assert_eq!(key.map(|key| key.to_string()).as_deref(), expected, "{target}");
        }
    }
}
