//! Built-in and custom roles. A custom role is owned by the root or by an organisation, and is visible to the
//! callers who can see its owner.

use std::collections::BTreeSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, RoleId};
use iam_authz::{Cap, Change, CustomRole, Node, ResourceRef, Role, World, action, is_scope_visible};
use iam_client::wire::{NewRole, RoleChange, RoleView};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use crate::aegis::Aegis;
use crate::errors::{already_exists, invalid, no_such, scope_denied};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::authorize_change;
use crate::policy::paths::{parse_role, parse_scope, scope_path_of};
use crate::store::Commit;

/// Maximum number of custom roles in the cluster.
const MAX_ROLES: usize = 1000;

fn unknown_action(name: &str) -> ApiError {
    invalid(format!("unknown permission `{name}`")).hint(
        "the role `admin` in `hearth iam role list` has them all; `hearth iam application set` defines more",
    )
}

/// Builds a custom role with exactly these permissions, which must all exist.
pub(crate) fn build_custom_role(
    world: &World,
    name: &Name,
    owner: Node,
    permissions: &[String],
) -> Result<CustomRole, ApiError> {
    if permissions.is_empty() {
        return Err(invalid("a role requires at least one permission"));
    }
    let mut actions = BTreeSet::new();
    let mut application_actions = BTreeSet::new();
    for permission in permissions {
        if let Some(built_in) = action(permission) {
            actions.insert(built_in.name);
        } else if world.is_application_action(permission) {
            application_actions.insert(permission.clone());
        } else {
            return Err(unknown_action(permission));
        }
    }
    Ok(CustomRole {
        name: name.clone(),
        owner,
        actions,
        application_actions,
    })
}

fn role_view(snapshot: &Snapshot, role: &CustomRole) -> RoleView {
    RoleView {
        name: role.name.to_string(),
        description: format!("made on {}", scope_path_of(snapshot, &role.owner)),
        actions: role
            .actions
            .iter()
            .map(|&name| name.to_owned())
            .chain(role.application_actions.iter().cloned())
            .collect(),
        owner: Some(scope_path_of(snapshot, &role.owner)),
    }
}

fn is_role_in_use(world: &World, id: RoleId) -> bool {
    let role = iam_authz::RoleRef::Custom(id);
    let uses_role = |boundary: Option<Cap>| boundary.is_some_and(|boundary| boundary.role == role);
    world.bindings().any(|binding| binding.role == role)
        || world
            .principals()
            .any(|(_, principal)| uses_role(principal.boundary))
}

fn is_role_visible(context: &OpContext, snapshot: &Snapshot, role: &CustomRole) -> bool {
    let actor = context.actor();
    is_scope_visible(
        snapshot.world(),
        actor.subject(),
        &role.owner.as_resource(),
        actor.context(),
    )
}

