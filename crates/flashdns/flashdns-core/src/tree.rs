//! The name tree, stored in packed copy-on-write shards.
//!
//! ```text
//!   Snapshot ──> [Arc<Shard>; 1024] ──> table and arena of rows (see `shard`, `node`)
//!   edit: copies the name's shard, if another snapshot shares it
//! ```
//! The tree can hold many zones, and contains every ancestor of a stored name. A walk from the root towards a
//! name therefore finds the zone, the zone cut and the closest encloser, and ends at the first label that
//! does not exist. The cost of a query for a nonexistent name does not depend on the size of the zone.
//!
//! A row is one name with its records in packed form, and a `Node` is a view of a row. A guest is a tenant's
//! VM, which sees only some of the names. A name that is passed as bytes is in lower-case wire format.

mod hazards;

use std::{collections::HashMap, fmt, hash::BuildHasher, hash::RandomState, sync::Arc};

use crate::{
    dnssec::{self, chain::Chain},
    guest::{Guest, NameVisibility},
    limits::{MAX_LABELS, MAX_PORTABLE_SET_RECORDS},
    name::{DnsName, parent},
    node::{self, Node},
    primary::OwnTreeZones,
    render::{RenderCache, RenderInputs},
    rr::{RrSet, Rtype},
    shard::{Shard, StoreOutcome},
};

/// Number of shards in a full-size tree. An edit copies one shard, so its cost is proportional to names
/// divided by shards.
const MAX_SHARDS: usize = 1024;
/// A [small](Snapshot::small) tree gets more shards when it averages this many names per shard.
const NAMES_PER_SHARD: usize = 1024;
/// The factor by which the number of shards then grows.
const GROWTH_FACTOR: usize = 32;

/// The rows (see `node`) that only the guests of one private network see, by name.
type PrivateRows = HashMap<Box<[u8]>, Arc<[u8]>>;

/// An immutable state of all zones. Cloning shares everything.
#[derive(Clone)]
pub struct Snapshot {
    shards: Arc<[Arc<Shard>]>,
    hasher: ahash::RandomState,
    /// The base serial that all zones in the tree share.
    pub(crate) serial: u32,
    /// The signing time and the addresses of external ALIAS targets, which zone transfers depend on. With
    /// `None`, transfers do not replace ALIAS records with addresses.
    pub(crate) inputs: Option<Arc<RenderInputs>>,
    /// The names that have an ALIAS.
    pub(crate) aliases: imbl::OrdSet<DnsName>,
    /// See [`Self::transfer_hazards`].
    hazards: imbl::OrdSet<DnsName>,
    /// The precomputed signatures, if any zone is signed. All versions of the tree share them.
    pub(crate) rendered: Option<RenderCache>,
    /// The zones that this server signs.
    pub(crate) signing: Arc<dnssec::Zones>,
    /// Per-zone offsets that are added to `serial`, for zones whose owner has raised the serial.
    pub(crate) serial_offsets: Arc<HashMap<Box<[u8]>, u32>>,
    /// The NSEC or NSEC3 chains of secondary zones that were signed by their primary, by apex.
    pub(crate) presigned: Arc<HashMap<Box<[u8]>, Arc<Chain>>>,
    /// A guest does not see the names of other tenants. A shared name is an exception: it looks like a
    /// tenant's name, but all guests see it. The keys are the shared names and their ancestors, and each
    /// value counts the shared names at or below its key.
    pub(crate) shared_names: Arc<HashMap<Box<[u8]>, u32>>,
    /// The zones that are kept in trees of their own instead of this tree, if there are any.
    pub(crate) own_tree_zones: Option<Arc<OwnTreeZones>>,
    /// The rows of each private network, by network ID.
    private_rows: Arc<HashMap<u16, Arc<PrivateRows>>>,
    name_count: usize,
    /// The lengths of all apex names ever stored. A walk starts at the first suffix that has one of these
    /// lengths.
    apex_lengths: NameLengthSet,
}

/// Returns a hasher with a random key, so that an attacker cannot choose names that collide.
pub(crate) fn keyed_hasher() -> ahash::RandomState {
    let random = RandomState::new();
    let [a, b, c, d] = [0_u8, 1, 2, 3].map(|index| random.hash_one(index));
    ahash::RandomState::with_seeds(a, b, c, d)
}

