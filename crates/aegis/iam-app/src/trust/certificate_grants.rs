//! Grants behind database certificates. A grant records who obtained a certificate, with which credential,
//! and for which project.
//!
//! The storage servers of FlareDB, the database service, do not read the authorization policy. So every Aegis
//! server tells those on its node which grants are revoked (`hearth_service::grants`). All certificates of
//! one credential and project share a grant.

use std::time::Duration;

use chainfire_client::Retry;
use hearth_service::clock::now_ms;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::ProjectId;
use iam_authz::{ChangeRequester, require_unconditional_permission};
use iam_client::{Actor, Delegation, Node, Subject};
use serde::{Deserialize, Serialize};

use crate::aegis::Aegis;
use crate::policy::revocations::source_id;
use crate::store::records::VERSION;
use crate::store::{Commit, StoreError};
use crate::time::duration_ms;

/// Key prefix of the grant records; the project and the grant ID follow it.
pub(crate) const GRANTS: &str = "/aegis/v1/secret/certificate-grants/";
/// The permissions that a database certificate confers.
pub(crate) const DATABASE_ACTIONS: [&str; 2] = ["db.key.read", "db.key.write"];
const MAX_GRANTS_PER_PROJECT: usize = 1000;
const MAX_GRANTS_PER_OWNER: usize = 100;
/// A grant outlives its certificate by this time. Certificates that are issued soon afterwards are then
/// covered without another write.
const HEADROOM_MS: u64 = 3_600_000;

#[derive(Serialize, Deserialize)]
pub(crate) struct GrantRecord {
    v: u32,
    owner: Subject,
    /// The credential that requested the certificates, so that it can be checked again later.
    delegation: Delegation,
    /// `None` for certificates that are not limited to a project.
    project: Option<ProjectId>,
    /// The time by which all certificates of this grant have expired.
    pub(crate) end_ms: u64,
}

impl Aegis {
    /// Records the grant for a new certificate and returns its ID.
    pub(crate) async fn record_grant(
        &self,
        actor: &Actor,
        project: Option<ProjectId>,
        lifetime: Duration,
    ) -> Result<String, ApiError> {
        let owner = actor.subject().clone();
        let delegation = self.authorizer().delegation_of(actor);
        // The ID is a hash, so the same credential and project always lead to the same grant.
        let grant_identity = serde_json::json!([owner, delegation, project]).to_string();
        let id = source_id(&grant_identity).to_string();
        let scope = project.map_or_else(|| "root".to_owned(), |project| project.to_string());
        let prefix = format!("{GRANTS}{scope}/");
        let key = format!("{prefix}{id}");
        let certificate_end_ms = now_ms() + duration_ms(lifetime);
        let record = GrantRecord {
            v: VERSION,
            owner,
            delegation,
            project,
            end_ms: certificate_end_ms + HEADROOM_MS,
        };

        let mut retry = Retry::new();
        loop {
            retry.attempt().await?;
            let commit = match self.store().get(&key).await? {
                Some(stored) => {
                    let existing: GrantRecord = stored.read()?;
                    if existing.end_ms >= certificate_end_ms {
                        return Ok(id);
                    }
                    // Extend the existing grant.
                    Commit::default().guard(&key, stored.mod_revision)
                }
                None => {
                    self.check_grant_limits(&prefix, &record.owner).await?;
                    // The caller's credential may have been revoked since it was checked. So commit the new
                    // grant as a policy change, which makes the servers recompute the revoked grants.
                    self.with_policy_bump(Commit::default().guard_absent(&key))
                        .await?
                }
            };
            match self.store().commit(commit.put(&key, &record)).await {
                Ok(_) => return Ok(id),
                Err(StoreError::Conflict) => {}
                Err(other) => return Err(other.into()),
            }
        }
    }

    async fn check_grant_limits(&self, prefix: &str, owner: &Subject) -> Result<(), ApiError> {
        let grants = self.store().list(prefix).await?;
        let owner_grants = grants.iter().filter(|stored| {
            stored
                .read::<GrantRecord>()
                .is_ok_and(|grant| grant.owner == *owner)
        });
        if grants.len() < MAX_GRANTS_PER_PROJECT && owner_grants.count() < MAX_GRANTS_PER_OWNER {
            return Ok(());
        }
        let message = format!(
            "too many credentials have unexpired database certificates here; the limits are {MAX_GRANTS_PER_OWNER} per user and {MAX_GRANTS_PER_PROJECT} per project"
        );
        Err(ApiError::new(ErrorKind::ResourceExhausted, message)
            .hint("use one that has, or wait until their certificates expire"))
    }

    /// Returns whether the grant's credential is still valid and still has the database permissions.
    fn is_certificate_grant_valid(&self, grant: &GrantRecord) -> bool {
        // Reconstruct the caller from the stored credential. This fails if the credential is revoked.
        let Ok(actor) = self
            .authorizer()
            .last_known_delegate(&grant.owner, &grant.delegation)
        else {
            return false;
        };
        let snapshot = self.authorizer().snapshot();
        let node = grant.project.map_or(Node::Root, Node::Project);
        let requester = ChangeRequester {
            subject: actor.subject(),
            context: actor.context(),
        };
        if let Some(project) = grant.project
            && snapshot.world().project(project).is_none()
        {
            return false;
        }
        DATABASE_ACTIONS.into_iter().all(|action| {
            require_unconditional_permission(snapshot.world(), &requester, action, node).is_ok()
        })
    }

    /// Returns the IDs of the grants whose credential is revoked or whose owner has lost access. Only a
    /// policy change can add to this list.
    pub async fn revoked_grants(&self) -> Result<Vec<String>, ApiError> {
        let grants = self.store().list(GRANTS).await?;
        if !grants.is_empty() {
            // A grant may be newer than this server's snapshot of the policy, so bring the snapshot up to
            // date.
            self.catch_up().await?;
        }
        let mut revoked = Vec::new();
        for stored in &grants {
            let is_valid = match stored.read::<GrantRecord>() {
                Ok(grant) => self.is_certificate_grant_valid(&grant),
                // An unreadable grant counts as revoked.
                Err(_) => false,
            };
            if !is_valid && let Some((_, id)) = stored.key.rsplit_once('/') {
                revoked.push(id.to_owned());
            }
        }
        Ok(revoked)
    }
}
