//! Renders a zone as it is sent to secondaries: with ALIAS records expanded to addresses, an NSEC or NSEC3
//! chain, and signatures.
//!
//! A tree ([`Snapshot`]) is one version of the stored records. Besides the records and the keys, the
//! rendering depends on the tree's inputs: the signing time and the addresses of external ALIAS targets
//! ([`RenderInputs`]).
//!
//! 1. `RenderedZone::move_to_version` updates the chain and marks the names that changed as pending.
//! 2. [`Snapshot::sign_ahead`] signs the pending names into the row cache, which queries read.
//! 3. `stream` produces an AXFR or IXFR from the row cache, and signs any missing rows on the way.
//!
//! The rendered zone, including the bytes of its signatures, is a pure function of one version of the zone.
//! Any server can therefore render the version that a secondary received from another server, and send the
//! difference. The row cache, in which a row holds the records of one name, only avoids signing again; `saved`
//! carries it over a restart. While names are pending, queries get the last `complete` version.

mod aliases;
mod complete;
mod inputs;
mod policy;
mod rows;
mod saved;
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
/// Estimated memory that a rendering needs before any name is signed, for each byte of its tree.
const FIXED_BYTES_PER_TREE_BYTE: usize = 3;

/// The result of one call of [`Snapshot::sign_ahead`].
#[derive(Clone, Copy, Debug, Default)]
pub struct SigningProgress {
    /// Number of names that are not signed yet.
    pub pending_names: usize,
    /// Estimated memory in use.
    pub bytes: usize,
    /// Signing stopped because the memory limit was reached.
    pub is_full: bool,
    /// This call has signed the last pending name.
    pub has_just_finished: bool,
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
    has_unsignable_names: bool,
    /// Whether every external ALIAS target has addresses. While one has none, the chain says that its ALIAS
    /// has no addresses. A query may resolve that target all the same, so queries must not use the chain.
    are_aliases_resolved: bool,
    /// The rendering that answers queries until this one is complete.
    last_complete: Option<Arc<RenderedZone>>,
}

/// What to do for a set whose signatures the row cache lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NewSignatures {
    Make,
    Fail,
}

/// Returns the newest complete rendering among the cached ones of a tree that serves its chain.
fn newest_complete(cached: &[RenderedZone]) -> Option<&RenderedZone> {
    let [latest] = cached else { return None };
    let complete = if latest.is_complete() {
        latest
    } else {
        latest.last_complete.as_deref()?
    };
    complete.source.serves_chain().then_some(complete)
}

fn to_owned_names<'n>(names: impl Iterator<Item = &'n [u8]>) -> impl Iterator<Item = DnsName> {
    names.filter_map(|name| DnsName::from_wire(name).ok())
}

impl RenderedZone {
    /// Renders the zone of `tree` at `apex`. Starts from the most recent rendering with the same policy, so
    /// that its cached rows are reused.
    pub(crate) fn for_zone(tree: &Snapshot, apex: &DnsName) -> Self {
        let policy = SigningPolicy::for_zone(tree, apex.wire());
        let cached_zones = tree
            .rendered
            .as_ref()
            .map(|cache| cache.load_full())
            .unwrap_or_default();
        let previous = cached_zones
            .iter()
            .find(|zone| zone.apex == *apex && zone.policy == policy);
        let mut zone = match previous {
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
            // A signed zone starts from an empty tree, so that `move_to_version` adds every name to the
            // chain. An unsigned zone has no chain to build.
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
            has_unsignable_names: false,
            are_aliases_resolved: false,
            last_complete: None,
        }
    }

    fn matches_version(&self, tree: &Snapshot) -> bool {
        self.source.shares_rows_with(tree)
            && self.source.serial == tree.serial
            && self.source.inputs == tree.inputs
    }

