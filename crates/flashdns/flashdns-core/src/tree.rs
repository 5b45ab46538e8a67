//! The tree of names: packed shards that are copied where they are edited.
//!
//! ```text
//!   Snapshot ──> [Arc<Shard>; 1024] ──> table and arena of rows (see `shard`, `node`)
//!   edit: copy the one shard the name is in, unless nobody else holds it
//! ```
//! All zones share one tree, and every ancestor of a name is in it, so a walk from the root towards a name
//! finds the zone, the zone cut and the closest encloser and ends at the first label that does not exist:
//! a question for a name that does not exist costs the same in a zone of a million names.

use std::{collections::HashMap, fmt, hash::BuildHasher, hash::RandomState, sync::Arc};

use crate::{
    dnssec::{self, presigned::Chain},
    guest::{Guest, Sight},
    limits::MAX_LABELS,
    name::{DnsName, parent},
    node::{self, Node},
    primary::Primaries,
    render::{Inputs, Slot},
    rr::{RrSet, Rtype},
    shard::Shard,
};

/// An edit copies one shard, so its cost is about names / SHARDS.
const SHARDS: usize = 1024;
/// A [small](Snapshot::small) tree gets more shards when it has this many names in each.
const NAMES_PER_SHARD: usize = 1024;

/// Rows of names, see `node`, that guests of one network see.
type Inside = HashMap<Box<[u8]>, Arc<[u8]>>;

/// An immutable state of all zones. Cloning shares everything.
#[derive(Clone)]
pub struct Snapshot {
    shards: Arc<[Arc<Shard>]>,
    hasher: ahash::RandomState,
    pub(crate) serial: u32,
    /// What transfers depend on besides the records. `None`: ALIAS records are not expanded.
    pub(crate) inputs: Option<Arc<Inputs>>,
    /// The names that have an ALIAS.
    pub(crate) aliases: imbl::OrdSet<DnsName>,
    /// The kept signatures, if a zone is signed. All versions of the tree share them.
    pub(crate) rendered: Option<Slot>,
    /// Zones that are signed.
    pub(crate) signing: Arc<dnssec::Zones>,
    /// What is added to the serial for a zone whose owner has raised it, by name.
    pub(crate) offsets: Arc<HashMap<Box<[u8]>, u32>>,
    /// Copies that their primary has signed, by name.
    pub(crate) presigned: Arc<HashMap<Box<[u8]>, Arc<Chain>>>,
    /// Names that all guests see although they look like a tenant's, and their ancestors: how many such names each leads to.
    pub(crate) common: Arc<HashMap<Box<[u8]>, u32>>,
    /// The zones with trees of their own, if there are any.
    pub(crate) primaries: Option<Arc<Primaries>>,
    /// What stands in networks of their own, by the network's number.
    networks: Arc<HashMap<u16, Arc<Inside>>>,
    names: usize,
    /// Of every apex that was ever stored. A walk starts at the first suffix that could be one.
    apex_lengths: Lengths,
}

/// A hash with a random key, so that nobody can choose names that collide.
pub(crate) fn keyed_hasher() -> ahash::RandomState {
    let random = RandomState::new();
    let [a, b, c, d] = [0_u8, 1, 2, 3].map(|index| random.hash_one(index));
    ahash::RandomState::with_seeds(a, b, c, d)
}

/// The lengths of some names. It rules most other names out without hashing them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lengths([u64; 4]);

impl Lengths {
    pub(crate) fn insert(&mut self, name: &[u8]) {
        self.0[name.len() / 64 % 4] |= 1 << (name.len() % 64);
    }

    pub(crate) fn may_contain(&self, name: &[u8]) -> bool {
        self.0[name.len() / 64 % 4] & (1 << (name.len() % 64)) != 0
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot")
            .field("serial", &self.serial)
            .field("names", &self.names)
            .finish()
    }
}

impl Default for Snapshot {
    fn default() -> Self {
        Self::with_shards(SHARDS)
    }
}

