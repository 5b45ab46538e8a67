//! Imports the client scopes of a Keycloak realm.
//!
//! A scope stores a digest of what was imported. A repeated import replaces the scope only if the file's
//! version has changed since, so local changes are otherwise preserved.

use std::collections::{BTreeMap, BTreeSet};

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_client::wire::ScopeAssignment;
use iam_client::wire::people::{ImportOutcome, ImportedItem};

use super::dry_run::{DryRun, ScopeWrite};
use super::file::{Group, Realm, Scope, ScopeMapping, is_openid_connect, setting_value};
use super::groups::role_keys;
use super::mappers::{MapperEffects, Translation, Translator};
use crate::crypto::digest;
use crate::errors::invalid;
use crate::openid::client_scopes::MAX_CLIENT_SCOPES;
use crate::openid::client_settings::MAX_ROLES;
use crate::policy::provision::clean_text;
use crate::store::realm_records::ClientScopeRecord;

/// The scopes that the realm has after the import, by their names in the file.
pub(super) type ImportedScopes = BTreeMap<String, MapperEffects>;

/// Returns a scope's name as Keycloak stores it.
pub(super) fn scope_name(name_in_file: &str) -> String {
    name_in_file.replace(' ', "_")
}

fn collect_attribute_keys<'a>(groups: &'a [Group], keys: &mut BTreeSet<&'a str>) {
    for group in groups {
        keys.extend(group.attributes.keys().map(String::as_str));
        collect_attribute_keys(&group.sub_groups, keys);
    }
}

impl Realm {
    pub(super) fn translator(&self) -> Translator<'_> {
        let mut group_attributes = BTreeSet::new();
        collect_attribute_keys(&self.groups, &mut group_attributes);
        Translator {
            realm: &self.realm,
            group_attributes,
        }
    }

    /// Returns the keys of the roles in the scope mappings that `is_selected` accepts.
    pub(super) fn mapped_roles(&self, is_selected: impl Fn(&ScopeMapping) -> bool) -> Vec<String> {
        let roles_of = |mappings: &[ScopeMapping]| -> Vec<String> {
            let selected = mappings.iter().filter(|mapping| is_selected(mapping));
            selected.flat_map(|mapping| mapping.roles.clone()).collect()
        };
        let by_client = self.client_scope_mappings.iter();
        let client_roles = by_client.map(|(client_id, mappings)| (client_id.clone(), roles_of(mappings)));
        role_keys(&roles_of(&self.scope_mappings), &client_roles.collect())
    }

    fn assignment(&self, scope: &Scope) -> ScopeAssignment {
        if self.default_default_client_scopes.contains(&scope.name) {
            ScopeAssignment::Default
        } else if self.default_optional_client_scopes.contains(&scope.name) {
            ScopeAssignment::Optional
        } else {
            ScopeAssignment::None
        }
    }
}

impl Translation {
    /// Returns a scope of `realm` with the translated claims and audiences.
    pub(super) fn to_scope(&self, realm: &str, name: &str) -> Result<ClientScopeRecord, ApiError> {
        Ok(ClientScopeRecord {
            claims: self.claims.clone(),
            audiences: self.audiences.clone(),
            ..ClientScopeRecord::new(Some(realm), name)?
        })
    }
}

impl DryRun<'_> {
    /// Returns the groups whose members get a scope. Keycloak accepts any role that a required composite role
    /// grants.
    fn required_roles(&self, scope: &Scope) -> Result<Vec<PrincipalId>, ApiError> {
        let keys = self
            .realm
            .mapped_roles(|mapping| mapping.client_scope.as_ref() == Some(&scope.name));
        let has_condition = !keys.is_empty();
        let roles = Vec::from_iter(self.groups.with_granted_roles(keys));
        // An empty list would give the scope to everybody.
        if has_condition && roles.is_empty() {
            return Err(invalid("the roles that it requires are not imported"));
        }
        if roles.len() > MAX_ROLES {
            return Err(invalid(format!("it requires more than {MAX_ROLES} roles")));
        }
        Ok(roles)
    }

    fn translate_scope(
        &self,
        scope: &Scope,
        translation: &Translation,
    ) -> Result<ClientScopeRecord, ApiError> {
        let is_named_in_tokens = setting_value(&scope.attributes["include.in.token.scope"]) != "false";
        Ok(ClientScopeRecord {
            description: clean_text("description", Some(&scope.description))
                .ok()
                .flatten()
                .unwrap_or_default(),
            required_roles: self.required_roles(scope)?,
            assignment: self.realm.assignment(scope),
            include_in_token_scope: is_named_in_tokens && !translation.is_for_organizations,
            ..translation.to_scope(&self.realm.realm, &scope_name(&scope.name))?
        })
    }

    /// Queues the write of a scope, unless an earlier import has stored this version of it.
    pub(super) fn plan_scope(&mut self, mut scope: ClientScopeRecord) -> Result<(), ApiError> {
        let created_ms = std::mem::take(&mut scope.created_ms);
        scope.import_digest = Some((digest(&scope) >> 64) as u64);
        let key = scope.key();
        if self.scope_writes.contains_key(&key) {
            return Err(invalid("the file has two scopes of this name"));
        }
        let existing = self.existing_scopes.get(&key);
        let count = self.scope_counts.entry(scope.realm.clone()).or_default();
        let outcome = match existing {
            None if *count >= MAX_CLIENT_SCOPES => {
                return Err(invalid(format!("the limit is {MAX_CLIENT_SCOPES} client scopes")));
            }
            None => {
                *count += 1;
                ImportOutcome::Created
            }
            Some(existing) if existing.value.import_digest == scope.import_digest => ImportOutcome::Unchanged,
            // Hearth's own export never replaces a scope, and a scope that was created here may say more
            // than the file's.
            Some(_) if self.realm.is_hearth_export() => ImportOutcome::Unchanged,
            Some(existing) if existing.value.import_digest.is_none() => {
                return Err(invalid(
                    "a client scope of this name was created here; delete it and repeat",
                ));
            }
            Some(_) => ImportOutcome::Updated,
        };
        scope.created_ms = existing.map_or(created_ms, |existing| existing.value.created_ms);
        let write = ScopeWrite {
            item: ImportedItem::new(scope.name.clone(), outcome),
            revision: existing.map_or(0, |existing| existing.revision),
            scope,
        };
        self.scope_writes.insert(key, write);
        Ok(())
    }

    /// Plans the scopes that the file defines for OpenID Connect.
    pub(super) fn plan_scopes(&mut self) -> ImportedScopes {
        let realm = self.realm;
        let translator = realm.translator();
        let mut imported = ImportedScopes::new();
        for scope in realm.scopes() {
            // Some realms define `openid`, because a client lists it. Aegis has it built in.
            let is_empty_openid = scope.name == "openid" && scope.protocol_mappers.is_empty();
            if !is_openid_connect(scope.protocol.as_deref()) || is_empty_openid {
                continue;
            }
            let mut translation = translator.translate(&scope.protocol_mappers);
            let record = self.translate_scope(scope, &translation);
            match record.and_then(|record| self.plan_scope(record)) {
                Ok(()) => {
                    translation.notes.extend(scope.unkept_settings());
                    imported.insert(scope.name.clone(), translation.effects);
                }
                Err(error) => translation.notes = vec![format!("not imported: {}", error.message)],
            }
            for note in translation.notes {
                self.skipped.add("client scope", &scope.name, note);
            }
        }
        imported
    }
}
