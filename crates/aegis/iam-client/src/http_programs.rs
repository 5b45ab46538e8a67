//! The typed client's part about other programs that sign people in here, and about where people are signed in.

use hearth_service::rest::segment;
use reqwest::Method;

use crate::AegisClient;
use crate::http_client::Result;
use crate::wire::{ClientSecret, ClientView, NewClient, NewClientSecret, PublicKeys, SignInView};

fn sessions(user: Option<&str>) -> String {
    user.map_or_else(
        || "/v1/whoami/sessions".to_owned(),
        |user| format!("/v1/users/{}/sessions", segment(user)),
    )
}

impl AegisClient {
    /// The programs.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn programs(&self) -> Result<Vec<ClientView>> {
        self.list("/v1/clients").await
    }

    /// One program.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn program(&self, name: &str) -> Result<ClientView> {
        self.get(&format!("/v1/clients/{name}")).await
    }

    /// Adds a program. Its secret is shown this once.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn create_program(&self, new: &NewClient) -> Result<NewClientSecret> {
        self.post("/v1/clients", new).await
    }

    /// Gives a program a new secret, shown this once.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn create_program_secret(&self, name: &str, request: &ClientSecret) -> Result<NewClientSecret> {
        self.post(&format!("/v1/clients/{name}/secrets"), request).await
    }

    /// Gives a program its public keys, all of them.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn set_program_keys(&self, name: &str, keys: &PublicKeys) -> Result<()> {
        let path = format!("/v1/clients/{name}/public-keys");
        self.json(self.request(Method::PUT, &path).json(keys)).await
    }

    /// Gives a service account its public keys, all of them.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn set_account_keys(&self, project: &str, account: &str, keys: &PublicKeys) -> Result<()> {
        let path = format!("/v1/projects/{project}/service-accounts/{account}/public-keys");
        self.json(self.request(Method::PUT, &path).json(keys)).await
    }

    /// Where a user is signed in; the caller when no user is named.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn sign_ins(&self, user: Option<&str>) -> Result<Vec<SignInView>> {
        self.list(&sessions(user)).await
    }

    /// Takes away the second factor of a user who has lost it.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn reset_factor(&self, user: &str) -> Result<()> {
        self.delete(&format!("/v1/users/{}/factor", segment(user))).await
    }

    /// Ends one of them.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn end_sign_in(&self, user: Option<&str>, id: &str) -> Result<()> {
        self.delete(&format!("{}/{id}", sessions(user))).await
    }

    /// Removes a program; its tokens are void.
    ///
    /// # Errors
    /// [`crate::ClientError`].
    pub async fn delete_program(&self, name: &str) -> Result<()> {
        self.delete(&format!("/v1/clients/{name}")).await
    }
}
