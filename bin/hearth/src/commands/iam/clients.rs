//! `hearth iam client`: manages OAuth clients.
//!
//! A client's `name` in the API is a DNS label. If its client ID is not one, as with `My_App`, the name is
//! derived from the ID.

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use iam_client::AegisClient;
use iam_client::wire::{
    ClaimMapping, ClientProtocol, ClientSecretRequest, ClientSettings, OAuthClient, OAuthClientCreate,
    OAuthClientUpdate, RoleMapping,
};

use super::service_accounts::public_keys;
use crate::cli::iam::sso::{Client, ClientArgs, ClientList, parse_client_name};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::commands::session::aegis_for_credentials;
use crate::failure::fail;
use crate::output::{Row, note};

/// Returns the client ID, or the name if the server is too old to send an ID.
fn client_id(client: &OAuthClient) -> String {
    if client.client_id.is_empty() {
        client.name.to_string()
    } else {
        client.client_id.clone()
    }
}

impl Row for OAuthClient {
    const HEADER: &'static [&'static str] = &["name", "public", "redirect uris", "logout uris"];
    fn cells(&self) -> Vec<String> {
        vec![
            client_id(self),
            self.public.to_string(),
            self.redirect_uris.join(" "),
            self.logout_uris.join(" "),
        ]
    }
}

/// Combines a repeatable option and `--clear` into the new value of a list. `None` leaves the list unchanged.
pub(super) fn list_change<T>(values: Vec<T>, clear: bool) -> Result<Option<Vec<T>>> {
    if clear && !values.is_empty() {
        let hint = "the new values replace the old ones, so omit --clear";
        return Err(fail(
            ErrorKind::InvalidArgument,
            "a setting is both set and cleared",
            hint,
        ));
    }
    if values.is_empty() && !clear {
        return Ok(None);
    }
    Ok(Some(values))
}

/// Like [`list_change`], for a single text. Returns an empty text for `clear`, which makes the API clear the
/// setting.
pub(super) fn text_change(value: Option<String>, clear: bool) -> Result<Option<String>> {
    let Some(mut values) = list_change(Vec::from_iter(value), clear)? else {
        return Ok(None);
    };
    Ok(Some(values.pop().unwrap_or_default()))
}

pub(super) fn display_or_empty<T: ToString>(value: Option<&T>) -> String {
    value.map(T::to_string).unwrap_or_default()
}

/// Returns the name that a value of an enum has in JSON, or an empty text for `None`.
pub(super) fn json_name(value: &impl serde::Serialize) -> String {
    serde_json::json!(value).as_str().unwrap_or_default().to_owned()
}

/// Converts the options to a change of the further settings.
fn to_client_protocol(args: &ClientArgs, clear: &[ClientList]) -> Result<ClientProtocol> {
    let mut protocol = ClientProtocol::default();
    protocol.token_format = args.token_format;
    protocol.access_token_lifetime_s = args.access_token_lifetime;
    protocol.restrict_roles = args.restrict_roles;
    protocol.allow_wildcard_redirects = args.allow_wildcard_redirects;
    protocol.allow_fragment_response = args.allow_fragment_response;
    protocol.silent_sign_in = args.silent_sign_in;
    protocol.optional_scopes = list_change(
        args.optional_scope.clone(),
        clear.contains(&ClientList::OptionalScopes),
    )?;
    protocol.allowed_roles = list_change(
        args.allowed_role.clone(),
        clear.contains(&ClientList::AllowedRoles),
    )?;
    Ok(protocol)
}

/// Converts the options to a change of settings. `clear` lists the settings that were named with `--clear`.
fn to_client_settings(args: ClientArgs, clear: &[ClientList]) -> Result<ClientSettings> {
    let mut settings = ClientSettings::default();
    settings.id_token_algorithm = args.id_token_algorithm;
    settings.require_pkce = args.require_pkce;
    settings.require_mfa = args.require_mfa;
    settings.first_party = args.first_party;
    settings.device_flow = args.device_flow;
    settings.allow_http = args.allow_http;
    settings.client_credentials = args.client_credentials;

    let clears = |setting: ClientList| clear.contains(&setting);
    settings.allowed_groups = list_change(args.allowed_group, clears(ClientList::AllowedGroups))?;
    settings.allowed_origins = list_change(args.allowed_origin, clears(ClientList::AllowedOrigins))?;
    settings.default_scopes = list_change(args.default_scope, clears(ClientList::DefaultScopes))?;
    settings.backchannel_logout_uri = text_change(
        args.backchannel_logout_uri,
        clears(ClientList::BackchannelLogoutUri),
    )?;
    settings.audiences = list_change(args.audience, clears(ClientList::Audiences))?;
    settings.service_groups = list_change(args.service_group, clears(ClientList::ServiceGroups))?;
    settings.forward_auth_url = text_change(args.forward_auth, clears(ClientList::ForwardAuth))?;
    let roles = args
        .role
        .into_iter()
        .map(|(role, group)| RoleMapping::new(role, group));
    settings.roles = list_change(roles.collect(), clears(ClientList::Roles))?;
    let claims = args
        .claim
        .into_iter()
        .map(|(name, source)| ClaimMapping::new(name, source));
    settings.claims = list_change(claims.collect(), clears(ClientList::Claims))?;
    Ok(settings)
}

