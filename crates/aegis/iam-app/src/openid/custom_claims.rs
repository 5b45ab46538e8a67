//! An OAuth client's roles and custom claims, which are added to its tokens.
//!
//! A custom claim has a name, in which dots denote nested objects, and a *source* such as `email` or
//! `attribute:KEY`. A client's role is held by the members of the groups that are mapped to it.

use std::collections::BTreeSet;

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authz::Subject;
use iam_client::Snapshot;
use serde_json::{Map, Value, json};

use super::claims::UserInfo;
use super::clients::Client;
use super::scopes::Scopes;
use crate::aegis::Aegis;
use crate::errors::invalid;
use crate::policy::members::{all_groups, direct_groups};
use crate::policy::paths::find_group;
use crate::policy::reserved_names::is_role;
use crate::store::user_records::Attributes;

pub(crate) const MAX_CLAIMS: usize = 100;
const MAX_TEXT_BYTES: usize = 1024;
const MAX_DEPTH: usize = 8;
/// Claims that cannot be customized, because Aegis guarantees their value or uses them to distinguish its
/// token types.
const RESERVED_CLAIMS: &str = "iss sub aud exp iat nbf jti auth_time nonce acr amr sid at_hash c_hash azp client_id scope epoch chain \
    mfa_at events cnf email email_verified";

pub(super) type Claims = Map<String, Value>;

/// Where the value of a custom claim comes from.
enum ClaimSource<'a> {
    Id,
    Username,
    Email,
    Name,
    GivenName,
    FamilyName,
    Roles,
    /// The names of all groups that start with this prefix, with the prefix removed.
    Groups(&'a str),
    /// The direct groups as Keycloak paths, such as `/staff/dev`.
    GroupPaths,
    /// The direct groups without their parents' path, such as `dev`.
    GroupNames,
    /// The first value of a user attribute.
    Attribute(&'a str),
    /// All values of a user attribute, as a list.
    Attributes(&'a str),
    Constant(Value),
}

impl<'a> ClaimSource<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        Some(match text.split_once(':').unwrap_or((text, "")) {
            ("id", "") => Self::Id,
            ("username", "") => Self::Username,
            ("email", "") => Self::Email,
            ("name", "") => Self::Name,
            ("given-name", "") => Self::GivenName,
            ("family-name", "") => Self::FamilyName,
            ("roles", "") => Self::Roles,
            ("group-paths", "") => Self::GroupPaths,
            ("group-names", "") => Self::GroupNames,
            ("groups", prefix) => Self::Groups(prefix),
            // The remaining sources require an argument.
            (_, "") => return None,
            ("attribute", key) => Self::Attribute(key),
            ("attributes", key) => Self::Attributes(key),
            ("text", text) => Self::Constant(text.into()),
            ("json", text) => Self::Constant(text.parse().ok()?),
            _ => return None,
        })
    }
}

/// Splits a claim name into the keys of nested objects. `\.` is a literal dot, and a URL is a single key.
fn claim_path(name: &str) -> Vec<String> {
    // A dot before `://` means that the name starts with a nested key, not with a URL's scheme.
    let is_url = name
        .split_once("://")
        .is_some_and(|(scheme, _)| !scheme.contains('.'));
    if is_url {
        return vec![name.replace("\\.", ".")];
    }
    // NUL stands in for an escaped dot during the split. A valid name has no control characters.
    name.replace("\\.", "\0")
        .split('.')
        .map(|key| key.replace('\0', "."))
        .collect()
}

pub(crate) fn check_claim(name: &str, source: &str) -> Result<(), ApiError> {
    let keys = claim_path(name);
    if name.len() > MAX_TEXT_BYTES
        || name.contains(char::is_control)
        || keys.len() > MAX_DEPTH
        || keys.iter().any(String::is_empty)
    {
        return Err(invalid(format!("`{name:.60}` is not a valid name of a claim")));
    }
    if let Some(top_key) = keys.first()
        && RESERVED_CLAIMS.split(' ').any(|reserved| top_key == reserved)
    {
        return Err(invalid(format!("the claim `{name}` is reserved")));
    }
    if source.len() > MAX_TEXT_BYTES || ClaimSource::parse(source).is_none() {
        let hint = "use id, username, email, name, given-name, family-name, roles, groups[:PREFIX], group-paths, group-names, \
            attribute:KEY, attributes:KEY, text:TEXT or json:JSON";
        return Err(invalid(format!("`{source:.60}` is not a source of a claim")).hint(hint));
    }
    Ok(())
}

