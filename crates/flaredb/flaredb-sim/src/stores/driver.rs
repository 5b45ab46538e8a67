//! The simulated placement driver, and the merge steps that stores take on their own.
//!
//! A merge *freezes* its source region until the target *absorbs* it. To abort the merge, the target is
//! *fenced* by advancing its epoch, and the source is *thawed*.
//!
//! A node is a store, and each region is one Raft group with the region's ID. `world.view(node)` is a store's
//! state, or `None` while it is down. `world.healed` is set once the simulator has stopped injecting faults.
//! An `event_kind` names a counter in the run's statistics. `world.service.bug` is a bug that is planted on
//! purpose, to prove that the simulator finds it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flaredb_core::keys::{DEFAULT, prefix};
use flaredb_core::map::{Entry, RegionMap};
use flaredb_core::merge::{self, MergeAction, MergeStatus, PendingMerge};
use flaredb_core::region::Region;
use flaredb_core::schedule::{MergeThresholds, Operator, ScheduleOptions, Step, StoreView, schedule};
use flaredb_server::simulation::{ApplyResult, RegionCommand, SimulatedStore, decode_result};
use raft_host::{ConfChange, GroupConfig, GroupId, Input, NodeId, Reply};
use testkit::sim::{MS, World};

use super::{
    Bug, Event, REPLICAS, Requester, Stores, leadership, mark_group_running, mark_group_stopped, peer,
};

/// A store that is silent for this long gets no new replicas or leaders.
const STORE_SILENT_AFTER_US: u64 = 1_500 * MS;
/// A store that is silent for this long has its replicas replaced.
const STORE_DEAD_AFTER_US: u64 = 6_000 * MS;
/// How long a region's boundaries must be unchanged before it may be merged.
const MERGE_AFTER_MS: u64 = 700;
/// A merge is aborted if its source region stays frozen for longer than this.
const MERGE_TIMEOUT_US: u64 = 1_000 * MS;
/// Maximum number of log entries that a replica may lag behind and still count as caught up.
const MAX_LAG_ENTRIES: u64 = 10;
/// No more splits are started at this number of regions.
const MAX_REGIONS: usize = 12;
/// The leader in the driver's map of a region that no store has reported yet.
const NO_LEADER: NodeId = 0;
const LOST_HEARTBEAT_PER_MILLE: u64 = 100;
const LATE_MERGE_STEP_PER_MILLE: u64 = 100;

/// The placement driver's view of the cluster.
#[derive(Debug)]
pub(crate) struct Driver {
    pub(crate) map: RegionMap,
    next_id: GroupId,
    last_heartbeat: BTreeMap<NodeId, u64>,
}

/// A merge step that a store has chosen and will propose after a delay.
#[derive(Debug)]
pub struct DelayedMergeStep {
    node: NodeId,
    /// The generation of the store's process when it chose the step. A restart changes the generation, and
    /// the step is then dropped.
    process_generation: u64,
    region: Region,
    command: RegionCommand,
    event_kind: &'static str,
}

impl Driver {
    pub(crate) fn new(initial_region: Region) -> Driver {
        let mut map = RegionMap::default();
        let next_id = initial_region.id + 1;
        map.load(initial_region);
        Driver {
            map,
            next_id,
            last_heartbeat: BTreeMap::new(),
        }
    }

    /// Describes the first place where the regions do not cover the initial region's range exactly.
    pub(crate) fn find_coverage_gap(&self, initial_region: &Region) -> Option<String> {
        let mut covered_until = initial_region.start.clone();
        for entry in self.map.iter() {
            if entry.region.start != covered_until {
                return Some(format!(
                    "a flaw at {covered_until:?}: region {:?} comes next",
                    entry.region
                ));
            }
            covered_until = entry.region.end.clone();
        }
        if covered_until != initial_region.end {
            return Some(format!("the regions end at {covered_until:?}"));
        }
        None
    }

    fn stores(&self, now: u64, count: u64) -> Vec<StoreView> {
        let view = |id| {
            let silent_us = now - self.last_heartbeat.get(&id).copied().unwrap_or(0);
            StoreView {
                id,
                alive: silent_us < STORE_SILENT_AFTER_US,
                dead: silent_us >= STORE_DEAD_AFTER_US,
                ..StoreView::default()
            }
        };
        (1..=count).map(view).collect()
    }
}

fn chance(world: &mut World<'_, Stores>, per_mille: u64) -> bool {
    world.service.rng.chance(per_mille)
}

