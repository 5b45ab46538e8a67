//! The records about whom the cluster trusts, under `/aegis/v1/secret/`.

use hearth_types::{Name, PrincipalId};
use iam_authn::SecretHash;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::seal::Sealed;

/// The certificate authorities. Absent until the first one is replaced.
pub const AUTHORITIES_KEY: &str = "/aegis/v1/secret/authorities";
/// What processes have said of their certificates.
pub const HOLDERS: &str = "/aegis/v1/secret/holders/";
/// Other issuers, by name.
pub const PROVIDERS: &str = "/aegis/v1/secret/providers/";
/// Links, by provider.
pub const LINKS: &str = "/aegis/v1/secret/links/";
/// The cluster of Chainfire in which these records were written.
pub const HOME_KEY: &str = "/aegis/v1/secret/home";

/// The key of a link. Somebody is at most one user, and may act as several service accounts.
#[must_use]
pub fn link_key(provider: Uuid, sub: &str, account: Option<PrincipalId>) -> String {
    let holder = account.map_or_else(|| "user".to_owned(), |id| id.to_string());
    format!("{LINKS}{provider}/{}/{holder}", SecretHash::of(sub).as_str())
}

/// [`AUTHORITIES_KEY`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthoritiesRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// The one that signs.
    pub signing: AuthorityRecord,
    /// The one that will.
    pub next: Option<AuthorityRecord>,
    /// The one that did.
    pub previous: Option<AuthorityRecord>,
}

/// A certificate authority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityRecord {
    /// The common name of its certificate.
    pub name: String,
    /// Its certificate, PEM.
    pub cert: String,
    /// Its private key (PEM).
    pub key: Sealed,
}

/// A process with a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// The authority that has signed it.
    pub issuer: String,
    /// Those that it trusts.
    pub trusted: Vec<String>,
}

/// Another issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// Never reused, as names are.
    pub id: Uuid,
    /// Its name here.
    pub name: Name,
    /// As its tokens say it.
    pub issuer: String,
    /// The authorities that vouch for its servers, PEM.
    pub ca: Option<String>,
    /// What Aegis is registered as there.
    pub client: Option<RegistrationRecord>,
    /// Its multi-factor authentication counts here. An older build that ignores this only asks for more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_mfa: bool,
    /// How its claims are used. Requires version 2.
    #[serde(default, skip_serializing_if = "ClaimRules::is_default")]
    pub rules: ClaimRules,
}

/// What Aegis requests from a provider, and what follows from its claims.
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
    /// The claim with the user's groups, unless it is `groups`.
    pub groups_claim: Option<String>,
    /// Values of that claim, each with a group here.
    pub group_mappings: Vec<(String, PrincipalId)>,
}

impl ClaimRules {
    /// Whether nothing is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// What Aegis is registered as at another issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistrationRecord {
    /// Its `client_id`.
    pub id: String,
    /// Its secret.
    pub secret: Sealed,
    /// People become users by signing in.
    pub creates_users: bool,
}

/// A link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// The provider's name, for lists.
    pub provider: String,
    /// Who it is there.
    pub sub: String,
    /// Who it is here.
    pub principal: PrincipalId,
}

/// [`HOME_KEY`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeRecord {
    /// [`super::records::VERSION`].
    pub v: u32,
    /// Its id.
    pub cluster_id: u64,
}
