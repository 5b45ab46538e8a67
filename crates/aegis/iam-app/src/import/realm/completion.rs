//! Adds to a realm what Keycloak adds when it loads the file: its own roles and client scopes, and the users of
//! service accounts. A full export has them all; a file that was written by hand seldom does.

use serde_json::{Value, json};

use super::file::{Client, Composites, Mapper, Realm, Role, Scope, ScopeMapping, User};

const OFFLINE_ACCESS: &str = "offline_access";
const SERVICE_ACCOUNT_SCOPE: &str = "service_account";
const BASIC_SCOPE: &str = "basic";
/// The scopes that Keycloak gives every client of a file from before some major version.
const SCOPES_SINCE_VERSION: [(&str, u32); 4] =
    [("roles", 5), ("web-origins", 5), ("acr", 18), (BASIC_SCOPE, 25)];

const DEFAULT_SCOPES: [&str; 6] = ["acr", BASIC_SCOPE, "email", "profile", "roles", "web-origins"];
const OPTIONAL_SCOPES: [&str; 4] = ["address", "microprofile-jwt", "organization", "phone"];
/// The claims of the scope `profile`, each with the user's attribute.
const PROFILE_CLAIMS: [(&str, &str); 12] = [
    ("preferred_username", "username"),
    ("given_name", "firstName"),
    ("family_name", "lastName"),
    ("middle_name", "middleName"),
    ("nickname", "nickname"),
    ("profile", "profile"),
    ("picture", "picture"),
    ("website", "website"),
    ("gender", "gender"),
    ("birthdate", "birthdate"),
    ("zoneinfo", "zoneinfo"),
    ("locale", "locale"),
];
/// The composite roles of Keycloak's own clients: the client, the role, and the roles that it grants.
const BUILT_IN_COMPOSITES: [(&str, &str, &str); 6] = [
    ("account", "manage-account", "manage-account-links"),
    ("account", "manage-consent", "view-consent"),
    ("realm-management", "view-clients", "query-clients"),
    ("realm-management", "view-organizations", "query-organizations"),
    ("realm-management", "view-users", "query-users query-groups"),
    (
        "realm-management",
        "realm-admin",
        "create-client impersonation manage-authorization manage-clients manage-events manage-identity-providers \
         manage-organizations manage-realm manage-users query-clients query-groups query-organizations query-realms \
         query-users view-authorization view-clients view-events view-identity-providers view-organizations view-realm \
         view-users",
    ),
];

/// Returns a mapper for the tokens that `targets` lists, such as `id access`.
fn mapper(kind: &str, targets: &str, mut config: Value) -> Mapper {
    for target in ["id", "access", "userinfo"] {
        config[format!("{target}.token.claim")] = targets.contains(target).to_string().into();
    }
    Mapper {
        name: kind.to_owned(),
        protocol: None,
        protocol_mapper: format!("oidc-{kind}-mapper"),
        config,
    }
}

const ALL_TOKENS: &str = "id access userinfo";

fn attribute_mapper(claim: &str, attribute: &str, json_type: &str) -> Mapper {
    let config = json!({"claim.name": claim, "user.attribute": attribute, "jsonType.label": json_type});
    mapper("usermodel-attribute", ALL_TOKENS, config)
}

fn role_mapper(kind: &str, targets: &str, claim: &str) -> Mapper {
    mapper(kind, targets, json!({"claim.name": claim, "multivalued": "true"}))
}

fn note_mapper(claim: &str, note: &str) -> Mapper {
    let config = json!({"claim.name": claim, "user.session.note": note});
    mapper("usersessionmodel-note", "id access", config)
}

