//! The single write path for changes to the authorization policy.
//!
//! The *snapshot* is this server's copy of the policy, which can lag behind the store.
//!
//! ```text
//!  read the policy's revision ── wait until the snapshot has it ── authorize and plan on the snapshot
//!        ^                                                                   │
//!        └───────────── conflict: the policy has changed ─── commit, guarded by that revision
//! ```
//!
//! One transaction writes the change, the policy's new generation and the audit record. It succeeds only if
//! the policy is still at the revision that was read, so the change was authorized against exactly the state
//! that it modifies. Two administrators therefore cannot combine two allowed changes into one that neither
//! may make.
//!
//! Besides the errors that it documents, every operation on this path can fail with 403 (permission denied),
//! 409 (too many conflicts) or 503 (store unavailable).

use std::time::Duration;

use chainfire_client::Retry;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::records::{POLICY_KEY, PolicyRecord};
use iam_client::{OpContext, Snapshot};

use crate::aegis::Aegis;
use crate::audit_log::Audited;
use crate::audit_log::actor::AuditActor;
use crate::store::records::VERSION;
use crate::store::{Commit, Store, StoreError};

/// Maximum number of attempts for one change before the caller gets a conflict error.
const MAX_COMMIT_ATTEMPTS: u32 = 16;
/// Maximum time to wait for this server's earlier changes, which run one at a time.
const POLICY_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait for the snapshot to reach a revision.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of a write, with the store revision at which it was committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WithRevision<T> {
    pub value: T,
    pub revision: i64,
}

/// A planned change: the value to return, the writes, and the fields of the audit record.
pub(crate) struct Plan<T> {
    pub(crate) value: T,
    pub(crate) commit: Commit,
    pub(crate) action: &'static str,
    pub(crate) target: String,
    pub(crate) detail: String,
}

/// The version of the stored policy. Both numbers are 0 before the cluster's first start.
#[derive(Clone, Copy, Default)]
pub(crate) struct PolicyVersion {
    /// Counts the policy's changes.
    pub(crate) generation: u64,
    /// The store revision of the last change.
    pub(crate) revision: i64,
}

impl Aegis {
    /// Applies a policy change. `plan` authorizes and plans the change on a snapshot, and is called again
    /// after a conflict with another writer.
    pub(crate) async fn mutate<T, P>(&self, context: &OpContext, plan: P) -> Result<WithRevision<T>, ApiError>
    where
        P: Fn(&Snapshot) -> Result<Plan<T>, ApiError> + Send + Sync,
        T: Send,
    {
        // Build the actor after each plan, because the audit record lists the permission checks that the plan
        // made.
        self.mutate_with_retry(|| AuditActor::from_context(context), plan)
            .await
    }

    /// Like [`Self::mutate`], with an explicit actor for the audit record.
    pub(crate) async fn mutate_as<T, P>(
        &self,
        actor: &AuditActor,
        plan: P,
    ) -> Result<WithRevision<T>, ApiError>
    where
        P: Fn(&Snapshot) -> Result<Plan<T>, ApiError> + Send + Sync,
        T: Send,
    {
        self.mutate_with_retry(|| actor.clone(), plan).await
    }

    async fn mutate_with_retry<T, P, A>(&self, build_actor: A, plan: P) -> Result<WithRevision<T>, ApiError>
    where
        A: Fn() -> AuditActor + Send + Sync,
        P: Fn(&Snapshot) -> Result<Plan<T>, ApiError> + Send + Sync,
        T: Send,
    {
        // Serialise this server's changes, which would otherwise only conflict with each other.
        let lock_result = tokio::time::timeout(POLICY_LOCK_TIMEOUT, self.inner.policy_lock.lock()).await;
        let _guard = lock_result.map_err(|_| StoreError::Busy)?;
        let mut retry = Retry::with_limit(MAX_COMMIT_ATTEMPTS);
        while retry.attempt().await.is_ok() {
            let version = self.policy_version().await?;
            self.inner
                .authorizer
                .wait_for_revision(version.revision, CATCH_UP_TIMEOUT)
                .await?;
            let Plan {
                value,
                commit,
                action,
                target,
                detail,
            } = plan(&self.inner.authorizer.snapshot())?;
            let audit_actor = build_actor();
            let audit = |stage: Commit| stage.audit(&audit_actor, action, &target, &detail);
            match self.commit_stages(commit, version, &audit).await {
                Ok(revision) => {
                    self.inner.metrics.record_policy_change(action);
                    tracing::info!(actor = audit_actor.name, action, target, "the policy changed");
                    // Wait so that the next request to this replica sees the change. A timeout is ignored,
                    // because the change is already committed.
                    let _caught_up = self
                        .inner
                        .authorizer
                        .wait_for_revision(revision, CATCH_UP_TIMEOUT)
                        .await;
                    return Ok(WithRevision { value, revision });
                }
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(ApiError::new(ErrorKind::Conflict, "too many concurrent policy changes").hint("retry"))
    }

    /// Commits a change, and returns the revision of its last transaction.
    ///
    /// A change that is too large for one transaction has further writes in `commit.staged`, its *stages*.
    /// They are committed first, one transaction each. Each transaction requires the policy revision that the
    /// previous transaction wrote, so no other change can intervene unnoticed. A crash or conflict leaves the
    /// earlier stages applied.
    #[hearth_service::boxed]
    async fn commit_stages(
        &self,
        mut commit: Commit,
        version: PolicyVersion,
        audit: &(dyn Fn(Commit) -> Audited + Sync),
    ) -> Result<i64, StoreError> {
        // The last stage, if there is any, is merged into the main commit. The stages before it get a copy of
        // the main commit's guards.
        let mut stages = std::mem::take(&mut commit.staged);
        let last_stage = stages.pop().unwrap_or_default();
        for stage in &mut stages {
            stage.guards.clone_from(&commit.guards);
        }
        stages.push(commit.and(last_stage));

        let mut revision = version.revision;
        for (generation, stage) in (version.generation + 1..).zip(stages) {
            let next = PolicyRecord {
                v: VERSION,
                generation,
            };
            let stage = stage.guard(POLICY_KEY, revision).put(POLICY_KEY, &next);
            revision = self.commit(audit(stage)).await?;
        }
        Ok(revision)
    }

    /// Turns a commit into a policy change, which notifies every server. This is for writes that are not
    /// planned on the snapshot; the caller must retry after a conflict.
    pub(crate) async fn with_policy_bump(&self, commit: Commit) -> Result<Commit, StoreError> {
        let PolicyVersion { generation, revision } = self.policy_version().await?;
        let next = PolicyRecord {
            v: VERSION,
            generation: generation + 1,
        };
        Ok(commit.guard(POLICY_KEY, revision).put(POLICY_KEY, &next))
    }

    /// Waits until the snapshot contains every change that was acknowledged before this call.
    pub(crate) async fn catch_up(&self) -> Result<(), ApiError> {
        let revision = self.policy_version().await?.revision;
        Ok(self
            .inner
            .authorizer
            .wait_for_revision(revision, CATCH_UP_TIMEOUT)
            .await?)
    }

    pub(crate) async fn policy_version(&self) -> Result<PolicyVersion, StoreError> {
        read_policy_version(self.store()).await
    }
}

pub(crate) async fn read_policy_version(store: &Store) -> Result<PolicyVersion, StoreError> {
    match store.get(POLICY_KEY).await? {
        None => Ok(PolicyVersion::default()),
        Some(stored) => Ok(PolicyVersion {
            generation: stored.read::<PolicyRecord>()?.generation,
            revision: stored.mod_revision,
        }),
    }
}
