//! Frozen regions that are led here: sees to it that each becomes a part of its target, or goes on (`flaredb_core::merge`).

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

/// Between two looks while a region is frozen.
const PERIOD: Duration = Duration::from_millis(500);
/// The same while none is, and nobody says otherwise: a look goes over all regions.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
/// Between two questions for one region, and their number in one look: the other stores hear of the freeze a moment later.
const PAUSE: Duration = Duration::from_millis(20);
const QUESTIONS: usize = 10;
/// A region that is frozen for longer goes on.
const PATIENCE: Duration = Duration::from_secs(3);
/// Time that another store has to answer.
const ANSWER: Duration = Duration::from_secs(1);

/// The other stores, for questions about single regions.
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

    /// Whether a store has a replica of a region, however old. `None`: it does not say.
    pub(crate) async fn has(&mut self, at: u64, region: u64) -> Option<bool> {
        let mut client = self.client(at)?;
        match client.look(LookRequest { region }).await {
            Ok(reply) => has_replica(Ok(&reply.get_ref().region[..]), region),
            Err(status) => has_replica(Err(status.code()), region),
        }
    }

    /// What each store that answers has of a region on its disk.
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

/// Interprets a store's reply to `Look`. `None`: the reply does not tell.
fn has_replica(reply: Result<&[u8], Code>, region: u64) -> Option<bool> {
    match reply {
        Ok(encoded) => Some(Region::decode(encoded).ok()?.id == region),
        // Its release is older than merges.
        Err(code) => (code == Code::Unimplemented).then_some(false),
    }
}

/// The work of one store.
pub(crate) struct Merger {
    store: Store,
    others: Others,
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

    /// Brings one region on. What cannot be done now is left to the next look.
    async fn decide(&mut self, source: &Region) {
        let Some(merging) = source.merging else { return };
        let since = *self.since.entry(source.id).or_insert_with(Instant::now);
        for _ in 0..QUESTIONS {
            let target = self.target(source, merging.target).await;
            let stores = target.iter().flat_map(|target| &target.replicas);
            let stores: BTreeSet<u64> = stores.map(|replica| replica.store).collect();
            let seen = self.others.look(&self.store, &stores, merging.target).await;
            let with_target = seen.iter().filter(|(_, seen)| seen.id == merging.target);
            let stores = with_target.map(|(store, _)| *store).collect();
            let seen = self.others.look(&self.store, &stores, source.id).await;
            let frozen = seen.iter().filter(|(_, seen)| seen.merging == source.merging);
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

    /// The target as this store has it; where it has none, what others have that tells how the merge ended.
    async fn target(&mut self, source: &Region, target: u64) -> Option<Region> {
        let own = self.store.shared.get(target);
        if own.is_some() {
            return own;
        }
        let all = self.others.addresses.all();
        let seen = self.others.look(&self.store, &all, target).await;
        let mut seen = seen.into_iter().map(|(_, region)| region);
        seen.find(|seen| merge::fate(source, seen) != Fate::Open)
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