/// Returns the client scope that Keycloak has built in under this name.
fn built_in_scope(name: &str) -> Scope {
    let protocol_mappers = match name {
        "acr" => vec![mapper("acr", "id access", json!({}))],
        "address" => vec![mapper("address", ALL_TOKENS, json!({}))],
        BASIC_SCOPE => vec![
            mapper("sub", "access", json!({})),
            note_mapper("auth_time", "AUTH_TIME"),
        ],
        "email" => {
            let verified = json!({"claim.name": "email_verified", "user.attribute": "emailVerified"});
            vec![
                attribute_mapper("email", "email", "String"),
                mapper("usermodel-property", ALL_TOKENS, verified),
            ]
        }
        "microprofile-jwt" => vec![
            attribute_mapper("upn", "username", "String"),
            role_mapper("usermodel-realm-role", ALL_TOKENS, "groups"),
        ],
        "organization" => vec![mapper("organization-membership", "id access", json!({}))],
        "phone" => vec![
            attribute_mapper("phone_number", "phoneNumber", "String"),
            attribute_mapper("phone_number_verified", "phoneNumberVerified", "boolean"),
        ],
        "profile" => {
            let mut mappers = Vec::from(
                PROFILE_CLAIMS.map(|(claim, attribute)| attribute_mapper(claim, attribute, "String")),
            );
            mappers.push(attribute_mapper("updated_at", "updatedAt", "long"));
            mappers.push(mapper("full-name", ALL_TOKENS, json!({})));
            mappers
        }
        "roles" => vec![
            role_mapper("usermodel-realm-role", "access", "realm_access.roles"),
            role_mapper(
                "usermodel-client-role",
                "access",
                "resource_access.${client_id}.roles",
            ),
            mapper("audience-resolve", "access", json!({})),
        ],
        SERVICE_ACCOUNT_SCOPE => ["client_id", "clientHost", "clientAddress"]
            .map(|name| note_mapper(name, name))
            .into(),
        "web-origins" => vec![mapper("allowed-origins", "access", json!({}))],
        _ => Vec::new(),
    };
    let is_named_in_tokens = !matches!(
        name,
        "acr" | BASIC_SCOPE | "roles" | SERVICE_ACCOUNT_SCOPE | "web-origins"
    );
    Scope {
        name: name.to_owned(),
        attributes: json!({"include.in.token.scope": is_named_in_tokens.to_string()}),
        protocol_mappers,
        ..Scope::default()
    }
}

/// Returns the role with this name, which is added if it is missing.
fn role_named<'a>(roles: &'a mut Vec<Role>, name: &str) -> &'a mut Role {
    let position = roles
        .iter()
        .position(|role| role.name == name)
        .unwrap_or(roles.len());
    if position == roles.len() {
        roles.push(Role {
            name: name.to_owned(),
            ..Role::default()
        });
    }
    &mut roles[position]
}

impl Realm {
    fn has_realm_role(&self, name: &str) -> bool {
        self.roles.realm.iter().any(|role| role.name == name)
    }

    fn has_client(&self, client_id: &str) -> bool {
        self.clients.iter().any(|client| client.client_id == client_id)
    }

    fn has_scope(&self, name: &str) -> bool {
        self.scopes().iter().any(|scope| scope.name == name)
    }

    fn add_built_in_scope(&mut self, name: &str) {
        self.client_scopes
            .get_or_insert_default()
            .push(built_in_scope(name));
    }

    /// Returns the name of the role that new users get.
    fn default_role_name(&self) -> String {
        if let Some(role) = &self.default_role {
            return role.name.clone();
        }
        // A role of the usual name is an ordinary one, unless `defaultRole` names it.
        let usual_name = format!("default-roles-{}", self.realm.to_lowercase());
        let mut name = usual_name.clone();
        let mut number = 0;
        while self.has_realm_role(&name) {
            number += 1;
            name = format!("{usual_name}-{number}");
        }
        name
    }

