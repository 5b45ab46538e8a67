//! Imports the OAuth clients of a Keycloak realm. Existing clients are never modified.
//!
//! A *native* file is one that Hearth itself exported. *Notes* tell the administrator what was not imported.
//!
//! `file::Client` is a client as Keycloak describes it, and `Client` is the Hearth client that is built from
//! it.

use std::collections::{BTreeSet, HashSet};

use hearth_service::error::ApiError;
use iam_authn::SecretHash;
use iam_client::CLI_CLIENT;
use iam_client::wire::people::{ImportOutcome, ImportedItem};
use iam_client::wire::{ClientSettings, IdTokenAlgorithm};
use serde::{Deserialize, Serialize};

use super::dry_run::DryRun;
use super::file::{self, is_built_in, is_placeholder, setting_value};
use super::mappers;
use super::users::preservable_id;
use crate::errors::invalid;
use crate::openid::client_settings::{MAX_URIS, check_uri};
use crate::openid::clients::{Client, MAX_CLIENTS, imported_secret};

/// The client attribute in which an export stores a [`NativeClient`].
pub(super) const NATIVE_CLIENT_ATTRIBUTE: &str = "hearth.client";
const MAX_NATIVE_CLIENT_BYTES: usize = 256 << 10;

/// The parts of a Hearth client that Keycloak has no fields for.
#[derive(Serialize, Deserialize)]
pub(super) struct NativeClient {
    pub(super) settings: ClientSettings,
    pub(super) secrets: Vec<SecretHash>,
    pub(super) keys: Vec<String>,
}

impl NativeClient {
    fn parse(json: &str) -> Result<Self, ApiError> {
        if json.len() <= MAX_NATIVE_CLIENT_BYTES
            && let Ok(client) = serde_json::from_str(json)
        {
            return Ok(client);
        }
        Err(invalid(format!(
            "the attribute `{NATIVE_CLIENT_ATTRIBUTE}` cannot be read"
        )))
    }
}

impl file::Client {
    /// Returns the value of an attribute, or an empty string if it is not set.
    fn attribute(&self, key: &str) -> String {
        setting_value(&self.attributes[key])
    }

    /// Returns the URIs that can be imported, and adds a note for each of the others. Wildcards are not
    /// supported: `https://app/*` becomes `https://app/`.
    fn importable_uris(&self, what: &str, candidates: &[String], notes: &mut Vec<String>) -> Vec<String> {
        let mut usable = Vec::new();
        for uri in candidates {
            // In Keycloak, `+` stands for the redirect URIs, and `-` for none.
            if matches!(uri.as_str(), "" | "+" | "-") {
                continue;
            }
            // A URI that is only a path is relative to the client's root URL.
            let root = if uri.starts_with('/') {
                self.root_url.trim_end_matches('/')
            } else {
                ""
            };
            let exact_uri = format!("{root}{}", uri.trim_end_matches('*'));
            let allow_http = true;
            let is_usable = check_uri(&exact_uri, allow_http).is_ok() && usable.len() < MAX_URIS;
            if uri.contains('*') {
                notes.push(format!(
                    "the {what} `{uri:.200}` has a wildcard; register the exact ones"
                ));
            } else if !is_usable {
                notes.push(format!("the {what} `{uri:.200}` is not imported"));
            }
            if is_usable && !usable.contains(&exact_uri) {
                usable.push(exact_uri);
            }
        }
        usable
    }