/// A set of name lengths, used to rule out most names without hashing them. It has one bit for each length
/// from 0 to 255.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NameLengthSet([u64; 4]);

impl NameLengthSet {
    pub(crate) fn insert(&mut self, name: &[u8]) {
        let (word, bit) = Self::word_and_bit(name.len());
        self.0[word] |= bit;
    }

    pub(crate) fn may_contain(&self, name: &[u8]) -> bool {
        let (word, bit) = Self::word_and_bit(name.len());
        self.0[word] & bit != 0
    }

    fn word_and_bit(length: usize) -> (usize, u64) {
        (length / 64 % 4, 1 << (length % 64))
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot")
            .field("serial", &self.serial)
            .field("names", &self.name_count)
            .finish()
    }
}

impl Default for Snapshot {
    fn default() -> Self {
        Self::with_shards(MAX_SHARDS)
    }
}

impl Snapshot {
    /// Creates an empty tree that uses little memory until it grows. A server may have thousands of these.
    pub(crate) fn small() -> Self {
        Self::with_shards(1)
    }

    fn with_shards(count: usize) -> Self {
        assert!(count.is_power_of_two(), "a mask selects the shard");
        let empty = Arc::new(Shard::default());
        Self {
            shards: vec![empty; count].into(),
            hasher: keyed_hasher(),
            serial: 0,
            inputs: None,
            aliases: imbl::OrdSet::new(),
            hazards: imbl::OrdSet::new(),
            rendered: None,
            signing: Arc::default(),
            serial_offsets: Arc::default(),
            presigned: Arc::default(),
            shared_names: Arc::default(),
            own_tree_zones: None,
            private_rows: Arc::default(),
            name_count: 0,
            apex_lengths: NameLengthSet::default(),
        }
    }

    /// Redistributes the names over more shards if the current ones have become large.
    fn grow_if_needed(&mut self) {
        let count = self.shards.len();
        if count >= MAX_SHARDS || self.name_count < count * NAMES_PER_SHARD {
            return;
        }
        let new_count = MAX_SHARDS.min(count * GROWTH_FACTOR);
        let old_shards = std::mem::replace(&mut self.shards, Self::with_shards(new_count).shards);
        for row in old_shards.iter().flat_map(|shard| shard.nodes()) {
            self.edit_shard(row.name(), |shard, tag| shard.store_row(tag, row, row.children()));
        }
    }

    /// The signing time and the addresses of external ALIAS targets, which zone transfers depend on.
    #[must_use]
    pub fn inputs(&self) -> Option<&RenderInputs> {
        self.inputs.as_deref()
    }

    /// Returns the base serial that all zones in the tree share.
    #[must_use]
    pub fn serial(&self) -> u32 {
        self.serial
    }

    /// Returns the serial of a zone: the base serial plus the zone's offset.
    pub(crate) fn serial_at(&self, apex: &[u8]) -> u32 {
        self.serial
            .wrapping_add(self.serial_offsets.get(apex).copied().unwrap_or(0))
    }

    /// Whether a lower-case name is a zone apex.
    pub(crate) fn has_apex(&self, name: &[u8]) -> bool {
        self.apex_lengths.may_contain(name) && self.node(name).is_some_and(Node::is_apex)
    }

    /// Whether a name has records at or below it, and is not delegated.
    #[must_use]
    pub fn has_undelegated(&self, name: &DnsName) -> bool {
        let walk = self.walk(name.wire());
        walk.exact.is_some() && walk.cut.is_none()
    }

    /// The serial number that a zone is served with.
    #[must_use]
    pub fn zone_serial(&self, apex: &DnsName) -> u32 {
        self.serial_at(apex.wire())
    }

    /// The records at a name.
    #[must_use]
    pub fn sets(&self, name: &DnsName) -> Vec<RrSet> {
        let node = self.node(name.wire());
        node.map_or_else(Vec::new, Node::to_sets)
    }

