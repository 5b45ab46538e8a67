//! The typed client of the REST interface.

use std::path::Path;
use std::time::Duration;

use hearth_service::rest::{RestClient, RestError, Server};
use hearth_service::tls::{Identity, anonymous_client_config};
use hearth_types::Name;
use reqwest::Method;

use crate::types::{
    JoinAnswer, JoinPlan, JoinPlanRequest, JoinRequest, MachineDetails, MachineList, MachinePage, MadeToken,
    NewToken, SealKey, TokenRequest,
};

/// Longest a call may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const KINDLING: Server = Server {
    name: "Kindling",
    hint: "check the network, and that the cluster was created with `hearth up --address`",
};

/// A client of one Kindling server.
#[derive(Clone, Debug)]
pub struct KindlingClient {
    pub(crate) rest: RestClient,
    /// Path of the releases that this client manages.
    pub(crate) releases: String,
}

impl KindlingClient {
    /// A client of the server at `url` (such as `https://10.0.0.1:8445`) that trusts the CA in `ca` and signs in with
    /// `token`, if there is one.
    ///
    /// # Errors
    /// [`RestError`] when the CA's file cannot be used.
    pub fn new(url: &str, ca: &Path, token: Option<&str>) -> Result<Self, RestError> {
        Self::with(url, anonymous_client_config(ca)?, token)
    }

    /// A client that shows a certificate.
    ///
    /// # Errors
    /// [`RestError`] when no client can be made of it.
    pub fn with_identity(url: &str, identity: &Identity) -> Result<Self, RestError> {
        Self::with(url, rustls::ClientConfig::clone(&identity.client_config()), None)
    }

    /// A service's client that acts as the holder of `token`.
    ///
    /// # Errors
    /// [`RestError`] if the URL or the token is unusable.
    pub fn on_behalf_of(url: &str, identity: &Identity, token: &str) -> Result<Self, RestError> {
        let tls = rustls::ClientConfig::clone(&identity.client_config());
        Self::with(url, tls, Some(token))
    }

    pub(crate) fn with(url: &str, tls: rustls::ClientConfig, token: Option<&str>) -> Result<Self, RestError> {
        let rest = RestClient::new(KINDLING, url, tls, token, CALL_TIMEOUT)?.with_tolerance(crate::TOLERANCE);
        Ok(Self {
            rest,
            releases: "/v1/releases".to_owned(),
        })
    }

    /// The same client, whose mutations carry this idempotency key.
    #[must_use]
    pub fn with_idempotency_key(mut self, key: &str) -> Self {
        self.rest = self.rest.with_idempotency_key(key);
        self
    }

    /// The authority's certificate, PEM. Whoever does not trust the server yet asks [`crate::authority()`].
    pub(crate) async fn authority(&self) -> Result<String, RestError> {
        self.rest
            .text(self.rest.request(Method::GET, "/v1/authority"))
            .await
    }

    /// Makes a token for one machine.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn create_token(&self, new: &NewToken) -> Result<MadeToken, RestError> {
        self.rest
            .json(self.rest.request(Method::POST, "/v1/tokens").json(new))
            .await
    }

    /// Creates a join token that may be limited to some roles.
    ///
    /// # Errors
    /// [`RestError`]; servers of the first release refuse roles.
    pub async fn create_join_token(&self, request: &TokenRequest) -> Result<MadeToken, RestError> {
        self.rest
            .json(self.rest.request(Method::POST, "/v1/tokens").json(request))
            .await
    }

    /// The roles and certificates that a token grants. The token stays unused.
    ///
    /// # Errors
    /// [`RestError`]; not found on servers of the first release.
    pub async fn join_plan(&self, request: &JoinPlanRequest) -> Result<JoinPlan, RestError> {
        self.rest
            .strict_json(self.rest.request(Method::POST, "/v1/join/plan").json(request))
            .await
    }

    /// Asks for this machine's certificates. The same request again gets the same answer.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn join(&self, request: &JoinRequest) -> Result<JoinAnswer, RestError> {
        self.rest
            .strict_json(self.rest.request(Method::POST, "/v1/join").json(request))
            .await
    }

    /// The seal key of the service whose certificate this client shows.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn seal_key(&self) -> Result<SealKey, RestError> {
        self.rest
            .strict_json(self.rest.request(Method::GET, "/v1/seal-key"))
            .await
    }

    /// The machines.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn machines(&self) -> Result<MachineList, RestError> {
        self.rest
            .json(self.rest.request(Method::GET, "/v1/machines"))
            .await
    }

    /// The machines with their roles.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn machine_details(&self) -> Result<Vec<MachineDetails>, RestError> {
        let page: MachinePage = self
            .rest
            .json(self.rest.request(Method::GET, "/v1/machines"))
            .await?;
        Ok(page.machines)
    }

    /// Takes a machine out of the cluster, for ever: its certificates are refused from then on.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn remove_machine(&self, node: &Name) -> Result<(), RestError> {
        let path = format!("/v1/machines/{node}");
        self.rest
            .body(self.rest.request(Method::DELETE, &path))
            .await
            .map(drop)
    }
}