    /// Moves to a newer or older version with the same policy. Returns the names that may be rendered
    /// differently.
    fn move_to_version(&mut self, tree: &Snapshot) -> BTreeSet<DnsName> {
        let old = std::mem::replace(&mut self.source, tree.clone());
        // The render cache stores this rendering, so a reference back to the cache would be an `Arc` cycle.
        self.source.rendered = None;
        // The index of other zones would keep those zones in memory.
        self.source.own_tree_zones = None;

        let mut names = changed_names(&old, tree);
        names.retain(|name| name.is_within(&self.apex));
        names.insert(self.apex.clone());
        let Some(policy) = self.policy.clone() else {
            return names;
        };

        // Signatures are renewed gradually: each signing period moves the expiration for some of the names.
        if policy.period_s(&old) != policy.period_s(tree) {
            let is_renewed = |name: &&[u8]| {
                policy.signature_terms(&old, name).expiration != policy.signature_terms(tree, name).expiration
            };
            names.extend(to_owned_names(self.chain.names().filter(is_renewed)));
        }

        let is_first_rendering = old.names() == 0;
        self.update_chain(&mut names, is_first_rendering);
        self.pending.extend(names.iter().cloned());

        let has_addresses = |target: &DnsName| {
            let addresses = tree.inputs().and_then(|inputs| inputs.targets.get(target));
            addresses.is_some_and(|addresses| !addresses.is_empty())
        };
        self.are_aliases_resolved = tree.external_targets().iter().all(has_addresses);
        names
    }

    /// Adds or removes the chain entries of `names`. Each addition or removal changes the "next" field of the
    /// preceding entry. Those predecessors are added to `names`, so that they are signed again too.
    fn update_chain(&mut self, names: &mut BTreeSet<DnsName>, is_first_rendering: bool) {
        let mut changed_positions = Vec::new();
        for name in names.iter() {
            let position = self.chain.position(name.wire());
            // Setting a position to `None` removes its entry.
            let entry_name = if self.is_in_chain(name) {
                Some(name.wire())
            } else {
                None
            };
            let chain_changed = self.chain.set(position.clone(), entry_name);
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
        if let Some(apex) = self.pending.remove(&self.apex) {
            self.sign_into_cache(&apex);
        }
        while let Some(name) = self.pending.remove_min() {
            self.sign_into_cache(&name);
            if should_pause() {
                break;
            }
        }
    }

    /// Renders the row of a name into the cache. A name that cannot be signed gets no cached records.
    fn sign_into_cache(&mut self, name: &DnsName) {
        let sets = match self.render_row(name, NewSignatures::Make) {
            Ok(sets) => sets,
            Err(_) => {
                self.has_unsignable_names = true;
                Vec::new()
            }
        };
        self.cached_rows.put(name, &sets);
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

    /// Returns the chain and the cached rows, whatever their state.
    pub(crate) fn chain_with_rows(&self) -> ChainWithTree<'_> {
        (&self.chain, &self.cached_rows)
    }

    fn is_complete(&self) -> bool {
        self.pending.is_empty() && self.are_aliases_resolved && !self.has_unsignable_names
    }

    /// Returns the chain and the cached rows, if they are complete for this version of the zone and valid at
    /// `now_s`.
    pub(crate) fn complete_chain(&self, tree: &Snapshot, now_s: u64) -> Option<ChainWithTree<'_>> {
        if !self.is_complete() || !self.matches_version(tree) || !self.is_valid(now_s) {
            return None;
        }
        Some(self.chain_with_rows())
    }
}

/// Returns the names whose records or ALIAS addresses differ, and the names below a delegation or DNAME that
/// was added or removed.
fn changed_names(old: &Snapshot, new: &Snapshot) -> BTreeSet<DnsName> {
    let differing = old.differing_from(new).chain(new.differing_from(old));
    let mut names: BTreeSet<DnsName> = to_owned_names(differing.map(Node::name)).collect();

    let below_changed_cuts = names_below_changed_cuts(old, new, &names);
    names.extend(below_changed_cuts);

    // The addresses of an ALIAS change with its target, even if the name's own records stay the same.
    let addresses_in =
        |tree: &Snapshot, name: &DnsName| tree.node(name.wire()).map(|node| tree.expand_alias(node));
    for alias in &new.aliases {
        if addresses_in(old, alias) != addresses_in(new, alias) {
            names.insert(alias.clone());
        }
    }
    names
}

