//! The types of Aegis's REST interface, as JSON.
//!
//! People and scripts name things by paths: a subject is `user/NAME`, `service-account/PROJECT/NAME`, `group/NAME` or
//! `workload/PATH`; a place is `root`, `organisation/NAME`, `folder/ORGANISATION/NAME` or `project/NAME`.

mod audit;
pub mod authzen;
mod clients;
mod keys;
mod rights;
mod sign_ins;
mod trust;

use hearth_types::{BindingId, Name, OrganisationId, PrincipalId, ProjectId};
use iam_authz::Condition;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

pub use audit::{AuditChange, AuditQuery, AuditRecords, AuditState, AuditView};
pub use clients::{ClientSecret, ClientView, NewClient, NewClientSecret, PublicKeys};
pub use keys::{ApiKeyQuery, ApiKeyView, KeyRotation, NewApiKey, NewApiKeySecret};
pub use rights::{
    Boundary, DenyQuery, DenyView, Difference, FolderMove, FolderView, Found, Given, Limit, NewDeny,
    NewFolder, NewRole, OnWhich, ProjectMove, RoleChange, Simulate, Simulation, Trial, WhatCan, WhoCan,
};
pub use sign_ins::{SignInKind, SignInView};
pub use trust::{
    Authorities, AuthorityChange, AuthorityStep, JWT_TOKEN_TYPE, Link, LinkQuery, NewProvider, NewVmToken,
    ProviderClient, ProviderView, Standing, TrustBundle, VM_PROVIDER, VmToken,
};

/// The header of every answer to a change: the revision that it made. Servers' `at_least` waits for it.
pub const REVISION_HEADER: &str = "hearth-revision";
/// The grant type of a device's poll (RFC 8628 section 3.4).
pub const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";

/// The grant type of an exchange (RFC 8693 section 2.1).
pub const EXCHANGE_GRANT: &str = "urn:ietf:params:oauth:grant-type:token-exchange";
/// The refusal of a token for making credentials when the person proved who they are too long ago (RFC 9470 section 3).
pub const SIGN_IN_TOO_OLD: &str = "insufficient_user_authentication";
/// The type of access tokens in an exchange (RFC 8693 section 3).
pub const ACCESS_TOKEN_TYPE: &str = "urn:ietf:params:oauth:token-type:access_token";

/// One page of a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Page<T> {
    /// The items.
    pub items: Vec<T>,
    /// Give this as `page` to get the next ones; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page: Option<String>,
}

/// Which page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct PageQuery {
    /// Items on a page, 1 to 1000.
    pub limit: Option<u32>,
    /// `next_page` of the page before.
    pub page: Option<String>,
}

/// Tokens (RFC 6749 section 5.1).
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenResponse {
    /// For `Authorization: Bearer`.
    pub access_token: String,
    /// `Bearer`.
    pub token_type: String,
    /// Seconds until the access token expires.
    pub expires_in: u64,
    /// Gets the next pair, once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh_token: Option<String>,
    /// Tells another program who signed in (OpenID Connect Core section 3.1.3.3).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id_token: Option<String>,
    /// What another program may know, or what an exchanged token is narrowed to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// Of an exchange: what the access token is (RFC 8693 section 2.2.1).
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

/// A failure of an OAuth endpoint (RFC 6749 section 5.2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OAuthError {
    /// `invalid_grant`, `authorization_pending`, ...
    pub error: String,
    /// For people.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error_description: Option<String>,
}

/// The form of `POST /oauth2/device_authorization` (RFC 8628 section 3.1).
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeviceRequest {
    /// `hearth-cli` or another public client's name.
    pub client_id: String,
    /// Ignored: rights come from bindings, not from scopes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// Most seconds since the person who lets it in last signed in, as in OpenID Connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age: Option<u64>,
}

/// Codes for a device (RFC 8628 section 3.2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceAuthorization {
    /// What the device polls with.
    pub device_code: String,
    /// What the person types.
    pub user_code: String,
    /// Where.
    pub verification_uri: String,
    /// Where, with the code filled in.
    pub verification_uri_complete: String,
    /// Seconds.
    pub expires_in: u64,
    /// Seconds between polls, at least.
    pub interval: u64,
}