    /// Returns the names that have records at or below `ancestor`, unordered. Scans the whole tree.
    #[must_use]
    pub fn names_within(&self, ancestor: &DnsName) -> Vec<DnsName> {
        // Comparing bytes rules out most names cheaply. It can match inside a label, so `is_within` decides.
        self.nodes()
            .filter(|node| node.name().ends_with(ancestor.wire()))
            .filter(|node| node.sets().next().is_some())
            .filter_map(|node| DnsName::from_wire(node.name()).ok())
            .filter(|name| name.is_within(ancestor))
            .collect()
    }

    /// Iterates over all nodes in no particular order.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        self.shards.iter().flat_map(|shard| shard.nodes())
    }

    /// Whether the zone is signed, either by this server or by its primary.
    #[must_use]
    pub fn is_signed(&self, apex: &DnsName) -> bool {
        self.signing.contains_key(apex.wire()) || self.presigned.contains_key(apex.wire())
    }

    /// Number of names, empty non-terminals included.
    #[must_use]
    pub fn names(&self) -> usize {
        self.name_count
    }

    /// Returns the memory used by names and records, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let shards = self.shards.iter().map(|shard| size_of::<Shard>() + shard.bytes());
        shards.sum()
    }

    /// Returns the index of a name's shard, and the name's tag: the part of its hash that the shard's own
    /// hash table uses.
    fn locate(&self, wire: &[u8]) -> (usize, u32) {
        // The top 16 bits of the hash select the shard, and the low 32 bits are the tag.
        let hash = self.hasher.hash_one(wire);
        let shard_index = (hash >> 48) as usize & (self.shards.len() - 1);
        let tag = hash as u32;
        (shard_index, tag)
    }

    /// Returns a name's shard and its tag.
    pub(crate) fn shard_of(&self, wire: &[u8]) -> (&Shard, u32) {
        let (shard, tag) = self.locate(wire);
        (&self.shards[shard], tag)
    }

    pub(crate) fn node(&self, wire: &[u8]) -> Option<Node<'_>> {
        let (shard, tag) = self.locate(wire);
        self.shards.get(shard)?.find(tag, wire)
    }

    /// Returns the node that overrides a name for the guests of a private network.
    pub(crate) fn private_node(&self, network: u16, wire: &[u8]) -> Option<Node<'_>> {
        self.private_rows
            .get(&network)?
            .get(wire)
            .map(|row| Node::from_row(row))
    }

    /// Replaces a name's records for the guests of a private network. An empty list removes the override.
    pub(crate) fn put_private(&mut self, network: u16, name: &DnsName, sets: &[RrSet]) {
        let rows_by_network = Arc::make_mut(&mut self.private_rows);
        let rows = Arc::make_mut(rows_by_network.entry(network).or_default());
        if !sets.is_empty() {
            let mut row = Vec::new();
            let children = 0;
            let is_encoded = node::write(&mut row, name.wire(), children, sets);
            if is_encoded {
                rows.insert(name.wire().into(), row.into());
                return;
            }
        }
        rows.remove(name.wire());
        if rows.is_empty() {
            rows_by_network.remove(&network);
        }
    }

    /// Returns the contents of one hash table slot. Iterating over all shards and slots visits every name
    /// once.
    pub(crate) fn row_slot(&self, shard: usize, slot: usize) -> SlotContents<'_> {
        let Some(shard) = self.shards.get(shard) else {
            return SlotContents::End;
        };
        if slot >= shard.slot_count() {
            return SlotContents::NextShard;
        }
        match shard.node_in_slot(slot) {
            Some(node) => SlotContents::Node(node),
            None => SlotContents::Free,
        }
    }

    /// Replaces the records of a name. An empty list removes the name, and any ancestors that existed only
    /// for it.
    pub(crate) fn put(&mut self, name: &DnsName, sets: &[RrSet]) {
        let wire = name.wire();
        let has_type = |rtype: Rtype| sets.iter().any(|set| set.rtype() == rtype);
        index_name(&mut self.aliases, wire, has_type(Rtype::ALIAS));
        let is_hazard = |set: &RrSet| is_transfer_hazard(set.rtype(), set.rdatas().len());
        index_name(&mut self.hazards, wire, sets.iter().any(is_hazard));
        if has_type(Rtype::SOA) {
            self.apex_lengths.insert(wire);
        }
        if sets.is_empty() {
            let Some(node) = self.node(wire) else {
                return;
            };
            if node.children() == 0 {
                self.remove(wire);
                return;
            }
            // The name still has children, so it is stored without records, as an empty non-terminal.
        }
        self.store(wire, |shard, tag, children| {
            shard.store(tag, wire, children, sets)
        });
    }

    /// Reserves memory for `bytes` more bytes of rows, plus 10 % because shards fill unevenly.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        let count = self.shards.len();
        for shard in Arc::make_mut(&mut self.shards) {
            Arc::make_mut(shard).reserve((bytes + bytes / 10) / count);
        }
    }

    /// Calls `change` with a name's shard and tag, copying the shard first if it is shared.
    fn edit_shard<T>(&mut self, wire: &[u8], change: impl FnOnce(&mut Shard, u32) -> T) -> T {
        let (index, tag) = self.locate(wire);
        let shards = Arc::make_mut(&mut self.shards);
        let shard = Arc::make_mut(&mut shards[index]);
        let result = change(shard, tag);
        shard.compact_if_needed();
        result
    }

    /// Writes a name's row, preserving its child count. `write` gets the shard, the name's tag and that
    /// count.
    fn store(&mut self, wire: &[u8], write: impl FnOnce(&mut Shard, u32, u32) -> StoreOutcome) {
        let outcome = self.edit_shard(wire, |shard, tag| {
            let children = shard.find(tag, wire).map_or(0, Node::children);
            write(shard, tag, children)
        });
        assert_not_full(outcome);
        if outcome == StoreOutcome::NewName {
            self.name_count += 1;
            self.link_to_ancestors(wire);
            self.grow_if_needed();
        }
    }

    /// Inserts a row from another tree without decoding it. The row must have records.
    pub(crate) fn put_row(&mut self, row: Node<'_>) {
        if row.is_apex() {
            self.apex_lengths.insert(row.name());
        }
        self.store(row.name(), |shard, tag, children| {
            shard.store_row(tag, row, children)
        });
        index_name(&mut self.aliases, row.name(), row.set(Rtype::ALIAS).is_some());
        let is_hazard = row
            .sets()
            .any(|set| is_transfer_hazard(set.rtype, set.record_count.into()));
        index_name(&mut self.hazards, row.name(), is_hazard);
    }

    /// Whether neither tree has been edited since one was cloned from the other.
    pub(crate) fn shares_rows_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shards, &other.shards)
    }

    /// Returns the nodes that `other` lacks or has with different records. Shards that both trees share are
    /// skipped.
    pub(crate) fn differing_from<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = Node<'a>> {
        let is_missing_or_different = move |node: &Node<'a>| {
            other
                .node(node.name())
                .is_none_or(|other_node| !node.sets().eq(other_node.sets()))
        };
        self.shards
            .iter()
            .enumerate()
            .filter(move |(index, shard)| !other.has_shard_at(*index, shard))
            .flat_map(|(_, shard)| shard.nodes())
            .filter(is_missing_or_different)
    }

    /// Whether the shard at `index` is the same allocation as `shard`.
    fn has_shard_at(&self, index: usize, shard: &Arc<Shard>) -> bool {
        self.shards.get(index).is_some_and(|own| Arc::ptr_eq(own, shard))
    }

    fn set_children(&mut self, wire: &[u8], children: u32) {
        self.edit_shard(wire, |shard, tag| shard.set_children(tag, wire, children));
    }

    /// Increments the child count of a new name's parent. A missing parent is created, and is then linked to
    /// its own parent in the same way.
    fn link_to_ancestors(&mut self, wire: &[u8]) {
        let mut next_ancestor = parent(wire);
        while let Some(ancestor) = next_ancestor {
            if let Some(children) = self.node(ancestor).map(Node::children) {
                self.set_children(ancestor, children.saturating_add(1));
                return;
            }
            // Create an empty non-terminal: one child and no records.
            let outcome = self.edit_shard(ancestor, |shard, tag| shard.store(tag, ancestor, 1, &[]));
            assert_not_full(outcome);
            self.name_count += 1;
            next_ancestor = parent(ancestor);
        }
    }

    /// Removes a name, and each ancestor that is left without records and children.
    fn remove(&mut self, wire: &[u8]) {
        let mut current = wire;
        loop {
            let is_removed = self.edit_shard(current, |shard, tag| shard.remove(tag, current));
            if is_removed {
                self.name_count -= 1;
            }
            let Some(parent_name) = parent(current) else {
                return;
            };
            let Some(children) = self.node(parent_name).map(Node::children) else {
                return;
            };
            assert!(children > 0, "a name's parent counts it");
            self.set_children(parent_name, children - 1);
            if self.node(parent_name).is_some_and(|node| !node.is_unused()) {
                return;
            }
            current = parent_name;
        }
    }

    /// Walks from the topmost apex towards `wire`, a lower-case wire name.
    pub(crate) fn walk<'a>(&'a self, wire: &[u8]) -> Walk<'a> {
        self.walk_as(None, wire)
    }

    /// Like [`Self::walk`], but restricted to the names that `guest` can see.
    pub(crate) fn walk_as<'a>(&'a self, guest: Option<&Guest>, wire: &[u8]) -> Walk<'a> {
        let (starts, label_count) = label_starts(wire);
        let mut walk = Walk::default();
        // Visit the suffixes of the name, from the root to the whole name, which starts at offset 0.
        for &start in starts[..label_count].iter().rev() {
            let start = usize::from(start);
            let suffix = wire.get(start..).unwrap_or(&[0]);
            // Above the first zone only an apex matters, so other suffixes need not be looked up.
            if walk.zone.is_none() && !self.apex_lengths.may_contain(suffix) {
                continue;
            }
            let Some(node) = self.node(suffix) else {
                break;
            };
            // Below a zone cut there is only glue, which is not filtered here.
            if let Some(guest) = guest
                && walk.cut.is_none()
            {
                match guest.visibility(suffix, node) {
                    NameVisibility::Visible => {}
                    // This name only leads to the addresses in a reverse zone. The guest does not see it, but
                    // may own one of those addresses, so the walk goes on.
                    NameVisibility::EmptyReverseName => continue,
                    // All guests see a shared name.
                    NameVisibility::Hidden if self.shared_names.contains_key(suffix) => {}
                    NameVisibility::Hidden => break,
                }
            }

            if node.is_apex() {
                // A zone starts here, so the cuts and DNAMEs of an outer zone no longer apply.
                let is_direct_child = walk.cut.is_none() && walk.dname.is_none();
                walk.parent = if is_direct_child { walk.zone } else { None };
                walk.zone = Some((node, start));
                walk.cut = None;
                walk.dname = None;
            } else if walk.zone.is_some() && walk.cut.is_none() && walk.dname.is_none() && node.has_ns() {
                walk.cut = Some((node, start));
            }
            let is_in_zone = walk.zone.is_some();
            // RFC 6672, 2.3: a DNAME redirects the names below its owner, not the owner itself.
            if node.has_dname() && start > 0 && walk.cut.is_none() && walk.dname.is_none() && is_in_zone {
                walk.dname = Some((node, start));
            }

            walk.encloser = start;
            walk.exact = (start == 0).then_some(node);
        }
        walk
    }
}

