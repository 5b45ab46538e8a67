//! The `PD` and `Keyspace` gRPC services of kvproto, TiKV's protocol. Clients call them to get timestamps, to
//! locate regions and stores, to move GC safe points and to look up keyspaces.
//!
//! TiKV's API V2 has keyspaces, and API V1 does not. V1 clients therefore connect to ports of their own,
//! where each client is confined to one keyspace. The cluster state exists only on the leading placement
//! driver: `Shared::term` fails on a follower.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use chainfire_client::Client;
use flaredb_client::wire::keyspacepb::keyspace_server::Keyspace;
use flaredb_client::wire::keyspacepb::{
    self, GetAllKeyspacesRequest, GetAllKeyspacesResponse, KeyspaceMeta, KeyspaceState, LoadKeyspaceRequest,
    LoadKeyspaceResponse,
};
use flaredb_client::wire::metapb;
use flaredb_client::wire::pdpb::{self as pb, pd_server::Pd as PdApi};
use flaredb_client::{Pd, Splitter};
use flaredb_core::access::{Access, Grants};
use flaredb_core::keys::{self, KeyspaceId};
use flaredb_core::map::Entry;
use futures::{Stream, StreamExt};
use hearth_service::tls::{Identity, PeerIdentity, Plaintext};
use http::Extensions;
use tonic::{Request, Response, Status, Streaming};

use crate::cluster::Store;
use crate::event::{BarrierRequest, Event, SafePointRequest};
use crate::gc;
use crate::lookup::{self, Lookup};
use crate::members::{Member, Members};
use crate::term::Shared;
use crate::version1::Api;

/// The TiKV release whose protocol FlareDB implements. Clients enable features based on it.
pub(crate) const STORE_VERSION: &str = "8.5.0";

/// Serves the clients of one port. Clones share all state.
#[derive(Clone)]
pub(crate) struct PdService {
    pub(crate) shared: Shared,
    pub(crate) client: Client,
    pub(crate) this_member: Member,
    pub(crate) identity: Identity,
    pub(crate) grants: Arc<Grants>,
    pub(crate) api: Api,
}

type RpcResult<T> = Result<Response<T>, Status>;

/// Returns the keyspaces that the caller may access, by the configured grants and by the databases that list
/// its identity. Unlike [`PdService::access`], this does not depend on the port.
pub(crate) fn access<T>(shared: &Shared, grants: &Grants, request: &Request<T>) -> Result<Access, Status> {
    granted_access(shared, grants, request.extensions())
}

fn granted_access(shared: &Shared, grants: &Grants, extensions: &Extensions) -> Result<Access, Status> {
    if let Some(identity) = extensions.get::<PeerIdentity>() {
        return Ok(identity_access(shared, grants, &identity.path));
    }
    if extensions.get::<Plaintext>().is_some() {
        return Ok(Grants::plaintext_access());
    }
    Err(Status::unauthenticated("a client certificate is required"))
}

/// Returns the keyspaces that the certificate identity `path` may access. A follower knows only the
/// configured grants.
fn identity_access(shared: &Shared, grants: &Grants, path: &str) -> Access {
    let mut access = grants.access_for(path);
    if let Access::Some(keyspaces) = &mut access
        && let Ok(term) = shared.term()
    {
        keyspaces.extend(term.cluster().access_index.get(path).into_iter().flatten());
    }
    access
}

impl PdService {
    /// Returns the header of a successful response. On a follower, its cluster ID is 0.
    fn header(&self) -> Option<pb::ResponseHeader> {
        let cluster_id = self.shared.term().map_or(0, |term| term.cluster().record.id);
        Some(pb::ResponseHeader {
            cluster_id,
            error: None,
        })
    }

    fn error_header(&self, kind: pb::ErrorType, message: String) -> Option<pb::ResponseHeader> {
        let error = Some(pb::Error {
            r#type: kind.into(),
            message,
        });
        self.header().map(|header| pb::ResponseHeader { error, ..header })
    }

