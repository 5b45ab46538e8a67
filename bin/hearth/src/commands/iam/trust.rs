//! The `hearth iam` commands that manage trust: CA rotation, token issuer URLs, and links to external
//! identities.

use std::time::{Duration, Instant};

use anyhow::Result;
use iam_client::AegisClient;
use iam_client::certs::FIRST_REPORT_TIMEOUT;
use iam_client::wire::{self, AuthorityChange, AuthorityStep};

use crate::cli::iam::{Authority, FederatedIdentityArgs, Force, Issuer, Link};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::commands::session::aegis_for_credentials;
use crate::output::time::age_of_unix;
use crate::output::{Progress, Row, note, print};

/// How long a CA rotation step waits for processes that it would otherwise lock out.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Row for wire::IssuerView {
    const HEADER: &'static [&'static str] = &["url", "current", "expires"];
    fn cells(&self) -> Vec<String> {
        // An issuer URL has no expiry while it is the current one.
        vec![
            self.url.clone(),
            self.current.to_string(),
            if self.current {
                String::new()
            } else {
                age_of_unix(self.expires_s)
            },
        ]
    }
}

impl Row for wire::Link {
    const HEADER: &'static [&'static str] = &["subject", "provider", "sub"];
    fn cells(&self) -> Vec<String> {
        vec![self.subject.clone(), self.provider.clone(), self.sub.clone()]
    }
}

impl From<FederatedIdentityArgs> for wire::Link {
    fn from(
        FederatedIdentityArgs {
            subject,
            provider,
            sub,
        }: FederatedIdentityArgs,
    ) -> Self {
        Self {
            subject,
            provider,
            sub,
        }
    }
}

pub(super) async fn authority(env: &Env, command: Authority) -> Result<()> {
    let aegis = env.context.aegis().await?;
    // A rotation has three steps. `prepare` makes all processes trust the new CA, `activate` makes it sign,
    // and `retire` drops the old CA.
    let (step, force, success_message) = match command {
        Authority::Show => return show(env, &aegis).await,
        Authority::Export => return print(aegis.authorities().await?.bundle.certificates.trim_end()),
        Authority::Prepare => (
            AuthorityStep::Prepare,
            false,
            "prepared the new CA; give external clients the output of `export`, then run `activate`",
        ),
        Authority::Activate(Force { force }) => (
            AuthorityStep::Activate,
            force,
            "activated the new CA; issue new credentials to database clients, then run `retire`",
        ),
        Authority::Retire(Force { force }) => (
            AuthorityStep::Retire,
            force,
            "retired the old CA; the cluster stops trusting it within 30 seconds",
        ),
    };

    // The last two steps lock out any process that has not yet applied the step before.
    let may_lock_out_processes = step != AuthorityStep::Prepare;
    if may_lock_out_processes && !force {
        if step == AuthorityStep::Activate {
            wait_for_first_reports(&aegis).await?;
        }
        wait_for_processes(env).await?;
    }

    env.context
        .aegis()
        .await?
        .change_authority(&AuthorityChange { step, force })
        .await?;
    note(success_message);
    Ok(())
}

async fn show(env: &Env, aegis: &AegisClient) -> Result<()> {
    let authorities = aegis.authorities().await?;
    let fields = [
        ("active", authorities.bundle.signing.clone()),
        ("prepared", authorities.bundle.next.clone().unwrap_or_default()),
        (
            "to be retired",
            authorities.bundle.previous.clone().unwrap_or_default(),
        ),
        ("pending", authorities.behind.join(", ")),
    ];
    env.out.show(&authorities, &fields)
}

/// Gives newly started processes time to report their certificates. Until a process has done so, Aegis does
/// not know that activating the new CA would lock it out.
async fn wait_for_first_reports(aegis: &AegisClient) -> Result<()> {
    let has_prepared_ca = aegis.authorities().await?.bundle.next.is_some();
    if has_prepared_ca {
        let mut progress = Progress::new();
        progress.show("waiting for processes that have just started");
        tokio::time::sleep(FIRST_REPORT_TIMEOUT).await;
    }
    Ok(())
}

/// Waits until every process has caught up with the previous step. A timeout is not an error here: Aegis then
/// rejects the step and names the processes.
async fn wait_for_processes(env: &Env) -> Result<()> {
    let started = Instant::now();
    let mut progress = Progress::new();
    while started.elapsed() < CATCH_UP_TIMEOUT {
        let authorities = env.context.aegis().await?.authorities().await?;
        let behind = authorities.behind.len();
        if behind == 0 {
            break;
        }
        progress.show(format!("waiting for {behind} processes"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(super) async fn issuer(env: &Env, command: Issuer) -> Result<()> {
    match command {
        Issuer::List => {
            listing::print(env, &env.context.aegis().await?, async |aegis| {
                aegis.issuers().await
            })
            .await
        }
        Issuer::Add { url } => {
            let added = aegis_for_credentials(env).await?.add_issuer(&url).await?;
            env.out.list(&[added])
        }
        Issuer::Delete { url } => {
            env.context.aegis().await?.delete_issuer(&url).await?;
            note(format!("deleted issuer {url}"));
            Ok(())
        }
    }
}

pub(super) async fn link(env: &Env, command: Link) -> Result<()> {
    match command {
        Link::List { subject } => env.out.list(&env.context.aegis().await?.links(&subject).await?),
        Link::Create(link) => {
            let link = link.into();
            aegis_for_credentials(env).await?.create_link(&link).await?;
            env.out.list(&[link])
        }
        Link::Delete(link) => Ok(env.context.aegis().await?.delete_link(&link.into()).await?),
    }
}
