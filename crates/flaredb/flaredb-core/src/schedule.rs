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
//!
//! A store is *available* if it is alive and not draining; only such stores receive replicas and leaders. A
//! store is *leaving* if it is dead or draining; its replicas are moved away. A store that has been silent
//! only briefly is neither.
//!
//! A replica is moved by first adding a learner. Later passes see a region with a learner, and then with a
//! surplus voter, so `repair_step` completes every move, whatever its reason.

use std::collections::{BTreeMap, BTreeSet};

use crate::map::Entry;
use crate::region::Region;

/// The value of [`Entry::leader`] until a leader has reported.
const NO_LEADER: u64 = 0;
/// No region has this ID.
const NO_REGION: u64 = 0;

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

impl StoreView {
    fn is_available(&self) -> bool {
        self.alive && !self.draining
    }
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
pub struct MergeThresholds {
    /// Maximum combined size.
    pub max_bytes: u64,
    /// Maximum combined number of keys.
    pub max_keys: u64,
    /// Minimum time since either region's boundaries changed.
    pub min_age_ms: u64,
}

/// The settings for one scheduling pass.
#[derive(Clone, Debug, Default)]
pub struct ScheduleOptions {
    /// The desired number of replicas per region.
    pub replicas: usize,
    /// `None` disables merging.
    pub merge: Option<MergeThresholds>,
    /// Regions that must not be scheduled.
    pub excluded_regions: BTreeSet<u64>,
    /// The current time, on the clock of [`Entry::boundaries_since_ms`].
    pub now_ms: u64,
    /// Maximum number of operators per pass.
    pub max_operators: usize,
}

/// The difference in leader count between two stores from which a leader is transferred. A transfer takes
/// from one store and adds to the other, so with a smaller difference it would only reverse the imbalance.
const MIN_LEADER_COUNT_GAP: usize = 2;
/// For the same reason, a replica moves only if two stores differ by this multiple of its weight.
const MIN_WEIGHT_GAP_FACTOR: usize = 2;
/// The weight of an empty replica. It is not 0, so that empty replicas are balanced too.
const MIN_REPLICA_WEIGHT: usize = 1;
/// Request rate from which a store's load is balanced. A region at or above this rate is not merged.
const BUSY_REQUESTS_PER_S: u64 = 200;
/// A leader is transferred for load only if the busiest store's load is at least this much above the
/// resulting peak.
const MIN_LOAD_GAIN_PERCENT: u64 = 25;
/// Time after a leader change until the region's load figures are meaningful.
const LOAD_WARMUP_MS: u64 = 15_000;
/// Maximum number of merges per pass, because a merging region briefly serves no requests.
const MAX_MERGES: usize = 4;

/// Returns a replica's weight for balancing, which grows by one per MiB.
fn weight(entry: &Entry) -> usize {
    let size_mib = u32::try_from(entry.bytes >> 20).unwrap_or(u32::MAX);
    size_mib as usize + MIN_REPLICA_WEIGHT
}

/// Per-store totals. Only available stores have entries in the three counters.
#[derive(Default)]
struct StoreTotals {
    stores: BTreeMap<u64, StoreView>,
    has_several_zones: bool,
    /// The total [`weight`] of each store's replicas.
    replica_weights: BTreeMap<u64, usize>,
    /// The number of regions that each store leads.
    leader_counts: BTreeMap<u64, usize>,
    /// The requests per second to the regions that each store leads.
    request_rates: BTreeMap<u64, u64>,
}

impl StoreTotals {
    fn new(stores: &[StoreView], regions: &[&Entry]) -> StoreTotals {
        let available_ids = || stores.iter().filter(|s| s.is_available()).map(|s| s.id);
        let mut totals = StoreTotals {
            stores: stores.iter().map(|s| (s.id, *s)).collect(),
            has_several_zones: stores.windows(2).any(|pair| pair[0].zone != pair[1].zone),
            replica_weights: available_ids().map(|id| (id, 0)).collect(),
            leader_counts: available_ids().map(|id| (id, 0)).collect(),
            request_rates: available_ids().map(|id| (id, 0)).collect(),
        };
        for entry in regions {
            for replica in &entry.region.replicas {
                if let Some(store_weight) = totals.replica_weights.get_mut(&replica.store) {
                    *store_weight += weight(entry);
                }
            }
            if let Some(count) = totals.leader_counts.get_mut(&entry.leader) {
                *count += 1;
            }
            if let Some(requests) = totals.request_rates.get_mut(&entry.leader) {
                *requests += entry.load;
            }
        }
        totals
    }

