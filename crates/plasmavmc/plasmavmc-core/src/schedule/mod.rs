//! The scheduler. It filters the nodes, scores those that fit, and picks one of the best at random.
//!
//! [`Cluster`] is an in-memory view of all nodes that is updated one node at a time ([`Cluster::upsert`]), so
//! a decision does no I/O. [`Cluster::decide`] chooses a node. [`Cluster::explain`] returns each node's score
//! or the reasons why it was rejected. Both use the same filters.
//!
//! A random number, which is an input, selects among the [`MAX_CANDIDATES`] best nodes. It also breaks ties,
//! so that several schedulers with the same view rarely pick the same node.
//!
//! Each node has a record of *claims*: the resources that are reserved for its VMs. A decision takes effect
//! only through a transaction that compares the revision of that record, so a scheduler can lose a race.
//!
//! The first attempt considers only nodes that score nearly as well as the best ([`Pick::NearBest`]), so
//! three VMs on three empty nodes land on three different nodes. After a lost race, the scheduler retries
//! with [`Pick::AnyCandidate`].
//!
//! Invariants:
//! * The chosen node has enough of every resource for the VM.
//! * If no node is chosen, every node has at least one rejection reason.
//! * The same view, request and random number give the same result, in whatever order the nodes were
//!   inserted.

mod explain;
mod filter;
mod node;
mod policy;
mod score;

use std::collections::BTreeMap;

pub use explain::{NodeVerdict, Verdict};
pub use filter::RejectionReason;
pub use node::{Cell, Group, GroupRule, NodeView, Placement, PoolState};
pub use policy::{Policy, Weigher};
pub use score::NodeScore;

use crate::{ClaimLimits, NetworkMode};
use node::NodeEntry;

/// Maximum number of nodes that the random choice is made among.
pub const MAX_CANDIDATES: usize = 3;
/// Nodes whose score is within this margin of the best count as tied. Equal to 2 % utilisation.
const TIE_MARGIN: u64 = 20_000;

/// Which of the best-scoring candidates the random choice is made among.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pick {
    /// Only the candidates that score nearly as well as the best.
    NearBest,
    /// All candidates. Used after losing a race for the best node.
    AnyCandidate,
}

/// The node that the scheduler chose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub node: String,
    /// The node's network mode, which determines the address pool.
    pub network_mode: NetworkMode,
    /// The limits for the VM's claim on the node and in its NUMA cell.
    pub limits: ClaimLimits,
}

/// No node can run the VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementError {
    /// Every node with all of its rejection reasons, sorted by name. Empty if there are no nodes.
    pub rejected: Vec<(String, Vec<RejectionReason>)>,
}

/// Maximum number of nodes listed in a placement error.
const MAX_LISTED_NODES: usize = 8;

impl std::fmt::Display for PlacementError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.rejected.is_empty() {
            return f.write_str("no node can take the VM: no agent has registered yet");
        }
        f.write_str("no node can take the VM: ")?;
        for (index, (node, reasons)) in self.rejected.iter().take(MAX_LISTED_NODES).enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{node}: ")?;
            for (index, reason) in reasons.iter().enumerate() {
                let separator = if index == 0 { "" } else { ", " };
                write!(f, "{separator}{reason}")?;
            }
        }
        match self.rejected.len().saturating_sub(MAX_LISTED_NODES) {
            0 => Ok(()),
            more => write!(f, "; and {more} more nodes"),
        }
    }
}

impl std::error::Error for PlacementError {}

/// The scheduler's view of all nodes.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    policy: Policy,
    entries: Vec<NodeEntry>,
    /// Maps a node's name to its position in `entries`.
    index: BTreeMap<String, usize>,
}

impl Cluster {
    /// Creates a view without nodes.
    #[must_use]
    pub fn new(policy: Policy) -> Self {
        Self {
            policy,
            ..Self::default()
        }
    }

    /// Inserts a node, or replaces the node with the same name.
    pub fn upsert(&mut self, node: NodeView) {
        let entry = NodeEntry::new(node, &self.policy);
        match self.index.get(&entry.node.name) {
            Some(&position) => self.entries[position] = entry,
            None => {
                self.index.insert(entry.node.name.clone(), self.entries.len());
                self.entries.push(entry);
            }
        }
        assert!(
            self.index.len() == self.entries.len(),
            "the index and the nodes do not agree"
        );
    }

