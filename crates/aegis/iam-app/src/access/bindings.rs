//! Role bindings: listing, creation and deletion. A binding grants a role to a subject on a scope (a `Node`
//! of the resource hierarchy).

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::BindingId;
use iam_authz::{Change, Node, Role, Subject};
use iam_client::projects::ResourceKind;
use iam_client::wire::{BindingView, NewBinding, WhoAmI};
use iam_client::{Denied, OpContext, Snapshot};
use uuid::Uuid;

use crate::aegis::Aegis;
use crate::errors::{invalid, no_such, scope_denied};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::authorize_change;
use crate::policy::paths::{binding_view, parse_role, parse_scope, parse_subject, role_name, subject_path};
use crate::projects::quotas::check_quota;
use crate::store::Commit;

impl Aegis {
    /// Returns the caller's identity, role bindings and visible projects.
    #[must_use]
    pub fn whoami(&self, context: &OpContext) -> WhoAmI {
        let snapshot = self.authorizer().snapshot();
        let subject = context.actor().subject();
        let caller_and_groups = snapshot.world().subjects_of(subject).unwrap_or_default();
        let own_bindings = snapshot
            .world()
            .bindings()
            .filter(|binding| caller_and_groups.contains(&binding.subject));
        let projects = self.authorizer().projects_visible_to(context.actor());
        WhoAmI {
            subject: subject_path(&snapshot, subject),
            id: subject.id(),
            bindings: own_bindings
                .map(|binding| binding_view(&snapshot, binding))
                .collect(),
            projects: projects.into_iter().map(|project| project.name.into()).collect(),
        }
    }

    /// Lists the role bindings on a scope, without inherited ones.
    pub fn bindings(&self, context: &OpContext, scope: &str) -> Result<Vec<BindingView>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let node = parse_scope(&snapshot, scope)?;
        context
            .check("iam.binding.list", &node.as_resource())
            .map_err(scope_denied(scope))?;
        let scope_bindings = snapshot.world().bindings().filter(|binding| binding.node == node);
        Ok(scope_bindings
            .map(|binding| binding_view(&snapshot, binding))
            .collect())
    }

    /// Grants a role.
    ///
    /// # Errors
    /// 403 if the caller does not hold the role's permissions.
    pub async fn create_binding(
        &self,
        context: &OpContext,
        new: &NewBinding,
    ) -> Result<WithRevision<BindingView>, ApiError> {
        let limits = self.limits_for_scope(&new.on).await?;
        let new_id = BindingId::from_uuid(Uuid::now_v7());
        self.mutate(context, |snapshot| {
            let node = parse_scope(snapshot, &new.on)?;
            context
                .check("iam.binding.create", &node.as_resource())
                .map_err(scope_denied(&new.on))?;
            let binding = resolve_binding(snapshot, new_id, new)?;
            let change = Change::PutBinding(binding.clone());
            authorize_change(context, snapshot, &change, scope_denied(&new.on))?;
            let is_same = |existing: &iam_authz::Binding| {
                existing.subject == binding.subject
                    && existing.role == binding.role
                    && existing.node == node
                    && existing.condition == binding.condition
            };
            if snapshot.world().bindings().any(is_same) {
                return Err(ApiError::new(
                    ErrorKind::AlreadyExists,
                    "this binding already exists",
                ));
            }

            // A tenant that uses up the quota must not block a cluster administrator's bindings. A caller who
            // may set quotas on the root is therefore exempt.
            let may_set_quotas = || context.check("vmc.quota.set", &Node::Root.as_resource()).is_ok();
            if let Err(quota_error) = check_quota(&limits, snapshot.world(), node, ResourceKind::RoleBindings)
                && !may_set_quotas()
            {
                return Err(quota_error);
            }

            let view = binding_view(snapshot, &binding);
            Ok(Plan {
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.binding.create",
                target: node.to_string(),
                detail: format!("binding {new_id}: {} for {}", view.role, view.subject),
                value: view,
            })
        })
        .await
    }

    /// Deletes a role binding.
    ///
    /// # Errors
    /// 412 for the last administrator of the cluster.
    pub async fn delete_binding(&self, context: &OpContext, id: &str) -> Result<WithRevision<()>, ApiError> {
        let missing = || no_such("binding", id);
        let binding_id: BindingId = id.parse().map_err(|_| missing())?;
        self.mutate(context, |snapshot| {
            let binding = snapshot.world().binding(binding_id).ok_or_else(missing)?;
            let scope = binding.node.as_resource();
            if let Err(denied) = context.check("iam.binding.delete", &scope) {
                // A caller who may not list the scope's bindings must not learn that this binding exists.
                let must_hide = match &denied {
                    Denied::Invisible => true,
                    Denied::Forbidden { .. } => context.check("iam.binding.list", &scope).is_err(),
                    Denied::Stale => false,
                };
                return Err(if must_hide { missing() } else { denied.into() });
            }
            if is_last_admin(snapshot, binding_id) {
                return Err(ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "this is the cluster's last administrator",
                )
                .hint("add another administrator first"));
            }
            Ok(Plan {
                value: (),
                commit: Commit::default().change(snapshot.world(), &Change::RemoveBinding(binding_id)),
                action: "iam.binding.delete",
                target: binding.node.to_string(),
                detail: format!(
                    "binding {binding_id}: {} for {}",
                    role_name(snapshot, binding.role),
                    subject_path(snapshot, &binding.subject)
                ),
            })
        })
        .await
    }
}

/// Validates a requested binding and resolves its names, without storing it.
pub(crate) fn resolve_binding(
    snapshot: &Snapshot,
    id: BindingId,
    new: &NewBinding,
) -> Result<iam_authz::Binding, ApiError> {
    if let Some(condition) = &new.condition {
        condition.check().map_err(|error| invalid(error.to_string()))?;
    }
    Ok(iam_authz::Binding {
        id,
        subject: parse_subject(snapshot, &new.subject)?,
        role: parse_role(snapshot, &new.role)?,
        node: parse_scope(snapshot, &new.on)?,
        condition: new.condition.clone().filter(|condition| !condition.is_empty()),
    })
}

/// Returns whether this is the only unconditional binding that makes an enabled user an administrator of the
/// root scope. Groups do not count, because they may be empty.
fn is_last_admin(snapshot: &Snapshot, id: BindingId) -> bool {
    let world = snapshot.world();
    let is_enabled_user = |subject: &Subject| match subject {
        Subject::User(user) => world.principal(*user).is_some_and(|user| !user.disabled),
        Subject::ServiceAccount(_) | Subject::Group(_) | Subject::Workload(_) => false,
    };
    let is_admin_binding = |binding: &iam_authz::Binding| {
        binding.node == Node::Root
            && binding.role == Role::Admin.into()
            && binding.condition.is_none()
            && is_enabled_user(&binding.subject)
    };
    if !world.binding(id).is_some_and(is_admin_binding) {
        return false;
    }
    !world
        .bindings()
        .any(|other| other.id != id && is_admin_binding(other))
}
