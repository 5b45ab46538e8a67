//! The placement driver's scheduler: a pure function from the cluster's state to the next step for each
//! region. The driver calls it repeatedly, and each call sees the results of the earlier steps.
//!
//! ```text
//!   replica on a dead store:      add a learner elsewhere -> promote it -> remove the dead replica
//!   replica on a draining store:  the same, but transfer the leadership away before the removal
//!   uneven zones:                 add a learner in a sparser zone -> promote it -> remove one in the fullest
//!   two small neighbours:         move the smaller region to the other's stores -> merge them
//!   uneven leaders:               transfer one, balancing request load first and leader count second
//!   uneven data size:             add a learner on an emptier store -> promote it -> remove one on a fuller
//! ```
//! Repairs have priority over merges. Balancing runs only when there is nothing else to do.

use std::collections::{BTreeMap, BTreeSet};

use crate::map::Entry;
use crate::region::Region;

/// The scheduler's view of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreView {
    pub id: u64,
    /// The store has sent a recent heartbeat, so it can receive replicas and leaders.
    pub alive: bool,
    /// The store has been silent for so long that its replicas are recreated elsewhere.
    pub dead: bool,
    /// The store is being emptied: it receives nothing, and its replicas are moved elsewhere.
    pub draining: bool,
    /// The failure domain. A region's replicas are spread over zones as evenly as possible.
    pub zone: usize,
}

/// One action for a region's leader to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Transfer the leadership to the replica on this store.
    TransferLeader(u64),
    /// Add a learner on this store.
    AddLearner(u64),
    /// Make the learner on this store a voter once it has caught up.
    Promote(u64),
    /// Remove the replica on this store.
    Remove(u64),
    /// Merge into this neighbouring region, whose replicas are on the same stores.
    MergeInto(u64),
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Step::TransferLeader(to) => write!(f, "transfer the leader to store {to}"),
            Step::AddLearner(on) => write!(f, "add a learner on store {on}"),
            Step::Promote(on) => write!(f, "promote the learner on store {on}"),
            Step::Remove(from) => write!(f, "remove the replica on store {from}"),
            Step::MergeInto(region) => write!(f, "merge it into region {region}"),
        }
    }
}

/// A step addressed to the leader of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    pub region: u64,
    /// The store of the region's leader.
    pub leader: u64,
    pub step: Step,
}

/// The conditions under which two neighbouring regions are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Small {
    /// Maximum combined size.
    pub bytes: u64,
    /// Maximum combined number of keys.
    pub keys: u64,
    /// Minimum time since either region's boundaries changed.
    pub after_ms: u64,
}

/// The settings for one scheduling pass.
#[derive(Clone, Debug, Default)]
pub struct Wishes {
    /// The desired number of replicas per region.
    pub replicas: usize,
    /// `None` disables merging.
    pub merge: Option<Small>,
    /// Regions that must not be scheduled.
    pub left_alone: BTreeSet<u64>,
    /// The current time, on the clock of [`Entry::since_ms`].
    pub now_ms: u64,
    /// Maximum number of operators per pass.
    pub limit: usize,
}

/// The imbalance between two stores at which the scheduler moves something, in leaders or in multiples of the
/// moved replica's weight.
const SLACK: usize = 2;
/// Request rate from which a store's load is balanced. A region at or above this rate is not merged.
const QUIET: u64 = 200;
/// A leader is transferred for load only if the busiest store's load is at least this much above the
/// resulting peak.
const LOAD_SLACK_PERCENT: u64 = 25;
/// Time after a leader change until the region's load figures are meaningful.
const SETTLE_MS: u64 = 15_000;
/// Maximum number of merges per pass, because a merging region briefly serves no requests.
const MAX_MERGES: usize = 4;

/// Returns a replica's weight for balancing: its size in MiB plus one, so that empty replicas count too.
fn weight(entry: &Entry) -> usize {
    1 + u32::try_from(entry.bytes >> 20).unwrap_or(u32::MAX) as usize
}

/// Per-store totals. Only stores that are alive and not draining have entries in the three counters.
#[derive(Default)]
struct Loads {
    stores: BTreeMap<u64, StoreView>,
    /// Whether the stores span more than one zone.
    has_zones: bool,
    /// The total [`weight`] of each store's replicas.
    held: BTreeMap<u64, usize>,
    /// The number of regions that each store leads.
    leads: BTreeMap<u64, usize>,
    /// The requests per second to the regions that each store leads.
    requests: BTreeMap<u64, u64>,
}

