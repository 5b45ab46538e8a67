//! Starts and stops this store's Raft groups. There is one group for each region in the engine, and one for
//! each region that the store is joining. A group is removed when its region has been merged away or no
//! longer has a replica on this store.
//!
//! In a merge, a source region is *frozen* until its target *absorbs* it, or until it is *thawed* again. A
//! *hibernating* region is idle and sends no Raft messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flaredb_client::recovery::{REBUILT_CONF_VER, rebuild_count};
use flaredb_client::{Pd, Route};
use flaredb_core::merge::is_leftover;
use flaredb_core::region::Region;
use hearth_service::tasks::Tasks;
use raft_host::{GroupConfig, GroupId, LeaderInfo, NodeId, OpenError, Peer, Role};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::machine::RegionMachine;
use crate::outbox::Addresses;
use crate::registry::RegionRegistry;
use crate::store::Store;
use crate::tables::{StorageError, Tables};

/// Interval between checks for leftover replicas, which the cluster no longer counts as members of a region.
const LEFTOVER_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of leaderless regions to look up in the placement driver per check.
const MAX_LEADERLESS_CHECKS: usize = 64;
/// Maximum number of additional regions to look up per check because they may be hibernating.
const MAX_HIBERNATING_CHECKS: usize = 16;
/// Interval between campaigns in a region that was just split off. The first vote requests arrive before the
/// other stores have applied the split, and are lost. Waiting for the election timeout would leave the keys
/// unavailable for seconds.
const CAMPAIGN_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of repeated campaigns for one region.
const MAX_CAMPAIGNS: u32 = 50;

/// Returns whether this store may create a replica of `region`. All of these must hold:
///
/// - The region lists this store as a member.
/// - The region's membership (`conf_ver`) is newer than the one in its tombstone, which records the last
///   removal of its replica from this store.
/// - No other local region overlaps it. Such a region is either the parent, which will create this one when
///   it applies the split, or a leftover that must be removed first.
pub(crate) fn may_join(
    tables: &Tables,
    registry: &RegionRegistry,
    store_id: u64,
    region: &Region,
) -> Result<bool, StorageError> {
    let tombstone = tables.tombstone(region.id)?;
    let is_newer_than_removal = tombstone.is_none_or(|epoch| region.epoch.conf_ver > epoch.conf_ver);
    let overlaps = |other: &Region| other.overlaps(&region.start, &region.end);
    Ok(is_newer_than_removal && region.replica(store_id).is_some() && registry.matching(overlaps).is_empty())
}

/// Returns whether `local` is a frozen region that this store's replica of its merge target will absorb.
///
/// `pd_region` is the placement driver's record of the region. If that has a newer version, the region was
/// thawed and the local replica missed it.
fn awaits_merge_target(registry: &RegionRegistry, local: &Region, pd_region: Option<&Region>) -> bool {
    let Some(merging) = local.merging else {
        return false;
    };
    let was_thawed = pd_region.is_some_and(|pd_region| pd_region.epoch.version > local.epoch.version);
    !was_thawed && registry.get(merging.target).is_some()
}

