//! Stores the labels of projects and service accounts.
//!
//! They decide no permission, so they are records of their own, outside the policy that every service holds in
//! memory. Their keys have IDs, which are never reused.

use std::collections::BTreeMap;

use chainfire_client::Retry;
use hearth_api::labels::{self, LabelPatch};
use hearth_service::error::ApiError;
use hearth_types::{Labels, PrincipalId, ProjectId};
use serde::{Deserialize, Serialize};

use crate::aegis::Aegis;
use crate::store::records::VERSION;
use crate::store::{ABSENT_REVISION, Commit, StoreError};

pub(crate) const PROJECT_LABELS: &str = "/aegis/v1/secret/labels/projects/";

#[derive(Serialize, Deserialize)]
struct LabelsRecord {
    v: u32,
    labels: Labels,
}

pub(crate) fn project_labels_key(project: ProjectId) -> String {
    format!("{PROJECT_LABELS}{project}")
}

pub(crate) fn account_labels_prefix(project: ProjectId) -> String {
    format!("/aegis/v1/secret/labels/service-accounts/{project}/")
}

pub(crate) fn account_labels_key(project: ProjectId, account: PrincipalId) -> String {
    format!("{}{account}", account_labels_prefix(project))
}

impl Commit {
    /// Stores labels under a key that has none yet. An empty set needs no record.
    pub(crate) fn put_labels(self, key: String, labels: &Labels) -> Self {
        if labels.is_empty() {
            return self;
        }
        let record = LabelsRecord {
            v: VERSION,
            labels: labels.clone(),
        };
        self.put(key, &record)
    }
}

impl Aegis {
    /// Returns the labels under `key`, and the revision of their record.
    pub(crate) async fn labels_at(&self, key: &str) -> Result<(Labels, i64), StoreError> {
        match self.store().get(key).await? {
            Some(stored) => Ok((stored.read::<LabelsRecord>()?.labels, stored.mod_revision)),
            None => Ok((Labels::default(), ABSENT_REVISION)),
        }
    }

    /// Returns all labels under `prefix`, by their keys.
    pub(crate) async fn labels_under(&self, prefix: &str) -> Result<BTreeMap<String, Labels>, StoreError> {
        let mut all = BTreeMap::new();
        for stored in self.store().list(prefix).await? {
            let record: LabelsRecord = stored.read()?;
            all.insert(stored.key, record.labels);
        }
        Ok(all)
    }

    /// Applies `patch` to the labels under `key`, and returns the result.
    pub(crate) async fn patch_labels(&self, key: &str, patch: &LabelPatch) -> Result<Labels, ApiError> {
        let mut retry = Retry::new();
        while retry.attempt().await.is_ok() {
            let (current, revision) = self.labels_at(key).await?;
            let new = labels::patched(&current, patch)?;
            if new == current {
                return Ok(new);
            }
            let unchanged = Commit::default().guard(key, revision);
            let commit = if new.is_empty() {
                unchanged.delete(key)
            } else {
                unchanged.put_labels(key.to_owned(), &new)
            };
            match self.store().commit(commit).await {
                Ok(_) => return Ok(new),
                Err(StoreError::Conflict) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(StoreError::Busy.into())
    }
}
