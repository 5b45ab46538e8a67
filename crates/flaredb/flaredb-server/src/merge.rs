//! Drives the merges of the frozen regions that this store leads, until each is absorbed by its target or
//! thawed. See `flaredb_core::merge` for the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flaredb_client::wire::own::LookRequest;
use flaredb_client::wire::own::peer_client::PeerClient;
use flaredb_core::merge::{self, Fate, Next};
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
use crate::record::{Act, Empty};
use crate::store::Store;
use crate::tables::StorageError;

/// Interval between checks while any region is frozen.
const PERIOD: Duration = Duration::from_millis(500);
/// Interval between checks while no region is frozen. It is longer because each check scans all regions, and
/// a freeze wakes the task anyway.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
/// Delay between polls of the other stores, which apply the freeze slightly later than the leader.
const PAUSE: Duration = Duration::from_millis(20);
/// Maximum number of polls for one region in one check.
const QUESTIONS: usize = 10;
/// A merge is aborted if its source has been frozen for this long.
const PATIENCE: Duration = Duration::from_secs(3);
/// Timeout for connecting to another store, and for its response.
const ANSWER: Duration = Duration::from_secs(1);

/// Clients for querying other stores about their replicas.
pub(crate) struct Others {
    identity: Identity,
    addresses: Addresses,
    clients: BTreeMap<u64, (String, PeerClient<Channel>)>,
}

impl Others {
    pub(crate) fn new(identity: Identity, addresses: Addresses) -> Others {
        Others {
            identity,
            addresses,
            clients: BTreeMap::new(),
        }
    }

    fn client(&mut self, store: u64) -> Option<PeerClient<Channel>> {
        let address = self.addresses.get(store)?;
        if let Some((known, client)) = self.clients.get(&store)
            && *known == address
        {
            return Some(client.clone());
        }
        let options = ChannelOptions {
            connect_timeout: ANSWER,
            timeout: Some(ANSWER),
            expect: Some(STORE_IDENTITY),
            ..ChannelOptions::default()
        };
        let client = PeerClient::new(channel(&address, Some(&self.identity), &options).ok()?);
        self.clients.insert(store, (address, client.clone()));
        Some(client)
    }

    /// Returns whether the store has a replica of the region, however outdated, or `None` if that cannot be
    /// determined.
    pub(crate) async fn has(&mut self, at: u64, region: u64) -> Option<bool> {
        let mut client = self.client(at)?;
        match client.look(LookRequest { region }).await {
            Ok(reply) => has_replica(Ok(&reply.get_ref().region[..]), region),
            Err(status) => has_replica(Err(status.code()), region),
        }
    }

    /// Returns the region's durable state on each of the given stores that responds. A store on which the
    /// region was merged away returns the absorbing region.
    async fn look(&mut self, store: &Store, at: &BTreeSet<u64>, region: u64) -> Vec<(u64, Region)> {
        let mut seen = Vec::new();
        let mut asked = Vec::new();
        for id in at {
            if *id == store.id {
                let tables = store.tables.clone();
                let own = tokio::task::spawn_blocking(move || tables.look(region)).await;
                if let Ok(Ok(Some(found))) = own {
                    seen.push((*id, found));
                }
            } else if let Some(mut client) = self.client(*id) {
                asked.push(async move {
                    let reply = client.look(LookRequest { region }).await.ok()?.into_inner();
                    let found = Region::decode(reply.region).ok()?;
                    (found.id != 0).then_some((*id, found))
                });
            }
        }
        seen.extend(join_all(asked).await.into_iter().flatten());
        seen
    }
}

/// Interprets a store's reply to `Look`. Returns `None` if the reply is inconclusive.
fn has_replica(reply: Result<&[u8], Code>, region: u64) -> Option<bool> {
    match reply {
        Ok(encoded) => Some(Region::decode(encoded).ok()?.id == region),
        // The store runs a release that predates merges.
        Err(code) => (code == Code::Unimplemented).then_some(false),
    }
}

/// The task that drives this store's merges.
pub(crate) struct Merger {
    store: Store,
    others: Others,
    /// When this store first saw each frozen region as its leader.
    since: BTreeMap<u64, Instant>,
}

impl Merger {
    pub(crate) fn new(store: Store, identity: Identity, addresses: Addresses) -> Merger {
        Merger {
            store,
            others: Others::new(identity, addresses),
            since: BTreeMap::new(),
        }
    }

    pub(crate) async fn run(mut self, tasks: Tasks) -> Result<(), StorageError> {
        let mut period = PERIOD;
        loop {
            tokio::select! {
                () = tasks.stopping() => return Ok(()),
                () = self.store.shared.frozen.notified() => {}
                () = next_tick(period) => {}
            }
            let frozen = self.store.shared.all_frozen();
            period = if frozen.is_empty() { IDLE_PERIOD } else { PERIOD };
            self.since
                .retain(|id, _| frozen.iter().any(|region| region.id == *id));
            for region in frozen {
                if self.store.leads(region.id).is_ok() {
                    self.decide(&region).await;
                }
            }
        }
    }

    /// Advances the merge of one frozen region. A step that is not possible yet is left to the next check.
    async fn decide(&mut self, source: &Region) {
        let Some(merging) = source.merging else { return };
        let since = *self.since.entry(source.id).or_insert_with(Instant::now);
        for _ in 0..QUESTIONS {
            let target = self.target(source, merging.target).await;
            let stores = target.iter().flat_map(|target| &target.replicas);
            let stores: BTreeSet<u64> = stores.map(|replica| replica.store).collect();
            // The target may absorb the source only when each of the target's stores has both the target and
            // the frozen source on disk.
            let seen = self.others.look(&self.store, &stores, merging.target).await;
            let with_target = seen.iter().filter(|(_, region)| region.id == merging.target);
            let stores = with_target.map(|(store, _)| *store).collect();
            let seen = self.others.look(&self.store, &stores, source.id).await;
            let frozen = seen.iter().filter(|(_, region)| region.merging == source.merging);
            let frozen = frozen.map(|(store, _)| *store).collect();
            let overdue = since.elapsed() >= PATIENCE;
            let step = merge::next(source, target.as_ref(), &frozen, overdue);
            let (region, act) = match (step, &target) {
                (Next::Absorb, Some(target)) => (target, Act::Absorb(source.clone())),
                (Next::Fence, Some(target)) => (target, Act::Fence(Empty {})),
                (Next::Thaw, _) => (source, Act::Thaw(Empty {})),
                _ => {
                    sleep(PAUSE).await;
                    continue;
                }
            };
            match self.store.write(region, act).await {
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

    /// Returns the local state of the merge target. Without a local replica, returns a state from another
    /// store that shows how the merge ended.
    async fn target(&mut self, source: &Region, target: u64) -> Option<Region> {
        let own = self.store.shared.get(target);
        if own.is_some() {
            return own;
        }
        let all = self.others.addresses.all();
        let states = self.others.look(&self.store, &all, target).await;
        let mut regions = states.into_iter().map(|(_, region)| region);
        regions.find(|region| merge::fate(source, region) != Fate::Open)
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
        assert_eq!(has_replica(Ok(&b"\x07"[..]), 7), None);
        for code in [Code::Unavailable, Code::DataLoss, Code::PermissionDenied] {
            assert_eq!(has_replica(Err(code), 7), None, "{code:?}");
        }
    }
}
