//! Sends this store's heartbeats to the placement driver and executes the operators (splits, merges, leader
//! transfers and membership changes) in the responses. A response can also carry new rules: each database's
//! access and quotas.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flaredb_client::Pd;
use flaredb_client::wire::own::operator::Act;
use flaredb_client::wire::own::{
    HeartbeatReply, HeartbeatRequest, JoinRequest, Operator, ReconcileRequest, RegionReport, Rules,
};
use flaredb_core::keys::KeyspaceId;
use flaredb_core::merge::PendingMerge;
use flaredb_core::region::{Epoch, Region};
use hearth_service::clock::next_tick;
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use prost::Message;
use raft_host::{ConfChange, Peer};
use tokio::time::{sleep, timeout};

use crate::handover;
use crate::merge::PeerClients;
use crate::outbox::Addresses;
use crate::record::{self, Split};
use crate::registry::RegionEntry;
use crate::store::Store;
use crate::tables::StorageError;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Heartbeat interval just after region boundaries have changed. A new region needs a moment to elect a
/// leader, and clients retry the route lookup for only about 1.5 seconds.
const FAST_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Number of heartbeats sent at the fast interval.
const FAST_HEARTBEAT_COUNT: u32 = 3;
/// Interval between requests for the initial regions.
const BOOTSTRAP_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of log entries by which a replica may lag and still count as caught up.
const MAX_LAG_ENTRIES: u64 = 100;
/// The protocol feature level of this release (see `proto/flaredb`).
const FEATURE_LEVEL: u32 = 3;
/// Maximum number of region reports in one heartbeat. The rest follow in later heartbeats.
const MAX_REPORTS: usize = 4096;

/// Number of regions that each heartbeat reports even if they are unchanged, in case the placement driver
/// ignored an earlier report.
const REPEATED_REPORTS: usize = 128;
/// Timeout for the final heartbeat, which announces the shutdown.
const FINAL_HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(500);

/// The values that determine whether a region's report has changed.
#[derive(PartialEq, Eq)]
struct ReportFingerprint {
    epoch: Epoch,
    term: u64,
    keys: u64,
    bytes: u64,
    measured: bool,
    load: u64,
}

impl ReportFingerprint {
    fn of(entry: &RegionEntry, term: u64) -> ReportFingerprint {
        ReportFingerprint {
            epoch: entry.region.epoch,
            term,
            keys: entry.keys,
            bytes: entry.estimated_bytes(),
            measured: entry.is_measured(),
            load: entry.load.rate(),
        }
    }

    /// Builds the report of the region that has this fingerprint.
    fn report_for(&self, region: &Region) -> RegionReport {
        let description = Region {
            // The garbage collection timestamp changes often, and the placement driver does not need it.
            collected: 0,
            ..region.clone()
        };
        RegionReport {
            region: Bytes::from(description.encode_to_vec()),
            term: self.term,
            keys: self.keys,
            bytes: self.bytes,
            silent: Vec::new(),
            measured: self.measured,
            load: self.load,
        }
    }
}

/// The reports already sent to the placement driver, so that unchanged regions can be skipped.
#[derive(Default)]
struct SentReports {
    regions: HashMap<u64, ReportFingerprint>,
    /// ID of the last region whose report was repeated. The next heartbeat continues after it.
    last_repeated: u64,
}

/// The state that one heartbeat leaves for the next.
#[derive(Default)]
struct HeartbeatState {
    is_registered: bool,
    sent: SentReports,
    /// The last heartbeat's error, so that a repeated one is logged only once.
    last_error: Option<String>,
}

pub(crate) struct HeartbeatTask {
    pub(crate) store: Store,
    pub(crate) pd: Pd,
    pub(crate) addresses: Addresses,
    pub(crate) identity: Identity,
    /// The request with which this store registers at the placement driver.
    pub(crate) join: JoinRequest,
    /// The cluster that this store belongs to.
    pub(crate) cluster: u64,
    pub(crate) data_dir: std::path::PathBuf,
    pub(crate) region_max_bytes: u64,
    pub(crate) region_max_keys: u64,
}

impl HeartbeatTask {
    pub(crate) async fn run(self, tasks: Tasks) -> Result<(), StorageError> {
        tokio::select! {
            () = tasks.stopping() => {}
            result = self.heartbeat_loop() => return result,
        }
        let final_heartbeat = HeartbeatRequest {
            stopping: true,
            ..self.build_request(Vec::new())
        };
        // If this heartbeat is lost, the placement driver notices the missing heartbeats a little later.
        let _ = timeout(FINAL_HEARTBEAT_TIMEOUT, self.pd.heartbeat(&final_heartbeat)).await;
        // Move the leadership of this store's regions to other stores before it stops.
        handover::run(&self.store).await;
        Ok(())
    }

