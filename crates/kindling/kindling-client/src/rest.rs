//! The typed client of Kindling's REST API.
//!
//! `json` tolerates values from newer releases in a response. The calls whose responses a machine acts on use
//! `strict_json`, which rejects them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hearth_service::rest::{RestClient, RestError, Server, TokenRenewal};
use hearth_service::tls::{Identity, anonymous_client_config};
use hearth_types::Name;
use reqwest::Method;

use crate::types::{
    CreatedJoinToken, JoinPlan, JoinPlanDetails, JoinPlanRequest, JoinRequest, JoinResponse, MachineDetails,
    MachineList, MachinePage, NewToken, SealKey, TokenRequest,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const KINDLING: Server = Server {
    name: "Kindling",
    hint: "check the network, and that the cluster was created with `hearth up --address`",
};

/// A client of one Kindling server.
#[derive(Clone, Debug)]
pub struct KindlingClient {
    pub(crate) rest: RestClient,
    /// The API path of the releases that this client manages: those of the server's own machine, or of the
    /// node that [`Self::for_node`] has selected.
    pub(crate) releases_path: String,
}

impl KindlingClient {
    /// Creates a client of the server at `url` (such as `https://10.0.0.1:8445`) that trusts the CA in the
    /// file `ca`. With a `token`, requests are authenticated by it.
    pub fn new(url: &str, ca: &Path, token: Option<&str>) -> Result<Self, RestError> {
        Self::with_tls(url, anonymous_client_config(ca)?, token)
    }

    /// Creates a client that authenticates with the certificate of `identity`.
    pub fn with_identity(url: &str, identity: &Identity) -> Result<Self, RestError> {
        Self::with_tls(url, rustls::ClientConfig::clone(&identity.client_config()), None)
    }

    /// Creates a client with which a service acts on behalf of the holder of `token`.
    pub fn on_behalf_of(url: &str, identity: &Identity, token: &str) -> Result<Self, RestError> {
        let tls = rustls::ClientConfig::clone(&identity.client_config());
        Self::with_tls(url, tls, Some(token))
    }

    /// Creates a client with its own TLS configuration.
    pub fn with_tls(url: &str, tls: rustls::ClientConfig, token: Option<&str>) -> Result<Self, RestError> {
        let rest = RestClient::new(KINDLING, url, tls, token, CALL_TIMEOUT)?.with_tolerance(crate::TOLERANCE);
        Ok(Self {
            rest,
            releases_path: "/v1/releases".to_owned(),
        })
    }

    /// Returns a client that repeats a request once if `renewal` replaces its rejected token.
    #[must_use]
    pub fn with_token_renewal(mut self, renewal: Arc<dyn TokenRenewal>) -> Self {
        self.rest = self.rest.with_token_renewal(renewal);
        self
    }

    /// Sends `key` as the idempotency key of this client's mutating requests.
    #[must_use]
    pub fn with_idempotency_key(mut self, key: &str) -> Self {
        self.rest = self.rest.with_idempotency_key(key);
        self
    }

    /// Returns a client whose list methods ask for these filters and this order. They fail with
    /// `Unimplemented` if the server is too old to apply them.
    #[must_use]
    pub fn with_list_options(&self, options: hearth_types::ListOptions) -> Self {
        Self {
            rest: self.rest.with_list_options(options),
            ..self.clone()
        }
    }

    /// Returns the CA certificate in PEM format. A caller that does not trust the server yet must use
    /// [`crate::fetch_ca_certificate()`], which checks the hash.
    pub(crate) async fn authority(&self) -> Result<String, RestError> {
        self.rest
            .text(self.rest.request(Method::GET, "/v1/authority"))
            .await
    }

    /// Creates a join token for one machine with all roles. [`Self::create_join_token`] also takes roles.
    pub async fn create_token(&self, request: &NewToken) -> Result<CreatedJoinToken, RestError> {
        self.rest
            .json(self.rest.request(Method::POST, "/v1/tokens").json(request))
            .await
    }

    /// Creates a join token that may be limited to some roles.
    ///
    /// # Errors
    /// Servers of the first release refuse a request with roles.
    pub async fn create_join_token(&self, request: &TokenRequest) -> Result<CreatedJoinToken, RestError> {
        self.rest
            .json(self.rest.request(Method::POST, "/v1/tokens").json(request))
            .await
    }

    /// Returns the roles and certificates that a token grants, without consuming the token.
    ///
    /// # Errors
    /// Servers of the first release return "not found".
    pub async fn join_plan(&self, request: &JoinPlanRequest) -> Result<JoinPlan, RestError> {
        Ok(self.join_plan_details(request).await?.into())
    }

    /// Like [`Self::join_plan`], with the cluster's floating address.
    pub async fn join_plan_details(&self, request: &JoinPlanRequest) -> Result<JoinPlanDetails, RestError> {
        self.rest
            .strict_json(self.rest.request(Method::POST, "/v1/join/plan").json(request))
            .await
    }

    /// Joins the cluster and returns this machine's certificates. Repeating the same request returns the same
    /// response.
    pub async fn join(&self, request: &JoinRequest) -> Result<JoinResponse, RestError> {
        self.rest
            .strict_json(self.rest.request(Method::POST, "/v1/join").json(request))
            .await
    }

    /// Returns the seal key, with which a service encrypts its stored secrets. The client's certificate
    /// identifies the service.
    pub async fn seal_key(&self) -> Result<SealKey, RestError> {
        self.rest
            .strict_json(self.rest.request(Method::GET, "/v1/seal-key"))
            .await
    }

    /// Lists the cluster's machines.
    pub async fn machines(&self) -> Result<MachineList, RestError> {
        self.rest.json(self.rest.list_request("/v1/machines")).await
    }

    /// Lists the cluster's machines with their roles.
    pub async fn machine_details(&self) -> Result<Vec<MachineDetails>, RestError> {
        let page: MachinePage = self.rest.json(self.rest.list_request("/v1/machines")).await?;
        Ok(page.machines)
    }

    /// Permanently removes a machine from the cluster and revokes its certificates.
    pub async fn remove_machine(&self, node: &Name) -> Result<(), RestError> {
        let path = format!("/v1/machines/{node}");
        self.rest
            .body(self.rest.request(Method::DELETE, &path))
            .await
            .map(drop)
    }
}
