//! Starts Kindling, the service that admits machines to the cluster, from its configuration.
//!
//! A *node name* is what users see, and can be reused. A *machine name* is the unique name in a machine's
//! certificates.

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
        // The seal key encrypts BMC passwords. It also encrypts the responses that are stored for idempotent
        // requests, because they contain join tokens.
        let sealer = Sealer::load(&config.kindling.seal_key_file).map_err(RunError::SealKey)?;
        let scope_authorizer = authorizer.clone();
        let idempotency_store = RequestStore::new(&client, REQUESTS_PREFIX, &tasks, move |parts| {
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
        let roles = layout.map(|layout| Roles::from_sets(&layout.spec.roles));
        let health = Health::new(&config.service.name);

        // A restored backup lists the machines of the cluster that it was taken from. Remove them before
        // serving, so that no client can list them and connect to their addresses. A restore requests this
        // cleanup with a marker file that is named after the restore's ID.
        let restore_id = identity.incarnation();
        let restore_marker = crate::restore::marker_path(&config.service.data_dir, restore_id, has_joined);
        tokio::select! {
            () = crate::restore::remove_lost_machines(&store, restore_marker, &machine) => {}
            () = tasks.stopping() => return Ok(()),
        }

        let own_machine = OwnMachine {
            node: config.kindling.node.clone(),
            machine,
            address,
            roles,
        };
        spawn_machine_sync(&tasks, &config, store.clone(), health.clone(), own_machine);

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
        crate::rollout::spawn_driver(app.clone(), &tasks);
        if let Some(netboot_listener) = netboot {
            let app = app.clone();
            let stop = tasks.clone();
            tasks.spawn("netboot", Kind::Critical, async move {
                netboot_listener.serve(app, stop).await;
                Ok(())
            });
        }
        let router = http::router(app, idempotency_store, health::router(health));
        let options = ServeOptions::tls(identity, ClientAuth::Optional);
        let stop = tasks.clone();
        tracing::info!(address = %listener.local_addr(), "listening");
        tasks.spawn("kindling-http", Kind::Critical, async move {
            Ok(serve(listener, router, options, stop).await?)
        });
        Ok(())
    })
}

/// Spawns the task that registers this machine, and then keeps the files of revoked and admitted machines in
/// sync with Chainfire.
fn spawn_machine_sync(tasks: &Tasks, config: &Config, store: Store, health: Health, own_machine: OwnMachine) {
    let stop = tasks.clone();
    let revoked_file = refused_file(&config.tls.ca);
    let admitted_file = config.service.data_dir.join(crate::roster::FILE);
    tasks.spawn("machines", Kind::Background, async move {
        let work = async {
            own_machine.register(&store).await;
            revocations::run(store.clone(), revoked_file, admitted_file, health).await;
        };
        tokio::select! {
            () = work => {}
            () = stop.stopping() => {}
        }
        Ok(())
    });
}

/// The machine that this server runs on.
struct OwnMachine {
    node: Name,
    machine: String,
    address: IpAddr,
    /// `None` if the node spec is not configured. An existing record then keeps its roles, and a new record
    /// gets all roles.
    roles: Option<Roles>,
}

impl OwnMachine {
    /// Creates or updates this machine's record. Retries until it succeeds.
    async fn register(&self, store: &Store) {
        loop {
            match self.try_register(store).await {
                Ok(true) => return,
                // The record changed after it was read.
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "cannot register this machine; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Creates the record if there is none, as on the cluster's first machine, which needed no token.
    /// Otherwise updates its roles and address. Returns whether registration is done.
    async fn try_register(&self, store: &Store) -> Result<bool, ApiError> {
        let Some(stored) = store.machine(&self.node).await? else {
            return store.put(&self.node, ABSENT_REVISION, &self.new_record()).await;
        };
        let mut updated = stored.value.clone();
        if let Some(roles) = &self.roles {
            updated.roles = roles.clone();
        }
        if let Stage::Joined { address, .. } = &mut updated.stage {
            *address = self.address;
        }
        // Another machine may have taken over the node name. Its record is left alone.
        let belongs_to_other_machine = stored.value.machine != self.machine;
        if belongs_to_other_machine || updated == stored.value {
            return Ok(true);
        }
        store.put(&self.node, stored.revision, &updated).await
    }

    fn new_record(&self) -> MachineRecord {
        MachineRecord {
            v: VERSION,
            creator: None,
            machine: self.machine.clone(),
            secret: None,
            roles: self.roles.clone().unwrap_or_default(),
            stage: Stage::Joined {
                // This machine sent no signing requests, so there are no keys or certificates to remember.
                keys: String::new(),
                address: self.address,
                certificates: vec![],
            },
        }
    }
}
