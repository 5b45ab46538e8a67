//! Renders a zone as it is sent to secondaries: with ALIAS records expanded to addresses, an NSEC or NSEC3
//! chain, and signatures.
//!
//! ```text
//!   records, keys, inputs ── move_to_version ───> chain, pending names ── Snapshot::sign_ahead ──> row cache ──> queries
//!                                                          └────────────── stream ────────────────────┴──> AXFR, IXFR
//! ```
//! The inputs are the signing time and the addresses of external ALIAS targets ([`RenderInputs`]).
//!
//! The rendered zone, including the bytes of its signatures, is a pure function of one version of the zone.
//! It is therefore never persisted: any server can render the version that a secondary received from another
//! server, and send the difference. The row cache, in which a row holds the records of one name, only avoids
//! signing again.

mod aliases;
mod inputs;
mod policy;
mod rows;
pub(crate) mod stream;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use arc_swap::ArcSwap;
use imbl::OrdSet;
pub use inputs::{MAX_ADDRESSES, MAX_TARGETS, RenderInputs, period_start_s};
use policy::SigningPolicy;

use crate::{
    dnssec::{
        Zone,
        chain::{Chain, ChainWithTree},
    },
    name::{DnsName, parent},
    node::Node,
    tree::Snapshot,
};

/// Estimated memory per name in the chain and the pending set, excluding the copies of the name itself.
const INDEX_BYTES_PER_NAME: usize = 128;

/// The result of one call of [`Snapshot::sign_ahead`].
#[derive(Clone, Copy, Debug, Default)]
pub struct SigningProgress {
    /// Number of names that are not signed yet.
    pub pending_names: usize,
    /// Estimated memory in use.
    pub bytes: usize,
    /// Signing stopped because the memory limit was reached.
    pub is_full: bool,
}

/// The most recent rendering of each signed zone, shared by all versions of a tree.
pub(crate) type RenderCache = Arc<ArcSwap<Vec<RenderedZone>>>;

/// The rendering of one version of a zone. Clones are cheap because they share their data.
#[derive(Clone, Debug)]
pub(crate) struct RenderedZone {
    apex: DnsName,
    /// The version of the tree that is rendered.
    source: Snapshot,
    /// `None` if the zone is not signed.
    policy: Option<SigningPolicy>,
    chain: Chain,
    /// Cache of each name's records and signatures. An NSEC3 record is stored in the row of the original
    /// name, not under its hashed owner name.
    pub(crate) cached_rows: Snapshot,
    /// Names whose cached rows are missing or belong to another version of the zone.
    pending: OrdSet<DnsName>,
    /// At least one name could not be signed.
    has_gaps: bool,
    /// Every external ALIAS target has addresses. Without them, the chain would deny address records that a
    /// query may still return.
    are_aliases_resolved: bool,
}

fn to_owned_names<'n>(names: impl Iterator<Item = &'n [u8]>) -> impl Iterator<Item = DnsName> {
    names.filter_map(|name| DnsName::from_wire(name).ok())
}

impl RenderedZone {
    /// Renders the zone of `tree` at `apex`. Starts from the most recent rendering with the same policy, so
    /// that its cached rows are reused.
    pub(crate) fn for_zone(tree: &Snapshot, apex: &DnsName) -> Self {
        let policy = SigningPolicy::for_zone(tree, apex.wire());
        let cache = tree
            .rendered
            .as_ref()
            .map(|slot| slot.load_full())
            .unwrap_or_default();
        let mut zone = match cache
            .iter()
            .find(|zone| zone.apex == *apex && zone.policy == policy)
        {
            Some(previous) => previous.clone(),
            None => Self::empty(tree, apex, policy),
        };
        if !zone.matches_version(tree) {
            zone.move_to_version(tree);
        }
        zone
    }