    /// Fails unless the caller has a certificate or uses the plaintext listener. It needs no keyspace.
    fn check_authenticated<T>(&self, request: &Request<T>) -> Result<(), Status> {
        access(&self.shared, &self.grants, request).map(drop)
    }

    fn check_is_leader(&self) -> Result<(), Status> {
        self.shared.term().map(drop)
    }

    fn check_full_access<T>(&self, request: &Request<T>) -> Result<(), Status> {
        match access(&self.shared, &self.grants, request)? {
            Access::All => Ok(()),
            Access::Some(_) => Err(Status::permission_denied(
                "only stores and the operator may call this",
            )),
        }
    }

    /// Returns the keyspaces that the caller may access through this port. On a V1 port, that is a single
    /// keyspace.
    pub(crate) fn access(&self, caller: &Extensions) -> Result<Access, Status> {
        // Only the leader knows the databases.
        self.check_is_leader()?;
        self.restrict_to_port(granted_access(&self.shared, &self.grants, caller)?)
    }

    /// Fails for the callers that [`PdService::access`] rejects on the leader.
    pub(crate) async fn check_access_as_follower(&self, caller: &Extensions) -> Result<(), Status> {
        let mut access = granted_access(&self.shared, &self.grants, caller)?;
        // Only on a V1 port does the result depend on the databases, which a follower has to read.
        if matches!(self.api, Api::V1(_))
            && let Access::Some(keyspaces) = &mut access
            && let Some(identity) = caller.get::<PeerIdentity>()
        {
            let granted = crate::storage::keyspaces_of(&self.client, &identity.path).await;
            keyspaces.extend(granted.map_err(|error| Status::unavailable(error.to_string()))?);
        }
        self.restrict_to_port(access).map(drop)
    }

    fn restrict_to_port(&self, access: Access) -> Result<Access, Status> {
        if !matches!(self.api, Api::V1(_)) {
            return Ok(access);
        }
        let keyspace = access.v1_keyspace();
        let keyspace = keyspace.map_err(|error| Status::permission_denied(error.to_string()))?;
        Ok(Access::Some([keyspace].into()))
    }

    /// Returns the caller's view of the region map. The request's `keys` serve only to recognize a V1 client
    /// on the V2 port.
    pub(crate) fn lookup(&self, caller: &Extensions, keys: &[&[u8]]) -> Result<Lookup<'_>, Status> {
        Lookup::new(&self.shared, self.api, self.access(caller)?, keys)
    }

    pub(crate) async fn members(&self) -> Result<Members, Status> {
        Members::load(&self.client, &self.this_member).await
    }

    fn region_response(&self, lookup: &Lookup<'_>, entry: Option<Entry>) -> Response<pb::GetRegionResponse> {
        let wire_region = entry.and_then(|entry| lookup.to_wire(&entry)).unwrap_or_default();
        Response::new(pb::GetRegionResponse {
            header: self.header(),
            region: wire_region.region,
            leader: wire_region.leader,
            ..Default::default()
        })
    }
}

/// Returns the URL scheme that matches the caller's connection.
pub(crate) fn scheme(caller: &Extensions) -> &'static str {
    if caller.get::<Plaintext>().is_some() {
        "http"
    } else {
        "https"
    }
}

fn keyspace_to_wire(name: String, id: KeyspaceId) -> KeyspaceMeta {
    KeyspaceMeta {
        keyspace: Some(keyspacepb::keyspace_meta::Keyspace::Id(id.0)),
        name,
        state: KeyspaceState::Enabled.into(),
        ..Default::default()
    }
}

fn store_to_wire(service: &PdService, store: &Store) -> metapb::Store {
    metapb::Store {
        id: store.record.id,
        address: store.record.address.clone(),
        // Tools request `/config` at the status address to learn the API version. The placement driver
        // answers in the store's place, on the port that serves the caller's API version.
        status_address: service.this_member.endpoint(service.api).unwrap_or_default(),
        state: metapb::StoreState::Up.into(),
        node_state: metapb::NodeState::Serving.into(),
        version: STORE_VERSION.to_owned(),
        ..Default::default()
    }
}