/// Sets the claim at the path `keys`. If the old and new values are both arrays, they are merged without
/// duplicates.
fn insert(claims: &mut Claims, keys: &[String], value: Value) {
    let Some((key, rest)) = keys.split_first() else {
        return;
    };
    let slot = claims.entry(key).or_insert_with(|| json!({}));
    if !rest.is_empty() {
        // If an earlier claim has put something other than an object on this path, the new claim is dropped.
        if let Value::Object(inner) = slot {
            insert(inner, rest, value);
        }
        return;
    }
    match (slot, value) {
        (Value::Array(list), Value::Array(mut additions)) => {
            additions.retain(|item| !list.contains(item));
            list.extend(additions);
        }
        (slot, value) => *slot = value,
    }
}

/// The user or client that the claims describe.
struct ClaimSubject<'a> {
    snapshot: &'a Snapshot,
    profile: UserInfo,
    direct_groups: BTreeSet<PrincipalId>,
    all_groups: BTreeSet<PrincipalId>,
    attributes: Attributes,
}

impl ClaimSubject<'_> {
    /// Returns a group's path and leaf name as Keycloak has them, such as `("staff/dev", "dev")`.
    ///
    /// Returns `None` for a group that represents an imported role. It also returns `None` for a local group
    /// `NAME` if there is an imported group `/NAME`, because both would have the same path.
    fn path_and_name(&self, id: PrincipalId) -> Option<(&str, &str)> {
        let snapshot = self.snapshot;
        let name = snapshot.name_of(id)?;
        if is_role(name) || find_group(snapshot, &format!("/{name}")).is_some() {
            return None;
        }
        let path = name.trim_start_matches('/');

        // The leaf name is what follows the path of a parent group. Without such a parent, it is the whole
        // path.
        let parents = direct_groups(snapshot.world(), &Subject::Group(id));
        let relative_to = |parent| {
            let parent_path = snapshot.name_of(parent)?.trim_start_matches('/');
            path.strip_prefix(parent_path)?.strip_prefix('/')
        };
        let leaf_name = parents.into_iter().find_map(relative_to).unwrap_or(path);
        Some((path, leaf_name))
    }

    /// Returns the sorted names of the subject's groups, direct or not.
    fn all_group_names(&self) -> BTreeSet<&str> {
        self.all_groups
            .iter()
            .filter_map(|id| self.snapshot.name_of(*id))
            .collect()
    }

    /// Returns the path and the leaf name of each direct group, sorted by path.
    fn direct_paths_and_names(&self) -> BTreeSet<(&str, &str)> {
        self.direct_groups
            .iter()
            .filter_map(|id| self.path_and_name(*id))
            .collect()
    }

    /// Evaluates a claim's source for this subject. Returns `null` if it has no value.
    fn value(&self, client: &Client, source: ClaimSource<'_>) -> Value {
        let profile = &self.profile;
        match source {
            ClaimSource::Id => json!(profile.sub),
            ClaimSource::Username => json!(profile.preferred_username),
            // A custom claim has no accompanying `email_verified`, so an unverified address is withheld.
            ClaimSource::Email if profile.email_verified != Some(true) => Value::Null,
            ClaimSource::Email => json!(profile.email),
            ClaimSource::Name => json!(profile.name),
            ClaimSource::GivenName => json!(profile.given_name),
            ClaimSource::FamilyName => json!(profile.family_name),
            ClaimSource::Roles => json!(client.roles_of(&self.all_groups)),
            ClaimSource::Groups(prefix) => {
                let names = self.all_group_names().into_iter();
                names.filter_map(|name| name.strip_prefix(prefix)).collect()
            }
            ClaimSource::GroupPaths => {
                let groups = self.direct_paths_and_names().into_iter();
                groups.map(|(path, _)| format!("/{path}")).collect()
            }
            ClaimSource::GroupNames => {
                let groups = self.direct_paths_and_names().into_iter();
                groups.map(|(_, name)| name).collect()
            }
            ClaimSource::Attribute(key) => json!(self.attributes.get(key).and_then(|values| values.first())),
            ClaimSource::Attributes(key) => json!(self.attributes.get(key)),
            ClaimSource::Constant(value) => value,
        }
    }

    /// Adds the client's roles and custom claims. A custom claim replaces the standard claim of the same
    /// name, even if it has no value.
    fn add_claims(&self, client: &Client, claims: &mut Claims) {
        let mut mappings = Vec::new();
        if !client.tokens.roles.is_empty() {
            mappings.push(("roles", ClaimSource::Roles));
        }
        for (name, source) in &client.tokens.claims {
            if let Some(source) = ClaimSource::parse(source) {
                mappings.push((name.as_str(), source));
            }
        }

        let mut custom = Claims::new();
        for (name, source) in mappings {
            claims.remove(name);
            let keys = claim_path(name);
            let value = self.value(client, source);
            // An empty list is kept at the top level, but no enclosing objects are created just for it.
            let is_empty_nested_list = keys.len() > 1 && value == json!([]);
            if !value.is_null() && !is_empty_nested_list {
                insert(&mut custom, &keys, value);
            }
        }
        claims.extend(custom);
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

    /// Returns the claims for tokens that the client obtains for itself. The client counts as a direct member
    /// of those of its `service_groups` that still exist.
    pub(super) fn service_claims(&self, snapshot: &Snapshot) -> Claims {
        let world = snapshot.world();
        let mut claims = Claims::new();
        let direct: BTreeSet<_> = self
            .tokens
            .service_groups
            .iter()
            .copied()
            .filter(|id| world.group(*id).is_some())
            .collect();
        let ancestors = direct
            .iter()
            .flat_map(|id| all_groups(world, &Subject::Group(*id)));
        let claim_subject = ClaimSubject {
            snapshot,
            profile: UserInfo::of(snapshot, self.service_subject(), Scopes::default()),
            all_groups: ancestors.chain(direct.iter().copied()).collect(),
            direct_groups: direct,
            attributes: Attributes::new(),
        };
        claim_subject.add_claims(self, &mut claims);
        claims
    }
}

