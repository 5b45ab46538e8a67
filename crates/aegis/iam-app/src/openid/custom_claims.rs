//! Computes what a client's tokens say about their subject: the claims of the built-in scopes, those of client
//! scopes, and the client's own roles and custom claims.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_client::Snapshot;
use iam_client::wire::{ClaimTarget, ScopeClaim};
use serde_json::{Value, json};

use super::claim_sources::{CLIENT_ID_PLACEHOLDER, ClaimSource, ClaimSyntax, Claims, convert, insert};
use super::claims::UserInfo;
use super::memberships::{Memberships, RealmRole};
use super::scopes::Scopes;
use crate::aegis::Aegis;
use crate::state::clients::Client;
use crate::store::openid_records::Grant;
use crate::store::realm_records::ClientScopeRecord;
use crate::store::user_records::Attributes;

/// How the subject has authenticated.
#[derive(Clone, Copy)]
enum Authentication<'a> {
    User(&'a Grant),
    /// The client itself, from this address.
    Client(IpAddr),
}

/// The user or client that a token describes, with the scopes that apply to it.
pub(super) struct ClaimSubject<'a> {
    snapshot: &'a Snapshot,
    client: &'a Client,
    authentication: Authentication<'a>,
    /// The whole profile, which custom claims can use whichever scopes were granted.
    profile: UserInfo,
    memberships: Memberships<'a>,
    attributes: Attributes,
    /// The granted built-in scopes.
    built_in_scopes: Scopes,
    /// The granted client scopes that the client still has, and whose required roles the subject holds.
    client_scopes: Vec<&'a ClientScopeRecord>,
    /// The roles of the client's realm that its tokens may carry.
    realm_roles: BTreeSet<RealmRole<'a>>,
}

/// The claims for one token. Its audiences are apart, because the token's format decides how they are written.
pub(super) struct ReleasedClaims {
    pub(super) claims: Claims,
    pub(super) audiences: Vec<String>,
}

impl ReleasedClaims {
    fn add_audience(&mut self, audience: &str) {
        if !self.audiences.iter().any(|known| known == audience) {
            self.audiences.push(audience.to_owned());
        }
    }

    /// Adds the value of a scope's claim, unless it has none.
    fn add(&mut self, keys: &[String], value: Value) {
        if keys.first().is_none_or(|key| key != "aud") {
            if !value.is_null() {
                insert(&mut self.claims, keys, value);
            }
            return;
        }
        let values = value
            .as_array()
            .map_or(std::slice::from_ref(&value), Vec::as_slice);
        for audience in values.iter().filter_map(Value::as_str) {
            self.add_audience(audience);
        }
    }
}

impl<'a> ClaimSubject<'a> {
    fn new(
        snapshot: &'a Snapshot,
        client: &'a Client,
        granted: &Scopes,
        authentication: Authentication<'a>,
        profile: UserInfo,
        memberships: Memberships<'a>,
    ) -> Self {
        let is_permitted = |scope: &ClientScopeRecord| {
            let required = &scope.required_roles;
            required.is_empty() || required.iter().any(|role| memberships.all.contains(role))
        };
        let scopes = client.client_scopes.iter();
        let client_scopes =
            Vec::from_iter(scopes.filter(|scope| granted.has(&scope.name) && is_permitted(scope)));

        let protocol = &client.tokens.protocol;
        let mut realm_roles = match &client.realm {
            Some(realm) => memberships.roles(&realm.record, client),
            None => BTreeSet::new(),
        };
        if protocol.restrict_roles {
            realm_roles.retain(|role| {
                role.client == Some(client.id())
                    || protocol.allowed_roles.contains(&role.group)
                    || client_scopes
                        .iter()
                        .any(|scope| scope.required_roles.contains(&role.group))
            });
        }
        Self {
            snapshot,
            client,
            authentication,
            profile,
            memberships,
            attributes: Attributes::new(),
            built_in_scopes: granted
                .iter()
                .filter(|name| client.has_built_in_scope(name))
                .collect(),
            client_scopes,
            realm_roles,
        }
    }