/// Reports the regions that `node` leads to the driver, and runs the operators that the driver schedules for
/// it. Also fails the run if two of the store's regions overlap.
pub(super) fn send_heartbeat(world: &mut World<'_, Stores>, node: NodeId) {
    let delay = world.service.rng.between(200, 600) * MS;
    world.schedule(world.now + delay, Event::Heartbeat(node));
    let is_dropped = !world.healed && chance(world, LOST_HEARTBEAT_PER_MILLE);
    let is_store_busy = world.free_at(node) > world.now;
    if is_dropped || is_store_busy {
        return;
    }
    let Some(view) = world.view(node) else { return };
    let store = view.store.clone();

    // No store may hold a key in two regions.
    let mut regions = store.regions();
    regions.sort_by(|a, b| a.start.cmp(&b.start));
    let mut neighbors = regions.iter().zip(regions.iter().skip(1));
    let overlapping = neighbors.find(|(low, high)| low.overlaps(&high.start, &high.end));
    if let Some(pair) = overlapping {
        return world.fail(format!("store {node} holds keys twice: {pair:?}"));
    }

    // Report the regions that this store leads.
    let now = world.now;
    for region in regions {
        let Some(info) = leadership(world, node, region.id) else {
            continue;
        };
        world.service.driver.map.apply_report(Entry {
            region,
            leader: node,
            term: info.term,
            measured: true,
            boundaries_since_ms: now / MS,
            ..Entry::default()
        });
    }
    world.service.driver.last_heartbeat.insert(node, now);
    remove_stale_replicas(world, node);
    run_scheduler(world, node, now);
}

/// Runs the scheduler, and then those of its operators that are addressed to `node`.
fn run_scheduler(world: &mut World<'_, Stores>, node: NodeId, now: u64) {
    // No sizes are reported, so every pair of regions is below these thresholds.
    let merge_threshold = MergeThresholds {
        max_bytes: 1,
        max_keys: 1,
        min_age_ms: MERGE_AFTER_MS,
    };
    let settings = ScheduleOptions {
        replicas: REPLICAS,
        merge: if world.service.is_quiescing {
            None
        } else {
            Some(merge_threshold)
        },
        now_ms: now / MS,
        max_operators: 8,
        ..ScheduleOptions::default()
    };
    let driver = &world.service.driver;
    let entries: Vec<&Entry> = driver.map.iter().collect();
    let operators = schedule(&driver.stores(now, world.options().members), &entries, &settings);
    for operator in operators.into_iter().filter(|operator| operator.leader == node) {
        run_operator(world, node, &operator);
    }
}

/// Removes stale replicas, whose regions no longer include this store, as `flaredb-server` does. Only
/// replicas that are asleep or have no leader are considered.
fn remove_stale_replicas(world: &mut World<'_, Stores>, node: NodeId) {
    let Some(view) = world.view(node) else { return };
    let store = view.store.clone();
    let is_asleep_or_leaderless = |id: &GroupId| {
        let status = world.status(node, *id);
        status.is_some_and(|status| status.leader.leader.is_none() || status.asleep)
    };
    let running = view.running_groups.iter().copied();
    let candidates: Vec<GroupId> = running.filter(is_asleep_or_leaderless).collect();
    for id in candidates {
        if !is_stale_replica(&world.service.driver.map, &store, node, id) {
            continue;
        }
        let is_removed = world.remove_group(node, id);
        if is_removed {
            mark_group_stopped(world, node, id);
            world.faults.add_service_event("LeftoverRemoved", 1);
        }
    }
}

/// Whether the replica of the region `id` on `store`, whose ID is `node`, is no longer needed.
fn is_stale_replica(map: &RegionMap, store: &SimulatedStore, node: NodeId, id: GroupId) -> bool {
    let mapped_region = map.get(id).map(|entry| &entry.region);
    let Some(local_region) = store.region(id) else {
        // The replica never received its first snapshot. It is stale unless the driver lists it.
        return mapped_region.is_none_or(|mapped_region| mapped_region.replica(node).is_none());
    };

    // A frozen replica must stay until its merge target on this store has absorbed it. But if the driver
    // knows a newer version of the region, the region was thawed and no merge follows.
    let local_target = local_region
        .merging
        .and_then(|merging| store.region(merging.target));
    let has_newer_version =
        mapped_region.is_some_and(|mapped_region| mapped_region.epoch.version > local_region.epoch.version);
    let awaits_merge = local_target.is_some() && !has_newer_version;
    if awaits_merge {
        return false;
    }

    let region_at_start = map.find(&local_region.start).map(|entry| &entry.region);
    merge::is_leftover(&local_region, node, mapped_region, region_at_start)
}

