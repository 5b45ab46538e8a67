//! CLI contexts. A context holds the cluster that commands talk to and the user's session. Contexts are
//! stored in `~/.config/hearth/config.toml` (or `$HEARTH_CONFIG`).
//!
//! The services are Aegis (identity), PlasmaVMC (VMs), FlashDNS, FlareDB (databases), Kindling (cluster
//! membership) and the monitor. A cluster's API address is a proxy that serves all of them on one port.
//!
//! Access tokens are refreshed before they expire. Refresh tokens rotate, so a command takes a file lock and
//! rereads the file before it refreshes. Otherwise two concurrent commands could invalidate each other's
//! session. A token that a server rejects early is replaced in [`renewal`].

mod discovery;
mod endpoints;
mod environment;
mod refresh;
mod renewal;
mod saved;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use flaredb_client::gateway::GatewayClient;
use flashdns_client::DnsClient;
use futures::FutureExt;
use futures::future::BoxFuture;
use hearth_disk::durable;
use hearth_service::format::{self, Format};
use hearth_types::{ErrorKind, Name};
use iam_client::wire::SIGN_IN_TOO_OLD;
use iam_client::{AegisClient, DEFAULT_AUDIENCE, Session};
use kindling_client::KindlingClient;
use monitor_client::MonitorClient;
use monitor_core::facts::EndpointFacts;
use plasmavmc_client::{PlasmaClient, TokenProvider};
use serde::{Deserialize, Serialize};

pub(crate) use self::discovery::{Discovery, discover, system_trust_store};
use self::endpoints::Endpoints;
pub(crate) use self::endpoints::{Service, read_ca};
use self::environment::Environment;
use crate::failure::fail;

const FORMAT: Format = Format::new("the context file", 1);

/// The contents of the context file.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Contexts {
    /// Name of the context to use when none is specified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    current: Option<String>,
    #[serde(default)]
    contexts: BTreeMap<String, Settings>,
}

/// The settings of one context: a cluster and a session.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Settings {
    /// Base URL of Aegis. If `plasmavmc` is the same, it is the cluster's API address and serves every service.
    pub(crate) aegis: String,
    /// Base URL of PlasmaVMC.
    pub(crate) plasmavmc: String,
    /// Base URL of FlashDNS's API; Aegis's host with port 8081 when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) flashdns: Option<String>,
    /// Base URL of FlareDB's gateway; Aegis's host with port 8448 when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) flaredb: Option<String>,
    /// The trusted CA certificates: the cluster's, or the system's trust store.
    pub(crate) ca: PathBuf,
    /// The default project.
    pub(crate) project: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) session: Option<Session>,
}

/// The context that a command uses. It gives access to the context file and creates API clients.
#[derive(Clone)]
pub(crate) struct Context {
    /// The context file.
    path: PathBuf,
    /// The name that the user asked for, if any.
    name: Option<String>,
    /// The name in effect: `name`, or else the file's current context. It is fixed at first use, so that
    /// `hearth context use` does not redirect a running command.
    selected: Arc<Mutex<Option<String>>>,
    environment: Environment,
    idempotency_key: Option<String>,
    refresh_lock: Arc<tokio::sync::Mutex<()>>,
    /// The nodes to send requests to. They are resolved at first use, and again if the cluster changes.
    endpoints: Arc<tokio::sync::Mutex<Option<Arc<Endpoints>>>>,
}

impl Context {
    pub(crate) fn new(name: Option<String>) -> Context {
        Context {
            path: config_path(),
            selected: Arc::new(Mutex::new(name.clone())),
            name,
            environment: Environment::default(),
            idempotency_key: None,
            refresh_lock: Arc::default(),
            endpoints: Arc::default(),
        }
    }

    /// Returns a context whose clients send this key with every mutating request. Token refreshes never carry
    /// it.
    pub(crate) fn with_idempotency_key(self, idempotency_key: Option<String>) -> Context {
        Context {
            idempotency_key,
            ..self
        }
    }