/// Returns the names below those of `changed` that start or stop being a zone cut or a DNAME. Such a change
/// gives them another role, such as glue, although their records stay the same.
fn names_below_changed_cuts(old: &Snapshot, new: &Snapshot, changed: &BTreeSet<DnsName>) -> Vec<DnsName> {
    let cut_flags = |node: Node<'_>| (node.has_ns(), node.has_dname(), node.is_apex());
    let mut changed_cuts: BTreeSet<&[u8]> = BTreeSet::new();
    for name in changed {
        if let Some(old_node) = old.node(name.wire())
            && let Some(new_node) = new.node(name.wire())
            && new_node.children() > 0
            && cut_flags(old_node) != cut_flags(new_node)
        {
            changed_cuts.insert(new_node.name());
        }
    }
    if changed_cuts.is_empty() {
        return Vec::new();
    }
    let is_below_changed_cut = |name: &&[u8]| {
        let mut ancestors = std::iter::successors(parent(name), |name| parent(name));
        ancestors.any(|ancestor| changed_cuts.contains(ancestor))
    };
    to_owned_names(new.nodes().map(Node::name).filter(is_below_changed_cut)).collect()
}

fn count_pending(zones: &[RenderedZone]) -> usize {
    zones.iter().map(|zone| zone.pending.len()).sum()
}

/// Whether a zone's keys can sign, whatever the time. `can_sign` checks both the keys and the clock, and the
/// keys' creation time always passes the check of the clock.
fn has_usable_keys(zone: &Zone) -> bool {
    zone.can_sign(zone.keys_created_s)
}

impl Snapshot {
    /// Returns whether this server signs any of the tree's zones.
    #[must_use]
    pub fn has_signing_keys(&self) -> bool {
        // Only a tree with a signed zone has a render cache.
        self.rendered.is_some()
    }

    /// Signs the names that have changed, until `should_pause` returns true. Signs nothing once memory use
    /// exceeds about `max_bytes`. The signatures are cached for queries and transfers of all versions of this
    /// tree.
    pub fn sign_ahead(&self, max_bytes: usize, should_pause: &dyn Fn() -> bool) -> SigningProgress {
        let Some(cache) = &self.rendered else {
            return SigningProgress::default();
        };

        // If even the fixed cost is too high, drop the cache. Queries and transfers then sign on demand.
        let pending_names = count_pending(&cache.load());
        let name_count = self.names();
        let fixed_bytes =
            FIXED_BYTES_PER_TREE_BYTE * self.bytes() + INDEX_BYTES_PER_NAME * name_count.max(pending_names);
        if fixed_bytes > max_bytes {
            cache.store(Arc::default());
            return SigningProgress {
                pending_names: name_count,
                bytes: 0,
                is_full: true,
                has_just_finished: false,
            };
        }

        let mut zones: Vec<RenderedZone> = self
            .signing
            .values()
            .filter(|zone| has_usable_keys(zone))
            .map(|zone| RenderedZone::for_zone(self, zone.apex()))
            .collect();
        let used_bytes = |zones: &[RenderedZone]| {
            fixed_bytes + zones.iter().map(|zone| zone.cached_rows.bytes()).sum::<usize>()
        };
        let is_full = used_bytes(&zones) > max_bytes;
        let had_pending_names = count_pending(&zones) > 0;
        let previous = cache.load_full();
        for zone in &mut zones {
            // A rendering that cannot be finished must not keep an old version in service.
            zone.last_complete = None;
            if is_full {
                continue;
            }
            zone.sign_pending(should_pause);
            if !zone.pending.is_empty() && self.serves_chain() {
                zone.last_complete = newest_complete(&previous).cloned().map(Arc::new);
            }
        }
        let pending_names = count_pending(&zones);
        let progress = SigningProgress {
            pending_names,
            bytes: used_bytes(&zones),
            is_full,
            has_just_finished: had_pending_names && pending_names == 0,
        };
        cache.store(Arc::new(zones));
        progress
    }
}