    async fn heartbeat_loop(&self) -> Result<(), StorageError> {
        let mut state = HeartbeatState::default();
        let mut fast_heartbeats_left: u32 = 0;
        loop {
            self.update_sleeping_regions_metric();
            let interval = if self.store.tables.is_bootstrapped()? {
                self.send_heartbeat_or_reset(&mut state).await;
                if fast_heartbeats_left > 0 {
                    FAST_HEARTBEAT_INTERVAL
                } else {
                    HEARTBEAT_INTERVAL
                }
            } else {
                self.bootstrap().await?;
                BOOTSTRAP_POLL_INTERVAL
            };
            // `next_tick` aligns with the process's other periodic tasks, so that an idle process wakes less
            // often.
            let due = if interval == HEARTBEAT_INTERVAL {
                next_tick(HEARTBEAT_INTERVAL)
            } else {
                sleep(interval)
            };
            tokio::select! {
                () = due => fast_heartbeats_left = fast_heartbeats_left.saturating_sub(1),
                () = self.store.registry.boundaries_changed.notified() => {
                    fast_heartbeats_left = FAST_HEARTBEAT_COUNT;
                    sleep(FAST_HEARTBEAT_INTERVAL).await;
                }
            }
        }
    }

    fn update_sleeping_regions_metric(&self) {
        let count = i64::try_from(self.store.raft.sleeping_groups()).unwrap_or(i64::MAX);
        self.store.metrics.sleeping_regions.set(count);
    }

    /// Requests the initial regions from the placement driver, and creates them once it has assigned them.
    async fn bootstrap(&self) -> Result<(), StorageError> {
        let reply = match self.pd.join(&self.join).await {
            Ok(reply) if reply.bootstrapped => reply,
            // Too few stores have joined so far.
            Ok(_) => return Ok(()),
            Err(error) => {
                tracing::debug!(%error, "no first regions yet");
                return Ok(());
            }
        };
        for store in &reply.stores {
            self.addresses.set(store.store, &store.address);
        }
        let regions = reply
            .regions
            .into_iter()
            .map(|bytes| Region::decode(bytes).map_err(|_| StorageError::Corrupt("first regions")))
            .collect::<Result<Vec<_>, _>>()?;
        self.store.tables.bootstrap(&regions)?;
        tracing::info!(regions = regions.len(), "created the initial regions");
        for region in &regions {
            self.store.registry.set(region);
        }
        Ok(())
    }

    /// Sends a heartbeat. After a failure, the next one registers the store and reports its regions again,
    /// because the placement driver may be restored from a backup that does not know this store.
    async fn send_heartbeat_or_reset(&self, state: &mut HeartbeatState) {
        let result = self.send_heartbeat(state).await;
        let Err(error) = result else {
            state.last_error = None;
            return;
        };
        state.sent.regions.clear();
        state.is_registered = false;
        let error = error.to_string();
        if state.last_error.as_ref() != Some(&error) {
            tracing::warn!(%error, "cannot send a heartbeat to the placement driver");
        }
        state.last_error = Some(error);
    }

    async fn send_heartbeat(&self, state: &mut HeartbeatState) -> flaredb_client::Result<()> {
        if !state.is_registered {
            let fallback_rules = None;
            self.exchange_rules(fallback_rules).await?;
            // The store's address may have changed across a restart, and heartbeats do not carry it.
            self.pd.join(&self.join).await?;
            state.is_registered = true;
        }
        let reports = self.build_reports_and_share_rates(&mut state.sent);
        let request = self.build_request(reports);
        let reply = self.pd.heartbeat(&request).await?;

        if reply.leader_decisions {
            self.store.may_decide.store(true, Ordering::Relaxed);
        }
        let has_new_rules = reply.rules.is_some();
        if has_new_rules {
            // A newly elected placement driver always sends new rules. It does not know the regions' leaders
            // yet, so report all regions again.
            state.sent.regions.clear();
        }
        for store in &reply.stores {
            self.addresses.set(store.store, &store.address);
        }
        if has_new_rules {
            self.exchange_rules(reply.rules.clone()).await?;
        }
        self.execute_operators(reply).await;
        Ok(())
    }

    /// Reports the stored rules to the placement driver, then replaces them with the ones it returns.
    ///
    /// The report comes first because the placement driver's state may have been restored from a backup. The
    /// stored rules are then the only record of newer databases and revocations.
    ///
    /// A placement driver of an older release returns no rules. `fallback_rules` are used in that case.
    async fn exchange_rules(&self, fallback_rules: Option<Rules>) -> flaredb_client::Result<()> {
        let request = ReconcileRequest {
            cluster: self.cluster,
            store: Some(self.join.clone()),
            replicas: u32::try_from(self.store.registry.lock().len()).unwrap_or(u32::MAX),
            rules: Some(self.store.rules.to_wire()),
        };
        let returned = self.pd.reconcile(&request).await?;
        let Some(rules) = returned.or(fallback_rules) else {
            return Ok(());
        };
        if let Err(error) = self.store.rules.set(rules) {
            tracing::error!(%error, "cannot persist the database rules; check the disk");
        }
        Ok(())
    }

