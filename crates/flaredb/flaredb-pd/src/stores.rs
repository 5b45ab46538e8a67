//! Handles the joins and heartbeats of stores. A heartbeat reports the regions that the store leads. Its
//! response carries operators (steps for those regions) and rules (each database's access and quotas).

use bytes::Bytes;
use flaredb_client::recovery::REBUILT_CONF_VER;
use flaredb_client::wire::own::{
    HeartbeatReply, HeartbeatRequest, JoinReply, JoinRequest, RegionReport, StoreAddress,
};
use flaredb_core::keys::BUILT_IN;
use flaredb_core::map::{Entry, ReportOutcome};
use flaredb_core::region::{Region, initial_layout};
use prost::Message;
use tokio::time::Instant;
use tonic::Status;

use crate::cluster::{Cluster, Store, StoreRecord};
use crate::plan::MAX_OPERATORS_PER_HEARTBEAT;
use crate::state_owner::{MAX_IDS, StateOwner};
use crate::storage::TermError;

impl StateOwner {
    /// Registers a store, which is identified by its disk ID, and bootstraps the cluster once enough stores
    /// have joined.
    pub(crate) async fn join(
        &mut self,
        request: JoinRequest,
    ) -> Result<Result<JoinReply, Status>, TermError> {
        if request.name.is_empty() || request.address.is_empty() {
            return Ok(Err(Status::invalid_argument(
                "a store needs a name and an address",
            )));
        }
        let existing = self
            .term
            .cluster()
            .stores
            .values()
            .find(|s| s.record.disk == request.disk)
            .cloned();
        let id = match &existing {
            Some(store) => store.record.id,
            // A new store sends ID 0. This one claims an ID, but its disk is unknown.
            None if request.store != 0 => {
                let message = format!("store {} is not part of this cluster", request.store);
                return Ok(Err(Status::invalid_argument(message)));
            }
            None => match self.alloc(1).await? {
                Ok(id) => id,
                Err(status) => return Ok(Err(status)),
            },
        };
        self.update_store(StoreRecord {
            id,
            name: request.name,
            disk: request.disk,
            address: request.address,
            zone: request.zone,
            draining: existing.is_some_and(|store| store.record.draining),
            lost: false,
        })
        .await?;

        self.bootstrap().await?;
        let cluster = self.term.cluster();
        let store_regions = cluster
            .regions
            .iter()
            .filter(|entry| entry.region.replica(id).is_some());
        Ok(Ok(JoinReply {
            cluster: cluster.record.id,
            store: id,
            bootstrapped: cluster.record.bootstrapped,
            regions: store_regions
                .filter(|entry| is_created_by_store(&entry.region))
                .map(|entry| Bytes::from(entry.region.encode_to_vec()))
                .collect(),
            stores: addresses(&cluster),
        }))
    }

    /// Creates the initial regions once enough stores have joined.
    async fn bootstrap(&mut self) -> Result<(), TermError> {
        let (mut record, first_stores) = {
            let cluster = self.term.cluster();
            if cluster.record.bootstrapped {
                return Ok(());
            }
            let first_stores = cluster.first_stores(self.term.settings.first_stores);
            (cluster.record.clone(), first_stores)
        };
        let Some(stores) = first_stores else {
            // Too few stores have joined so far.
            return Ok(());
        };

        let keyspaces = BUILT_IN.map(|(_, id)| id);
        // Lay the regions out with provisional IDs first, to learn how many IDs they need.
        let region_count = initial_layout(&keyspaces, &stores, 1).len();
        let count = u32::try_from(region_count).unwrap_or(MAX_IDS);
        // `alloc` refuses only a count that is out of range, and the initial regions are few.
        let Ok(last_id) = self.alloc(count).await? else {
            return Ok(());
        };
        let first_id = last_id + 1 - u64::from(count);
        let regions = initial_layout(&keyspaces, &stores, first_id);

        // One write saves the flag and the regions, so a crash leaves both or neither.
        record.bootstrapped = true;
        self.storage.save_cluster(&record, &regions).await?;
        let mut cluster = self.term.cluster();
        cluster.record = record;
        for region in regions {
            cluster.regions.load(region);
        }
        tracing::info!(?stores, "bootstrapped the initial regions");
        Ok(())
    }