/// Handles a Raft message for a region that `node` does not have: starts an empty replica if the store may
/// join the region.
pub(super) fn join_region(world: &mut World<'_, Stores>, node: NodeId, group: GroupId) {
    let Some(map_entry) = world.service.driver.map.get(group) else {
        return;
    };
    let region = map_entry.region.clone();
    let Some(view) = world.view(node) else { return };
    if view.running_groups.contains(&group) {
        return;
    }
    let opened = match view.store.may_join(&region) {
        Ok(true) => view.store.machine(group),
        Ok(false) => return,
        Err(error) => Err(error),
    };
    let machine = match opened {
        Ok(machine) => machine,
        Err(error) => return world.fail(format!("store {node} cannot join region {group}: {error}")),
    };
    let joining = GroupConfig {
        id: group,
        // A replica that joins a running group learns the members from the leader.
        initial: Vec::new(),
        machine,
    };
    if world.add_group(node, joining) {
        mark_group_running(world, node, group);
    }
}

/// Whether the replica on `follower` is within `MAX_LAG_ENTRIES` of the commit index on `leader`.
fn is_caught_up(world: &World<'_, Stores>, leader: NodeId, region: GroupId, follower: NodeId) -> bool {
    let status = world.status(leader, region);
    status.is_some_and(|status| {
        let progress = status.progress.iter().find(|p| p.id == follower);
        progress.is_some_and(|p| p.matched > 0 && p.matched + MAX_LAG_ENTRIES >= status.commit)
    })
}

/// Whether `store` still has an earlier replica of the region, or is down and cannot say. Such a store must
/// not get a new replica.
fn may_have_old_replica(world: &World<'_, Stores>, store: NodeId, region: GroupId) -> bool {
    let view = world.view(store);
    view.is_none_or(|view| view.store.region(region).is_some())
}

/// Runs a scheduler operator on the region's leader, unless the region is merging or has changed since the
/// driver last saw it.
fn run_operator(world: &mut World<'_, Stores>, node: NodeId, operator: &Operator) {
    let group = operator.region;
    let mapped_epoch = world
        .service
        .driver
        .map
        .get(group)
        .map(|entry| entry.region.epoch);
    let Some(view) = world.view(node) else { return };
    let Some(region) = view.store.region(group) else {
        return;
    };
    let is_as_mapped = mapped_epoch == Some(region.epoch);
    if !is_as_mapped || region.merging.is_some() {
        return;
    }

    // Transfers and merges have requests of their own. All other steps change the membership.
    let (change, event_kind) = match operator.step {
        Step::TransferLeader(to) => return transfer_leader(world, node, group, to),
        Step::MergeInto(target_id) => return freeze_if_ready(world, node, &region, target_id),
        Step::AddLearner(store) => {
            if may_have_old_replica(world, store, group) {
                return;
            }
            (ConfChange::AddLearner(peer(store)), "ReplicaBegun")
        }
        Step::Promote(store) => {
            if !is_caught_up(world, node, group, store) {
                return;
            }
            (ConfChange::Promote(store), "ReplicaVotes")
        }
        Step::Remove(from) => (ConfChange::Remove(from), "ReplicaRemoved"),
    };
    world.send_request(node, Requester::Driver(event_kind), |id| Input::ConfChange {
        group,
        id,
        change,
    });
}

/// Starts a merge by freezing `source`, if all its replicas are caught up and the target can absorb it.
fn freeze_if_ready(world: &mut World<'_, Stores>, node: NodeId, source: &Region, target_id: GroupId) {
    let Some(view) = world.view(node) else { return };
    let Some(target) = view.store.region(target_id) else {
        return;
    };
    let mut followers = source.replicas.iter().filter(|replica| replica.store != node);
    let are_caught_up = followers.all(|replica| is_caught_up(world, node, source.id, replica.store));
    if !are_caught_up || target.check_can_absorb(source).is_err() {
        return;
    }
    let merging = PendingMerge {
        target: target.id,
        epoch: target.epoch,
    };
    propose(world, node, source, RegionCommand::Freeze(merging), "Frozen");
}

fn transfer_leader(world: &mut World<'_, Stores>, node: NodeId, group: GroupId, to: NodeId) {
    world.send_request(node, Requester::Driver("LeaderMoved"), |id| Input::Transfer {
        group,
        id,
        to,
    });
}

