//! Custom roles, deny policies and permission boundaries.

use std::collections::BTreeSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{DenyId, Name, PrincipalId, RoleId};
use iam_authz::{
    Cap, Change, CustomRole, Deny, Node, ResourceRef, Role, Subject, World, action, is_scope_visible,
};
use iam_client::projects::ResourceKind;
use iam_client::wire::{Boundary, DenyView, Limit, NewDeny, NewRole, RoleChange, RoleView};
use iam_client::{Denied, OpContext, Snapshot};
use uuid::Uuid;

use super::changes::authorize_change;
use super::directory::{READ_PRINCIPAL_ACTIONS, already_exists};
use super::mutate::Plan;
use super::paths::{
    deny_view, no_such, parse_role, parse_scope, parse_subject, role_name, scope_path_of, subject_path,
};
use super::policy::scope_denied;
use super::{Aegis, WithRevision, invalid, quotas};
use crate::store::Commit;

/// Maximum number of entries in each list of a deny policy: action patterns, subjects and exceptions.
const MAX_DENY_LIST_ENTRIES: usize = 64;
/// Maximum number of custom roles in the cluster.
const MAX_ROLES: usize = 1000;
/// Maximum number of deny policies in the cluster.
const MAX_DENIES: usize = 1000;

fn unknown_action(name: &str) -> ApiError {
    invalid(format!("unknown permission `{name}`")).hint(
        "the role `admin` in `hearth iam role list` has them all; `hearth iam application set` defines more",
    )
}

