//! Creates the first administrator in Aegis (the identity service) and signs the CLI in, as part of
//! `hearth up`.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use hearth_node::roles;
use hearth_service::pki::write_private;
use hearth_types::{ErrorKind, Name};
use iam_client::wire::{BootstrapRequest, NewProject, SessionRequest};
use iam_client::{AegisClient, ClientError, Session};
use rand::distr::{Alphanumeric, SampleString};

use super::layout::Layout;
use crate::context::{Context, Settings};
use crate::output::note;

const ADMINISTRATOR: &str = "admin";
/// The project that commands use when none is specified.
pub(crate) const DEFAULT_PROJECT: &str = "default";
/// Gives about 142 bits of entropy.
const PASSWORD_LENGTH: usize = 24;
/// How long the services may take to accept a new session.
const SESSION_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the path of the file that stores the administrator's username and password.
pub(crate) fn credentials_file(layout: &Layout) -> PathBuf {
    layout.data.join("admin-credentials")
}

/// Creates the administrator if there is none, and signs the CLI in. Returns `false` if the user has to sign
/// in manually, because the password has changed or the node was restored without it.
pub(crate) async fn run(layout: &Layout, context: &Context) -> Result<bool> {
    let is_restored = layout.data.join(hearth_node::plan::RESTORED_FILE).exists();
    if is_restored && !credentials_file(layout).exists() {
        note(
            "this node does not know the administrator's password: sign in with `hearth login`, or replace a lost one with `hearth iam recover-admin`",
        );
        return Ok(false);
    }
    let aegis = AegisClient::new(&layout.url(roles::AEGIS), &layout.pki("ca.crt"))?;
    let password = load_or_create_password(layout)?;
    let Some(session) = sign_in_or_bootstrap(layout, &aegis, &password).await? else {
        note(
            "the administrator's password was changed: sign in with `hearth login`, or replace a lost one with `hearth iam recover-admin`",
        );
        return Ok(false);
    };
    context.save_cluster(&context_settings(layout, Some(session)))?;
    ensure_default_project(context).await?;
    wait_until_authorized(layout, context).await?;
    Ok(true)
}

/// Returns the context settings that point to this node's services.
pub(crate) fn context_settings(layout: &Layout, session: Option<Session>) -> Settings {
    // A witness is a node that only adds a vote to the quorum. It neither runs nor relays PlasmaVMC and the
    // FlareDB gateway, so their settings list the peers' URLs, separated by commas.
    let is_witness = layout.spec.roles.contains(&hearth_node::RoleSet::Witness);
    let service_url = |port| {
        if !is_witness {
            return layout.url(port);
        }
        // The first endpoint is this host's own.
        let peers = layout.endpoints(port).into_iter().skip(1);
        let peer_urls: Vec<String> = peers.map(|peer| format!("https://{peer}")).collect();
        peer_urls.join(",")
    };
    Settings {
        aegis: layout.url(roles::AEGIS),
        plasmavmc: service_url(roles::PLASMAVMC),
        flashdns: Some(layout.url(roles::FLASHDNS_API)),
        flaredb: Some(service_url(roles::FLAREDB_GATEWAY)),
        ca: layout.pki("ca.crt"),
        project: DEFAULT_PROJECT.to_owned(),
        session,
    }
}

/// Returns the password from the credentials file, generating it if the file does not exist. The password is
/// stored before it is used, so an interrupted start can be repeated.
fn load_or_create_password(layout: &Layout) -> Result<String> {
    let path = credentials_file(layout);
    if path.exists() {
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read `{}`", path.display()))?;
        let password = text.lines().find_map(|line| line.strip_prefix("password: "));
        return password
            .map(|password| password.trim().to_owned())
            .with_context(|| format!("`{}` has no line `password: ...`", path.display()));
    }
    let password = Alphanumeric.sample_string(&mut rand::rng(), PASSWORD_LENGTH);
    let text = format!("username: {ADMINISTRATOR}\npassword: {password}\n");
    write_private(&path, text.as_bytes())?;
    Ok(password)
}

/// Signs in as the administrator. If that is refused, tries to create the administrator with the bootstrap
/// token. Returns `None` if Aegis refuses that too.
async fn sign_in_or_bootstrap(
    layout: &Layout,
    aegis: &AegisClient,
    password: &str,
) -> Result<Option<Session>> {
    let request = SessionRequest {
        username: ADMINISTRATOR.to_owned(),
        password: password.to_owned(),
        code: None,
    };
    match aegis.sign_in(&request).await {
        Ok(tokens) => return Ok(Some(Session::new(tokens, SystemTime::now()))),
        // Either the administrator does not exist, or the password has changed. Bootstrapping tells which.
        Err(ClientError::Api {
            kind: ErrorKind::Unauthenticated,
            ..
        }) => {}
        Err(other) => return Err(other).context("cannot sign in as the administrator"),
    }

    let path = layout.pki("bootstrap.token");
    let token = fs::read_to_string(&path).with_context(|| format!("cannot read `{}`", path.display()))?;
    let username: Name = ADMINISTRATOR.parse().context("the administrator's name")?;
    let bootstrap = BootstrapRequest {
        token: token.trim().to_owned(),
        username,
        password: password.to_owned(),
    };
    match aegis.bootstrap(&bootstrap).await {
        Ok(_) => {}
        Err(ClientError::Api {
            kind: ErrorKind::Unavailable | ErrorKind::Internal,
            ..
        }) => {
            return Err(anyhow::anyhow!(
                "Aegis could not make the administrator; run `hearth up` again"
            ));
        }
        // The cluster has already been bootstrapped, and the stored password is not the current one.
        Err(ClientError::Api { .. }) => return Ok(None),
        Err(other) => return Err(other).context("cannot make the administrator"),
    }
    let tokens = aegis
        .sign_in(&request)
        .await
        .context("cannot sign in as the new administrator")?;
    Ok(Some(Session::new(tokens, SystemTime::now())))
}

async fn ensure_default_project(context: &Context) -> Result<()> {
    let aegis = context.aegis().await?;
    let projects = aegis.projects().await.context("cannot list the projects")?;
    if projects.iter().any(|p| p.name.to_string() == DEFAULT_PROJECT) {
        return Ok(());
    }
    let name = DEFAULT_PROJECT.parse().context("the project's name")?;
    let project = NewProject {
        name,
        organisation: None,
        folder: None,
    };
    match aegis.create_project(&project).await {
        Ok(_) => Ok(()),
        Err(ClientError::Api {
            kind: ErrorKind::AlreadyExists,
            ..
        }) => Ok(()),
        Err(other) => Err(other).context("cannot make the project `default`"),
    }
}

/// Waits until a service accepts the new session. Each service authorizes from its own copy of the policy,
/// which briefly lags behind Aegis.
async fn wait_until_authorized(layout: &Layout, context: &Context) -> Result<()> {
    let request = async || {
        if layout.spec.runs("plasmavmc") {
            context.plasmavmc().await?.list_images().await?;
        } else if layout.spec.runs("flashdns") {
            context.flashdns().await?.list_zones().await?;
        } else if layout.spec.runs("flaredb-gateway") {
            context.flaredb().await?.databases().await?;
        }
        anyhow::Ok(())
    };
    let started = Instant::now();
    loop {
        match request().await {
            Ok(()) => return Ok(()),
            Err(_) if started.elapsed() < SESSION_PROPAGATION_TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(100)).await
            }
            Err(error) => {
                return Err(error).context("the services do not accept the administrator's session");
            }
        }
    }
}