    /// Returns whether the store's replicas must move elsewhere. An unknown store is treated as dead.
    fn is_leaving(&self, store: u64) -> bool {
        self.stores.get(&store).is_none_or(|s| s.dead || s.draining)
    }

    /// Returns the stores of the region's voters, except for those that are leaving.
    fn remaining_voters(&self, region: &Region) -> Vec<u64> {
        let voters = region
            .replicas
            .iter()
            .filter(|r| !r.learner && !self.is_leaving(r.store));
        voters.map(|r| r.store).collect()
    }

    fn zone(&self, store: u64) -> Option<usize> {
        self.stores.get(&store).map(|s| s.zone)
    }

    /// Counts the voters that are in the same zone as `store`.
    fn voters_in_zone(&self, voters: &[u64], store: u64) -> usize {
        voters
            .iter()
            .filter(|voter| self.zone(**voter) == self.zone(store))
            .count()
    }

    /// Picks the store for an additional replica: fewest voters in its zone first, then lowest weight.
    fn pick_store_to_add(&self, region: &Region, voters: &[u64]) -> Option<u64> {
        let candidates = self
            .replica_weights
            .iter()
            .filter(|(id, _)| region.replica(**id).is_none());
        candidates
            .min_by_key(|(id, store_weight)| (self.voters_in_zone(voters, **id), **store_weight))
            .map(|(id, _)| *id)
    }

    /// Picks the voter to remove. Prefers, in this order: an unavailable store, the zone with most voters, a
    /// store that the merge target is not on, the heaviest store, and a follower. The store ID breaks ties.
    fn pick_voter_to_remove(
        &self,
        voters: &[u64],
        leader: u64,
        merge_target: Option<&Region>,
    ) -> Option<u64> {
        voters.iter().copied().max_by_key(|store| {
            let store_weight = self.replica_weights.get(store);
            let is_unavailable = store_weight.is_none();
            let voters_in_zone = self.voters_in_zone(voters, *store);
            let lacks_merge_target = merge_target.is_some_and(|target| target.replica(*store).is_none());
            let is_follower = *store != leader;
            (
                is_unavailable,
                voters_in_zone,
                lacks_merge_target,
                store_weight,
                is_follower,
                *store,
            )
        })
    }