    /// Returns a context in which `HEARTH_URL`, `HEARTH_API_KEY` and `HEARTH_CA_FILE` override the saved
    /// settings.
    pub(crate) fn with_environment(self) -> Context {
        Context {
            environment: Environment::read(),
            ..self
        }
    }

    /// Whether environment variables specify the cluster or the credential.
    pub(crate) const fn is_from_environment(&self) -> bool {
        self.environment.url.is_some() || self.environment.api_key.is_some()
    }

    fn apply_idempotency_key<C>(&self, client: C, with_key: impl FnOnce(C, &str) -> C) -> C {
        match &self.idempotency_key {
            Some(key) => with_key(client, key),
            None => client,
        }
    }

    async fn endpoints(&self, settings: &Settings) -> Result<Arc<Endpoints>> {
        let mut cached = self.endpoints.lock().await;
        if let Some(endpoints) = cached.as_ref()
            && endpoints.is_for_cluster(settings)
        {
            return Ok(endpoints.clone());
        }
        let node_cache = self.selected_side_file("nodes")?;
        let endpoints = Arc::new(Endpoints::resolve(settings, &node_cache).await?);
        *cached = Some(endpoints.clone());
        Ok(endpoints)
    }

    /// Stores the discovery result of `hearth login`, replacing any earlier one.
    pub(crate) fn save_discovery(&self, settings: &Settings, discovery: Option<&Discovery>) -> Result<()> {
        endpoints::save_discovery(settings, discovery, &self.selected_side_file("nodes")?)
    }

    /// Whether any context trusts this CA file.
    pub(crate) fn has_ca(&self, ca: &std::path::Path) -> bool {
        self.read()
            .is_ok_and(|file| file.contexts.values().any(|settings| settings.ca == ca))
    }

    /// Returns an unauthenticated Aegis client.
    pub(crate) async fn anonymous_aegis(&self, settings: &Settings) -> Result<AegisClient> {
        let endpoints = self.endpoints(settings).await?;
        Ok(AegisClient::new(
            &endpoints.urls(settings, Service::Aegis),
            &endpoints.ca,
        )?)
    }

    /// Returns an Aegis client with this token and the command's idempotency key.
    pub(crate) async fn aegis_with_token(&self, token: &str) -> Result<AegisClient> {
        let client = self.anonymous_aegis(&self.settings()?).await?.with_token(token);
        Ok(self.apply_idempotency_key(client, |client, key| client.with_idempotency_key(key)))
    }

    /// Returns a service's comma-separated URLs, and the file of trusted CAs.
    async fn urls_and_ca(&self, service: Service) -> Result<(String, PathBuf)> {
        let settings = self.settings()?;
        let endpoints = self.endpoints(&settings).await?;
        Ok((endpoints.urls(&settings, service), endpoints.ca.clone()))
    }

    fn read(&self) -> Result<Contexts> {
        match fs::read_to_string(&self.path) {
            Ok(text) => {
                FORMAT.check_toml(&self.path, &text)?;
                format::parse_toml(&text).with_context(|| {
                    format!(
                        "the file `{}` is not valid; correct it or move it away",
                        self.path.display()
                    )
                })
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Contexts::default()),
            Err(error) => Err(error).with_context(|| format!("cannot read `{}`", self.path.display())),
        }
    }

    /// Returns the selected context's name. The first call fixes it for the rest of the command.
    fn selected_name_in(&self, file: &Contexts) -> String {
        let mut selected = self.selected.lock().unwrap_or_else(PoisonError::into_inner);
        let name = selected.get_or_insert_with(|| {
            let current = file.current.as_deref();
            current.unwrap_or(saved::DEFAULT_CONTEXT_NAME).to_owned()
        });
        name.clone()
    }

    pub(crate) fn settings(&self) -> Result<Settings> {
        self.environment.apply(|| self.saved_settings())
    }

