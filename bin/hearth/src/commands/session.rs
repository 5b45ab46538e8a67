//! `hearth login`, `logout` and `whoami`.
//!
//! A context is the saved address of a cluster with the user's session. Aegis, the identity service, issues
//! the session's tokens.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use hearth_types::ErrorKind;
use iam_client::wire::{SessionRequest, TokenResponse, WhoAmI};
use iam_client::{AegisClient, DevicePollResult, Session};

use super::env::Env;
use super::input::text_file::secret_from_stdin;
use crate::cli::cluster::Login;
use crate::context::{
    Context, Discovery, Service, Settings, base_url, discover, read_ca, system_trust_store,
};
use crate::failure::fail;
use crate::output::note;

/// The `max_age` for a repeated sign-in: the user must have authenticated within this many seconds.
const MAX_SIGN_IN_AGE_S: u64 = 5 * 60;

/// Signs in to the cluster at `--url` or, without that option, to the cluster of the selected context.
pub(super) async fn login(env: &Env, login: Login) -> Result<()> {
    let (mut settings, discovery) = match &login.url {
        Some(url) => new_context(url, &login).await?,
        None => (env.context.settings()?, None),
    };

    // With `--url`, the context may still describe another cluster. Its cached node list must be neither used
    // nor overwritten before the sign-in has succeeded, so the client is built without the context.
    let aegis = if login.url.is_some() {
        AegisClient::new(&settings.aegis, &settings.ca)?
    } else {
        env.context.anonymous_aegis(&settings).await?
    };

    if login.api_key_stdin {
        let key = secret_from_stdin()?;
        let identity = aegis.with_token(&key).whoami().await?;
        settings.session = Some(Session::from_api_key(key));
        save_sign_in(env, &login, &settings, discovery.as_ref())?;
        note(format!("acting as {}", identity.subject));
        return suggest_project(env, &identity);
    }

    let tokens = match &login.username {
        Some(username) => {
            let password = read_password(&login)?;
            aegis
                .sign_in(&SessionRequest {
                    username: username.clone(),
                    password,
                    code: login.code.clone(),
                })
                .await?
        }
        None => {
            let no_max_age = None;
            device_sign_in(&aegis, no_max_age).await?
        }
    };
    settings.session = Some(Session::new(tokens, SystemTime::now()));
    save_sign_in(env, &login, &settings, discovery.as_ref())?;
    let identity = env.context.aegis().await?.whoami().await?;
    note(format!("signed in as {}", identity.subject));
    suggest_project(env, &identity)
}

/// Saves the context after a successful sign-in. With `--url`, also saves what is known about the cluster.
fn save_sign_in(env: &Env, login: &Login, settings: &Settings, discovery: Option<&Discovery>) -> Result<()> {
    if login.url.is_some() {
        let ca_pem = match &login.ca {
            Some(path) => Some(read_ca(path)?),
            None => None,
        };
        env.context.save_cluster(settings)?;
        env.context.save_discovery(settings, discovery)?;
        if let Some(pem) = ca_pem {
            env.context.save_ca_copy(&pem)?;
        }
    } else {
        env.context.save(settings)?;
    }
    if let Some(project) = env.global.project_flag() {
        env.context.set_project(project)?;
    }
    Ok(())
}

/// Suggests one of the user's projects if the user has no role in the context's default project.
fn suggest_project(env: &Env, identity: &WhoAmI) -> Result<()> {
    let project = env.context.settings()?.project;
    if let Some(other) = identity.projects.first()
        && !identity.projects.contains(&project)
    {
        note(format!(
            "you have no role in the project `{project}`; select one with `hearth context set-project {other}`"
        ));
    }
    Ok(())
}

/// Builds the context settings for the cluster at `url`. The URL is either the API address, where one proxy
/// serves all services, or Aegis's own port. Only the API address returns a [`Discovery`].
async fn new_context(url: &str, login: &Login) -> Result<(Settings, Option<Discovery>)> {
    let ca = match &login.ca {
        Some(ca) => std::path::absolute(ca).context("invalid path of the CA certificate")?,
        None => system_trust_store()?,
    };
    let url = base_url(url)?;
    let discovery = discover(&url, &ca).await?;
    let is_api_address = discovery.is_some();
    // The proxied URLs could be derived when they are needed. They are stored because the first release's CLI
    // cannot derive them, and it may read the same context file.
    let proxied_url = |service: Service| is_api_address.then(|| service.proxied_url(&url));
    let plasmavmc = login.vm_url.clone().or_else(|| proxied_url(Service::PlasmaVmc));
    let settings = Settings {
        plasmavmc: plasmavmc.unwrap_or_else(|| Service::PlasmaVmc.direct_url(&url)),
        flashdns: login.dns_url.clone().or_else(|| proxied_url(Service::FlashDns)),
        flaredb: login.db_url.clone().or_else(|| proxied_url(Service::FlareDb)),
        aegis: url,
        ca,
        project: "default".to_owned(),
        session: None,
    };
    Ok((settings, discovery))
}