impl Aegis {
    /// Returns `sub`, the claims that the scopes release, and the client's roles and custom claims.
    pub(super) async fn user_claims(
        &self,
        client: &Client,
        user: PrincipalId,
        scopes: Scopes,
    ) -> Result<Claims, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let custom = &client.tokens.claims;
        let mut claims = match json!(UserInfo::of(&snapshot, user, scopes)) {
            Value::Object(fields) => fields,
            _ => Claims::new(),
        };
        if custom.is_empty() && client.tokens.roles.is_empty() {
            return Ok(claims);
        }

        // Attributes cost a read of the store. The prefix matches both `attribute:` and `attributes:`.
        let needs_attributes = custom.iter().any(|(_, source)| source.starts_with("attribute"));
        let attributes = if needs_attributes {
            self.attributes_of(user).await?
        } else {
            Attributes::new()
        };
        let world = snapshot.world();
        let subject = Subject::User(user);
        let claim_subject = ClaimSubject {
            snapshot: &snapshot,
            // Custom claims can use the whole profile, whichever scopes were granted.
            profile: UserInfo::of(&snapshot, user, Scopes::parse("profile email")),
            direct_groups: direct_groups(world, &subject),
            all_groups: all_groups(world, &subject).into_iter().collect(),
            attributes,
        };
        claim_subject.add_claims(client, &mut claims);
        Ok(claims)
    }
}