/// Returns the configuration for opening a region's group. The initial members matter only for a new group;
/// an existing group reads them from its log.
pub(crate) fn config(
    region: &Region,
    tables: &Tables,
    registry: &std::sync::Arc<RegionRegistry>,
    addresses: &Addresses,
) -> Result<GroupConfig, StorageError> {
    let initial = region.replicas.iter().map(|replica| Peer {
        id: replica.store,
        address: addresses.get(replica.store).unwrap_or_default(),
    });
    Ok(GroupConfig {
        id: region.id,
        initial: initial.collect(),
        machine: Box::new(RegionMachine::open(region.id, tables.clone(), registry.clone())?),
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

/// Returns up to `limit` groups that match `predicate`, in round-robin order after `cursor`, and advances `cursor`.
fn next_round_robin(
    groups: &BTreeSet<GroupId>,
    cursor: &mut GroupId,
    limit: usize,
    predicate: impl Fn(&GroupId) -> bool,
) -> Vec<GroupId> {
    let rotated = groups.range(*cursor + 1..).chain(groups.range(..=*cursor));
    let next: Vec<GroupId> = rotated.copied().filter(predicate).take(limit).collect();
    *cursor = next.last().copied().unwrap_or(*cursor);
    next
}

/// Returns whether a recovery has replaced `local` with a region that is to start from its data on `store`.
///
/// The placement driver forgets the old region up to a second before this store learns of the recovery
/// (`rebuild.rs`). Removing the replica in between would delete the last copy, and the replacement would start
/// empty. A replacement whose members have changed since has its data already.
fn awaits_rebuild(local: &Region, store: u64, successor: Option<&Region>) -> bool {
    successor.is_some_and(|successor| {
        successor.epoch.conf_ver == REBUILT_CONF_VER
            && successor.replica(store).is_some()
            && rebuild_count(successor.epoch.version) > rebuild_count(local.epoch.version)
    })
}

/// The task that opens a group for each new region and removes obsolete groups.
pub(crate) struct GroupManager {
    pub(crate) store: Store,
    pub(crate) addresses: Addresses,
    pub(crate) pd: Pd,
    /// The groups that are open.
    pub(crate) running: BTreeSet<GroupId>,
    /// Newly split regions that this store is campaigning to lead, with the number of retries so far.
    pub(crate) campaigns: BTreeMap<GroupId, u32>,
    /// Round-robin position of the leftover check among leaderless regions.
    pub(crate) leaderless_cursor: GroupId,
    /// Round-robin position of the leftover check among regions that may be hibernating.
    pub(crate) hibernating_cursor: GroupId,
}

impl GroupManager {
    /// Runs until the store stops. `unknown_groups` delivers the group and sender of each Raft message that
    /// arrives for a group that is not open here.
    pub(crate) async fn run(
        mut self,
        tasks: Tasks,
        mut unknown_groups: mpsc::Receiver<(GroupId, NodeId)>,
    ) -> Result<(), GroupsError> {
        let registry = self.store.registry.clone();
        // Finish removals that a crash interrupted: the region is gone from the engine, but its Raft log may
        // remain.
        for id in self.store.tables.tombstoned_regions()? {
            if !self.running.contains(&id) {
                self.store.raft.remove_group(id).await;
            }
        }
        let mut next_leftover_check = Instant::now() + LEFTOVER_CHECK_INTERVAL;
        let mut next_campaign = Instant::now();
        loop {
            self.open_new_groups().await?;
            for id in registry.absorbed_regions() {
                self.remove(id).await;
            }
            tokio::select! {
                () = tasks.stopping() => return Ok(()),
                () = sleep_until(next_leftover_check) => {
                    self.remove_leftovers().await;
                    next_leftover_check = Instant::now() + LEFTOVER_CHECK_INTERVAL;
                }
                () = sleep_until(next_campaign), if !self.campaigns.is_empty() => {
                    self.campaign();
                    next_campaign = Instant::now() + CAMPAIGN_INTERVAL;
                }
                () = registry.changed.notified() => {}
                message = unknown_groups.recv() => match message {
                    Some((group, from)) => self.join(group, from).await?,
                    None => return Ok(()),
                },
            }
        }
    }

    async fn open_new_groups(&mut self) -> Result<(), GroupsError> {
        let mut new_regions = self
            .store
            .registry
            .matching(|region| !self.running.contains(&region.id));
        new_regions.sort_by(|a, b| a.start.cmp(&b.start));
        for region in new_regions {
            let store = &self.store;
            let group = config(&region, &store.tables, &store.registry, &self.addresses)?;
            store.raft.add_group(group).await?;
            self.running.insert(region.id);
            tracing::debug!(region = region.id, "a region runs");

            // A new region is the upper half of a split, so its parent ends where it starts. The parent's
            // leader campaigns at once; otherwise the new region would have no leader until the election
            // timeout.
            let parent = store.registry.matching(|other| other.end == region.start).pop();
            let leads_or_campaigns_for_parent = parent.is_some_and(|parent| {
                store.leader_term(parent.id).is_ok() || self.campaigns.contains_key(&parent.id)
            });
            if leads_or_campaigns_for_parent {
                let retries = 0;
                self.campaigns.insert(region.id, retries);
                store.raft.campaign(region.id);
            }
        }
        Ok(())
    }

    /// Repeats each campaign until the region has a leader or this store has become a candidate. Before that,
    /// a campaign is only a pre-vote, which cannot disrupt another leader.
    fn campaign(&mut self) {
        let raft = &self.store.raft;
        let needs_campaign = |info: LeaderInfo| info.leader.is_none() && info.role != Role::Candidate;
        self.campaigns.retain(|id, retries| {
            *retries += 1;
            *retries <= MAX_CAMPAIGNS
                && raft
                    .leader(*id)
                    .is_some_and(|leader| needs_campaign(*leader.borrow()))
        });
        for id in self.campaigns.keys() {
            raft.campaign(*id);
        }
    }

    /// Removes a group. Returns whether the Raft host removed it.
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
    /// A removed replica is not notified; its peers just stop sending to it. It then looks leaderless, so the
    /// placement driver is asked about leaderless regions.
    ///
    /// A hibernating replica expects no messages and keeps its leader. So while any region hibernates, a few
    /// regions of any kind are checked as well, in rotation.
    async fn remove_leftovers(&mut self) {
        let is_leaderless = |id: &GroupId| {
            let leader = self.store.raft.leader(*id);
            leader.is_some_and(|leader| leader.borrow().leader.is_none())
        };
        let leaderless = next_round_robin(
            &self.running,
            &mut self.leaderless_cursor,
            MAX_LEADERLESS_CHECKS,
            is_leaderless,
        );
        let hibernating_count = self.store.raft.sleeping_groups().min(MAX_HIBERNATING_CHECKS);
        let others = next_round_robin(
            &self.running,
            &mut self.hibernating_cursor,
            hibernating_count,
            |_| true,
        );
        for id in leaderless.into_iter().chain(others) {
            match self.is_leftover_replica(id).await {
                Ok(true) => {
                    self.remove(id).await;
                }
                Ok(false) => {}
                // The next check retries.
                Err(error) => {
                    tracing::debug!(%error, "no look for leftovers");
                    return;
                }
            }
        }
    }

    async fn is_leftover_replica(&self, id: GroupId) -> flaredb_client::Result<bool> {
        let pd_region = self.pd.region_by_id(id).await?.map(|route| route.region);
        let Some(local) = self.store.registry.get(id) else {
            // The replica has not received its first snapshot. It stays only while it is listed as a member.
            return Ok(pd_region.is_none_or(|pd_region| pd_region.replica(self.store.id).is_none()));
        };
        if awaits_merge_target(&self.store.registry, &local, pd_region.as_ref()) {
            return Ok(false);
        }
        // If the placement driver no longer knows the region, find the region that now covers its start key.
        let successor: Option<Route> = match pd_region {
            Some(_) => None,
            None => Some(self.pd.region(&local.start).await?),
        };
        let successor = successor.map(|route| route.region);
        if awaits_rebuild(&local, self.store.id, successor.as_ref()) {
            return Ok(false);
        }
        Ok(is_leftover(
            &local,
            self.store.id,
            pd_region.as_ref(),
            successor.as_ref(),
        ))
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
        if !may_join(&store.tables, &store.registry, store.id, &route.region)? {
            return Ok(());
        }
        let machine = RegionMachine::open(group, store.tables.clone(), store.registry.clone())?;
        let joining = GroupConfig {
            id: group,
            // The members arrive with the snapshot.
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
    use flaredb_client::recovery::rebuilt_version;
    use flaredb_core::merge::PendingMerge;
    use flaredb_core::region::{Epoch, Replica};

    use super::*;

    #[test]
    fn the_last_replica_is_kept_for_its_replacement_on_this_store() {
        let store = 1;
        let local = Region::default();
        let replacement = Region {
            epoch: Epoch {
                conf_ver: REBUILT_CONF_VER,
                version: rebuilt_version(local.epoch.version),
            },
            replicas: vec![Replica {
                store,
                learner: false,
            }],
            ..Region::default()
        };
        assert!(is_leftover(&local, store, None, Some(&replacement)));
        assert!(awaits_rebuild(&local, store, Some(&replacement)));

        let other_store = 2;
        assert!(!awaits_rebuild(&local, other_store, Some(&replacement)));
        // The replica is itself from after the recovery.
        assert!(!awaits_rebuild(&replacement, store, Some(&replacement)));
        // The store was added later, and gets the data from the leader.
        let mut replicated = replacement;
        replicated.epoch.conf_ver += 1;
        assert!(!awaits_rebuild(&local, store, Some(&replicated)));
    }

    #[test]
    fn a_frozen_replica_is_kept_for_a_target_on_this_store() {
        let target = Region {
            id: 1,
            ..Region::default()
        };
        let frozen = Region {
            id: 2,
            merging: Some(PendingMerge {
                target: target.id,
                epoch: target.epoch,
            }),
            ..Region::default()
        };
        let thawed = frozen.thaw();
        let registry = RegionRegistry::default();
        // The target is not on this store yet.
        assert!(!awaits_merge_target(&registry, &frozen, None));

        registry.set(&target);
        assert!(awaits_merge_target(&registry, &frozen, None));
        assert!(awaits_merge_target(&registry, &frozen, Some(&frozen)));
        // The region was thawed, according to the placement driver or to the local replica.
        assert!(!awaits_merge_target(&registry, &frozen, Some(&thawed)));
        assert!(!awaits_merge_target(&registry, &thawed, None));
    }
}
