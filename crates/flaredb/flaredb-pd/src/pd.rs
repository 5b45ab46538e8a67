//! kvproto's `PD` and `Keyspace` services.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chainfire_client::Client;
use flaredb_client::to_wire;
use flaredb_client::wire::keyspacepb::keyspace_server::Keyspace;
use flaredb_client::wire::keyspacepb::{
    self, KeyspaceMeta, KeyspaceState, LoadKeyspaceRequest, LoadKeyspaceResponse,
};
use flaredb_client::wire::metapb;
use flaredb_client::wire::pdpb::{self as pb, pd_server::Pd as PdApi};
use flaredb_core::access::{Access, Grants};
use flaredb_core::keys;
use flaredb_core::map::Entry;
use futures::{Stream, StreamExt};
use hearth_service::tls::{PeerIdentity, Plaintext};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status, Streaming};

use crate::cluster::Store;
use crate::gc::{self, BarrierWish, Wish};
use crate::keep::LEADER;
use crate::leader::{Event, Shared};
use crate::version1;

/// Regions of one answer, at most.
const MAX_REGIONS: usize = 4096;
/// How long a request waits for a region that was just split off; TiKV's clients give up after two seconds.
const HOLE_PATIENCE: Duration = Duration::from_millis(1_500);
const HOLE_PAUSE: Duration = Duration::from_millis(20);
/// The TiKV release whose protocol this speaks: clients switch features on by it.
const STORE_VERSION: &str = "8.5.0";

/// Who leads, as the election's value says.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) address: String,
}

/// Serves clients. Clones share everything.
#[derive(Clone)]
pub(crate) struct PdService {
    pub(crate) shared: Shared,
    pub(crate) client: Client,
    pub(crate) own: Member,
    pub(crate) grants: Arc<Grants>,
}

type Answer<T> = Result<Response<T>, Status>;

/// What a caller reaches: by the configuration, and by the databases that name it.
pub(crate) fn access<T>(shared: &Shared, grants: &Grants, request: &Request<T>) -> Result<Access, Status> {
    let extensions = request.extensions();
    if let Some(identity) = extensions.get::<PeerIdentity>() {
        return Ok(reach(shared, grants, &identity.path));
    }
    if extensions.get::<Plaintext>().is_some() {
        return Ok(Grants::of_plaintext());
    }
    Err(Status::unauthenticated("a client certificate is required"))
}

/// What the holder of a certificate reaches.
pub(crate) fn reach(shared: &Shared, grants: &Grants, path: &str) -> Access {
    match (grants.of_identity(path), shared.term()) {
        (Access::Some(mut reached), Ok(term)) => {
            reached.extend(term.cluster().readers.get(path).into_iter().flatten());
            Access::Some(reached)
        }
        (access, _) => access,
    }
}

impl PdService {
    fn header(&self) -> Option<pb::ResponseHeader> {
        let cluster_id = self.shared.term().map_or(0, |term| term.cluster().record.id);
        Some(pb::ResponseHeader {
            cluster_id,
            error: None,
        })
    }

    fn failed(&self, kind: pb::ErrorType, message: String) -> Option<pb::ResponseHeader> {
        let error = Some(pb::Error {
            r#type: kind.into(),
            message,
        });
        self.header().map(|header| pb::ResponseHeader { error, ..header })
    }

    fn check_unlimited<T>(&self, request: &Request<T>) -> Result<(), Status> {
        match access(&self.shared, &self.grants, request)? {
            Access::All => Ok(()),
            Access::Some(_) => Err(Status::permission_denied(
                "only stores and the operator may call this",
            )),
        }
    }

    /// A region for a caller who may know of it.
    fn shown(&self, access: &Access, entry: Option<&Entry>) -> Result<pb::GetRegionResponse, Status> {
        let header = self.header();
        let Some(entry) = entry else {
            return Ok(pb::GetRegionResponse {
                header,
                ..Default::default()
            });
        };
        if !access.reaches(entry.region.keyspace().map(|(_, id)| id)) {
            return Err(Status::permission_denied(
                "this certificate has no access to the keyspace of this key",
            ));
        }
        let region = shown(entry);
        Ok(pb::GetRegionResponse {
            header,
            region: region.region,
            leader: region.leader,
            ..Default::default()
        })
    }

