//! Client of the placement driver (PD). Finds the leader and retries calls across leader changes.
//!
//! The placement driver keeps the map of regions, issues timestamps and IDs, and manages databases. Only its
//! leader serves calls; the other members respond with `Unavailable`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use flaredb_core::keys::{KeyspaceId, encode};
use flaredb_core::region::Region;
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::tls::Identity;
use hearth_types::Labels;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::wire::keyspacepb::{self, keyspace_client::KeyspaceClient};
use crate::wire::own::databases_client::DatabasesClient;
use crate::wire::own::placement_client::PlacementClient;
use crate::wire::own::{
    CancelRequest, ChangeLabelsRequest, ChangeRequest, ChangeStoreRequest, CreateRequest, Database,
    DatabaseLabels, DeleteRequest, HeartbeatReply, HeartbeatRequest, HoldRequest, JoinReply, JoinRequest,
    ListReply, ListRequest, RetireRequest, SettleReply, SettleRequest, StatusReply, StatusRequest,
    StoreChange, WaitReply, WaitRequest,
};
use crate::wire::pdpb::{self, pd_client::PdClient};
use crate::{Error, NamingError, Result, from_wire};

/// The identity that a placement driver's certificate must have.
pub(crate) const PD_IDENTITY: &str = "service/flaredb-pd";
/// Default timeout of a call, including all retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one attempt, after which the next placement driver is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a call in which the placement driver waits for the stores.
const SLOW_CALL_TIMEOUT: Duration = Duration::from_secs(70);
/// Delay before the next round, after all placement drivers have failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A client of a cluster's placement drivers. Clones share the connections.
#[derive(Clone, Debug)]
pub struct Pd(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// The configured addresses and their connections.
    endpoints: Vec<(String, Channel)>,
    /// The leader that a configured placement driver reported, if it is not among `endpoints`.
    reported_leader: Mutex<Option<(String, Channel)>>,
    identity: Option<Identity>,
    /// Index into `channels()` of the placement driver to try first.
    next_to_try: AtomicUsize,
    /// Timeout of a call, including all retries.
    call_timeout: Duration,
}

/// The error for a client that has no address of a placement driver.
fn no_address_error() -> Error {
    Error::Address(String::new())
}

/// Creates a connection to one placement driver. Without `identity`, the connection does not use TLS.
fn connection(address: &str, identity: Option<&Identity>) -> Result<Channel> {
    let uses_tls = identity.is_some();
    let options = ChannelOptions {
        expected_identity: uses_tls.then_some(PD_IDENTITY),
        ..ChannelOptions::default()
    };
    channel(address, identity, &options).map_err(|_| Error::Address(address.to_owned()))
}

/// A region and its leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub region: Region,
    /// ID of the store that leads the region, if known.
    pub leader: Option<u64>,
}

impl Pd {
    /// Creates a client of the placement drivers at these addresses. Connections are opened on first use.
    pub fn connect(endpoints: &[String], identity: Option<Identity>) -> Result<Pd> {
        Pd::with_deadline(endpoints, identity, CALL_TIMEOUT)
    }

    /// Like [`Pd::connect`], with a custom timeout for each call.
    pub fn with_deadline(endpoints: &[String], identity: Option<Identity>, deadline: Duration) -> Result<Pd> {
        if endpoints.is_empty() {
            return Err(no_address_error());
        }
        let mut connections = Vec::new();
        for address in endpoints {
            let channel = connection(address, identity.as_ref())?;
            connections.push((address.clone(), channel));
        }
        Ok(Pd(Arc::new(Inner {
            endpoints: connections,
            reported_leader: Mutex::default(),
            identity,
            next_to_try: AtomicUsize::new(0),
            call_timeout: deadline,
        })))
    }

    /// Returns connections to all placement drivers that may be the leader.
    fn channels(&self) -> Vec<Channel> {
        let leader = self
            .0
            .reported_leader
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let all = self.0.endpoints.iter().chain(leader.as_ref());
        all.map(|(_, channel)| channel.clone()).collect()
    }

