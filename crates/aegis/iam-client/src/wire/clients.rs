//! Basic API types for OAuth clients, their secrets and their public keys.

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An OAuth client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClientView {
    /// The name, which is also the `client_id`.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// Whether it is a public client, such as a browser or native application, which has no secret.
    pub public: bool,
    /// Allowed redirect URIs after sign-in.
    pub redirect_uris: Vec<String>,
    /// Allowed redirect URIs after sign-out.
    pub logout_uris: Vec<String>,
    /// Creation time, in Unix milliseconds.
    pub created_ms: u64,
}

/// An OAuth client to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewClient {
    /// The name, which becomes the `client_id`.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: Name,
    /// Create a public client, which gets no secret.
    #[serde(default)]
    pub public: bool,
    /// Allowed redirect URIs after sign-in. They must match exactly, except for the port of
    /// `http://127.0.0.1` and `http://[::1]`.
    #[schema(min_items = 1, max_items = 20)]
    pub redirect_uris: Vec<String>,
    /// Allowed redirect URIs after sign-out.
    #[serde(default)]
    #[schema(max_items = 20)]
    pub logout_uris: Vec<String>,
}

/// The complete set of public keys of an OAuth client or a service account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PublicKeys {
    /// Keys in PEM format (`BEGIN PUBLIC KEY`): P-256, Ed25519, or RSA with at least 2048 bits.
    #[schema(max_items = 5)]
    pub keys: Vec<String>,
}

/// A request for a new client secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ClientSecret)]
#[serde(deny_unknown_fields)]
pub struct ClientSecretRequest {
    /// Keep the previous secret valid until the next rotation.
    #[serde(default)]
    pub keep_old: bool,
}

/// An OAuth client with its new secret, which is shown only once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewClientSecret {
    /// The client.
    pub client: ClientView,
    /// The issuer URL to configure in the application.
    pub issuer: String,
    /// The secret. Absent for a public client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
}

impl std::fmt::Debug for NewClientSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewClientSecret")
            .field("client", &self.client)
            .finish_non_exhaustive()
    }
}
