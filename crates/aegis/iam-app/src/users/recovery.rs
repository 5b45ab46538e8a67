//! Lets the operator of the first node regain access when no administrator can sign in.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{BindingId, PrincipalId};
use iam_authn::WorkloadKind;
use iam_authz::{Binding, Change, Node, Principal, Role, Subject};
use iam_client::OpContext;
use iam_client::wire::people::PasswordLink;
use uuid::Uuid;

use super::links::{NewLink, Purpose, RESET_LIFETIME_S};
use crate::aegis::Aegis;
use crate::mutate::{Plan, WithRevision};
use crate::policy::paths::find_user;
use crate::policy::provision::UserSpec;
use crate::store::Commit;

impl Aegis {
    /// Makes `name` an administrator of the root scope, and returns a link that sets the password. The user
    /// is created if necessary. An existing user is enabled, detached from any LDAP directory, and loses its
    /// credentials.
    ///
    /// # Errors
    /// 403 unless the caller presents the operator's certificate.
    pub async fn recover_administrator(
        &self,
        context: &OpContext,
        name: &str,
    ) -> Result<WithRevision<PasswordLink>, ApiError> {
        let is_operator = context
            .actor()
            .workload()
            .is_some_and(|path| path.kind == WorkloadKind::Operator);
        if !is_operator {
            let message = "recovering an administrator requires the operator's certificate";
            return Err(ApiError::new(ErrorKind::PermissionDenied, message)
                .hint("run `hearth iam recover-admin` as root on the cluster's first node"));
        }

        let new_id = PrincipalId::from_uuid(Uuid::now_v7());
        let binding_id = BindingId::from_uuid(Uuid::now_v7());
        self.mutate(context, |snapshot| {
            let id = find_user(snapshot, name).map_or(new_id, |(id, _)| id);
            let subject = Subject::User(id);
            let world = snapshot.world();

            let mut spec = UserSpec::current(snapshot, id);
            let is_new = id == new_id;
            if is_new {
                name.clone_into(&mut spec.name);
            }
            spec.disabled = false;
            spec.revoke_tokens = true;
            spec.profile.directory = None;
            spec.profile.directory_id = None;
            spec.profile.disabled_by_directory = false;

            // A permission boundary would limit the new administrator. A spec cannot remove one, because the
            // write copies the boundary from the snapshot. So write against a copy of the snapshot that has
            // none.
            let mut unbounded = snapshot.clone();
            if let Some(user) = world.principal(id) {
                unbounded.world_mut().put_principal(
                    id,
                    Principal {
                        boundary: None,
                        ..user.clone()
                    },
                );
            }

            let (mut commit, user) = Commit::default()
                .delete_credentials(snapshot, id)
                .put_and_return_user(&unbounded, id, &spec)?;

            let admin_binding = Binding {
                id: binding_id,
                subject: subject.clone(),
                role: Role::Admin.into(),
                node: Node::Root,
                condition: None,
            };
            let is_admin = world.bindings().any(|existing| {
                existing.subject == admin_binding.subject
                    && existing.role == admin_binding.role
                    && existing.node == admin_binding.node
                    && existing.condition.is_none()
            });
            if !is_admin {
                commit = commit.change(world, &Change::PutBinding(admin_binding));
            }

            // The link is returned to the operator, not emailed.
            let email = None;
            let link = NewLink::new(id, user.epoch, Purpose::Administrator, email, RESET_LIFETIME_S)?;
            Ok(Plan {
                value: link.view(self.issuer()),
                commit: link.store(commit),
                action: "cluster.recover-admin",
                target: subject.to_string(),
                detail: spec.name,
            })
        })
        .await
    }
}
