//! Translates a Keycloak client's protocol mappers and client scopes into custom claims and audiences.
//!
//! A custom claim has a name and a *source*, such as `email` or `attribute:KEY`. Keycloak's roles are imported
//! as groups with a name prefix, so a claim that lists roles has the source `groups:PREFIX`.

use std::collections::BTreeSet;

use iam_client::wire::{ClaimMapping, ClientSettings};

use super::file::{Client, Mapper, Realm, setting_value};
use super::groups::{Groups, role_prefix};
use crate::openid::custom_claims::{MAX_CLAIMS, check_claim};

/// Claims that Aegis issues anyway, each with its source property in Keycloak.
const STANDARD_CLAIMS: [(&str, &str); 5] = [
    ("preferred_username", "username"),
    ("given_name", "firstName"),
    ("family_name", "lastName"),
    ("email", "email"),
    ("email_verified", "emailVerified"),
];
/// The other claims of Keycloak's scope `profile`, which are imported only if a user has a value.
const PROFILE_CLAIMS: &str =
    "middle_name nickname profile picture website gender birthdate zoneinfo locale updated_at";
/// Scopes that are built into Keycloak or Aegis, so the import does not warn about them.
const DEFAULT_SCOPES: &str =
    "openid profile email groups roles web-origins acr basic role_list service_account";
/// Built-in Keycloak mappers that need no translation.
const IMPLIED_MAPPERS: [&str; 7] = [
    "oidc-full-name-mapper",
    "oidc-sub-mapper",
    "oidc-acr-mapper",
    "oidc-amr-mapper",
    "oidc-allowed-origins-mapper",
    "oidc-audience-resolve-mapper",
    "oidc-usersessionmodel-note-mapper",
];
/// Optional scopes that Keycloak gives every client, whether or not the client uses them.
const OPTIONAL_SCOPES: [&str; 7] = [
    "address",
    "phone",
    "offline_access",
    "microprofile-jwt",
    "organization",
    "profile",
    "email",
];

/// A mapper or claim has no equivalent in Aegis, or exceeds a limit.
struct Untranslatable;

/// Collects the claims, audiences and warnings for one client.
struct MapperTranslator<'a> {
    realm: &'a Realm,
    groups: &'a Groups,
    client: &'a Client,
    attribute_keys: &'a BTreeSet<&'a str>,
    claims: Vec<ClaimMapping>,
    audiences: Vec<String>,
    notes: Vec<String>,
}

impl MapperTranslator<'_> {
    /// Returns `fullScopeAllowed`, with Keycloak's default if it is unset.
    /// Without it, the client's tokens carry only the client's own roles.
    fn has_full_scope(&self) -> bool {
        self.client
            .full_scope_allowed
            .unwrap_or(!self.client.consent_required)
    }

    /// Adds a custom claim. Fails if it is invalid or the claim limit is reached.
    fn add_claim(&mut self, name: &str, source: &str) -> Result<(), Untranslatable> {
        if check_claim(name, source).is_err() || self.claims.len() >= MAX_CLAIMS {
            return Err(Untranslatable);
        }
        // Unrelated local groups with the same prefix would appear in tokens as this realm's roles.
        if let Some(prefix) = source.strip_prefix("groups:")
            && self
                .groups
                .foreign_roles
                .iter()
                .any(|role| role.starts_with(prefix))
        {
            self.notes.push(format!(
                "no claim `{name}`: groups named `{prefix}*` exist that are not this realm's"
            ));
            return Ok(());
        }
        let claim = ClaimMapping::new(name.to_owned(), source.to_owned());
        if !self.claims.contains(&claim) {
            self.claims.push(claim);
        }
        Ok(())
    }

    fn add_realm_roles_claim(&mut self, name: &str) -> Result<(), Untranslatable> {
        if !self.has_full_scope() {
            return Ok(());
        }
        self.add_claim(name, &format!("groups:{}", role_prefix(None)))
    }

    /// Adds a claim for each client that has roles, or only for `client_filter` if that is not empty.
    fn add_client_roles_claims(&mut self, name: &str, client_filter: &str) -> Result<(), Untranslatable> {
        let other_clients = if self.has_full_scope() {
            self.realm.clients.as_slice()
        } else {
            &[]
        };
        for id in std::iter::once(self.client)
            .chain(other_clients)
            .map(|client| &client.client_id)
        {
            if (client_filter.is_empty() || client_filter == id) && self.groups.has_roles(id) {
                self.add_claim(
                    &name.replace("${client_id}", &id.replace('.', "\\.")),
                    &format!("groups:{}", role_prefix(Some(id))),
                )?;
            }
        }
        Ok(())
    }

    /// Translates one mapper.
    fn add(&mut self, mapper: &Mapper) -> Result<(), Untranslatable> {
        let get = |key: &str| setting_value(&mapper.config[key]);
        let name = get("claim.name");
        let kind = mapper.protocol_mapper.as_str();
        let is_enabled_for = |token_kind: &&str| get(&format!("{token_kind}.token.claim")) == "true";
        if IMPLIED_MAPPERS.contains(&kind) || kind.starts_with("saml-") {
            return Ok(());
        }
        // Aegis gives every client the same `sub` for a user.
        if kind.contains("pairwise") {
            return Err(Untranslatable);
        }
        if !["id", "access", "userinfo"].iter().any(is_enabled_for) {
            // A claim or audience that is in no token can be ignored. Other mappers may still have an effect.
            if name.is_empty() && kind != "oidc-audience-mapper" {
                return Err(Untranslatable);
            }
            return Ok(());
        }

        let is_text = matches!(get("jsonType.label").as_str(), "" | "String");
        match kind {
            "oidc-audience-mapper" => {
                let audience = ["included.client.audience", "included.custom.audience"]
                    .map(get)
                    .into_iter()
                    .find(|value| !value.is_empty())
                    .ok_or(Untranslatable)?;
                if is_enabled_for(&"access") && !self.audiences.contains(&audience) {
                    self.audiences.push(audience);
                }
                Ok(())
            }
            "oidc-group-membership-mapper" => {
                let has_full_path = get("full.path") == "true";
                let source = if has_full_path {
                    "group-paths"
                } else {
                    "group-names"
                };
                self.add_claim(&name, source)
            }
            "oidc-hardcoded-claim-mapper" => {
                let encoding = if is_text { "text" } else { "json" };
                self.add_claim(&name, &format!("{encoding}:{}", get("claim.value")))
            }
            "oidc-usermodel-realm-role-mapper" if get("usermodel.realmRoleMapping.rolePrefix").is_empty() => {
                self.add_realm_roles_claim(&name)
            }
            "oidc-usermodel-client-role-mapper"
                if get("usermodel.clientRoleMapping.rolePrefix").is_empty() =>
            {
                self.add_client_roles_claims(&name, &get("usermodel.clientRoleMapping.clientId"))
            }
            "oidc-usermodel-property-mapper" | "oidc-usermodel-attribute-mapper" => {
                match get("user.attribute").as_str() {
                    key if STANDARD_CLAIMS.contains(&(name.as_str(), key)) => Ok(()),
                    key @ ("id" | "username" | "email") => self.add_claim(&name, key),
                    "firstName" => self.add_claim(&name, "given-name"),
                    "lastName" => self.add_claim(&name, "family-name"),
                    _ if kind == "oidc-usermodel-property-mapper" => Err(Untranslatable),
                    // A stock profile claim for which no user has a value.
                    key if !self.attribute_keys.contains(key)
                        && PROFILE_CLAIMS.split(' ').any(|value| value == name) =>
                    {
                        Ok(())
                    }
                    _ if !is_text => Err(Untranslatable),
                    key if get("multivalued") == "true" => {
                        self.add_claim(&name, &format!("attributes:{key}"))
                    }
                    key => self.add_claim(&name, &format!("attribute:{key}")),
                }
            }
            _ => Err(Untranslatable),
        }
    }
}

