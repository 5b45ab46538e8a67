//! The JSON request and response types of Aegis's REST API.
//!
//! Subjects and scopes are named by paths: a subject is `user/NAME`, `service-account/PROJECT/NAME`, `group/NAME` or
//! `workload/PATH`; a scope is `root`, `organisation/NAME`, `folder/ORGANISATION/NAME` or `project/NAME`.
//!
//! A revision numbers a state of the policy, and rises with every change. Where a type has been renamed,
//! `#[schema(as = ...)]` keeps its published name in the OpenAPI document.

/// Implements `Debug` without any fields, for types that contain secrets and must never be logged.
macro_rules! hide_secrets {
    ($($type:ty => $name:literal),*) => {
        $(impl std::fmt::Debug for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(concat!($name, " { .. }"))
            }
        })*
    };
}

mod applications;
mod audit;
mod authorization;
pub mod authzen;
mod client_scopes;
mod clients;
mod condition;
mod keys;
mod oauth_clients;
pub mod people;
mod providers;
mod realms;
pub mod rotation;
pub mod settings;
mod sign_ins;
mod trust;

use hearth_types::{BindingId, Name, OrganisationId, PrincipalId, ProjectId};
use iam_authz::Condition;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

pub use applications::{Application, ApplicationResource, ApplicationSpec};
pub use audit::{
    AuditChange, AuditEntry, AuditFilter, AuditQuery, AuditRecords, AuditResult, AuditState, AuditView,
};
pub use authorization::{
    AccessLimit, AssumedAttributes, Boundary, DecisionChange, DenyQuery, DenyView, FolderMove, FolderView,
    NewDeny, NewFolder, NewRole, PermissionSearch, ProjectMove, RoleChange, ScopeSearch, SearchResults,
    SimulatedChange, Simulation, SimulationRequest, SubjectSearch,
};
pub use client_scopes::{
    ClaimTarget, ClaimType, ClientScope, ClientScopeCreate, ClientScopeUpdate, ScopeAssignment, ScopeClaim,
};
pub use clients::{ClientSecretRequest, ClientView, NewClient, NewClientSecret, PublicKeys};
pub use keys::{ApiKeyQuery, ApiKeyView, KeyRotation, NewApiKey, NewApiKeySecret};
pub use oauth_clients::{
    ClaimMapping, ClientProtocol, ClientSettings, IdTokenAlgorithm, OAuthClient, OAuthClientCreate,
    OAuthClientCredentials, OAuthClientUpdate, RoleMapping, TokenFormat,
};
pub use providers::{GroupMapping, IdentityProvider, IdentityProviderSpec, ProviderSettings};
pub use realms::{Realm, RealmUpdate};
pub use sign_ins::{SignInKind, SignInView};
pub use trust::{
    Authorities, AuthorityChange, AuthorityStep, CertificateStatus, IssuerUrl, IssuerView, JWT_TOKEN_TYPE,
    Link, LinkQuery, NewProvider, NewVmToken, ProviderClient, ProviderView, TrustBundle, VM_PROVIDER,
    VmToken,
};

#[expect(deprecated, reason = "former names stay at their paths")]
pub use crate::deprecated::{
    CheckAnswer, ClientSecret, Difference, Found, Given, Limit, OnWhich, RenewAnswer, Simulate, Standing,
    Trial, WhatCan, WhoCan,
};

/// The response header with the revision that a change created. Pass it to `Authorizer::wait_for_revision`
/// to wait for the change.
pub const REVISION_HEADER: &str = "hearth-revision";
/// The grant type of a device's poll (RFC 8628 section 3.4).
pub const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";

/// The grant type of a token exchange (RFC 8693 section 2.1).
pub const EXCHANGE_GRANT: &str = "urn:ietf:params:oauth:grant-type:token-exchange";
/// The OAuth error code that asks the user to sign in again (RFC 9470 section 3). A token that can create
/// credentials is issued only after a recent sign-in.
pub const SIGN_IN_TOO_OLD: &str = "insufficient_user_authentication";
/// The type of access tokens in an exchange (RFC 8693 section 3).
pub const ACCESS_TOKEN_TYPE: &str = "urn:ietf:params:oauth:token-type:access_token";

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Page<T> {
    /// The items.
    pub items: Vec<T>,
    /// Token of the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page: Option<String>,
}