/// The form of `POST /oauth2/token`. Which fields are needed depends on the grant type.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct TokenRequest {
    /// `authorization_code`, `refresh_token`, `client_credentials`, the device grant or an exchange.
    pub grant_type: String,
    /// The client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The secret of a service account or another program. Basic authentication does as well.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// Of the device grant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_code: Option<String>,
    /// Of `refresh_token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh_token: Option<String>,
    /// Of `authorization_code`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// Of `authorization_code`: as in the request before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect_uri: Option<String>,
    /// Of `authorization_code`: the proof of PKCE.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code_verifier: Option<String>,
    /// In the place of a secret: signed with a private key whose public half is registered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_assertion: Option<String>,
    /// `urn:ietf:params:oauth:client-assertion-type:jwt-bearer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_assertion_type: Option<String>,
    /// Of an exchange: an access token of the cluster, or an API key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject_token: Option<String>,
    /// Of an exchange: `urn:ietf:params:oauth:token-type:access_token`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject_token_type: Option<String>,
    /// Of an exchange: the same, or absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_token_type: Option<String>,
    /// Not supported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actor_token: Option<String>,
    /// Not supported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// `hearth`, or absent. Of `refresh_token` and `client_credentials` also `hearth-credentials`: for a token that makes
    /// credentials, which needs a sign-in of the last 15 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audience: Option<String>,
    /// Of an exchange: what the new token may do at most, `ROLE@PLACE`. Otherwise ignored.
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

/// The form of `POST /oauth2/revoke` (RFC 7009).
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct RevokeRequest {
    /// A refresh token, or another program's access token.
    pub token: String,
    /// Ignored: the token says what it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_type_hint: Option<String>,
    /// Another program, for its own tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// Its secret, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// In the place of a secret, as at the token endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_assertion: Option<String>,
    /// As at the token endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_assertion_type: Option<String>,
}

/// Makes the first administrator, once.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BootstrapRequest {
    /// The content of the bootstrap token file.
    pub token: String,
    /// The administrator's name.
    #[schema(value_type = String)]
    pub username: Name,
    /// The administrator's password, at least 10 characters.
    pub password: String,
}

/// A sign-in with a password.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SessionRequest {
    /// The user's name.
    pub username: String,
    /// The user's password.
    pub password: String,
    /// A code of the user's authenticator app, or a recovery code, when the account has a second factor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

/// A change of one's own password. Other sign-ins of the user end.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PasswordChange {
    /// The password so far.
    pub old_password: String,
    /// The password from now on, at least 10 characters.
    pub new_password: String,
}

macro_rules! hide_secrets {
    ($($type:ty => $name:literal),*) => {
        // Requests with secrets in them must never end up in a log as they are.
        $(impl std::fmt::Debug for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(concat!($name, " { .. }"))
            }
        })*
    };
}

hide_secrets!(
    BootstrapRequest => "BootstrapRequest",
    SessionRequest => "SessionRequest",
    PasswordChange => "PasswordChange",
    RevokeRequest => "RevokeRequest",
    NewUser => "NewUser",
    NewSecret => "NewSecret"
);

/// Who the caller is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WhoAmI {
    /// `user/NAME`, `service-account/PROJECT/NAME` or `workload/PATH`.
    pub subject: String,
    /// The principal's id; absent for workloads.
    #[schema(value_type = Option<String>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<PrincipalId>,
    /// What is bound to the caller, directly and through groups.
    pub bindings: Vec<BindingView>,
    /// Names of the projects that the caller may see.
    pub projects: Vec<String>,
}

/// An organisation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OrganisationView {
    /// Its id.
    #[schema(value_type = String)]
    pub id: OrganisationId,
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
}

/// A new organisation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewOrganisation {
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
}

/// A project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectView {
    /// Its id.
    #[schema(value_type = String)]
    pub id: ProjectId,
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
    /// The organisation that owns it.
    pub organisation: String,
    /// The folder that it lies in; absent when it lies directly in the organisation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
}

/// A new project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewProject {
    /// Its name, unique in the cluster: it becomes a part of DNS names.
    #[schema(value_type = String)]
    pub name: Name,
    /// The organisation; `default` when absent.
    #[schema(value_type = Option<String>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub organisation: Option<Name>,
    /// The folder of that organisation; directly in the organisation when absent.
    #[schema(value_type = Option<String>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<Name>,
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UserView {
    /// Its id.
    #[schema(value_type = String)]
    pub id: PrincipalId,
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
    /// Whether everything is denied to it.
    pub disabled: bool,
}

