//! The contents of a zone, independent of how it is stored: the data at each name, and a primary zone's
//! options.

use std::{collections::BTreeMap, net::SocketAddr};

use flashdns_client::zones::{CatalogScope, Visibility};
use flashdns_core::{DnsName, RrSet, Rtype, address_set::AddressSet};
use hearth_types::{Labels, Name};
use serde::{Deserialize, Serialize};

use crate::{
    match_list::{MatchRule, allowed_addresses},
    network::Network,
    transfer::peer_keys::PeerKeyList,
};

/// A comment on a record set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Comment {
    pub content: String,
    pub account: String,
    pub modified_at_s: u64,
}

/// Data that is stored for one record type at a name, but never served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Annotation {
    pub rtype: Rtype,
    /// TTL of the disabled records.
    pub ttl_s: u32,
    /// Data of the disabled records, in wire format.
    pub disabled: Vec<Box<[u8]>>,
    pub comments: Vec<Comment>,
    /// Record data exactly as a client sent it, where that differs from the canonical presentation format.
    /// The PowerDNS API returns this text, so that its clients read back what they wrote.
    pub spellings: Vec<String>,
}

/// Makes a name *follow* a VM or a floating IP in the zone's project: the name's A and AAAA records are kept
/// in sync with its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Follow {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating_ip: Option<Name>,
    pub ttl_s: u32,
}

/// Everything stored at one name. The zone's SOA is an ordinary set at the apex.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NameData {
    pub sets: Vec<RrSet>,
    pub annotations: Vec<Annotation>,
    pub follows: Option<Follow>,
}

pub type Names = BTreeMap<DnsName, NameData>;

impl From<Vec<RrSet>> for NameData {
    fn from(sets: Vec<RrSet>) -> Self {
        Self {
            sets,
            ..Self::default()
        }
    }
}

impl NameData {
    pub fn is_empty(&self) -> bool {
        self.sets.is_empty() && self.is_plain()
    }

    /// Returns whether the name has only served records: no annotations and no followed VM or floating IP.
    pub fn is_plain(&self) -> bool {
        self.annotations.is_empty() && self.follows.is_none()
    }

    pub fn set(&self, rtype: Rtype) -> Option<&RrSet> {
        self.sets.iter().find(|set| set.rtype() == rtype)
    }

    pub fn annotation(&self, rtype: Rtype) -> Option<&Annotation> {
        self.annotations
            .iter()
            .find(|annotation| annotation.rtype == rtype)
    }

    /// Adds a set, or replaces the one of its type.
    pub fn put(&mut self, set: RrSet) {
        self.remove(set.rtype());
        self.sets.push(set);
    }

    pub fn remove(&mut self, rtype: Rtype) {
        self.sets.retain(|set| set.rtype() != rtype);
    }

    /// Whether both have the same A and AAAA records.
    pub fn has_addresses_of(&self, other: &Self) -> bool {
        self.set(Rtype::A) == other.set(Rtype::A) && self.set(Rtype::AAAA) == other.set(Rtype::AAAA)
    }

    /// Returns the approximate stored size in bytes.
    pub fn size(&self) -> usize {
        // Estimated bytes that the encoding adds to each item.
        const SET_OVERHEAD: usize = 16;
        const RECORD_OVERHEAD: usize = 2;
        const COMMENT_OVERHEAD: usize = 64;
        const SPELLING_OVERHEAD: usize = 4;

        let set_size = |rdatas: &[Box<[u8]>]| {
            SET_OVERHEAD
                + rdatas
                    .iter()
                    .map(|rdata| rdata.len() + RECORD_OVERHEAD)
                    .sum::<usize>()
        };
        let mut size: usize = self.sets.iter().map(|set| set_size(set.rdatas())).sum();
        for annotation in &self.annotations {
            size += set_size(&annotation.disabled);
            for comment in &annotation.comments {
                size += comment.content.len() + comment.account.len() + COMMENT_OVERHEAD;
            }
            for spelling in &annotation.spellings {
                size += spelling.len() + SPELLING_OVERHEAD;
            }
        }
        size
    }

    /// Sorts by type and drops empty annotations, so that equal data compares equal.
    pub fn normalize(&mut self) {
        self.sets.sort_by_key(RrSet::rtype);
        self.annotations.retain(|annotation| {
            // Spellings matter only while the records that they spell exist.
            let has_spellings = !annotation.spellings.is_empty()
                && self.sets.iter().any(|set| set.rtype() == annotation.rtype);
            has_spellings || !annotation.disabled.is_empty() || !annotation.comments.is_empty()
        });
        self.annotations.sort_by_key(|annotation| annotation.rtype);
    }

    /// The types whose records or annotations differ from `other`'s. A followed VM counts as A and AAAA.
    pub fn differing_types(&self, other: &Self) -> Vec<Rtype> {
        let mut types: Vec<Rtype> = Vec::new();
        for data in [self, other] {
            types.extend(data.sets.iter().map(RrSet::rtype));
            types.extend(data.annotations.iter().map(|annotation| annotation.rtype));
        }
        types.retain(|&rtype| {
            self.set(rtype) != other.set(rtype) || self.annotation(rtype) != other.annotation(rtype)
        });
        if self.follows != other.follows {
            types.extend([Rtype::A, Rtype::AAAA]);
        }
        types.sort_unstable();
        types.dedup();
        types
    }
}