    /// Translates the Keycloak client's secret, origins and flow options into `client` and `settings`.
    fn add_settings(&self, client: &mut Client, settings: &mut ClientSettings, notes: &mut Vec<String>) {
        let authenticates_by_secret = self
            .client_authenticator_type
            .as_ref()
            .is_none_or(|kind| kind == "client-secret");
        let uses_secret = authenticates_by_secret && !self.public_client;
        let secret = match self.secret.as_deref() {
            Some(secret) if uses_secret && !is_placeholder(secret) => Some(secret),
            _ => None,
        };
        if let Some(secret) = secret {
            client.record.secrets.push(imported_secret(secret));
        }

        // A custom browser flow usually restricts who may sign in, and that restriction cannot be imported.
        // The client therefore gets no redirect URIs, so nobody can sign in until an administrator sets them.
        let has_custom_flow = self
            .authentication_flow_binding_overrides
            .get("browser")
            .is_some_and(|flow| !setting_value(flow).is_empty());
        if has_custom_flow {
            client.record.redirect_uris.clear();
        }

        let mut origins = self.importable_uris("web origin", &self.web_origins, notes);
        // Keep only bare origins, `SCHEME://HOST`, which have three slash-separated parts.
        origins.retain(|origin| {
            origin.starts_with("http") && origin.trim_end_matches('/').split('/').count() == 3
        });
        let backchannel_uris = self.importable_uris(
            "back-channel logout URI",
            &[self.attribute("backchannel.logout.url")],
            notes,
        );
        let mut all_uris = client
            .record
            .redirect_uris
            .iter()
            .chain(&client.record.logout_uris)
            .chain(&origins)
            .chain(&backchannel_uris);
        // All these URIs passed `check_uri` with plain HTTP allowed. If one of them fails without that
        // allowance, the client needs it.
        let allow_http = false;
        let needs_http = all_uris.any(|uri| check_uri(uri, allow_http).is_err());
        settings.allow_http = Some(needs_http);
        settings.allowed_origins = Some(origins);
        settings.backchannel_logout_uri = Some(backchannel_uris.first().cloned().unwrap_or_default());

        // The flows and token options.
        let has_pkce = !self.attribute("pkce.code.challenge.method").is_empty();
        let algorithm = self.attribute("id.token.signed.response.alg");
        settings.require_pkce = Some(self.public_client || has_pkce);
        settings.first_party = Some(!self.consent_required);
        settings.device_flow =
            Some(!has_custom_flow && self.attribute("oauth2.device.authorization.grant.enabled") == "true");
        settings.client_credentials =
            Some(self.service_accounts_enabled && !self.public_client && !self.bearer_only);
        settings.id_token_algorithm = (algorithm == "ES256").then_some(IdTokenAlgorithm::Es256);

        let mut note = |text: &str| notes.push(text.to_owned());
        if secret.is_none() && !self.public_client {
            note("the file has no usable secret; run `hearth iam client secret` or `keys`");
        }
        if has_custom_flow {
            note("has its own sign-in flow; set its allowed groups, then its redirect URIs");
        }
        if self.public_client && !has_pkce {
            note("must use PKCE");
        }
        if self.implicit_flow_enabled {
            note("the implicit flow is not supported");
        }
        if self.direct_access_grants_enabled {
            note("the password grant is not supported");
        }
        if self.authorization_services_enabled {
            note("authorization services are not imported");
        }
        if !matches!(algorithm.as_str(), "" | "RS256" | "ES256") {
            note("its tokens are signed with RS256");
        }
    }
}

