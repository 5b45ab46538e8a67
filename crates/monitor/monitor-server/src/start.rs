//! Starts the monitor from its configuration.

use std::time::Duration;

use axum::Router;
use chainfire_client::Client;
use hearth_api::RequestStore;
use hearth_service::clock::next_tick;
use hearth_service::server::{BindError, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use iam_client::{Authorizer, AuthorizerConfig, StartError};

use crate::app::App;
use crate::background::spawn_until_stop;
use crate::notifications::{self, Notifier};
use crate::peers::{self, Node};
use crate::{Config, api};

/// Interval for refreshing the cached list of machines, which is used while Chainfire is down.
const MEMBERS_PERIOD: Duration = Duration::from_secs(10);

/// An error in starting a monitor.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The port is in use.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// A Chainfire endpoint is invalid.
    #[error(transparent)]
    Chainfire(#[from] chainfire_client::Error),
    /// The issuer or the domain is missing.
    #[error(transparent)]
    Authorizer(#[from] StartError),
}

/// Starts the monitor in the task group, and returns once it is listening.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<ServerError> {
    Box::pin(async move {
        let settings = config.monitor;
        let listener = Listener::bind_with(settings.listen, config.service.address).await?;
        let identity = Identity::load(&config.tls)?;
        let chainfire = Client::connect(&config.chainfire_client, Some(identity.clone()))?;
        let policy = AuthorizerConfig::new(&settings.aegis_url, &settings.domain);
        let authorizer = Authorizer::start(chainfire.clone(), policy, &tasks).await?;

        let seal_key = settings.node_dir.join("pki/seal.key");
        let is_restore_drill = identity.is_drill();
        let notifier = Notifier::open(&chainfire, seal_key, &config.service.data_dir, is_restore_drill);
        let node = Node::new(settings.node_dir, &identity);
        // Only a node in a cluster of several machines has an address of its own.
        let is_multi_machine = config.service.address.is_some();
        if is_multi_machine {
            spawn_until_stop(&tasks, "member cache", cache_members(node.clone()));
        }

        // The request store records responses for idempotent retries.
        let scope_authorizer = authorizer.clone();
        let mut requests =
            RequestStore::new(&chainfire, "/aegis/monitor/v1/requests/", &tasks, move |parts| {
                scope_authorizer.caller_scope(parts)
            });
        // The monitor must start even without the seal key, so that it can report the key as missing.
        if let Ok(sealer) = notifier.store.sealer() {
            requests = requests.sealed(&sealer.derive_key("monitor requests"));
        }

        let internal_routes =
            peers::router(node.clone(), &config.service.name).merge(notifier.peer_router(node.clone()));
        let app = App::new(node, authorizer, notifier);
        notifications::spawn(&app, &tasks);
        let router = api::api().into_router(app, requests, internal_routes);
        spawn_server(listener, router, identity, &tasks);
        Ok(())
    })
}

async fn cache_members(node: Node) {
    loop {
        if let Ok(probe) = node.probe() {
            // Fetching the list updates its cache on disk.
            probe.members().await;
        }
        next_tick(MEMBERS_PERIOD).await;
    }
}

pub(crate) fn spawn_server(listener: Listener, router: Router, identity: Identity, tasks: &Tasks) {
    tracing::info!(address = %listener.local_addr(), "listening");
    let options = ServeOptions::tls(identity, ClientAuth::Optional);
    let stop = tasks.clone();
    tasks.spawn("port", Kind::Critical, async move {
        Ok(serve(listener, router, options, stop).await?)
    });
}
