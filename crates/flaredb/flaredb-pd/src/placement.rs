//! The `Placement` gRPC service (`proto/flaredb`), which stores and the operator call.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chainfire_client::Client;
use flaredb_client::wire::own::placement_server::Placement;
use flaredb_client::wire::own::{
    CancelReply, CancelRequest, ChangeStoreReply, ChangeStoreRequest, HeartbeatReply, HeartbeatRequest,
    JoinReply, JoinRequest, KeyspaceStatus, RegionStatus, RetireReply, RetireRequest, SettleReply,
    SettleRequest, StatusReply, StatusRequest, StoreStatus, WaitReply, WaitRequest, Waiting,
};
use flaredb_core::access::{Access, Grants};
use flaredb_core::deadlock::Wait;
use hearth_service::clock::now_ms;
use hearth_service::tls::PeerIdentity;
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::event::Event;
use crate::members::Member;
use crate::pd::access;
use crate::term::Shared;

/// The identity in the stores' certificates.
const STORE_IDENTITY: &str = "service/flaredb";
/// The identity of the service that removes nodes from the cluster.
const KINDLING_IDENTITY: &str = "service/kindling";

pub(crate) struct PlacementService {
    pub(crate) shared: Shared,
    pub(crate) client: Client,
    pub(crate) this_member: Member,
    pub(crate) grants: Arc<Grants>,
}

pub(crate) fn check_store<T>(request: &Request<T>) -> Result<(), Status> {
    match request.extensions().get::<PeerIdentity>() {
        Some(identity) if identity.path == STORE_IDENTITY => Ok(()),
        _ => Err(Status::permission_denied("only stores may call this")),
    }
}

impl PlacementService {
    fn check_operator<T>(&self, request: &Request<T>) -> Result<(), Status> {
        if access(&self.shared, &self.grants, request)? != Access::All {
            return Err(Status::permission_denied("only the operator may do this"));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Placement for PlacementService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        check_store(&request)?;
        let request = request.into_inner();
        let reply = self.shared.submit(|reply| Event::Join(request, reply)).await?;
        Ok(Response::new(reply))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatReply>, Status> {
        check_store(&request)?;
        let request = Box::new(request.into_inner());
        let reply = self
            .shared
            .submit(|reply| Event::Heartbeat(request, reply))
            .await?;
        Ok(Response::new(reply))
    }

    /// Starts a store's round of garbage collection. The store reports how far its regions are settled (free
    /// of old locks), and receives the safe points.
    async fn settle(&self, request: Request<SettleRequest>) -> Result<Response<SettleReply>, Status> {
        check_store(&request)?;
        let request = request.into_inner();
        let now = self.shared.timestamp().await?;
        let reply = self
            .shared
            .submit(|reply| Event::Settle(request, now, reply))
            .await?;
        Ok(Response::new(reply))
    }

    /// Detects deadlocks. A store reports that one transaction waits for another's lock. If that wait would
    /// close a cycle, the reply lists the cycle; otherwise the reply is empty.
    async fn wait(&self, request: Request<WaitRequest>) -> Result<Response<WaitReply>, Status> {
        check_store(&request)?;
        let report = request.into_inner().wait;
        let report = report.ok_or_else(|| Status::invalid_argument("nobody waits"))?;
        let term = self.shared.term()?;
        let mut waits = term.waits();
        // A holder of 0 means that the transaction is no longer waiting.
        if report.holder == 0 {
            waits.remove_waiter(report.waiter);
            return Ok(Response::new(WaitReply::default()));
        }
        let wait = Wait {
            waiter: report.waiter,
            holder: report.holder,
            key: report.key,
        };
        let cycle = waits.add(wait, now_ms()).unwrap_or_default();
        let cycle = cycle.into_iter().map(|wait| Waiting {
            waiter: wait.waiter,
            holder: wait.holder,
            key: wait.key,
        });
        Ok(Response::new(WaitReply {
            circle: cycle.collect(),
        }))
    }

    async fn change_store(
        &self,
        request: Request<ChangeStoreRequest>,
    ) -> Result<Response<ChangeStoreReply>, Status> {
        self.check_operator(&request)?;
        let request = request.into_inner();
        let reply = self
            .shared
            .submit(|reply| Event::ChangeStore(request, reply))
            .await?;
        Ok(Response::new(reply))
    }

    /// Drains and removes the stores of a machine that leaves the cluster.
    async fn retire(&self, request: Request<RetireRequest>) -> Result<Response<RetireReply>, Status> {
        let identity = request.extensions().get::<PeerIdentity>();
        let is_kindling = identity.is_some_and(|identity| identity.path == KINDLING_IDENTITY);
        if !is_kindling {
            self.check_operator(&request)?;
        }
        let request = request.into_inner();
        self.hand_over_if_removed(&request).await?;
        Ok(Response::new(
            self.shared.submit(|reply| Event::Retire(request, reply)).await?,
        ))
    }

    /// Cancels a region's planned steps by suspending its scheduling for `hold_s` seconds.
    async fn cancel(&self, request: Request<CancelRequest>) -> Result<Response<CancelReply>, Status> {
        self.check_operator(&request)?;
        let request = request.into_inner();
        let term = self.shared.term()?;
        let mut cluster = term.cluster();
        if cluster.regions.get(request.region).is_none() {
            let message = format!("there is no region {}", request.region);
            return Err(Status::invalid_argument(message));
        }
        let now = Instant::now();
        cluster.suspended_regions.retain(|_, until| *until > now);
        let until = now + Duration::from_secs(request.hold_s.into());
        cluster.suspended_regions.insert(request.region, until);
        Ok(Response::new(CancelReply {}))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        if access(&self.shared, &self.grants, &request)? != Access::All {
            return Err(Status::permission_denied(
                "only stores and the operator may call this",
            ));
        }
        let term = self.shared.term()?;
        let cluster = term.cluster();
        let stores = cluster.stores.values().map(|store| StoreStatus {
            store: store.record.id,
            name: store.record.name.clone(),
            address: store.record.address.clone(),
            zone: store.record.zone.clone(),
            draining: store.record.draining,
            silent_s: store
                .last_heartbeat
                .map(|received_at| received_at.elapsed().as_secs()),
            leaders: cluster.leaders(store.record.id),
            replicas: store.replicas,
            used_bytes: store.used_bytes,
            available_bytes: store.available_bytes,
            load: cluster.load(store.record.id),
        });
        let regions = cluster.regions.iter().map(|entry| RegionStatus {
            region: Bytes::from(entry.region.encode_to_vec()),
            leader: entry.leader,
            keys: entry.keys,
            bytes: entry.bytes,
            load: entry.load,
        });
        let now_ms = now_ms();
        let keyspaces = cluster.keyspaces().into_iter().map(|(name, id)| {
            let barrier = cluster.earliest_barrier(Some(id), now_ms);
            KeyspaceStatus {
                id: id.0,
                name,
                safe_point: cluster.safe_point(id),
                settled: cluster.collectable(id),
                held_by: barrier.map(|record| record.service.clone()).unwrap_or_default(),
            }
        });
        Ok(Response::new(StatusReply {
            cluster: cluster.record.id,
            bootstrapped: cluster.record.bootstrapped,
            stores: stores.collect(),
            regions: regions.collect(),
            keyspaces: keyspaces.collect(),
            leader: self.this_member.name.clone(),
            planned: term.planned(&cluster),
        }))
    }
}