    /// Removes a node. Returns whether it was present.
    pub fn remove(&mut self, name: &str) -> bool {
        let Some(position) = self.index.remove(name) else {
            return false;
        };
        self.entries.swap_remove(position);
        if let Some(moved) = self.entries.get(position) {
            self.index.insert(moved.node.name.clone(), position);
        }
        true
    }

    #[must_use]
    pub fn node(&self, name: &str) -> Option<&NodeView> {
        let position = self.index.get(name)?;
        self.entries.get(*position).map(|entry| &entry.node)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Chooses a node for a VM. `random` should be uniformly distributed.
    ///
    /// # Errors
    /// If no node fits, the error lists every reason for every node.
    pub fn decide(&self, placement: &Placement, pick: Pick, random: u64) -> Result<Decision, PlacementError> {
        let best = self.best_candidates(placement, random);
        let Some(first) = best[0] else {
            return Err(self.placement_error(placement));
        };

        // Choose at random among the candidates within the score limit. The first is always among them.
        let limit = match pick {
            Pick::NearBest => first.score.saturating_add(TIE_MARGIN),
            Pick::AnyCandidate => u64::MAX,
        };
        let candidates: Vec<_> = best
            .iter()
            .flatten()
            .filter(|ranked| ranked.score <= limit)
            .collect();
        let index = mix(random, CHOICE_SALT) % candidates.len() as u64;
        let chosen = candidates[index as usize].entry;
        let decision = Decision {
            node: chosen.node.name.clone(),
            network_mode: chosen.node.network_mode,
            limits: ClaimLimits {
                node: chosen.allocatable,
                cell: chosen.cell_for(placement),
            },
        };

        let after = chosen.node.claimed.checked_add(placement.resources);
        assert!(
            after.is_some_and(|after| after.fits_in(decision.limits.node)),
            "the chosen node lacks capacity"
        );
        assert!(
            decision.limits.cell.is_some() == placement.one_cell,
            "a VM must be bound to a NUMA cell exactly if it requested one"
        );
        Ok(decision)
    }

    /// Returns the best nodes that fit, best first. If too few nodes fit, the last slots are `None`.
    fn best_candidates(&self, placement: &Placement, random: u64) -> [Option<Ranked<'_>>; MAX_CANDIDATES] {
        let mut best: [Option<Ranked<'_>>; MAX_CANDIDATES] = [None; MAX_CANDIDATES];
        for entry in &self.entries {
            if filter::fits(entry, placement) {
                let score = score::score_node(entry, placement, &self.policy).total();
                let ranked = Ranked {
                    score,
                    tie_breaker: mix(random, entry.name_hash),
                    entry,
                };
                insert_candidate(&mut best, ranked);
            }
        }
        best
    }

    fn placement_error(&self, placement: &Placement) -> PlacementError {
        let rejected = self
            .index
            .iter()
            .filter_map(|(name, position)| {
                let entry = self.entries.get(*position)?;
                Some((name.clone(), filter::reasons(entry, placement)))
            })
            .collect();
        PlacementError { rejected }
    }
}

/// A node that fits, with its sort keys: the score (lower is better), then a random tie-breaker.
#[derive(Clone, Copy)]
struct Ranked<'a> {
    score: u64,
    tie_breaker: u64,
    entry: &'a NodeEntry,
}

impl Ranked<'_> {
    fn ranks_before(&self, other: &Self) -> bool {
        // The name comes last, so that the order is total even if two names have the same hash.
        let own_key = (self.score, self.tie_breaker, &self.entry.node.name);
        let other_key = (other.score, other.tie_breaker, &other.entry.node.name);
        own_key < other_key
    }
}

/// Inserts a node into the sorted list of the best candidates, dropping the worst if the list is full.
fn insert_candidate<'a>(best: &mut [Option<Ranked<'a>>; MAX_CANDIDATES], ranked: Ranked<'a>) {
    // `unplaced` is the node that still needs a slot: first the new one, then each one that is displaced.
    let mut unplaced = ranked;
    for slot in best {
        let Some(occupant) = slot else {
            *slot = Some(unplaced);
            return;
        };
        if unplaced.ranks_before(occupant) {
            std::mem::swap(occupant, &mut unplaced);
        }
    }
}

/// Mixed into the random number for the final choice, to make that independent of the per-node tie-breakers.
const CHOICE_SALT: u64 = 0x243f_6a88_85a3_08d3;

/// Hashes two numbers with the SplitMix64 finalizer, which is cheap and makes every output bit depend on
/// every input bit.
const fn mix(random: u64, hash: u64) -> u64 {
    let mut x = random ^ hash.rotate_left(17);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests;