fn member_to_wire(member: &Member, url: String) -> pb::Member {
    pb::Member {
        name: member.name.clone(),
        member_id: member.id(),
        client_urls: vec![url.clone()],
        peer_urls: vec![url],
        ..Default::default()
    }
}

#[tonic::async_trait]
impl PdApi for PdService {
    type TsoStream = Pin<Box<dyn Stream<Item = Result<pb::TsoResponse, Status>> + Send>>;

    async fn get_cluster_info(
        &self,
        _request: Request<pb::GetClusterInfoRequest>,
    ) -> RpcResult<pb::GetClusterInfoResponse> {
        Ok(Response::new(pb::GetClusterInfoResponse {
            header: self.header(),
            service_modes: vec![pb::ServiceMode::PdSvcMode.into()],
            tso_urls: Vec::new(),
        }))
    }

    async fn get_members(
        &self,
        request: Request<pb::GetMembersRequest>,
    ) -> RpcResult<pb::GetMembersResponse> {
        self.check_authenticated(&request)?;
        let is_leader = self.shared.term().is_ok();
        if is_leader {
            // Make a V1 client without a database fail when it connects, not after the retries of its first
            // request.
            self.access(request.extensions())?;
        }
        let unavailable = |e: chainfire_client::Error| Status::unavailable(e.to_string());
        let membership = self.members().await?;

        // Clients choose TLS by their own settings, and Hearth's older releases expect this scheme.
        let Some(url) = membership.leader.url("http", self.api) else {
            return Err(Status::unavailable(format!(
                "the leading placement driver `{}` does not serve this API V1 port; upgrade it, or see its log",
                membership.leader.name
            )));
        };
        let leader = member_to_wire(&membership.leader, url);
        let members = membership
            .serving("http", self.api)
            .into_iter()
            .map(|(member, url)| member_to_wire(member, url))
            .collect();

        let mut header = self.header();
        // A follower does not have the cluster ID in memory, so it reads the ID from Chainfire.
        if let Some(header) = &mut header
            && header.cluster_id == 0
        {
            header.cluster_id = crate::storage::cluster_id(&self.client)
                .await
                .map_err(unavailable)?;
        }
        Ok(Response::new(pb::GetMembersResponse {
            header,
            leader: Some(leader.clone()),
            etcd_leader: Some(leader),
            members,
            ..Default::default()
        }))
    }