impl Loads {
    fn of(stores: &[StoreView], regions: &[&Entry]) -> Loads {
        let alive = || stores.iter().filter(|s| s.alive && !s.draining).map(|s| s.id);
        let mut loads = Loads {
            stores: stores.iter().map(|s| (s.id, *s)).collect(),
            has_zones: stores.windows(2).any(|pair| pair[0].zone != pair[1].zone),
            held: alive().map(|id| (id, 0)).collect(),
            leads: alive().map(|id| (id, 0)).collect(),
            requests: alive().map(|id| (id, 0)).collect(),
        };
        for entry in regions {
            for replica in &entry.region.replicas {
                if let Some(held) = loads.held.get_mut(&replica.store) {
                    *held += weight(entry);
                }
            }
            if let Some(count) = loads.leads.get_mut(&entry.leader) {
                *count += 1;
            }
            if let Some(requests) = loads.requests.get_mut(&entry.leader) {
                *requests += entry.load;
            }
        }
        loads
    }

    /// Returns whether the store's replicas must move elsewhere. An unknown store is treated as dead.
    fn is_leaving(&self, store: u64) -> bool {
        self.stores.get(&store).is_none_or(|s| s.dead || s.draining)
    }

    /// Returns the stores of the region's voters, except for those that are leaving.
    fn staying(&self, region: &Region) -> Vec<u64> {
        let staying = region
            .replicas
            .iter()
            .filter(|r| !r.learner && !self.is_leaving(r.store));
        staying.map(|r| r.store).collect()
    }

    fn zone(&self, store: u64) -> Option<usize> {
        self.stores.get(&store).map(|s| s.zone)
    }

    /// Counts the voters that are in the same zone as `store`.
    fn crowd(&self, voters: &[u64], store: u64) -> usize {
        voters
            .iter()
            .filter(|voter| self.zone(**voter) == self.zone(store))
            .count()
    }

    /// Picks the store for an additional replica: fewest voters in its zone first, then lowest weight.
    fn vacancy(&self, region: &Region, voters: &[u64]) -> Option<u64> {
        let free = self.held.iter().filter(|(id, _)| region.replica(**id).is_none());
        free.min_by_key(|(id, held)| (self.crowd(voters, **id), **held))
            .map(|(id, _)| *id)
    }

    /// Picks the voter to remove. Prefers, in this order: an unavailable store, the zone with most voters, a
    /// store that the merge target is not on, the heaviest store, and a follower.
    fn spare(&self, voters: &[u64], leader: u64, wanted: Option<&Region>) -> Option<u64> {
        voters.iter().copied().max_by_key(|store| {
            let unwanted = wanted.is_some_and(|wanted| wanted.replica(*store).is_none());
            let held = self.held.get(store);
            (
                held.is_none(),
                self.crowd(voters, *store),
                unwanted,
                held,
                *store != leader,
                *store,
            )
        })
    }

    /// Returns the next step in removing the replica on `store`. A leader cannot remove itself, so it first
    /// transfers the leadership.
    fn removal(&self, voters: &[u64], leader: u64, store: u64) -> Option<Step> {
        if store != leader {
            return Some(Step::Remove(store));
        }
        let others = voters.iter().filter(|voter| **voter != leader);
        let (_, to) = others
            .filter_map(|voter| Some((self.leads.get(voter)?, *voter)))
            .min()?;
        Some(Step::TransferLeader(to))
    }
}

