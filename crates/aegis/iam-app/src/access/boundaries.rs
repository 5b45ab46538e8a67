//! Permission boundaries. A boundary limits a user or service account to one role on one scope, whatever its
//! role bindings allow. The limit is an `AccessLimit` in the API and a `Cap` in the policy.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::{Cap, Change, Node, Subject};
use iam_client::wire::{AccessLimit, Boundary};
use iam_client::{Denied, OpContext, Snapshot};

use crate::aegis::Aegis;
use crate::errors::{invalid, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::authorize_change;
use crate::policy::paths::{parse_role, parse_scope, parse_subject, role_name, scope_path_of, subject_path};
use crate::projects::admin::READ_PRINCIPAL_ACTIONS;
use crate::store::Commit;

fn boundary_view(snapshot: &Snapshot, subject: &Subject, id: PrincipalId) -> Boundary {
    let cap = snapshot
        .world()
        .principal(id)
        .and_then(|principal| principal.boundary);
    Boundary {
        subject: subject_path(snapshot, subject),
        limit: cap.map(|cap| AccessLimit {
            role: role_name(snapshot, cap.role),
            on: scope_path_of(snapshot, &cap.node),
        }),
    }
}

impl Aegis {
    /// Gets the permission boundary of a user or service account.
    pub fn boundary(&self, context: &OpContext, subject: &str) -> Result<Boundary, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let (subject, id) = self.authorize_principal(context, &snapshot, subject, READ_PRINCIPAL_ACTIONS)?;
        Ok(boundary_view(&snapshot, &subject, id))
    }

    /// Sets or removes the permission boundary of a user or service account. Callers cannot change their own
    /// boundary, and must hold every permission that is bound to the subject.
    ///
    /// # Errors
    /// 412 unless `is_expected` accepts the current boundary.
    pub async fn set_boundary(
        &self,
        context: &OpContext,
        requested: &Boundary,
        is_expected: impl Fn(&Boundary) -> bool + Send + Sync,
    ) -> Result<WithRevision<Boundary>, ApiError> {
        self.mutate(context, |snapshot| {
            let missing = || no_such("subject", &requested.subject);
            let subject = parse_subject(snapshot, &requested.subject)?;
            let (Subject::User(id) | Subject::ServiceAccount(id)) = subject else {
                return Err(invalid("only users and service accounts have boundaries"));
            };
            let mut principal = snapshot.world().principal(id).ok_or_else(missing)?.clone();

            // Check the permission first, because the later errors reveal whether scopes and roles exist.
            // It is required on a service account's project, or on the root for a user.
            let owning_scope = principal.project.map_or(Node::Root, Node::Project);
            context
                .check("iam.boundary.set", &owning_scope.as_resource())
                .map_err(|denied| match denied {
                    Denied::Invisible => missing(),
                    other => other.into(),
                })?;
            if !is_expected(&boundary_view(snapshot, &subject, id)) {
                return Err(ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "`If-Match` failed: the boundary has changed",
                )
                .reason(hearth_types::ErrorReason::EtagMismatch)
                .hint("read it again, then retry with its new `ETag`"));
            }

            principal.boundary = match &requested.limit {
                None => None,
                Some(limit) => Some(Cap {
                    role: parse_role(snapshot, &limit.role)?,
                    node: parse_scope(snapshot, &limit.on)?,
                }),
            };
            let unchanged = snapshot
                .world()
                .principal(id)
                .is_some_and(|old| *old == principal);
            let change = Change::PutPrincipal(id, principal);
            // The restrictions on the caller apply only if the boundary actually changes.
            if !unchanged {
                authorize_change(context, snapshot, &change, ApiError::from)?;
            }

            let detail = match &requested.limit {
                None => "no boundary".to_owned(),
                Some(limit) => format!("at most {} on {}", limit.role, limit.on),
            };
            Ok(Plan {
                value: Boundary {
                    subject: subject_path(snapshot, &subject),
                    limit: requested.limit.clone(),
                },
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.boundary.set",
                target: subject.to_string(),
                detail,
            })
        })
        .await
    }
}
