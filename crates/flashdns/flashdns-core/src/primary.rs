//! Tenants' primary zones, and which tree answers a query.
//!
//! Each primary zone has a tree of its own, so its records can never mix with those of another zone, and zones of the same
//! name can exist for different tenants. The cluster's zones and the secondary zones share the main tree.

use std::{collections::HashMap, sync::Arc};

use crate::{
    guest::Guest,
    limits::MAX_NAME,
    name::{DnsName, parent},
    tree::Snapshot,
};

/// Who gets answers from a zone besides its owner's guests. Each level includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// Nobody else.
    Owner,
    /// Clients that query this server as an authoritative server.
    Direct,
    /// Clients that use this server as their resolver, except guests.
    Recursive,
    /// Other tenants' guests.
    Everyone,
}

/// A primary zone.
#[derive(Debug)]
pub struct Primary {
    /// Name of the zone.
    pub apex: DnsName,
    /// The [`Guest::zone`] of the owner's guests.
    pub owner: DnsName,
    /// Who else sees it.
    pub audience: Audience,
    /// Its records.
    pub tree: Snapshot,
}

/// Primary zones by name.
#[derive(Debug, Default)]
pub struct Primaries {
    by_apex: HashMap<Box<[u8]>, Vec<Arc<Primary>>>,
    /// One bit for each length that an apex has. Most suffixes of a query name are ruled out without hashing them.
    lengths: [u64; 4],
}

impl FromIterator<Arc<Primary>> for Primaries {
    fn from_iter<I: IntoIterator<Item = Arc<Primary>>>(zones: I) -> Self {
        let mut all = Self::default();
        for zone in zones {
            let apex = zone.apex.wire();
            all.lengths[apex.len() / 64] |= 1 << (apex.len() % 64);
            all.by_apex.entry(apex.into()).or_default().push(zone);
        }
        // Of a tenant's two zones with one name, its guests see the private one.
        for same_name in all.by_apex.values_mut() {
            same_name.sort_by_key(|zone| zone.audience);
        }
        all
    }
}

/// A client, as far as it decides which zones are visible.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Viewer<'a> {
    pub(crate) guest: Option<&'a Guest>,
    /// The narrowest audience that includes the client, whoever owns the zone.
    pub(crate) audience: Audience,
}

impl<'a> Viewer<'a> {
    pub(crate) fn new(guest: Option<&'a Guest>, is_recursive: bool) -> Self {
        let audience = match (guest, is_recursive) {
            (Some(_), _) => Audience::Everyone,
            (None, true) => Audience::Recursive,
            (None, false) => Audience::Direct,
        };
        Self { guest, audience }
    }

    fn sees(self, zone: &Primary) -> bool {
        zone.audience >= self.audience || self.guest.is_some_and(|guest| guest.zone == zone.owner)
    }
}

impl Primaries {
    /// The closest visible zone at or above a lower-case name.
    fn closest(&self, name: &[u8], viewer: Viewer<'_>) -> Option<&Primary> {
        let has_length = |apex: &&[u8]| self.lengths[apex.len() / 64] & (1 << (apex.len() % 64)) != 0;
        std::iter::successors(Some(name), |name| parent(name))
            .filter(has_length)
            .find_map(|apex| self.by_apex.get(apex)?.iter().find(|zone| viewer.sees(zone)))
            .map(Arc::as_ref)
    }
}

impl Snapshot {
    /// The same snapshot with these primary zones beside its own.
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
        self.primary_for(name.wire(), false, Viewer::new(guest, true))
            .is_some()
    }

    /// The primary zone that answers for a name; `None`: the main tree does. A DS record belongs to the parent zone, if
    /// that is served here (RFC 4035, 3.1.4.1).
    pub(crate) fn primary_for(&self, name: &[u8], is_ds: bool, viewer: Viewer<'_>) -> Option<&Primary> {
        let primaries = self.primaries.as_deref()?;
        let mut buffer = [0; MAX_NAME];
        let lower = buffer.get_mut(..name.len())?;
        lower.copy_from_slice(name);
        lower.make_ascii_lowercase();
        let lower = &*lower;
        let main_apex = |name: &[u8]| self.walk(name).zone.map(|(zone, _)| zone.name().len());
        let above = parent(lower).filter(|above| {
            is_ds && (primaries.closest(above, viewer).is_some() || main_apex(above).is_some())
        });
        let name = above.unwrap_or(lower);
        let primary = primaries.closest(name, viewer)?;
        let is_in_own_network = |guest: &Guest| self.inside(guest.network, lower).is_some();
        // Of two zones with one name, a private zone comes first and a public one last.
        let least = primary.apex.wire().len() + usize::from(primary.audience == Audience::Owner);
        let is_main_closer =
            main_apex(name).is_some_and(|apex| apex >= least) || viewer.guest.is_some_and(is_in_own_network);
        (!is_main_closer).then_some(primary)
    }
}