/// Returns the operators to run now. `regions` must contain all regions, in key order.
pub fn schedule(stores: &[StoreView], regions: &[&Entry], wishes: &Wishes) -> Vec<Operator> {
    let mut loads = Loads::of(stores, regions);
    let merges = merges(stores, regions, wishes);
    let mut operators: Vec<Operator> = Vec::new();
    let mut add = |entry: &Entry, step: Step| {
        operators.push(operator(entry, step));
        operators.len() >= wishes.limit
    };
    let mut repaired = BTreeSet::new();
    let free = |entry: &&&Entry| {
        let frozen = entry.region.merging.is_some();
        entry.leader != 0 && !frozen && !wishes.left_alone.contains(&entry.region.id)
    };
    for entry in regions.iter().filter(free) {
        let partner = merges
            .iter()
            .find(|(source, _)| source.region.id == entry.region.id);
        let wanted = partner.map(|(_, target)| &target.region);
        if let Some(step) = repair(entry, wanted, wishes.replicas, &loads) {
            if let Step::AddLearner(store) = step
                && let Some(held) = loads.held.get_mut(&store)
            {
                *held += weight(entry);
            }
            repaired.insert(entry.region.id);
            if add(entry, step) {
                return operators;
            }
        }
    }
    for (source, target) in &merges {
        let busy = [source, target].iter().any(|e| repaired.contains(&e.region.id));
        if !busy && add(source, approach(source, &target.region)) {
            return operators;
        }
    }
    if operators.is_empty() {
        let movable: Vec<&Entry> = regions.iter().filter(free).copied().collect();
        let found = by_load(&movable, &loads, wishes.now_ms)
            .or_else(|| by_leaders(&movable, &loads))
            // Do not spread unreplicated regions, because losing any one disk would then lose data.
            .or_else(|| by_size(&movable, &loads).filter(|_| wishes.replicas > 1));
        operators.extend(found);
    }
    operators
}

fn operator(entry: &Entry, step: Step) -> Operator {
    Operator {
        region: entry.region.id,
        leader: entry.leader,
        step,
    }
}

/// Returns whether the region has a voter on `store`.
fn votes(region: &Region, store: u64) -> bool {
    region.replica(store).is_some_and(|r| !r.learner)
}

/// Returns the next step towards the desired replica count and zone spread. If the region is to be merged, a
/// surplus replica is preferably removed from a store that the merge target is not on.
fn repair(entry: &Entry, wanted: Option<&Region>, replicas: usize, loads: &Loads) -> Option<Step> {
    let region = &entry.region;
    let leader = entry.leader;
    if let Some(learner) = region.replicas.iter().find(|r| r.learner) {
        let step = if loads.is_leaving(learner.store) {
            Step::Remove
        } else {
            Step::Promote
        };
        return Some(step(learner.store));
    }
    let voters = loads.staying(region);
    if voters.len() < replicas {
        return loads.vacancy(region, &voters).map(Step::AddLearner);
    }
    // Remove replicas from leaving stores only now that enough other voters exist. Dead ones go first,
    // because they raise the quorum without contributing to it.
    let leaving = region
        .replicas
        .iter()
        .map(|r| r.store)
        .filter(|store| loads.is_leaving(*store));
    if let Some(store) = leaving.min_by_key(|store| loads.stores.get(store).map(|s| s.alive)) {
        return loads.removal(&voters, leader, store);
    }
    if voters.len() > replicas {
        return loads.removal(&voters, leader, loads.spare(&voters, leader, wanted)?);
    }
    if !loads.has_zones {
        return None;
    }
    let most = voters
        .iter()
        .map(|voter| loads.crowd(&voters, *voter))
        .max()
        .filter(|most| *most > 1)?;
    let better = loads
        .vacancy(region, &voters)
        .filter(|store| loads.crowd(&voters, *store) + 1 < most);
    better.map(Step::AddLearner)
}

/// Returns the neighbours to merge, as pairs of source and target. The smaller region is the source, and no
/// region is in two pairs.
fn merges<'a>(stores: &[StoreView], regions: &[&'a Entry], wishes: &Wishes) -> Vec<(&'a Entry, &'a Entry)> {
    let Some(small) = wishes.merge else {
        return Vec::new();
    };
    let alive = |id: u64| stores.iter().any(|s| s.id == id && s.alive && !s.draining);
    let ready = |entry: &Entry| {
        let calm = wishes.now_ms.saturating_sub(entry.since_ms) >= small.after_ms;
        // A new leader has not measured the request rate yet.
        let settled = wishes.now_ms.saturating_sub(entry.led_since_ms) >= small.after_ms.min(SETTLE_MS);
        let free = entry.region.merging.is_none() && !wishes.left_alone.contains(&entry.region.id);
        let whole = entry.region.replicas.iter().all(|r| alive(r.store));
        calm && settled && free && whole && entry.measured && entry.load < QUIET && entry.leader != 0
    };
    let mut pairs: Vec<(&Entry, &Entry)> = Vec::new();
    let mut last = 0;
    for (low, high) in regions.iter().zip(regions.iter().skip(1)) {
        let neighbours = low.region.joined(&high.region).is_some();
        let fits = low.bytes + high.bytes <= small.bytes && low.keys + high.keys <= small.keys;
        if last == low.region.id || !neighbours || !fits || !ready(low) || !ready(high) {
            continue;
        }
        last = high.region.id;
        pairs.push(if (low.bytes, low.keys) < (high.bytes, high.keys) {
            (low, high)
        } else {
            (high, low)
        });
        if pairs.len() >= MAX_MERGES {
            break;
        }
    }
    pairs
}