/// Pagination parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct PageQuery {
    /// Maximum number of items, 1 to 1000.
    pub limit: Option<u32>,
    /// The previous page's `next_page`.
    pub page: Option<String>,
}

/// A token response (RFC 6749 section 5.1).
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenResponse {
    /// The access token, for `Authorization: Bearer`.
    pub access_token: String,
    /// Always `Bearer`.
    pub token_type: String,
    /// Seconds until the access token expires.
    pub expires_in: u64,
    /// A single-use refresh token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh_token: Option<String>,
    /// The ID token (OpenID Connect Core section 3.1.3.3).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id_token: Option<String>,
    /// The granted OAuth scopes, or the restriction of an exchanged token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// Type of the token issued by a token exchange (RFC 8693 section 2.2.1).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued_token_type: Option<String>,
}

impl std::fmt::Debug for TokenResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenResponse")
            .field("expires_in", &self.expires_in)
            .finish_non_exhaustive()
    }
}

/// An OAuth error response (RFC 6749 section 5.2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OAuthError {
    /// The error code, such as `invalid_grant` or `authorization_pending`.
    pub error: String,
    /// A human-readable description.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error_description: Option<String>,
}

/// A device authorization request (RFC 8628 section 3.1).
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeviceRequest {
    /// Must be `hearth-cli`.
    pub client_id: String,
    /// Ignored. Permissions come from role bindings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// Maximum seconds since the approving user last signed in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age: Option<u64>,
}

/// A device authorization response (RFC 8628 section 3.2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceAuthorization {
    /// The code that the device polls with.
    pub device_code: String,
    /// The code that the user enters.
    pub user_code: String,
    /// The page on which the user enters the code.
    pub verification_uri: String,
    /// That page with the code filled in.
    pub verification_uri_complete: String,
    /// Seconds until the codes expire.
    pub expires_in: u64,
    /// Minimum seconds between polls.
    pub interval: u64,
}

/// A token request. The required fields depend on the grant type.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct TokenRequest {
    /// `authorization_code`, `refresh_token`, `client_credentials`,
    /// `urn:ietf:params:oauth:grant-type:device_code` or `urn:ietf:params:oauth:grant-type:token-exchange`.
    pub grant_type: String,
    /// The OAuth client's name or the service account's ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The client secret. HTTP Basic authentication is accepted instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// Device grant: the device code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_code: Option<String>,
    /// `refresh_token` grant: the refresh token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh_token: Option<String>,
    /// `authorization_code` grant: the code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// `authorization_code` grant: the redirect URI of the authorization request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect_uri: Option<String>,
    /// `authorization_code` grant: the PKCE verifier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code_verifier: Option<String>,
    /// A JWT signed with a registered key, instead of a secret (RFC 7523).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_assertion: Option<String>,
    /// `urn:ietf:params:oauth:client-assertion-type:jwt-bearer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_assertion_type: Option<String>,
    /// Token exchange: an access token, an API key, or a JWT of an identity provider or a VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject_token: Option<String>,
    /// Token exchange: `urn:ietf:params:oauth:token-type:access_token` or
    /// `urn:ietf:params:oauth:token-type:jwt`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject_token_type: Option<String>,
    /// Token exchange: `urn:ietf:params:oauth:token-type:access_token`, which is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_token_type: Option<String>,
    /// Not supported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor_token: Option<String>,
    /// Not supported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// Default: `hearth`. The `refresh_token` and `client_credentials` grants also accept
    /// `hearth-credentials`, for a token that can create credentials; a user must have signed in within the
    /// last 15 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audience: Option<String>,
    /// Token exchange: restrict the new token to `ROLE@SCOPE`. An OAuth client's `client_credentials` grant: its optional
    /// scopes. Ignored by other grants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
}

impl std::fmt::Debug for TokenRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenRequest")
            .field("grant_type", &self.grant_type)
            .finish_non_exhaustive()
    }
}