    /// Returns the next step in removing the replica on `store`. A leader cannot remove itself, so it first
    /// transfers the leadership to the available voter that leads the fewest regions.
    fn removal_step(&self, voters: &[u64], leader: u64, store: u64) -> Option<Step> {
        if store != leader {
            return Some(Step::Remove(store));
        }
        let mut candidates = Vec::new();
        for voter in voters {
            if *voter != leader
                && let Some(leader_count) = self.leader_counts.get(voter)
            {
                candidates.push((*leader_count, *voter));
            }
        }
        let (_leader_count, to) = candidates.into_iter().min()?;
        Some(Step::TransferLeader(to))
    }
}

/// Returns the operators to run now. `regions` must contain all regions, in key order.
pub fn schedule(stores: &[StoreView], regions: &[&Entry], options: &ScheduleOptions) -> Vec<Operator> {
    let mut totals = StoreTotals::new(stores, regions);
    let merges = merge_candidates(stores, regions, options);
    let mut operators: Vec<Operator> = Vec::new();

    let schedulable: Vec<&Entry> = regions
        .iter()
        .copied()
        .filter(|entry| is_schedulable(entry, options))
        .collect();

    // Repairs come first.
    let mut under_repair = BTreeSet::new();
    for entry in &schedulable {
        let merge_pair = merges
            .iter()
            .find(|pair| pair.source.region.id == entry.region.id);
        let merge_target = merge_pair.map(|pair| &pair.target.region);
        if let Some(step) = repair_step(entry, merge_target, options.replicas, &totals) {
            // Count the planned replica, so that this pass does not send every repair to the same store.
            if let Step::AddLearner(store) = step
                && let Some(store_weight) = totals.replica_weights.get_mut(&store)
            {
                *store_weight += weight(entry);
            }
            under_repair.insert(entry.region.id);
            operators.push(operator(entry, step));
            if operators.len() >= options.max_operators {
                return operators;
            }
        }
    }

    // Merge the pairs of which neither region is being repaired.
    for MergePair { source, target } in &merges {
        if under_repair.contains(&source.region.id) || under_repair.contains(&target.region.id) {
            continue;
        }
        operators.push(operator(source, merge_step(source, &target.region)));
        if operators.len() >= options.max_operators {
            return operators;
        }
    }

    // Balance only if there is nothing else to do.
    if operators.is_empty() {
        operators.extend(balance(&schedulable, &totals, options));
    }
    operators
}

/// Returns whether a step may be planned for the region: it has a known leader, is not frozen for a merge,
/// and is not excluded.
fn is_schedulable(entry: &Entry, options: &ScheduleOptions) -> bool {
    let is_frozen = entry.region.merging.is_some();
    entry.leader != NO_LEADER && !is_frozen && !options.excluded_regions.contains(&entry.region.id)
}

/// Returns one balancing move: for request load, else for leader count, else for data size.
fn balance(regions: &[&Entry], totals: &StoreTotals, options: &ScheduleOptions) -> Option<Operator> {
    if let Some(transfer) = balance_by_load(regions, totals, options.now_ms) {
        return Some(transfer);
    }
    if let Some(transfer) = balance_by_leader_count(regions, totals) {
        return Some(transfer);
    }
    // Do not spread unreplicated regions, because losing any one disk would then lose data.
    if options.replicas <= 1 {
        return None;
    }
    balance_by_size(regions, totals)
}

fn operator(entry: &Entry, step: Step) -> Operator {
    Operator {
        region: entry.region.id,
        leader: entry.leader,
        step,
    }
}

/// Returns whether the region has a voter on `store`.
fn has_voter_on(region: &Region, store: u64) -> bool {
    region.replica(store).is_some_and(|r| !r.learner)
}

/// Returns the next step towards the desired replica count and zone spread. If the region is to be merged, a
/// surplus replica is preferably removed from a store that the merge target is not on.
fn repair_step(
    entry: &Entry,
    merge_target: Option<&Region>,
    desired_replicas: usize,
    totals: &StoreTotals,
) -> Option<Step> {
    let region = &entry.region;
    let leader = entry.leader;

    // Finish an addition that is under way.
    if let Some(learner) = region.replicas.iter().find(|r| r.learner) {
        if totals.is_leaving(learner.store) {
            return Some(Step::Remove(learner.store));
        }
        return Some(Step::Promote(learner.store));
    }

    // Add a replica if too few voters remain.
    let voters = totals.remaining_voters(region);
    if voters.len() < desired_replicas {
        return totals.pick_store_to_add(region, &voters).map(Step::AddLearner);
    }

    // Remove replicas from leaving stores only now that enough other voters exist. Dead ones go first,
    // because they raise the quorum without contributing to it.
    let leaving = region
        .replicas
        .iter()
        .map(|r| r.store)
        .filter(|store| totals.is_leaving(*store));
    // `min_by_key` prefers an unknown store (`None`), then a silent one (`Some(false)`), then a live one.
    let liveness = |store: &u64| totals.stores.get(store).map(|s| s.alive);
    if let Some(store) = leaving.min_by_key(liveness) {
        return totals.removal_step(&voters, leader, store);
    }

    // Remove a surplus voter. This also completes the moves that merging and balancing start.
    if voters.len() > desired_replicas {
        let surplus = totals.pick_voter_to_remove(&voters, leader, merge_target)?;
        return totals.removal_step(&voters, leader, surplus);
    }

    // The count is right, so even out the zones.
    store_in_sparser_zone(region, &voters, totals).map(Step::AddLearner)
}

/// Returns a store to which moving one of `voters` would even out the zones.
fn store_in_sparser_zone(region: &Region, voters: &[u64], totals: &StoreTotals) -> Option<u64> {
    if !totals.has_several_zones {
        return None;
    }
    let max_per_zone = voters
        .iter()
        .map(|voter| totals.voters_in_zone(voters, *voter))
        .max()?;
    if max_per_zone <= 1 {
        return None;
    }
    let store = totals.pick_store_to_add(region, voters)?;
    let voters_after_move = totals.voters_in_zone(voters, store) + 1;
    (voters_after_move < max_per_zone).then_some(store)
}

/// Two neighbours to merge. The target absorbs the source, which is the smaller region.
struct MergePair<'a> {
    source: &'a Entry,
    target: &'a Entry,
}