    /// The region that a key lies in. One that was just split off is known as soon as it has a leader: clients take a hole in
    /// the map for an error, so they wait for it.
    async fn region_of(&self, key: &[u8]) -> Result<Option<Entry>, Status> {
        let end = Instant::now() + HOLE_PATIENCE;
        loop {
            let term = self.shared.term()?;
            let (found, laid_out) = {
                let cluster = term.cluster();
                (cluster.regions.find(key).cloned(), cluster.record.bootstrapped)
            };
            if found.is_some() || !laid_out || Instant::now() >= end {
                return Ok(found);
            }
            sleep(HOLE_PAUSE).await;
        }
    }

    fn scan(&self, access: &Access, start: &[u8], end: &[u8], limit: i32) -> Result<Vec<pb::Region>, Status> {
        let (start, end) = (border(start)?, border(end)?);
        let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0);
        let limit = limit.unwrap_or(MAX_REGIONS).min(MAX_REGIONS);
        let term = self.shared.term()?;
        let cluster = term.cluster();
        let entries = cluster.regions.overlapping(&start, &end);
        let reached = entries.filter(|entry| access.reaches(entry.region.keyspace().map(|(_, id)| id)));
        Ok(reached.take(limit).map(shown).collect())
    }
}

fn border(encoded: &[u8]) -> Result<Bytes, Status> {
    keys::decode_border(encoded).map_err(|e| Status::invalid_argument(e.to_string()))
}

fn shown(entry: &Entry) -> pb::Region {
    // Clients give up where nobody leads. Any replica tells them who does, once somebody does.
    let first = entry.region.replicas.iter().find(|replica| !replica.learner);
    let store = Some(entry.leader).filter(|leader| *leader != 0);
    let leader = store
        .or(first.map(|replica| replica.store))
        .map(|store| metapb::Peer {
            id: store,
            store_id: store,
            ..Default::default()
        });
    pb::Region {
        region: Some(to_wire(&entry.region)),
        leader,
        ..Default::default()
    }
}

fn shown_store(store: &Store) -> metapb::Store {
    metapb::Store {
        id: store.record.id,
        address: store.record.address.clone(),
        state: metapb::StoreState::Up.into(),
        node_state: metapb::NodeState::Serving.into(),
        version: STORE_VERSION.to_owned(),
        ..Default::default()
    }
}

fn shown_member(member: &Member) -> pb::Member {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in member.name.bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    pb::Member {
        name: member.name.clone(),
        member_id: hash >> 1 | 1,
        client_urls: vec![format!("http://{}", member.address)],
        peer_urls: vec![format!("http://{}", member.address)],
        ..Default::default()
    }
}

#[tonic::async_trait]
impl PdApi for PdService {
    type TsoStream = Pin<Box<dyn Stream<Item = Result<pb::TsoResponse, Status>> + Send>>;

    async fn get_cluster_info(
        &self,
        _request: Request<pb::GetClusterInfoRequest>,
    ) -> Answer<pb::GetClusterInfoResponse> {
        Ok(Response::new(pb::GetClusterInfoResponse {
            header: self.header(),
            service_modes: vec![pb::ServiceMode::PdSvcMode.into()],
            tso_urls: Vec::new(),
        }))
    }

    async fn get_members(&self, request: Request<pb::GetMembersRequest>) -> Answer<pb::GetMembersResponse> {
        access(&self.shared, &self.grants, &request)?;
        let unavailable = |e: chainfire_client::Error| Status::unavailable(e.to_string());
        let kept = self.client.get(LEADER).await.map_err(unavailable)?;
        let leader: Option<Member> = kept.and_then(|kv| serde_json::from_slice(&kv.value).ok());
        let Some(leader) = leader else {
            return Err(Status::unavailable(
                "no placement driver is the leader at the moment",
            ));
        };
        let mut members = vec![shown_member(&leader)];
        if leader.name != self.own.name {
            members.push(shown_member(&self.own));
        }
        let mut header = self.header();
        if let Some(header) = header.as_mut().filter(|header| header.cluster_id == 0) {
            // A follower knows the number from Chainfire.
            header.cluster_id = crate::keep::cluster_id(&self.client).await.map_err(unavailable)?;
        }
        Ok(Response::new(pb::GetMembersResponse {
            header,
            leader: Some(shown_member(&leader)),
            etcd_leader: Some(shown_member(&leader)),
            members,
            ..Default::default()
        }))
    }