/// A change to the data at one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    pub name: DnsName,
    pub before: NameData,
    pub after: NameData,
}

/// Makes a zone the version of its name for certain clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct View {
    pub name: Name,
    pub match_clients: Vec<MatchRule>,
    /// The view with the lowest value is tried first.
    pub priority: u32,
}

/// The options of a primary zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ZoneOptions {
    pub visibility: Visibility,
    /// Whether the zone is also served to clients that use FlashDNS as their resolver.
    pub approved: bool,
    /// Networks that may transfer the zone without a key.
    pub allow_transfer: Vec<Network>,
    /// TSIG keys that may transfer the zone.
    #[serde(with = "crate::store::serde_names::list")]
    pub transfer_keys: Vec<DnsName>,
    /// Secondaries that get a NOTIFY after each change.
    pub notify: Vec<SocketAddr>,
    /// The TSIG key that signs NOTIFY messages.
    #[serde(with = "crate::store::serde_names::optional")]
    pub notify_key: Option<DnsName>,
    /// Values that API clients store with the zone. Options that were added after the fields above are stored
    /// here too, because an older release rejects an unknown field but preserves an unknown metadata key.
    pub metadata: BTreeMap<String, Vec<String>>,
    /// The clients that may query the zone; empty for all. This and `view` are fields, not metadata, so that
    /// an older release rejects a restricted zone instead of publishing it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_query: Vec<MatchRule>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub view: Option<View>,
}

// Keys of the options in `ZoneOptions::metadata`. API clients cannot write lower-case keys, so these cannot
// collide with theirs.
const PRODUCER: &str = "producer";
const LABELS: &str = "labels";
const MEMBER_OF: &str = "member-of";
const NOTIFY_NAMESERVERS: &str = "notify-nameservers";

impl ZoneOptions {
    fn setting(&self, key: &str) -> Option<&str> {
        self.metadata.get(key)?.first().map(String::as_str)
    }

    fn set_setting(&mut self, key: &str, value: Option<String>) {
        match value {
            Some(value) => self.metadata.insert(key.to_owned(), vec![value]),
            None => self.metadata.remove(key),
        };
    }

    pub fn view_name(&self) -> Option<&Name> {
        self.view.as_ref().map(|view| &view.name)
    }

    /// Whether the answers depend on a client's address.
    pub fn is_restricted(&self) -> bool {
        self.view.is_some() || !self.allow_query.is_empty()
    }

    /// Returns the clients that may query the zone, or `None` if all may.
    pub(crate) fn allowed_clients(&self) -> Option<AddressSet> {
        (!self.allow_query.is_empty()).then(|| allowed_addresses(&self.allow_query))
    }

    /// Returns the zone's labels, which are stored as `KEY=VALUE`.
    pub fn labels(&self) -> Labels {
        let stored = self.metadata.get(LABELS).into_iter().flatten();
        let pairs = stored.filter_map(|label| label.split_once('='));
        let pairs: BTreeMap<_, _> = pairs
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        Labels::try_from(pairs).unwrap_or_default()
    }

    pub fn set_labels(&mut self, labels: &Labels) {
        self.metadata.remove(LABELS);
        if !labels.is_empty() {
            let pairs = labels.iter().map(|(key, value)| format!("{key}={value}"));
            self.metadata.insert(LABELS.to_owned(), pairs.collect());
        }
    }

    /// Returns the options that decide which catalogs list the zone and which servers are notified. The value
    /// is opaque: callers only compare it, to detect a change. The rest of the metadata is left out, because
    /// some of it changes with every serial.
    pub fn distribution(&self) -> impl PartialEq {
        (
            self.visibility,
            &self.notify,
            &self.notify_key,
            self.peer_keys(PeerKeyList::Notify),
            [PRODUCER, MEMBER_OF, NOTIFY_NAMESERVERS].map(|key| self.setting(key)),
        )
    }

    /// If this is a catalog zone (a "producer" in RFC 9432), returns which zones it lists.
    pub fn producer(&self) -> Option<CatalogScope> {
        match self.setting(PRODUCER)? {
            "project" => Some(CatalogScope::Project),
            "assigned" => Some(CatalogScope::Assigned),
            _ => None,
        }
    }

    pub fn set_producer(&mut self, scope: CatalogScope) {
        let text = if scope == CatalogScope::Project {
            "project"
        } else {
            "assigned"
        };
        self.set_setting(PRODUCER, Some(text.to_owned()));
    }

    /// The catalog zone that the zone is assigned to.
    pub fn member_of(&self) -> Option<DnsName> {
        self.setting(MEMBER_OF)?.parse().ok()
    }

    pub fn set_member_of(&mut self, catalog: Option<&DnsName>) {
        self.set_setting(MEMBER_OF, catalog.map(ToString::to_string));
    }

    /// Whether the servers in the NS records get a NOTIFY.
    pub fn notifies_nameservers(&self) -> bool {
        self.setting(NOTIFY_NAMESERVERS).is_some()
    }

    pub fn set_notify_nameservers(&mut self, enabled: bool) {
        self.set_setting(NOTIFY_NAMESERVERS, enabled.then(|| "true".to_owned()));
    }
}
