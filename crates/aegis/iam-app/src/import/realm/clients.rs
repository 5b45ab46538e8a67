//! Imports the OAuth clients of a Keycloak realm. Existing clients are never modified.
//!
//! *Notes* tell the administrator what was not imported.
//!
//! `file::Client` is a client as Keycloak describes it, and `Client` is the Hearth client that is built from
//! it.

use std::collections::{BTreeSet, HashSet};

use hearth_service::error::ApiError;
use hearth_types::{Name, PrincipalId};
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

/// The client attribute in which Hearth's own export stores a [`NativeClient`].
pub(super) const HEARTH_CLIENT_ATTRIBUTE: &str = "hearth.client";
const MAX_HEARTH_CLIENT_ATTRIBUTE_BYTES: usize = 256 << 10;

/// The parts of a Hearth client that Keycloak has no fields for.
#[derive(Serialize, Deserialize)]
pub(super) struct NativeClient {
    pub(super) settings: ClientSettings,
    pub(super) secrets: Vec<SecretHash>,
    pub(super) keys: Vec<String>,
}

impl NativeClient {
    fn parse(json: &str) -> Result<Self, ApiError> {
        if json.len() <= MAX_HEARTH_CLIENT_ATTRIBUTE_BYTES
            && let Ok(client) = serde_json::from_str(json)
        {
            return Ok(client);
        }
        Err(invalid(format!(
            "the attribute `{HEARTH_CLIENT_ATTRIBUTE}` cannot be read"
        )))
    }
}

/// Returns whether `uri` is an HTTP or HTTPS origin: `SCHEME://HOST`, without a path.
fn is_bare_origin(uri: &str) -> bool {
    // The only slashes are the two after the scheme.
    uri.starts_with("http") && uri.trim_end_matches('/').matches('/').count() == 2
}

fn is_valid_if_http_is_allowed(uri: &str) -> bool {
    let allow_http = true;
    check_uri(uri, allow_http).is_ok()
}