    fn empty(tree: &Snapshot, apex: &DnsName, policy: Option<SigningPolicy>) -> Self {
        Self {
            apex: apex.clone(),
            // A signed zone starts from an empty tree, so that `move_to_version` adds every name to the chain.
            // An unsigned zone has no chain to build.
            source: if policy.is_some() {
                Snapshot::small()
            } else {
                tree.clone()
            },
            chain: Chain::new(
                apex.wire(),
                policy.as_ref().and_then(|policy| policy.nsec3.clone()),
            ),
            policy,
            cached_rows: Snapshot::small(),
            pending: OrdSet::new(),
            has_gaps: false,
            are_aliases_resolved: false,
        }
    }

    fn matches_version(&self, tree: &Snapshot) -> bool {
        self.source.shares_rows_with(tree)
            && self.source.serial == tree.serial
            && self.source.inputs == tree.inputs
    }

    /// Moves to a newer or older version with the same policy. Returns the names that may be rendered differently.
    fn move_to_version(&mut self, tree: &Snapshot) -> BTreeSet<DnsName> {
        let old = std::mem::replace(&mut self.source, tree.clone());
        // The cache must not reference itself, which would be an `Arc` cycle, or keep other zones alive.
        self.source.rendered = None;
        self.source.primaries = None;

        let mut names = changed_names(&old, tree);
        names.retain(|name| name.is_within(&self.apex));
        names.insert(self.apex.clone());
        let Some(policy) = self.policy.clone() else {
            return names;
        };

        // A new signing period renews the signatures of some names.
        if policy.period_s(&old) != policy.period_s(tree) {
            let is_renewed = |name: &&[u8]| {
                policy.signature_terms(&old, name).expiration != policy.signature_terms(tree, name).expiration
            };
            names.extend(to_owned_names(self.chain.names().filter(is_renewed)));
        }

        let is_first_rendering = old.names() == 0;
        self.update_chain(&mut names, is_first_rendering);
        self.pending.extend(names.iter().cloned());

        let first_address = |name| tree.inputs()?.targets.get(&name)?.first();
        self.are_aliases_resolved = tree
            .external_targets()
            .into_iter()
            .all(|name| first_address(name).is_some());
        names
    }

    /// Adds or removes the chain entries of `names`. That changes the "next" field of each entry's predecessor,
    /// which is therefore added to `names`, to be signed again too.
    fn update_chain(&mut self, names: &mut BTreeSet<DnsName>, is_first_rendering: bool) {
        let mut changed_positions = Vec::new();
        for name in names.iter() {
            let position = self.chain.position(name.wire());
            let is_link = self.is_in_chain(name);
            let chain_changed = self.chain.set(position.clone(), is_link.then(|| name.wire()));
            // In the first rendering, `names` already has every name.
            if chain_changed && !is_first_rendering {
                changed_positions.push(position);
            }
        }
        let predecessors = changed_positions
            .iter()
            .filter_map(|position| self.chain.before(position));
        names.extend(to_owned_names(predecessors));
    }

    /// Signs pending names into the row cache, until none is left or `should_pause` returns true.
    fn sign_pending(&mut self, should_pause: &dyn Fn() -> bool) {
        // Sign the apex first, because every negative response needs the SOA's signature.
        let mut apex = self.pending.remove(&self.apex);
        while let Some(name) = apex.take().or_else(|| self.pending.remove_min()) {
            let row = self.render_row(&name);
            self.has_gaps |= row.is_err();
            self.cached_rows.put(&name, &row.unwrap_or_default());
            if name != self.apex && should_pause() {
                break;
            }
        }
    }

    pub(crate) fn has_keys_of(&self, zone: &Zone) -> bool {
        self.policy
            .as_ref()
            .is_some_and(|policy| policy.fingerprint == zone.fingerprint)
    }

    /// Returns whether the zone's signatures, if it has any, are valid at `now_s`.
    pub(crate) fn is_valid(&self, now_s: u64) -> bool {
        self.policy
            .as_ref()
            .is_none_or(|policy| policy.is_valid(&self.source, now_s))
    }

