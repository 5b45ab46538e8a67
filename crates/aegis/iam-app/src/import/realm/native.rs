//! What Hearth's own export says beyond Keycloak's format, and how an import restores it. Each part is JSON in
//! an attribute, which Keycloak ignores. The parts refer to groups by name.

use hearth_service::error::ApiError;
use iam_authn::SecretHash;
use iam_client::wire::{ClientProtocol, ClientScope, ClientScopeUpdate, ClientSettings};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::dry_run::DryRun;
use crate::errors::invalid;
use crate::openid::clients::Client;
use crate::openid::realms::checked_issuer;
use crate::state::clients::Realm;
use crate::store::realm_records::{ClientScopeRecord, RealmRecord, ServiceProfileRecord};
use crate::store::records::VERSION;

/// The attribute of a client that holds a [`NativeClient`].
pub(super) const CLIENT_ATTRIBUTE: &str = "hearth.client";
/// The attribute of the file that holds a list of [`NativeRealm`]s.
pub(super) const REALMS_ATTRIBUTE: &str = "hearth.realms";
/// The attribute of the file that holds a list of client scopes.
pub(super) const SCOPES_ATTRIBUTE: &str = "hearth.clientScopes";
/// The attribute of a group or role that holds its `RealmGroup`.
pub(super) const ORIGIN_ATTRIBUTE: &str = "hearth.origin";
const MAX_CLIENT_ATTRIBUTE_BYTES: usize = 256 << 10;

/// The parts of a Hearth client that Keycloak has no fields for.
#[derive(Serialize, Deserialize)]
pub(super) struct NativeClient {
    pub(super) settings: ClientSettings,
    #[serde(default)]
    pub(super) protocol: ClientProtocol,
    #[serde(default)]
    pub(super) service_profile: ServiceProfileRecord,
    #[serde(default)]
    pub(super) needs_new_import: bool,
    pub(super) secrets: Vec<SecretHash>,
    pub(super) keys: Vec<String>,
}

/// A realm, with the name of the group of its users.
#[derive(Serialize, Deserialize)]
pub(super) struct NativeRealm {
    pub(super) record: RealmRecord,
    pub(super) group: String,
}

fn unreadable(attribute: &str) -> ApiError {
    invalid(format!("the attribute `{attribute}` cannot be read"))
}

fn parse_list<T: DeserializeOwned>(attributes: &Value, attribute: &str) -> Result<Vec<T>, ApiError> {
    let json = attributes[attribute].as_str().unwrap_or("[]");
    serde_json::from_str(json).map_err(|_| unreadable(attribute))
}

impl DryRun<'_> {
    /// Returns the group that the import has made of the file's group `name`. An unrelated local group may
    /// have that name.
    fn imported_group(&self, name: &str) -> Result<hearth_types::PrincipalId, ApiError> {
        // A group is looked up by its path, `/NAME`, and a role by its bare name.
        let id = self
            .groups
            .id(&format!("/{name}"))
            .or_else(|| self.groups.id(name));
        id.ok_or_else(|| invalid(format!("its group `{name}` is not imported")))
    }

    /// Replaces the names of the file's groups with those of the groups that the import has made of them.
    fn rename_groups<'a>(&self, names: impl Iterator<Item = &'a mut String>) -> Result<(), ApiError> {
        for name in names {
            let id = self.imported_group(name)?;
            *name = self.snapshot.name_of(id).unwrap_or_default().to_owned();
        }
        Ok(())
    }

    fn has_realm(&self, name: &str) -> bool {
        self.existing_realms.contains_key(name)
            || self.realm_writes.iter().any(|write| write.value.name == name)
    }

    fn restore_realm(&mut self, native: NativeRealm) -> Result<(), ApiError> {
        let mut record = native.record;
        if self.has_realm(&record.name) {
            return Ok(());
        }
        record.v = VERSION;
        record.users = self.imported_group(&native.group)?;
        if let Some(issuer) = &record.issuer {
            checked_issuer(&record.name, issuer)?;
        }
        // The keys are parsed only under an issuer, which may be set later.
        let with_issuer = RealmRecord {
            issuer: Some(String::new()),
            ..record.clone()
        };
        Realm::new(with_issuer).map_err(|_| invalid("a signing key cannot be read"))?;
        self.plan_realm_write(record)
    }

    fn restore_scope(&mut self, mut scope: ClientScope) -> Result<(), ApiError> {
        if scope.realm.as_ref().is_some_and(|realm| !self.has_realm(realm)) {
            return Err(invalid("its realm is not imported"));
        }
        self.rename_groups(scope.required_roles.iter_mut())?;
        let mut record = ClientScopeRecord::new(scope.realm.as_deref(), &scope.name)?;
        let mut settings = ClientScopeUpdate::default();
        settings.description = Some(scope.description);
        settings.claims = Some(scope.claims);
        settings.audiences = Some(scope.audiences);
        settings.required_roles = Some(scope.required_roles);
        settings.assignment = Some(scope.assignment);
        settings.include_in_token_scope = Some(scope.include_in_token_scope);
        record.apply(&self.snapshot, &settings)?;
        self.plan_scope(record)
    }

    /// Plans the realms and client scopes of Hearth's own export. Those that exist stay as they are.
    pub(super) fn restore_realms_and_scopes(&mut self) -> Result<(), ApiError> {
        let attributes = &self.realm.attributes;
        for realm in parse_list::<NativeRealm>(attributes, REALMS_ATTRIBUTE)? {
            let name = realm.record.name.clone();
            if let Err(error) = self.restore_realm(realm) {
                self.skipped
                    .add("realm", &name, format!("not imported: {}", error.message));
            }
        }
        for scope in parse_list::<ClientScope>(attributes, SCOPES_ATTRIBUTE)? {
            let path = scope.path();
            if let Err(error) = self.restore_scope(scope) {
                self.skipped
                    .add("client scope", &path, format!("not imported: {}", error.message));
            }
        }
        Ok(())
    }

    /// Restores an exported [`NativeClient`] into `client`.
    pub(super) fn restore_client(&self, json: &str, client: &mut Client) -> Result<(), ApiError> {
        let is_small = json.len() <= MAX_CLIENT_ATTRIBUTE_BYTES;
        let native = is_small
            .then(|| serde_json::from_str::<NativeClient>(json).ok())
            .flatten();
        let mut native = native.ok_or_else(|| unreadable(CLIENT_ATTRIBUTE))?;
        client.record.secrets = native.secrets;
        client.record.keys = native.keys;
        client.tokens.protocol.imported_with_scopes = !native.needs_new_import;
        client.tokens.protocol.service_profile = native.service_profile;
        if native
            .protocol
            .realm
            .as_ref()
            .is_some_and(|realm| !self.has_realm(realm))
        {
            return Err(invalid("its realm is not imported"));
        }
        client.tokens.protocol.realm.clone_from(&native.protocol.realm);

        let settings = &mut native.settings;
        self.rename_groups(settings.allowed_groups.iter_mut().flatten())?;
        self.rename_groups(settings.service_groups.iter_mut().flatten())?;
        self.rename_groups(
            settings
                .roles
                .iter_mut()
                .flatten()
                .map(|mapping| &mut mapping.group),
        )?;
        self.rename_groups(native.protocol.allowed_roles.iter_mut().flatten())?;
        client.apply(&self.snapshot, settings, &native.protocol)
    }
}
