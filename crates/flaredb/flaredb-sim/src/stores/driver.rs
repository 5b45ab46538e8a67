//! The simulated placement driver, and the merge steps that stores take on their own.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flaredb_core::keys::{DEFAULT, prefix};
use flaredb_core::map::{Entry, RegionMap};
use flaredb_core::merge::{self, Fate, Merging, Next};
use flaredb_core::region::Region;
use flaredb_core::schedule::{Operator, Small, Step, StoreView, Wishes, schedule};
use flaredb_server::simulation::{Answer, Order, answer};
use raft_host::{ConfChange, GroupConfig, GroupId, Input, NodeId, Reply};
use testkit::sim::{MS, World};

use super::{Ask, Bug, Event, REPLICAS, Stores, leads, note_running, peer};

/// A store that is silent for this long gets no new replicas or leaders.
const SILENT_US: u64 = 1_500 * MS;
/// A store that is silent for this long has its replicas replaced.
const DEAD_US: u64 = 6_000 * MS;
/// How long a region's boundaries must be unchanged before it may be merged.
const CALM_MS: u64 = 700;
/// A merge is aborted if its source region stays frozen for longer than this.
const PATIENCE_US: u64 = 1_000 * MS;
/// Maximum number of log entries that a replica may lag behind and still count as caught up.
const CAUGHT_UP: u64 = 10;
/// No more splits are started at this number of regions.
const MAX_REGIONS: usize = 12;

/// The placement driver's view of the cluster.
#[derive(Debug)]
pub(crate) struct Driver {
    pub(crate) map: RegionMap,
    next_id: GroupId,
    heard: BTreeMap<NodeId, u64>,
}

/// A merge step that a store has chosen and will propose after a delay.
#[derive(Debug)]
pub struct Carry {
    node: NodeId,
    /// The store's incarnation when it chose the step. The step is dropped if the store has restarted since.
    life: u64,
    region: Region,
    order: Order,
    what: &'static str,
}

impl Driver {
    pub(crate) fn new(first: Region) -> Driver {
        let mut map = RegionMap::default();
        let next_id = first.id + 1;
        map.load(first);
        Driver {
            map,
            next_id,
            heard: BTreeMap::new(),
        }
    }

    /// Describes the first place where the regions do not cover the initial region's range exactly.
    pub(crate) fn flaw(&self, first: &Region) -> Option<String> {
        let mut at = first.start.clone();
        for entry in self.map.iter() {
            if entry.region.start != at {
                return Some(format!("a flaw at {at:?}: region {:?} comes next", entry.region));
            }
            at = entry.region.end.clone();
        }
        (at != first.end).then(|| format!("the regions end at {at:?}"))
    }

