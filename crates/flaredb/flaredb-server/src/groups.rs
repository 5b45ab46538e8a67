//! Which Raft groups run: one for each region of the engine, and those that this store was asked to join. Those of regions that
//! have ended, or that live on without this store, are removed.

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

/// Between two looks for replicas that are left over.
const LEFTOVER_PERIOD: Duration = Duration::from_secs(10);
/// Regions without a leader that the placement driver is asked about in one look.
const MAX_LOOKS: usize = 64;
/// The same for regions that may sleep.
const MAX_SLEEPER_LOOKS: usize = 16;
/// Between two requests for votes in a region that was just split off. The first ones come before the other stores have applied the
/// split, and are lost; the election's own time-out would keep the keys out of service for seconds.
const CAMPAIGN_PERIOD: Duration = Duration::from_millis(10);
/// How often they are repeated at most.
const MAX_CAMPAIGNS: u32 = 50;

/// Whether a replica of the region may begin here: it is wanted, has not gone from here since, and no other region here holds its
/// keys (one that does will split it off by its log, or has to hear first that it is no more).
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

/// Whether this store's replica of a merge target will take `own` in. It will not if the region has gone on since, perhaps without
/// this store. `known` is the region as the placement driver has it.
fn awaits_target(shared: &Shared, own: &Region, known: Option<&Region>) -> bool {
    let target = own.merging.map(|merging| merging.target);
    let went_on = known.is_some_and(|known| known.epoch.version > own.epoch.version);
    !went_on && target.is_some_and(|target| shared.get(target).is_some())
}

/// What a group is opened with. Its log knows the members already, unless it is new.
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

/// Why no more groups can be opened: the process ends.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GroupsError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// The next few of the groups that are wanted, behind the last one and round again.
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

/// Opens groups as regions come into being.
pub(crate) struct Groups {
    pub(crate) store: Store,
    pub(crate) addresses: Addresses,
    pub(crate) pd: Pd,
    /// Those that run.
    pub(crate) running: BTreeSet<GroupId>,
    /// New ones that this store wants to lead, and how often it has asked again.
    pub(crate) standing: BTreeMap<GroupId, u32>,
    /// The last one that was looked at as a leftover.
    pub(crate) looked: GroupId,
    /// The same among those that may sleep.
    pub(crate) looked_asleep: GroupId,
}

impl Groups {
    pub(crate) async fn run(
        mut self,
        tasks: Tasks,
        mut unknown: mpsc::Receiver<(GroupId, NodeId)>,
    ) -> Result<(), GroupsError> {
        let shared = self.store.shared.clone();
        // The process ended before their logs were removed.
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
                told = unknown.recv() => match told {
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
            // Whoever leads the region that it was split off stands for it: the others would wait for the time-out.
            let mother = store.shared.those(|r| r.end == region.start).pop();
            if mother.is_some_and(|r| store.leads(r.id).is_ok() || self.standing.contains_key(&r.id)) {
                self.standing.insert(region.id, 0);
                store.raft.campaign(region.id);
            }
        }
        Ok(())
    }

    /// Asks again until a term begins: so long it is a pre-vote, which disturbs nobody.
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

    /// Nobody tells a replica that it was removed: the others do not speak to it any more. So the placement driver is asked about
    /// regions that nobody leads, and in turn about the others if any sleep: those miss no leader.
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
                // It asks again in the next look.
                Err(error) => return tracing::debug!(%error, "no look for leftovers"),
            }
        }
    }

    async fn is_left_over(&self, id: GroupId) -> flaredb_client::Result<bool> {
        let known = self.pd.region_by_id(id).await?.map(|route| route.region);
        let Some(own) = self.store.shared.get(id) else {
            // It never got its snapshot.
            return Ok(known.is_none_or(|known| known.replica(self.store.id).is_none()));
        };
        if awaits_target(&self.store.shared, &own, known.as_ref()) {
            return Ok(false);
        }
        let there: Option<Route> = match known {
            Some(_) => None,
            None => Some(self.pd.region(&own.start).await?),
        };
        let there = there.map(|route| route.region);
        Ok(is_leftover(&own, self.store.id, known.as_ref(), there.as_ref()))
    }

    /// A peer speaks of a region that is not here. If the placement driver says that it should be, it begins empty and gets a
    /// snapshot.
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