/// Builds a custom role with exactly these permissions, which must all exist.
pub(super) fn build_custom_role(
    world: &World,
    name: &Name,
    owner: Node,
    names: &[String],
) -> Result<CustomRole, ApiError> {
    if names.is_empty() {
        return Err(invalid("a role requires at least one permission"));
    }
    let mut actions = BTreeSet::new();
    let mut application_actions = BTreeSet::new();
    for name in names {
        match action(name) {
            Some(action) => actions.insert(action.name),
            None if world.is_application_action(name) => application_actions.insert(name.clone()),
            None => return Err(unknown_action(name)),
        };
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

fn boundary_view(snapshot: &Snapshot, subject: &Subject, id: PrincipalId) -> Boundary {
    let cap = snapshot
        .world()
        .principal(id)
        .and_then(|principal| principal.boundary);
    Boundary {
        subject: subject_path(snapshot, subject),
        limit: cap.map(|cap| Limit {
            role: role_name(snapshot, cap.role),
            on: scope_path_of(snapshot, &cap.node),
        }),
    }
}

fn is_role_in_use(world: &World, id: RoleId) -> bool {
    let role = iam_authz::RoleRef::Custom(id);
    let uses_role = |cap: Option<Cap>| cap.is_some_and(|cap| cap.role == role);
    world.bindings().any(|binding| binding.role == role)
        || world
            .principals()
            .any(|(_, principal)| uses_role(principal.boundary))
}

pub(super) fn resolve_deny(snapshot: &Snapshot, id: DenyId, new: &NewDeny) -> Result<Deny, ApiError> {
    let node = parse_scope(snapshot, &new.on)?;
    let subjects = |paths: &[String]| {
        let parsed = paths.iter().map(|path| parse_subject(snapshot, path));
        parsed.collect::<Result<Vec<Subject>, _>>()
    };
    let lists = [&new.actions, &new.subjects, &new.except];
    if lists.iter().any(|list| list.len() > MAX_DENY_LIST_ENTRIES) {
        return Err(invalid(format!(
            "each list of a deny policy has at most {MAX_DENY_LIST_ENTRIES} entries; use a group or a wildcard"
        )));
    }
    if let Some(unless) = &new.unless {
        unless.check().map_err(|error| invalid(error.to_string()))?;
    }
    let deny = Deny {
        id,
        node,
        actions: new.actions.clone(),
        subjects: subjects(&new.subjects)?,
        except: subjects(&new.except)?,
        unless: new.unless.clone().filter(|unless| !unless.is_empty()),
    };
    for pattern in &new.actions {
        let single_pattern = Deny {
            actions: vec![pattern.clone()],
            ..deny.clone()
        };
        if !snapshot
            .world()
            .action_names()
            .any(|action| single_pattern.covers(action))
        {
            let message = format!("`{pattern}` matches no permission that a deny policy can deny");
            return Err(invalid(message).hint("use a permission, service.kind.*, service.* or *"));
        }
    }
    if new.actions.is_empty() {
        return Err(invalid("a deny policy requires at least one permission"));
    }
    Ok(deny)
}

impl Aegis {
    /// Lists the built-in roles, and the custom roles whose owner the caller may see. Every signed-in caller
    /// may do this.
    pub fn roles(&self, context: &OpContext) -> Result<Vec<RoleView>, ApiError> {
        context.check("iam.role.list", &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        let built_in = |role: Role| RoleView {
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
        let actor = context.actor();
        let is_visible = |role: &CustomRole| {
            is_scope_visible(
                snapshot.world(),
                actor.subject(),
                &role.owner.as_resource(),
                actor.context(),
            )
        };
        let custom = snapshot.world().roles().filter(|(_, role)| is_visible(role));
        let custom = custom.map(|(_, role)| role_view(&snapshot, role));
        Ok(Role::ALL.into_iter().map(built_in).chain(custom).collect())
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
            if parse_role(snapshot, new.name.as_str()).is_ok() {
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
        let actor = context.actor();
        let entry = name
            .parse()
            .ok()
            .and_then(|name| snapshot.world().role_by_name(&name));
        entry
            .filter(|(_, role)| {
                is_scope_visible(
                    snapshot.world(),
                    actor.subject(),
                    &role.owner.as_resource(),
                    actor.context(),
                )
            })
            .ok_or_else(|| no_such("role", name))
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

    /// Lists the deny policies on a scope, without inherited ones.
    pub fn denies(&self, context: &OpContext, scope: &str) -> Result<Vec<DenyView>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let node = parse_scope(&snapshot, scope)?;
        context
            .check("iam.deny.list", &node.as_resource())
            .map_err(scope_denied(scope))?;
        let scope_denies = snapshot.world().denies().filter(|deny| deny.node == node);
        Ok(scope_denies.map(|deny| deny_view(&snapshot, deny)).collect())
    }

    /// Creates a deny policy on a scope. The caller needs the permission on the parent scope.
    pub async fn create_deny(
        &self,
        context: &OpContext,
        new: &NewDeny,
    ) -> Result<WithRevision<DenyView>, ApiError> {
        let limits = self.limits_for_scope(&new.on).await?;
        let id = DenyId::from_uuid(Uuid::now_v7());
        self.mutate(context, |snapshot| {
            let node = parse_scope(snapshot, &new.on)?;
            // Check this before any other lookup, so that a caller who cannot see the scope learns nothing
            // about subjects.
            context
                .check("iam.deny.list", &node.as_resource())
                .map_err(scope_denied(&new.on))?;
            let deny = resolve_deny(snapshot, id, new)?;
            let change = Change::PutDeny(deny.clone());
            authorize_change(context, snapshot, &change, parent_scope_denied)?;
            quotas::check_quota(&limits, snapshot.world(), node, ResourceKind::DenyPolicies)?;
            if snapshot.world().denies().count() >= MAX_DENIES {
                return Err(ApiError::new(
                    ErrorKind::ResourceExhausted,
                    "the limit of 1000 deny policies is reached",
                ));
            }
            Ok(Plan {
                value: deny_view(snapshot, &deny),
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.deny.create",
                target: node.to_string(),
                detail: format!("guard-rail {id}: {}", new.actions.join(" ")),
            })
        })
        .await
    }

    /// Deletes a deny policy.
    pub async fn delete_deny(&self, context: &OpContext, id: &str) -> Result<WithRevision<()>, ApiError> {
        let missing = || no_such("deny policy", id);
        let parsed: DenyId = id.parse().map_err(|_| missing())?;
        self.mutate(context, |snapshot| {
            let deny = snapshot.world().deny(parsed).ok_or_else(missing)?;
            // An unreadable deny policy denies even `iam.deny.list`. That permission therefore only selects
            // the error, and is not required for the deletion.
            let change = Change::RemoveDeny(parsed);
            let may_list = context.check("iam.deny.list", &deny.node.as_resource()).is_ok();
            authorize_change(context, snapshot, &change, |denied| {
                if may_list {
                    parent_scope_denied(denied)
                } else {
                    missing()
                }
            })?;
            Ok(Plan {
                value: (),
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.deny.delete",
                target: deny.node.to_string(),
                detail: format!("guard-rail {parsed}: {}", deny.actions.join(" ")),
            })
        })
        .await
    }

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

/// Maps a denial for managing a deny policy to an error. The permission is checked on the parent scope, which
/// the caller may not be able to see.
fn parent_scope_denied(denied: Denied) -> ApiError {
    match denied {
        Denied::Stale => denied.into(),
        Denied::Forbidden { .. } | Denied::Invisible => ApiError::new(
            ErrorKind::PermissionDenied,
            "managing a deny policy requires permission on the parent of its scope",
        )
        .hint("ask an administrator of the parent scope"),
    }
}