/// A token revocation request (RFC 7009).
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RevokeRequest {
    /// A refresh token, or an OAuth client's access token.
    pub token: String,
    /// Ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_type_hint: Option<String>,
    /// The OAuth client that the token was issued to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The client's secret, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// A signed JWT instead of a secret, as at the token endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_assertion: Option<String>,
    /// The type of `client_assertion`, as at the token endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_assertion_type: Option<String>,
}

/// The first administrator.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BootstrapRequest {
    /// The content of the bootstrap token file.
    pub token: String,
    /// The administrator's name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub username: Name,
    /// The administrator's password: at least 10 characters and at most 256 bytes.
    #[schema(min_length = 10, max_length = 256, format = Password)]
    pub password: String,
}

/// Credentials for signing in.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SessionRequest {
    /// The user's name.
    pub username: String,
    /// The user's password.
    pub password: String,
    /// A TOTP or recovery code, if the account has two-factor authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

/// A change of the caller's password. It ends the user's sessions.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PasswordChange {
    /// The current password.
    pub old_password: String,
    /// The new password: at least 10 characters and at most 256 bytes.
    #[schema(min_length = 10, max_length = 256, format = Password)]
    pub new_password: String,
}

hide_secrets!(
    BootstrapRequest => "BootstrapRequest",
    SessionRequest => "SessionRequest",
    PasswordChange => "PasswordChange",
    RevokeRequest => "RevokeRequest",
    NewUser => "NewUser",
    NewSecret => "NewSecret"
);

/// The caller's identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WhoAmI {
    /// `user/NAME`, `service-account/PROJECT/NAME` or `workload/PATH`.
    pub subject: String,
    /// The principal's ID. Absent for workloads.
    #[schema(value_type = Option<String>, format = Uuid)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<PrincipalId>,
    /// The caller's role bindings, direct and through groups.
    pub bindings: Vec<BindingView>,
    /// Names of the projects that the caller can access.
    pub projects: Vec<String>,
}

/// An organisation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OrganisationView {
    /// The ID.
    #[schema(value_type = String, format = Uuid)]
    pub id: OrganisationId,
    /// The name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
}

/// An organisation to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewOrganisation {
    /// The name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
}

/// A project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectView {
    /// The ID.
    #[schema(value_type = String, format = Uuid)]
    pub id: ProjectId,
    /// The name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The organisation that owns it.
    pub organisation: String,
    /// The parent folder. Absent if the project is directly in the organisation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
}

/// A project to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewProject {
    /// The name, unique in the cluster. It becomes part of DNS names.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The organisation. Default: `default`.
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub organisation: Option<Name>,
    /// The parent folder in that organisation. Default: none.
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<Name>,
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UserView {
    /// The ID.
    #[schema(value_type = String, format = Uuid)]
    pub id: PrincipalId,
    /// The name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// Whether the user is disabled.
    pub disabled: bool,
}

/// A user to create.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUser {
    /// The name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The initial password: at least 10 characters and at most 256 bytes.
    #[schema(min_length = 10, max_length = 256, format = Password)]
    pub password: String,
}

/// An update of a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserChange {
    /// Disable or enable the user. Either revokes all of the user's tokens.
    pub disabled: bool,
}

/// A service account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceAccountView {
    /// The ID, which is also the `client_id`.
    #[schema(value_type = String, format = Uuid)]
    pub id: PrincipalId,
    /// The name, unique in the project.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The project's name.
    pub project: String,
    /// Whether the service account is disabled.
    pub disabled: bool,
}

/// A service account to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewServiceAccount {
    /// The name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
}

/// A service account's secret, which is shown only once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewSecret {
    /// The secret's ID.
    pub id: String,
    /// `client_id` of the client-credentials grant.
    pub client_id: String,
    /// `client_secret` of the client-credentials grant.
    pub client_secret: String,
}

/// A group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupView {
    /// The ID.
    #[schema(value_type = String, format = Uuid)]
    pub id: PrincipalId,
    /// The name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// Subject paths of the members.
    pub members: Vec<String>,
}

