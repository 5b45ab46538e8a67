//! Starts a placement driver: binds its ports, joins the leader election and serves its APIs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chainfire_client::Client;
use chainfire_client::wire::etcdserverpb::cluster_server::ClusterServer;
use chainfire_client::wire::etcdserverpb::kv_server::KvServer;
use flaredb_client::wire::keyspacepb::keyspace_server::KeyspaceServer;
use flaredb_client::wire::own::databases_server::DatabasesServer;
use flaredb_client::wire::own::placement_server::PlacementServer;
use flaredb_client::wire::own::recovery_server::RecoveryServer;
use flaredb_client::wire::pdpb::pd_server::PdServer;
use flaredb_core::access::Grants;
use flaredb_core::keys::{KeyspaceId, Mode};
use hearth_service::health::{self, Health};
use hearth_service::server::{BindError, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use tonic::service::Routes;

use crate::config::Config;
use crate::databases::DatabaseService;
use crate::etcd::EtcdService;
use crate::http;
use crate::leader::Leader;
use crate::members::Member;
use crate::pd::PdService;
use crate::placement::PlacementService;
use crate::term::{Settings, Shared};
use crate::version1::Api;

/// Maximum number of concurrent connections on each port.
const MAX_CONNECTIONS: usize = 4096;
/// Maximum size of a gRPC request. The largest is the heartbeat of a store with many regions.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
const MAX_REPLICAS: usize = 7;
const MIN_DEAD_AFTER_S: u64 = 10;
/// The identity that a placement driver's certificate must have.
const PD_IDENTITY: &str = "service/flaredb-pd";

/// Why a placement driver cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The certificate cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate has the wrong identity.
    #[error("the certificate's identity is `{found}`, but a placement driver needs `{PD_IDENTITY}`")]
    Identity {
        /// The identity in the certificate.
        found: String,
    },
    /// The main port cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The configured replica count is even or out of range.
    #[error("`replicas` must be between 1 and 7, and odd; it is {0}")]
    Replicas(usize),
    /// The Chainfire client cannot be created from the configuration.
    #[error(transparent)]
    Chainfire(#[from] chainfire_client::Error),
    /// The member name cannot be serialized.
    #[error("invalid name `{0}`")]
    Name(String),
}

/// Starts a placement driver in `tasks`, and returns once it is serving. It runs until the task group stops.
///
/// # Errors
/// Returns [`ServerError`] if startup fails. Later failures are reported through the group's critical tasks.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    Box::pin(async move {
        let identity = Identity::load(&config.tls)?;
        let found = identity.local_identity().path;
        if found != PD_IDENTITY {
            return Err(ServerError::Identity { found });
        }
        let replicas = config.flaredb_pd.replicas;
        if replicas.is_multiple_of(2) || replicas > MAX_REPLICAS {
            return Err(ServerError::Replicas(replicas));
        }
        let main_port = Listener::bind_with(config.flaredb_pd.listen, config.service.address).await?;
        let txn_port = bind_v1(&config, config.flaredb_pd.v1_txn_port).await;
        let raw_port = bind_v1(&config, config.flaredb_pd.v1_raw_port).await;
        let client = Client::connect(&config.chainfire_client, Some(identity.clone()))?;
        let grants = Arc::new(configured_grants(&config));

        // Join the leader election.
        let this_member = Member {
            name: config.flaredb_pd.name.clone(),
            address: config.flaredb_pd.address(config.service.address),
            v1_txn_port: txn_port.as_ref().map(|port| port.local_addr().port()),
            v1_raw_port: raw_port.as_ref().map(|port| port.local_addr().port()),
        };
        let election_value =
            serde_json::to_string(&this_member).map_err(|_| ServerError::Name(this_member.name.clone()))?;
        let (shared, events) = Shared::new();
        let leader = Leader {
            client: client.clone(),
            shared: shared.clone(),
            value: election_value,
            settings: Settings {
                replicas,
                first_stores: config.flaredb_pd.first_stores.unwrap_or(replicas).max(1),
                dead_after: Duration::from_secs(config.flaredb_pd.dead_after_s.max(MIN_DEAD_AFTER_S)),
                merge_after: Duration::from_secs(config.flaredb_pd.merge_after_s),
            },
            gc_life: Duration::from_secs(config.flaredb_pd.gc_life_time_s.max(1)),
            address: this_member.address.clone(),
            identity: identity.clone(),
            tasks: tasks.clone(),
        };
        tasks.spawn("leader", Kind::Critical, async move {
            leader.run(events).await;
            Ok(())
        });

        // Build the services. The main port has all of them; the V1 ports have only those for TiKV clients.
        let placement = PlacementService {
            shared: shared.clone(),
            client: client.clone(),
            this_member: this_member.clone(),
            grants: grants.clone(),
        };
        let databases = DatabaseService {
            shared: shared.clone(),
            grants: grants.clone(),
            this_member: this_member.clone(),
        };
        let service = PdService {
            shared: shared.clone(),
            client,
            this_member,
            identity: identity.clone(),
            grants,
            api: Api::V2 {
                fallback: config.flaredb_pd.v1_fallback,
            },
        };
        let health = Health::new(&config.service.name);
        health.set_ready();
        let routes = client_routes(&service, &tasks)
            .await
            .add_service(RecoveryServer::new(databases.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
            .add_service(DatabasesServer::new(databases))
            .add_service(PlacementServer::new(placement).max_decoding_message_size(MAX_MESSAGE_BYTES));
        let mut ports = vec![(main_port, routes, service.clone())];
        for (port, mode) in [(txn_port, Mode::Txn), (raw_port, Mode::Raw)] {
            let Some(port) = port else { continue };
            let service = PdService {
                api: Api::V1(mode),
                ..service.clone()
            };
            ports.push((port, client_routes(&service, &tasks).await, service));
        }

        // Serve gRPC and HTTP on every port.
        let options = ServeOptions {
            plaintext_loopback: config.flaredb_pd.plaintext_loopback,
            max_connections: MAX_CONNECTIONS,
            ..ServeOptions::tls(identity, ClientAuth::Required)
        };
        let monitoring = crate::health::router(service.shared.clone(), &health);
        for (port, routes, service) in ports {
            let router = routes
                .into_axum_router()
                .merge(monitoring.clone())
                .merge(http::router(service))
                .merge(health::router(health.clone()));
            let options = options.clone();
            let stop = tasks.clone();
            tasks.spawn("port", Kind::Critical, async move {
                Ok(serve(port, router, options, stop).await?)
            });
        }
        tracing::info!(name = config.flaredb_pd.name, "placement driver started");
        Ok(())
    })
}

fn configured_grants(config: &Config) -> Grants {
    let mut grants = Grants::default();
    for grant in &config.flaredb_pd.access {
        for keyspace in &grant.keyspaces {
            grants.add(&grant.identity, KeyspaceId(*keyspace));
        }
    }
    grants
}

/// The gRPC services that TiKV clients use.
async fn client_routes(service: &PdService, tasks: &Tasks) -> Routes {
    let etcd = EtcdService(service.clone());
    Routes::new(PdServer::new(service.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(KeyspaceServer::new(service.clone()))
        .add_service(KvServer::new(etcd.clone()))
        .add_service(ClusterServer::new(etcd))
        .add_service(health::grpc("pdpb.PD", tasks).await)
}

/// Binds an optional port for API V1 clients. A failure is only logged: an upgrade adds these ports, and must
/// not take the database down on a host where one of them is already in use.
async fn bind_v1(config: &Config, port: Option<u16>) -> Option<Listener> {
    let address = SocketAddr::new(config.flaredb_pd.listen.ip(), port?);
    let listener = Listener::bind_with(address, config.service.address).await;
    listener
        .inspect_err(|error| tracing::error!(%error, cause = %error.source, "not serving this port for API V1 clients"))
        .ok()
}
