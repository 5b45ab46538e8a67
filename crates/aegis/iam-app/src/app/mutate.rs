//! The one way in which rights change.
//!
//! ```text
//!  read the policy's revision ── wait until the snapshot has it ── check and plan over the snapshot
//!        ^                                                                   │
//!        └────────────── somebody else changed the policy ── commit, guarded by that revision
//! ```
//!
//! The commit carries the change, the policy's new generation and the audit record. Since the guard holds, the check
//! was made against exactly the state that the change applies to: two administrators cannot combine two allowed
//! changes into one that neither may make.

use std::time::Duration;

use chainfire_client::Retry;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::records::{POLICY_KEY, PolicyRecord};
use iam_client::{OpContext, Snapshot};

use super::{Acting, Aegis};
use crate::store::records::VERSION;
use crate::store::{Commit, StoreError};

/// Most tries of one change before the caller is told to retry.
const MAX_TRIES: u32 = 16;
/// Longest wait for the changes before, which this server makes one after another.
const TURN: Duration = Duration::from_secs(10);
/// Longest wait for the snapshot to show what was written.
pub(super) const CATCH_UP: Duration = Duration::from_secs(5);

/// A value with the revision of the store at which it became true.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revised<T> {
    /// The value.
    pub value: T,
    /// The revision.
    pub revision: i64,
}

/// What a change writes and what its audit record says.
pub(crate) struct Plan<T> {
    pub(crate) value: T,
    pub(crate) commit: Commit,
    pub(crate) action: &'static str,
    pub(crate) target: String,
    pub(crate) detail: String,
}

impl Aegis {
    /// Runs a change. `plan` checks and plans over the snapshot; it is called again when somebody else was faster.
    pub(crate) async fn mutate<T, P>(&self, context: &OpContext, plan: P) -> Result<Revised<T>, ApiError>
    where
        P: Fn(&Snapshot) -> Result<Plan<T>, ApiError> + Send + Sync,
        T: Send,
    {
        // Asked for after each plan: the checks that it made are grounds of the change.
        self.mutate_by(|| Acting::of(context), plan).await
    }

    pub(crate) async fn mutate_as<T, P>(&self, by: &Acting, plan: P) -> Result<Revised<T>, ApiError>
    where
        P: Fn(&Snapshot) -> Result<Plan<T>, ApiError> + Send + Sync,
        T: Send,
    {
        self.mutate_by(|| by.clone(), plan).await
    }

    async fn mutate_by<T, P, A>(&self, by: A, plan: P) -> Result<Revised<T>, ApiError>
    where
        A: Fn() -> Acting + Send + Sync,
        P: Fn(&Snapshot) -> Result<Plan<T>, ApiError> + Send + Sync,
        T: Send,
    {
        // Changes of one server would only take the guard from one another.
        let turn = tokio::time::timeout(TURN, self.inner.turn.lock()).await;
        let _turn = turn.map_err(|_| StoreError::Busy)?;
        let mut retry = Retry::with_limit(MAX_TRIES);
        while retry.attempt().await.is_ok() {
            let (generation, at) = self.policy().await?;
            self.inner.authorizer.at_least(at, CATCH_UP).await?;
            let Plan {
                value,
                commit,
                action,
                target,
                detail,
            } = plan(&self.inner.authorizer.snapshot())?;
            let by = by();
            match self
                .commit_stages(commit, (generation, at), &by, (action, &target, &detail))
                .await
            {
                Ok(revision) => {
                    self.inner.metrics.changed(action);
                    tracing::info!(actor = by.name, action, target, "the policy changed");
                    // So that whoever asks this replica next sees it; a timeout here takes nothing back.
                    let _seen = self.inner.authorizer.at_least(revision, CATCH_UP).await;
                    return Ok(Revised { value, revision });
                }
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
        Err(ApiError::new(ErrorKind::Conflict, "too many concurrent policy changes").hint("retry"))
    }

    /// Commits the stages of a change, then the change. Each is guarded by the one before, so the check holds for all.
    #[hearth_service::boxed]
    async fn commit_stages(
        &self,
        mut commit: Commit,
        policy: (u64, i64),
        by: &Acting,
        audit: (&str, &str, &str),
    ) -> Result<i64, StoreError> {
        let (generation, mut at) = policy;
        let (action, target, detail) = audit;
        let mut stages = std::mem::take(&mut commit.staged);
        let last = stages.pop().unwrap_or_default();
        for stage in &mut stages {
            stage.guards.clone_from(&commit.guards);
        }
        stages.push(commit.and(last));
        for (generation, stage) in (generation + 1..).zip(stages) {
            let next = PolicyRecord {
                v: VERSION,
                generation,
            };
            let stage = stage.guard(POLICY_KEY, at).put(POLICY_KEY, &next);
            at = self.commit(stage.audit(by, action, target, detail)).await?;
        }
        Ok(at)
    }

    /// Makes a commit count as a policy change, which wakes every server. For writes that are not planned over the snapshot;
    /// the caller retries after a conflict.
    pub(super) async fn announced(&self, commit: Commit) -> Result<Commit, StoreError> {
        let (generation, at) = self.policy().await?;
        let next = PolicyRecord {
            v: VERSION,
            generation: generation + 1,
        };
        Ok(commit.guard(POLICY_KEY, at).put(POLICY_KEY, &next))
    }

    /// Waits until the snapshot has every change that was acknowledged before.
    pub(crate) async fn catch_up(&self) -> Result<(), ApiError> {
        let (_, revision) = self.policy().await?;
        Ok(self.inner.authorizer.at_least(revision, CATCH_UP).await?)
    }

    /// The policy's generation and the revision of its last change; zeros before the first start.
    pub(crate) async fn policy(&self) -> Result<(u64, i64), StoreError> {
        read_policy(self.store()).await
    }
}

pub(crate) async fn read_policy(store: &crate::store::Store) -> Result<(u64, i64), StoreError> {
    match store.get(POLICY_KEY).await? {
        None => Ok((0, 0)),
        Some(stored) => Ok((stored.read::<PolicyRecord>()?.generation, stored.mod_revision)),
    }
}