impl Aegis {
    /// Lists the built-in roles, and the custom roles whose owner the caller may see. Every signed-in caller
    /// may do this.
    pub fn roles(&self, context: &OpContext) -> Result<Vec<RoleView>, ApiError> {
        context.check("iam.role.list", &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        let built_in_view = |role: Role| RoleView {
            name: role.to_string(),
            description: role.description().to_owned(),
            actions: snapshot
                .world()
                .role_actions(role.into())
                .into_iter()
                .map(str::to_owned)
                .collect(),
            owner: None,
        };
        let custom_views = snapshot
            .world()
            .roles()
            .filter(|(_, role)| is_role_visible(context, &snapshot, role))
            .map(|(_, role)| role_view(&snapshot, role));
        Ok(Role::ALL
            .into_iter()
            .map(built_in_view)
            .chain(custom_views)
            .collect())
    }

    /// Gets a role by name.
    pub fn role(&self, context: &OpContext, name: &str) -> Result<RoleView, ApiError> {
        let entry = self.roles(context)?.into_iter().find(|role| role.name == name);
        entry.ok_or_else(|| no_such("role", name))
    }

    /// Creates a custom role. It grants nothing until it is bound.
    pub async fn create_role(
        &self,
        context: &OpContext,
        new: &NewRole,
    ) -> Result<WithRevision<RoleView>, ApiError> {
        let id = RoleId::from_uuid(Uuid::now_v7());
        let scope = new.on.as_deref().unwrap_or("root");
        self.mutate(context, |snapshot| {
            let owner = parse_scope(snapshot, scope)?;
            if !matches!(owner, Node::Root | Node::Organisation(_)) {
                return Err(invalid("a role must be owned by the root or by an organisation"));
            }
            let role = build_custom_role(snapshot.world(), &new.name, owner, &new.actions)?;
            let change = Change::PutRole(id, role.clone());
            authorize_change(context, snapshot, &change, scope_denied(scope))?;
            let world = snapshot.world();
            let is_name_taken = parse_role(snapshot, new.name.as_str()).is_ok();
            if is_name_taken {
                return Err(already_exists("role", &new.name));
            }
            if world.roles().count() >= MAX_ROLES {
                return Err(ApiError::new(
                    ErrorKind::ResourceExhausted,
                    "the limit of 1000 custom roles is reached",
                ));
            }
            Ok(Plan {
                value: role_view(snapshot, &role),
                commit: Commit::default().change(world, &change),
                action: "iam.role.create",
                target: format!("role/{id}"),
                detail: format!("{}: {}", new.name, new.actions.join(" ")),
            })
        })
        .await
    }

    fn find_visible_custom_role<'a>(
        context: &OpContext,
        snapshot: &'a Snapshot,
        name: &str,
    ) -> Result<(RoleId, &'a CustomRole), ApiError> {
        if name.parse::<Role>().is_ok() {
            return Err(ApiError::new(
                ErrorKind::FailedPrecondition,
                format!("`{name}` is a built-in role and cannot be changed"),
            ));
        }
        let missing = || no_such("role", name);
        let role_name: Name = name.parse().map_err(|_| missing())?;
        let (id, role) = snapshot.world().role_by_name(&role_name).ok_or_else(missing)?;
        if !is_role_visible(context, snapshot, role) {
            return Err(missing());
        }
        Ok((id, role))
    }

    /// Replaces a custom role's permissions. To add one, the caller must hold it on every scope where the
    /// role is bound.
    pub async fn change_role(
        &self,
        context: &OpContext,
        name: &str,
        requested: &RoleChange,
    ) -> Result<WithRevision<RoleView>, ApiError> {
        self.mutate(context, |snapshot| {
            let (id, old) = Self::find_visible_custom_role(context, snapshot, name)?;
            let role = build_custom_role(snapshot.world(), &old.name, old.owner, &requested.actions)?;
            let change = Change::PutRole(id, role.clone());
            authorize_change(context, snapshot, &change, ApiError::from)?;
            Ok(Plan {
                value: role_view(snapshot, &role),
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.role.update",
                target: format!("role/{id}"),
                detail: format!("{name}: {}", requested.actions.join(" ")),
            })
        })
        .await
    }

    /// Deletes an unused custom role.
    ///
    /// # Errors
    /// 412 while a binding or permission boundary uses the role.
    pub async fn delete_role(&self, context: &OpContext, name: &str) -> Result<WithRevision<()>, ApiError> {
        self.mutate(context, |snapshot| {
            let (id, _) = Self::find_visible_custom_role(context, snapshot, name)?;
            let change = Change::RemoveRole(id);
            authorize_change(context, snapshot, &change, ApiError::from)?;
            if is_role_in_use(snapshot.world(), id) {
                return Err(ApiError::new(
                    ErrorKind::FailedPrecondition,
                    format!("the role `{name}` is used by a binding or a permission boundary"),
                )
                .hint("delete its bindings first"));
            }
            Ok(Plan {
                value: (),
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.role.delete",
                target: format!("role/{id}"),
                detail: name.to_owned(),
            })
        })
        .await
    }
}
