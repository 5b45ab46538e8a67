//! Client configuration. Other services embed it as their `[chainfire_client]` table.

use serde::{Deserialize, Serialize};

/// Addresses of the Chainfire members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientConfig {
    /// `host:port` of each member's client port. One is sufficient, but list all so that the client can fail
    /// over when a member is down.
    pub endpoints: Vec<String>,
}

impl ClientConfig {
    pub fn new<I, S>(endpoints: I) -> ClientConfig
    where
        I: IntoIterator<Item = S>,
        S: Into<String>,
    {
        ClientConfig {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
        }
    }
}
