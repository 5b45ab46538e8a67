//! Drives the merges of the frozen regions that this store leads, until each is absorbed by its target or
//! thawed. See `flaredb_core::merge` for the protocol.
//!
//! A frozen region serves no requests. To abort a merge, the target is first *fenced*: its epoch advances, so
//! that it can no longer absorb the source. The source is then *thawed* and serves again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flaredb_client::wire::own::LookRequest;
use flaredb_client::wire::own::peer_client::PeerClient;
use flaredb_core::merge::{self, MergeAction, MergeStatus};
use flaredb_core::region::Region;
use futures::future::join_all;
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::clock::next_tick;
use hearth_service::tasks::Tasks;
use hearth_service::tls::Identity;
use prost::Message;
use tokio::time::sleep;
use tonic::Code;
use tonic::transport::Channel;

use crate::outbox::{Addresses, STORE_IDENTITY};
use crate::record::{CommandAction, Empty};
use crate::store::Store;
use crate::tables::StorageError;

/// Interval between checks while any region is frozen.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks while no region is frozen. It is longer because each check scans all regions, and
/// a freeze wakes the task anyway.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Delay between polls of the other stores, which apply the freeze slightly later than the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of polls for one region in one check.
const MAX_POLLS: usize = 10;
/// A merge is aborted if its source has been frozen for this long.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for connecting to another store, and for its response.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Clients for querying other stores about their replicas.
pub(crate) struct PeerClients {
    identity: Identity,
    addresses: Addresses,
    /// By store ID: the address for which the client was created, and the client.
    clients: BTreeMap<u64, (String, PeerClient<Channel>)>,
}

impl PeerClients {
    pub(crate) fn new(identity: Identity, addresses: Addresses) -> PeerClients {
        PeerClients {
            identity,
            addresses,
            clients: BTreeMap::new(),
        }
    }

    fn client(&mut self, store: u64) -> Option<PeerClient<Channel>> {
        let address = self.addresses.get(store)?;
        if let Some((cached_address, client)) = self.clients.get(&store)
            && *cached_address == address
        {
            return Some(client.clone());
        }
        let options = ChannelOptions {
            connect_timeout: PEER_TIMEOUT,
            timeout: Some(PEER_TIMEOUT),
            expected_identity: Some(STORE_IDENTITY),
            ..ChannelOptions::default()
        };
        let client = PeerClient::new(channel(&address, Some(&self.identity), &options).ok()?);
        self.clients.insert(store, (address, client.clone()));
        Some(client)
    }

    /// Returns whether the store has a replica of the region, however outdated, or `None` if that cannot be
    /// determined.
    pub(crate) async fn store_has_replica(&mut self, store_id: u64, region: u64) -> Option<bool> {
        let mut client = self.client(store_id)?;
        match client.look(LookRequest { region }).await {
            Ok(reply) => has_replica(Ok(&reply.get_ref().region[..]), region),
            Err(status) => has_replica(Err(status.code()), region),
        }
    }

    /// Whether the store responds, can read its state, and has found no damage.
    pub(crate) async fn is_intact(&mut self, store_id: u64) -> bool {
        let Some(mut client) = self.client(store_id) else {
            return false;
        };
        // No region has the ID 0.
        let reply = client.look(LookRequest { region: 0 }).await;
        reply.is_ok_and(|reply| !reply.get_ref().damaged)
    }

    /// Returns the region's durable state on each of `store_ids` that responds, with the store's ID. A store
    /// on which the region was merged away returns the absorbing region. `local_store` is read directly.
    async fn query_region(
        &mut self,
        local_store: &Store,
        store_ids: &BTreeSet<u64>,
        region: u64,
    ) -> Vec<(u64, Region)> {
        let mut states = Vec::new();
        let mut requests = Vec::new();
        for id in store_ids {
            if *id == local_store.id {
                let tables = local_store.tables.clone();
                let local = tokio::task::spawn_blocking(move || tables.durable_region(region)).await;
                if let Ok(Ok(Some(state))) = local {
                    states.push((*id, state));
                }
            } else if let Some(mut client) = self.client(*id) {
                requests.push(async move {
                    let reply = client.look(LookRequest { region }).await.ok()?.into_inner();
                    let state = Region::decode(reply.region).ok()?;
                    // A store without the region sends an empty reply, which decodes to the ID 0.
                    (state.id != 0).then_some((*id, state))
                });
            }
        }
        states.extend(join_all(requests).await.into_iter().flatten());
        states
    }
}

/// Interprets a store's reply to `Look`, which holds the region, the region that absorbed it, or nothing.
/// Returns `None` if the reply is inconclusive.
fn has_replica(reply: Result<&[u8], Code>, region: u64) -> Option<bool> {
    match reply {
        Ok(encoded) => Some(Region::decode(encoded).ok()?.id == region),
        // The store runs a release that predates merges. Its old replica cannot hold a merge, so it is
        // harmless.
        Err(Code::Unimplemented) => Some(false),
        Err(_) => None,
    }
}

