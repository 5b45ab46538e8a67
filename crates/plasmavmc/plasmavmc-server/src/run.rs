//! Builds the server's components from its configuration and starts serving.
//!
//! Chainfire is the cluster's key-value store, and Aegis is its identity service. The hub is the server's
//! endpoint for node agents.

use std::path::PathBuf;

use chainfire_client::Client;
use hearth_service::fail_points::FailPoints;
use hearth_service::health::Health;
use hearth_service::server::{BindError, Listener, ServeOptions};
use hearth_service::tasks::{RoleFuture, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use iam_client::{Authorizer, AuthorizerConfig, StartError};
use plasmavmc_backups::{Repositories, cluster};
use plasmavmc_hub::config::{Config, PlasmaConfig};
use plasmavmc_hub::image_replication::ImageReplicator;
use plasmavmc_hub::images::ImageFiles;
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_hub::{Endpoints, Hub};
use plasmavmc_store::Store;
use plasmavmc_vms::App;

use crate::http;

/// An error that prevents the server from starting or stops it.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The listen address cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The TLS certificate cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The Chainfire endpoints are invalid.
    #[error("invalid Chainfire endpoints in the configuration")]
    Chainfire(#[from] chainfire_client::Error),
    /// The authorizer failed to start.
    #[error("cannot set up authorization")]
    Authorizer(#[from] StartError),
    /// The image directory cannot be opened.
    #[error("cannot use the image directory in `{}`", path.display())]
    Images {
        /// The server's data directory.
        path: PathBuf,
        source: std::io::Error,
    },
    /// The records cannot be prepared for `hearth cluster restore`.
    #[error("cannot continue the cluster restore")]
    Restore(#[source] hearth_service::error::ApiError),
    #[error("the listener failed")]
    Serve(#[source] std::io::Error),
}

/// The server's dependencies. [`run`] builds them from the configuration; tests supply their own.
#[derive(Debug)]
pub struct ServerParts {
    /// The name of this process, as shown to agents.
    pub name: String,
    /// The data directory, which holds the images.
    pub data_dir: PathBuf,
    /// The server's TLS identity.
    pub identity: Identity,
    pub chainfire: Client,
    pub authorizer: Authorizer,
    pub config: PlasmaConfig,
    /// Fail points at which tests interrupt the server.
    pub fail_points: FailPoints,
    /// The address at which other hosts reach this one, if one is configured.
    pub address: Option<std::net::IpAddr>,
    /// The URL of Aegis on this host. If `None`, the public URL from `config` is used.
    pub local_aegis_url: Option<String>,
}

/// Runs the server until `tasks` stop.
///
/// # Errors
/// Fails if the server cannot start.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<RunError> {
    Box::pin(async move {
        // Bind first, so that a port conflict is reported before anything else starts.
        let listener = Listener::bind_with(config.plasmavmc.listen, config.service.address).await?;
        let identity = Identity::load(&config.tls)?;
        let chainfire = Client::connect(&config.chainfire_client, Some(identity.clone()))?;
        let authorizer_config = AuthorizerConfig::new(&config.plasmavmc.aegis_url, &config.plasmavmc.domain);
        let authorizer = Authorizer::start(chainfire.clone(), authorizer_config, &tasks).await?;
        let fail_points = FailPoints::from_data_dir(&config.service.data_dir);
        let parts = ServerParts {
            name: config.service.name,
            data_dir: config.service.data_dir,
            identity,
            chainfire,
            authorizer,
            config: config.plasmavmc,
            address: config.service.address,
            // The process renews its certificate at Aegis, so this setting holds the URL of Aegis.
            local_aegis_url: config.service.renew_certificate_at,
            fail_points,
        };
        serve(parts, listener, tasks).await
    })
}

/// Serves on an already bound listener until `tasks` stop.
///
/// # Errors
/// Fails if the image directory cannot be opened, a cluster restore cannot continue, or the listener fails.
pub async fn serve(parts: ServerParts, listener: Listener, tasks: Tasks) -> Result<(), RunError> {
    let ServerParts {
        name,
        data_dir,
        identity,
        chainfire,
        authorizer,
        config,
        fail_points,
        address,
        local_aegis_url,
    } = parts;

    let endpoints = Endpoints {
        identity: identity.clone(),
        aegis_url: local_aegis_url.unwrap_or_else(|| config.aegis_url.clone()),
        address: address.map(|ip| (ip, listener.local_addr().port()).into()),
    };
    let store = Store::new(chainfire.clone(), fail_points, tasks.clone())
        .with_release_stopped_vms(config.release_stopped_vms);
    // The incarnation identifies the restore that created this cluster, if there was one.
    let incarnation = identity.incarnation();
    let repositories = Repositories::new(config.seal_key_file.clone(), &data_dir, incarnation);

    // After a cluster restore, the records must be adapted before any agent can connect.
    Box::pin(cluster::restore::prepare(&store, &repositories, &data_dir))
        .await
        .map_err(RunError::Restore)?;

    // Build the components that agents use: the images and the hub.
    let images = ImageFiles::open(&data_dir, config.image_limits())
        .await
        .map_err(|source| RunError::Images {
            path: data_dir,
            source,
        })?;
    let image_replicator = ImageReplicator {
        store: store.clone(),
        files: images.clone(),
        identity: identity.clone(),
        address: endpoints.address.unwrap_or_else(|| listener.local_addr()),
    };
    let hub = Hub::new(
        store.clone(),
        authorizer.clone(),
        image_replicator.clone(),
        config.clone(),
        name.clone(),
        endpoints,
        tasks.clone(),
    );
    let health = Health::new(&name);
    health.register(|registry| hub.metrics().register(registry));

    // Build the state that handlers and background tasks share. `Backups` wraps `App`, and adds the backup
    // repositories.
    let nodes = NodeCache::new(config.policy());
    let app = App::new(
        store,
        authorizer,
        images,
        hub.clone(),
        nodes,
        config,
        tasks.clone(),
    );
    let app = plasmavmc_backups::Backups::new(app, repositories);
    crate::background::spawn(&app, &image_replicator);

    // Besides the REST API, the listener serves the agents, the health probes, the project calls of Aegis,
    // the backup directories for the other servers, and the health report for the monitor.
    let extra_routes = hub
        .routes()
        .merge(hearth_service::health::router(health.clone()))
        .merge(iam_client::projects::service::router(app.clone()))
        .merge(plasmavmc_backups::remote::router(app.clone()))
        .merge(crate::health::router(app.clone()));
    let router = http::router(app, &chainfire, extra_routes);
    health.set_ready();
    tracing::info!(address = %listener.local_addr(), "PlasmaVMC is listening");
    let options = ServeOptions::tls(identity, ClientAuth::Optional);
    hearth_service::server::serve(listener, router, options, tasks)
        .await
        .map_err(RunError::Serve)
}
