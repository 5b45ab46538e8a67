//! Starts and stops this store's Raft groups. There is one group for each region in the engine, and one for
//! each region that the store is joining. A group is removed when its region has been merged away or no
//! longer has a replica on this store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flaredb_client::{Pd, Route};
use flaredb_core::merge::is_leftover;
use flaredb_core::region::Region;
use hearth_service::tasks::Tasks;
use raft_host::{GroupConfig, GroupId, LeaderInfo, NodeId, OpenError, Peer, Role};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::machine::{Machine, Shared};
use crate::outbox::Addresses;
use crate::store::Store;
use crate::tables::{StorageError, Tables};

/// Interval between checks for leftover replicas, which the cluster no longer counts as members of a region.
const LEFTOVER_PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of leaderless regions to look up in the placement driver per check.
const MAX_LOOKS: usize = 64;
/// Maximum number of additional regions to look up per check because they may be hibernating.
const MAX_SLEEPER_LOOKS: usize = 16;
/// Interval between campaigns in a region that was just split off. The first vote requests arrive before the
/// other stores have applied the split, and are lost. Waiting for the election timeout would leave the keys
/// unavailable for seconds.
const CAMPAIGN_PERIOD: Duration = Duration::from_millis(10);
/// Maximum number of repeated campaigns for one region.
const MAX_CAMPAIGNS: u32 = 50;

/// Returns whether this store may create a replica of `region`. All of these must hold:
///
/// - The region lists this store as a member.
/// - The description is newer than the last removal of the region's replica from this store.
/// - No other local region overlaps it. An overlapping region will either create it by applying a split, or
///   must be removed first.
pub(crate) fn may_join(
    tables: &Tables,
    shared: &Shared,
    own: u64,
    region: &Region,
) -> Result<bool, StorageError> {
    let gone = tables.gone(region.id)?;
    let since = gone.is_none_or(|epoch| region.epoch.conf_ver > epoch.conf_ver);
    let overlaps = |other: &Region| other.overlaps(&region.start, &region.end);
    Ok(since && region.replica(own).is_some() && shared.those(overlaps).is_empty())
}

/// Returns whether the frozen region `own` will be absorbed by this store's replica of its merge target. It
/// will not be if the region has been thawed since, perhaps without this store. `known` is the placement
/// driver's record of the region.
fn awaits_target(shared: &Shared, own: &Region, known: Option<&Region>) -> bool {
    let target = own.merging.map(|merging| merging.target);
    let went_on = known.is_some_and(|known| known.epoch.version > own.epoch.version);
    !went_on && target.is_some_and(|target| shared.get(target).is_some())
}

/// Returns the configuration for opening a region's group. The initial members matter only for a new group;
/// an existing group reads them from its log.
pub(crate) fn config(
    region: &Region,
    tables: &Tables,
    shared: &std::sync::Arc<Shared>,
    addresses: &Addresses,
) -> Result<GroupConfig, StorageError> {
    let initial = region.replicas.iter().map(|replica| Peer {
        id: replica.store,
        address: addresses.get(replica.store).unwrap_or_default(),
    });
    Ok(GroupConfig {
        id: region.id,
        initial: initial.collect(),
        machine: Box::new(Machine::open(region.id, tables.clone(), shared.clone())?),
    })
}

/// A fatal error: no more groups can be opened, so the process exits.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GroupsError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// Returns up to `limit` groups that match `wanted`, in round-robin order after `last`, and advances `last`.
fn in_turn(
    groups: &BTreeSet<GroupId>,
    last: &mut GroupId,
    limit: usize,
    wanted: impl Fn(&GroupId) -> bool,
) -> Vec<GroupId> {
    let all = groups.range(*last + 1..).chain(groups.range(..=*last));
    let next: Vec<GroupId> = all.copied().filter(wanted).take(limit).collect();
    *last = next.last().copied().unwrap_or(*last);
    next
}

/// The task that opens a group for each new region and removes obsolete groups.
pub(crate) struct Groups {
    pub(crate) store: Store,
    pub(crate) addresses: Addresses,
    pub(crate) pd: Pd,
    /// The groups that are open.
    pub(crate) running: BTreeSet<GroupId>,
    /// Newly split regions that this store is campaigning to lead, with the number of retries so far.
    pub(crate) standing: BTreeMap<GroupId, u32>,
    /// Round-robin position of the leftover check among leaderless regions.
    pub(crate) looked: GroupId,
    /// Round-robin position of the leftover check among regions that may be hibernating.
    pub(crate) looked_asleep: GroupId,
}

impl Groups {
    pub(crate) async fn run(
        mut self,
        tasks: Tasks,
        mut unknown: mpsc::Receiver<(GroupId, NodeId)>,
    ) -> Result<(), GroupsError> {
        let shared = self.store.shared.clone();
        // Finish removals that a crash interrupted: the region is gone from the engine, but its Raft log may
        // remain.
        for id in self.store.tables.all_gone()? {
            if !self.running.contains(&id) {
                self.store.raft.remove_group(id).await;
            }
        }
        let mut next_look = Instant::now() + LEFTOVER_PERIOD;
        let mut next_campaign = Instant::now();
        loop {
            self.open_all().await?;
            for id in shared.ended() {
                self.remove(id).await;
            }
            tokio::select! {
                () = tasks.stopping() => return Ok(()),
                () = sleep_until(next_look) => {
                    self.look_for_leftovers().await;
                    next_look = Instant::now() + LEFTOVER_PERIOD;
                }
                () = sleep_until(next_campaign), if !self.standing.is_empty() => {
                    self.campaign();
                    next_campaign = Instant::now() + CAMPAIGN_PERIOD;
                }
                () = shared.changed.notified() => {}
                message = unknown.recv() => match message {
                    Some((group, from)) => self.join(group, from).await?,
                    None => return Ok(()),
                },
            }
        }
    }

