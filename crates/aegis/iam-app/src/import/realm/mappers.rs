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
/// The other claims of Keycloak's scope `profile`. Each is imported only if some user has a value for it.
const PROFILE_CLAIMS: [&str; 10] = [
    "middle_name",
    "nickname",
    "profile",
    "picture",
    "website",
    "gender",
    "birthdate",
    "zoneinfo",
    "locale",
    "updated_at",
];
/// Scopes that are built into Keycloak or Aegis, so the import does not warn about them.
const BUILT_IN_SCOPES: [&str; 10] = [
    "openid",
    "profile",
    "email",
    "groups",
    "roles",
    "web-origins",
    "acr",
    "basic",
    "role_list",
    "service_account",
];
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
const STOCK_OPTIONAL_SCOPES: [&str; 7] = [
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
    /// The attributes that at least one user of the realm has.
    attribute_keys: &'a BTreeSet<&'a str>,
    claims: Vec<ClaimMapping>,
    audiences: Vec<String>,
    notes: Vec<String>,
}

impl MapperTranslator<'_> {
    /// Returns whether the client's tokens may carry all of a user's roles (`fullScopeAllowed`), and not only
    /// the client's own. If the field is unset, Keycloak allows that unless the client requires consent.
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
        // A `groups:PREFIX` claim lists every group with the prefix. If unrelated local groups have it too,
        // they would appear in tokens as this realm's roles, so the claim is left out.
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

    /// Adds a claim for each client that has roles, or only for the client with the ID `only_client`.
    /// `${client_id}` in `name_template` stands for the client's ID.
    fn add_client_roles_claims(
        &mut self,
        name_template: &str,
        only_client: Option<&str>,
    ) -> Result<(), Untranslatable> {
        let mut clients = vec![self.client];
        if self.has_full_scope() {
            clients.extend(&self.realm.clients);
        }
        for client in clients {
            let id = &client.client_id;
            let is_selected = only_client.is_none_or(|only_id| only_id == id.as_str());
            if is_selected && self.groups.has_roles(id) {
                // A dot in a claim's name nests the claim, so dots in the client's ID are escaped.
                let name = name_template.replace("${client_id}", &id.replace('.', "\\."));
                self.add_claim(&name, &format!("groups:{}", role_prefix(Some(id))))?;
            }
        }
        Ok(())
    }

    /// Translates one mapper. It also succeeds if the mapper needs no claim or audience in Aegis.
    fn translate_mapper(&mut self, mapper: &Mapper) -> Result<(), Untranslatable> {
        let config = |key: &str| setting_value(&mapper.config[key]);
        let claim_name = config("claim.name");
        let kind = mapper.protocol_mapper.as_str();
        let is_enabled_for = |token_kind: &str| config(&format!("{token_kind}.token.claim")) == "true";
        if IMPLIED_MAPPERS.contains(&kind) || kind.starts_with("saml-") {
            return Ok(());
        }
        // A pairwise mapper gives each client its own `sub` for a user, but Aegis gives all of them the same.
        if kind.contains("pairwise") {
            return Err(Untranslatable);
        }
        let is_in_any_token = is_enabled_for("id") || is_enabled_for("access") || is_enabled_for("userinfo");
        if !is_in_any_token {
            // A mapper that only adds a claim or an audience does nothing if it is enabled for no token. Any
            // other mapper may still have an effect, which Aegis cannot reproduce.
            let adds_claim_or_audience = !claim_name.is_empty() || kind == "oidc-audience-mapper";
            if adds_claim_or_audience {
                return Ok(());
            }
            return Err(Untranslatable);
        }

        match kind {
            "oidc-audience-mapper" => {
                let mut audience = config("included.client.audience");
                if audience.is_empty() {
                    audience = config("included.custom.audience");
                }
                if audience.is_empty() {
                    return Err(Untranslatable);
                }
                if is_enabled_for("access") && !self.audiences.contains(&audience) {
                    self.audiences.push(audience);
                }
                Ok(())
            }
            "oidc-group-membership-mapper" => {
                let has_full_path = config("full.path") == "true";
                let source = if has_full_path {
                    "group-paths"
                } else {
                    "group-names"
                };
                self.add_claim(&claim_name, source)
            }
            "oidc-hardcoded-claim-mapper" => {
                let encoding = if has_text_value(mapper) { "text" } else { "json" };
                self.add_claim(&claim_name, &format!("{encoding}:{}", config("claim.value")))
            }
            "oidc-usermodel-realm-role-mapper" => {
                refuse_role_prefix(&config("usermodel.realmRoleMapping.rolePrefix"))?;
                self.add_realm_roles_claim(&claim_name)
            }
            "oidc-usermodel-client-role-mapper" => {
                refuse_role_prefix(&config("usermodel.clientRoleMapping.rolePrefix"))?;
                let client_id = config("usermodel.clientRoleMapping.clientId");
                let only_client = if client_id.is_empty() {
                    None
                } else {
                    Some(client_id.as_str())
                };
                self.add_client_roles_claims(&claim_name, only_client)
            }
            "oidc-usermodel-property-mapper" | "oidc-usermodel-attribute-mapper" => {
                self.translate_user_field_mapper(mapper, &claim_name)
            }
            _ => Err(Untranslatable),
        }
    }

    /// Translates a mapper that copies a built-in property or a custom attribute of the user into a claim.
    fn translate_user_field_mapper(
        &mut self,
        mapper: &Mapper,
        claim_name: &str,
    ) -> Result<(), Untranslatable> {
        let field = setting_value(&mapper.config["user.attribute"]);
        let field = field.as_str();
        if STANDARD_CLAIMS.contains(&(claim_name, field)) {
            return Ok(());
        }
        match field {
            "id" | "username" | "email" => return self.add_claim(claim_name, field),
            "firstName" => return self.add_claim(claim_name, "given-name"),
            "lastName" => return self.add_claim(claim_name, "family-name"),
            _ => {}
        }
        // Aegis has no source for Keycloak's other built-in properties.
        if mapper.protocol_mapper == "oidc-usermodel-property-mapper" {
            return Err(Untranslatable);
        }

        // The field is a custom attribute. A stock profile claim for which no user has a value is left out.
        let is_profile_claim = PROFILE_CLAIMS.contains(&claim_name);
        if is_profile_claim && !self.attribute_keys.contains(field) {
            return Ok(());
        }
        if !has_text_value(mapper) {
            return Err(Untranslatable);
        }
        let is_multivalued = setting_value(&mapper.config["multivalued"]) == "true";
        let source = if is_multivalued { "attributes" } else { "attribute" };
        self.add_claim(claim_name, &format!("{source}:{field}"))
    }
}

