//! Deferred deletions: markers of security groups and images that are deleted once nothing uses them.
//!
//! An older server ignores the markers, so the resources stay.

use chainfire_client::Op;
use hearth_types::{Name, ProjectId};
use serde::{Deserialize, Serialize};

use crate::records::{Record, VERSION};
use crate::requests::WriteSet;
use crate::{Store, StoreError, Stored, encode, unchanged};

pub const SECURITY_GROUPS: &str = "/plasmavmc/v1/deferred/securitygroups/";
pub const IMAGES: &str = "/plasmavmc/v1/deferred/images/";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deferred {
    version: u32,
    /// `None` for a public image.
    pub project: Option<ProjectId>,
    pub name: Name,
    /// Tells the resource from a later one of its name.
    pub created_at_ms: i64,
}

impl Record for Deferred {}

/// The prefix of a project's markers below that of their `kind`.
pub fn prefix(kind: &str, project: Option<ProjectId>) -> String {
    project.map_or_else(|| format!("{kind}public/"), |project| format!("{kind}{project}/"))
}

impl Deferred {
    pub fn new(project: Option<ProjectId>, name: &Name, created_at_ms: i64) -> Self {
        Self {
            version: VERSION,
            project,
            name: name.clone(),
            created_at_ms,
        }
    }

    fn key(&self, kind: &str) -> String {
        prefix(kind, self.project) + self.name.as_str()
    }

    pub fn write(&self, kind: &str) -> Result<Op, StoreError> {
        encode(&self.key(kind), self)
    }
}

impl Store {
    pub async fn is_deferred(&self, kind: &str, marker: &Deferred) -> Result<bool, StoreError> {
        Ok(self
            .get::<Deferred>(&marker.key(kind))
            .await?
            .is_some_and(|found| found.value == *marker))
    }

    /// Removes a marker whose resource is gone.
    pub async fn remove_deferred(&self, kind: &str, marker: &Stored<Deferred>) -> Result<(), StoreError> {
        let key = marker.value.key(kind);
        let change = WriteSet {
            guards: vec![unchanged(&key, marker.revision)],
            writes: vec![Op::delete(key)],
        };
        self.commit("completing a deferred deletion", change)
            .await
            .map(drop)
    }
}