    async fn open_all(&mut self) -> Result<(), GroupsError> {
        let mut new = self
            .store
            .shared
            .those(|region| !self.running.contains(&region.id));
        new.sort_by(|a, b| a.start.cmp(&b.start));
        for region in new {
            let store = &self.store;
            let group = config(&region, &store.tables, &store.shared, &self.addresses)?;
            store.raft.add_group(group).await?;
            self.running.insert(region.id);
            tracing::debug!(region = region.id, "a region runs");
            // The leader of the parent region campaigns at once. Otherwise the new region would have no
            // leader until the election timeout.
            let mother = store.shared.those(|r| r.end == region.start).pop();
            if mother.is_some_and(|r| store.leads(r.id).is_ok() || self.standing.contains_key(&r.id)) {
                self.standing.insert(region.id, 0);
                store.raft.campaign(region.id);
            }
        }
        Ok(())
    }

    /// Repeats the campaigns until a new term starts. Until then they are pre-votes, which cannot disrupt
    /// another leader.
    fn campaign(&mut self) {
        let raft = &self.store.raft;
        let is_open = |info: LeaderInfo| info.leader.is_none() && info.role != Role::Candidate;
        self.standing.retain(|id, asked| {
            *asked += 1;
            *asked <= MAX_CAMPAIGNS && raft.leader(*id).is_some_and(|leader| is_open(*leader.borrow()))
        });
        self.standing.keys().for_each(|id| raft.campaign(*id));
    }

    async fn remove(&mut self, id: GroupId) -> bool {
        let removed = self.store.raft.remove_group(id).await;
        if removed {
            self.running.remove(&id);
            tracing::info!(region = id, "removed a replica");
        }
        removed
    }

    /// Removes replicas that are no longer members of their region.
    ///
    /// A removed replica is not notified; its peers just stop sending to it. So this asks the placement
    /// driver about leaderless regions. A hibernating replica does not notice that its leader is gone, so
    /// while any hibernate, the other regions are checked in rotation too.
    async fn look_for_leftovers(&mut self) {
        let is_alone = |id: &GroupId| {
            let leader = self.store.raft.leader(*id);
            leader.is_some_and(|leader| leader.borrow().leader.is_none())
        };
        let alone = in_turn(&self.running, &mut self.looked, MAX_LOOKS, is_alone);
        let sleepers = self.store.raft.sleeping().min(MAX_SLEEPER_LOOKS);
        let others = in_turn(&self.running, &mut self.looked_asleep, sleepers, |_| true);
        for id in alone.into_iter().chain(others) {
            match self.is_left_over(id).await {
                Ok(true) => drop(self.remove(id).await),
                Ok(false) => {}
                // The next check retries.
                Err(error) => return tracing::debug!(%error, "no look for leftovers"),
            }
        }
    }

    async fn is_left_over(&self, id: GroupId) -> flaredb_client::Result<bool> {
        let known = self.pd.region_by_id(id).await?.map(|route| route.region);
        let Some(own) = self.store.shared.get(id) else {
            // The replica never received its first snapshot.
            return Ok(known.is_none_or(|known| known.replica(self.store.id).is_none()));
        };
        if awaits_target(&self.store.shared, &own, known.as_ref()) {
            return Ok(false);
        }
        // If the placement driver no longer knows the region, find the region that now covers its start key.
        let there: Option<Route> = match known {
            Some(_) => None,
            None => Some(self.pd.region(&own.start).await?),
        };
        let there = there.map(|route| route.region);
        Ok(is_leftover(&own, self.store.id, known.as_ref(), there.as_ref()))
    }

    /// Handles a Raft message for a region that has no replica here. If the placement driver confirms that
    /// this store is a member, creates an empty replica, which then receives a snapshot.
    async fn join(&mut self, group: GroupId, from: NodeId) -> Result<(), GroupsError> {
        if self.running.contains(&group) {
            return Ok(());
        }
        let route = match self.pd.region_by_id(group).await {
            Ok(Some(route)) => route,
            Ok(None) => return Ok(()),
            Err(error) => {
                tracing::debug!(region = group, from, %error, "not joined yet");
                return Ok(());
            }
        };
        let store = &self.store;
        if !may_join(&store.tables, &store.shared, store.id, &route.region)? {
            return Ok(());
        }
        let machine = Machine::open(group, store.tables.clone(), store.shared.clone())?;
        let joining = GroupConfig {
            id: group,
            initial: Vec::new(),
            machine: Box::new(machine),
        };
        store.raft.add_group(joining).await?;
        self.running.insert(group);
        tracing::info!(region = group, from, "joining a region");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flaredb_core::merge::Merging;

    use super::*;

    #[test]
    fn a_frozen_replica_is_kept_for_a_target_on_this_store() {
        let target = Region {
            id: 1,
            ..Region::default()
        };
        let frozen = Region {
            id: 2,
            merging: Some(Merging {
                target: target.id,
                epoch: target.epoch,
            }),
            ..Region::default()
        };
        let thawed = frozen.thaw();
        let shared = Shared::default();
        assert!(!awaits_target(&shared, &frozen, None));

        shared.set(&target);
        assert!(awaits_target(&shared, &frozen, None));
        assert!(awaits_target(&shared, &frozen, Some(&frozen)));
        assert!(!awaits_target(&shared, &frozen, Some(&thawed)));
        assert!(!awaits_target(&shared, &thawed, None));
    }
}
