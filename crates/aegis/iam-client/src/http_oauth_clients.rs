//! [`AegisClient`] methods for OAuth clients, public keys and users' sessions.
//!
//! The `basic_*` methods use types that omit a client's settings. The methods that include the settings are
//! in `http_applications.rs`.

use hearth_service::rest::segment;
use reqwest::Method;

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::{ClientSecretRequest, ClientView, NewClient, NewClientSecret, PublicKeys, SignInView};

fn sessions_path(user: Option<&str>) -> String {
    match user {
        Some(user) => format!("/v1/users/{}/sessions", segment(user)),
        None => "/v1/whoami/sessions".to_owned(),
    }
}

impl AegisClient {
    /// Lists the OAuth clients.
    pub async fn basic_oauth_clients(&self) -> Result<Vec<ClientView>> {
        self.list("/v1/clients").await
    }

    /// Gets an OAuth client.
    pub async fn basic_oauth_client(&self, name: &str) -> Result<ClientView> {
        self.get(&format!("/v1/clients/{name}")).await
    }

    /// Creates an OAuth client. Its secret is returned only once.
    pub async fn create_basic_oauth_client(&self, request: &NewClient) -> Result<NewClientSecret> {
        self.post("/v1/clients", request).await
    }

    /// Creates a new secret for an OAuth client. It is returned only once.
    pub async fn create_oauth_client_secret(
        &self,
        name: &str,
        request: &ClientSecretRequest,
    ) -> Result<NewClientSecret> {
        self.post(&format!("/v1/clients/{name}/secrets"), request).await
    }

    /// Replaces the public keys of an OAuth client.
    pub async fn set_oauth_client_keys(&self, name: &str, keys: &PublicKeys) -> Result<()> {
        let path = format!("/v1/clients/{name}/public-keys");
        self.json(self.request(Method::PUT, &path).json(keys)).await
    }

    /// Replaces the public keys of a service account.
    pub async fn set_account_keys(&self, project: &str, account: &str, keys: &PublicKeys) -> Result<()> {
        let path = format!("/v1/projects/{project}/service-accounts/{account}/public-keys");
        self.json(self.request(Method::PUT, &path).json(keys)).await
    }

    /// Lists a user's sessions, by default the caller's.
    pub async fn sessions(&self, user: Option<&str>) -> Result<Vec<SignInView>> {
        self.list(&sessions_path(user)).await
    }

    /// Removes the second factor of a user who has lost it.
    pub async fn reset_factor(&self, user: &str) -> Result<()> {
        self.delete(&format!("/v1/users/{}/factor", segment(user))).await
    }

    /// Ends one session of a user, by default of the caller.
    pub async fn end_session(&self, user: Option<&str>, id: &str) -> Result<()> {
        self.delete(&format!("{}/{id}", sessions_path(user))).await
    }

    /// Deletes an OAuth client, which revokes its tokens.
    pub async fn delete_oauth_client(&self, name: &str) -> Result<()> {
        self.delete(&format!("/v1/clients/{name}")).await
    }
}
