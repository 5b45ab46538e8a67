//! Bringing a placement driver up: the port, then the election and the services.

use std::sync::Arc;
use std::time::Duration;

use chainfire_client::Client;
use chainfire_client::wire::etcdserverpb::kv_server::KvServer;
use flaredb_client::wire::keyspacepb::keyspace_server::KeyspaceServer;
use flaredb_client::wire::own::databases_server::DatabasesServer;
use flaredb_client::wire::own::placement_server::PlacementServer;
use flaredb_client::wire::own::recovery_server::RecoveryServer;
use flaredb_client::wire::pdpb::pd_server::PdServer;
use flaredb_core::access::Grants;
use flaredb_core::keys::KeyspaceId;
use hearth_service::health::{self, Health};
use hearth_service::server::{BindError, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use tonic::service::Routes;

use crate::config::Config;
use crate::databases::DatabaseService;
use crate::etcd::EtcdService;
use crate::http;
use crate::leader::{Leader, Shared};
use crate::pd::{Member, PdService};
use crate::placement::PlacementService;
use crate::plan::Settings;

/// Connections at once.
const MAX_CONNECTIONS: usize = 4096;
/// Largest message, bytes: the heart-beat of a store with many regions.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
/// The certificate that it needs.
const PD_IDENTITY: &str = "service/flaredb-pd";

/// Why a placement driver cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate is of somebody else.
    #[error("the certificate's identity is `{found}`, but a placement driver needs `{PD_IDENTITY}`")]
    Identity {
        /// What it says.
        found: String,
    },
    /// The port is taken.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The configuration cannot work.
    #[error("`replicas` must be between 1 and 7, and odd; it is {0}")]
    Replicas(usize),
    /// An address of Chainfire cannot be used.
    #[error(transparent)]
    Chainfire(#[from] chainfire_client::Error),
    /// The name cannot be written down.
    #[error("invalid name `{0}`")]
    Name(String),
}

/// Starts a placement driver in the task group and returns when it serves; it goes on until the group stops.
///
/// # Errors
/// [`ServerError`] when it cannot start. What goes wrong later is the failure of a critical task of the group.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    Box::pin(async move {
        let identity = Identity::load(&config.tls)?;
        let found = identity.own().path;
        if found != PD_IDENTITY {
            return Err(ServerError::Identity { found });
        }
        let replicas = config.flaredb_pd.replicas;
        if replicas.is_multiple_of(2) || replicas > 7 {
            return Err(ServerError::Replicas(replicas));
        }
        let port = Listener::bind_with(config.flaredb_pd.listen, config.service.address).await?;
        let client = Client::connect(&config.chainfire_client, Some(identity.clone()))?;
        let mut grants = Grants::default();
        for grant in &config.flaredb_pd.access {
            for keyspace in &grant.keyspaces {
                grants.add(&grant.identity, KeyspaceId(*keyspace));
            }
        }
        let grants = Arc::new(grants);
        let own = Member {
            name: config.flaredb_pd.name.clone(),
            address: config.flaredb_pd.address(config.service.address),
        };
        let value = serde_json::to_string(&own).map_err(|_| ServerError::Name(own.name.clone()))?;
        let (shared, events) = Shared::new();
        let leader = Leader {
            client: client.clone(),
            shared: shared.clone(),
            value,
            settings: Settings {
                replicas,
                first_stores: config.flaredb_pd.first_stores.unwrap_or(replicas).max(1),
                dead_after: Duration::from_secs(config.flaredb_pd.dead_after_s.max(10)),
                merge_after: Duration::from_secs(config.flaredb_pd.merge_after_s),
            },
            gc_life: Duration::from_secs(config.flaredb_pd.gc_life_time_s.max(1)),
            address: own.address.clone(),
            identity: identity.clone(),
            tasks: tasks.clone(),
        };
        tasks.spawn("leader", Kind::Critical, async move {
            leader.run(events).await;
            Ok(())
        });
        let placement = PlacementService {
            shared: shared.clone(),
            own: own.name.clone(),
            grants: grants.clone(),
        };
        let databases = DatabaseService {
            shared: shared.clone(),
            grants: grants.clone(),
        };
        let etcd = EtcdService {
            shared: shared.clone(),
            grants: grants.clone(),
        };
        let service = PdService {
            shared: shared.clone(),
            client,
            own,
            grants: grants.clone(),
        };
        let health = Health::new(&config.service.name);
        health.ready();
        let routes = Routes::new(PdServer::new(service.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
            .add_service(KeyspaceServer::new(service))
            .add_service(RecoveryServer::new(databases.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
            .add_service(DatabasesServer::new(databases))
            .add_service(KvServer::new(etcd))
            .add_service(health::grpc("pdpb.PD", &tasks).await)
            .add_service(PlacementServer::new(placement).max_decoding_message_size(MAX_MESSAGE_BYTES));
        let router = routes
            .into_axum_router()
            .merge(crate::health::router(shared.clone(), &health))
            .merge(http::router(shared, grants))
            .merge(health::router(health));
        let options = ServeOptions {
            plaintext_loopback: config.flaredb_pd.plaintext_loopback,
            max_connections: MAX_CONNECTIONS,
            ..ServeOptions::tls(identity, ClientAuth::Required)
        };
        let stop = tasks.clone();
        tasks.spawn("port", Kind::Critical, async move {
            Ok(serve(port, router, options, stop).await?)
        });
        tracing::info!(name = config.flaredb_pd.name, "placement driver started");
        Ok(())
    })
}