impl Snapshot {
    /// An empty tree that takes little memory until it grows: there may be thousands of them.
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
            rendered: None,
            signing: Arc::default(),
            offsets: Arc::default(),
            presigned: Arc::default(),
            common: Arc::default(),
            primaries: None,
            networks: Arc::default(),
            names: 0,
            apex_lengths: Lengths::default(),
        }
    }

    /// Spreads the names over more shards when the present ones have become large.
    fn grow(&mut self) {
        let count = self.shards.len();
        if count >= SHARDS || self.names < count * NAMES_PER_SHARD {
            return;
        }
        let old = std::mem::replace(&mut self.shards, Self::with_shards(SHARDS.min(count * 32)).shards);
        for row in old.iter().flat_map(|shard| shard.nodes()) {
            self.edit(row.name(), |shard, tag| shard.store_row(tag, row, row.children()));
        }
    }

    /// The serial number of every zone in it.
    #[must_use]
    pub fn serial(&self) -> u32 {
        self.serial
    }

    /// The serial number of a zone.
    pub(crate) fn serial_at(&self, apex: &[u8]) -> u32 {
        self.serial
            .wrapping_add(self.offsets.get(apex).copied().unwrap_or(0))
    }

    /// Whether a zone starts at a lower-case name.
    pub(crate) fn has_apex(&self, name: &[u8]) -> bool {
        self.apex_lengths.may_contain(name) && self.node(name).is_some_and(Node::is_apex)
    }

    /// Whether there are records at or below a name that is not delegated.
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

    /// Names with records at or below a name, in no order: one pass over the whole tree.
    #[must_use]
    pub fn names_within(&self, top: &DnsName) -> Vec<DnsName> {
        let has_records = |node: &Node<'_>| node.sets().next().is_some();
        let within = self.nodes().filter(|node| node.name().ends_with(top.wire()));
        let names = within.filter(has_records);
        let names = names.filter_map(|node| DnsName::from_wire(node.name()).ok());
        names.filter(|name| name.is_within(top)).collect()
    }

    /// All names, in no order.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        self.shards.iter().flat_map(|shard| shard.nodes())
    }

    /// Whether a zone ought to be signed, or is a copy of a signed one.
    #[must_use]
    pub fn is_signed(&self, apex: &DnsName) -> bool {
        self.signing.contains_key(apex.wire()) || self.presigned.contains_key(apex.wire())
    }

    /// Number of names, empty non-terminals included.
    #[must_use]
    pub fn names(&self) -> usize {
        self.names
    }

    /// Bytes of memory that names and records take.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let shards = self.shards.iter().map(|shard| size_of::<Shard>() + shard.bytes());
        shards.sum()
    }

    /// The shard a name is in, and its tag there.
    fn place(&self, wire: &[u8]) -> (usize, u32) {
        let [a, b, _, _, tag @ ..] = self.hasher.hash_one(wire).to_be_bytes();
        (
            usize::from(u16::from_be_bytes([a, b])) & (self.shards.len() - 1),
            u32::from_be_bytes(tag),
        )
    }

    pub(crate) fn shard_of(&self, wire: &[u8]) -> (&Shard, u32) {
        let (shard, tag) = self.place(wire);
        (&self.shards[shard], tag)
    }

    pub(crate) fn node(&self, wire: &[u8]) -> Option<Node<'_>> {
        let (shard, tag) = self.place(wire);
        self.shards.get(shard)?.find(tag, wire)
    }

    /// What stands at a name for guests of a network, whatever stands there for others.
    pub(crate) fn inside(&self, network: u16, wire: &[u8]) -> Option<Node<'_>> {
        self.networks.get(&network)?.get(wire).map(|row| Node::at(row))
    }

    /// Replaces what stands at a name for guests of a network; nothing: the same as for others.
    pub(crate) fn put_inside(&mut self, network: u16, name: &DnsName, sets: &[RrSet]) {
        let networks = Arc::make_mut(&mut self.networks);
        let names = Arc::make_mut(networks.entry(network).or_default());
        let mut row = Vec::new();
        if !sets.is_empty() && node::write(&mut row, name.wire(), 0, sets) {
            names.insert(name.wire().into(), row.into());
            return;
        }
        names.remove(name.wire());
        if names.is_empty() {
            networks.remove(&network);
        }
    }

    /// What stands in a place of a shard. All names stand somewhere, in no order.
    pub(crate) fn row(&self, shard: usize, slot: usize) -> Row<'_> {
        let Some(shard) = self.shards.get(shard) else {
            return Row::End;
        };
        match shard.slot(slot) {
            None => Row::NextShard,
            Some(None) => Row::Free,
            Some(Some(node)) => Row::Node(node),
        }
    }

    /// Replaces what is stored at a name; nothing at all removes the name and the ancestors that only
    /// existed for it.
    pub(crate) fn put(&mut self, name: &DnsName, sets: &[RrSet]) {
        self.index_alias(name.wire(), sets.iter().any(|set| set.rtype() == Rtype::ALIAS));
        let wire = name.wire();
        if sets.iter().any(|set| set.rtype() == Rtype::SOA) {
            self.apex_lengths.insert(wire);
        }
        if sets.is_empty() {
            match self.node(wire).map(Node::children) {
                None => return,
                Some(0) => return self.remove(wire),
                Some(_) => {}
            }
        }
        self.store(wire, |shard, tag, children| {
            shard.store(tag, wire, children, sets)
        });
    }

    /// Makes room for so many more bytes of rows; some shards get more than their share.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        let count = self.shards.len();
        for shard in Arc::make_mut(&mut self.shards) {
            Arc::make_mut(shard).reserve((bytes + bytes / 10) / count);
        }
    }

    /// Changes the shard of a name.
    fn edit<T>(&mut self, wire: &[u8], change: impl FnOnce(&mut Shard, u32) -> T) -> Option<T> {
        let (shard, tag) = self.place(wire);
        let shard = Arc::make_mut(Arc::make_mut(&mut self.shards).get_mut(shard)?);
        let result = change(shard, tag);
        shard.bury_done();
        Some(result)
    }

    /// Writes the row of a name, which keeps its children.
    fn store(&mut self, wire: &[u8], write: impl FnOnce(&mut Shard, u32, u32) -> Option<bool>) {
        let is_new = self.edit(wire, |shard, tag| {
            let children = shard.find(tag, wire).map_or(0, Node::children);
            write(shard, tag, children)
        });
        if self.count(is_new.flatten()) {
            self.count_child_of(wire);
            self.grow();
        }
    }

    /// Puts a name of another tree in place as it is; it has records.
    pub(crate) fn put_row(&mut self, row: Node<'_>) {
        if row.is_apex() {
            self.apex_lengths.insert(row.name());
        }
        self.store(row.name(), |shard, tag, children| {
            shard.store_row(tag, row, children)
        });
        self.index_alias(row.name(), row.set(Rtype::ALIAS).is_some());
    }

    fn index_alias(&mut self, name: &[u8], has_alias: bool) {
        if has_alias {
            self.aliases.extend(DnsName::from_wire(name).ok());
        } else if self.aliases.contains(name) {
            self.aliases.remove(name);
        }
    }

    /// Whether neither tree has been edited since one was cloned from the other.
    pub(crate) fn has_rows_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shards, &other.shards)
    }

    /// The names that `other` lacks, or has with other records. Shards that both trees share are skipped.
    pub(crate) fn differing_from<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = Node<'a>> {
        let is_shared = |at: usize, shard| {
            other
                .shards
                .get(at)
                .is_some_and(|theirs| Arc::ptr_eq(shard, theirs))
        };
        let own = self
            .shards
            .iter()
            .enumerate()
            .filter(move |(at, shard)| !is_shared(*at, shard));
        own.flat_map(|(_, shard)| shard.nodes()).filter(|node| {
            other
                .node(node.name())
                .is_none_or(|theirs| !node.sets().eq(theirs.sets()))
        })
    }

    /// Counts a name that was stored, if it is new; whether it is.
    fn count(&mut self, is_new: Option<bool>) -> bool {
        // A shard ends at 4 GiB: four thousand times a million names.
        assert!(is_new.is_some(), "the tree of names is full");
        self.names += usize::from(is_new == Some(true));
        is_new == Some(true)
    }

    fn set_children(&mut self, wire: &[u8], children: u32) {
        self.edit(wire, |shard, tag| shard.set_children(tag, wire, children));
    }

    /// Tells the ancestors of a new name about it, making those that are missing.
    fn count_child_of(&mut self, wire: &[u8]) {
        let mut above = parent(wire);
        while let Some(wire) = above {
            let is_new = self.edit(wire, |shard, tag| {
                match shard.find(tag, wire).map(Node::children) {
                    Some(children) => {
                        shard.set_children(tag, wire, children.saturating_add(1));
                        Some(false)
                    }
                    None => shard.store(tag, wire, 1, &[]),
                }
            });
            if !self.count(is_new.flatten()) {
                return;
            }
            above = parent(wire);
        }
    }

    fn remove(&mut self, wire: &[u8]) {
        let mut gone = wire;
        loop {
            let removed = self.edit(gone, |shard, tag| shard.remove(tag, gone));
            self.names -= usize::from(removed == Some(true));
            let Some(above) = parent(gone) else { return };
            let Some(children) = self.node(above).map(Node::children) else {
                return;
            };
            assert!(children > 0, "a name's parent counts it");
            self.set_children(above, children - 1);
            if self.node(above).is_some_and(|node| !node.is_vacant()) {
                return;
            }
            gone = above;
        }
    }

    /// Walks from the topmost apex towards `wire`, a lower-case wire name.
    pub(crate) fn walk<'a>(&'a self, wire: &[u8]) -> Walk<'a> {
        self.walk_as(None, wire)
    }

    /// As [`Self::walk`], by what a guest sees.
    pub(crate) fn walk_as<'a>(&'a self, guest: Option<&Guest>, wire: &[u8]) -> Walk<'a> {
        let (starts, labels) = label_starts(wire);
        let mut walk = Walk::default();
        for &start in starts[..labels].iter().rev() {
            let start = usize::from(start);
            let suffix = wire.get(start..).unwrap_or(&[0]);
            if walk.zone.is_none() && !self.apex_lengths.may_contain(suffix) {
                continue;
            }
            let Some(node) = self.node(suffix) else {
                break;
            };
            // Below a cut there are addresses of name servers only.
            if let Some(guest) = guest.filter(|_| walk.cut.is_none()) {
                match guest.sight(suffix, node) {
                    Sight::Shown => {}
                    Sight::Vacant => continue,
                    Sight::Hidden if self.common.contains_key(suffix) => {}
                    Sight::Hidden => break,
                }
            }
            if node.is_apex() {
                walk.parent = walk
                    .zone
                    .filter(|_| walk.cut.is_none() && walk.redirect.is_none());
                walk.zone = Some((node, start));
                walk.cut = None;
                walk.redirect = None;
            } else if walk.zone.is_some()
                && walk.cut.is_none()
                && walk.redirect.is_none()
                && node.has_servers()
            {
                walk.cut = Some((node, start));
            }
            // RFC 6672, 2.3: a redirection is of what lies below, not of its owner.
            if node.redirects() && start > 0 && walk.cut.is_none() && walk.redirect.is_none() {
                walk.redirect = walk.zone.map(|_| (node, start));
            }
            walk.encloser = start;
            walk.exact = (start == 0).then_some(node);
        }
        walk
    }
}