/// Fails if a mapper puts a prefix before the role names in its claim, which Aegis cannot do.
fn refuse_role_prefix(prefix: &str) -> Result<(), Untranslatable> {
    if prefix.is_empty() {
        Ok(())
    } else {
        Err(Untranslatable)
    }
}

/// Returns whether the mapper's claim is a string, as opposed to a number, a boolean or other JSON.
fn has_text_value(mapper: &Mapper) -> bool {
    matches!(
        setting_value(&mapper.config["jsonType.label"]).as_str(),
        "" | "String"
    )
}

/// Returns the client's default scopes, plus `groups` and `roles` if they are among its optional ones.
fn scopes_to_import(realm: &Realm, client: &Client, notes: &mut Vec<String>) -> Vec<String> {
    let mut scopes = match &client.default_client_scopes {
        Some(scopes) => scopes.clone(),
        // Keycloak adds its own scopes to a realm that has none.
        None if realm.client_scopes.is_empty() => ["profile", "email", "roles"].map(str::to_owned).to_vec(),
        // These are the realm's defaults for a client's default scopes.
        None => realm.default_default_client_scopes.clone(),
    };

    for scope in client
        .optional_client_scopes
        .iter()
        .filter(|scope| !STOCK_OPTIONAL_SCOPES.contains(&scope.as_str()))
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
        if let Err(Untranslatable) = translator.translate_mapper(mapper) {
            notes.push(format!(
                "the mapper `{:.60}` ({:.60}) is not imported",
                mapper.name, mapper.protocol_mapper
            ));
        }
    }
    // If the file defines no scopes, supply the mappers of Keycloak's built-in scope `roles`.
    if realm.client_scopes.is_empty() && scopes.iter().any(|scope| scope == "roles") {
        let realm_roles = translator.add_realm_roles_claim("realm_access.roles");
        let all_clients = None;
        let client_roles =
            translator.add_client_roles_claims("resource_access.${client_id}.roles", all_clients);
        if realm_roles.is_err() || client_roles.is_err() {
            notes.push(format!("only {MAX_CLAIMS} claims are imported"));
        }
    }
    if !translator.has_full_scope() {
        notes.push("its tokens have only its own roles; scope mappings are not imported".to_owned());
    }

    // Aegis keeps only the scopes `profile` and `email`. The mappers of the others were translated above.
    for scope in &scopes {
        let is_built_in = BUILT_IN_SCOPES.contains(&scope.as_str());
        if !is_built_in {
            notes.push(format!("the scope `{scope:.60}` is not named in tokens"));
        }
    }
    scopes.retain(|scope| matches!(scope.as_str(), "profile" | "email"));

    notes.extend(translator.notes);
    let mut settings = ClientSettings::default();
    settings.claims = Some(translator.claims);
    settings.audiences = Some(translator.audiences);
    settings.default_scopes = Some(scopes);
    settings
}
