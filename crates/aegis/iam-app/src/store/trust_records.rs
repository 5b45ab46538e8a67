//! Stored records of certificate authorities, external identity providers and linked identities, under
//! `/aegis/v1/secret/`.

use hearth_types::{Name, PrincipalId};
use iam_authn::SecretHash;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::seal::Sealed;

/// The certificate authorities. Absent until the first one is replaced.
pub const AUTHORITIES_KEY: &str = "/aegis/v1/secret/authorities";
/// The certificate status that each process last reported.
pub const CERTIFICATE_HOLDERS: &str = "/aegis/v1/secret/holders/";
/// External identity providers, by name.
pub const PROVIDERS: &str = "/aegis/v1/secret/providers/";
/// Links from external identities to principals, by provider.
pub const LINKS: &str = "/aegis/v1/secret/links/";
/// The ID of the Chainfire cluster in which the records were written. A mismatch means that Chainfire was
/// restored.
pub const CLUSTER_ID_KEY: &str = "/aegis/v1/secret/home";

/// The key of a [`LinkRecord`]. An external identity can be linked to at most one user, but to several
/// service accounts. `account` is the service account, or `None` for the link to a user.
#[must_use]
pub fn link_key(provider: Uuid, sub: &str, account: Option<PrincipalId>) -> String {
    let holder = account.map_or_else(|| "user".to_owned(), |id| id.to_string());
    format!("{LINKS}{provider}/{}/{holder}", SecretHash::of(sub).as_str())
}

/// The cluster's certificate authorities, stored at [`AUTHORITIES_KEY`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthoritiesRecord {
    /// The format version.
    pub v: u32,
    /// The CA that currently signs certificates.
    pub signing: AuthorityRecord,
    /// The CA that will sign next, during a rotation.
    pub next: Option<AuthorityRecord>,
    /// The CA that signed before, during a rotation.
    pub previous: Option<AuthorityRecord>,
}

/// A certificate authority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityRecord {
    /// The common name of the CA certificate.
    pub name: String,
    /// The CA certificate (PEM).
    pub cert: String,
    /// The private key (PEM).
    pub key: Sealed,
    /// The cross-certificates that lead from earlier CAs to this one (PEM, newest first). An older build
    /// ignores and drops them, so that clients need the new CA certificate at once.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub chain: String,
}

/// The certificate status that a process last reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateHolderRecord {
    /// The format version.
    pub v: u32,
    /// The CA that signed the process's certificate.
    pub issuer: String,
    /// The names of the CAs that the process trusts. One further entry is not a CA: it states which formats
    /// the process's build supports, so that Aegis can tell whether the process has been upgraded.
    pub trusted: Vec<String>,
}

/// An external OpenID Connect identity provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderRecord {
    /// The format version.
    pub v: u32,
    /// Unlike a name, an ID is never reused.
    pub id: Uuid,
    /// The provider's name in Hearth.
    pub name: Name,
    /// The `iss` claim of the provider's tokens.
    pub issuer: String,
    /// The CA certificates that verify the provider's servers (PEM).
    pub ca: Option<String>,
    /// Aegis's OAuth client registration at the provider.
    pub client: Option<RegistrationRecord>,
    /// Whether the provider's multi-factor authentication is accepted. An older build ignores this field,
    /// which is safe because it then does not accept that authentication.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_mfa: bool,
    /// How the provider's claims are used. A record with rules has format version 2, so that an older build
    /// rejects it instead of ignoring the rules.
    #[serde(default, skip_serializing_if = "ClaimRules::is_default")]
    pub rules: ClaimRules,
}

/// The scopes that Aegis requests from a provider, and how it interprets the provider's claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimRules {
    /// Values of `acr` that mean multi-factor authentication.
    pub mfa_acr_values: Vec<String>,
    /// A verified email address links a new identity to the user who has it.
    pub link_by_email: bool,
    /// An address without `email_verified` counts as verified.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_email: bool,
    /// The claim that links a new identity to the user with that `externalId`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_id_claim: Option<String>,
    /// Scopes besides the standard ones.
    pub extra_scopes: Vec<String>,
    /// The claim with the user's groups, if it is not `groups`.
    pub groups_claim: Option<String>,
    /// Pairs of a value of the groups claim and the local group that it maps to.
    pub group_mappings: Vec<(String, PrincipalId)>,
}

impl ClaimRules {
    /// Whether nothing is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Aegis's OAuth client registration at an external provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistrationRecord {
    /// The `client_id`.
    pub id: String,
    /// The client secret.
    pub secret: Sealed,
    /// Whether a user is created when an unknown identity signs in.
    pub creates_users: bool,
}

/// A link from an external identity to a local principal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRecord {
    /// The format version.
    pub v: u32,
    /// The provider's name, for display.
    pub provider: String,
    /// The identity's `sub` claim at the provider.
    pub sub: String,
    pub principal: PrincipalId,
}

/// The Chainfire cluster ID, stored at [`CLUSTER_ID_KEY`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdRecord {
    /// The format version.
    pub v: u32,
    pub cluster_id: u64,
}
