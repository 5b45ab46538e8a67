//! Deferred deletions: markers for resources that are to be deleted once nothing uses them.
//!
//! An older server ignores the markers, so it leaves the resources in place.

use chainfire_client::Op;
use hearth_types::{Name, ProjectId};
use serde::{Deserialize, Serialize};

use super::codec::{Record, Stored, VERSION, encode};
use super::error::StoreError;
use super::store::Store;
use super::write_set::{WriteSet, unchanged};

pub const SECURITY_GROUPS: &str = "/plasmavmc/v1/deferred/securitygroups/";
pub const NETWORKS: &str = "/plasmavmc/v1/deferred/networks/";
pub const PLACEMENT_GROUPS: &str = "/plasmavmc/v1/deferred/groups/";
pub const IMAGES: &str = "/plasmavmc/v1/deferred/images/";

/// Marks one resource for deletion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeferredDeletion {
    version: u32,
    /// `None` for a public image.
    pub project: Option<ProjectId>,
    pub name: Name,
    /// The resource's creation time, which distinguishes it from a later resource with the same name.
    pub created_at_ms: i64,
}

impl Record for DeferredDeletion {}

/// Returns the key prefix of a project's markers, or of those for public images if `project` is `None`.
///
/// Here and in the rest of this module, `kind` is one of the prefixes above.
pub fn prefix(kind: &str, project: Option<ProjectId>) -> String {
    project.map_or_else(|| format!("{kind}public/"), |project| format!("{kind}{project}/"))
}

impl DeferredDeletion {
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

    /// Returns the write that cancels the deletion.
    pub fn cancel(&self, kind: &str) -> Op {
        Op::delete(self.key(kind))
    }
}

/// Returns the writes that remove a marker. They fail if it has been cancelled or rewritten since it was read.
pub fn completion(kind: &str, marker: &Stored<DeferredDeletion>) -> WriteSet {
    let key = marker.value.key(kind);
    WriteSet {
        guards: vec![unchanged(&key, marker.revision)],
        writes: vec![Op::delete(key)],
    }
}

impl Store {
    /// Returns the markers of one project or, with `None`, of all projects, ordered by project.
    pub async fn deferred_deletions(
        &self,
        kind: &str,
        project: Option<ProjectId>,
    ) -> Result<Vec<Stored<DeferredDeletion>>, StoreError> {
        let prefix = project.map_or_else(|| kind.to_owned(), |_| prefix(kind, project));
        self.list_all(&prefix).await
    }

    /// Returns whether exactly this marker is stored. A marker for an earlier resource with the same name
    /// does not count.
    pub async fn is_deferred(&self, kind: &str, marker: &DeferredDeletion) -> Result<bool, StoreError> {
        let stored = self.get::<DeferredDeletion>(&marker.key(kind)).await?;
        Ok(stored.is_some_and(|stored| stored.value == *marker))
    }

    /// Removes a marker after its resource has been deleted. Does nothing if the marker has been rewritten
    /// since it was read.
    pub async fn remove_deferred(
        &self,
        kind: &str,
        marker: &Stored<DeferredDeletion>,
    ) -> Result<(), StoreError> {
        self.commit("completing a deferred deletion", completion(kind, marker))
            .await
            .map(drop)
    }
}
