//! Publishes the revocation of a session or key, so that every service refuses its access tokens.

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;

use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::mutate::Plan;
use crate::store::Commit;

/// The fields of the audit record for a revoked session.
#[derive(Clone, Copy)]
pub(crate) struct RevocationAudit<'a> {
    pub(crate) action: &'static str,
    pub(crate) target: &'a str,
    pub(crate) detail: &'a str,
}

impl Aegis {
    /// Commits the deletion of a session together with the revocation of its access tokens.
    pub(crate) async fn revoke_session(
        &self,
        owner: PrincipalId,
        handle: &str,
        deletion: Commit,
        actor: &AuditActor,
        audit: RevocationAudit<'_>,
    ) -> Result<(), ApiError> {
        let ended_sessions = [handle];
        let reinstated_sessions: [&str; 0] = [];
        let mutation = self.mutate_as(actor, |snapshot| {
            Ok(Plan {
                value: (),
                commit: deletion.clone().update_revocations(
                    snapshot,
                    owner,
                    &ended_sessions,
                    &reinstated_sessions,
                ),
                action: audit.action,
                target: audit.target.to_owned(),
                detail: audit.detail.to_owned(),
            })
        });
        mutation.await.map(drop)
    }
}