    /// Builds reports for the regions that this store leads: those that have changed, plus the next
    /// `REPEATED_REPORTS` in rotation. Also updates this store's share of each keyspace's rate limits.
    fn build_reports_and_share_rates(&self, sent: &mut SentReports) -> Vec<RegionReport> {
        let now = Instant::now();
        // The led regions are pairs of ID and Raft term, sorted by ID. Visit them in rotation, starting with
        // those whose reports are next to be repeated.
        let led = self.store.raft.led_groups();
        let resume_index = led.partition_point(|(id, _)| *id <= sent.last_repeated);
        let (already_repeated, not_yet_repeated) = led.split_at(resume_index);
        let rotation = not_yet_repeated.iter().chain(already_repeated);

        let mut led_per_keyspace: BTreeMap<KeyspaceId, usize> = BTreeMap::new();
        let has_rate_limits = self.store.rules.has_rate_limits();
        let mut reports = Vec::new();
        let mut regions = self.store.registry.lock();
        for (position, (id, term)) in rotation.enumerate() {
            let Some(entry) = regions.get_mut(id) else {
                continue;
            };
            entry.load.tick(now);
            if has_rate_limits && let Some((_, keyspace)) = entry.region.keyspace() {
                *led_per_keyspace.entry(keyspace).or_default() += 1;
            }

            let fingerprint = ReportFingerprint::of(entry, *term);
            let is_due_for_repeat = position < REPEATED_REPORTS;
            if is_due_for_repeat {
                sent.last_repeated = *id;
            }
            let has_changed = sent.regions.get(id) != Some(&fingerprint);
            let has_room = reports.len() < MAX_REPORTS;
            if is_due_for_repeat || (has_changed && has_room) {
                reports.push(fingerprint.report_for(&entry.region));
                sent.regions.insert(*id, fingerprint);
            }
        }
        drop(regions);

        // Forget the regions that this store no longer leads.
        if sent.regions.len() > led.len() {
            sent.regions
                .retain(|id, _| led.binary_search_by_key(id, |(id, _)| *id).is_ok());
        }
        self.store.rules.update_rate_shares(&led_per_keyspace);
        reports
    }

    fn build_request(&self, regions: Vec<RegionReport>) -> HeartbeatRequest {
        let replicas = u32::try_from(self.store.registry.lock().len()).unwrap_or(u32::MAX);
        let available = nix::sys::statvfs::statvfs(&self.data_dir)
            .map_or(0, |stat| stat.blocks_available() * stat.fragment_size());
        HeartbeatRequest {
            store: self.store.id,
            used_bytes: self.store.tables.engine.disk_bytes().unwrap_or(0),
            available_bytes: available,
            replicas,
            regions,
            level: FEATURE_LEVEL,
            stopping: false,
            rules: self.store.rules.revision(),
            region_max_bytes: self.region_max_bytes,
            region_max_keys: self.region_max_keys,
        }
    }

    async fn execute_operators(&self, reply: HeartbeatReply) {
        for operator in reply.operators {
            if let Err(reason) = self.execute_operator(&operator).await {
                tracing::info!(
                    region = operator.region,
                    why = reason,
                    "a placement operation failed"
                );
            }
        }
    }

    /// Fails if the replica on `store` lags behind. Promoting a lagging learner would slow down the region's
    /// commits.
    async fn check_caught_up(&self, region: u64, store: u64) -> Result<(), String> {
        let status = self
            .store
            .raft
            .status(region)
            .await
            .ok_or("the region does not run here")?;
        let progress = status.progress.iter().find(|p| p.id == store);
        let matched = progress.map_or(0, |p| p.matched);
        if is_behind(matched, status.commit) {
            return Err(format!("store {store} is still catching up"));
        }
        Ok(())
    }

    /// Fails unless `store` confirms that it has no replica of the region.
    ///
    /// A replica that was removed while its store was offline still has its old log, and would resume from it
    /// if added again. A merge in that log requires the source region on the same store, but nobody checked
    /// that for a store that was no longer a member. Applying such a merge would stop the store at every
    /// start. So the old replica must be removed first (see `groups.rs`).
    async fn check_no_replica(&self, region: u64, store: u64) -> Result<(), String> {
        let mut peers = PeerClients::new(self.identity.clone(), self.addresses.clone());
        check_absent(peers.store_has_replica(store, region).await, store)
    }

