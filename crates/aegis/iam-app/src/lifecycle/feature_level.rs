//! Raises the cluster's feature level once every process runs a build that supports it.
//! This *finalizes* an upgrade: older builds refuse to start from then on.
//!
//! Each process reports which CAs it trusts, in a [`CertificateHolderRecord`]. It reports its build's level
//! as an extra entry in that list, because the previous release of Aegis overwrites the list too. That
//! release would leave a separate field untouched. A node that was rolled back would then still appear to be
//! upgraded, and the upgrade could be finalized without it.

use feature_tables::FeatureLevel;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::feature_level::{FeatureLevelRecord, FeatureLevelStatus, FinalizeRequest, KEY};
use iam_client::{OpContext, ResourceRef};

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::policy::checks::check_unless_service;
use crate::store::trust_records::{CERTIFICATE_HOLDERS, CertificateHolderRecord};
use crate::store::{ABSENT_REVISION, Commit, Store, StoreError};
use crate::trust::authorities::MAX_EVICTED_PROCESSES;

/// The permission that finalizing requires, and the action in its audit record.
const FINALIZE_ACTION: &str = "vmc.node.update";
/// Maximum number of processes listed in an error message.
const MAX_LISTED_PROCESSES: usize = 10;

/// The cluster's feature level, with the store revision of its record.
pub(crate) struct StoredLevel {
    pub(crate) level: FeatureLevel,
    revision: i64,
}

impl StoredLevel {
    pub(crate) async fn read(store: &Store) -> Result<Self, StoreError> {
        let stored = store.get(KEY).await?;
        let record = stored.as_ref().map(|stored| stored.read()).transpose()?;
        Ok(Self {
            level: FeatureLevelRecord::level_of(record),
            revision: stored.map_or(ABSENT_REVISION, |stored| stored.mod_revision),
        })
    }
}

fn is_outdated(process: &CertificateHolderRecord) -> bool {
    FeatureLevel::from_labels(process.trusted.iter().map(String::as_str)) < FeatureLevel::NEWEST
}

impl Aegis {
    /// Returns the progress of an upgrade. Services may read it for health checks.
    pub async fn feature_level(&self, context: &OpContext) -> Result<FeatureLevelStatus, ApiError> {
        check_unless_service(context, "vmc.node.list")?;
        self.feature_level_status().await
    }

    /// Raises the cluster's level to that of this build. The request is idempotent.
    ///
    /// # Errors
    /// 412 while a process is outdated, unless the request is forced.
    pub async fn finalize_upgrade(
        &self,
        context: &OpContext,
        request: &FinalizeRequest,
    ) -> Result<FeatureLevelStatus, ApiError> {
        context.check(FINALIZE_ACTION, &ResourceRef::Root)?;
        let stored = StoredLevel::read(self.store()).await?;
        let outdated = self.processes_where(is_outdated).await?;
        if !outdated.is_empty() && !request.force {
            return Err(outdated_error(&outdated));
        }
        let needs_raise = stored.level < FeatureLevel::NEWEST;
        if !needs_raise && outdated.is_empty() {
            return self.feature_level_status().await;
        }

        // The guard keeps a slow request from lowering the level that a newer server has set meanwhile.
        let mut commit = Commit::default().guard(KEY, stored.revision);
        if needs_raise {
            commit = commit.put(KEY, &FeatureLevelRecord::NEWEST);
        }
        // Only a forced request gets here with outdated processes, and it deletes their reports. A process
        // that is still running will report again, and `hearth status` then names that process.
        for process in outdated.iter().take(MAX_EVICTED_PROCESSES) {
            commit = commit.delete(format!("{CERTIFICATE_HOLDERS}{process}"));
        }
        let detail = format!("level {}", FeatureLevel::NEWEST);
        let audited = commit.audit(
            &AuditActor::from_context(context),
            FINALIZE_ACTION,
            "feature-level",
            &detail,
        );
        self.commit(audited).await?;
        self.feature_level_status().await
    }

    async fn feature_level_status(&self) -> Result<FeatureLevelStatus, ApiError> {
        let mut status = FeatureLevelStatus::default();
        status.level = StoredLevel::read(self.store()).await?.level.0;
        status.newest = FeatureLevel::NEWEST.0;
        status.outdated = self.processes_where(is_outdated).await?;
        Ok(status)
    }
}

fn outdated_error(outdated: &[String]) -> ApiError {
    let names = hearth_text::format::list(outdated, MAX_LISTED_PROCESSES);
    ApiError::new(
        ErrorKind::FailedPrecondition,
        format!("cannot finalize the upgrade, because these processes last ran an older build: {names}"),
    )
    .hint("upgrade and start their machines, or remove them; --force ignores processes that will never run again")
}