/// A place in the tree, see [`Snapshot::row`].
pub(crate) enum Row<'a> {
    /// There are no more shards.
    End,
    /// There are no more places in this shard.
    NextShard,
    /// Nothing stands here.
    Free,
    Node(Node<'a>),
}

/// Where each label of a wire name starts, first label first, the root last; and how many there are.
fn label_starts(wire: &[u8]) -> ([u8; MAX_LABELS], usize) {
    let mut starts = [0; MAX_LABELS];
    let mut count = 0;
    let mut at = 0usize;
    for slot in &mut starts {
        let (Some(&length), Ok(start)) = (wire.get(at), u8::try_from(at)) else {
            break;
        };
        *slot = start;
        count += 1;
        at += 1 + usize::from(length);
    }
    (starts, count)
}

/// What a walk towards a name met. Positions are byte offsets in the name that was looked for.
#[derive(Default)]
pub(crate) struct Walk<'a> {
    /// The closest zone at or above the name, and where its apex starts.
    pub(crate) zone: Option<(Node<'a>, usize)>,
    /// The zone above that one, when it is served here too and has not delegated away in between.
    pub(crate) parent: Option<(Node<'a>, usize)>,
    /// The topmost zone cut of `zone` at or above the name.
    pub(crate) cut: Option<(Node<'a>, usize)>,
    /// The topmost DNAME of `zone` strictly above the name, and not below a cut.
    pub(crate) redirect: Option<(Node<'a>, usize)>,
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

    fn a() -> Vec<RrSet> {
        vec![RrSet::new(Rtype::A, 1, vec![[1, 2, 3, 4].into()]).unwrap()]
    }

    #[test]
    fn ancestors_come_and_go_with_their_names() {
        let mut tree = Snapshot::default();
        tree.put(&name("a.b.c"), &a());
        tree.put(&name("x.b.c"), &a());
        assert_eq!(tree.names(), 5);
        tree.put(&name("a.b.c"), &[]);
        assert_eq!(tree.names(), 4);
        assert!(tree.node(name("b.c").wire()).is_some());
        tree.put(&name("b.c"), &a());
        tree.put(&name("x.b.c"), &[]);
        assert_eq!(tree.names(), 3);
        tree.put(&name("b.c"), &[]);
        assert_eq!(tree.names(), 0);
        tree.put(&name("b.c"), &[]);
        assert_eq!(tree.names(), 0);
    }

    #[test]
    fn a_small_tree_keeps_its_names_when_it_grows() {
        let mut tree = Snapshot::small();
        let names: Vec<DnsName> = (0..1500).map(|n| name(&format!("h{n}.g{}.z", n % 7))).collect();
        names.iter().for_each(|name| tree.put(name, &a()));
        assert_eq!((tree.shards.len(), tree.names()), (32, 1509));
        assert!(names.iter().all(|name| tree.sets(name) == a()));
        names.iter().for_each(|name| tree.put(name, &[]));
        assert_eq!(tree.names(), 0);
    }

    #[test]
    fn a_clone_does_not_see_later_edits() {
        let mut tree = Snapshot::default();
        tree.put(&name("a.b"), &a());
        let before = tree.clone();
        tree.put(&name("a.b"), &[]);
        tree.put(&name("c.b"), &a());
        assert!(before.node(name("a.b").wire()).is_some());
        assert!(before.node(name("c.b").wire()).is_none());
        assert!(tree.node(name("a.b").wire()).is_none());
    }
}