/// The task that drives this store's merges.
pub(crate) struct Merger {
    store: Store,
    peers: PeerClients,
    /// When this store first saw each frozen region as its leader.
    frozen_since: BTreeMap<u64, Instant>,
}

impl Merger {
    pub(crate) fn new(store: Store, identity: Identity, addresses: Addresses) -> Merger {
        Merger {
            store,
            peers: PeerClients::new(identity, addresses),
            frozen_since: BTreeMap::new(),
        }
    }

    pub(crate) async fn run(mut self, tasks: Tasks) -> Result<(), StorageError> {
        let mut period = CHECK_INTERVAL;
        loop {
            tokio::select! {
                () = tasks.stopping() => return Ok(()),
                () = self.store.registry.frozen.notified() => {}
                () = next_tick(period) => {}
            }
            let frozen = self.store.registry.all_frozen();
            period = if frozen.is_empty() {
                IDLE_CHECK_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            self.frozen_since
                .retain(|id, _| frozen.iter().any(|region| region.id == *id));
            for region in frozen {
                if self.store.leader_term(region.id).is_ok() {
                    self.advance_merge(&region).await;
                }
            }
        }
    }

    /// Advances the merge of one frozen region. A step that is not possible yet is left to the next check.
    async fn advance_merge(&mut self, source: &Region) {
        let Some(merging) = source.merging else { return };
        let frozen_since = *self.frozen_since.entry(source.id).or_insert_with(Instant::now);
        for _ in 0..MAX_POLLS {
            let target = self.find_target(source, merging.target).await;
            let ready_stores = self.ready_stores(source, merging.target, target.as_ref()).await;
            let overdue = frozen_since.elapsed() >= FREEZE_TIMEOUT;
            let step = merge::next_action(source, target.as_ref(), &ready_stores, overdue);
            // Absorbing and fencing are written to the target's log, and thawing to the source's.
            let (region, action) = match (step, &target) {
                (MergeAction::Absorb, Some(target)) => (target, CommandAction::Absorb(source.clone())),
                (MergeAction::Fence, Some(target)) => (target, CommandAction::Fence(Empty {})),
                (MergeAction::Thaw, _) => (source, CommandAction::Thaw(Empty {})),
                // No step is possible yet.
                _ => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
            };
            match self.store.write(region, action).await {
                Ok(_) => tracing::info!(
                    region = source.id,
                    into = merging.target,
                    ?step,
                    "merge in progress"
                ),
                Err(refusal) => tracing::info!(region = source.id, ?step, ?refusal, "merge is waiting"),
            }
            return;
        }
    }

    /// Returns those of the target's stores that have both the target and the frozen source on disk. The target
    /// may absorb the source only when all of its stores do.
    async fn ready_stores(
        &mut self,
        source: &Region,
        target_id: u64,
        target: Option<&Region>,
    ) -> BTreeSet<u64> {
        let Some(target) = target else {
            return BTreeSet::new();
        };

        // Find the stores that have the target itself, rather than a region that has absorbed it.
        let target_stores = target.replicas.iter().map(|replica| replica.store).collect();
        let target_states = self
            .peers
            .query_region(&self.store, &target_stores, target_id)
            .await;
        let stores_with_target = target_states
            .iter()
            .filter(|(_, region)| region.id == target_id)
            .map(|(store, _)| *store)
            .collect();

        // Of those, keep the stores whose source is frozen for this very merge.
        let source_states = self
            .peers
            .query_region(&self.store, &stores_with_target, source.id)
            .await;
        source_states
            .iter()
            .filter(|(_, region)| region.merging == source.merging)
            .map(|(store, _)| *store)
            .collect()
    }

    /// Returns the local state of the merge target. Without a local replica, returns a state from another
    /// store that shows how the merge ended.
    async fn find_target(&mut self, source: &Region, target: u64) -> Option<Region> {
        let local = self.store.registry.get(target);
        if local.is_some() {
            return local;
        }
        let all_stores = self.peers.addresses.store_ids();
        let states = self.peers.query_region(&self.store, &all_stores, target).await;
        let mut regions = states.into_iter().map(|(_, region)| region);
        regions.find(|region| merge::merge_status(source, region) != MergeStatus::Undecided)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_or_unreadable_reply_does_not_prove_that_a_replica_is_gone() {
        let region = Region {
            id: 7,
            ..Region::default()
        };
        let encoded = region.encode_to_vec();
        assert_eq!(has_replica(Ok(&encoded[..]), 7), Some(true));
        assert_eq!(has_replica(Ok(&b""[..]), 7), Some(false));
        assert_eq!(has_replica(Err(Code::Unimplemented), 7), Some(false));
        let not_protobuf = &b"\x07"[..];
        assert_eq!(has_replica(Ok(not_protobuf), 7), None);
        for code in [Code::Unavailable, Code::DataLoss, Code::PermissionDenied] {
            assert_eq!(has_replica(Err(code), 7), None, "{code:?}");
        }
    }
}
