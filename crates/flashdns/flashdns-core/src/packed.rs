//! Packed encodings of names and their records. Each name is one row, in the format of [`crate::node`].
//!
//! A secondary zone is stored on disk in this form, with the apex first. Loading it takes a fraction of the
//! time and memory of a zone transfer.

use std::fmt;

use crate::{
    message::starts_label,
    name::DnsName,
    node::{self, Node},
    rr::{RrSet, Rtype},
    tree::Snapshot,
};

/// Names with their records in packed form. A million names take about 50 MiB.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct NameRows(Vec<u8>);

impl NameRows {
    /// Wraps bytes that [`NameRows::bytes`] returned.
    #[must_use]
    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    /// Returns the encoded form, for storage.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Appends a name. `sets` must have at most one set per type.
    pub(crate) fn push(&mut self, name: &DnsName, sets: &[RrSet]) {
        let child_count = 0;
        let fits = node::write(&mut self.0, name.wire(), child_count, sets);
        // There are no more sets than 16-bit types, so their number fits into the row's header.
        assert!(fits, "a row counts as many sets as there are types");
    }

    /// Iterates over the names in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = (DnsName, Vec<RrSet>)> {
        node::rows(&self.0).filter_map(|row| {
            let name = DnsName::from_wire(row.name()).ok()?;
            Some((name, row.to_sets()))
        })
    }
}

impl FromIterator<(DnsName, Vec<RrSet>)> for NameRows {
    fn from_iter<I: IntoIterator<Item = (DnsName, Vec<RrSet>)>>(names: I) -> Self {
        let mut rows = Self::default();
        for (name, sets) in names {
            rows.push(&name, &sets);
        }
        rows
    }
}

impl fmt::Debug for NameRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// All names and records of a secondary zone in packed form, with the apex first.
#[derive(Clone, PartialEq, Eq)]
pub struct ZoneRows {
    soa: RrSet,
    bytes: Vec<u8>,
}

impl fmt::Debug for ZoneRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZoneRows")
            .field("bytes", &self.bytes.len())
            .finish_non_exhaustive()
    }
}

impl ZoneRows {
    /// Extracts the zone at `apex` from a snapshot. Returns `None` if there is no such zone.
    #[must_use]
    pub fn from_snapshot(snapshot: &Snapshot, apex: &DnsName) -> Option<Self> {
        let apex_node = snapshot.node(apex.wire())?;
        let has_records_below_apex = |node: &Node<'_>| {
            let name = node.name();
            let apex_offset = name.len().saturating_sub(apex.wire().len());
            let is_below_apex =
                apex_offset > 0 && name.ends_with(apex.wire()) && starts_label(name, apex_offset);
            is_below_apex && node.sets().next().is_some()
        };
        let rows = || std::iter::once(apex_node).chain(snapshot.nodes().filter(has_records_below_apex));
        let mut bytes = Vec::with_capacity(rows().map(Node::len).sum());
        for node in rows() {
            bytes.extend_from_slice(node.row());
        }
        Self::from_bytes(bytes)
    }

    /// Wraps bytes that [`ZoneRows::bytes`] returned. Returns `None` if the first row has no SOA.
    #[must_use]
    pub fn from_bytes(bytes: Vec<u8>) -> Option<Self> {
        let apex_row = node::rows(&bytes).next()?;
        let soa = apex_row.set(Rtype::SOA)?.to_owned()?;
        Some(Self { soa, bytes })
    }

    /// Returns the encoded form, for storage.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    #[must_use]
    pub fn soa(&self) -> &RrSet {
        &self.soa
    }

    /// Iterates over the rows, starting with the apex.
    pub(crate) fn rows(&self) -> impl Iterator<Item = Node<'_>> {
        node::rows(&self.bytes)
    }
}