impl DryRun<'_> {
    /// Restores the secrets and keys of an exported [`NativeClient`] into `client`, and returns its settings.
    fn native_settings(&self, json: &str, client: &mut Client) -> Result<ClientSettings, ApiError> {
        let NativeClient {
            mut settings,
            secrets,
            keys,
        } = NativeClient::parse(json)?;
        client.record.secrets = secrets;
        client.record.keys = keys;

        // The settings name groups of the file. Replace each name with that of the group that the import
        // made of it, because an unrelated local group may have the original name.
        let allowed_groups = settings.allowed_groups.iter_mut().flatten();
        let service_groups = settings.service_groups.iter_mut().flatten();
        let role_groups = settings
            .roles
            .iter_mut()
            .flatten()
            .map(|mapping| &mut mapping.group);
        for name in allowed_groups.chain(service_groups).chain(role_groups) {
            // A group is looked up by its path, `/NAME`, and a role by its bare name.
            let id = self
                .groups
                .id(&format!("/{name}"))
                .or_else(|| self.groups.id(name));
            let Some(local_name) = id.and_then(|id| self.snapshot.name_of(id)) else {
                return Err(invalid(format!("its group `{name}` is not imported")));
            };
            *name = local_name.to_owned();
        }
        Ok(settings)
    }

    /// Builds the Hearth client for `source`, or fails with the reason why it cannot be imported.
    /// `attribute_keys` are the attributes that at least one user of the realm has.
    fn plan_client(
        &self,
        source: &file::Client,
        attribute_keys: &BTreeSet<&str>,
        notes: &mut Vec<String>,
    ) -> Result<Client, ApiError> {
        if source
            .protocol
            .as_ref()
            .is_some_and(|protocol| protocol != "openid-connect")
        {
            return Err(invalid("only OpenID Connect is supported"));
        }

        // Hearth's export marks a client as disabled if Keycloak could not enforce its restrictions. Hearth
        // can enforce them, so the flag is ignored in a native file.
        let is_disabled = source.enabled == Some(false) && !self.realm.is_native();
        if is_disabled || self.realm.enabled == Some(false) {
            return Err(invalid("it is disabled"));
        }
        let mut client = Client::new(&source.client_id, source.public_client)?;
        client.tokens.realm = Some(self.realm.realm.clone());
        if source.standard_flow_enabled != Some(false) && !source.bearer_only {
            client.record.redirect_uris =
                source.importable_uris("redirect URI", &source.redirect_uris, notes);
        }

        let mut logout_uris: Vec<_> = source
            .attribute("post.logout.redirect.uris")
            .split("##")
            .map(str::to_owned)
            .collect();
        // In Keycloak, no value or `+` means that the redirect URIs are logout URIs too.
        if logout_uris.iter().any(|uri| matches!(uri.as_str(), "" | "+")) {
            logout_uris.extend(client.record.redirect_uris.clone());
        }
        client.record.logout_uris = source.importable_uris("logout URI", &logout_uris, notes);

        let mut settings = if let Some(json) = source.attributes[NATIVE_CLIENT_ATTRIBUTE].as_str()
            && self.realm.is_native()
        {
            self.native_settings(json, &mut client)?
        } else {
            let mut settings = mappers::settings(self.realm, &self.groups, attribute_keys, source, notes);
            source.add_settings(&mut client, &mut settings, notes);
            settings
        };

        // Keycloak represents the client's own identity as a user. Keep that user's ID as the `sub` of the
        // client's own tokens, unless something here already has the ID or refers to it.
        let service_account = self
            .realm
            .users
            .iter()
            .find(|user| user.service_account_client_id.as_ref() == Some(&source.client_id));
        if let Some(account) = service_account {
            client.tokens.service_subject = preservable_id(account.id.as_deref())
                .filter(|id| self.snapshot.name_of(*id).is_none() && !self.reserved_ids.contains(id));
            client.tokens.service_groups = self.groups.resolve(account.group_keys()).into_iter().collect();
            if account.enabled != Some(true) {
                // Leave the client credentials grant at its default, which is off.
                settings.client_credentials = None;
            }
        }
        client.apply(&self.snapshot, &settings)?;
        Ok(client)
    }

    /// Returns a note if `planned`, the client as the file now describes it, differs from the client that an
    /// earlier import created.
    fn difference_note(&self, planned: Result<Client, ApiError>, previous: &Client) -> Option<String> {
        let planned = match planned {
            Ok(planned) => planned,
            Err(error) => {
                return Some(format!(
                    "works until you delete it, although in the file {}",
                    error.message
                ));
            }
        };
        let is_same = planned.record.secrets == previous.record.secrets
            && planned.record.redirect_uris == previous.record.redirect_uris
            && planned.view(&self.snapshot).settings == previous.view(&self.snapshot).settings;
        if is_same {
            return None;
        }
        Some("differs from the file and stays as it is; to replace it, delete it first".to_owned())
    }

    /// Returns the clients to create. Clients from an earlier import are added to `unchanged`.
    pub(super) fn plan_clients(
        &mut self,
        existing: &[Client],
        unchanged: &mut Vec<ImportedItem>,
    ) -> Vec<Client> {
        let realm = self.realm;
        let mut created = Vec::new();
        let attribute_keys = realm
            .users
            .iter()
            .flat_map(|user| user.attributes.keys())
            .map(String::as_str)
            .collect();
        let mut taken_names: HashSet<_> = existing.iter().map(|client| client.record.name.clone()).collect();
        for source in realm
            .clients
            .iter()
            .filter(|client| !is_built_in(&client.client_id))
        {
            let id = &source.client_id;
            let mut notes = Vec::new();
            let previous = existing
                .iter()
                .find(|client| client.id() == id && client.tokens.realm.as_ref() == Some(&realm.realm));
            let planned = self.plan_client(source, &attribute_keys, &mut notes);

            // If the planned client is not used, the reason replaces the notes about its details.
            if let Some(previous) = previous {
                // An earlier import created the client. Only report how the file differs from it.
                unchanged.push(ImportedItem::new(id.clone(), ImportOutcome::Unchanged));
                if let Some(difference) = self.difference_note(planned, previous) {
                    notes = vec![difference];
                }
            } else {
                match planned {
                    Err(error) => notes = vec![format!("not imported: {}", error.message)],
                    Ok(_) if taken_names.len() >= MAX_CLIENTS => {
                        notes = vec![format!("not imported: the limit is {MAX_CLIENTS} clients")];
                    }
                    Ok(client) if id == CLI_CLIENT || taken_names.contains(&client.record.name) => {
                        notes = vec!["not imported: another client has the ID".to_owned()];
                    }
                    Ok(client) => {
                        taken_names.insert(client.record.name.clone());
                        self.reserved_ids.insert(client.service_subject());
                        created.push(client);
                    }
                }
            }
            for note in notes {
                self.skipped.add("client", id, note);
            }
        }
        created
    }
}