fn propose(
    world: &mut World<'_, Stores>,
    node: NodeId,
    region: &Region,
    command: RegionCommand,
    event_kind: &'static str,
) {
    let group = region.id;
    let data = command.encode(region.epoch.version);
    world.send_request(node, Requester::Driver(event_kind), |id| Input::Propose {
        group,
        id,
        data: data.into(),
    });
}

/// Counts the event if the driver's request succeeded.
pub(super) fn handle_reply(world: &mut World<'_, Stores>, event_kind: &'static str, reply: &Reply) {
    let succeeded = match reply {
        Reply::Proposed(_, Ok(applied)) => {
            matches!(decode_result(&applied.response), Ok(ApplyResult::Done(_)))
        }
        Reply::ConfChanged(_, Ok(_)) | Reply::Transferred(_, Ok(())) => true,
        _ => false,
    };
    world.faults.add_service_event(event_kind, u64::from(succeeded));
}

/// Asks the store `remote`, on behalf of `node`, for its copy of a region as synced to disk. If that region
/// was merged away, the answer is the region that absorbed it. Returns `None` if the store is unreachable or
/// has no copy.
fn query_region(world: &World<'_, Stores>, node: NodeId, remote: NodeId, region: GroupId) -> Option<Region> {
    let is_reachable =
        world.connected(node, remote) && world.connected(remote, node) && world.free_at(remote) <= world.now;
    if !is_reachable && remote != node {
        return None;
    }
    let view = world.view(remote)?;
    if world.service.bug == Some(Bug::UnsyncedAnswer) {
        // The planted bug answers with state that a crash could still undo.
        return view.store.region(region);
    }
    view.store.durable_region(region).ok()?
}

/// Asks all stores for their copy of the merge target, and returns the first copy that shows whether the
/// merge of `source` has succeeded or can no longer succeed.
fn find_deciding_copy(
    world: &World<'_, Stores>,
    node: NodeId,
    source: &Region,
    target_id: GroupId,
) -> Option<Region> {
    (1..=world.options().members)
        .filter_map(|store_id| query_region(world, node, store_id, target_id))
        .find(|copy| merge::merge_status(source, copy) != MergeStatus::Undecided)
}

/// Returns those stores of `current_target` that have both the region `original_target_id` and a frozen copy
/// of `source`.
///
/// `source` was frozen for the original target. The current target is the same region, unless a third region
/// has absorbed the original since.
fn stores_ready_to_absorb(
    world: &World<'_, Stores>,
    node: NodeId,
    source: &Region,
    original_target_id: GroupId,
    current_target: &Region,
) -> BTreeSet<NodeId> {
    let has_original_target = |store_id: &NodeId| {
        let target_copy = query_region(world, node, *store_id, original_target_id);
        target_copy.is_some_and(|copy| copy.id == original_target_id)
    };
    let bug_skips_frozen_check = world.service.bug == Some(Bug::AbsorbUnfrozen);
    let has_frozen_source = |store_id: &NodeId| {
        let source_copy = query_region(world, node, *store_id, source.id);
        bug_skips_frozen_check || source_copy.is_some_and(|copy| copy.merging == source.merging)
    };
    let stores = current_target.replicas.iter().map(|replica| replica.store);
    stores
        .filter(has_original_target)
        .filter(has_frozen_source)
        .collect()
}

