//! [`AegisClient`] methods for certificate authorities, key rotation, issuer URLs and identity providers.

use hearth_types::Name;
use reqwest::Method;

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::rotation::{RotationRequest, RotationStatus, SealKeyring};
use crate::wire::{
    Authorities, AuthorityChange, CertificateStatus, IssuerUrl, IssuerView, Link, NewProvider, NewVmToken,
    ProviderView, TrustBundle, VmToken,
};

impl AegisClient {
    /// Gets the certificate authorities and the progress of their rotation.
    pub async fn authorities(&self) -> Result<Authorities> {
        self.get("/v1/authorities").await
    }

    /// Performs one step of a CA rotation.
    pub async fn change_authority(&self, change: &AuthorityChange) -> Result<TrustBundle> {
        self.post("/v1/authorities", change).await
    }

    /// Reports this process's certificate status, and returns the CAs that it should trust.
    pub async fn report_certificate_status(&self, status: &CertificateStatus) -> Result<TrustBundle> {
        self.post("/v1/authorities/holders", status).await
    }

    /// Gets the state of the key rotation.
    pub async fn key_rotation(&self) -> Result<RotationStatus> {
        self.get("/v1/key-rotation").await
    }

    /// Starts a key rotation, unless one is in progress.
    pub async fn rotate_keys(&self, request: &RotationRequest) -> Result<RotationStatus> {
        self.post("/v1/key-rotation", request).await
    }

    /// Gets the server's seal keys. Only another Aegis server may call this.
    pub async fn seal_keyring(&self) -> Result<SealKeyring> {
        self.get("/v1/key-rotation/keyring").await
    }

    /// Lists the issuer URLs whose tokens the cluster accepts.
    pub async fn issuers(&self) -> Result<Vec<IssuerView>> {
        self.list("/v1/issuers").await
    }

    /// Accepts an issuer URL for 90 days from now. Requires a token for creating credentials.
    pub async fn add_issuer(&self, url: &str) -> Result<IssuerView> {
        self.post("/v1/issuers", &IssuerUrl { url: url.to_owned() }).await
    }

    /// Stops accepting a former issuer URL.
    pub async fn delete_issuer(&self, url: &str) -> Result<()> {
        self.json(self.request(Method::DELETE, "/v1/issuers").query(&[("url", url)]))
            .await
    }

    /// Lists the external identity providers.
    pub async fn providers(&self) -> Result<Vec<ProviderView>> {
        self.list("/v1/providers").await
    }

    /// Creates an identity provider, or updates Aegis's client registration with it.
    pub async fn set_provider(&self, name: &Name, request: &NewProvider) -> Result<ProviderView> {
        self.json(
            self.request(Method::PUT, &format!("/v1/providers/{name}"))
                .json(request),
        )
        .await
    }

    /// Deletes an identity provider and its identity links.
    pub async fn delete_provider(&self, name: &Name) -> Result<()> {
        self.delete(&format!("/v1/providers/{name}")).await
    }

    /// Lists the external identities that are linked to a user or a service account.
    pub async fn links(&self, subject: &str) -> Result<Vec<Link>> {
        self.json(self.list_request("/v1/links").query(&[("subject", subject)]))
            .await
    }

    /// Links an external identity to a user or a service account.
    pub async fn create_link(&self, link: &Link) -> Result<()> {
        self.post("/v1/links", link).await
    }

    /// Deletes an identity link.
    pub async fn delete_link(&self, link: &Link) -> Result<()> {
        self.json(self.request(Method::DELETE, "/v1/links").query(link))
            .await
    }

    /// Issues an identity token for a VM. PlasmaVMC calls this on behalf of the guest.
    pub async fn create_vm_token(&self, request: &NewVmToken) -> Result<VmToken> {
        self.post("/v1/vm-tokens", request).await
    }
}