    /// Updates the region map. A changed region is persisted before lookups can see it.
    async fn apply_region_report(&self, entry: Entry) -> Result<(), TermError> {
        let outcome = self.term.cluster().regions.classify_report(&entry);
        if let ReportOutcome::Changed { replaced: gone } = &outcome {
            if !gone.is_empty() {
                tracing::info!(
                    region = entry.region.id,
                    ?gone,
                    "a region absorbed the key ranges of others"
                );
            }
            self.storage
                .save_regions(std::slice::from_ref(&entry.region), gone)
                .await?;
        }
        // After Chainfire was restored from a backup, a region's keyspace may have no database record.
        if let Some((_, keyspace)) = entry.region.keyspace() {
            self.record_if_orphan(keyspace).await?;
        }
        self.term.cluster().regions.apply_report(entry);
        Ok(())
    }

    pub(crate) async fn heartbeat(
        &mut self,
        request: HeartbeatRequest,
    ) -> Result<Result<HeartbeatReply, Status>, TermError> {
        // Record the store's own state. The block releases the lock before the first `await`.
        {
            let mut cluster = self.term.cluster();
            let Some(store) = cluster.stores.get_mut(&request.store) else {
                return Ok(Err(Status::invalid_argument(
                    "this store is not part of the cluster",
                )));
            };
            store.last_heartbeat = Some(Instant::now());
            store.stopping = request.stopping;
            store.replicas = request.replicas;
            store.used_bytes = request.used_bytes;
            store.available_bytes = request.available_bytes;
            store.feature_level = request.level;
            store.rules_revision = request.rules;
            store.region_max_bytes = request.region_max_bytes;
            store.region_max_keys = request.region_max_keys;
        }

        // Record the regions that it leads.
        for report in request.regions {
            let Some(entry) = entry_from_report(request.store, report, self.term.now_ms()) else {
                return Ok(Err(Status::invalid_argument("cannot decode a region report")));
            };
            self.apply_region_report(entry).await?;
        }

        self.remove_emptied_lost_stores().await?;

        // Tell the store what to do next.
        let mut operators = self
            .split_operators(request.store, MAX_OPERATORS_PER_HEARTBEAT)
            .await?;
        let mut cluster = self.term.cluster();
        cluster.update_full_databases();
        operators.extend(self.term.operators_for_store(&cluster, request.store));
        let rules_are_stale = request.rules != cluster.rules_revision;
        Ok(Ok(HeartbeatReply {
            stores: addresses(&cluster),
            operators,
            rules: rules_are_stale.then(|| cluster.rules()),
            leader_decisions: self.term.allows_decisions(&cluster),
        }))
    }
}

/// Whether a store must create its replica of this region itself. That holds for the initial regions, and for
/// those rebuilt after a loss of quorum. Its other replicas come from splits and snapshots.
fn is_created_by_store(region: &Region) -> bool {
    let is_initial = region.epoch.version == 1 && region.epoch.conf_ver == 1;
    is_initial || region.epoch.conf_ver == REBUILT_CONF_VER
}

fn entry_from_report(store: u64, report: RegionReport, now_ms: u64) -> Option<Entry> {
    Some(Entry {
        region: Region::decode(report.region).ok()?,
        leader: store,
        term: report.term,
        keys: report.keys,
        bytes: report.bytes,
        measured: report.measured,
        load: report.load,
        boundaries_since_ms: now_ms,
        leader_since_ms: now_ms,
    })
}

fn addresses(cluster: &Cluster) -> Vec<StoreAddress> {
    let to_address = |store: &Store| StoreAddress {
        store: store.record.id,
        address: store.record.address.clone(),
    };
    cluster.stores.values().map(to_address).collect()
}