    /// The client itself, as the subject of a client credentials token that was requested from `address`.
    pub(super) fn service(
        snapshot: &'a Snapshot,
        client: &'a Client,
        granted: &Scopes,
        address: IpAddr,
    ) -> Self {
        let mut profile = UserInfo::of(snapshot, client.service_subject(), &Scopes::default());
        let service = &client.tokens.protocol.service_profile;
        if client.realm.is_some() {
            let default_name = || format!("service-account-{}", client.id());
            profile.preferred_username = Some(service.username.clone().unwrap_or_else(default_name));
            profile.given_name.clone_from(&service.given_name);
            profile.family_name.clone_from(&service.family_name);
            profile.email.clone_from(&service.email);
            profile.email_verified = Some(service.email_verified);
        }
        let memberships = Memberships::in_groups(snapshot, &client.tokens.service_groups);
        let authentication = Authentication::Client(address);
        Self {
            attributes: service.attributes.clone(),
            ..Self::new(snapshot, client, granted, authentication, profile, memberships)
        }
    }

    /// The user of a grant, without the attributes, which cost a read of the store.
    pub(super) fn user(snapshot: &'a Snapshot, client: &'a Client, grant: &'a Grant) -> Self {
        let profile = UserInfo::of(snapshot, grant.principal, &Scopes::parse("profile email"));
        let memberships = Memberships::of_user(snapshot, grant.principal);
        let mut granted = Scopes::parse(&grant.scope);
        // As in Keycloak, a session gets the default scopes that its client has gained since the sign-in.
        if client.realm.is_some() {
            granted = granted.union(&client.default_scopes().collect());
        }
        Self::new(
            snapshot,
            client,
            &granted,
            Authentication::User(grant),
            profile,
            memberships,
        )
    }

    pub(super) const fn id(&self) -> PrincipalId {
        self.profile.sub
    }

