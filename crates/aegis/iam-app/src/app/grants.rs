//! The grants behind database certificates: who obtained them, with which credential, for which project.
//!
//! FlareDB's stores do not read the policy, so every Aegis server tells those on its node which grants no longer hold
//! (`hearth_service::grants`). All certificates of one credential and project share a grant.

use std::time::Duration;

use chainfire_client::Retry;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::ProjectId;
use iam_authz::{Asker, holds_outright};
use iam_client::{Actor, Delegation, Node, Subject};
use serde::{Deserialize, Serialize};

use super::revocation::source_id;
use super::{Aegis, ms, now_ms};
use crate::store::records::VERSION;
use crate::store::{Commit, StoreError};

/// By project and ID.
pub(super) const GRANTS: &str = "/aegis/v1/secret/certificate-grants/";
/// What a database certificate allows.
pub(super) const DATABASE_ACTIONS: [&str; 2] = ["db.key.read", "db.key.write"];
const MAX_GRANTS_PER_PROJECT: usize = 1000;

#[derive(Serialize, Deserialize)]
pub(super) struct GrantRecord {
    v: u32,
    owner: Subject,
    delegation: Delegation,
    project: Option<ProjectId>,
    /// When its last certificate expires.
    pub(super) end_ms: u64,
}

impl Aegis {
    /// Records the grant for a new certificate and returns its ID.
    pub(super) async fn record_grant(
        &self,
        actor: &Actor,
        project: Option<ProjectId>,
        lifetime: Duration,
    ) -> Result<String, ApiError> {
        let (_turn, mut retry) = (self.inner.turn.lock().await, Retry::new());
        loop {
            retry.attempt().await?;
            let (id, commit) = self.plan_grant(actor, project, lifetime).await?;
            // Announced, because the caller's credential may have been revoked since it was checked.
            match self.store().commit(self.announced(commit).await?).await {
                Ok(_) => return Ok(id),
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
    }

    async fn plan_grant(
        &self,
        actor: &Actor,
        project: Option<ProjectId>,
        lifetime: Duration,
    ) -> Result<(String, Commit), ApiError> {
        let (owner, delegation) = (actor.subject().clone(), self.authorizer().delegation_of(actor));
        let id = source_id(&serde_json::json!([owner, delegation, project]).to_string()).to_string();
        let prefix = format!(
            "{GRANTS}{}/",
            project.map_or_else(|| "root".to_owned(), |id| id.to_string())
        );
        let (key, siblings) = (format!("{prefix}{id}"), self.store().list(&prefix).await?);
        let (revision, end_ms) = match siblings.iter().find(|stored| stored.key == key) {
            Some(stored) => (stored.mod_revision, stored.read::<GrantRecord>()?.end_ms),
            None if siblings.len() < MAX_GRANTS_PER_PROJECT => (0, 0),
            None => {
                let message = format!(
                    "{MAX_GRANTS_PER_PROJECT} users and API keys already have unexpired database certificates in this project"
                );
                return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                    .hint("use one of them, or wait until their certificates expire"));
            }
        };
        let record = GrantRecord {
            v: VERSION,
            owner,
            delegation,
            project,
            end_ms: end_ms.max(now_ms() + ms(lifetime)),
        };
        Ok((id, Commit::default().guard(&key, revision).put(&key, &record)))
    }

    fn grant_holds(&self, grant: &GrantRecord) -> bool {
        let Ok(actor) = self
            .authorizer()
            .last_known_delegate(&grant.owner, &grant.delegation)
        else {
            return false;
        };
        let (snapshot, node) = (
            self.authorizer().snapshot(),
            grant.project.map_or(Node::Root, Node::Project),
        );
        let asker = Asker {
            subject: actor.subject(),
            context: actor.context(),
        };
        grant
            .project
            .is_none_or(|id| snapshot.world().project(id).is_some())
            && DATABASE_ACTIONS
                .into_iter()
                .all(|action| holds_outright(snapshot.world(), &asker, action, node).is_ok())
    }

    /// The IDs of the grants whose credential is revoked or whose owner has lost access. Only a policy change adds one.
    ///
    /// # Errors
    /// When the store is unavailable.
    pub async fn revoked_grants(&self) -> Result<Vec<String>, ApiError> {
        let mut grants = self.store().list(GRANTS).await?;
        if !grants.is_empty() {
            // A grant may be newer than the snapshot.
            self.catch_up().await?;
        }
        grants.retain(|stored| !stored.read().is_ok_and(|grant| self.grant_holds(&grant)));
        Ok(grants
            .iter()
            .filter_map(|stored| Some(stored.key.rsplit_once('/')?.1.to_owned()))
            .collect())
    }
}
