//! The index of zones that have their own tree, and the choice of the tree that answers a query.
//!
//! Each primary and secondary zone has its own tree, so zones nest without mixing their records, and zones of
//! the same name can exist for different tenants. The cluster's built-in zones share the main tree, which is
//! the `Snapshot` that holds this index.
//!
//! A client that does not *see* a zone, because of its audience or view, is answered as if the zone did not
//! exist. A client that sees a zone but may not *query* it is refused.
//!
//! A guest is a tenant's VM that sends a query.

use std::{net::IpAddr, sync::Arc};

use crate::{
    address_set::{AddressSet, UNKNOWN_CLIENT},
    guest::{Guest, SHARED_NETWORK},
    limits::MAX_NAME,
    name::{DnsName, parent},
    tree::{NameLengthSet, Snapshot, keyed_hasher},
};

/// Who gets answers from a zone. The variants go from narrowest to widest, and each adds clients to those of
/// the variant before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// Only the guests of the tenant that owns the zone.
    Owner,
    /// Also clients that query this server as an authoritative server.
    Direct,
    /// Also clients that use this server as their resolver and are not guests.
    Recursive,
    /// Also the guests of other tenants.
    Everyone,
}

/// A primary or secondary zone, with the tree of its records.
#[derive(Clone, Debug)]
pub struct OwnTreeZone {
    pub apex: DnsName,
    /// The tenant that owns the zone, identified by the name that its guests have in [`Guest::zone`]. No
    /// tenant owns a secondary zone, which has the root name here.
    pub owner: DnsName,
    pub audience: Audience,
    /// If the zone is a version in a view: the clients of its audience that see it.
    pub view: Option<AddressSet>,
    /// If queries are restricted: the clients that may query the zone.
    pub allow_query: Option<AddressSet>,
    pub tree: Snapshot,
}

/// Maps an apex in wire form to all zones of that name.
type ByApex = imbl::GenericHashMap<
    Arc<[u8]>,
    Arc<[Arc<OwnTreeZone>]>,
    ahash::RandomState,
    imbl::shared_ptr::DefaultSharedPtr,
>;

/// Zones indexed by apex. Clones share unchanged entries.
#[derive(Clone, Debug)]
pub struct OwnTreeZones {
    by_apex: ByApex,
    /// The length of every apex that was ever added. A lookup skips suffixes of other lengths without hashing
    /// them.
    apex_lengths: NameLengthSet,
}

impl Default for OwnTreeZones {
    fn default() -> Self {
        Self {
            by_apex: ByApex::with_hasher(keyed_hasher()),
            apex_lengths: NameLengthSet::default(),
        }
    }
}

/// The properties of a client that decide which zones it can see.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Viewer<'a> {
    /// `None` if the client is not a guest.
    pub(crate) guest: Option<&'a Guest>,
    /// The narrowest audience that includes the client, regardless of who owns the zone.
    pub(crate) audience: Audience,
    address: IpAddr,
}

impl<'a> Viewer<'a> {
    pub(crate) fn new(guest: Option<&'a Guest>, address: IpAddr, is_recursive: bool) -> Self {
        let audience = if guest.is_some() {
            Audience::Everyone
        } else if is_recursive {
            Audience::Recursive
        } else {
            Audience::Direct
        };
        Self {
            guest,
            audience,
            address,
        }
    }

    fn can_see(self, zone: &OwnTreeZone) -> bool {
        let is_in_audience =
            zone.audience >= self.audience || self.guest.is_some_and(|guest| guest.zone == zone.owner);
        is_in_audience
            && zone
                .view
                .as_ref()
                .is_none_or(|clients| self.is_among(clients, zone))
    }

    pub(crate) fn may_query(self, zone: &OwnTreeZone) -> bool {
        zone.allow_query
            .as_ref()
            .is_none_or(|clients| self.is_among(clients, zone))
    }

    /// A tenant chooses the addresses of its private networks freely, so they count only in its own zones.
    fn is_among(self, clients: &AddressSet, zone: &OwnTreeZone) -> bool {
        let is_self_assigned = self
            .guest
            .is_some_and(|guest| guest.network != SHARED_NETWORK && guest.zone != zone.owner);
        clients.contains(if is_self_assigned {
            UNKNOWN_CLIENT
        } else {
            self.address
        })
    }
}