fn is_client_scope(name: impl AsRef<str>) -> bool {
    !matches!(name.as_ref(), "profile" | "email" | "groups")
}

/// Returns whether the options change the contents of the client's tokens.
fn changes_token_contents(args: &ClientArgs, clear: &[ClientList]) -> bool {
    let token_settings = [
        ClientList::Audiences,
        ClientList::Roles,
        ClientList::Claims,
        ClientList::ServiceGroups,
        ClientList::OptionalScopes,
        ClientList::AllowedRoles,
    ];
    args.default_scope.iter().any(is_client_scope)
        || !args.optional_scope.is_empty()
        || !args.allowed_role.is_empty()
        || args.token_format.is_some()
        || args.access_token_lifetime.is_some()
        || args.restrict_roles.is_some()
        || !args.audience.is_empty()
        || !args.role.is_empty()
        || !args.claim.is_empty()
        || !args.service_group.is_empty()
        || args.client_credentials.is_some()
        || token_settings.iter().any(|list| clear.contains(list))
}

/// Returns whether new default scopes would take a client scope from the client, or give it one of its realm.
async fn replaces_client_scopes(
    aegis: &AegisClient,
    name: &Name,
    args: &ClientArgs,
    clear: &[ClientList],
) -> bool {
    if args.default_scope.is_empty() && !clear.contains(&ClientList::DefaultScopes) {
        return false;
    }
    aegis.oauth_client(name).await.is_ok_and(|client| {
        client.protocol.realm.is_some()
            || client
                .settings
                .default_scopes
                .iter()
                .flatten()
                .any(is_client_scope)
    })
}

fn details(client: &OAuthClient) -> Vec<(&'static str, String)> {
    let settings = &client.settings;
    let list = |values: &Option<Vec<String>>| values.as_deref().unwrap_or_default().join(", ");
    let roles = settings
        .roles
        .iter()
        .flatten()
        .map(|mapping| format!("{}={}", mapping.role, mapping.group));
    let claims = settings
        .claims
        .iter()
        .flatten()
        .map(|mapping| format!("{}={}", mapping.name, mapping.source));
    let protocol = &client.protocol;
    let lifetime_s = protocol.access_token_lifetime_s.filter(|seconds| *seconds > 0);
    vec![
        ("client id", client_id(client)),
        ("realm", display_or_empty(protocol.realm.as_ref())),
        ("public", client.public.to_string()),
        ("redirect uris", client.redirect_uris.join(" ")),
        ("logout uris", client.logout_uris.join(" ")),
        (
            "back-channel logout uri",
            display_or_empty(settings.backchannel_logout_uri.as_ref()),
        ),
        ("allowed groups", list(&settings.allowed_groups)),
        ("allowed origins", list(&settings.allowed_origins)),
        ("default scopes", list(&settings.default_scopes)),
        ("optional scopes", list(&protocol.optional_scopes)),
        ("token format", json_name(&protocol.token_format)),
        (
            "access token lifetime",
            lifetime_s
                .map(|seconds| format!("{seconds} s"))
                .unwrap_or_default(),
        ),
        (
            "restrict roles",
            display_or_empty(protocol.restrict_roles.as_ref()),
        ),
        ("allowed roles", list(&protocol.allowed_roles)),
        ("audiences", list(&settings.audiences)),
        ("roles", Vec::from_iter(roles).join(", ")),
        ("claims", Vec::from_iter(claims).join(", ")),
        (
            "client credentials",
            settings.client_credentials.unwrap_or_default().to_string(),
        ),
        ("service groups", list(&settings.service_groups)),
        (
            "forward auth",
            display_or_empty(settings.forward_auth_url.as_ref()),
        ),
        ("id token algorithm", json_name(&settings.id_token_algorithm)),
        ("require pkce", display_or_empty(settings.require_pkce.as_ref())),
        ("require mfa", display_or_empty(settings.require_mfa.as_ref())),
        ("first party", display_or_empty(settings.first_party.as_ref())),
        ("device flow", display_or_empty(settings.device_flow.as_ref())),
        ("allow http", display_or_empty(settings.allow_http.as_ref())),
        (
            "allow wildcard redirects",
            display_or_empty(protocol.allow_wildcard_redirects.as_ref()),
        ),
        (
            "allow fragment response",
            display_or_empty(protocol.allow_fragment_response.as_ref()),
        ),
        (
            "silent sign-in",
            display_or_empty(protocol.silent_sign_in.as_ref()),
        ),
        (
            "import",
            if client.needs_new_import {
                "outdated; import its realm again"
            } else {
                ""
            }
            .to_owned(),
        ),
        (
            "old secret",
            if client.has_old_secret { "still valid" } else { "" }.to_owned(),
        ),
    ]
}

