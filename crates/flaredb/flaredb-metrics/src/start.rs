//! Recorder startup.

use hearth_service::client::AddressError;
use hearth_service::health::{self, Health};
use hearth_service::server::{BindError, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};

use crate::config::Config;
use crate::recorder::Recorder;

/// The identity that the recorder's certificate must have in order to access the `metrics` keyspace.
const IDENTITY: &str = "service/metrics";

/// An error that prevents the recorder from starting.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate is for another identity.
    #[error("the certificate's identity is `{found}`, but the metrics collector needs `{IDENTITY}`")]
    Identity {
        /// The identity in the certificate.
        found: String,
    },
    /// The listen address cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The address of a scrape target is invalid.
    #[error(transparent)]
    Address(#[from] AddressError),
}

/// Starts a recorder in `tasks` and returns once it is serving. It runs until the task group stops.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    Box::pin(async move {
        let identity = Identity::load(&config.tls)?;
        let found = identity.local_identity().path;
        if found != IDENTITY {
            return Err(ServerError::Identity { found });
        }
        let listener = Listener::bind(config.metrics.listen).await?;
        let recorder = Recorder::new(&config, identity.clone())?;
        let stop = tasks.clone();
        tasks.spawn("recorder", Kind::Critical, async move {
            recorder.run(&stop).await;
            Ok(())
        });
        let health = Health::new(&config.service.name);
        health.set_ready();
        let options = ServeOptions::tls(identity, ClientAuth::Required);
        let stop = tasks.clone();
        tasks.spawn("port", Kind::Critical, async move {
            Ok(serve(listener, health::router(health), options, stop).await?)
        });
        Ok(())
    })
}
