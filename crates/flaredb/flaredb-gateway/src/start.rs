//! Gateway startup.

use std::sync::Arc;

use chainfire_client::Client;
use flaredb_client::gateway::IDENTITY;
use flaredb_client::{DEFAULT, Pd, Raw};
use hearth_service::health::{self, Health};
use hearth_service::server::{BindError, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use iam_client::{Authorizer, AuthorizerConfig, StartError};

use crate::app::App;
use crate::catalog::Catalog;
use crate::config::Config;
use crate::http;

/// An error that prevents the gateway from starting.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate is for another identity.
    #[error("the certificate's identity is `{0}`, but a gateway needs `{IDENTITY}`")]
    Identity(String),
    /// The listen address cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// A Chainfire address is invalid.
    #[error(transparent)]
    Chainfire(#[from] chainfire_client::Error),
    /// A placement driver address is invalid.
    #[error(transparent)]
    Pd(#[from] flaredb_client::Error),
    /// The issuer or the domain is missing.
    #[error(transparent)]
    Authorizer(#[from] StartError),
}

/// Starts a gateway in `tasks` and returns once it is serving. It runs until the task group stops.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    Box::pin(async move {
        let identity = Identity::load(&config.tls)?;
        let settings = &config.flaredb_gateway;
        if identity.local_identity().path != IDENTITY {
            return Err(ServerError::Identity(identity.local_identity().path));
        }
        let listener = Listener::bind_with(settings.listen, config.service.address).await?;
        let pd = Pd::connect(&settings.pd, Some(identity.clone()))?;
        let chainfire = Client::connect(&config.chainfire_client, Some(identity.clone()))?;
        let authorizer_config = AuthorizerConfig::new(&settings.aegis_url, &settings.domain);
        let app = App {
            authorizer: Authorizer::start(chainfire.clone(), authorizer_config, &tasks).await?,
            chainfire: chainfire.clone(),
            admission: Arc::default(),
            catalog: Arc::new(Catalog::new(Raw::new(pd, Some(identity.clone()), DEFAULT))),
            public_pd: config.public_pd().into(),
        };
        let health = Health::new(&config.service.name);
        health.set_ready();
        let extra_routes =
            health::router(health.clone()).merge(iam_client::projects::service::router(app.clone()));
        let router = http::router(app, &chainfire, &tasks, extra_routes);
        let router = crate::metrics::count_requests(router, &health);
        let options = ServeOptions::tls(identity, ClientAuth::Optional);
        let stop = tasks.clone();
        tasks.spawn("port", Kind::Critical, async move {
            Ok(serve(listener, router, options, stop).await?)
        });
        Ok(())
    })
}