    fn saved_settings(&self) -> Result<Settings> {
        let file = self.read()?;
        let name = self.selected_name_in(&file);
        let mut settings = file.contexts.get(&name).cloned().ok_or_else(|| {
            fail(
                ErrorKind::Unauthenticated,
                format!("there is no context `{name}` in `{}`", self.path.display()),
                if file.contexts.is_empty() {
                    "start a cluster with `hearth up`, or sign in to one with `hearth login --url https://HOST:8440`"
                } else {
                    "select one of `hearth context list` with `hearth context use NAME`, or create one with `hearth login --url URL`"
                },
            )
        })?;

        // Sign-in saves a copy of the CA, which stands in for the original file if that has been deleted.
        let ca_copy = self.side_file(&name, "ca");
        if !settings.ca.exists() && ca_copy.exists() {
            settings.ca = ca_copy;
        }
        Ok(settings)
    }

    /// Saves the settings of the selected context.
    pub(crate) fn save(&self, settings: &Settings) -> Result<()> {
        let _lock = self.lock()?;
        self.store(settings)
    }

    /// Marks the access token as expired, so that the next request refreshes it. Call this when the token has
    /// been invalidated.
    pub(crate) fn invalidate_access_token(&self) -> Result<()> {
        if self.environment.api_key.is_some() {
            return Ok(());
        }
        let _lock = self.lock()?;
        let mut settings = self.settings()?;
        // A session without a refresh token holds an API key, which remains valid.
        if let Some(session) = &mut settings.session
            && session.refresh_token.is_some()
        {
            session.expires_at = 0;
        }
        self.store(&settings)
    }

    /// Writes the settings of the selected context. The caller must hold the file lock.
    fn store(&self, settings: &Settings) -> Result<()> {
        let mut file = self.read()?;
        let name = self.selected_name_in(&file);
        let mut settings = settings.clone();
        // `settings.ca` may be `HEARTH_CA_FILE` or the saved copy of the CA. Neither must replace the stored
        // path.
        if let Some(saved) = file.contexts.get(&name) {
            settings.ca.clone_from(&saved.ca);
        }
        file.contexts.insert(name, settings);
        self.write(&file)
    }

    fn write(&self, file: &Contexts) -> Result<()> {
        let text = toml::to_string(file).context("cannot write the context file")?;
        Ok(hearth_service::pki::write_private(&self.path, text.as_bytes())?)
    }

    fn lock(&self) -> Result<File> {
        if let Some(dir) = self.path.parent() {
            durable::create_dir_all(dir, durable::DEFAULT_DIR_MODE)
                .with_context(|| format!("cannot create `{}`", dir.display()))?;
        }
        let path = self.path.with_added_extension("lock");
        let file = File::options().create(true).read(true).append(true).open(&path);
        let file = file.with_context(|| format!("cannot open `{}`", path.display()))?;
        file.lock()
            .with_context(|| format!("cannot lock `{}`", path.display()))?;
        Ok(file)
    }

    /// Returns an access token, refreshing it first if it is about to expire.
    pub(crate) async fn access_token(&self) -> Result<String> {
        let settings = self.settings()?;
        if let Some(session) = &settings.session
            && !session.needs_refresh(SystemTime::now())
        {
            return Ok(session.access_token.clone());
        }
        let rejected_token = None;
        self.refresh(rejected_token).await
    }

    /// Returns the saved access token, after a refresh if it is about to expire or is `rejected_token`.
    async fn refresh(&self, rejected_token: Option<&str>) -> Result<String> {
        let sign_in_error =
            |reason: &str| fail(ErrorKind::Unauthenticated, reason, "sign in with `hearth login`");
        // The mutex serializes the requests of one command, and the file lock serializes commands. The
        // session is reread under both, because another request may have refreshed it in the meantime.
        let _refresh_guard = self.refresh_lock.lock().await;
        let _lock = self.lock()?;
        let mut settings = self.settings()?;
        let Some(session) = settings.session.clone() else {
            return Err(sign_in_error("you are not signed in"));
        };
        let is_rejected = rejected_token == Some(session.access_token.as_str());
        if !is_rejected && !session.needs_refresh(SystemTime::now()) {
            return Ok(session.access_token);
        }

        let Some(refresh_token) = session.refresh_token else {
            return Err(sign_in_error("the session has expired"));
        };
        let client = self.anonymous_aegis(&settings).await?;
        let tokens = match refresh::with_retries(&client, &refresh_token, DEFAULT_AUDIENCE).await {
            Ok(tokens) => tokens,
            Err(iam_client::ClientError::OAuth { error, .. }) if error == "invalid_grant" => {
                return Err(sign_in_error("the session has expired or was revoked"));
            }
            Err(other) => return Err(other.into()),
        };
        let session = Session::new(tokens, SystemTime::now());
        let access_token = session.access_token.clone();
        settings.session = Some(session);
        self.store(&settings)?;
        Ok(access_token)
    }