fn credential_fields(id: String, secret: Option<&String>, issuer: &str) -> [(&'static str, String); 3] {
    [
        ("client id", id),
        ("client secret", display_or_empty(secret)),
        ("issuer", issuer.to_owned()),
    ]
}

pub(super) async fn run(env: &Env, command: Client) -> Result<()> {
    let mut aegis = env.context.aegis().await?;
    // Aegis requires a special token, which needs a recent sign-in, for requests that create a credential.
    // Changing what a client's tokens grant counts as that. So does a new secret or key for a client that can
    // get tokens of its own with the client credentials grant.
    let needs_credentials_token = match &command {
        Client::Create { settings, realm, .. } => realm.is_some() || changes_token_contents(settings, &[]),
        Client::Update {
            name,
            settings,
            clear,
            ..
        } => {
            changes_token_contents(settings, clear)
                || replaces_client_scopes(&aegis, name, settings, clear).await
        }
        Client::Secret { name, .. } | Client::Keys { name, .. } => aegis
            .oauth_client(name)
            .await
            .is_ok_and(|client| client.settings.client_credentials == Some(true)),
        Client::List | Client::Show { .. } | Client::Delete { .. } => false,
    };
    if needs_credentials_token {
        aegis = aegis_for_credentials(env).await?;
    }

    match command {
        Client::List => listing::print(env, &aegis, async |aegis| aegis.oauth_clients().await).await,
        Client::Show { name } => {
            let client = aegis.oauth_client(&name).await?;
            // JSON output is a one-element list, for compatibility with the first release.
            env.out.show(std::slice::from_ref(&client), &details(&client))
        }
        Client::Create {
            name,
            redirect_uri,
            logout_uri,
            public,
            realm,
            settings: args,
        } => {
            // The argument is the client ID. It is sent separately only if it is not a valid name itself.
            let derived_name =
                parse_client_name(&name).map_err(|reason| fail(ErrorKind::InvalidArgument, reason, ""))?;
            let mut request = OAuthClientCreate::new(derived_name, redirect_uri);
            if name != request.name.as_str() {
                request.client_id = Some(name);
            }
            request.public = public;
            request.logout_uris = logout_uri;
            request.protocol = to_client_protocol(&args, &[])?;
            request.protocol.realm = realm;
            request.settings = to_client_settings(*args, &[])?;
            let created = aegis.create_oauth_client(&request).await?;
            let id = client_id(&created.client);
            let fields = credential_fields(id, created.client_secret.as_ref(), &created.issuer);
            env.out.show(&created, &fields)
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
            update.protocol = to_client_protocol(&args, &clear)?;
            update.settings = to_client_settings(*args, &clear)?;
            if update == OAuthClientUpdate::default() {
                let hint = "`hearth iam client update --help` lists the settings";
                return Err(fail(ErrorKind::InvalidArgument, "nothing to change", hint));
            }
            let show_current = async |env: &Env| {
                let client = aegis.oauth_client(&name).await?;
                env.out.show(&client, &details(&client))
            };
            let env = env.comparing(show_current).await;
            let client = aegis.update_oauth_client(&name, &update).await?;
            env.out.show(&client, &details(&client))
        }
        Client::Secret { name, keep_old } => {
            // Rotating a secret does not require permission to read the client, so fall back to its name if
            // the read fails.
            let id = match aegis.oauth_client(&name).await {
                Ok(client) => client_id(&client),
                Err(_) => name.to_string(),
            };
            let created = aegis
                .create_oauth_client_secret(name.as_ref(), &ClientSecretRequest { keep_old })
                .await?;
            let fields = credential_fields(id, created.client_secret.as_ref(), &created.issuer);
            env.out.show(&created, &fields)
        }
        Client::Keys { name, files } => {
            let keys = public_keys(&files)?;
            aegis.set_oauth_client_keys(name.as_ref(), &keys).await?;
            note(format!("`{name}` has {} public keys", keys.keys.len()));
            Ok(())
        }
        Client::Delete { name } => {
            aegis.delete_oauth_client(name.as_ref()).await?;
            note(format!("deleted the OAuth client `{name}`"));
            Ok(())
        }
    }
}