/// Whether a set puts its name into [`Snapshot::transfer_hazards`].
fn is_transfer_hazard(rtype: Rtype, record_count: usize) -> bool {
    rtype == Rtype::DNAME || record_count > MAX_PORTABLE_SET_RECORDS
}

/// Adds `name` to an index of names, or removes it.
fn index_name(index: &mut imbl::OrdSet<DnsName>, name: &[u8], is_member: bool) {
    if is_member {
        if let Ok(owner) = DnsName::from_wire(name) {
            index.insert(owner);
        }
    } else if index.contains(name) {
        // The check comes first because removing from a shared set may copy parts of it.
        index.remove(name);
    }
}

fn assert_not_full(outcome: StoreOutcome) {
    // A shard holds up to 4 GiB, about 4000 times what it needs in a tree of a million names.
    assert!(outcome != StoreOutcome::Full, "the tree of names is full");
}

/// The contents of a hash table slot. See [`Snapshot::row_slot`].
pub(crate) enum SlotContents<'a> {
    /// There are no more shards.
    End,
    /// There are no more slots in this shard.
    NextShard,
    /// The slot is empty.
    Free,
    Node(Node<'a>),
}

/// Returns the offset of each label in a wire-form name, from the first label to the root, and the number of
/// labels.
fn label_starts(wire: &[u8]) -> ([u8; MAX_LABELS], usize) {
    let mut starts = [0; MAX_LABELS];
    let mut count = 0;
    let mut offset = 0usize;
    for slot in &mut starts {
        let (Some(&length), Ok(start)) = (wire.get(offset), u8::try_from(offset)) else {
            break;
        };
        *slot = start;
        count += 1;
        offset += 1 + usize::from(length);
    }
    (starts, count)
}

