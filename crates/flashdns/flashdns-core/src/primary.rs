//! The index of zones that have their own tree, and the choice of the tree that answers a query.
//!
//! Each primary and secondary zone has its own tree, so zones nest without mixing their records, and zones of
//! the same name can exist for different tenants. "Primary" in the names below covers both kinds. The
//! cluster's built-in zones share the main tree, which is the `Snapshot` that holds this index.
//!
//! A guest is a tenant's VM that sends a query.

use std::sync::Arc;

use crate::{
    guest::Guest,
    limits::MAX_NAME,
    name::{DnsName, parent},
    tree::{NameLengthSet, Snapshot, keyed_hasher},
};

/// Who gets answers from a zone besides its owner's guests. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// Only the owner's guests.
    Owner,
    /// Clients that query this server as an authoritative server.
    Direct,
    /// Clients that use this server as their resolver, except guests.
    Recursive,
    /// Other tenants' guests.
    Everyone,
}

/// A zone with its own tree. Secondary zones use this type too, with the root as their owner.
#[derive(Debug)]
pub struct Primary {
    pub apex: DnsName,
    /// The tenant that owns the zone, identified by the name that its guests have in [`Guest::zone`].
    pub owner: DnsName,
    /// Which other clients see the zone.
    pub audience: Audience,
    pub tree: Snapshot,
}

/// Maps an apex in wire form to all zones of that name.
type ByApex = imbl::GenericHashMap<
    Arc<[u8]>,
    Arc<[Arc<Primary>]>,
    ahash::RandomState,
    imbl::shared_ptr::DefaultSharedPtr,
>;

/// Zones indexed by apex. Clones share unchanged entries.
#[derive(Clone, Debug)]
pub struct Primaries {
    by_apex: ByApex,
    /// The length of every apex that was ever added. A lookup skips suffixes of other lengths without hashing
    /// them.
    lengths: NameLengthSet,
}

impl Default for Primaries {
    fn default() -> Self {
        Self {
            by_apex: ByApex::with_hasher(keyed_hasher()),
            lengths: NameLengthSet::default(),
        }
    }
}

/// The properties of a client that decide which zones it can see.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Viewer<'a> {
    pub(crate) guest: Option<&'a Guest>,
    /// The narrowest audience that includes the client, regardless of who owns the zone.
    pub(crate) audience: Audience,
}

impl<'a> Viewer<'a> {
    pub(crate) fn new(guest: Option<&'a Guest>, is_recursive: bool) -> Self {
        let audience = if guest.is_some() {
            Audience::Everyone
        } else if is_recursive {
            Audience::Recursive
        } else {
            Audience::Direct
        };
        Self { guest, audience }
    }

    fn can_see(self, zone: &Primary) -> bool {
        zone.audience >= self.audience || self.guest.is_some_and(|guest| guest.zone == zone.owner)
    }
}

fn suffixes(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(name), |name| parent(name))
}

impl Primaries {
    /// Replaces the zones with this apex. A client is answered from the first one that it may see.
    pub fn set(&mut self, apex: &DnsName, zones: Vec<Arc<Primary>>) {
        if zones.is_empty() {
            self.by_apex.remove(apex.wire());
        } else {
            self.lengths.insert(apex.wire());
            self.by_apex.insert(apex.wire().into(), zones.into());
        }
    }

    /// Returns the closest visible zone at or above a lower-case name.
    pub(crate) fn closest(&self, name: &[u8], viewer: Viewer<'_>) -> Option<&Primary> {
        suffixes(name)
            .filter(|suffix| self.lengths.may_contain(suffix))
            .filter_map(|suffix| self.by_apex.get(suffix))
            .flat_map(|zones| zones.iter())
            .find(|zone| viewer.can_see(zone))
            .map(Arc::as_ref)
    }
}

impl Snapshot {
    /// Attaches the index of primary zones to the snapshot.
    #[must_use]
    pub fn with_primaries(mut self, primaries: Arc<Primaries>) -> Self {
        self.primaries = (!primaries.by_apex.is_empty()).then_some(primaries);
        self
    }

    /// Whether there are any primary zones.
    #[must_use]
    pub fn has_primaries(&self) -> bool {
        self.primaries.is_some()
    }

    /// Whether a client that uses this server as its resolver gets `name` from a primary zone.
    #[must_use]
    pub fn resolves_in_primary(&self, name: &DnsName, guest: Option<&Guest>) -> bool {
        let is_ds_query = false;
        let is_recursive = true;
        self.primary_for(name.wire(), is_ds_query, Viewer::new(guest, is_recursive))
            .is_some()
    }

    /// Returns the primary zone that answers for a name, or `None` if the main tree does. A DS record belongs
    /// to the parent zone, if that is served here (RFC 4035, 3.1.4.1).
    pub(crate) fn primary_for(&self, name: &[u8], is_ds_query: bool, viewer: Viewer<'_>) -> Option<&Primary> {
        let primaries = self.primaries.as_deref()?;
        let mut buffer = [0; MAX_NAME];
        let lower = buffer.get_mut(..name.len())?;
        lower.copy_from_slice(name);
        lower.make_ascii_lowercase();
        let lower = &*lower;

        // A DS query is looked up by the parent name, if some zone here serves that name.
        let is_served =
            |name: &[u8]| primaries.closest(name, viewer).is_some() || self.has_apex_at_or_above(name, 0);
        let lookup_name = match parent(lower) {
            Some(parent_name) if is_ds_query && is_served(parent_name) => parent_name,
            _ => lower,
        };
        let primary = primaries.closest(lookup_name, viewer)?;

        // A built-in zone wins if it is closer to the name, that is, if its apex is longer. With the same
        // apex, the built-in zone also wins, unless the primary zone is private to its owner.
        let apex_len = primary.apex.wire().len();
        let min_built_in_apex_len = if primary.audience == Audience::Owner {
            apex_len + 1
        } else {
            apex_len
        };
        if self.has_apex_at_or_above(lookup_name, min_built_in_apex_len) {
            return None;
        }

        // The names of a guest's private network are in the main tree, and override every zone.
        if let Some(guest) = viewer.guest
            && self.private_node(guest.network, lower).is_some()
        {
            return None;
        }
        Some(primary)
    }

    /// Whether `name` is in a zone of this tree whose apex has at least `min_apex_len` bytes.
    fn has_apex_at_or_above(&self, name: &[u8], min_apex_len: usize) -> bool {
        suffixes(name)
            .take_while(|suffix| suffix.len() >= min_apex_len)
            .any(|suffix| self.has_apex(suffix))
    }
}