/// The complete membership of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupMembers {
    /// Subject paths of users, service accounts and groups.
    #[schema(max_items = 1000)]
    pub members: Vec<String>,
}

/// A role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoleView {
    /// The name.
    pub name: String,
    /// A description of the role.
    pub description: String,
    /// The permissions that it grants.
    pub actions: Vec<String>,
    /// Path of the scope that owns it. Absent for a built-in role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// A role binding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BindingView {
    /// The ID.
    #[schema(value_type = String, format = Uuid)]
    pub id: BindingId,
    /// Path of the subject.
    pub subject: String,
    /// Name of a built-in or custom role.
    pub role: String,
    /// Path of the scope.
    pub on: String,
    /// The condition under which it applies.
    #[schema(schema_with = condition::schema)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
}

/// A role binding to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBinding {
    /// Path of the subject.
    #[schema(pattern = "^(user|service-account|group|workload)/.+$")]
    pub subject: String,
    /// Name of a built-in or custom role.
    #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub role: String,
    /// Path of the scope.
    #[schema(pattern = "^(root|(organisation|folder|project)/.+)$")]
    pub on: String,
    /// The condition under which it applies.
    #[schema(schema_with = condition::schema)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
}

/// Filter for role bindings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct BindingQuery {
    /// Path of the scope. Default: `root`.
    pub on: Option<String>,
    /// Maximum number of items, 1 to 1000.
    pub limit: Option<u32>,
    /// The previous page's `next_page`.
    pub page: Option<String>,
}

/// An authorization check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckRequest {
    /// Path of the subject. Default: the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^(user|service-account|group|workload)/.+$")]
    pub subject: Option<String>,
    /// The permission.
    pub action: String,
    /// Path of the scope.
    #[schema(pattern = "^(root|(organisation|folder|project)/.+)$")]
    pub on: String,
    /// Attributes to assume for another subject. For the caller, those of the request are used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given: Option<AssumedAttributes>,
}

/// An authorization decision and its reasons.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = CheckAnswer)]
pub struct PermissionCheckResult {
    /// Whether the action is allowed.
    pub allowed: bool,
    /// The deciding policies: `binding/ID`, `deny/ID`, `boundary/ID`, `token-scope` or `platform/NAME`. Empty
    /// if nothing grants the permission.
    pub because: Vec<String>,
    /// The bindings that would allow it without the denying policies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overruled: Vec<String>,
    /// The policy revision that decided.
    pub revision: i64,
}

/// A request to renew the caller's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RenewRequest {
    /// A certificate signing request (PKCS#10, PEM). Only its public key is used.
    #[schema(max_length = 8192)]
    pub csr: String,
}

/// A request for the first certificate of a process on a joining node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct IssueRequest {
    /// The identity: `service/NAME` or `node/NAME`.
    pub path: String,
    /// The node's name in its certificates.
    #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub machine: String,
    /// The IP address at which other nodes reach it.
    #[schema(value_type = String)]
    pub address: std::net::IpAddr,
    /// A certificate signing request (PKCS#10, PEM). Only its public key is used.
    #[schema(max_length = 8192)]
    pub csr: String,
}

// The certificate grants access only while its database, project and generation all match those of the
// database, so a new generation invalidates the earlier certificates.
/// A request for a database client certificate. FlareDB's gateway shows the database, project and generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDatabaseCertificate {
    /// The database.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub database: Name,
    /// The database's project, if it has one.
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub project: Option<Name>,
    /// The database's current certificate generation.
    pub generation: u64,
    /// Lifetime in days. It never exceeds that of the API key that requests it.
    #[schema(minimum = 1, maximum = 365)]
    pub days: u32,
    /// A certificate signing request (PKCS#10, PEM). Only its public key is used.
    #[schema(max_length = 8192)]
    pub csr: String,
}

/// An issued certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RenewAnswer)]
pub struct CertificateResponse {
    /// The certificate, in PEM format.
    pub certificate: String,
    /// The trusted CA certificates, in PEM format.
    pub ca: String,
}
