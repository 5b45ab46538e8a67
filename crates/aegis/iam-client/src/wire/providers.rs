//! API types for identity providers with their settings.
//!
//! The basic types in `trust.rs` cannot gain fields without breaking Rust programs that construct them. The
//! types here have the same JSON with more fields, and `#[schema(as = ...)]` gives them the same names in
//! the OpenAPI document.

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{NewProvider, ProviderClient, ProviderView};

/// Makes the members of a provider's group members of a group in Hearth.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GroupMapping {
    /// The exact value in the provider's groups claim.
    #[schema(min_length = 1, max_length = 255)]
    pub external: String,
    /// The name of the group in Hearth.
    pub group: String,
}

impl GroupMapping {
    /// Maps `external` to `group`.
    #[must_use]
    pub const fn new(external: String, group: String) -> Self {
        Self { external, group }
    }
}

/// How users sign in through a provider. In a request, an omitted setting keeps its value or its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ProviderSettings {
    /// Accept the provider's multi-factor authentication as Hearth's own. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust_mfa: Option<bool>,
    /// Values of `acr` that also mean multi-factor authentication, for providers that send no `amr`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 20)]
    pub mfa_acr_values: Option<Vec<String>>,
    /// Link an unknown identity to the user who has the same verified email address. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link_by_email: Option<bool>,
    /// Treat an email address as verified if the provider sends no `email_verified`. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust_email: Option<bool>,
    /// Link an unknown identity to the user whose SCIM `externalId` is the value of this claim. Empty for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 255)]
    pub external_id_claim: Option<String>,
    /// Scopes to request in addition to the standard ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 20)]
    pub extra_scopes: Option<Vec<String>>,
    /// The claim that lists a user's groups. Dots separate the levels of nested objects. Default: `groups`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 1, max_length = 255)]
    pub groups_claim: Option<String>,
    /// The groups that a user joins or leaves at each sign-in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 50)]
    pub group_mappings: Option<Vec<GroupMapping>>,
}

impl ProviderSettings {
    /// Older servers reject a `settings` field, so a request omits the field if nothing is set.
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// An OpenID Connect identity provider to create or update.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = NewProvider)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IdentityProviderSpec {
    /// The issuer URL, exactly as in its tokens.
    #[schema(pattern = "^https://[^?#@]+$")]
    pub issuer: String,
    /// CA certificates for its TLS, in PEM format. Default: the system's.
    pub ca: Option<String>,
    /// Client credentials for user sign-in. Without them the provider is for workloads only.
    pub client: Option<ProviderClient>,
    /// The settings to change.
    #[serde(default, skip_serializing_if = "ProviderSettings::is_empty")]
    pub settings: ProviderSettings,
}

impl IdentityProviderSpec {
    /// Combines a provider's basic fields with its settings.
    #[must_use]
    pub fn new(provider: NewProvider, settings: ProviderSettings) -> Self {
        Self {
            issuer: provider.issuer,
            ca: provider.ca,
            client: provider.client,
            settings,
        }
    }
}

/// An identity provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ProviderView)]
#[non_exhaustive]
pub struct IdentityProvider {
    /// The name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// The issuer URL.
    pub issuer: String,
    /// The redirect URI to register at the provider, if users sign in with it.
    pub redirect_uri: Option<String>,
    /// Whether users are created at their first sign-in.
    pub creates_users: bool,
    /// All of its settings.
    #[serde(default)]
    pub settings: ProviderSettings,
}

impl IdentityProvider {
    /// Combines a provider's basic fields with its settings.
    #[must_use]
    pub fn new(provider: ProviderView, settings: ProviderSettings) -> Self {
        Self {
            name: provider.name,
            issuer: provider.issuer,
            redirect_uri: provider.redirect_uri,
            creates_users: provider.creates_users,
            settings,
        }
    }
}
