//! Imports the OAuth clients of a Keycloak realm. An existing client is modified only if a release without
//! client scopes imported it.
//!
//! `file::Client` is a client as Keycloak describes it, and `Client` is the Hearth client that is built from
//! it. The client's own mappers become a client scope, its *dedicated* scope.

use std::collections::HashSet;

use hearth_service::error::ApiError;
use hearth_types::{Name, PrincipalId};
use iam_client::CLI_CLIENT;
use iam_client::wire::people::{ImportOutcome, ImportedItem};
use iam_client::wire::{ClientProtocol, ClientSettings};

use super::dry_run::DryRun;
use super::file::{self, User, is_built_in, is_openid_connect, setting_values};
use super::groups::role_prefix;
use super::mappers::MapperEffects;
use super::native::CLIENT_ATTRIBUTE;
use super::scopes::{ImportedScopes, scope_name};
use super::users::preservable_id;
use crate::errors::invalid;
use crate::openid::client_settings::MAX_ROLES;
use crate::openid::clients::{Client, MAX_CLIENTS};
use crate::store::realm_records::{ClientScopeRecord, RealmRecord, ServiceProfileRecord, client_scope_key};
use crate::users::attributes::check_attributes;

/// The realm that the file's clients join, with its scopes.
pub(super) struct RealmPlan {
    pub(super) record: RealmRecord,
    pub(super) scopes: ImportedScopes,
}

/// A client as the file describes it.
struct PlannedClient {
    client: Client,
    dedicated_scope: Option<ClientScopeRecord>,
    /// Why the client has lost its flows; see [`withhold_flows`].
    withheld_because: Vec<String>,
}

/// Fails if the cluster has no room for the client, or another client has its ID or name.
fn check_can_create(client: &Client, taken_names: &HashSet<Name>) -> Result<(), ApiError> {
    if taken_names.len() >= MAX_CLIENTS {
        return Err(invalid(format!("the limit is {MAX_CLIENTS} clients")));
    }
    if client.id() == CLI_CLIENT || taken_names.contains(&client.record.name) {
        return Err(invalid("another client has the ID"));
    }
    Ok(())
}

fn service_profile(account: &User, notes: &mut Vec<String>) -> ServiceProfileRecord {
    let attributes = account.attributes.iter();
    let mut attributes = attributes
        .map(|(key, value)| (key.clone(), setting_values(value)))
        .collect();
    if let Err(error) = check_attributes(&attributes) {
        notes.push(format!(
            "its service account has no attributes: {}",
            error.message
        ));
        attributes.clear();
    }
    let non_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    ServiceProfileRecord {
        username: Some(account.username.clone()).filter(|name| !name.is_empty()),
        given_name: non_empty(&account.first_name),
        family_name: non_empty(&account.last_name),
        email: non_empty(&account.email),
        email_verified: account.email_verified,
        attributes,
    }
}

/// Reports how the client's mappers make its tokens differ from Keycloak's.
fn note_effects(effects: &MapperEffects, client: &Client, notes: &mut Vec<String>) {
    if !effects.adds_subject && !client.record.redirect_uris.is_empty() {
        notes.push(
            "access tokens have `sub`, which Keycloak 25 and later omit without the scope `basic`".to_owned(),
        );
    }
    let top_keys = effects
        .role_claims
        .iter()
        .filter_map(|name| name.split('.').next());
    let claims = Vec::from_iter(top_keys.chain(["aud"])).join("`, `");
    for mapper in &effects.fixed_roles {
        notes.push(format!(
            "the mapper `{mapper:.60}` adds a role to every token; the role is missing from `{claims:.300}`"
        ));
    }
}

/// Takes from a client the flows that would give out tokens which Keycloak does not. Returns the reasons.
fn withhold_flows(
    source: &file::Client,
    effects: &MapperEffects,
    client: &mut Client,
    settings: &mut ClientSettings,
) -> Vec<String> {
    let replaces = |mapper| format!("the mapper `{mapper:.60}` replaces the subject or a role");
    let mut reasons = Vec::from_iter(effects.replacements.iter().map(replaces));
    if source.has_lightweight_tokens() {
        reasons.push("it has lightweight access tokens".to_owned());
    }
    if !reasons.is_empty() {
        settings.client_credentials = Some(false);
    }
    // A custom browser flow usually restricts who may sign in, and that restriction cannot be imported.
    if source.has_custom_browser_flow() {
        reasons.push("it has its own sign-in flow, which may admit only some users".to_owned());
    }
    if !reasons.is_empty() {
        client.record.redirect_uris.clear();
        settings.device_flow = Some(false);
    }
    reasons
}