fn read_password(login: &Login) -> Result<String> {
    if login.password_stdin {
        return secret_from_stdin();
    }
    Err(fail(
        ErrorKind::InvalidArgument,
        "--username requires the password on standard input",
        "add --password-stdin, as in `hearth login --username admin --password-stdin < FILE`",
    ))
}

/// Returns an Aegis client whose token may create long-lived credentials.
pub(super) async fn aegis_for_credentials(env: &Env) -> Result<AegisClient> {
    let token = credentials_token(env, iam_client::CREDENTIALS_AUDIENCE).await?;
    env.context.aegis_with_token(&token).await
}

/// Returns a token for `audience` that may create credentials. Prompts the user to sign in again if the
/// session is too old for that.
pub(super) async fn credentials_token(env: &Env, audience: &str) -> Result<String> {
    if let Some(token) = env.context.credentials_token(audience).await? {
        return Ok(token);
    }
    let too_old = "the session is too old for creating credentials";
    if !std::io::stderr().is_terminal() {
        let hint = "sign in again with `hearth login --username NAME --password-stdin < FILE` and repeat the command";
        return Err(fail(ErrorKind::Unauthenticated, too_old, hint));
    }

    note(format!("{too_old}; sign in again"));
    let aegis = env.context.anonymous_aegis(&env.context.settings()?).await?;
    let previous_identity = env.context.aegis().await?.whoami().await?;
    let tokens = device_sign_in(&aegis, Some(MAX_SIGN_IN_AGE_S)).await?;
    let identity = aegis.with_token(&tokens.access_token).whoami().await?;
    if identity.id != previous_identity.id {
        let message = format!(
            "you signed in as {} instead of {}",
            identity.subject, previous_identity.subject
        );
        return Err(fail(
            ErrorKind::PermissionDenied,
            message,
            "use `hearth login` to switch users",
        ));
    }
    let mut settings = env.context.settings()?;
    settings.session = Some(Session::new(tokens, SystemTime::now()));
    env.context.save(&settings)?;
    env.context.credentials_token(audience).await?.context(too_old)
}

/// Signs in with the device authorization grant (RFC 8628): polls until the user has approved the request in
/// a browser.
async fn device_sign_in(aegis: &AegisClient, max_age: Option<u64>) -> Result<TokenResponse> {
    let authorization = aegis.device_begin(max_age).await?;
    note(format!(
        "open {} and enter the code {}",
        authorization.verification_uri, authorization.user_code
    ));
    note(format!("or open {}", authorization.verification_uri_complete));
    let deadline = Instant::now() + Duration::from_secs(authorization.expires_in);
    let mut poll_interval = Duration::from_secs(authorization.interval.max(1));
    while Instant::now() < deadline {
        tokio::time::sleep(poll_interval).await;
        match aegis
            .device_poll(&authorization.device_code, poll_interval)
            .await?
        {
            DevicePollResult::Done(tokens) => return Ok(tokens),
            DevicePollResult::Pending(next_interval) => poll_interval = next_interval,
        }
    }
    Err(iam_client::ClientError::DeviceExpired.into())
}

pub(super) async fn logout(context: &Context) -> Result<()> {
    let mut settings = context.settings()?;
    let Some(session) = settings.session.take() else {
        note("you are not signed in");
        return Ok(());
    };
    // Delete the local session first, so that an unreachable server cannot keep the user signed in.
    context.save(&settings)?;
    if let Some(token) = &session.refresh_token {
        context
            .anonymous_aegis(&settings)
            .await?
            .revoke(token)
            .await
            .context("signed out locally, but the session could not be revoked on the server")?;
    }
    note("signed out");
    Ok(())
}

pub(super) async fn whoami(env: &Env) -> Result<()> {
    let identity: WhoAmI = env.context.aegis().await?.whoami().await?;
    let bindings: Vec<String> = identity
        .bindings
        .iter()
        .map(|binding| format!("{} on {}", binding.role, binding.on))
        .collect();
    let fields = [
        ("subject", identity.subject.clone()),
        ("roles", bindings.join(", ")),
        ("projects", identity.projects.join(", ")),
    ];
    env.out.show(&identity, &fields)
}
