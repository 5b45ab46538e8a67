//! The membership request that compute-only nodes send to the control plane. It requires the node's
//! certificate.

use std::time::Duration;

use hearth_service::rest::RestError;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::KindlingClient;
use crate::types::ControlPlaneNode;

/// Short, so that the caller quickly notices a control-plane node that hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster's membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Membership {
    /// The control-plane nodes.
    pub control_plane: Vec<ControlPlaneNode>,
    /// Machine names whose certificates are revoked.
    pub revoked: Vec<String>,
}

impl KindlingClient {
    /// Returns the control-plane nodes and the revoked machines.
    pub async fn membership(&self) -> Result<Membership, RestError> {
        let request = self.rest.request(Method::GET, "/v1/membership");
        self.rest.json(request.timeout(CALL_TIMEOUT)).await
    }
}