impl DryRun<'_> {
    /// Gives the client those of its scopes that are imported, and returns what their mappers do.
    fn assign_scopes(
        &self,
        source: &file::Client,
        realm: &RealmPlan,
        settings: &mut ClientSettings,
        protocol: &mut ClientProtocol,
    ) -> MapperEffects {
        let defaults = source.default_client_scopes.as_deref().unwrap_or_default();
        let optional = source.optional_client_scopes.as_deref().unwrap_or_default();
        let mut effects = MapperEffects::default();
        let mut default_names = Vec::new();
        let mut optional_names = Vec::new();
        for name in defaults.iter().chain(optional) {
            let Some(scope_effects) = realm.scopes.get(name) else {
                continue;
            };
            effects.merge(scope_effects);
            if defaults.contains(name) {
                default_names.push(scope_name(name));
            } else {
                optional_names.push(scope_name(name));
            }
        }
        settings.default_scopes = Some(default_names);
        protocol.optional_scopes = Some(optional_names);
        effects
    }

    /// Limits the roles in the client's tokens, unless it has Keycloak's `fullScopeAllowed`.
    fn restrict_roles(&self, source: &file::Client, client: &mut Client) -> Result<(), ApiError> {
        // If the field is unset, Keycloak allows all roles unless the client requires consent.
        if source.full_scope_allowed.unwrap_or(!source.consent_required) {
            return Ok(());
        }
        let mut keys = self
            .realm
            .mapped_roles(|mapping| mapping.client.as_ref() == Some(&source.client_id));
        // The client's own roles are always allowed, and so are those that they grant.
        let own_prefix = role_prefix(Some(&source.client_id));
        let own_roles = self
            .realm
            .roles
            .client
            .get(&source.client_id)
            .into_iter()
            .flatten();
        let composites =
            own_roles.filter(|role| !role.composites.realm.is_empty() || !role.composites.client.is_empty());
        keys.extend(composites.map(|role| format!("{own_prefix}{}", role.name.trim())));

        let protocol = &mut client.tokens.protocol;
        protocol.restrict_roles = true;
        protocol.allowed_roles = Vec::from_iter(self.groups.with_granted_roles(keys));
        if protocol.allowed_roles.len() > MAX_ROLES {
            return Err(invalid(format!("its scope has more than {MAX_ROLES} roles")));
        }
        Ok(())
    }

    /// Keycloak represents the client's own identity as a user. Keeps that user's ID as the `sub` of the
    /// client's own tokens, unless something here already has the ID or refers to it. Returns the user.
    fn adopt_service_account(&self, source: &file::Client, client: &mut Client) -> Option<&User> {
        let account = *self.service_accounts.get(source.client_id.as_str())?;
        let is_free =
            |id: &PrincipalId| self.snapshot.name_of(*id).is_none() && !self.reserved_ids.contains(id);
        client.tokens.service_subject = preservable_id(account.id.as_deref()).filter(is_free);
        client.tokens.service_groups = self.groups.resolve(account.group_keys()).into_iter().collect();
        Some(account)
    }

    /// Completes `client` from a file that Keycloak has written.
    fn translate_client(
        &self,
        source: &file::Client,
        realm: &RealmPlan,
        mut client: Client,
        notes: &mut Vec<String>,
    ) -> Result<PlannedClient, ApiError> {
        client.join_realm(&realm.record.name);
        let mut settings = source.settings(&mut client, notes);
        let mut protocol = source.protocol_settings(self.realm, &client, notes);
        let mut effects = self.assign_scopes(source, realm, &mut settings, &mut protocol);
        self.restrict_roles(source, &mut client)?;

        let mut translation = self.realm.translator().translate(&source.protocol_mappers);
        notes.append(&mut translation.notes);
        effects.merge(&translation.effects);
        let mut dedicated_scope = None;
        let mut name = format!("{}-dedicated", client.record.name);
        while realm.scopes.contains_key(&name) {
            name.push_str("-client");
        }
        // If the client has lost its last mapper since an earlier import, its scope must become empty.
        let existing = self
            .existing_scopes
            .get(&client_scope_key(Some(&realm.record.name), &name));
        let was_imported = existing.is_some_and(|scope| scope.value.import_digest.is_some());
        if !translation.claims.is_empty() || !translation.audiences.is_empty() || was_imported {
            dedicated_scope = Some(ClientScopeRecord {
                description: format!("The mappers of the client {}", client.record.name),
                include_in_token_scope: false,
                ..translation.to_scope(&realm.record.name, &name)?
            });
            settings.default_scopes.get_or_insert_default().push(name);
        }

        if let Some(account) = self.adopt_service_account(source, &mut client) {
            client.tokens.protocol.service_profile = service_profile(account, notes);
            if account.enabled != Some(true) {
                settings.client_credentials = Some(false);
            }
        }
        let withheld_because = withhold_flows(source, &effects, &mut client, &mut settings);
        note_effects(&effects, &client, notes);
        client.apply(&self.snapshot, &settings, &protocol)?;
        Ok(PlannedClient {
            client,
            dedicated_scope,
            withheld_because,
        })
    }

    /// Builds the Hearth client for `source`, or fails with the reason why it cannot be imported. `realm` is
    /// `None` for Hearth's own export.
    fn plan_client(
        &self,
        source: &file::Client,
        realm: Option<&RealmPlan>,
        notes: &mut Vec<String>,
    ) -> Result<PlannedClient, ApiError> {
        if !is_openid_connect(source.protocol.as_deref()) {
            return Err(invalid("it needs SAML; only OpenID Connect is supported"));
        }
        // Hearth's export marks a client as disabled if Keycloak could not enforce its restrictions. Hearth
        // can enforce them, so the flag is ignored in such an export.
        let is_disabled = source.enabled == Some(false) && realm.is_some();
        if is_disabled || self.realm.enabled == Some(false) {
            return Err(invalid("it is disabled"));
        }
        let mut client = Client::new(&source.client_id, source.public_client)?;
        client.tokens.realm = Some(self.realm.realm.clone());
        client.tokens.protocol.imported_with_scopes = true;
        source.set_browser_uris(&mut client, notes);

        if let Some(realm) = realm {
            return self.translate_client(source, realm, client, notes);
        }
        self.adopt_service_account(source, &mut client);
        let json = source.attributes[CLIENT_ATTRIBUTE].as_str().unwrap_or_default();
        self.restore_client(json, &mut client)?;
        Ok(PlannedClient {
            client,
            dedicated_scope: None,
            withheld_because: Vec::new(),
        })
    }

    fn differs(&self, planned: &Client, previous: &Client) -> bool {
        let planned_view = planned.view(&self.snapshot);
        let previous_view = previous.view(&self.snapshot);
        planned.record.secrets != previous.record.secrets
            || planned_view.redirect_uris != previous_view.redirect_uris
            || planned_view.settings != previous_view.settings
            || planned_view.protocol != previous_view.protocol
    }

    /// Queues the writes for one client, and returns the outcome. `previous` is the client that an earlier
    /// import created.
    fn queue_client(
        &mut self,
        source: &file::Client,
        planned: PlannedClient,
        previous: Option<&Client>,
        notes: &mut Vec<String>,
    ) -> Result<ImportOutcome, ApiError> {
        if previous.is_none() {
            check_can_create(&planned.client, &self.taken_client_names)?;
        }
        if let Some(scope) = planned.dedicated_scope {
            self.plan_scope(scope)?;
        }
        let Some(previous) = previous else {
            self.taken_client_names.insert(planned.client.record.name.clone());
            self.reserved_ids.insert(planned.client.service_subject());
            self.client_writes.push(planned.client);
            for reason in planned.withheld_because {
                notes.push(format!(
                    "its flows are not imported, because {reason}; check the application and its allowed groups, \
                     then set its redirect URIs or client credentials"
                ));
            }
            return Ok(ImportOutcome::Created);
        };
        if previous.needs_new_import() && !planned.client.needs_new_import() {
            let reasons = planned.withheld_because.iter();
            notes.extend(reasons.map(|reason| format!("keeps its flows, although in the file {reason}")));
            let upgraded = self.upgrade_client(source, previous, &planned.client, notes)?;
            self.client_writes.push(upgraded);
            return Ok(ImportOutcome::Updated);
        }
        if self.differs(&planned.client, previous) {
            *notes =
                vec!["differs from the file and stays as it is; to replace it, delete it first".to_owned()];
        }
        Ok(ImportOutcome::Unchanged)
    }

    /// Plans the file's clients, and returns their entries in the report.
    pub(super) fn plan_clients(
        &mut self,
        existing: &[Client],
        realm: Option<&RealmPlan>,
    ) -> Vec<ImportedItem> {
        let file = self.realm;
        let is_from_this_realm = |client: &&Client| client.tokens.realm.as_ref() == Some(&file.realm);
        let mut items = Vec::new();
        let mut seen_ids = HashSet::new();
        for source in file
            .clients
            .iter()
            .filter(|client| !is_built_in(&client.client_id))
        {
            let id = &source.client_id;
            if !seen_ids.insert(id.as_str()) {
                self.skipped
                    .add("client", id, "is in the file twice; the first one counts");
                continue;
            }
            let previous = existing
                .iter()
                .filter(is_from_this_realm)
                .find(|client| client.id() == id);
            let mut notes = Vec::new();
            let planned = self.plan_client(source, realm, &mut notes);
            match planned.and_then(|planned| self.queue_client(source, planned, previous, &mut notes)) {
                Ok(outcome) => items.push(ImportedItem::new(id.clone(), outcome)),
                // The reason replaces the notes about the client's details.
                Err(error) if previous.is_some() => {
                    items.push(ImportedItem::new(id.clone(), ImportOutcome::Unchanged));
                    notes = vec![format!(
                        "works until you delete it, although in the file {}",
                        error.message
                    )];
                }
                Err(error) => notes = vec![format!("not imported: {}", error.message)],
            }
            for note in notes {
                self.skipped.add("client", id, note);
            }
        }

        for client in existing.iter().filter(is_from_this_realm) {
            if client.needs_new_import() && !seen_ids.contains(client.id()) {
                let note =
                    "needs a new import and is not in the file; delete it, or import a file that has it";
                self.skipped.add("client", client.id(), note);
            }
        }
        items
    }
}