    /// Returns an access token for `audience`, with which long-lived credentials can be created. Returns
    /// `None` if the sign-in is too old for that. An API key is returned unchanged, because it is itself
    /// long-lived.
    pub(crate) async fn credentials_token(&self, audience: &str) -> Result<Option<String>> {
        let token = self.access_token().await?;
        if self.environment.api_key.is_some() {
            return Ok(Some(token));
        }
        let _refresh_guard = self.refresh_lock.lock().await;
        let _lock = self.lock()?;
        let mut settings = self.settings()?;
        let client = self.anonymous_aegis(&settings).await?;
        let session = settings.session.as_mut().context("you are not signed in")?;
        // A session without a refresh token holds an API key.
        let Some(refresh_token) = &session.refresh_token else {
            return Ok(Some(session.access_token.clone()));
        };
        match refresh::with_retries(&client, refresh_token, audience).await {
            Ok(tokens) => {
                // The refresh token has rotated and must be saved. The new access token is not saved, because
                // it is only for `audience`.
                session.refresh_token = tokens.refresh_token;
                self.store(&settings)?;
                Ok(Some(tokens.access_token))
            }
            Err(iam_client::ClientError::OAuth { error, .. }) if error == SIGN_IN_TOO_OLD => Ok(None),
            Err(other) => Err(other.into()),
        }
    }

    /// Returns an Aegis client for the signed-in user.
    pub(crate) async fn aegis(&self) -> Result<AegisClient> {
        let client = self.aegis_with_token(&self.access_token().await?).await?;
        Ok(client.with_token_renewal(self.token_renewal()))
    }

    /// Returns a PlasmaVMC client for the signed-in user.
    pub(crate) async fn plasmavmc(&self) -> Result<PlasmaClient> {
        // Fetch a token now, so that an expired session is reported with Aegis's own error.
        self.access_token().await?;
        let (urls, ca) = self.urls_and_ca(Service::PlasmaVmc).await?;
        let tls = plasmavmc_client::tls_from_ca(read_ca(&ca)?.as_bytes())?;
        let client = PlasmaClient::new(&urls, tls, Arc::new(ContextTokenProvider(self.clone())))?;
        let client = client.with_token_renewal(self.token_renewal());
        Ok(self.apply_idempotency_key(client, |client, key| client.with_idempotency_key(key)))
    }

    /// Returns a FlashDNS client for the signed-in user.
    pub(crate) async fn flashdns(&self) -> Result<DnsClient> {
        let client = self.flashdns_with_token(&self.access_token().await?).await?;
        Ok(client.with_token_renewal(self.token_renewal()))
    }

    /// Returns a FlashDNS client with this token.
    pub(crate) async fn flashdns_with_token(&self, token: &str) -> Result<DnsClient> {
        let (urls, ca) = self.urls_and_ca(Service::FlashDns).await?;
        let client = DnsClient::new(&urls, &ca, token)?;
        Ok(self.apply_idempotency_key(client, |client, key| client.with_idempotency_key(key)))
    }

    /// Returns a FlareDB gateway client for the signed-in user.
    pub(crate) async fn flaredb(&self) -> Result<GatewayClient> {
        let token = self.access_token().await?;
        let (urls, ca) = self.urls_and_ca(Service::FlareDb).await?;
        let client = GatewayClient::new(&urls, &ca, &token)?.with_token_renewal(self.token_renewal());
        Ok(self.apply_idempotency_key(client, |client, key| client.with_idempotency_key(key)))
    }