/// Returns the neighbours to merge. No region is in two pairs.
fn merge_candidates<'a>(
    stores: &[StoreView],
    regions: &[&'a Entry],
    options: &ScheduleOptions,
) -> Vec<MergePair<'a>> {
    let Some(thresholds) = options.merge else {
        return Vec::new();
    };
    let is_store_available = |id: u64| stores.iter().any(|s| s.id == id && s.is_available());
    // A new leader has not measured the request rate yet, so its region has to wait.
    let min_leader_age_ms = thresholds.min_age_ms.min(LOAD_WARMUP_MS);
    let is_mergeable = |entry: &Entry| {
        let is_old_enough = options.now_ms.saturating_sub(entry.boundaries_since_ms) >= thresholds.min_age_ms;
        let has_load_data = options.now_ms.saturating_sub(entry.leader_since_ms) >= min_leader_age_ms;
        let is_healthy = entry.region.replicas.iter().all(|r| is_store_available(r.store));
        let is_busy = entry.load >= BUSY_REQUESTS_PER_S;
        is_schedulable(entry, options)
            && is_old_enough
            && has_load_data
            && is_healthy
            && entry.measured
            && !is_busy
    };

    let mut pairs = Vec::new();
    // The upper region of the previous pair.
    let mut last_paired_id = NO_REGION;
    for (low, high) in regions.iter().zip(regions.iter().skip(1)) {
        let are_neighbours = low.region.merged_range(&high.region).is_some();
        let fits =
            low.bytes + high.bytes <= thresholds.max_bytes && low.keys + high.keys <= thresholds.max_keys;
        let is_already_paired = last_paired_id == low.region.id;
        if is_already_paired || !are_neighbours || !fits || !is_mergeable(low) || !is_mergeable(high) {
            continue;
        }
        last_paired_id = high.region.id;
        let is_low_smaller = (low.bytes, low.keys) < (high.bytes, high.keys);
        pairs.push(if is_low_smaller {
            MergePair {
                source: low,
                target: high,
            }
        } else {
            MergePair {
                source: high,
                target: low,
            }
        });
        if pairs.len() >= MAX_MERGES {
            break;
        }
    }
    pairs
}

/// Returns the next step in moving `source` to the stores of `target` and merging it. This only adds
/// replicas; [`repair_step`] promotes them and removes the surplus ones.
fn merge_step(source: &Entry, target: &Region) -> Step {
    let region = &source.region;
    let Some(missing) = target.replicas.iter().find(|r| region.replica(r.store).is_none()) else {
        // The source is on all of the target's stores.
        return Step::MergeInto(target.id);
    };
    // If the target is not on the leader's store, the leader's replica will be removed eventually. The
    // leadership therefore moves first, to a store that both regions share.
    let will_lose_leader = target.replica(source.leader).is_none();
    let shared = region.replicas.iter().find(|r| target.replica(r.store).is_some());
    if will_lose_leader && let Some(shared) = shared {
        return Step::TransferLeader(shared.store);
    }
    Step::AddLearner(missing.store)
}

/// A possible transfer of a region's leadership to the store `to`.
struct LeaderTransfer<'a, Cost> {
    entry: &'a Entry,
    to: u64,
    /// The transfer with the lowest cost is chosen.
    cost: Cost,
}

/// Transfers a leader from the busiest store, choosing the move that minimizes the higher of the two stores'
/// resulting loads.
fn balance_by_load(regions: &[&Entry], totals: &StoreTotals, now_ms: u64) -> Option<Operator> {
    let is_warming_up = |entry: &&Entry| now_ms.saturating_sub(entry.leader_since_ms) < LOAD_WARMUP_MS;
    let (busiest_store, max_load) = totals.request_rates.iter().max_by_key(|(_, load)| **load)?;
    if *max_load < BUSY_REQUESTS_PER_S || regions.iter().any(is_warming_up) {
        return None;
    }

    // The cost of a transfer is the higher of the two stores' loads after it.
    let mut transfers = Vec::new();
    for &entry in regions.iter().filter(|entry| entry.leader == *busiest_store) {
        for (store, load) in &totals.request_rates {
            if store != busiest_store && has_voter_on(&entry.region, *store) {
                let cost = (max_load - entry.load).max(load + entry.load);
                transfers.push(LeaderTransfer {
                    entry,
                    to: *store,
                    cost,
                });
            }
        }
    }
    let best = transfers
        .into_iter()
        .min_by_key(|transfer| (transfer.cost, transfer.to, transfer.entry.region.id))?;
    let new_peak = best.cost;
    let is_worthwhile = new_peak * (100 + MIN_LOAD_GAIN_PERCENT) <= max_load * 100;
    is_worthwhile.then(|| operator(best.entry, Step::TransferLeader(best.to)))
}

