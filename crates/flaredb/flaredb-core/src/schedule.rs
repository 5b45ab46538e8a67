//! What the placement driver wants changed: a function of what it sees, asked again and again. Each answer is one step; the
//! next look sees what it did.
//!
//! ```text
//!   replica on a dead store:   add a learner elsewhere -> promote it -> remove the dead one
//!   on one that is drained:    the same; another replica leads first
//!   replicas in one zone:      add a learner in a zone that has fewer -> promote it -> remove one where there are most
//!   two small neighbours:      the smaller one moves to the other's stores in the same way -> they are merged
//!   unevenly spread leaders:   transfer one: by the requests that they get, then by their number
//!   unevenly spread bytes:     add a learner where there are few -> promote it -> remove a replica where there are many
//! ```
//! Repair goes first, merges next. Balance waits until nothing else is to be done.

use std::collections::{BTreeMap, BTreeSet};

use crate::map::Entry;
use crate::region::Region;

/// A store as it is seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreView {
    /// Its number.
    pub id: u64,
    /// It was heard of lately: it can take replicas and leaders.
    pub alive: bool,
    /// It was not heard of for so long that its replicas are made elsewhere.
    pub dead: bool,
    /// It is to be emptied: it takes nothing, and its replicas are made elsewhere.
    pub draining: bool,
    /// Stores with the same number fail together. A region's replicas are spread over zones as evenly as can be.
    pub zone: usize,
}

/// One step, for the leader of the region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Let another replica lead.
    TransferLeader(u64),
    /// Begin a replica.
    AddLearner(u64),
    /// Let a replica vote that has caught up.
    Promote(u64),
    /// End a replica.
    Remove(u64),
    /// Become a part of this neighbour, which has its replicas on the same stores.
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

/// A step for a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    /// The region.
    pub region: u64,
    /// The store that leads it.
    pub leader: u64,
    /// What to do.
    pub step: Step,
}

/// When two neighbours become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Small {
    /// Together they hold no more than this.
    pub bytes: u64,
    /// Nor more keys.
    pub keys: u64,
    /// Both have had their borders for so long.
    pub after_ms: u64,
}

/// What is wanted.
#[derive(Clone, Debug, Default)]
pub struct Wishes {
    /// Replicas of each region.
    pub replicas: usize,
    /// `None`: regions are not merged.
    pub merge: Option<Small>,
    /// Regions for which nothing is planned.
    pub left_alone: BTreeSet<u64>,
    /// The clock of [`Entry::since_ms`].
    pub now_ms: u64,
    /// Steps at once.
    pub limit: usize,
}

/// Leaders, and replicas of the size of the one that would go, that a store may have more than another one before one is moved.
const SLACK: usize = 2;
/// Requests a second below which a store's load is no reason to move anything. A region with more is not merged.
const QUIET: u64 = 200;
/// A store may have so many percent more load than another one.
const LOAD_SLACK_PERCENT: u64 = 25;
/// After a change of leaders the figures need so long to say something.
const SETTLE_MS: u64 = 15_000;
/// Merges at once: a merged region takes no requests for a moment.
const MAX_MERGES: usize = 4;

/// What a replica counts for: its mebibytes, and one for being there.
fn weight(entry: &Entry) -> usize {
    1 + u32::try_from(entry.bytes >> 20).unwrap_or(u32::MAX) as usize
}

/// What stores hold and do.
#[derive(Default)]
struct Loads {
    stores: BTreeMap<u64, StoreView>,
    /// Not all stores are in one zone.
    has_zones: bool,
    /// The [`weight`] of the replicas on each store that takes some.
    held: BTreeMap<u64, usize>,
    /// Regions that it leads.
    leads: BTreeMap<u64, usize>,
    /// Requests a second to them.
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

    /// Whether its replicas are to be elsewhere. A store that nobody knows any more is as dead as one that is silent.
    fn is_leaving(&self, store: u64) -> bool {
        self.stores.get(&store).is_none_or(|s| s.dead || s.draining)
    }

    /// The stores of a region's voters that are to stay.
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

    /// How many of the voters are in a store's zone.
    fn crowd(&self, voters: &[u64], store: u64) -> usize {
        voters
            .iter()
            .filter(|voter| self.zone(**voter) == self.zone(store))
            .count()
    }

    /// The best store for one more replica.
    fn vacancy(&self, region: &Region, voters: &[u64]) -> Option<u64> {
        let free = self.held.iter().filter(|(id, _)| region.replica(**id).is_none());
        free.min_by_key(|(id, held)| (self.crowd(voters, **id), **held))
            .map(|(id, _)| *id)
    }

    /// The voter that is missed least. `wanted`: a region on whose stores they are to be.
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

    /// The next step towards the end of a replica: the leader cannot remove itself.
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

/// What to do now. `regions` are all, in the order of their keys.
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
            // Single replicas are not spread, or the loss of any one disk would lose data.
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

/// Whether a replica votes on the store.
fn votes(region: &Region, store: u64) -> bool {
    region.replica(store).is_some_and(|r| !r.learner)
}

/// `wanted`: the region that this one is to be merged into, and whose stores it is to be on.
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
    // Not before there are enough without it; the dead go first, for they count against the majority.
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

/// Neighbours that are to become one, the smaller of two first. No region is in two pairs.
fn merges<'a>(stores: &[StoreView], regions: &[&'a Entry], wishes: &Wishes) -> Vec<(&'a Entry, &'a Entry)> {
    let Some(small) = wishes.merge else {
        return Vec::new();
    };
    let alive = |id: u64| stores.iter().any(|s| s.id == id && s.alive && !s.draining);
    let ready = |entry: &Entry| {
        let calm = wishes.now_ms.saturating_sub(entry.since_ms) >= small.after_ms;
        // A new leader has not counted the requests yet.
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

/// The next step of a region on its way into another one.
fn approach(source: &Entry, target: &Region) -> Step {
    let region = &source.region;
    let missing = target.replicas.iter().find(|r| region.replica(r.store).is_none());
    let there = region.replicas.iter().find(|r| target.replica(r.store).is_some());
    match (missing, there) {
        (None, _) => Step::MergeInto(target.id),
        // It has to leave its store sooner or later.
        (Some(_), Some(there)) if target.replica(source.leader).is_none() => {
            Step::TransferLeader(there.store)
        }
        (Some(missing), _) => Step::AddLearner(missing.store),
    }
}

/// A leader from the store with most requests to one with fewer, so that the greater of both becomes least.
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

/// One leader from the store with most to one with least; the one with the fewest requests.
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

/// Begins a replica on the emptiest store of a zone, of the region for which [`repair`] then removes one from the fullest.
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