    /// Returns the user's grant, or `None` if the subject is the client itself.
    pub(super) const fn grant(&self) -> Option<&'a Grant> {
        match self.authentication {
            Authentication::User(grant) => Some(grant),
            Authentication::Client(_) => None,
        }
    }

    /// Returns whether the scope applies.
    pub(super) fn has_scope(&self, name: &str) -> bool {
        self.built_in_scopes.has(name) || self.client_scopes.iter().any(|scope| scope.name == name)
    }

    pub(super) fn has_client_scopes(&self) -> bool {
        !self.client_scopes.is_empty()
    }

    /// Returns the value of the claim `scope`.
    pub(super) fn token_scope(&self) -> String {
        let named = self
            .client_scopes
            .iter()
            .filter(|scope| scope.include_in_token_scope);
        let names = self
            .built_in_scopes
            .iter()
            .chain(named.map(|scope| scope.name.as_str()));
        Scopes::from_iter(names).to_string()
    }

    fn needs_attributes(&self) -> bool {
        let own_sources = self.client.tokens.claims.iter().map(|(_, source)| source);
        let scope_claims = self.client_scopes.iter().flat_map(|scope| &scope.claims);
        // The prefix matches both `attribute:` and `attributes:`.
        own_sources
            .chain(scope_claims.map(|claim| &claim.source))
            .any(|source| source.starts_with("attribute"))
    }

    /// Returns the roles of each of the realm's clients, or only those of `only_client`.
    fn roles_by_client(&self, only_client: Option<&str>) -> BTreeMap<&'a str, Vec<&'a str>> {
        let mut roles = BTreeMap::<_, Vec<_>>::new();
        for role in &self.realm_roles {
            if let Some(client) = role.client
                && only_client.is_none_or(|only| only == client)
            {
                roles.entry(client).or_default().push(role.name);
            }
        }
        roles
    }

    /// Returns a username or an email address. Keycloak stores both in lower case.
    fn login_name(&self, name: Option<&String>) -> Value {
        match name {
            Some(name) if self.client.realm.is_some() => name.to_lowercase().into(),
            other => json!(other),
        }
    }

    /// Evaluates a claim's source for this subject. Returns `null` if it has no value.
    fn value(&self, source: ClaimSource<'_>) -> Value {
        let client = self.client;
        let profile = &self.profile;
        let is_verified = profile.email_verified == Some(true);
        let group_paths = || {
            let realm = client.realm.as_ref().map(|realm| &realm.record);
            self.memberships.paths(realm).into_iter()
        };
        match source {
            ClaimSource::Id => json!(profile.sub),
            ClaimSource::Username => self.login_name(profile.preferred_username.as_ref()),
            // Such a claim has no accompanying `email_verified`, so an unverified address is withheld.
            ClaimSource::Email if !is_verified => Value::Null,
            ClaimSource::Email | ClaimSource::EmailAddress => self.login_name(profile.email.as_ref()),
            ClaimSource::EmailVerified => is_verified.into(),
            ClaimSource::Name => json!(profile.name),
            ClaimSource::FullName => {
                let parts = profile.given_name.iter().chain(&profile.family_name);
                let name = Vec::from_iter(parts.map(String::as_str)).join(" ");
                json!((!name.is_empty()).then_some(name))
            }
            ClaimSource::GivenName => json!(profile.given_name),
            ClaimSource::FamilyName => json!(profile.family_name),
            ClaimSource::Roles => json!(client.roles_of(&self.memberships.all)),
            ClaimSource::RealmRoles => {
                let roles = self.realm_roles.iter().filter(|role| role.client.is_none());
                roles.map(|role| role.name).collect()
            }
            ClaimSource::ClientRoles(only_client) => {
                let names = self.roles_by_client(only_client).into_values().flatten();
                json!(BTreeSet::from_iter(names))
            }
            ClaimSource::RoleClients => {
                let clients = self.roles_by_client(None).into_keys();
                clients.filter(|id| *id != client.id()).collect()
            }
            ClaimSource::Groups(prefix) => {
                let names = self.memberships.names().into_iter();
                names.filter_map(|name| name.strip_prefix(prefix)).collect()
            }
            ClaimSource::GroupPaths => group_paths().map(|group| format!("/{}", group.path)).collect(),
            ClaimSource::GroupNames => group_paths().map(|group| group.name).collect(),
            ClaimSource::Attribute(key) => json!(self.attributes.get(key).and_then(|values| values.first())),
            ClaimSource::Attributes(key) => json!(self.attributes.get(key)),
            ClaimSource::WebOrigins => json!(client.options.allowed_origins),
            ClaimSource::AuthTime => json!(self.grant().map(|grant| grant.proof.at_s)),
            ClaimSource::AuthLevel => {
                let reuses_session = self.grant().is_some_and(|grant| grant.reuses_session);
                if reuses_session { "0" } else { "1" }.into()
            }
            ClaimSource::SessionId => json!(self.grant().map(|grant| &grant.browser)),
            ClaimSource::ServiceClientId => json!(self.grant().is_none().then(|| client.id())),
            ClaimSource::ServiceAddress => match self.authentication {
                Authentication::Client(address) => json!(address),
                Authentication::User(_) => Value::Null,
            },
            ClaimSource::Constant(value) => value,
        }
    }

    fn add_scope_claim(&self, released: &mut ReleasedClaims, syntax: ClaimSyntax, claim: &ScopeClaim) {
        let prefix = claim.prefix.as_deref().unwrap_or_default();
        match ClaimSource::parse(&claim.source) {
            // Each client's roles get a name and a prefix of their own.
            Some(ClaimSource::ClientRoles(only_client)) => {
                for (client, roles) in self.roles_by_client(only_client) {
                    let mut keys = syntax.keys(&claim.name);
                    for key in &mut keys {
                        *key = key.replace(CLIENT_ID_PLACEHOLDER, client);
                    }
                    // A client's ID may be the name of a reserved claim.
                    if keys.first().is_some_and(|key| syntax.reserves(key)) {
                        continue;
                    }
                    let prefix = prefix.replace(CLIENT_ID_PLACEHOLDER, client);
                    released.add(&keys, convert(roles.into(), &prefix, claim.value_type));
                }
            }
            Some(source) => {
                let value = convert(self.value(source), prefix, claim.value_type);
                released.add(&syntax.keys(&claim.name), value);
            }
            None => {}
        }
    }

    /// Adds the client's roles and custom claims. A custom claim replaces any other claim of the same name,
    /// even if it has no value.
    fn add_client_claims(&self, claims: &mut Claims) {
        let tokens = &self.client.tokens;
        let mut mappings = Vec::new();
        if !tokens.roles.is_empty() {
            mappings.push(("roles", ClaimSource::Roles));
        }
        for (name, source) in &tokens.claims {
            if let Some(source) = ClaimSource::parse(source) {
                mappings.push((name.as_str(), source));
            }
        }

        let mut custom = Claims::new();
        for (name, source) in mappings {
            claims.remove(name);
            let keys = ClaimSyntax::Standard.keys(name);
            let value = self.value(source);
            // An empty list is kept at the top level, but no enclosing objects are created just for it.
            let is_empty_nested_list = keys.len() > 1 && value == json!([]);
            if !value.is_null() && !is_empty_nested_list {
                insert(&mut custom, &keys, value);
            }
        }
        for (name, value) in custom {
            match (claims.entry(name).or_insert(Value::Null), value) {
                (Value::Object(from_scopes), Value::Object(members)) => from_scopes.extend(members),
                (slot, value) => *slot = value,
            }
        }
    }

    /// Returns `sub` and the other claims about the subject that belong into `target`.
    pub(super) fn release(&self, target: ClaimTarget) -> ReleasedClaims {
        let claims = match json!(UserInfo::of(self.snapshot, self.id(), &self.built_in_scopes)) {
            Value::Object(fields) => fields,
            _ => Claims::new(),
        };
        let is_access_token = target == ClaimTarget::Access;
        let mut released = ReleasedClaims {
            claims,
            audiences: match target {
                ClaimTarget::Access => self.client.tokens.audiences.clone(),
                ClaimTarget::Id => vec![self.client.id().to_owned()],
                _ => Vec::new(),
            },
        };
        for scope in &self.client_scopes {
            let syntax = ClaimSyntax::of_scope(scope.realm.as_deref());
            for claim in &scope.claims {
                if claim.tokens.is_empty() || claim.tokens.contains(&target) {
                    self.add_scope_claim(&mut released, syntax, claim);
                }
            }
            for audience in scope.audiences.iter().filter(|_| is_access_token) {
                released.add_audience(audience);
            }
        }
        self.add_client_claims(&mut released.claims);
        released
    }
}

impl Client {
    /// Returns the client's roles that are mapped to any of `groups`.
    pub(super) fn roles_of(&self, groups: &BTreeSet<PrincipalId>) -> BTreeSet<&str> {
        let matching_roles = self
            .tokens
            .roles
            .iter()
            .filter(|(_, group)| groups.contains(group));
        matching_roles.map(|(role, _)| role.as_str()).collect()
    }
}

impl Aegis {
    /// Returns the user of a grant, with the attributes if a claim needs them.
    pub(super) async fn claim_subject<'a>(
        &self,
        snapshot: &'a Snapshot,
        client: &'a Client,
        grant: &'a Grant,
    ) -> Result<ClaimSubject<'a>, ApiError> {
        let mut subject = ClaimSubject::user(snapshot, client, grant);
        if subject.needs_attributes() {
            subject.attributes = self.attributes_of(grant.principal).await?;
        }
        Ok(subject)
    }
}