/// The result of a walk from the root towards a name. Positions are byte offsets in that name.
#[derive(Default)]
pub(crate) struct Walk<'a> {
    /// The closest zone at or above the name, and where its apex starts.
    pub(crate) zone: Option<(Node<'a>, usize)>,
    /// The parent zone of `zone`, if it is also served here and has no cut or DNAME in between.
    pub(crate) parent: Option<(Node<'a>, usize)>,
    /// The topmost zone cut of `zone` at or above the name.
    pub(crate) cut: Option<(Node<'a>, usize)>,
    /// The topmost DNAME of `zone` strictly above the name, and not below a cut.
    pub(crate) dname: Option<(Node<'a>, usize)>,
    /// Where the longest existing suffix of the name starts.
    pub(crate) encloser: usize,
    /// The name's own node.
    pub(crate) exact: Option<Node<'a>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> DnsName {
        text.parse().unwrap()
    }

    fn a_records() -> Vec<RrSet> {
        vec![RrSet::new(Rtype::A, 1, vec![[1, 2, 3, 4].into()]).unwrap()]
    }

    #[test]
    fn ancestors_are_added_and_removed_with_their_descendants() {
        let mut tree = Snapshot::default();
        tree.put(&name("a.b.c"), &a_records());
        tree.put(&name("x.b.c"), &a_records());
        // The two names, `b.c`, `c` and the root.
        assert_eq!(tree.names(), 5);
        tree.put(&name("a.b.c"), &[]);
        assert_eq!(tree.names(), 4);
        assert!(tree.node(name("b.c").wire()).is_some());
        // Once `b.c` has records of its own, it outlives its last child.
        tree.put(&name("b.c"), &a_records());
        tree.put(&name("x.b.c"), &[]);
        assert_eq!(tree.names(), 3);
        tree.put(&name("b.c"), &[]);
        assert_eq!(tree.names(), 0);
        // Removing a name that does not exist changes nothing.
        tree.put(&name("b.c"), &[]);
        assert_eq!(tree.names(), 0);
    }

    #[test]
    fn a_small_tree_keeps_its_names_when_it_grows() {
        let mut tree = Snapshot::small();
        let names: Vec<DnsName> = (0..1500).map(|n| name(&format!("h{n}.g{}.z", n % 7))).collect();
        for name in &names {
            tree.put(name, &a_records());
        }
        assert_eq!(tree.shards.len(), 32);
        // The 1500 hosts, their 7 parents, `z` and the root.
        assert_eq!(tree.names(), 1509);
        assert!(names.iter().all(|name| tree.sets(name) == a_records()));
        for name in &names {
            tree.put(name, &[]);
        }
        assert_eq!(tree.names(), 0);
    }

    #[test]
    fn a_clone_does_not_see_later_edits() {
        let mut tree = Snapshot::default();
        tree.put(&name("a.b"), &a_records());
        let before = tree.clone();
        tree.put(&name("a.b"), &[]);
        tree.put(&name("c.b"), &a_records());
        assert!(before.node(name("a.b").wire()).is_some());
        assert!(before.node(name("c.b").wire()).is_none());
        assert!(tree.node(name("a.b").wire()).is_none());
    }
}