    /// Asks the configured placement drivers for the leader, and uses the first response. If the leader's
    /// address is new to this client, it is remembered as the next to try, and the result is `true`.
    async fn find_leader(&self) -> bool {
        for (_, endpoint) in &self.0.endpoints {
            let mut stub = PdClient::new(endpoint.clone());
            let members = timeout(
                ATTEMPT_TIMEOUT,
                stub.get_members(pdpb::GetMembersRequest::default()),
            )
            .await;
            let Ok(Ok(members)) = members else { continue };
            let Some(address) = leader_address(members.into_inner()) else {
                return false;
            };
            let mut leader = self
                .0
                .reported_leader
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            let mut known = self.0.endpoints.iter().chain(leader.as_ref());
            let is_known = known.any(|(known_address, _)| *known_address == address);
            if is_known {
                return false;
            }
            let Ok(channel) = connection(&address, self.0.identity.as_ref()) else {
                return false;
            };
            *leader = Some((address, channel));
            // `channels()` lists the reported leader after the configured endpoints.
            let leader_index = self.0.endpoints.len();
            self.0.next_to_try.store(leader_index, Ordering::Relaxed);
            return true;
        }
        false
    }

    /// Calls the leader, retrying until the call succeeds, is rejected or times out. The call must be safe to
    /// repeat.
    pub(crate) async fn call<T, F>(&self, attempt: impl Fn(Channel) -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, Status>>,
    {
        let deadline = Instant::now() + self.0.call_timeout;
        let mut failures = 0;
        loop {
            let channels = self.channels();
            let count = channels.len().max(1);
            let index = self.0.next_to_try.load(Ordering::Relaxed) % count;
            let Some(channel) = channels.get(index) else {
                return Err(no_address_error());
            };
            let attempt_timeout = deadline
                .saturating_duration_since(Instant::now())
                .min(ATTEMPT_TIMEOUT);
            let error = match timeout(attempt_timeout, attempt(channel.clone())).await {
                Ok(Ok(response)) => return Ok(response),
                // `Error::from_status` would treat `NotFound` as transient, but a retry cannot change it.
                Ok(Err(status)) if status.code() == Code::NotFound => {
                    return Err(Error::NoKeyspace(status.message().to_owned()));
                }
                Ok(Err(status)) => match Error::from_status(&status) {
                    transient @ Error::Unavailable(_) => transient,
                    rejection => return Err(rejection),
                },
                Err(_) => Error::Unavailable("timed out".to_owned()),
            };

            // The failure may be transient, so go on with the next placement driver.
            self.0.next_to_try.store((index + 1) % count, Ordering::Relaxed);
            failures += 1;
            if Instant::now() + RETRY_INTERVAL >= deadline {
                return Err(error);
            }
            // When all have failed, ask for the leader. Pause unless that gives a new address to try.
            let is_round_complete = failures % count == 0;
            if is_round_complete {
                let found_new_leader = timeout_at(deadline, self.find_leader()).await.unwrap_or(false);
                if !found_new_leader {
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Calls the leader without retrying once a placement driver may have accepted the request.
    pub(crate) async fn call_once<T, F>(&self, attempt: impl Fn(Channel) -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, Status>>,
    {
        let mut last_error = no_address_error();
        loop {
            for endpoint in self.channels() {
                match timeout(SLOW_CALL_TIMEOUT, attempt(endpoint)).await {
                    Ok(Ok(response)) => return Ok(response),
                    // This placement driver is not the leader, or is unreachable.
                    Ok(Err(status)) if status.code() == Code::Unavailable => {
                        last_error = Error::from_status(&status)
                    }
                    Ok(Err(status)) => return Err(Error::Invalid(status.message().to_owned())),
                    Err(_) => return Err(Error::Unknown("timed out".to_owned())),
                }
            }
            let found_new_leader = self.find_leader().await;
            if !found_new_leader {
                return Err(last_error);
            }
        }
    }

    /// Creates a database and returns when it is ready for use.
    #[hearth_service::boxed]
    pub async fn create_database(&self, request: &CreateRequest) -> Result<Database> {
        Ok(self.try_create_database(request).await?)
    }

    /// Like [`Pd::create_database`], but reports a name conflict as a separate error.
    #[hearth_service::boxed]
    pub async fn try_create_database(
        &self,
        request: &CreateRequest,
    ) -> std::result::Result<Database, NamingError> {
        self.call_once(|channel| async move {
            NamingError::from_reply(DatabasesClient::new(channel).create(request.clone()).await)
        })
        .await?
    }

    /// Changes a database's quotas and access. Returns when the stores enforce the change.
    #[hearth_service::boxed]
    pub async fn change_database(&self, request: &ChangeRequest) -> Result<Database> {
        let reply = self
            .call_once(|channel| async move { DatabasesClient::new(channel).change(request.clone()).await })
            .await?;
        Ok(reply.into_inner())
    }

    /// Returns the labels of the databases that have any, by keyspace. The previous release has no such call.
    #[hearth_service::boxed]
    pub async fn database_labels(&self) -> Result<BTreeMap<u32, Labels>> {
        let reply = self
            .call(|channel| async move { DatabasesClient::new(channel).list_labels(ListRequest {}).await })
            .await?;
        let labeled = reply.into_inner().by_keyspace.into_iter();
        Ok(labeled
            .map(|(keyspace, labels)| (keyspace, validated(labels)))
            .collect())
    }

    /// Sets labels of a database, and removes those whose value is `None`. Returns the result.
    #[hearth_service::boxed]
    pub async fn change_database_labels(
        &self,
        keyspace: u32,
        patch: &BTreeMap<String, Option<String>>,
    ) -> Result<Labels> {
        let mut request = ChangeLabelsRequest {
            keyspace,
            ..ChangeLabelsRequest::default()
        };
        for (key, value) in patch.clone() {
            match value {
                Some(value) => request.set.extend([(key, value)]),
                None => request.remove.push(key),
            }
        }
        let request = &request;
        let reply = self
            .call(|channel| async move { DatabasesClient::new(channel).change_labels(request.clone()).await })
            .await?;
        Ok(validated(reply.into_inner()))
    }

    /// Protects a keyspace's old versions from garbage collection. Returns the earliest timestamp that is
    /// guaranteed to be readable. See `proto/flaredb`.
    #[hearth_service::boxed]
    pub async fn set_gc_hold(&self, request: &HoldRequest) -> Result<u64> {
        let reply = self
            .call(|channel| async move { DatabasesClient::new(channel).hold(request.clone()).await })
            .await?;
        Ok(reply.into_inner().readable_from)
    }

    /// Lists the existing databases.
    #[hearth_service::boxed]
    pub async fn databases(&self) -> Result<Vec<Database>> {
        Ok(self.database_list().await?.databases)
    }

    /// Lists the existing databases, and the ports on which API V1 clients reach them.
    #[hearth_service::boxed]
    pub async fn database_list(&self) -> Result<ListReply> {
        let reply = self
            .call(|channel| async move { DatabasesClient::new(channel).list(ListRequest {}).await })
            .await?;
        Ok(reply.into_inner())
    }

    /// Deletes a database. When this returns, no client can access it any more.
    #[hearth_service::boxed]
    pub async fn delete_database(&self, name: &str) -> Result<Database> {
        let request = DeleteRequest {
            name: name.to_owned(),
        };
        let reply = self
            .call_once(|channel| {
                let request = request.clone();
                async move { DatabasesClient::new(channel).delete(request).await }
            })
            .await?;
        Ok(reply.into_inner())
    }

    /// Looks up a keyspace's ID by name.
    #[hearth_service::boxed]
    pub async fn keyspace(&self, name: &str) -> Result<KeyspaceId> {
        let request = keyspacepb::LoadKeyspaceRequest {
            name: name.to_owned(),
            ..Default::default()
        };
        let reply = self
            .call(|channel| {
                let request = request.clone();
                async move { KeyspaceClient::new(channel).load_keyspace(request).await }
            })
            .await?
            .into_inner();
        let has_error = reply.header.as_ref().is_some_and(|header| header.error.is_some());
        let meta = match reply.keyspace {
            Some(meta) if !has_error => meta,
            _ => return Err(Error::NoKeyspace(name.to_owned())),
        };
        match meta.keyspace {
            Some(keyspacepb::keyspace_meta::Keyspace::Id(id)) => Ok(KeyspaceId(id)),
            // An absent ID stands for protobuf's default, 0, which is the ID of the default keyspace.
            None => Ok(flaredb_core::keys::DEFAULT),
        }
    }

    /// Looks up the region that contains `key`.
    #[hearth_service::boxed]
    pub async fn region(&self, key: &[u8]) -> Result<Route> {
        let request = pdpb::GetRegionRequest {
            region_key: encode(key),
            ..Default::default()
        };
        let reply = self
            .call(|channel| {
                let request = request.clone();
                async move { PdClient::new(channel).get_region(request).await }
            })
            .await?
            .into_inner();
        let Some(region) = &reply.region else {
            return Err(Error::Unavailable(
                "no region is known for the key yet".to_owned(),
            ));
        };
        route_from_wire(region, reply.leader.as_ref())
    }

    /// Looks up a region by ID. Returns `None` if it does not exist.
    #[hearth_service::boxed]
    pub async fn region_by_id(&self, id: u64) -> Result<Option<Route>> {
        let request = pdpb::GetRegionByIdRequest {
            region_id: id,
            ..Default::default()
        };
        let reply = self
            .call(|channel| {
                let request = request.clone();
                async move { PdClient::new(channel).get_region_by_id(request).await }
            })
            .await?
            .into_inner();
        match reply.region {
            None => Ok(None),
            Some(region) => route_from_wire(&region, reply.leader.as_ref()).map(Some),
        }
    }

    /// Looks up a store's address.
    #[hearth_service::boxed]
    pub async fn store_address(&self, id: u64) -> Result<String> {
        let request = pdpb::GetStoreRequest {
            store_id: id,
            ..Default::default()
        };
        let reply = self
            .call(|channel| {
                let request = request.clone();
                async move { PdClient::new(channel).get_store(request).await }
            })
            .await?
            .into_inner();
        match reply.store {
            Some(store) if !store.address.is_empty() => Ok(store.address),
            _ => Err(Error::Unavailable(format!("store {id} is not known"))),
        }
    }

    /// Allocates `count` consecutive cluster-unique IDs and returns the first.
    #[hearth_service::boxed]
    pub async fn alloc_ids(&self, count: u32) -> Result<u64> {
        let request = pdpb::AllocIdRequest {
            count,
            ..Default::default()
        };
        let reply = self
            .call(|channel| {
                let request = request.clone();
                async move { PdClient::new(channel).alloc_id(request).await }
            })
            .await?
            .into_inner();
        // The response holds the last of the IDs.
        Ok((reply.id + 1).saturating_sub(u64::from(count)))
    }

    /// Allocates a timestamp.
    #[hearth_service::boxed]
    pub async fn timestamp(&self) -> Result<u64> {
        let request = pdpb::TsoRequest {
            count: 1,
            ..Default::default()
        };
        self.call(|channel| request_timestamp(channel, request.clone()))
            .await
    }

    /// Registers a starting store. See `proto/flaredb`.
    #[hearth_service::boxed]
    pub async fn join(&self, request: &JoinRequest) -> Result<JoinReply> {
        let reply = self
            .call(|channel| async move { PlacementClient::new(channel).join(request.clone()).await })
            .await?;
        Ok(reply.into_inner())
    }

    /// Sends a store's heartbeat.
    #[hearth_service::boxed]
    pub async fn heartbeat(&self, request: &HeartbeatRequest) -> Result<HeartbeatReply> {
        let reply = self
            .call(|channel| async move { PlacementClient::new(channel).heartbeat(request.clone()).await })
            .await?;
        Ok(reply.into_inner())
    }

    /// Reports the timestamps up to which a store's regions are free of locks, and returns the safe points
    /// for garbage collection. See `proto/flaredb`.
    #[hearth_service::boxed]
    pub async fn sync_safe_points(&self, request: &SettleRequest) -> Result<SettleReply> {
        let reply = self
            .call(|channel| async move { PlacementClient::new(channel).settle(request.clone()).await })
            .await?;
        Ok(reply.into_inner())
    }

    /// Reports to the deadlock detector that a transaction waits for another one. See `proto/flaredb`.
    #[hearth_service::boxed]
    pub async fn report_lock_wait(&self, request: &WaitRequest) -> Result<WaitReply> {
        let reply = self
            .call(|channel| async move { PlacementClient::new(channel).wait(request.clone()).await })
            .await?;
        Ok(reply.into_inner())
    }

    /// Cancels the operations planned for a region, and suspends its scheduling for `hold_s` seconds.
    #[hearth_service::boxed]
    pub async fn cancel(&self, region: u64, hold_s: u32) -> Result<()> {
        let request = CancelRequest { region, hold_s };
        self.call(|channel| async move { PlacementClient::new(channel).cancel(request).await })
            .await?;
        Ok(())
    }

    /// Drains, undrains or removes a store, given by name or ID. Returns how many regions still have a
    /// replica on it.
    ///
    /// Fails with [`Error::Invalid`] if the store does not exist, too few other stores would remain, or a
    /// store to be removed is not empty yet.
    #[hearth_service::boxed]
    pub async fn change_store(&self, store: &str, change: StoreChange) -> Result<u32> {
        let request = &ChangeStoreRequest {
            store: store.to_owned(),
            change: change.into(),
        };
        let reply = self
            .call(|channel| async move { PlacementClient::new(channel).change_store(request.clone()).await })
            .await?;
        Ok(reply.into_inner().replicas)
    }

    /// Drains the stores of a node that leaves the cluster, and returns how many regions still depend on the
    /// node.
    #[hearth_service::boxed]
    pub async fn retire(&self, request: &RetireRequest) -> Result<u32> {
        let reply = self
            .call(|channel| async move {
                match PlacementClient::new(channel).retire(request.clone()).await {
                    // The status is replaced to give the user a message that says what to do.
                    Err(status) if status.code() == Code::Unimplemented => Err(Status::invalid_argument(
                        "the placement driver runs an earlier release; finish the upgrade first",
                    )),
                    reply => reply,
                }
            })
            .await?;
        Ok(reply.into_inner().regions)
    }

    /// Returns the placement driver's view of the cluster.
    #[hearth_service::boxed]
    pub async fn status(&self) -> Result<StatusReply> {
        let reply = self
            .call(|channel| async move { PlacementClient::new(channel).status(StatusRequest {}).await })
            .await?;
        Ok(reply.into_inner())
    }
}

/// Returns the `host:port` of the leader, if the response names one.
fn leader_address(members: pdpb::GetMembersResponse) -> Option<String> {
    let leader = members.leader?;
    let url = leader.client_urls.first()?;
    Some(url.trim_start_matches("http://").to_owned())
}

/// Requests one timestamp. The protocol has only a streaming call for this, so a stream of one request is
/// sent.
pub(crate) async fn request_timestamp(
    channel: Channel,
    request: pdpb::TsoRequest,
) -> std::result::Result<u64, Status> {
    let stream = futures::stream::iter([request]);
    let mut replies = PdClient::new(channel).tso(stream).await?.into_inner();
    let stamp = replies.message().await?.and_then(|reply| reply.timestamp);
    let stamp = stamp.ok_or_else(|| Status::unavailable("the stream of timestamps ended"))?;
    let to_unsigned = |n: i64| u64::try_from(n).unwrap_or(0);
    Ok(flaredb_core::tso::compose(
        to_unsigned(stamp.physical),
        to_unsigned(stamp.logical),
    ))
}

fn route_from_wire(
    region: &crate::wire::metapb::Region,
    leader: Option<&crate::wire::metapb::Peer>,
) -> Result<Route> {
    let region = from_wire(region).map_err(|e| Error::Invalid(e.to_string()))?;
    // Store ID 0 means that the leader is unknown.
    let leader = leader.map(|peer| peer.store_id).filter(|id| *id != 0);
    Ok(Route { region, leader })
}

/// Returns the start key of the following region, or `None` if this region is the last.
pub(crate) fn next_start(route: &Route) -> Option<Bytes> {
    let is_last_region = route.region.end.is_empty();
    if is_last_region {
        return None;
    }
    Some(route.region.end.clone())
}

/// Converts labels that the placement driver has validated.
fn validated(labels: DatabaseLabels) -> Labels {
    Labels::try_from(BTreeMap::from_iter(labels.labels)).unwrap_or_default()
}
