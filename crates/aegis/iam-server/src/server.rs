//! Startup of the process of Aegis, the identity service: binds the port, opens the store, spawns the
//! background tasks and then serves requests. The store is in Chainfire, the cluster's key-value store.
//!
//! The *revocation snapshot* is a local file from which Aegis learns, after a restore of the store, what has
//! been revoked since the backup. The *seal key* encrypts the secrets in the store.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flaredb_client::{IAM, Pd, Raw};
use hearth_api::RequestStore;
use hearth_seal::{KeyFileError, Sealer};
use hearth_service::config::TlsConfig;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::health::{self, Health};
use hearth_service::pki::{Authority, write_private};
use hearth_service::server::{BindError, Listener, ServeOptions, serve};
use hearth_service::tasks::{Kind, RoleFuture, Tasks, chain};
use hearth_service::tls::{ClientAuth, Identity, TlsError};
use hearth_types::Backoff;
use iam_app::store::{ChainfireStore, Store, StoreError};
use iam_app::{Aegis, KeyFiles, RevocationSnapshotFile, Secrets, Settings, SetupError};
use iam_authn::token::MAX_LIFETIME_S;
use iam_client::{Authorizer, AuthorizerConfig, StartError, certs};

use crate::{Config, api};

/// Chainfire prefix under which `hearth-api` stores idempotency records and locks.
const REQUEST_STORE_PREFIX: &str = "/aegis/v1/requests/";
/// How often expired records, such as sessions and device codes, are deleted.
const SWEEP_PERIOD: Duration = Duration::from_secs(60);
/// How often signing keys and identity providers are reloaded and the revocation snapshot is written.
const REFRESH_PERIOD: Duration = Duration::from_secs(10);
/// Delay before a failed store access at startup, or a failed readiness check, is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a starting process waits for the store.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// An error that prevents Aegis from starting.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Seal(#[from] KeyFileError),
    /// The CA certificate cannot be read.
    #[error("cannot read `{path}`")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("invalid Chainfire endpoints")]
    Chainfire(#[from] chainfire_client::Error),
    #[error("invalid `aegis.audit_pd`")]
    FlareDb(#[from] flaredb_client::Error),
    #[error(transparent)]
    Authorizer(#[from] StartError),
    /// Initializing a new cluster, or loading the state of an existing one, failed.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// Detecting or repairing a store that was restored from a backup failed.
    #[error("cannot check whether Chainfire was restored from a backup")]
    RestoreCheck(#[source] ApiError),
    /// A configuration value is invalid.
    #[error("`{key}` is {value}; it must be {expected}")]
    Config {
        key: &'static str,
        value: String,
        expected: &'static str,
    },
}

fn read_file(path: &Path) -> Result<String, RunError> {
    std::fs::read_to_string(path).map_err(|source| RunError::Read {
        path: path.to_owned(),
        source,
    })
}

fn settings(config: &Config, identity: &Identity) -> Result<Settings, RunError> {
    let lifetime = config.aegis.access_token_lifetime_s;
    if !(10..=MAX_LIFETIME_S).contains(&lifetime) {
        return Err(RunError::Config {
            key: "aegis.access_token_lifetime_s",
            value: lifetime.to_string(),
            expected: "between 10 and 600",
        });
    }

    let public_url = config.aegis.public_url.trim_end_matches('/');
    if !public_url.starts_with("https://") {
        return Err(RunError::Config {
            key: "aegis.public_url",
            value: public_url.to_owned(),
            expected: "a URL that begins with https://",
        });
    }

    // If FlareDB, the cluster's database, is configured, older audit records are archived there. A client
    // reaches FlareDB through its placement drivers (PD).
    let placement_drivers = config.aegis.audit_pd.as_slice();
    let audit_database = if placement_drivers.is_empty() {
        None
    } else {
        let pd = Pd::connect(placement_drivers, Some(identity.clone()))?;
        let keyspace = IAM;
        Some(Raw::new(pd, Some(identity.clone()), keyspace))
    };

    Ok(Settings {
        // Identifies the restore that created this cluster; `None` if the cluster was never restored.
        incarnation: identity.incarnation(),
        audit_database,
        public_url: public_url.to_owned(),
        public_address: config.aegis.public_address,
        console_url: config
            .aegis
            .console_url
            .as_ref()
            .map(|url| url.trim_end_matches('/').to_owned()),
        domain: config.aegis.domain.clone(),
        access_token_lifetime_s: lifetime,
        audit_keep_days: config.aegis.audit_keep_days,
    })
}

/// Starts Aegis, which runs until `tasks` stop. Returns once the port is bound, the store is open and
/// requests are being served.
pub fn run(config: Config, tasks: Tasks) -> RoleFuture<RunError> {
    Box::pin(async move {
        let identity = Identity::load(&config.tls)?;
        let settings = settings(&config, &identity)?;
        let listener = Listener::bind_with(config.aegis.listen, config.service.address).await?;
        let secrets = load_secrets(&config)?;

        // Open the store.
        let client = chainfire_client::Client::connect(&config.chainfire_client, Some(identity.clone()))?;
        let authorizer_config = AuthorizerConfig::new(&settings.public_url, &settings.domain).for_aegis();
        let authorizer = Authorizer::start(client.clone(), authorizer_config, &tasks).await?;
        let requests = open_request_store(&client, authorizer.clone(), &secrets, &tasks);
        let store = Store::Chainfire(ChainfireStore::new(client.clone(), secrets.sealer.clone()));
        let key_files = sync_key_files(&config, &identity, &store).await;
        let aegis = open_with_retry(store, authorizer, settings, &secrets, &tasks).await?;
        aegis.set_key_files(key_files);
        let aegis = aegis.with_address(config.service.address);

        // Repair the store if it was restored from a backup. Without a usable revocation snapshot, the repair
        // falls back to the CA in this node's own files.
        let fallback_authority = local_authority(&secrets);
        let mut revocation_snapshot =
            RevocationSnapshotFile::new(&config.service.data_dir, fallback_authority);
        drop(secrets);
        // The issuer of tokens is the public URL. A cluster that was renamed may still accept its old issuer.
        let previous_issuer = config
            .aegis
            .previous_public_url
            .as_deref()
            .map(|url| url.trim_end_matches('/'));
        initial_refresh(&aegis, &mut revocation_snapshot, previous_issuer, &tasks).await?;

        if let Err(error) = update_ca_key_file(&aegis, &config.aegis.ca_key).await {
            tracing::warn!(error = %chain(&error), "cannot store the CA key; retrying later");
        }

        // Start the background tasks.
        let health = Health::new(&config.service.name);
        health.register(|registry| aegis.metrics().register(registry));
        spawn_readiness_task(&aegis, &health, &tasks);
        spawn_maintenance_tasks(&aegis, &config, &identity, &client, revocation_snapshot, &tasks);

        // Serve requests.
        let router = api::router(aegis, requests, health::router(health));
        let options = ServeOptions::tls(identity, ClientAuth::Optional);
        let stop = tasks.clone();
        tracing::info!(address = %listener.local_addr(), "aegis is listening");
        tasks.spawn("aegis-http", Kind::Critical, async move {
            Ok(serve(listener, router, options, stop).await?)
        });
        Ok(())
    })
}

/// Opens the store of responses to requests that have an idempotency key. The responses are kept apart by
/// caller, and are encrypted because they may contain secrets.
fn open_request_store(
    client: &chainfire_client::Client,
    authorizer: Authorizer,
    secrets: &Secrets,
    tasks: &Tasks,
) -> RequestStore {
    let requests = RequestStore::new(client, REQUEST_STORE_PREFIX, tasks, move |parts| {
        authorizer.caller_scope(parts)
    });
    requests.sealed(&secrets.sealer.derive_key("idempotency records"))
}

/// Loads the CA from this node's own files. Returns `None` if the key is missing or the CA cannot be loaded.
fn local_authority(secrets: &Secrets) -> Option<Authority> {
    let key = secrets.ca_key.as_ref()?;
    Authority::load(&secrets.ca_cert, key).ok()
}

fn spawn_maintenance_tasks(
    aegis: &Aegis,
    config: &Config,
    identity: &Identity,
    client: &chainfire_client::Client,
    revocation_snapshot: RevocationSnapshotFile,
    tasks: &Tasks,
) {
    crate::user_tasks::spawn(aegis, tasks);
    crate::key_tasks::spawn(aegis, hearth_service::grants::revoked_file(&config.tls.ca), tasks);
    crate::project_tasks::spawn(aegis, identity, &config.aegis.project_services, tasks);
    spawn_sweep_task(aegis, tasks);
    crate::audit_tasks::spawn(aegis, client, config.aegis.audit_max_records, tasks);
    // A drill is a trial restore of a cluster. It sends no logout tokens, because the applications' sessions
    // belong to the original cluster.
    if !identity.is_drill() {
        spawn_logout_task(aegis, tasks);
    }
    spawn_refresh_task(aegis, revocation_snapshot, config.aegis.ca_key.clone(), tasks);
    spawn_certificate_renewers(config, identity, tasks);
}

fn load_secrets(config: &Config) -> Result<Secrets, RunError> {
    Ok(Secrets {
        sealer: Arc::new(Sealer::load(&config.aegis.seal_key_file)?),
        ca_cert: read_file(&config.tls.ca)?,
        // Only the cluster's first start needs these two files. Setup reports an error if they are
        // missing then.
        ca_key: std::fs::read_to_string(&config.aegis.ca_key).ok(),
        bootstrap_token: std::fs::read_to_string(&config.aegis.bootstrap_token_file).ok(),
    })
}

/// Spawns the tasks that renew Aegis's own certificate and, if this node has it, the certificate that root
/// uses in a shell. They call Aegis's renewal endpoint, as every other service does.
fn spawn_certificate_renewers(config: &Config, identity: &Identity, tasks: &Tasks) {
    let url = local_url(config.aegis.listen);
    certs::spawn_renewer(identity.clone(), &config.service.name, &url, tasks);
    if let Some(root_identity) = root_shell_identity(config) {
        certs::spawn_renewer(root_identity, "shell", &url, tasks);
    }
}

/// Returns this server's own URL. The public URL may lead to another replica, which may be down.
fn local_url(listen: SocketAddr) -> String {
    let ip = if listen.ip().is_unspecified() {
        IpAddr::V4(Ipv4Addr::LOCALHOST)
    } else {
        listen.ip()
    };
    format!("https://{}", SocketAddr::new(ip, listen.port()))
}

/// Fetches any seal key that was introduced while this node was joining, and returns the handle for later
/// updates of the key files. A failure is only logged: if a key is missing, opening the store fails next.
async fn sync_key_files(config: &Config, identity: &Identity, store: &Store) -> KeyFiles {
    // Other servers reach this one at this address. A single-machine cluster has no such address.
    let address = config
        .service
        .address
        .map(|ip| SocketAddr::new(ip, config.aegis.listen.port()));
    let files = KeyFiles {
        seal_key: config.aegis.seal_key_file.clone(),
        identity: identity.clone(),
        url: address.map(|address| format!("https://{address}")),
    };
    if let Err(error) = files.sync(store).await {
        tracing::warn!(error = %chain(&error), "cannot check for a new seal key");
    }
    files
}

/// Opens the store, waiting for Chainfire as long as a cluster may take to elect its first leader.
async fn open_with_retry(
    store: Store,
    authorizer: Authorizer,
    settings: Settings,
    secrets: &Secrets,
    tasks: &Tasks,
) -> Result<Aegis, SetupError> {
    let started_at = Instant::now();
    loop {
        match Aegis::open(store.clone(), authorizer.clone(), settings.clone(), secrets).await {
            Err(SetupError::Store(error @ (StoreError::Chainfire(_) | StoreError::Unknown(_))))
                if started_at.elapsed() < STARTUP_TIMEOUT && !tasks.is_stopping() =>
            {
                tracing::warn!(error = %chain(&error), "waiting for Chainfire");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            other => return other,
        }
    }
}

/// Reports the server as ready while its policy snapshot is fresh enough to authorize writes.
fn spawn_readiness_task(aegis: &Aegis, health: &Health, tasks: &Tasks) {
    let aegis = aegis.clone();
    let health = health.clone();
    let stop = tasks.clone();
    tasks.spawn("aegis-readiness", Kind::Background, async move {
        loop {
            let age = aegis.authorizer().staleness();
            // How much longer the policy stays fresh. `None` if it is too old already, or was never loaded.
            let fresh_for = age.and_then(|age| iam_client::MAX_STALE_MUTATION.checked_sub(age));
            let until_next_check = match fresh_for {
                Some(fresh_for) => {
                    health.set_ready();
                    fresh_for
                }
                None => {
                    health.set_not_ready("the policy snapshot is too old; is Chainfire available?");
                    RETRY_INTERVAL
                }
            };
            tokio::select! {
                () = tokio::time::sleep(until_next_check) => {}
                () = stop.stopping() => return Ok(()),
            }
        }
    });
}

/// Loads the identity that root's shell on the first node uses, or returns `None` if this node has no such
/// files. They are stored next to the CA key. Aegis renews the certificate because it belongs to no process.
fn root_shell_identity(config: &Config) -> Option<Identity> {
    let sibling_path = |name| config.aegis.ca_key.with_file_name(name);
    let files = TlsConfig {
        ca: config.tls.ca.clone(),
        cert: sibling_path("root.crt"),
        key: sibling_path("root.key"),
    };
    // Complete or discard a renewal that a crash has interrupted.
    certs::recover(&files).ok()?;
    Identity::load(&files).ok()
}

/// Reloads the signing keys and identity providers, repairs a restored store, updates the revocation snapshot
/// and publishes the issuer.
async fn refresh_state(
    aegis: &Aegis,
    revocation_snapshot: &mut RevocationSnapshotFile,
    previous_issuer: Option<&str>,
) -> Result<(), ApiError> {
    aegis.sync_signing_keys().await?;
    aegis.refresh_providers().await?;
    aegis.sync_revocation_snapshot(revocation_snapshot).await?;
    // This must come last: repairing a restored store would delete the issuer record again.
    aegis
        .publish_issuer(previous_issuer, hearth_service::clock::now_s())
        .await
}

/// Runs the first refresh, with retries. It must succeed before requests are served, because a restored store
/// may contain revoked credentials and permissions until it is repaired.
async fn initial_refresh(
    aegis: &Aegis,
    revocation_snapshot: &mut RevocationSnapshotFile,
    previous_issuer: Option<&str>,
    tasks: &Tasks,
) -> Result<(), RunError> {
    let started_at = Instant::now();
    let mut backoff = Backoff::new(RETRY_INTERVAL, Duration::MAX);
    loop {
        match refresh_state(aegis, revocation_snapshot, previous_issuer).await {
            Err(error)
                if matches!(error.kind, ErrorKind::Conflict | ErrorKind::Unavailable)
                    && started_at.elapsed() < STARTUP_TIMEOUT
                    && !tasks.is_stopping() =>
            {
                // Back off, so that one of several competing replicas can finish.
                tokio::time::sleep(backoff.next_delay()).await;
            }
            other => return other.map_err(RunError::RestoreCheck),
        }
    }
}

/// Writes the private key and the cross-certificates of the signing CA to `key_file`.
///
/// Every control-plane node uses this file to renew certificates that expired while the whole cluster was
/// off. The file exposes nothing new: Chainfire holds the same key, and the node's seal key decrypts it.
async fn update_ca_key_file(aegis: &Aegis, key_file: &Path) -> Result<(), ApiError> {
    let key_in_file = std::fs::read_to_string(key_file).unwrap_or_default();
    let (authority, _trust_bundle) = aegis.signing_authority().await?;
    let trusted_certs_file = key_file.with_extension("crt");
    let trusted_certs = std::fs::read_to_string(trusted_certs_file).unwrap_or_default();
    let is_up_to_date = key_in_file == authority.key_file();
    // During a CA rotation, the file keeps the old key until this node trusts the new CA.
    let node_trusts_authority = trusted_certs.contains(authority.cert_pem());
    if is_up_to_date || !node_trusts_authority {
        return Ok(());
    }
    write_private(key_file, authority.key_file().as_bytes())
        .map_err(|error| ApiError::internal("writing the CA key", error))
}

fn spawn_refresh_task(
    aegis: &Aegis,
    mut revocation_snapshot: RevocationSnapshotFile,
    ca_key_file: PathBuf,
    tasks: &Tasks,
) {
    let aegis = aegis.clone();
    let stop = tasks.clone();
    tasks.spawn("aegis-tend", Kind::Background, async move {
        loop {
            // Wait for one period, or until shutdown. At shutdown there is one last refresh, because a
            // restore starts by stopping the servers and needs a current revocation snapshot.
            let is_stopping = tokio::time::timeout(REFRESH_PERIOD, stop.stopping()).await.is_ok();
            if is_stopping {
                // After writing a large snapshot, the file pauses its writes for a while. End that pause,
                // because this is the last chance to write.
                revocation_snapshot.end_pause();
            }

            // Only the first refresh, at startup, publishes a previous issuer.
            let previous_issuer = None;
            let refresh_result = refresh_state(&aegis, &mut revocation_snapshot, previous_issuer).await;
            let ca_key_result = update_ca_key_file(&aegis, &ca_key_file).await;
            if let Err(error) = refresh_result.and(ca_key_result) {
                tracing::warn!(error = %chain(&error), "cannot refresh keys, issuers or the revocation snapshot; retrying later");
            }
            if is_stopping {
                return Ok(());
            }
        }
    });
}

fn spawn_sweep_task(aegis: &Aegis, tasks: &Tasks) {
    let aegis = aegis.clone();
    let stop = tasks.clone();
    tasks.spawn("aegis-sweep", Kind::Background, async move {
        loop {
            tokio::select! {
                () = tokio::time::sleep(SWEEP_PERIOD) => {}
                () = stop.stopping() => return Ok(()),
            }
            match aegis.sweep().await {
                Ok(0) => {}
                Ok(swept) => tracing::debug!(swept, "ended sessions and devices are gone"),
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "cannot remove expired sessions; retrying later")
                }
            }
        }
    });
}

/// Spawns the task that tells applications about ended sessions (OpenID Connect back-channel logout).
fn spawn_logout_task(aegis: &Aegis, tasks: &Tasks) {
    let aegis = aegis.clone();
    let stop = tasks.clone();
    tasks.spawn("aegis-logouts", Kind::Background, async move {
        loop {
            tokio::select! {
                () = aegis.next_logout_scan() => {}
                () = stop.stopping() => return Ok(()),
            }
            if let Err(error) = aegis.send_logout_tokens().await {
                tracing::warn!(error = %chain(&error), "cannot send logout tokens; retrying later");
            }
        }
    });
}
