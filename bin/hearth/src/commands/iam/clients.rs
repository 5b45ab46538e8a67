//! `hearth iam client`.

use anyhow::Result;
use hearth_types::ErrorKind;
use iam_client::wire::{ClientSecret, ClientSettings, OAuthClient, OAuthClientCreate, OAuthClientUpdate};

use crate::cli::iam::sso::{Client, ClientArgs, ClientList};
use crate::commands::Env;
use crate::failure::fail;
use crate::output::{Row, note};

impl Row for OAuthClient {
    const HEADER: &'static [&'static str] = &["name", "public", "redirect uris", "logout uris"];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            self.public.to_string(),
            self.redirect_uris.join(" "),
            self.logout_uris.join(" "),
        ]
    }
}

/// The new value of a list, from a repeatable option and `--clear`; `None` leaves the list unchanged.
pub(super) fn list_change<T>(values: Vec<T>, clear: bool) -> Result<Option<Vec<T>>> {
    if clear && !values.is_empty() {
        let hint = "the new values replace the old ones, so omit --clear";
        return Err(fail(
            ErrorKind::InvalidArgument,
            "a setting is both set and cleared",
            hint,
        ));
    }
    Ok((clear || !values.is_empty()).then_some(values))
}

pub(super) fn shown<T: ToString>(value: Option<&T>) -> String {
    value.map(T::to_string).unwrap_or_default()
}

fn settings(args: ClientArgs, clear: &[ClientList]) -> Result<ClientSettings> {
    let mut settings = ClientSettings::default();
    settings.id_token_algorithm = args.id_token_algorithm;
    settings.require_pkce = args.require_pkce;
    settings.require_mfa = args.require_mfa;
    settings.first_party = args.first_party;
    settings.device_flow = args.device_flow;
    settings.allow_http = args.allow_http;
    let change = |values, list| list_change(values, clear.contains(&list));
    settings.allowed_groups = change(args.allowed_group, ClientList::AllowedGroups)?;
    settings.allowed_origins = change(args.allowed_origin, ClientList::AllowedOrigins)?;
    settings.default_scopes = change(args.default_scope, ClientList::DefaultScopes)?;
    let uri = change(
        Vec::from_iter(args.backchannel_logout_uri),
        ClientList::BackchannelLogoutUri,
    )?;
    settings.backchannel_logout_uri = uri.map(|uri| uri.concat());
    Ok(settings)
}

fn details(client: &OAuthClient) -> Vec<(&'static str, String)> {
    let settings = &client.settings;
    let list = |values: &Option<Vec<String>>| values.as_deref().unwrap_or_default().join(", ");
    let algorithm = serde_json::json!(settings.id_token_algorithm);
    vec![
        ("client id", client.name.to_string()),
        ("public", client.public.to_string()),
        ("redirect uris", client.redirect_uris.join(" ")),
        ("logout uris", client.logout_uris.join(" ")),
        (
            "back-channel logout uri",
            shown(settings.backchannel_logout_uri.as_ref()),
        ),
        ("allowed groups", list(&settings.allowed_groups)),
        ("allowed origins", list(&settings.allowed_origins)),
        ("default scopes", list(&settings.default_scopes)),
        ("id token algorithm", shown(algorithm.as_str().as_ref())),
        ("require pkce", shown(settings.require_pkce.as_ref())),
        ("require mfa", shown(settings.require_mfa.as_ref())),
        ("first party", shown(settings.first_party.as_ref())),
        ("device flow", shown(settings.device_flow.as_ref())),
        ("allow http", shown(settings.allow_http.as_ref())),
        (
            "old secret",
            shown(client.has_old_secret.then_some(&"still valid")),
        ),
    ]
}

fn credentials(
    name: &hearth_types::Name,
    secret: Option<&String>,
    issuer: &str,
) -> [(&'static str, String); 3] {
    [
        ("client id", name.to_string()),
        ("client secret", shown(secret)),
        ("issuer", issuer.to_owned()),
    ]
}

pub(super) async fn run(env: &Env, command: Client) -> Result<()> {
    let aegis = env.context.aegis().await?;
    match command {
        Client::List => env.out.list(&aegis.oauth_clients().await?),
        Client::Show { name } => {
            let client = aegis.oauth_client(&name).await?;
            // A list of one, as in the first release.
            env.out.one(std::slice::from_ref(&client), &details(&client))
        }
        Client::Create {
            name,
            redirect_uri,
            logout_uri,
            public,
            settings: args,
        } => {
            let mut new = OAuthClientCreate::new(name, redirect_uri);
            (new.public, new.logout_uris, new.settings) = (public, logout_uri, settings(*args, &[])?);
            let made = aegis.create_oauth_client(&new).await?;
            env.out.one(
                &made,
                &credentials(&new.name, made.client_secret.as_ref(), &made.issuer),
            )
        }
        Client::Update {
            name,
            redirect_uri,
            logout_uri,
            settings: args,
            clear,
            revoke_old_secret,
        } => {
            let mut update = OAuthClientUpdate::default();
            update.redirect_uris = list_change(redirect_uri, clear.contains(&ClientList::RedirectUris))?;
            update.logout_uris = list_change(logout_uri, clear.contains(&ClientList::LogoutUris))?;
            update.revoke_old_secret = revoke_old_secret;
            update.settings = settings(*args, &clear)?;
            if update == OAuthClientUpdate::default() {
                let hint = "`hearth iam client update --help` lists the settings";
                return Err(fail(ErrorKind::InvalidArgument, "nothing to change", hint));
            }
            let client = aegis.update_oauth_client(&name, &update).await?;
            env.out.one(&client, &details(&client))
        }
        Client::Secret { name, keep_old } => {
            let made = aegis
                .create_program_secret(name.as_ref(), &ClientSecret { keep_old })
                .await?;
            env.out.one(
                &made,
                &credentials(&name, made.client_secret.as_ref(), &made.issuer),
            )
        }
        Client::Keys { name, files } => {
            let keys = super::public_keys(&files)?;
            aegis.set_program_keys(name.as_ref(), &keys).await?;
            note(format!("`{name}` has {} public keys", keys.keys.len()));
            Ok(())
        }
        Client::Delete { name } => {
            aegis.delete_program(name.as_ref()).await?;
            note(format!("deleted the OAuth client `{name}`"));
            Ok(())
        }
    }
}