    /// Starts a merge by freezing the source region. All replicas must be caught up first, so that the region
    /// is unavailable only briefly.
    async fn freeze(&self, region: &Region, target: u64) -> Result<(), String> {
        let target = self
            .store
            .registry
            .get(target)
            .ok_or("its neighbour is not here")?;
        target.check_can_absorb(region).map_err(|e| e.to_string())?;
        for replica in region.replicas.iter().filter(|r| r.store != self.store.id) {
            self.check_caught_up(region.id, replica.store).await?;
        }
        let merging = PendingMerge {
            target: target.id,
            epoch: target.epoch,
        };
        self.propose(region, record::CommandAction::Freeze(merging)).await
    }

    /// Writes a command through the region's Raft log.
    async fn propose(&self, region: &Region, action: record::CommandAction) -> Result<(), String> {
        let result = self.store.write(region, action).await;
        result.map(drop).map_err(|refusal| format!("{refusal:?}"))
    }

    async fn change_membership(&self, region: u64, change: ConfChange) -> Result<(), String> {
        let result = self.store.raft.conf_change(region, change).await;
        result.map(drop).map_err(|e| e.to_string())
    }

    async fn execute_operator(&self, operator: &Operator) -> Result<(), String> {
        let id = operator.region;
        let region = self.store.registry.get(id).ok_or("the region is not here")?;
        check_current(&region, operator)?;
        match operator.act {
            Some(Act::SplitAt(ref at)) => {
                let split = Split {
                    split_key: at.clone(),
                    // The placement driver has allocated this ID for the upper half.
                    new_region_id: operator.id,
                };
                self.propose(&region, record::CommandAction::Split(split)).await
            }
            Some(Act::MergeInto(target)) => self.freeze(&region, target).await,
            Some(Act::TransferLeaderTo(to)) => {
                let result = self.store.raft.transfer_leader(id, to).await;
                result.map_err(|e| e.to_string())
            }
            Some(Act::AddLearnerOn(store)) => {
                self.check_no_replica(id, store).await?;
                let learner = Peer {
                    id: store,
                    address: operator.address.clone(),
                };
                self.change_membership(id, ConfChange::AddLearner(learner)).await
            }
            Some(Act::PromoteOn(store)) => {
                self.check_caught_up(id, store).await?;
                self.change_membership(id, ConfChange::Promote(store)).await
            }
            Some(Act::RemoveFrom(store)) => self.change_membership(id, ConfChange::Remove(store)).await,
            None => Err("this release does not know it".to_owned()),
        }
    }
}

/// Fails unless the region is in the state that the placement driver planned the operator for.
fn check_current(region: &Region, operator: &Operator) -> Result<(), String> {
    if region.epoch.conf_ver != operator.conf_ver || region.epoch.version != operator.version {
        return Err("the region has changed since".to_owned());
    }
    if region.merging.is_some() {
        return Err("the region is being merged".to_owned());
    }
    Ok(())
}

/// Whether a replica whose log reaches `matched` is still catching up.
fn is_behind(matched: u64, commit: u64) -> bool {
    matched == 0 || matched + MAX_LAG_ENTRIES < commit
}

/// Fails unless the store has confirmed that it has no replica. `None` means that it gave no usable answer.
fn check_absent(has_replica: Option<bool>, store: u64) -> Result<(), String> {
    match has_replica {
        Some(false) => Ok(()),
        Some(true) => Err(format!("store {store} still has an old replica")),
        None => Err(format!(
            "store {store} does not say whether it has an old replica"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operator_applies_only_to_the_state_that_it_was_planned_for() {
        let operator = Operator {
            conf_ver: 3,
            version: 5,
            ..Operator::default()
        };
        for (conf_ver, version, merging, is_current) in [
            (3, 5, None, true),
            // The replicas differ.
            (4, 5, None, false),
            (2, 5, None, false),
            // The boundaries differ.
            (3, 6, None, false),
            (3, 4, None, false),
            (3, 5, Some(PendingMerge::default()), false),
        ] {
            let region = Region {
                epoch: Epoch { conf_ver, version },
                merging,
                ..Region::default()
            };
            assert_eq!(
                check_current(&region, &operator).is_ok(),
                is_current,
                "{region:?}"
            );
        }
    }

    #[test]
    fn a_replica_without_a_log_is_behind_even_in_a_new_region() {
        assert!(is_behind(0, 1));
        assert!(!is_behind(1, 1 + MAX_LAG_ENTRIES));
        assert!(is_behind(1, 2 + MAX_LAG_ENTRIES));
    }

    #[test]
    fn a_replica_is_added_only_to_a_store_that_is_known_to_have_none() {
        check_absent(Some(false), 1).unwrap();
        check_absent(Some(true), 1).unwrap_err();
        check_absent(None, 1).unwrap_err();
    }
}
