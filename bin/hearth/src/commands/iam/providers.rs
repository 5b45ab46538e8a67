//! `hearth iam provider`: manages external identity providers.

use anyhow::Result;
use hearth_types::ErrorKind;
use iam_client::wire::{
    IdentityProvider, IdentityProviderSpec, NewProvider, ProviderClient, ProviderSettings, ProviderView,
};

use super::clients::{display_or_empty, list_change, text_change};
use crate::cli::iam::sso::{Provider, ProviderArgs, ProviderList};
use crate::commands::env::Env;
use crate::commands::input::text_file::{self, secret_from_stdin};
use crate::commands::listing;
use crate::commands::session::aegis_for_credentials;
use crate::failure::fail;
use crate::output::Row;

impl Row for ProviderView {
    const HEADER: &'static [&'static str] = &["name", "issuer", "redirect uri", "creates users"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            self.issuer.clone(),
            display_or_empty(self.redirect_uri.as_ref()),
            self.creates_users.to_string(),
        ]
    }
}

/// Converts the options to a change of settings. `clear` lists the settings that were named with `--clear`.
fn to_provider_settings(args: ProviderArgs, clear: &[ProviderList]) -> Result<ProviderSettings> {
    let mut settings = ProviderSettings::default();
    settings.trust_mfa = args.trust_mfa;
    settings.link_by_email = args.link_by_email;
    settings.trust_email = args.trust_email;
    settings.external_id_claim = text_change(
        args.external_id_claim,
        clear.contains(&ProviderList::ExternalIdClaim),
    )?;
    settings.groups_claim = args.groups_claim;
    settings.group_mappings = list_change(args.map_group, clear.contains(&ProviderList::GroupMappings))?;
    settings.extra_scopes = list_change(args.extra_scope, clear.contains(&ProviderList::ExtraScopes))?;
    settings.mfa_acr_values = list_change(args.mfa_acr, clear.contains(&ProviderList::MfaAcrValues))?;
    Ok(settings)
}

fn details(provider: &IdentityProvider) -> Vec<(&'static str, String)> {
    let settings = &provider.settings;
    let list = |values: &Option<Vec<String>>| values.as_deref().unwrap_or_default().join(" ");
    let mut details = vec![
        ("name", provider.name.to_string()),
        ("issuer", provider.issuer.clone()),
        ("redirect uri", display_or_empty(provider.redirect_uri.as_ref())),
        ("creates users", provider.creates_users.to_string()),
        ("link by email", display_or_empty(settings.link_by_email.as_ref())),
        (
            "trust email",
            settings.trust_email.unwrap_or_default().to_string(),
        ),
        (
            "external id claim",
            display_or_empty(settings.external_id_claim.as_ref()),
        ),
        ("trust mfa", display_or_empty(settings.trust_mfa.as_ref())),
        ("mfa acr values", list(&settings.mfa_acr_values)),
        ("extra scopes", list(&settings.extra_scopes)),
        ("groups claim", display_or_empty(settings.groups_claim.as_ref())),
    ];
    for mapping in settings.group_mappings.iter().flatten() {
        details.push(("group mapping", format!("{}={}", mapping.external, mapping.group)));
    }
    details
}

pub(super) async fn run(env: &Env, command: Provider) -> Result<()> {
    match command {
        Provider::List => {
            listing::print(env, &env.context.aegis().await?, async |aegis| {
                aegis.providers().await
            })
            .await
        }
        Provider::Show { name } => {
            let provider = env.context.aegis().await?.identity_provider(&name).await?;
            env.out.show(&provider, &details(&provider))
        }
        Provider::Set {
            name,
            issuer,
            ca,
            client_id,
            create_users,
            settings: args,
        } => {
            // Both inputs are read before an error in either is reported.
            let ca = ca.map(|path| text_file::read("CA file", &path));
            let client = client_id.map(|id| {
                secret_from_stdin().map(|secret| ProviderClient {
                    id,
                    secret,
                    creates_users: create_users,
                })
            });
            let new_provider = NewProvider {
                issuer,
                ca: ca.transpose()?,
                client: client.transpose()?,
            };
            let spec = IdentityProviderSpec::new(new_provider, to_provider_settings(*args, &[])?);
            let aegis = aegis_for_credentials(env).await?;
            let provider = aegis.set_identity_provider(&name, &spec).await?;
            // JSON output is a one-element list, for compatibility with the first release.
            env.out.show(std::slice::from_ref(&provider), &details(&provider))
        }
        Provider::Update {
            name,
            settings: args,
            clear,
        } => {
            let settings = to_provider_settings(*args, &clear)?;
            if settings == ProviderSettings::default() {
                let hint = "`hearth iam provider update --help` lists the settings";
                return Err(fail(ErrorKind::InvalidArgument, "nothing to change", hint));
            }
            let aegis = aegis_for_credentials(env).await?;
            let show_current = async |env: &Env| {
                let provider = aegis.identity_provider(&name).await?;
                env.out.show(&provider, &details(&provider))
            };
            let env = env.comparing(show_current).await;
            let provider = aegis.update_identity_provider(&name, &settings).await?;
            env.out.show(&provider, &details(&provider))
        }
        Provider::Delete { name } => Ok(env.context.aegis().await?.delete_provider(&name).await?),
    }
}