/// Returns the next step in moving `source` to the stores of `target` and merging it.
fn approach(source: &Entry, target: &Region) -> Step {
    let region = &source.region;
    let missing = target.replicas.iter().find(|r| region.replica(r.store).is_none());
    let there = region.replicas.iter().find(|r| target.replica(r.store).is_some());
    match (missing, there) {
        (None, _) => Step::MergeInto(target.id),
        // The leader's replica will be removed eventually, so move the leadership to a shared store first.
        (Some(_), Some(there)) if target.replica(source.leader).is_none() => {
            Step::TransferLeader(there.store)
        }
        (Some(missing), _) => Step::AddLearner(missing.store),
    }
}

/// Transfers a leader from the busiest store, choosing the move that minimizes the higher of the two stores'
/// resulting loads.
fn by_load(regions: &[&Entry], loads: &Loads, now_ms: u64) -> Option<Operator> {
    let settling = |entry: &&Entry| now_ms.saturating_sub(entry.led_since_ms) < SETTLE_MS;
    let (most, high) = loads.requests.iter().max_by_key(|(_, load)| **load)?;
    if *high < QUIET || regions.iter().any(settling) {
        return None;
    }
    let led = regions.iter().filter(|entry| entry.leader == *most);
    let moves = led.flat_map(|entry| {
        let others = loads.requests.iter();
        let others = others.filter(|(store, _)| *store != most && votes(&entry.region, **store));
        others.map(|(store, load)| ((high - entry.load).max(load + entry.load), *store, *entry))
    });
    let (then, to, entry) = moves.min_by_key(|(then, store, entry)| (*then, *store, entry.region.id))?;
    let better = then * (100 + LOAD_SLACK_PERCENT) <= high * 100;
    better.then(|| operator(entry, Step::TransferLeader(to)))
}

/// Transfers a leader from the store with most leaders to the one with fewest, preferring the least busy
/// region.
fn by_leaders(regions: &[&Entry], loads: &Loads) -> Option<Operator> {
    let (most, high) = loads.leads.iter().max_by_key(|(_, count)| **count)?;
    let led = regions.iter().filter(|entry| entry.leader == *most);
    let moves = led.flat_map(|entry| {
        let voters = entry.region.replicas.iter().filter(|r| !r.learner);
        voters.filter_map(move |r| loads.leads.get(&r.store).map(|count| (*count, r.store, *entry)))
    });
    let (low, to, entry) =
        moves.min_by_key(|(count, store, entry)| (*count, entry.load, *store, entry.region.id))?;
    (*high >= low + SLACK).then(|| operator(entry, Step::TransferLeader(to)))
}

/// Adds a learner on the emptiest store of a zone. The region is chosen so that [`repair`] later removes its
/// replica from the fullest possible store.
fn by_size(regions: &[&Entry], loads: &Loads) -> Option<Operator> {
    let high = *loads.held.values().max()?;
    let mut emptiest: Vec<(usize, u64)> = loads.held.iter().map(|(id, held)| (*held, *id)).collect();
    emptiest.sort_unstable();
    let mut zones = BTreeSet::new();
    emptiest.retain(|(low, store)| high >= low + SLACK && zones.insert(loads.zone(*store)));
    emptiest.into_iter().find_map(|(low, store)| {
        let movable = regions
            .iter()
            .filter(|entry| entry.region.replica(store).is_none());
        let relieved = movable.filter_map(|entry| {
            let mut voters = loads.staying(&entry.region);
            voters.push(store);
            let spare = loads.spare(&voters, entry.leader, None)?;
            let held = *loads.held.get(&spare)?;
            (held >= low + SLACK * weight(entry))
                .then_some(((held, weight(entry), spare != entry.leader), *entry))
        });
        let (_, entry) = relieved.max_by_key(|(rank, _)| *rank)?;
        Some(operator(entry, Step::AddLearner(store)))
    })
}

#[cfg(test)]
mod tests;
