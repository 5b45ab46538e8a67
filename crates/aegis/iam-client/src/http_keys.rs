//! [`AegisClient`] methods for API keys and the token signing key.

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::{ApiKeyQuery, ApiKeyView, KeyRotation, NewApiKey, NewApiKeySecret, Page};

impl AegisClient {
    /// Lists the valid API keys of a user or service account, by default the caller's. A principal has few
    /// keys, so only one page is read.
    pub async fn api_keys(&self, subject: Option<&str>) -> Result<Vec<ApiKeyView>> {
        let query = ApiKeyQuery {
            subject: subject.map(str::to_owned),
            ..ApiKeyQuery::default()
        };
        let page: Page<ApiKeyView> = self.json(self.list_request("/v1/keys").query(&query)).await?;
        Ok(page.items)
    }

    /// Creates an API key. Its secret is returned only once.
    pub async fn create_api_key(&self, request: &NewApiKey) -> Result<NewApiKeySecret> {
        self.post("/v1/keys", request).await
    }

    /// Rotates the token signing key.
    pub async fn rotate_signing_key(&self, rotation: &KeyRotation) -> Result<()> {
        self.post("/v1/signing-keys", rotation).await
    }

    /// Revokes an API key.
    pub async fn revoke_api_key(&self, id: &str) -> Result<()> {
        self.delete(&format!("/v1/keys/{id}")).await
    }
}
