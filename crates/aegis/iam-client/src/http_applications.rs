//! [`AegisClient`] methods for the settings of OAuth clients and identity providers, and for applications'
//! permissions.

use hearth_types::Name;
use reqwest::Method;

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::{
    Application, ApplicationSpec, IdentityProvider, IdentityProviderSpec, OAuthClient, OAuthClientCreate,
    OAuthClientCredentials, OAuthClientUpdate, ProviderSettings,
};

impl AegisClient {
    /// Lists the OAuth clients with their settings.
    pub async fn oauth_clients(&self) -> Result<Vec<OAuthClient>> {
        self.list("/v1/clients").await
    }

    /// Gets an OAuth client with its settings.
    pub async fn oauth_client(&self, name: &Name) -> Result<OAuthClient> {
        self.get(&format!("/v1/clients/{name}")).await
    }

    /// Creates an OAuth client. Its secret is returned only once.
    pub async fn create_oauth_client(&self, request: &OAuthClientCreate) -> Result<OAuthClientCredentials> {
        self.post("/v1/clients", request).await
    }

    /// Changes an OAuth client.
    pub async fn update_oauth_client(&self, name: &Name, update: &OAuthClientUpdate) -> Result<OAuthClient> {
        let request = self.request(Method::PATCH, &format!("/v1/clients/{name}"));
        self.json(request.json(update)).await
    }

    /// Gets an identity provider with its settings.
    pub async fn identity_provider(&self, name: &Name) -> Result<IdentityProvider> {
        self.get(&format!("/v1/providers/{name}")).await
    }

    /// Creates or updates an identity provider.
    pub async fn set_identity_provider(
        &self,
        name: &Name,
        spec: &IdentityProviderSpec,
    ) -> Result<IdentityProvider> {
        let request = self.request(Method::PUT, &format!("/v1/providers/{name}"));
        self.json(request.json(spec)).await
    }

    /// Changes an identity provider's settings.
    pub async fn update_identity_provider(
        &self,
        name: &Name,
        settings: &ProviderSettings,
    ) -> Result<IdentityProvider> {
        let request = self.request(Method::PATCH, &format!("/v1/providers/{name}"));
        self.json(request.json(settings)).await
    }

    /// Lists the applications that define permissions.
    pub async fn applications(&self) -> Result<Vec<Application>> {
        self.list("/v1/applications").await
    }

    /// Gets an application.
    pub async fn application(&self, name: &Name) -> Result<Application> {
        self.get(&format!("/v1/applications/{name}")).await
    }

    /// Creates or updates an application.
    pub async fn set_application(&self, name: &Name, spec: &ApplicationSpec) -> Result<Application> {
        let request = self.request(Method::PUT, &format!("/v1/applications/{name}"));
        self.json(request.json(spec)).await
    }

    /// Deletes an application. No role may still use its permissions.
    pub async fn delete_application(&self, name: &Name) -> Result<()> {
        self.delete(&format!("/v1/applications/{name}")).await
    }
}