fn suffixes(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(name), |name| parent(name))
}

impl OwnTreeZones {
    /// Replaces the zones with this apex. A client is answered from the first one that it may see.
    pub fn set(&mut self, apex: &DnsName, zones: Vec<Arc<OwnTreeZone>>) {
        if zones.is_empty() {
            self.by_apex.remove(apex.wire());
        } else {
            self.apex_lengths.insert(apex.wire());
            self.by_apex.insert(apex.wire().into(), zones.into());
        }
    }

    /// Returns the closest visible zone at or above a lower-case name.
    pub(crate) fn closest(&self, name: &[u8], viewer: Viewer<'_>) -> Option<&OwnTreeZone> {
        suffixes(name)
            .filter(|suffix| self.apex_lengths.may_contain(suffix))
            .filter_map(|suffix| self.by_apex.get(suffix))
            .flat_map(|zones| zones.iter())
            .find(|zone| viewer.can_see(zone))
            .map(Arc::as_ref)
    }
}

impl Snapshot {
    /// Attaches the index of the zones that have their own tree. An empty index is not kept.
    #[must_use]
    pub fn with_own_tree_zones(mut self, zones: Arc<OwnTreeZones>) -> Self {
        self.own_tree_zones = if zones.by_apex.is_empty() {
            None
        } else {
            Some(zones)
        };
        self
    }

    #[must_use]
    pub fn has_own_tree_zones(&self) -> bool {
        self.own_tree_zones.is_some()
    }

    /// Whether a client that uses this server as its resolver gets `name` from a zone with its own tree.
    #[must_use]
    pub fn resolves_in_own_tree_zone(&self, name: &DnsName, guest: Option<&Guest>, address: IpAddr) -> bool {
        let is_ds_query = false;
        let is_recursive = true;
        self.own_tree_zone_for(
            name.wire(),
            is_ds_query,
            Viewer::new(guest, address, is_recursive),
        )
        .is_some()
    }

    /// Returns the zone whose own tree answers for a name, or `None` if the main tree does.
    pub(crate) fn own_tree_zone_for(
        &self,
        name: &[u8],
        is_ds_query: bool,
        viewer: Viewer<'_>,
    ) -> Option<&OwnTreeZone> {
        let zones = self.own_tree_zones.as_deref()?;
        let mut buffer = [0; MAX_NAME];
        let lower_name = crate::name::to_lowercase(name, &mut buffer)?;

        // A DS record belongs to the parent zone (RFC 4035, 3.1.4.1). A DS query is therefore looked up by
        // the parent name, if some zone here serves that name.
        let is_served = |name: &[u8]| zones.closest(name, viewer).is_some() || self.is_in_built_in_zone(name);
        let lookup_name = match parent(lower_name) {
            Some(parent_name) if is_ds_query && is_served(parent_name) => parent_name,
            _ => lower_name,
        };
        let zone = zones.closest(lookup_name, viewer)?;
        if self.built_in_zone_overrides(zone, lookup_name) {
            return None;
        }

        // The names of a guest's private network are in the main tree, and override every zone.
        if let Some(guest) = viewer.guest
            && self.private_node(guest.network, lower_name).is_some()
        {
            return None;
        }
        Some(zone)
    }

    fn is_in_built_in_zone(&self, name: &[u8]) -> bool {
        suffixes(name).any(|suffix| self.has_apex(suffix))
    }

    /// Whether a built-in zone answers for `name` instead of `zone`, which also contains the name.
    ///
    /// The zone with the longer apex is closer to the name, and wins. With the same apex, the built-in zone
    /// wins unless `zone` is private to its owner.
    fn built_in_zone_overrides(&self, zone: &OwnTreeZone, name: &[u8]) -> bool {
        let apex_len = zone.apex.wire().len();
        let is_private = zone.audience == Audience::Owner;
        let min_winning_apex_len = if is_private { apex_len + 1 } else { apex_len };
        suffixes(name)
            .take_while(|suffix| suffix.len() >= min_winning_apex_len)
            .any(|suffix| self.has_apex(suffix))
    }
}