fn is_valid_if_http_is_forbidden(uri: &str) -> bool {
    let allow_http = false;
    check_uri(uri, allow_http).is_ok()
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
            let is_usable = is_valid_if_http_is_allowed(&exact_uri) && usable.len() < MAX_URIS;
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

    /// Returns the client's secret, if the client authenticates with one and the file has its real value.
    fn usable_secret(&self) -> Option<&str> {
        let authenticates_by_secret = self
            .client_authenticator_type
            .as_ref()
            .is_none_or(|kind| kind == "client-secret");
        if self.public_client || !authenticates_by_secret {
            return None;
        }
        self.secret.as_deref().filter(|secret| !is_placeholder(secret))
    }

    fn has_custom_browser_flow(&self) -> bool {
        self.authentication_flow_binding_overrides
            .get("browser")
            .is_some_and(|flow| !setting_value(flow).is_empty())
    }

    fn has_pkce(&self) -> bool {
        !self.attribute("pkce.code.challenge.method").is_empty()
    }

    fn id_token_algorithm(&self) -> String {
        self.attribute("id.token.signed.response.alg")
    }

    /// Translates the Keycloak client's secret, URIs and flow options into `client` and `settings`.
    fn translate_into(&self, client: &mut Client, settings: &mut ClientSettings, notes: &mut Vec<String>) {
        if let Some(secret) = self.usable_secret() {
            client.record.secrets.push(imported_secret(secret));
        }
        // A custom browser flow usually restricts who may sign in, and that restriction cannot be imported.
        // The client therefore gets no redirect URIs, so nobody can sign in until an administrator sets them.
        if self.has_custom_browser_flow() {
            client.record.redirect_uris.clear();
        }
        self.set_uri_settings(client, settings, notes);
        self.set_flow_settings(settings);
        self.note_unsupported_features(notes);
    }

    /// Sets the web origins and the back-channel logout URI, and allows plain HTTP if any URI needs it.
    fn set_uri_settings(&self, client: &Client, settings: &mut ClientSettings, notes: &mut Vec<String>) {
        let mut origins = self.importable_uris("web origin", &self.web_origins, notes);
        origins.retain(|origin| is_bare_origin(origin));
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
        let needs_http = all_uris.any(|uri| !is_valid_if_http_is_forbidden(uri));
        settings.allow_http = Some(needs_http);
        settings.allowed_origins = Some(origins);
        settings.backchannel_logout_uri = Some(backchannel_uris.first().cloned().unwrap_or_default());
    }

    fn set_flow_settings(&self, settings: &mut ClientSettings) {
        let has_device_grant = self.attribute("oauth2.device.authorization.grant.enabled") == "true";
        settings.require_pkce = Some(self.public_client || self.has_pkce());
        settings.first_party = Some(!self.consent_required);
        settings.device_flow = Some(has_device_grant && !self.has_custom_browser_flow());
        settings.client_credentials =
            Some(self.service_accounts_enabled && !self.public_client && !self.bearer_only);
        settings.id_token_algorithm = match self.id_token_algorithm().as_str() {
            "ES256" => Some(IdTokenAlgorithm::Es256),
            _ => None,
        };
    }

    fn note_unsupported_features(&self, notes: &mut Vec<String>) {
        let mut note = |text: &str| notes.push(text.to_owned());
        if self.usable_secret().is_none() && !self.public_client {
            note("the file has no usable secret; run `hearth iam client secret` or `keys`");
        }
        if self.has_custom_browser_flow() {
            note("has its own sign-in flow; set its allowed groups, then its redirect URIs");
        }
        if self.public_client && !self.has_pkce() {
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
        if !matches!(self.id_token_algorithm().as_str(), "" | "RS256" | "ES256") {
            note("its tokens are signed with RS256");
        }
    }
}

/// Fails if the cluster has no room for the client, or another client has its ID or name.
fn check_can_create(client: Client, id: &str, taken_names: &HashSet<Name>) -> Result<Client, ApiError> {
    if taken_names.len() >= MAX_CLIENTS {
        return Err(invalid(format!("the limit is {MAX_CLIENTS} clients")));
    }
    if id == CLI_CLIENT || taken_names.contains(&client.record.name) {
        return Err(invalid("another client has the ID"));
    }
    Ok(client)
}

impl DryRun<'_> {
    /// Restores the secrets and keys of an exported [`NativeClient`] into `client`, and returns its settings.
    fn restore_exported_client(&self, json: &str, client: &mut Client) -> Result<ClientSettings, ApiError> {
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
        // can enforce them, so the flag is ignored in such an export.
        let is_disabled = source.enabled == Some(false) && !self.realm.is_hearth_export();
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

        let mut settings = if let Some(json) = source.attributes[HEARTH_CLIENT_ATTRIBUTE].as_str()
            && self.realm.is_hearth_export()
        {
            self.restore_exported_client(json, &mut client)?
        } else {
            let mut settings = mappers::settings(self.realm, &self.groups, attribute_keys, source, notes);
            source.translate_into(&mut client, &mut settings, notes);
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
            let is_free =
                |id: &PrincipalId| self.snapshot.name_of(*id).is_none() && !self.reserved_ids.contains(id);
            client.tokens.service_subject = preservable_id(account.id.as_deref()).filter(is_free);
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

            if let Some(previous) = previous {
                // An earlier import created the client. If the file differs from it, report only that.
                unchanged.push(ImportedItem::new(id.clone(), ImportOutcome::Unchanged));
                if let Some(difference) = self.difference_note(planned, previous) {
                    notes = vec![difference];
                }
            } else {
                match planned.and_then(|client| check_can_create(client, id, &taken_names)) {
                    Ok(client) => {
                        taken_names.insert(client.record.name.clone());
                        self.reserved_ids.insert(client.service_subject());
                        created.push(client);
                    }
                    // The reason replaces the notes about the client's details.
                    Err(error) => notes = vec![format!("not imported: {}", error.message)],
                }
            }
            for note in notes {
                self.skipped.add("client", id, note);
            }
        }
        created
    }
}