    async fn tso(&self, request: Request<Streaming<pb::TsoRequest>>) -> Answer<Self::TsoStream> {
        access(&self.shared, &self.grants, &request)?;
        self.shared.term()?;
        let service = self.clone();
        let answers = request.into_inner().then(move |asked| {
            let service = service.clone();
            async move {
                let count = asked?.count;
                let grant = service.shared.timestamps(count).await?;
                let signed = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
                Ok(pb::TsoResponse {
                    header: service.header(),
                    count,
                    timestamp: Some(pb::Timestamp {
                        physical: signed(grant.physical_ms),
                        logical: signed(grant.logical),
                        suffix_bits: 0,
                    }),
                })
            }
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn is_bootstrapped(
        &self,
        _request: Request<pb::IsBootstrappedRequest>,
    ) -> Answer<pb::IsBootstrappedResponse> {
        let bootstrapped = self.shared.term()?.cluster().record.bootstrapped;
        Ok(Response::new(pb::IsBootstrappedResponse {
            header: self.header(),
            bootstrapped,
        }))
    }

    async fn alloc_id(&self, request: Request<pb::AllocIdRequest>) -> Answer<pb::AllocIdResponse> {
        self.check_unlimited(&request)?;
        let count = request.into_inner().count.max(1);
        let id = self.shared.ask(|reply| Event::Alloc(count, reply)).await?;
        Ok(Response::new(pb::AllocIdResponse {
            header: self.header(),
            id,
            count,
        }))
    }

    async fn get_store(&self, request: Request<pb::GetStoreRequest>) -> Answer<pb::GetStoreResponse> {
        access(&self.shared, &self.grants, &request)?;
        let id = request.into_inner().store_id;
        let store = self.shared.term()?.cluster().stores.get(&id).map(shown_store);
        let header = match &store {
            Some(_) => self.header(),
            None => self.failed(pb::ErrorType::Unknown, format!("there is no store {id}")),
        };
        Ok(Response::new(pb::GetStoreResponse {
            header,
            store,
            ..Default::default()
        }))
    }

    async fn get_all_stores(
        &self,
        request: Request<pb::GetAllStoresRequest>,
    ) -> Answer<pb::GetAllStoresResponse> {
        access(&self.shared, &self.grants, &request)?;
        let stores = self
            .shared
            .term()?
            .cluster()
            .stores
            .values()
            .map(shown_store)
            .collect();
        Ok(Response::new(pb::GetAllStoresResponse {
            header: self.header(),
            stores,
        }))
    }

    async fn get_region(&self, request: Request<pb::GetRegionRequest>) -> Answer<pb::GetRegionResponse> {
        let access = access(&self.shared, &self.grants, &request)?;
        let asked = request.into_inner().region_key;
        if let Some((mode, key)) = version1::asked(&asked, &access) {
            let entry = self.region_of(&key).await?;
            let mut answer = self.shown(&access, entry.as_ref())?;
            if let (Some(region), Some(entry)) = (&mut answer.region, &entry) {
                (region.start_key, region.end_key) = version1::borders(mode, &entry.region);
            }
            return Ok(Response::new(answer));
        }
        let entry = self.region_of(&border(&asked)?).await?;
        self.shown(&access, entry.as_ref()).map(Response::new)
    }

    async fn get_prev_region(&self, request: Request<pb::GetRegionRequest>) -> Answer<pb::GetRegionResponse> {
        let access = access(&self.shared, &self.grants, &request)?;
        let key = border(&request.into_inner().region_key)?;
        let term = self.shared.term()?;
        let entry = term.cluster().regions.find_before(&key).cloned();
        self.shown(&access, entry.as_ref()).map(Response::new)
    }

    async fn get_region_by_id(
        &self,
        request: Request<pb::GetRegionByIdRequest>,
    ) -> Answer<pb::GetRegionResponse> {
        let access = access(&self.shared, &self.grants, &request)?;
        let id = request.into_inner().region_id;
        let term = self.shared.term()?;
        let entry = term.cluster().regions.get(id).cloned();
        self.shown(&access, entry.as_ref()).map(Response::new)
    }

    async fn scan_regions(
        &self,
        request: Request<pb::ScanRegionsRequest>,
    ) -> Answer<pb::ScanRegionsResponse> {
        let access = access(&self.shared, &self.grants, &request)?;
        let request = request.into_inner();
        let regions = self.scan(&access, &request.start_key, &request.end_key, request.limit)?;
        Ok(Response::new(pb::ScanRegionsResponse {
            header: self.header(),
            region_metas: regions.iter().filter_map(|r| r.region.clone()).collect(),
            leaders: regions.iter().map(|r| r.leader.unwrap_or_default()).collect(),
            regions,
        }))
    }

    async fn batch_scan_regions(
        &self,
        request: Request<pb::BatchScanRegionsRequest>,
    ) -> Answer<pb::BatchScanRegionsResponse> {
        let access = access(&self.shared, &self.grants, &request)?;
        let request = request.into_inner();
        let mut regions: Vec<pb::Region> = Vec::new();
        for range in &request.ranges {
            for region in self.scan(&access, &range.start_key, &range.end_key, request.limit)? {
                if regions.last().is_none_or(|last| last.region != region.region)
                    && regions.len() < MAX_REGIONS
                {
                    regions.push(region);
                }
            }
        }
        Ok(Response::new(pb::BatchScanRegionsResponse {
            header: self.header(),
            regions,
        }))
    }

    async fn get_gc_safe_point(
        &self,
        request: Request<pb::GetGcSafePointRequest>,
    ) -> Answer<pb::GetGcSafePointResponse> {
        let of = gc::reached(access(&self.shared, &self.grants, &request)?);
        let safe_point = gc::safe_point(&self.shared.term()?.cluster(), of.as_deref());
        Ok(Response::new(pb::GetGcSafePointResponse {
            header: self.header(),
            safe_point,
        }))
    }

    async fn update_gc_safe_point(
        &self,
        request: Request<pb::UpdateGcSafePointRequest>,
    ) -> Answer<pb::UpdateGcSafePointResponse> {
        let wish = Wish {
            of: gc::reached(access(&self.shared, &self.grants, &request)?),
            ts: request.into_inner().safe_point,
            now: self.shared.timestamp().await?,
        };
        let new_safe_point = self.shared.ask(|reply| Event::GcSafePoint(wish, reply)).await?;
        Ok(Response::new(pb::UpdateGcSafePointResponse {
            header: self.header(),
            new_safe_point,
        }))
    }

    async fn update_service_gc_safe_point(
        &self,
        request: Request<pb::UpdateServiceGcSafePointRequest>,
    ) -> Answer<pb::UpdateServiceGcSafePointResponse> {
        let of = gc::reached(access(&self.shared, &self.grants, &request)?);
        let request = request.into_inner();
        let wish = Wish {
            of,
            ts: request.safe_point,
            now: self.shared.timestamp().await?,
        };
        let service = BarrierWish {
            service: request.service_id.clone(),
            ttl_s: request.ttl,
        };
        let min_safe_point = self
            .shared
            .ask(|reply| Event::Barrier(wish, service, reply))
            .await?;
        Ok(Response::new(pb::UpdateServiceGcSafePointResponse {
            header: self.header(),
            service_id: request.service_id,
            ttl: request.ttl,
            min_safe_point,
        }))
    }
}

#[tonic::async_trait]
impl Keyspace for PdService {
    async fn load_keyspace(&self, request: Request<LoadKeyspaceRequest>) -> Answer<LoadKeyspaceResponse> {
        let access = access(&self.shared, &self.grants, &request)?;
        let name = request.into_inner().name;
        let found = self.shared.term()?.cluster().keyspace(&name);
        // Whoever does not reach it hears that there is none.
        let Some(id) = found.filter(|id| access.reaches(Some(*id))) else {
            return Ok(Response::new(LoadKeyspaceResponse {
                header: self.failed(
                    pb::ErrorType::EntryNotFound,
                    format!("there is no keyspace `{name}`"),
                ),
                keyspace: None,
            }));
        };
        Ok(Response::new(LoadKeyspaceResponse {
            header: self.header(),
            keyspace: Some(KeyspaceMeta {
                keyspace: Some(keyspacepb::keyspace_meta::Keyspace::Id(id.0)),
                name,
                state: KeyspaceState::Enabled.into(),
                ..Default::default()
            }),
        }))
    }
}
