//! Bringing a recorder up.

use hearth_service::client::AddressError;
use hearth_service::health::{self, Health};
use hearth_service::server::{BindError, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};

use crate::config::Config;
use crate::recorder::Recorder;

/// The certificate that it needs: nobody else reaches the keyspace.
const IDENTITY: &str = "service/metrics";

/// Why a recorder cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate is of somebody else.
    #[error("the certificate's identity is `{found}`, but the metrics collector needs `{IDENTITY}`")]
    Identity {
        /// What it says.
        found: String,
    },
    /// The port is taken.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// An address to scrape cannot be used.
    #[error(transparent)]
    Address(#[from] AddressError),
}

/// Starts a recorder in the task group and returns when it serves; it goes on until the group stops.
///
/// # Errors
/// [`ServerError`] when it cannot start.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    Box::pin(async move {
        let identity = Identity::load(&config.tls)?;
        let found = identity.own().path;
        if found != IDENTITY {
            return Err(ServerError::Identity { found });
        }
        let port = Listener::bind(config.metrics.listen).await?;
        let recorder = Recorder::new(&config, identity.clone())?;
        let stop = tasks.clone();
        tasks.spawn("recorder", Kind::Critical, async move {
            recorder.run(&stop).await;
            Ok(())
        });
        let health = Health::new(&config.service.name);
        health.ready();
        let options = ServeOptions::tls(identity, ClientAuth::Required);
        let stop = tasks.clone();
        tasks.spawn("port", Kind::Critical, async move {
            Ok(serve(port, health::router(health), options, stop).await?)
        });
        Ok(())
    })
}