/// A new user.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUser {
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
    /// Its first password, at least 10 characters.
    pub password: String,
}

/// What to change of a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserChange {
    /// Disables (all tokens are void at once) or enables.
    pub disabled: bool,
}

/// A service account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceAccountView {
    /// Its id, which is also its `client_id`.
    #[schema(value_type = String)]
    pub id: PrincipalId,
    /// Its name, unique in the project.
    #[schema(value_type = String)]
    pub name: Name,
    /// Its project's name.
    pub project: String,
    /// Whether everything is denied to it.
    pub disabled: bool,
}

/// A new service account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewServiceAccount {
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
}

/// A secret of a service account, shown this once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewSecret {
    /// The secret's id.
    pub id: String,
    /// `client_id` of the client-credentials grant.
    pub client_id: String,
    /// `client_secret`.
    pub client_secret: String,
}

/// A group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupView {
    /// Its id.
    #[schema(value_type = String)]
    pub id: PrincipalId,
    /// Its name.
    #[schema(value_type = String)]
    pub name: Name,
    /// Its members, as paths.
    pub members: Vec<String>,
}

/// A group as it should be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupMembers {
    /// All of its members, as paths.
    pub members: Vec<String>,
}

/// A role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RoleView {
    /// Its name.
    pub name: String,
    /// What it is for.
    pub description: String,
    /// The permissions that it gives.
    pub actions: Vec<String>,
    /// Who may change it, as a path; absent for a built-in role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// A grant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BindingView {
    /// Its id.
    #[schema(value_type = String)]
    pub id: BindingId,
    /// To whom, as a path.
    pub subject: String,
    /// What: the name of a built-in or a custom role.
    pub role: String,
    /// Where, as a path.
    pub on: String,
    /// When; always when absent.
    #[schema(value_type = Option<Object>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
}

/// A new grant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBinding {
    /// To whom, as a path.
    pub subject: String,
    /// What: the name of a built-in or a custom role.
    pub role: String,
    /// Where, as a path.
    pub on: String,
    /// When; always when absent.
    #[schema(value_type = Option<Object>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
}

/// Which grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct BindingQuery {
    /// Those on this place (a path); `root` when absent.
    pub on: Option<String>,
    /// Items on a page, 1 to 1000.
    pub limit: Option<u32>,
    /// `next_page` of the page before.
    pub page: Option<String>,
}

/// May somebody do something?
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckRequest {
    /// Whom it is about, as a path; the caller when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// The permission.
    pub action: String,
    /// Where, as a path.
    pub on: String,
    /// What is taken as known, for a question about somebody else. About oneself, what is known of the request counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given: Option<Given>,
}

/// The answer, with its reasons.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckAnswer {
    /// Whether.
    pub allowed: bool,
    /// What decided: `binding/ID`, `deny/ID`, `boundary/ID`, `token-scope` and `platform/NAME`. Empty when nothing permits.
    pub because: Vec<String>,
    /// What would permit if the forbids that decided were not there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overruled: Vec<String>,
    /// The revision of the policy that decided.
    pub revision: i64,
}

/// Asks for a new certificate of the identity that asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RenewRequest {
    /// A signing request (PKCS#10, PEM). Only its key is used.
    pub csr: String,
}

/// Asks for the first certificate of a process on a machine that joins the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct IssueRequest {
    /// The identity: `service/NAME` or `node/NAME`.
    pub path: String,
    /// The machine, as it stands in its certificates.
    pub machine: String,
    /// The address by which other machines reach it.
    #[schema(value_type = String)]
    pub address: std::net::IpAddr,
    /// A signing request (PKCS#10, PEM). Only its key is used.
    pub csr: String,
}

/// Asks for the certificate of a database's client. The first three are as FlareDB's gateway shows them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDatabaseCertificate {
    /// The database.
    #[schema(value_type = String)]
    pub database: Name,
    /// Its project, if it has one.
    #[schema(value_type = Option<String>)]
    pub project: Option<Name>,
    /// The generation of its clients' certificates.
    pub generation: u64,
    /// Days that it lives, 1 to 365; never longer than an API key that asks for it.
    pub days: u32,
    /// A signing request (PKCS#10, PEM). Only its key is used.
    pub csr: String,
}

/// The new certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RenewAnswer {
    /// The leaf, PEM.
    pub certificate: String,
    /// The authorities that count, PEM.
    pub ca: String,
}