    async fn tso(&self, request: Request<Streaming<pb::TsoRequest>>) -> RpcResult<Self::TsoStream> {
        self.check_authenticated(&request)?;
        self.check_is_leader()?;
        let service = self.clone();
        let responses = request.into_inner().then(move |tso_request| {
            let service = service.clone();
            async move {
                let count = tso_request?.count;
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
        Ok(Response::new(Box::pin(responses)))
    }

    async fn is_bootstrapped(
        &self,
        _request: Request<pb::IsBootstrappedRequest>,
    ) -> RpcResult<pb::IsBootstrappedResponse> {
        let bootstrapped = self.shared.term()?.cluster().record.bootstrapped;
        Ok(Response::new(pb::IsBootstrappedResponse {
            header: self.header(),
            bootstrapped,
        }))
    }

    async fn alloc_id(&self, request: Request<pb::AllocIdRequest>) -> RpcResult<pb::AllocIdResponse> {
        self.check_full_access(&request)?;
        let count = request.into_inner().count.max(1);
        let id = self.shared.submit(|reply| Event::Alloc(count, reply)).await?;
        Ok(Response::new(pb::AllocIdResponse {
            header: self.header(),
            id,
            count,
        }))
    }

    async fn get_store(&self, request: Request<pb::GetStoreRequest>) -> RpcResult<pb::GetStoreResponse> {
        self.check_authenticated(&request)?;
        let id = request.into_inner().store_id;
        let store = self
            .shared
            .term()?
            .cluster()
            .stores
            .get(&id)
            .map(|store| store_to_wire(self, store));
        let header = match &store {
            Some(_) => self.header(),
            None => self.error_header(pb::ErrorType::Unknown, format!("there is no store {id}")),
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
    ) -> RpcResult<pb::GetAllStoresResponse> {
        self.check_authenticated(&request)?;
        let stores = self
            .shared
            .term()?
            .cluster()
            .stores
            .values()
            .map(|store| store_to_wire(self, store))
            .collect();
        Ok(Response::new(pb::GetAllStoresResponse {
            header: self.header(),
            stores,
        }))
    }

    async fn get_region(&self, request: Request<pb::GetRegionRequest>) -> RpcResult<pb::GetRegionResponse> {
        let key = &request.get_ref().region_key;
        let lookup = self.lookup(request.extensions(), &[key])?;
        let entry = lookup.region(key).await?;
        Ok(self.region_response(&lookup, entry))
    }

    async fn get_prev_region(
        &self,
        request: Request<pb::GetRegionRequest>,
    ) -> RpcResult<pb::GetRegionResponse> {
        let key = &request.get_ref().region_key;
        let lookup = self.lookup(request.extensions(), &[key])?;
        let entry = lookup.previous(key).await?;
        Ok(self.region_response(&lookup, entry))
    }

    async fn get_region_by_id(
        &self,
        request: Request<pb::GetRegionByIdRequest>,
    ) -> RpcResult<pb::GetRegionResponse> {
        let lookup = self.lookup(request.extensions(), &[])?;
        let entry = lookup.by_id(request.get_ref().region_id)?;
        Ok(self.region_response(&lookup, entry))
    }

    async fn scan_regions(
        &self,
        request: Request<pb::ScanRegionsRequest>,
    ) -> RpcResult<pb::ScanRegionsResponse> {
        let start = &request.get_ref().start_key;
        let end = &request.get_ref().end_key;
        let lookup = self.lookup(request.extensions(), &[start, end])?;
        let entries = lookup
            .scan(start, end, lookup::limit(request.get_ref().limit))
            .await?;
        let regions: Vec<pb::Region> = entries.iter().filter_map(|entry| lookup.to_wire(entry)).collect();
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
    ) -> RpcResult<pb::BatchScanRegionsResponse> {
        let ranges = &request.get_ref().ranges;
        let limit = lookup::limit(request.get_ref().limit);
        let keys: Vec<&[u8]> = ranges
            .iter()
            .flat_map(|range| [&*range.start_key, &*range.end_key])
            .collect();
        let lookup = self.lookup(request.extensions(), &keys)?;
        let mut entries: Vec<Entry> = Vec::new();
        for range in ranges {
            entries.extend(lookup.scan(&range.start_key, &range.end_key, limit).await?);
            entries.dedup_by_key(|entry| entry.region.id);
            if entries.len() >= limit {
                break;
            }
        }
        Ok(Response::new(pb::BatchScanRegionsResponse {
            header: self.header(),
            regions: entries
                .iter()
                .take(limit)
                .filter_map(|entry| lookup.to_wire(entry))
                .collect(),
        }))
    }

    async fn split_regions(
        &self,
        request: Request<pb::SplitRegionsRequest>,
    ) -> RpcResult<pb::SplitRegionsResponse> {
        let split_keys: Vec<&[u8]> = request.get_ref().split_keys.iter().map(|key| &**key).collect();
        let access = self.access(request.extensions())?;
        let lookup = self.lookup(request.extensions(), &split_keys)?;
        let keys = split_keys
            .iter()
            .map(|key| lookup.key(key))
            .collect::<Result<Vec<Bytes>, Status>>()?;
        let is_accessible = |key: &Bytes| access.allows(keys::keyspace_of(key).ok().map(|(_, id)| id));
        if !keys.iter().all(is_accessible) {
            return Err(Status::permission_denied(
                "this certificate has no access to the keyspace of this key",
            ));
        }

        // Stores perform the split, so the placement driver acts as a client of its own cluster.
        let to_status = |error: flaredb_client::Error| {
            Status::new(hearth_service::error::grpc_code(error.kind()), error.to_string())
        };
        let identity = Some(self.identity.clone());
        let pd = Pd::connect(std::slice::from_ref(&self.this_member.address), identity.clone())
            .map_err(to_status)?;
        let regions_id = Splitter::new(pd, identity).split(keys).await.map_err(to_status)?;
        Ok(Response::new(pb::SplitRegionsResponse {
            header: self.header(),
            finished_percentage: 100,
            regions_id,
        }))
    }

    /// Only checks that the regions exist. The scheduler balances all regions continuously, so there is
    /// nothing to start.
    async fn scatter_region(
        &self,
        request: Request<pb::ScatterRegionRequest>,
    ) -> RpcResult<pb::ScatterRegionResponse> {
        let lookup = self.lookup(request.extensions(), &[])?;
        let mut ids = request.get_ref().regions_id.clone();
        // A request names either a list of regions or a single region.
        if ids.is_empty() {
            ids.push(request.get_ref().region_id);
        }
        let mut failed_regions_id = Vec::new();
        for id in &ids {
            if lookup.by_id(*id)?.is_none() {
                failed_regions_id.push(*id);
            }
        }
        Ok(Response::new(pb::ScatterRegionResponse {
            header: self.header(),
            finished_percentage: ((ids.len() - failed_regions_id.len()) * 100 / ids.len()) as u64,
            failed_regions_id,
        }))
    }

    /// Returns the scheduling step that is planned for a region. TiKV calls such a step an operator.
    async fn get_operator(
        &self,
        request: Request<pb::GetOperatorRequest>,
    ) -> RpcResult<pb::GetOperatorResponse> {
        let region_id = request.get_ref().region_id;
        let is_visible_to_caller = self
            .lookup(request.extensions(), &[])?
            .by_id(region_id)?
            .is_some();
        let term = self.shared.term()?;
        let planned = term.planned(&term.cluster());

        // The plan also lists the regions whose scheduling is suspended. Only those items have a `held_s`.
        let step = planned
            .into_iter()
            .find(|step| is_visible_to_caller && step.region == region_id && step.held_s == 0);
        Ok(Response::new(match step {
            Some(step) => pb::GetOperatorResponse {
                header: self.header(),
                region_id,
                desc: step.what.into(),
                status: pb::OperatorStatus::Running.into(),
                ..Default::default()
            },
            None => pb::GetOperatorResponse {
                header: self.error_header(
                    pb::ErrorType::RegionNotFound,
                    format!("region {region_id} has no operator"),
                ),
                ..Default::default()
            },
        }))
    }

    async fn get_gc_safe_point(
        &self,
        request: Request<pb::GetGcSafePointRequest>,
    ) -> RpcResult<pb::GetGcSafePointResponse> {
        let keyspaces = gc::accessible_keyspaces(self.access(request.extensions())?);
        let safe_point = gc::safe_point(&self.shared.term()?.cluster(), keyspaces.as_deref());
        Ok(Response::new(pb::GetGcSafePointResponse {
            header: self.header(),
            safe_point,
        }))
    }

    async fn update_gc_safe_point(
        &self,
        request: Request<pb::UpdateGcSafePointRequest>,
    ) -> RpcResult<pb::UpdateGcSafePointResponse> {
        // This request cannot name a keyspace, so it applies to all that the caller may access.
        let keyspace_scope = None;
        let (_, new_safe_point) = self
            .advance(request.extensions(), keyspace_scope, request.get_ref().safe_point)
            .await?;
        Ok(Response::new(pb::UpdateGcSafePointResponse {
            header: self.header(),
            new_safe_point,
        }))
    }

    /// FlareDB keeps one safe point where TiKV has two, so this moves the same value as
    /// `advance_gc_safe_point`.
    async fn advance_txn_safe_point(
        &self,
        request: Request<pb::AdvanceTxnSafePointRequest>,
    ) -> RpcResult<pb::AdvanceTxnSafePointResponse> {
        let (_, caller, request) = request.into_parts();
        let (old, new) = self
            .advance(&caller, request.keyspace_scope, request.target)
            .await?;
        let blocker = if new < request.target {
            "a service safe point"
        } else {
            ""
        };
        Ok(Response::new(pb::AdvanceTxnSafePointResponse {
            header: self.header(),
            old_txn_safe_point: old,
            new_txn_safe_point: new,
            blocker_description: blocker.to_owned(),
        }))
    }

    async fn advance_gc_safe_point(
        &self,
        request: Request<pb::AdvanceGcSafePointRequest>,
    ) -> RpcResult<pb::AdvanceGcSafePointResponse> {
        let (_, caller, request) = request.into_parts();
        let (old, new) = self
            .advance(&caller, request.keyspace_scope, request.target)
            .await?;
        Ok(Response::new(pb::AdvanceGcSafePointResponse {
            header: self.header(),
            old_gc_safe_point: old,
            new_gc_safe_point: new,
        }))
    }

    async fn get_gc_state(
        &self,
        request: Request<pb::GetGcStateRequest>,
    ) -> RpcResult<pb::GetGcStateResponse> {
        let state = self.gc_state(request.extensions(), request.get_ref())?;
        Ok(Response::new(pb::GetGcStateResponse {
            header: self.header(),
            gc_state: Some(state),
        }))
    }

    /// Sets a service safe point, here called a barrier: GC must not pass it until its TTL ends.
    async fn update_service_gc_safe_point(
        &self,
        request: Request<pb::UpdateServiceGcSafePointRequest>,
    ) -> RpcResult<pb::UpdateServiceGcSafePointResponse> {
        let keyspaces = gc::accessible_keyspaces(self.access(request.extensions())?);
        let request = request.into_inner();
        let safe_point_request = SafePointRequest {
            keyspaces,
            ts: request.safe_point,
            now: self.shared.timestamp().await?,
        };
        let barrier = BarrierRequest {
            service: request.service_id.clone(),
            ttl_s: request.ttl,
        };
        let min_safe_point = self
            .shared
            .submit(|reply| Event::Barrier(safe_point_request, barrier, reply))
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
    async fn load_keyspace(&self, request: Request<LoadKeyspaceRequest>) -> RpcResult<LoadKeyspaceResponse> {
        if matches!(self.api, Api::V1(_)) {
            return Err(Status::failed_precondition(
                "this port serves API V1 clients; connect API V2 clients to the placement driver's main port, by default 2389",
            ));
        }
        let access = self.access(request.extensions())?;
        let name = request.into_inner().name;
        let keyspace_id = self.shared.term()?.cluster().keyspace(&name);
        // A caller without access gets the same response as for a keyspace that does not exist.
        let Some(id) = keyspace_id.filter(|id| access.allows(Some(*id))) else {
            return Ok(Response::new(LoadKeyspaceResponse {
                header: self.error_header(
                    pb::ErrorType::EntryNotFound,
                    format!("there is no keyspace `{name}`"),
                ),
                keyspace: None,
            }));
        };
        Ok(Response::new(LoadKeyspaceResponse {
            header: self.header(),
            keyspace: Some(keyspace_to_wire(name, id)),
        }))
    }

    async fn get_all_keyspaces(
        &self,
        request: Request<GetAllKeyspacesRequest>,
    ) -> RpcResult<GetAllKeyspacesResponse> {
        let access = self.access(request.extensions())?;
        let GetAllKeyspacesRequest { start_id, limit, .. } = request.into_inner();
        let all_keyspaces = self.shared.term()?.cluster().keyspaces();
        let accessible = all_keyspaces
            .into_iter()
            .filter(|(_, id)| id.0 >= start_id && access.allows(Some(*id)));
        let limit = if limit == 0 { usize::MAX } else { limit as usize };
        Ok(Response::new(GetAllKeyspacesResponse {
            header: self.header(),
            keyspaces: accessible
                .take(limit)
                .map(|(name, id)| keyspace_to_wire(name, id))
                .collect(),
        }))
    }
}
