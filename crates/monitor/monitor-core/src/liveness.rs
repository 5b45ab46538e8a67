//! The result of a liveness check, which tests only that every machine and process responds.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The machines and processes that did not respond in time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LivenessReport {
    /// Empty if all of them responded.
    pub unresponsive: Vec<Unresponsive>,
}

/// A machine or process that did not respond in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Unresponsive {
    /// Node name.
    pub node: String,
    /// Name of the process. Null if the node's monitor did not respond, as when the machine is down.
    pub process: Option<String>,
}

impl FromIterator<Unresponsive> for LivenessReport {
    fn from_iter<I: IntoIterator<Item = Unresponsive>>(items: I) -> Self {
        Self {
            unresponsive: items.into_iter().collect(),
        }
    }
}

impl Unresponsive {
    /// Creates an entry for one process of a node, or for the whole machine if `process` is `None`.
    #[must_use]
    pub fn new(node: &str, process: Option<&str>) -> Self {
        Self {
            node: node.to_owned(),
            process: process.map(str::to_owned),
        }
    }
}