/// Returns the client's default scopes, plus `groups` and `roles` if they are among its optional ones.
fn scopes_to_import(realm: &Realm, client: &Client, notes: &mut Vec<String>) -> Vec<String> {
    let mut scopes = client
        .default_client_scopes
        .as_ref()
        .unwrap_or(&realm.default_default_client_scopes)
        .clone();
    // Keycloak adds its own scopes to a realm that has none.
    if realm.client_scopes.is_empty() && client.default_client_scopes.is_none() {
        scopes = ["profile", "email", "roles"].map(str::to_owned).into();
    }

    for scope in client
        .optional_client_scopes
        .iter()
        .filter(|scope| !OPTIONAL_SCOPES.contains(&scope.as_str()))
    {
        if matches!(scope.as_str(), "groups" | "roles") {
            scopes.push(scope.clone());
        } else {
            notes.push(format!("the optional scope `{scope:.60}` is not imported"));
        }
    }
    scopes
}

/// Derives client settings from a client's mappers and scopes. `attribute_keys` are the attributes that at
/// least one user has.
pub(super) fn settings(
    realm: &Realm,
    groups: &Groups,
    attribute_keys: &BTreeSet<&str>,
    client: &Client,
    notes: &mut Vec<String>,
) -> ClientSettings {
    let mut translator = MapperTranslator {
        realm,
        groups,
        client,
        attribute_keys,
        claims: Vec::new(),
        notes: Vec::new(),
        audiences: vec![client.client_id.clone()],
    };
    let mut scopes = scopes_to_import(realm, client, notes);

    // Translate the client's own mappers and those of its scopes.
    let shared_scopes = realm
        .client_scopes
        .iter()
        .filter(|scope| scopes.contains(&scope.name));
    for mapper in client
        .protocol_mappers
        .iter()
        .chain(shared_scopes.flat_map(|scope| &scope.protocol_mappers))
    {
        if let Err(Untranslatable) = translator.add(mapper) {
            notes.push(format!(
                "the mapper `{:.60}` ({:.60}) is not imported",
                mapper.name, mapper.protocol_mapper
            ));
        }
    }
    // If the file defines no scopes, supply the mappers of Keycloak's built-in scope `roles`.
    if realm.client_scopes.is_empty() && scopes.iter().any(|scope| scope == "roles") {
        let realm_roles = translator.add_realm_roles_claim("realm_access.roles");
        let all_clients = "";
        let client_roles =
            translator.add_client_roles_claims("resource_access.${client_id}.roles", all_clients);
        if realm_roles.is_err() || client_roles.is_err() {
            notes.push(format!("only {MAX_CLAIMS} claims are imported"));
        }
    }
    if !translator.has_full_scope() {
        notes.push("its tokens have only its own roles; scope mappings are not imported".to_owned());
    }

    let is_built_in = |scope: &&String| DEFAULT_SCOPES.split(' ').any(|built_in| built_in == *scope);
    for scope in scopes.iter().filter(|scope| !is_built_in(scope)) {
        notes.push(format!("the scope `{scope:.60}` is not named in tokens"));
    }
    scopes.retain(|scope| matches!(scope.as_str(), "profile" | "email"));
    notes.extend(translator.notes);
    let mut settings = ClientSettings::default();
    settings.claims = Some(translator.claims);
    settings.audiences = Some(translator.audiences);
    settings.default_scopes = Some(scopes);
    settings
}