/// Transfers a leader from the store with most leaders to the one with fewest, preferring the least busy
/// region.
fn balance_by_leader_count(regions: &[&Entry], totals: &StoreTotals) -> Option<Operator> {
    let (fullest_store, max_count) = totals.leader_counts.iter().max_by_key(|(_, count)| **count)?;

    // The cost of a transfer is the number of leaders that the receiving store has now.
    let mut transfers = Vec::new();
    for &entry in regions.iter().filter(|entry| entry.leader == *fullest_store) {
        for voter in entry.region.replicas.iter().filter(|replica| !replica.learner) {
            if let Some(count) = totals.leader_counts.get(&voter.store) {
                transfers.push(LeaderTransfer {
                    entry,
                    to: voter.store,
                    cost: *count,
                });
            }
        }
    }
    let best = transfers.into_iter().min_by_key(|transfer| {
        let entry = transfer.entry;
        (transfer.cost, entry.load, transfer.to, entry.region.id)
    })?;
    let min_count = best.cost;
    let is_worthwhile = *max_count >= min_count + MIN_LEADER_COUNT_GAP;
    is_worthwhile.then(|| operator(best.entry, Step::TransferLeader(best.to)))
}

/// Starts moving a replica to the emptiest store of a zone, by adding a learner there. In later passes,
/// [`repair_step`] promotes the learner and removes the replica that has become surplus.
fn balance_by_size(regions: &[&Entry], totals: &StoreTotals) -> Option<Operator> {
    let max_weight = *totals.replica_weights.values().max()?;
    let mut emptiest_first: Vec<(usize, u64)> = totals
        .replica_weights
        .iter()
        .map(|(id, store_weight)| (*store_weight, *id))
        .collect();
    emptiest_first.sort_unstable();

    let mut seen_zones = BTreeSet::new();
    for (destination_weight, store) in emptiest_first {
        let is_emptiest_in_zone = seen_zones.insert(totals.zone(store));
        let is_well_below_fullest =
            max_weight >= destination_weight + MIN_WEIGHT_GAP_FACTOR * MIN_REPLICA_WEIGHT;
        if is_emptiest_in_zone
            && is_well_below_fullest
            && let Some(entry) = pick_region_to_move(regions, totals, store, destination_weight)
        {
            return Some(operator(entry, Step::AddLearner(store)));
        }
    }
    None
}

/// Picks the region to move to the store `destination`, whose replicas weigh `destination_weight` now.
fn pick_region_to_move<'a>(
    regions: &[&'a Entry],
    totals: &StoreTotals,
    destination: u64,
    destination_weight: usize,
) -> Option<&'a Entry> {
    let movable = regions
        .iter()
        .filter(|entry| entry.region.replica(destination).is_none());
    let candidates = movable.filter_map(|entry| {
        // Predict which replica `repair_step` will remove once `destination` has a voter.
        let mut voters = totals.remaining_voters(&entry.region);
        voters.push(destination);
        let no_merge_target = None;
        let origin = totals.pick_voter_to_remove(&voters, entry.leader, no_merge_target)?;
        let origin_weight = *totals.replica_weights.get(&origin)?;
        // Skip a move that would leave the destination fuller than the origin.
        if origin_weight < destination_weight + MIN_WEIGHT_GAP_FACTOR * weight(entry) {
            return None;
        }
        // Prefer the fullest origin, then the largest region, then a follower's replica.
        let is_follower = origin != entry.leader;
        let rank = (origin_weight, weight(entry), is_follower);
        Some((rank, *entry))
    });
    let (_, entry) = candidates.max_by_key(|(rank, _)| *rank)?;
    Some(entry)
}

#[cfg(test)]
mod tests;
