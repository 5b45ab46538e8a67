//! Starts a Kindling server from its configuration.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use chainfire_client::Client;
use hearth_api::RequestStore;
use hearth_node::Layout;
use hearth_seal::{KeyFileError, Sealer};
use hearth_service::error::ApiError;
use hearth_service::health::{self, Health};
use hearth_service::machines::refused_file;
use hearth_service::server::{BindError, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use hearth_types::Name;
use iam_client::{Authorizer, AuthorizerConfig, StartError};

use crate::Config;
use crate::app::{App, Inner};
use crate::http;
use crate::metal::RegistrationLimiter;
use crate::metal::netboot::NetbootListener;
use crate::record::{MachineRecord, Stage, VERSION};
use crate::revocations;
use crate::roles::Roles;
use crate::store::{ABSENT_REVISION, REQUESTS_PREFIX, Store};

/// Delay between attempts to write this machine's own record.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why the server could not start.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// A listen address cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The Chainfire endpoints are invalid.
    #[error("invalid Chainfire endpoints in the configuration")]
    Chainfire(#[from] chainfire_client::Error),
    /// The authorizer failed to start.
    #[error("cannot start the authorizer")]
    Authorizer(#[from] StartError),
    /// The seal key is unreadable.
    #[error("cannot read `kindling.seal_key_file`")]
    SealKey(#[source] KeyFileError),
    /// The node spec is unreadable.
    #[error(transparent)]
    Spec(#[from] hearth_node::NodeError),
    /// The machine has no cluster address, or its certificate contains no machine name.
    #[error(
        "this node has no cluster address; Kindling runs only in multi-machine clusters, created with \
         `hearth up --address`"
    )]
    NoClusterAddress,
}

/// Starts the server, which runs until `tasks` are stopped.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<RunError> {
    Box::pin(async move {
        let listener = Listener::bind_with(config.kindling.listen, config.service.address).await?;
        let identity = Identity::load(&config.tls)?;
        let machine = identity.names().machine().map(str::to_owned);
        let (Some(machine), Some(address)) = (machine, config.service.address) else {
            return Err(RunError::NoClusterAddress);
        };

        // A restore drill is a trial copy of the cluster, and must not boot the real machines.
        let netboot = match &config.kindling.netboot {
            Some(netboot) if !identity.is_drill() => Some(NetbootListener::bind(netboot.listen).await?),
            _ => None,
        };

        let client = Client::connect(&config.chainfire_client, Some(identity.clone()))?;
        let authorizer_config = AuthorizerConfig::new(&config.kindling.aegis_url, &config.kindling.domain);
        let authorizer = Authorizer::start(client.clone(), authorizer_config, &tasks).await?;
        let store = Store::new(&client);
        // This key encrypts BMC passwords, and idempotency records, whose responses contain join tokens.
        let sealer = Sealer::load(&config.kindling.seal_key_file).map_err(RunError::SealKey)?;
        let scope_authorizer = authorizer.clone();
        let requests = RequestStore::new(&client, REQUESTS_PREFIX, &tasks, move |parts| {
            scope_authorizer.caller_scope(parts)
        })
        .sealed(sealer.keyring().first());

        // The layout contains the node spec, which says whether this node joined a cluster, and in which
        // roles.
        let layout = match config.kindling.node_dir.as_deref() {
            Some(node_dir) => Some(Layout::load(node_dir)?),
            None => None,
        };
        let has_joined = layout.as_ref().is_some_and(|layout| layout.spec.joined);
        let restore_marker =
            crate::restore::marker_path(&config.service.data_dir, identity.incarnation(), has_joined);
        let roles = layout.map(|layout| Roles::from_sets(&layout.spec.roles));
        let health = Health::new(&config.service.name);

        // A restored backup lists the machines of the cluster that it was taken from. Remove them before
        // serving, so that no client can list them and connect to their addresses.
        tokio::select! {
            () = crate::restore::remove_lost_machines(&store, restore_marker, &machine) => {}
            () = tasks.stopping() => return Ok(()),
        }

        // Register this machine, and then keep the files of revoked and admitted machines in sync.
        let stop = tasks.clone();
        let node = config.kindling.node.clone();
        let task_store = store.clone();
        let revoked_file = refused_file(&config.tls.ca);
        let task_health = health.clone();
        let roster_file = config.service.data_dir.join(crate::roster::FILE);
        tasks.spawn("machines", Kind::Background, async move {
            let work = async {
                register(&task_store, &node, machine, address, roles).await;
                revocations::run(task_store.clone(), revoked_file, roster_file, task_health).await;
            };
            tokio::select! {
                () = work => {}
                () = stop.stopping() => {}
            }
            Ok(())
        });

        // Serve the API and, if it is enabled, network boot.
        let app = App::new(Inner {
            store,
            authorizer,
            identity: identity.clone(),
            address: SocketAddr::new(address, config.kindling.listen.port()),
            config: config.kindling,
            releases_dir: config
                .service
                .data_dir
                .join(kindling_client::release::RELEASES_DIR),
            registration_limiter: RegistrationLimiter::default(),
            bmcs: crate::bmc::Bmcs::new(&client, sealer, &tasks, identity.is_drill()),
        });
        if let Some(netboot_listener) = netboot {
            let app = app.clone();
            let stop = tasks.clone();
            tasks.spawn("netboot", Kind::Critical, async move {
                netboot_listener.serve(app, stop).await;
                Ok(())
            });
        }
        let router = http::router(app, requests, health::router(health));
        let options = ServeOptions::tls(identity, ClientAuth::Optional);
        let stop = tasks.clone();
        tracing::info!(address = %listener.local_addr(), "listening");
        tasks.spawn("kindling-http", Kind::Critical, async move {
            Ok(serve(listener, router, options, stop).await?)
        });
        Ok(())
    })
}

/// Creates this machine's record if there is none, as on the cluster's first machine, which needed no token.
/// Otherwise updates the record's roles and address, unless it belongs to another machine. Retries until it
/// succeeds.
///
/// `roles` is `None` if the node spec is not configured. An existing record then keeps its roles, and a new
/// record gets all roles.
async fn register(store: &Store, node: &Name, machine: String, address: IpAddr, roles: Option<Roles>) {
    let initial_record = MachineRecord {
        v: VERSION,
        creator: None,
        machine,
        secret: None,
        roles: roles.clone().unwrap_or_default(),
        stage: Stage::Joined {
            // This machine sent no signing requests, so there are no keys or certificates to remember.
            keys: String::new(),
            address,
            certificates: vec![],
        },
    };
    loop {
        match try_register(store, node, &initial_record, address, roles.as_ref()).await {
            Ok(true) => return,
            // The record changed after it was read.
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot register this machine; retrying"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// One attempt of [`register`]. Returns `false` if the conditional write failed.
async fn try_register(
    store: &Store,
    node: &Name,
    initial_record: &MachineRecord,
    address: IpAddr,
    roles: Option<&Roles>,
) -> Result<bool, ApiError> {
    let Some(stored) = store.machine(node).await? else {
        return store.put(node, ABSENT_REVISION, initial_record).await;
    };
    let mut updated = stored.value.clone();
    if let Some(roles) = roles {
        updated.roles = roles.clone();
    }
    if let Stage::Joined {
        address: recorded, ..
    } = &mut updated.stage
    {
        *recorded = address;
    }
    let belongs_to_other_machine = updated.machine != initial_record.machine;
    if belongs_to_other_machine || updated == stored.value {
        return Ok(true);
    }
    store.put(node, stored.revision, &updated).await
}
