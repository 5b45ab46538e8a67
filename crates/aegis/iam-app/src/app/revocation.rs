//! Publishes the revocation of a session or key, so that every service refuses its access tokens.

use aws_lc_rs::digest::{SHA256, digest};
use hearth_service::clock::now_s;
use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_client::{REVOCATIONS, Snapshot};
use uuid::Uuid;

use super::mutate::Plan;
use super::{Aegis, AuditActor};
use crate::store::Commit;

/// The fields of the audit record for a revoked session.
#[derive(Clone, Copy)]
pub(super) struct RevocationAudit<'a> {
    pub(super) action: &'static str,
    pub(super) target: &'a str,
    pub(super) detail: &'a str,
}

/// Returns the ID by which tokens refer to their source: a session's handle, or the digest of a public key or
/// a federated identity.
pub(super) fn source_id(source: &str) -> Uuid {
    source.parse().unwrap_or_else(|_| {
        let hash = digest(&SHA256, source.as_bytes());
        Uuid::from_bytes(hash.as_ref().first_chunk().copied().unwrap_or_default())
    })
}

impl Commit {
    /// Revokes the tokens of the `ended` sources, and accepts those of the `added` ones again. Must be
    /// committed as part of a policy change.
    pub(super) fn update_revocations(
        self,
        snapshot: &Snapshot,
        owner: PrincipalId,
        ended: &[&str],
        added: &[&str],
    ) -> Self {
        let old = snapshot.revocations(owner);
        let before = old.cloned().unwrap_or_default();
        let mut list = before.clone();
        for source in ended {
            list.add(source_id(source), now_s());
        }
        for source in added {
            list.remove(source_id(source));
        }
        if list == before {
            return self;
        }
        self.replace(format!("{REVOCATIONS}{owner}"), old, Some(&list))
    }
}

impl Aegis {
    /// Commits the deletion of a session together with the revocation of its access tokens.
    pub(super) async fn revoke_session(
        &self,
        owner: PrincipalId,
        handle: &str,
        deletion: Commit,
        actor: &AuditActor,
        audit: RevocationAudit<'_>,
    ) -> Result<(), ApiError> {
        let mutation = self.mutate_as(actor, |snapshot| {
            Ok(Plan {
                value: (),
                commit: deletion
                    .clone()
                    .update_revocations(snapshot, owner, &[handle], &[]),
                action: audit.action,
                target: audit.target.to_owned(),
                detail: audit.detail.to_owned(),
            })
        });
        mutation.await.map(drop)
    }
}
