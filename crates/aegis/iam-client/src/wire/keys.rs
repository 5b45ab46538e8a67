//! API types for API keys and for rotating the token signing key.

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;

use super::AccessLimit;

/// An active API key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApiKeyView {
    /// The key's ID, which is also part of the key.
    pub id: Uuid,
    /// The name.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// Path of the user or service account that owns it.
    pub subject: String,
    /// The key's restriction. If absent, it has all of its owner's permissions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<AccessLimit>,
    /// Creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// Expiry time, in Unix seconds.
    pub expires_s: u64,
}

/// An API key to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewApiKey {
    /// The name, unique among the owner's keys.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// Path of the service account that owns it. Default: the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^(user|service-account|group|workload)/.+$")]
    pub subject: Option<String>,
    /// Lifetime in days. Default: 90.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 365)]
    pub days: Option<u32>,
    /// Restrict the key to a built-in role on a scope.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<AccessLimit>,
}

/// An API key with its secret, which is shown only once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewApiKeySecret {
    /// The key's metadata.
    pub key: ApiKeyView,
    /// The secret. Every service accepts it as `Authorization: Bearer`.
    pub secret: String,
}

impl std::fmt::Debug for NewApiKeySecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewApiKeySecret")
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

/// Options for rotating the token signing key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyRotation {
    /// Revoke the old key and its tokens immediately. Use this if the key is compromised.
    #[serde(default)]
    pub at_once: bool,
}

/// Filter for API keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct ApiKeyQuery {
    /// Path of a user or service account. Default: the caller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// Maximum number of items, 1 to 1000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// The previous page's `next_page`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub page: Option<String>,
}