    fn complete_roles(&mut self) {
        let default_name = self.default_role_name();
        let mut granted = Composites::default();
        // Before version 13, the realm and each client had a list of default roles.
        if self.default_role.is_none() {
            granted.realm.clone_from(&self.default_roles);
            for client in self
                .clients
                .iter()
                .filter(|client| !client.default_roles.is_empty())
            {
                granted
                    .client
                    .insert(client.client_id.clone(), client.default_roles.clone());
            }
        }
        if !self.has_realm_role(OFFLINE_ACCESS) || !self.has_scope(OFFLINE_ACCESS) {
            granted.realm.push(OFFLINE_ACCESS.to_owned());
        }
        if !self.has_realm_role("uma_authorization") {
            granted.realm.push("uma_authorization".to_owned());
        }
        if !self.has_client("account") {
            let roles = granted.client.entry("account".to_owned()).or_default();
            roles.extend(["view-profile", "manage-account"].map(str::to_owned));
        }
        for (client_id, name, parts) in BUILT_IN_COMPOSITES {
            if !self.has_client(client_id) {
                let role = role_named(self.roles.client.entry(client_id.to_owned()).or_default(), name);
                let granted = role.composites.client.entry(client_id.to_owned()).or_default();
                granted.extend(parts.split(' ').map(str::to_owned));
            }
        }

        let default_role = role_named(&mut self.roles.realm, &default_name);
        default_role.composites.realm.extend(granted.realm);
        for (client_id, roles) in granted.client {
            default_role
                .composites
                .client
                .entry(client_id)
                .or_default()
                .extend(roles);
        }
        self.default_role = Some(Role {
            name: default_name,
            ..Role::default()
        });
    }

    fn complete_scopes(&mut self) {
        if self.client_scopes.is_none() {
            for name in DEFAULT_SCOPES
                .into_iter()
                .chain(OPTIONAL_SCOPES)
                .chain([SERVICE_ACCOUNT_SCOPE])
            {
                self.add_built_in_scope(name);
            }
            self.default_default_client_scopes
                .extend(DEFAULT_SCOPES.map(str::to_owned));
            self.default_optional_client_scopes
                .extend(OPTIONAL_SCOPES.map(str::to_owned));
        }
        if !self.has_scope(OFFLINE_ACCESS) {
            self.add_built_in_scope(OFFLINE_ACCESS);
            self.default_optional_client_scopes
                .push(OFFLINE_ACCESS.to_owned());
            self.scope_mappings.push(ScopeMapping {
                client: None,
                client_scope: Some(OFFLINE_ACCESS.to_owned()),
                roles: vec![OFFLINE_ACCESS.to_owned()],
            });
        }
        for client in &mut self.clients {
            if client.default_client_scopes.is_none() && client.optional_client_scopes.is_none() {
                client.default_client_scopes = Some(self.default_default_client_scopes.clone());
                client.optional_client_scopes = Some(self.default_optional_client_scopes.clone());
            }
        }

        let major_version = self
            .keycloak_version
            .split('.')
            .next()
            .and_then(|major| major.parse::<u32>().ok());
        for (name, since_version) in SCOPES_SINCE_VERSION {
            if major_version.is_some_and(|major| major < since_version) && !self.has_scope(name) {
                self.add_built_in_scope(name);
                self.default_default_client_scopes.push(name.to_owned());
                for client in &mut self.clients {
                    client.add_default_scope(name);
                }
            }
        }
    }

    fn complete_service_accounts(&mut self) {
        let accounts = self
            .users
            .iter()
            .filter_map(|user| user.service_account_client_id.clone());
        let clients_with_user = std::collections::HashSet::<String>::from_iter(accounts);
        let has_scope = self.has_scope(SERVICE_ACCOUNT_SCOPE);
        for client in &mut self.clients {
            if !client.service_accounts_enabled || clients_with_user.contains(&client.client_id) {
                continue;
            }
            self.users.push(User {
                username: format!("service-account-{}", client.client_id),
                enabled: Some(true),
                realm_roles: self.default_role.iter().map(|role| role.name.clone()).collect(),
                groups: self.default_groups.clone(),
                service_account_client_id: Some(client.client_id.clone()),
                ..User::default()
            });
            if has_scope {
                client.add_default_scope(SERVICE_ACCOUNT_SCOPE);
            }
        }
    }

    /// Adds what Keycloak adds. A file that Hearth has exported lacks nothing.
    pub(super) fn complete(&mut self) {
        if self.is_hearth_export() {
            return;
        }
        // The roles come first, because they depend on which scopes the file itself has.
        self.complete_roles();
        self.complete_scopes();
        self.complete_service_accounts();
    }
}

impl Client {
    fn add_default_scope(&mut self, name: &str) {
        self.default_client_scopes
            .get_or_insert_default()
            .push(name.to_owned());
    }
}