    /// Returns a monitor client for the signed-in user.
    pub(crate) async fn monitor(&self) -> Result<MonitorClient> {
        let token = self.access_token().await?;
        let (urls, ca) = self.urls_and_ca(Service::Monitor).await?;
        Ok(MonitorClient::new(&urls, &ca, &token)?.with_token_renewal(self.token_renewal()))
    }

    /// Queries the readiness of each known API address. This needs no session.
    pub(crate) async fn readiness(&self) -> Result<Vec<EndpointFacts>> {
        let settings = self.settings()?;
        let endpoints = self.endpoints(&settings).await?;
        discovery::readiness(endpoints.api_urls(&settings), &endpoints.ca).await
    }

    /// Whether the user selected the context explicitly, by name or with `HEARTH_URL`.
    pub(crate) const fn is_named(&self) -> bool {
        self.name.is_some() || self.environment.url.is_some()
    }

    /// Returns a Kindling client for the signed-in user.
    pub(crate) async fn kindling(&self) -> Result<KindlingClient> {
        let (urls, _) = self.urls_and_ca(Service::Kindling).await?;
        let client = self.kindling_at(&urls).await?;
        Ok(self.apply_idempotency_key(client, |client, key| client.with_idempotency_key(key)))
    }

    /// Returns a Kindling client for one node. It omits the idempotency key, because a rolling upgrade sends
    /// the same request to each node.
    pub(crate) async fn kindling_at(&self, url: &str) -> Result<KindlingClient> {
        let token = self.access_token().await?;
        let (_, ca) = self.urls_and_ca(Service::Kindling).await?;
        Ok(KindlingClient::new(url, &ca, Some(&token))?.with_token_renewal(self.token_renewal()))
    }

    /// The file with the last verified checkpoint of this cluster's audit log.
    pub(crate) fn audit_checkpoint_file(&self) -> Result<PathBuf> {
        self.selected_side_file("audit")
    }

    /// Returns the path of one of this context's side files, which are stored next to the context file. With
    /// `HEARTH_URL` there is no saved context, so the files are named after the URL.
    fn selected_side_file(&self, kind: &str) -> Result<PathBuf> {
        let name = match &self.environment.url {
            Some(url) => url.clone(),
            None => self.selected_name_in(&self.read()?),
        };
        Ok(self.side_file(&name, kind))
    }

    /// Returns the given project, or else the context's default project.
    pub(crate) fn project(&self, requested: Option<&Name>) -> Result<Name> {
        match requested {
            Some(name) => Ok(name.clone()),
            None => self
                .settings()?
                .project
                .parse()
                .context("the context's project is not a valid name"),
        }
    }
}

/// Provides a valid access token for each request.
struct ContextTokenProvider(Context);

impl TokenProvider for ContextTokenProvider {
    fn token(&self) -> BoxFuture<'_, std::result::Result<String, String>> {
        async { self.0.access_token().await.map_err(|error| format!("{error:#}")) }.boxed()
    }
}

/// Normalizes user input to an HTTPS base URL without a trailing slash.
pub(crate) fn base_url(text: &str) -> Result<String> {
    let text = text.trim().trim_end_matches('/');
    let url = if text.contains("://") {
        text.to_owned()
    } else {
        format!("https://{text}")
    };
    match reqwest::Url::parse(&url) {
        Ok(parsed) if parsed.scheme() == "https" && !url.contains([',', '?', '#']) => {
            Ok(parsed.as_str().trim_end_matches('/').to_owned())
        }
        _ => Err(fail(
            ErrorKind::InvalidArgument,
            format!("`{text}` is not an HTTPS base URL"),
            "use the cluster's API address, such as https://cloud.example.com:8440",
        )),
    }
}

fn config_path() -> PathBuf {
    if let Some(path) = std::env::var_os("HEARTH_CONFIG") {
        return path.into();
    }
    let app_data = if cfg!(windows) {
        std::env::var_os("APPDATA")
    } else {
        None
    };
    let base = std::env::var_os("XDG_CONFIG_HOME")
        .or(app_data)
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".config")));
    base.unwrap_or_else(|| "/etc".into()).join("hearth/config.toml")
}