    fn stores(&self, now: u64, count: u64) -> Vec<StoreView> {
        let view = |id| {
            let silent = now - self.heard.get(&id).copied().unwrap_or(0);
            StoreView {
                id,
                alive: silent < SILENT_US,
                dead: silent >= DEAD_US,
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
pub(super) fn beat(world: &mut World<'_, Stores>, node: NodeId) {
    let next = world.service.rng.between(200, 600) * MS;
    world.schedule(world.now + next, Event::Beat(node));
    let lost = !world.healed && chance(world, 100);
    if lost || world.free_at(node) > world.now {
        return;
    }
    let Some(seen) = world.view(node) else { return };
    let stand = seen.stand.clone();
    let mut regions = stand.regions();
    regions.sort_by(|a, b| a.start.cmp(&b.start));
    if let Some(pair) = regions
        .iter()
        .zip(regions.iter().skip(1))
        .find(|(low, high)| low.overlaps(&high.start, &high.end))
    {
        return world.fail(format!("store {node} holds keys twice: {pair:?}"));
    }
    let now = world.now;
    for region in regions {
        let Some(info) = leads(world, node, region.id) else {
            continue;
        };
        world.service.driver.map.take(Entry {
            region,
            leader: node,
            term: info.term,
            measured: true,
            since_ms: now / MS,
            ..Entry::default()
        });
    }
    world.service.driver.heard.insert(node, now);
    leftovers(world, node);
    let small = Small {
        bytes: 1,
        keys: 1,
        after_ms: CALM_MS,
    };
    let wishes = Wishes {
        replicas: REPLICAS,
        merge: (!world.service.resting).then_some(small),
        now_ms: now / MS,
        limit: 8,
        ..Wishes::default()
    };
    let driver = &world.service.driver;
    let entries: Vec<&Entry> = driver.map.iter().collect();
    let steps = schedule(&driver.stores(now, world.options().members), &entries, &wishes);
    for operator in steps.into_iter().filter(|step| step.leader == node) {
        carry_out(world, node, &operator);
    }
}

/// Removes stale replicas, whose regions no longer include this store, as `flaredb-server` does. Only
/// replicas that are asleep or have no leader are considered.
fn leftovers(world: &mut World<'_, Stores>, node: NodeId) {
    let Some(seen) = world.view(node) else { return };
    let stand = seen.stand.clone();
    let alone = seen.running.iter().copied();
    let alone = alone.filter(|id| {
        let status = world.status(node, *id);
        status.is_some_and(|status| status.leader.leader.is_none() || status.asleep)
    });
    let alone: Vec<GroupId> = alone.collect();
    for id in alone {
        let map = &world.service.driver.map;
        let known = map.get(id).map(|entry| &entry.region);
        let left = match stand.region(id) {
            None => known.is_none_or(|known| known.replica(node).is_none()),
            Some(own) => {
                let target = own.merging.and_then(|merging| stand.region(merging.target));
                let there = map.find(&own.start).map(|entry| &entry.region);
                let went_on = known.is_some_and(|known| known.epoch.version > own.epoch.version);
                (went_on || target.is_none()) && merge::is_leftover(&own, node, known, there)
            }
        };
        if left && world.remove_group(node, id) {
            note_running(world, node, id, false);
            world.faults.note("LeftoverRemoved", 1);
        }
    }
}

/// Handles a Raft message for a region that `node` does not have: starts an empty replica if the store may
/// join the region.
pub(super) fn join(world: &mut World<'_, Stores>, node: NodeId, group: GroupId) {
    let known = world.service.driver.map.get(group);
    let (Some(region), Some(seen)) = (known.map(|entry| entry.region.clone()), world.view(node)) else {
        return;
    };
    if seen.running.contains(&group) {
        return;
    }
    let machine = match seen.stand.may_join(&region) {
        Ok(true) => seen.stand.machine(group),
        Ok(false) => return,
        Err(why) => Err(why),
    };
    match machine {
        Ok(machine) => {
            let joining = GroupConfig {
                id: group,
                initial: Vec::new(),
                machine,
            };
            if world.add_group(node, joining) {
                note_running(world, node, group, true);
            }
        }
        Err(why) => world.fail(format!("store {node} cannot join region {group}: {why}")),
    }
}

/// Whether the replica on `store` is within `MAX_LAG_ENTRIES` of the commit index of the leader on `node`.
fn caught_up(world: &World<'_, Stores>, node: NodeId, region: GroupId, store: NodeId) -> bool {
    let status = world.status(node, region);
    status.is_some_and(|status| {
        let progress = status.progress.iter().find(|p| p.id == store);
        progress.is_some_and(|p| p.matched > 0 && p.matched + CAUGHT_UP >= status.commit)
    })
}

/// Whether `store` still has an earlier replica of the region, or is down and cannot say. Such a store must
/// not get a new replica.
fn has_old(world: &World<'_, Stores>, store: NodeId, region: GroupId) -> bool {
    let seen = world.view(store);
    seen.is_none_or(|seen| seen.stand.region(region).is_some())
}

/// Runs a scheduler operator on the region's leader, unless the region is merging or has changed since the
/// driver last saw it.
fn carry_out(world: &mut World<'_, Stores>, node: NodeId, operator: &Operator) {
    let group = operator.region;
    let known = world
        .service
        .driver
        .map
        .get(group)
        .map(|entry| entry.region.epoch);
    let Some(seen) = world.view(node) else { return };
    let region = seen.stand.region(group);
    let Some(region) = region.filter(|r| Some(r.epoch) == known && r.merging.is_none()) else {
        return;
    };
    let (change, what) = match operator.step {
        Step::TransferLeader(to) => return transfer(world, node, group, to),
        Step::MergeInto(target) => {
            let target = seen.stand.region(target);
            let mut replicas = region.replicas.iter();
            let ready = replicas.all(|r| r.store == node || caught_up(world, node, group, r.store));
            if let Some(target) = target.filter(|target| ready && target.takes(&region).is_ok()) {
                let merging = Merging {
                    target: target.id,
                    epoch: target.epoch,
                };
                propose(world, node, &region, Order::Freeze(merging), "Frozen");
            }
            return;
        }
        Step::AddLearner(on) if has_old(world, on, group) => return,
        Step::AddLearner(on) => (ConfChange::AddLearner(peer(on)), "ReplicaBegun"),
        Step::Promote(on) if caught_up(world, node, group, on) => (ConfChange::Promote(on), "ReplicaVotes"),
        Step::Promote(_) => return,
        Step::Remove(from) => (ConfChange::Remove(from), "ReplicaRemoved"),
    };
    world.ask(node, Ask::Order(what), |id| Input::ConfChange {
        group,
        id,
        change,
    });
}

fn transfer(world: &mut World<'_, Stores>, node: NodeId, group: GroupId, to: NodeId) {
    world.ask(node, Ask::Order("LeaderMoved"), |id| Input::Transfer {
        group,
        id,
        to,
    });
}

fn propose(world: &mut World<'_, Stores>, node: NodeId, region: &Region, order: Order, what: &'static str) {
    let group = region.id;
    let data = order.encode(region.epoch.version);
    world.ask(node, Ask::Order(what), |id| Input::Propose {
        group,
        id,
        data: data.into(),
    });
}

/// Counts the event if the driver's request succeeded.
pub(super) fn reply(world: &mut World<'_, Stores>, what: &'static str, reply: &Reply) {
    let done = match reply {
        Reply::Proposed(_, Ok(applied)) => {
            matches!(answer(&applied.response), Ok(Answer::Done(_)))
        }
        Reply::ConfChanged(_, Ok(_)) | Reply::Transferred(_, Ok(())) => true,
        _ => false,
    };
    world.faults.note(what, u64::from(done));
}

/// Asks the store `at`, on behalf of `node`, for its copy of a region. Returns `None` if it is unreachable or
/// has no copy.
fn look(world: &World<'_, Stores>, node: NodeId, at: NodeId, region: GroupId) -> Option<Region> {
    let reached = world.connected(node, at) && world.connected(at, node) && world.free_at(at) <= world.now;
    let seen = world.view(at).filter(|_| reached || at == node)?;
    if world.service.bug == Some(Bug::UnsyncedAnswer) {
        return seen.stand.region(region);
    }
    seen.stand.look(region).ok()?
}

/// Chooses the next merge step for each frozen region that `node` leads, and schedules it after a random
/// delay.
pub(super) fn decide(world: &mut World<'_, Stores>, node: NodeId) {
    let next = world.service.rng.between(20, 150) * MS;
    world.schedule(world.now + next, Event::Decide(node));
    if world.free_at(node) > world.now {
        return;
    }
    let Some(seen) = world.view(node) else { return };
    let stand = seen.stand.clone();
    let frozen = stand.regions().into_iter().filter(|r| r.merging.is_some());
    let frozen: Vec<Region> = frozen.collect();
    if let Some((seen, _)) = world.view_mut(node) {
        seen.frozen
            .retain(|id, _| frozen.iter().any(|region| region.id == *id));
    }
    for source in frozen {
        let (Some(merging), Some(_)) = (source.merging, leads(world, node, source.id)) else {
            continue;
        };
        let now = world.now;
        let since = world
            .view_mut(node)
            .map(|(seen, _)| *seen.frozen.entry(source.id).or_insert(now));
        let overdue = since.is_some_and(|since| now - since >= PATIENCE_US);
        let own = stand.region(merging.target);
        // Without a local replica of the target, use another store's copy, but only one that already decides
        // the outcome of the merge.
        let target = own.or_else(|| {
            let mut all =
                (1..=world.options().members).filter_map(|at| look(world, node, at, merging.target));
            all.find(|seen| merge::fate(&source, seen) != Fate::Open)
        });
        // Find the stores that have both the target and a frozen copy of the source.
        let stores = target.iter().flat_map(|target| &target.replicas).map(|r| r.store);
        let stores = stores.filter(|at| {
            look(world, node, *at, merging.target).is_some_and(|seen| seen.id == merging.target)
        });
        let is_frozen = |at: &NodeId| {
            let seen = look(world, node, *at, source.id);
            world.service.bug == Some(Bug::AbsorbUnfrozen)
                || seen.is_some_and(|seen| seen.merging == source.merging)
        };
        let there: BTreeSet<NodeId> = stores.filter(is_frozen).collect();
        let mut next = merge::next(&source, target.as_ref(), &there, overdue);
        if next == Next::Fence && world.service.bug == Some(Bug::HastyThaw) {
            next = Next::Thaw;
        }
        let (region, order, what) = match (next, target) {
            (Next::Absorb, Some(target)) => (target, Order::Absorb(source), "Absorbed"),
            (Next::Fence, Some(target)) => (target, Order::Fence, "Fenced"),
            (Next::Thaw, _) => (source, Order::Thaw, "Thawed"),
            _ => continue,
        };
        let late = chance(world, 100);
        let delay = world.service.rng.below(if late { 3_000 } else { 30 }) * MS;
        let carry = Carry {
            node,
            life: world.life(node),
            region,
            order,
            what,
        };
        world.schedule(now + delay, Event::Carry(Box::new(carry)));
    }
}

/// Proposes a delayed merge step, unless the store has stopped or restarted since it chose the step.
pub(super) fn carry(world: &mut World<'_, Stores>, carry: Carry) {
    if world.life(carry.node) == carry.life && world.view(carry.node).is_some() {
        propose(world, carry.node, &carry.region, carry.order, carry.what);
    }
}

/// Starts a split, a leader transfer or a replica move on a random region.
pub(super) fn stir(world: &mut World<'_, Stores>) {
    if world.healed {
        return;
    }
    let next = world.service.rng.between(100, 900) * MS;
    world.schedule(world.now + next, Event::Stir);
    let led: Vec<(Region, NodeId)> = {
        let entries = world.service.driver.map.iter().filter(|entry| entry.leader != 0);
        entries
            .map(|entry| (entry.region.clone(), entry.leader))
            .collect()
    };
    let stores = world.options().members;
    let rng = &mut world.service.rng;
    let Some((region, leader)) = rng.pick(&led).cloned() else {
        return;
    };
    let act = rng.below(10);
    let store = rng.between(1, stores);
    let mut at = prefix(world.service.mode, DEFAULT).to_vec();
    at.push(u8::try_from(rng.below(256)).unwrap_or(0));
    if world.view(leader).is_none() {
        return;
    }
    match act {
        0..=5 if led.len() < MAX_REGIONS => {
            let id = world.service.driver.next_id;
            world.service.driver.next_id += 1;
            propose(world, leader, &region, Order::Split(Bytes::from(at), id), "Split");
        }
        6..=7 if region.replica(store).is_some() && store != leader => {
            transfer(world, leader, region.id, store);
        }
        8..=9
            if region.replica(store).is_none()
                && region.replicas.len() == REPLICAS
                && !has_old(world, store, region.id) =>
        {
            let group = region.id;
            world.ask(leader, Ask::Order("ReplicaBegun"), |id| Input::ConfChange {
                group,
                id,
                change: ConfChange::AddLearner(peer(store)),
            });
        }
        _ => {}
    }
}
