//! The typed client's part about certificate authorities and other issuers.

use hearth_types::Name;
use reqwest::Method;

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::rotation::{RotationRequest, RotationStatus, SealKeyring};
use crate::wire::{
    Authorities, AuthorityChange, IssuerUrl, IssuerView, Link, NewProvider, NewVmToken, ProviderView,
    Standing, TrustBundle, VmToken,
};

impl AegisClient {
    /// How far the replacement of the certificate authority is.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn authorities(&self) -> Result<Authorities> {
        self.get("/v1/authorities").await
    }

    /// Takes a step of it.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn change_authority(&self, change: &AuthorityChange) -> Result<TrustBundle> {
        self.post("/v1/authorities", change).await
    }

    /// Says how it stands with this process's certificates, and hears which authorities count.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn report_standing(&self, standing: &Standing) -> Result<TrustBundle> {
        self.post("/v1/authorities/holders", standing).await
    }

    /// The state of the key rotation.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn key_rotation(&self) -> Result<RotationStatus> {
        self.get("/v1/key-rotation").await
    }

    /// Starts a key rotation, unless one is in progress.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn rotate_keys(&self, request: &RotationRequest) -> Result<RotationStatus> {
        self.post("/v1/key-rotation", request).await
    }

    /// The server's seal keys. Only for another Aegis server.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn seal_keyring(&self) -> Result<SealKeyring> {
        self.get("/v1/key-rotation/keyring").await
    }

    /// The issuer URLs whose tokens the cluster accepts.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn issuers(&self) -> Result<Vec<IssuerView>> {
        self.list("/v1/issuers").await
    }

    /// Accepts an issuer URL for 90 days from now. Requires a token for creating credentials.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn add_issuer(&self, url: &str) -> Result<IssuerView> {
        self.post("/v1/issuers", &IssuerUrl { url: url.to_owned() }).await
    }

    /// Stops accepting a former issuer URL.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn delete_issuer(&self, url: &str) -> Result<()> {
        self.json(self.request(Method::DELETE, "/v1/issuers").query(&[("url", url)]))
            .await
    }

    /// The other issuers.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn providers(&self) -> Result<Vec<ProviderView>> {
        self.list("/v1/providers").await
    }

    /// Adds one, or changes what Aegis is registered as there.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn set_provider(&self, name: &Name, new: &NewProvider) -> Result<ProviderView> {
        self.json(
            self.request(Method::PUT, &format!("/v1/providers/{name}"))
                .json(new),
        )
        .await
    }

    /// Forgets one, with its links.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn delete_provider(&self, name: &Name) -> Result<()> {
        self.delete(&format!("/v1/providers/{name}")).await
    }

    /// The links of a user or a service account.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn links(&self, subject: &str) -> Result<Vec<Link>> {
        self.json(
            self.request(Method::GET, "/v1/links")
                .query(&[("subject", subject)]),
        )
        .await
    }

    /// Makes a link.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn create_link(&self, link: &Link) -> Result<()> {
        self.post("/v1/links", link).await
    }

    /// Takes a link away.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn delete_link(&self, link: &Link) -> Result<()> {
        self.json(self.request(Method::DELETE, "/v1/links").query(link))
            .await
    }

    /// A guest's token; for PlasmaVMC.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn create_vm_token(&self, new: &NewVmToken) -> Result<VmToken> {
        self.post("/v1/vm-tokens", new).await
    }
}