    /// Returns the chain and the cached rows, if they are complete for this version of the zone and valid at
    /// `now_s`.
    pub(crate) fn links(&self, tree: &Snapshot, now_s: u64) -> Option<ChainWithTree<'_>> {
        let is_complete = self.pending.is_empty() && self.are_aliases_resolved && !self.has_gaps;
        (is_complete && self.matches_version(tree) && self.is_valid(now_s))
            .then_some((&self.chain, &self.cached_rows))
    }
}

/// Returns the names whose records or ALIAS addresses differ, and the names below a delegation or DNAME that
/// was added or removed.
fn changed_names(old: &Snapshot, new: &Snapshot) -> BTreeSet<DnsName> {
    let differing = old.differing_from(new).chain(new.differing_from(old));
    let mut names: BTreeSet<DnsName> = to_owned_names(differing.map(Node::name)).collect();

    let cut_flags = |node: Node<'_>| (node.has_ns(), node.has_dname(), node.is_apex());
    let cuts: BTreeSet<&[u8]> = names
        .iter()
        .filter_map(|name| old.node(name.wire()).zip(new.node(name.wire())))
        .filter(|(old, new)| new.children() > 0 && cut_flags(*old) != cut_flags(*new))
        .map(|(_, new)| new.name())
        .collect();
    if !cuts.is_empty() {
        let is_below = |name: &&[u8]| {
            std::iter::successors(parent(name), |name| parent(name)).any(|ancestor| cuts.contains(ancestor))
        };
        names.extend(to_owned_names(new.nodes().map(Node::name).filter(is_below)));
    }

    let expansion =
        |tree: &Snapshot, name: &DnsName| tree.node(name.wire()).map(|node| tree.expand_alias(node));
    names.extend(
        new.aliases
            .iter()
            .filter(|name| expansion(old, name) != expansion(new, name))
            .cloned(),
    );
    names
}

impl Snapshot {
    /// Returns whether this server signs any of the tree's zones.
    #[must_use]
    pub fn has_signing_keys(&self) -> bool {
        self.rendered.is_some()
    }

    /// Signs the names that have changed, until `should_pause` returns true. Signs nothing once memory use
    /// exceeds about `max_bytes`. The signatures are cached for queries and transfers of all versions of this
    /// tree.
    pub fn sign_ahead(&self, max_bytes: usize, should_pause: &dyn Fn() -> bool) -> SigningProgress {
        let Some(slot) = &self.rendered else {
            return SigningProgress::default();
        };
        let pending: usize = slot.load().iter().map(|zone| zone.pending.len()).sum();
        let index_bytes = 3 * self.bytes() + INDEX_BYTES_PER_NAME * self.names().max(pending);
        // If even the index is too large, drop the cache. Queries and transfers then sign on demand.
        if index_bytes > max_bytes {
            slot.store(Arc::default());
            return SigningProgress {
                pending_names: self.names(),
                bytes: 0,
                is_full: true,
            };
        }

        // Asking at the keys' creation time checks only that there are keys, and leaves out the clock.
        let usable = self
            .signing
            .values()
            .filter(|zone| zone.can_sign(zone.keys_created_s));
        let mut zones: Vec<RenderedZone> = usable
            .map(|zone| RenderedZone::for_zone(self, zone.apex()))
            .collect();
        let size = |zones: &[RenderedZone]| {
            index_bytes + zones.iter().map(|zone| zone.cached_rows.bytes()).sum::<usize>()
        };
        let is_full = size(&zones) > max_bytes;
        if !is_full {
            for zone in &mut zones {
                zone.sign_pending(should_pause);
            }
        }
        let progress = SigningProgress {
            pending_names: zones.iter().map(|zone| zone.pending.len()).sum(),
            bytes: size(&zones),
            is_full,
        };
        slot.store(Arc::new(zones));
        progress
    }
}
