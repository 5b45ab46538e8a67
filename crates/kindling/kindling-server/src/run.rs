//! From a configuration to a running server.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use chainfire_client::Client;
use hearth_service::error::ApiError;
use hearth_service::health::{self, Health};
use hearth_service::machines::refused_file;
use hearth_service::server::{BindError, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use hearth_types::Name;
use iam_client::{Authorizer, AuthorizerConfig, StartError};

use crate::Config;
use crate::app::{App, Inner};
use crate::http;
use crate::metal::Pace;
use crate::metal::netboot::Entrance;
use crate::record::{MachineRecord, Stage, VERSION};
use crate::refused;
use crate::store::Store;

/// Pause between attempts at entering this machine.
const RETRY: Duration = Duration::from_secs(1);

/// Why the server could not start.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The port is taken.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Chainfire's addresses cannot be used.
    #[error("cannot use the addresses of Chainfire in the configuration")]
    Chainfire(#[from] chainfire_client::Error),
    /// Rights cannot be checked.
    #[error("cannot set up the checking of rights")]
    Authorizer(#[from] StartError),
    /// The machine has no address, or its certificate does not name it.
    #[error(
        "this machine has no address for others: Kindling is for clusters of several machines, which begin with \
         `hearth up --address`"
    )]
    Alone,
}

/// Serves until `tasks` stop.
///
/// # Errors
/// [`RunError`] when it cannot start.
pub async fn run(config: Config, tasks: Tasks) -> Result<(), RunError> {
    let listener = Listener::bind_with(config.kindling.listen, config.service.address).await?;
    let identity = Identity::load(&config.tls)?;
    let machine = identity.names().machine().map(str::to_owned);
    let (machine, address) = machine.zip(config.service.address).ok_or(RunError::Alone)?;

    let netboot = match &config.kindling.netboot {
        Some(netboot) => Some(Entrance::bind(netboot.listen).await?),
        None => None,
    };

    let client = Client::connect(&config.chainfire_client, Some(identity.clone()))?;
    let rights = AuthorizerConfig::new(&config.kindling.aegis_url, &config.kindling.domain);
    let authorizer = Authorizer::start(client.clone(), rights, &tasks).await?;
    let store = Store::new(client);
    let health = Health::new(&config.service.name);

    let (stop, node) = (tasks.clone(), config.kindling.node.clone());
    let (own, file, ready) = (store.clone(), refused_file(&config.tls.ca), health.clone());
    let roster = config.service.data_dir.join(crate::roster::FILE);
    tasks.spawn("machines", Kind::Background, async move {
        let work = async {
            enter(&own, &node, machine, address).await;
            refused::keep(own.clone(), file, roster, ready).await;
        };
        tokio::select! {
            () = work => {}
            () = stop.stopping() => {}
        }
        Ok(())
    });

    let app = App::new(Inner {
        store,
        authorizer,
        identity: identity.clone(),
        address: SocketAddr::new(address, config.kindling.listen.port()),
        config: config.kindling,
        releases: config.service.data_dir.join(kindling_client::release::FOLDER),
        hellos: Pace::default(),
    });
    if let Some(entrance) = netboot {
        let (app, stop) = (app.clone(), tasks.clone());
        tasks.spawn("netboot", Kind::Critical, async move {
            entrance.serve(app, stop).await;
            Ok(())
        });
    }
    let router = http::router(app, health::router(health));
    let options = ServeOptions::tls(identity, ClientAuth::Optional);
    let stop = tasks.clone();
    tracing::info!(address = %listener.local_addr(), "Kindling serves");
    tasks.spawn("kindling-http", Kind::Critical, async move {
        Ok(serve(listener, router, options, stop).await?)
    });
    Ok(())
}

/// The first machine has no record yet: it needed no token.
async fn enter(store: &Store, node: &Name, machine: String, address: IpAddr) {
    let first = MachineRecord {
        v: VERSION,
        machine,
        secret: None,
        stage: Stage::Joined {
            keys: String::new(),
            address,
            certificates: vec![],
        },
    };
    loop {
        let entered: Result<bool, ApiError> = async {
            let known = store.machine(node).await?.is_some();
            Ok(known || store.keep(node, 0, &first).await?)
        }
        .await;
        match entered {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot look this machine up; retrying"),
        }
        tokio::time::sleep(RETRY).await;
    }
}
