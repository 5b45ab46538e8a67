//! What a compute-only node asks of the control plane. The call needs the node's certificate.

use std::time::Duration;

use hearth_service::rest::RestError;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::KindlingClient;
use crate::types::Neighbour;

/// A node that hangs must be noticed quickly.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The cluster's membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Membership {
    /// The control-plane nodes.
    pub control_plane: Vec<Neighbour>,
    /// Machine names whose certificates are revoked.
    pub revoked: Vec<String>,
}

impl KindlingClient {
    /// The control-plane nodes and the revoked machines.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn membership(&self) -> Result<Membership, RestError> {
        let request = self.rest.request(Method::GET, "/v1/membership");
        self.rest.json(request.timeout(CALL_TIMEOUT)).await
    }
}
