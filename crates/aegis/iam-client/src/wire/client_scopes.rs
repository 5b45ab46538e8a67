//! API types for client scopes: named sets of claims and audiences that OAuth clients request.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Where a claim appears.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ClaimTarget {
    /// The ID token.
    Id,
    /// The access token.
    Access,
    /// The response of the userinfo endpoint.
    Userinfo,
}

/// The JSON type to which a claim's values are converted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ClaimType {
    /// Text.
    String,
    /// A whole number. Other values are left out.
    Integer,
    /// True for the text `true`, and false for any other.
    Boolean,
    /// The value parsed as JSON. A value that is not JSON is left out.
    Json,
}

/// A claim that a client scope adds. Lists with the same name are merged, and an empty list is left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ScopeClaim {
    /// The claim's name. Dots separate the levels of nested objects; a backslash escapes a dot. The values of `aud`
    /// become audiences.
    #[schema(min_length = 1, max_length = 1024)]
    pub name: String,
    /// The source of the value, as for a client's custom claims.
    #[schema(min_length = 1, max_length = 1024)]
    pub source: String,
    /// Where the claim appears. If empty, it appears everywhere.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 3)]
    pub tokens: Vec<ClaimTarget>,
    /// The type to convert the values to. Default: the source's own.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    pub value_type: Option<ClaimType>,
    /// Text to put before each value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 200)]
    pub prefix: Option<String>,
}

impl ScopeClaim {
    /// Fills the claim `name` from `source`, in all tokens.
    #[must_use]
    pub fn new(name: String, source: String) -> Self {
        Self {
            name,
            source,
            ..Self::default()
        }
    }
}

/// Whether clients get a scope when they are created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ScopeAssignment {
    /// Only the clients that list the scope have it.
    #[default]
    None,
    /// A new client gets the scope in every request.
    Default,
    /// A new client may request the scope.
    Optional,
}

/// A client scope.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClientScope {
    /// The name that clients request.
    pub name: String,
    /// The realm whose clients can use the scope. If absent, all clients can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub realm: Option<String>,
    /// What the scope is for.
    pub description: String,
    /// The claims that the scope adds.
    pub claims: Vec<ScopeClaim>,
    /// The audiences that the scope adds to access tokens.
    pub audiences: Vec<String>,
    /// Names of roles or other groups. If there are any, the scope applies only to those who hold one of them.
    pub required_roles: Vec<String>,
    /// Whether new clients get the scope.
    pub assignment: ScopeAssignment,
    /// Whether the claim `scope` names the scope.
    pub include_in_token_scope: bool,
    /// Creation time, in Unix milliseconds.
    pub created_ms: u64,
}

impl ClientScope {
    /// Returns the text that identifies the scope in a request's path: `NAME`, or `REALM/NAME`.
    #[must_use]
    pub fn path(&self) -> String {
        match &self.realm {
            Some(realm) => format!("{realm}/{}", self.name),
            None => self.name.clone(),
        }
    }
}

/// A client scope to create.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClientScopeCreate {
    /// The name that clients request: printable ASCII without spaces, quotation marks and backslashes.
    #[schema(min_length = 1, max_length = 255)]
    pub name: String,
    /// The realm whose clients can use the scope. Default: all clients can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub realm: Option<String>,
    /// What the scope is for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 200)]
    pub description: Option<String>,
    /// The claims that the scope adds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 100)]
    pub claims: Option<Vec<ScopeClaim>>,
    /// The audiences that the scope adds to access tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 20)]
    pub audiences: Option<Vec<String>>,
    /// Names of roles or other groups. If there are any, the scope applies only to those who hold one of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 1000)]
    pub required_roles: Option<Vec<String>>,
    /// Whether new clients get the scope. Default: `none`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assignment: Option<ScopeAssignment>,
    /// Name the scope in the claim `scope`. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub include_in_token_scope: Option<bool>,
}

impl ClientScopeCreate {
    /// A scope with `settings`.
    #[must_use]
    pub fn new(name: String, realm: Option<String>, settings: ClientScopeUpdate) -> Self {
        Self {
            name,
            realm,
            description: settings.description,
            claims: settings.claims,
            audiences: settings.audiences,
            required_roles: settings.required_roles,
            assignment: settings.assignment,
            include_in_token_scope: settings.include_in_token_scope,
        }
    }

    /// Returns everything but the name and the realm.
    #[must_use]
    pub fn settings(&self) -> ClientScopeUpdate {
        ClientScopeUpdate {
            description: self.description.clone(),
            claims: self.claims.clone(),
            audiences: self.audiences.clone(),
            required_roles: self.required_roles.clone(),
            assignment: self.assignment,
            include_in_token_scope: self.include_in_token_scope,
        }
    }
}

/// Changes to a client scope. Omitted fields keep their values, and lists are replaced whole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClientScopeUpdate {
    /// What the scope is for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 200)]
    pub description: Option<String>,
    /// The claims that the scope adds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 100)]
    pub claims: Option<Vec<ScopeClaim>>,
    /// The audiences that the scope adds to access tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 20)]
    pub audiences: Option<Vec<String>>,
    /// Names of roles or other groups. If there are any, the scope applies only to those who hold one of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 1000)]
    pub required_roles: Option<Vec<String>>,
    /// Whether new clients get the scope.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assignment: Option<ScopeAssignment>,
    /// Name the scope in the claim `scope`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub include_in_token_scope: Option<bool>,
}