/// Chooses the next merge step for each frozen region that `node` leads, and schedules it after a random
/// delay.
pub(super) fn plan_merge_steps(world: &mut World<'_, Stores>, node: NodeId) {
    let interval = world.service.rng.between(20, 150) * MS;
    world.schedule(world.now + interval, Event::PlanMergeSteps(node));
    let is_store_busy = world.free_at(node) > world.now;
    if is_store_busy {
        return;
    }
    let Some(view) = world.view(node) else { return };
    let store = view.store.clone();

    // Forget the freezing times of regions that are no longer frozen.
    let frozen = store.regions().into_iter().filter(|r| r.merging.is_some());
    let frozen: Vec<Region> = frozen.collect();
    if let Some((view, _)) = world.view_mut(node) {
        view.frozen_since
            .retain(|id, _| frozen.iter().any(|region| region.id == *id));
    }

    for source in frozen {
        let Some(merging) = source.merging else { continue };
        if leadership(world, node, source.id).is_none() {
            continue;
        }

        // The timeout runs from the moment at which this store, as leader, first saw the region frozen.
        let now = world.now;
        let mut overdue = false;
        if let Some((view, _)) = world.view_mut(node) {
            let frozen_since = *view.frozen_since.entry(source.id).or_insert(now);
            overdue = now - frozen_since >= MERGE_TIMEOUT_US;
        }

        // Find the target on this store, or else on another.
        let local_target = store.region(merging.target);
        let target = local_target.or_else(|| find_deciding_copy(world, node, &source, merging.target));
        let ready_stores = match &target {
            Some(target) => stores_ready_to_absorb(world, node, &source, merging.target, target),
            None => BTreeSet::new(),
        };

        // Choose the step, and delay it so that it can race with other changes.
        let mut action = merge::next_action(&source, target.as_ref(), &ready_stores, overdue);
        // The planted bug aborts a merge without fencing the target first.
        if action == MergeAction::Fence && world.service.bug == Some(Bug::HastyThaw) {
            action = MergeAction::Thaw;
        }
        // Absorbing and fencing are commands of the target. Thawing is a command of the source.
        let (region, command, event_kind) = match (action, target) {
            (MergeAction::Absorb, Some(target)) => (target, RegionCommand::Absorb(source), "Absorbed"),
            (MergeAction::Fence, Some(target)) => (target, RegionCommand::Fence, "Fenced"),
            (MergeAction::Thaw, _) => (source, RegionCommand::Thaw, "Thawed"),
            (MergeAction::Wait, _) | (MergeAction::Absorb | MergeAction::Fence, None) => continue,
        };
        let is_late = chance(world, LATE_MERGE_STEP_PER_MILLE);
        let max_delay_ms = if is_late { 3_000 } else { 30 };
        let delay = world.service.rng.below(max_delay_ms) * MS;
        let step = DelayedMergeStep {
            node,
            process_generation: world.generation(node),
            region,
            command,
            event_kind,
        };
        world.schedule(now + delay, Event::ProposeMergeStep(Box::new(step)));
    }
}

/// Proposes a delayed merge step, unless the store has stopped or restarted since it chose the step.
pub(super) fn propose_merge_step(world: &mut World<'_, Stores>, step: DelayedMergeStep) {
    if world.generation(step.node) == step.process_generation && world.view(step.node).is_some() {
        propose(world, step.node, &step.region, step.command, step.event_kind);
    }
}

/// Starts a split, a leader transfer or a replica move on a random region.
pub(super) fn start_random_operation(world: &mut World<'_, Stores>) {
    if world.healed {
        return;
    }
    let delay = world.service.rng.between(100, 900) * MS;
    world.schedule(world.now + delay, Event::RandomOperation);

    // Draw the region and the arguments of all three kinds of operation.
    let entries = world.service.driver.map.iter();
    let regions_with_leader: Vec<(Region, NodeId)> = entries
        .filter(|entry| entry.leader != NO_LEADER)
        .map(|entry| (entry.region.clone(), entry.leader))
        .collect();
    let store_count = world.options().members;
    let rng = &mut world.service.rng;
    let Some((region, leader)) = rng.pick(&regions_with_leader).cloned() else {
        return;
    };
    let choice = rng.below(10);
    let destination = rng.between(1, store_count);
    let mut split_key = prefix(world.service.mode, DEFAULT).to_vec();
    split_key.push(u8::try_from(rng.below(256)).unwrap_or(0));
    if world.view(leader).is_none() {
        return;
    }

    // Of ten choices, six are splits, two are leader transfers and two are replica moves. A choice that is
    // not possible for this region does nothing.
    let has_replica = region.replica(destination).is_some();
    match choice {
        0..=5 if regions_with_leader.len() < MAX_REGIONS => {
            let id = world.service.driver.next_id;
            world.service.driver.next_id += 1;
            propose(
                world,
                leader,
                &region,
                RegionCommand::Split(Bytes::from(split_key), id),
                "Split",
            );
        }
        6..=7 if has_replica && destination != leader => {
            transfer_leader(world, leader, region.id, destination);
        }
        8..=9 if !has_replica && region.replicas.len() == REPLICAS => {
            if may_have_old_replica(world, destination, region.id) {
                return;
            }
            // A move only adds the new replica. The scheduler then promotes it and removes a surplus one.
            let group = region.id;
            world.send_request(leader, Requester::Driver("ReplicaBegun"), |id| {
                Input::ConfChange {
                    group,
                    id,
                    change: ConfChange::AddLearner(peer(destination)),
                }
            });
        }
        _ => {}
    }
}
