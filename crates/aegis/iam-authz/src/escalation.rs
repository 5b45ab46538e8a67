//! Prevents privilege escalation: a caller cannot grant, directly or indirectly, a permission that it does
//! not hold.
//!
//! A change must pass two checks:
//!
//! 1. [`permissions_for_change`] returns the permissions that the operation itself requires.
//! 2. [`check_no_escalation`] requires the caller to hold everything that the change grants to anyone. A
//!    change can grant by a new binding, a new group member, a permission added to a role, a move into a
//!    scope where others hold roles, a changed permission boundary, a re-enabled principal, or a move out of
//!    a deny policy's reach.
//!
//! *Holding* a permission is stricter than being allowed right now:
//!
//! - A conditional binding of the caller counts only if its condition holds whenever the new grant's does.
//! - A deny policy that applies to the caller must not be escaped by granting to someone whom it spares.
//!
//! A *scope* ([`Node`]) is the root, an organisation, a folder or a project, and its *chain* is the scope and
//! its ancestors. A deny policy is managed from the parent of its scope, so that the scope's own
//! administrators cannot lift it.

use crate::{
    AuthenticatedBy, AuthzRequest, Change, Condition, Context, CustomRole, Deny, Group, Node, Principal,
    PrincipalKind, Project, RoleRef, Subject, World, decide,
};

/// The caller that requests a change.
#[derive(Clone, Copy, Debug)]
pub struct ChangeRequester<'a> {
    pub subject: &'a Subject,
    pub context: Context,
}

/// Why a change is refused although the caller has the permission for the operation itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRefusal {
    /// The change would grant a permission that the caller does not hold.
    #[error("this would grant `{action}` on {node}, which you do not hold yourself")]
    NotHeld { action: String, node: Node },
    /// The change could exempt a principal from a deny policy that the caller may not delete.
    #[error("this would bypass the deny policy {0}, which you may not delete")]
    BypassesDeny(hearth_types::DenyId),
    /// A principal cannot change its own permission boundary.
    #[error("you cannot change your own permission boundary")]
    OwnBoundary,
    /// The change modifies a principal's kind or project, or a role's owner.
    #[error("the kind and the project of a principal, and the owner of a role, cannot be changed")]
    ImmutableField,
}

/// A subject that receives a permission, followed by all groups that it belongs to.
type Grantee = Vec<Subject>;

/// Returns the permissions that `change` requires, each with the scope on which it is required. If that scope
/// comes from a record that does not exist, the root takes its place.
#[must_use]
pub fn permissions_for_change(world: &World, change: &Change) -> Vec<(&'static str, Node)> {
    match change {
        Change::PutPrincipal(id, principal) => permissions_for_principal(world.principal(*id), principal),
        Change::RemovePrincipal(id) => {
            let scope = world.principal(*id).map_or(Node::Root, principal_scope);
            // Only service accounts belong to a project.
            let action = if scope == Node::Root {
                "iam.user.delete"
            } else {
                "iam.serviceaccount.delete"
            };
            vec![(action, scope)]
        }
        Change::PutGroup(id, _) => match world.group(*id) {
            Some(_) => vec![("iam.group.update", Node::Root)],
            None => vec![("iam.group.create", Node::Root)],
        },
        Change::RemoveGroup(_) => vec![("iam.group.delete", Node::Root)],
        Change::PutOrganisation(id, _) => match world.organisation(*id) {
            Some(_) => vec![("iam.organisation.update", Node::Organisation(*id))],
            None => vec![("iam.organisation.create", Node::Root)],
        },
        Change::RemoveOrganisation(id) => vec![("iam.organisation.delete", Node::Organisation(*id))],
        Change::PutFolder(id, folder) => permissions_for_scope(
            world.folder(*id).map(|old| old.parent),
            folder.parent,
            Node::Folder(*id),
            "iam.folder.create",
            "iam.folder.update",
        ),
        Change::RemoveFolder(id) => vec![("iam.folder.delete", Node::Folder(*id))],
        Change::PutProject(id, project) => permissions_for_scope(
            world.project(*id).map(project_parent),
            project_parent(project),
            Node::Project(*id),
            "iam.project.create",
            "iam.project.update",
        ),
        Change::RemoveProject(id) => vec![("iam.project.delete", Node::Project(*id))],
        Change::PutRole(id, role) => match world.role(*id) {
            Some(old) => vec![("iam.role.update", old.owner)],
            None => vec![("iam.role.create", role.owner)],
        },
        Change::RemoveRole(id) => {
            let owner = world.role(*id).map_or(Node::Root, |role| role.owner);
            vec![("iam.role.delete", owner)]
        }
        Change::PutBinding(binding) => {
            let mut required = vec![("iam.binding.create", binding.node)];
            if let Some(replaced) = world.binding(binding.id) {
                required.push(("iam.binding.delete", replaced.node));
            }
            required
        }
        Change::RemoveBinding(id) => {
            let scope = world.binding(*id).map_or(Node::Root, |removed| removed.node);
            vec![("iam.binding.delete", scope)]
        }
        Change::PutDeny(deny) => {
            let mut required = vec![("iam.deny.create", deny_admin_scope(world, deny.node))];
            if let Some(replaced) = world.deny(deny.id) {
                required.push(("iam.deny.delete", deny_admin_scope(world, replaced.node)));
            }
            required
        }
        Change::RemoveDeny(id) => {
            let scope = world
                .deny(*id)
                .map_or(Node::Root, |deny| deny_admin_scope(world, deny.node));
            vec![("iam.deny.delete", scope)]
        }
    }
}

/// Returns the permissions needed to create or update a principal. Setting its boundary has a permission of
/// its own, which is enough if nothing else changes.
fn permissions_for_principal(old: Option<&Principal>, new: &Principal) -> Vec<(&'static str, Node)> {
    let (create, update) = match new.kind {
        PrincipalKind::User => ("iam.user.create", "iam.user.update"),
        PrincipalKind::ServiceAccount => ("iam.serviceaccount.create", "iam.serviceaccount.update"),
    };
    let Some(old) = old else {
        return vec![(create, principal_scope(new))];
    };
    let mut required = Vec::new();
    if old.boundary != new.boundary {
        required.push(("iam.boundary.set", principal_scope(old)));
    }
    let changes_other_fields = old.disabled != new.disabled || old.epoch != new.epoch || old.name != new.name;
    let changes_only_boundary = old.boundary != new.boundary && !changes_other_fields;
    if !changes_only_boundary {
        required.push((update, principal_scope(old)));
    }
    required
}

/// Returns the permissions needed to create, update or move a folder or project. `old_parent` is `None` if
/// `node` does not exist yet. A move also needs `create` on the new parent.
fn permissions_for_scope(
    old_parent: Option<Node>,
    new_parent: Node,
    node: Node,
    create: &'static str,
    update: &'static str,
) -> Vec<(&'static str, Node)> {
    match old_parent {
        None => vec![(create, new_parent)],
        Some(old) if old == new_parent => vec![(update, node)],
        Some(_) => vec![(update, node), (create, new_parent)],
    }
}

/// Returns the scope in which a principal is administered.
fn principal_scope(principal: &Principal) -> Node {
    principal.project.map_or(Node::Root, Node::Project)
}

fn project_parent(project: &Project) -> Node {
    project
        .folder
        .map_or(Node::Organisation(project.organisation), Node::Folder)
}

/// Returns the scope from which a deny policy on `node` is managed, which is its parent.
fn deny_admin_scope(world: &World, node: Node) -> Node {
    world.parent(node).unwrap_or(Node::Root)
}

/// Refuses a change that grants anyone a permission that the caller does not hold.
///
/// # Errors
/// The [`ChangeRefusal`] describes the first violation.
pub fn check_no_escalation(
    world: &World,
    requester: &ChangeRequester<'_>,
    change: &Change,
) -> Result<(), ChangeRefusal> {
    match change {
        Change::PutBinding(binding) => {
            let grantees = expand_grantees(world, &binding.subject);
            let condition = binding.condition.as_ref();
            require_role(world, requester, &grantees, binding.role, binding.node, condition)
        }
        Change::PutGroup(id, group) => {
            check_group_update(world, requester, &Subject::Group(*id), group, change)
        }
        Change::RemoveGroup(id) => check_denies_naming_group(world, requester, &Subject::Group(*id)),
        Change::PutPrincipal(id, principal) => match world.principal(*id) {
            // A new principal has no bindings yet.
            None => Ok(()),
            Some(old) => {
                let subject = crate::world::subject_of(old, *id);
                check_principal_update(world, requester, old, principal, &subject)
            }
        },
        Change::PutRole(id, role) => match world.role(*id) {
            // A new role is not bound yet.
            None => Ok(()),
            Some(old) => check_role_update(world, requester, RoleRef::Custom(*id), old, role),
        },
        Change::PutFolder(id, folder) => check_move(world, requester, Node::Folder(*id), folder.parent),
        Change::PutProject(id, project) => {
            check_move(world, requester, Node::Project(*id), project_parent(project))
        }
        // These only remove access or create an empty scope. The exception is removing or replacing a deny
        // policy, for which the permission from `permissions_for_change` is deliberately enough.
        Change::RemovePrincipal(_)
        | Change::PutOrganisation(..)
        | Change::RemoveOrganisation(_)
        | Change::RemoveFolder(_)
        | Change::RemoveProject(_)
        | Change::RemoveRole(_)
        | Change::RemoveBinding(_)
        | Change::PutDeny(_)
        | Change::RemoveDeny(_) => Ok(()),
    }
}

/// Requires the caller to hold every permission that `subject` has, directly or through groups. This protects
/// operations that let the caller, or someone whom the caller chooses, act as `subject`.
pub fn require_permissions_of(
    world: &World,
    requester: &ChangeRequester<'_>,
    subject: &Subject,
) -> Result<(), ChangeRefusal> {
    let subject_and_groups = world.subjects_of(subject).unwrap_or_default();
    let grantees = [subject_and_groups.clone()];
    for binding in world.bindings_of(&subject_and_groups) {
        let condition = binding.condition.as_ref();
        require_role(world, requester, &grantees, binding.role, binding.node, condition)?;
    }
    Ok(())
}

/// Requires the caller to hold `action` on `node` without a condition and without any deny policy that
/// applies to it. This protects the creation of credentials whose later use is not checked against policies.
pub fn require_unconditional_permission(
    world: &World,
    requester: &ChangeRequester<'_>,
    action: &'static str,
    node: Node,
) -> Result<(), ChangeRefusal> {
    let caller_and_groups = world.subjects_of(requester.subject).unwrap_or_default();
    let chain = world.chain(node).unwrap_or_default();
    let applies = |deny: &Deny| {
        deny.covers(action) && deny.applies_to(&caller_and_groups) && chain.contains(&deny.node)
    };
    if world.denies().any(applies) {
        return Err(ChangeRefusal::NotHeld {
            action: action.to_owned(),
            node,
        });
    }
    let no_grantees: &[Grantee] = &[];
    let no_condition = None;
    require_permission(world, requester, no_grantees, action, node, no_condition)
}

/// Returns everyone who would receive a grant to `subject`: the subject itself, or all members of a group.
fn expand_grantees(world: &World, subject: &Subject) -> Vec<Grantee> {
    let members = world.members_of(subject).into_iter();
    members.filter_map(|member| world.subjects_of(&member)).collect()
}

/// Checks a change of a group's members. The caller must hold everything that is bound to the group or to a
/// group that contains it.
fn check_group_update(
    world: &World,
    requester: &ChangeRequester<'_>,
    subject: &Subject,
    new: &Group,
    change: &Change,
) -> Result<(), ChangeRefusal> {
    let Some(old) = subject.id().and_then(|id| world.group(id)) else {
        // A new group has no bindings yet.
        return Ok(());
    };
    if old.members == new.members {
        return Ok(());
    }
    check_denies_naming_group(world, requester, subject)?;
    let group_and_ancestors = world.subjects_of(subject).unwrap_or_default();
    let has_bindings = world.bindings_of(&group_and_ancestors).next().is_some();
    if !has_bindings {
        return Ok(());
    }

    // The grantees are the members that the group will have after the change.
    let mut updated_world = world.clone();
    updated_world.apply(change);
    let grantees = expand_grantees(&updated_world, subject);
    for binding in world.bindings_of(&group_and_ancestors) {
        let condition = binding.condition.as_ref();
        require_role(world, requester, &grantees, binding.role, binding.node, condition)?;
    }
    Ok(())
}

/// Requires the caller to be able to delete every deny policy that names `group` or a group that contains it,
/// because a membership change can move principals out of such a policy's reach.
fn check_denies_naming_group(
    world: &World,
    requester: &ChangeRequester<'_>,
    group: &Subject,
) -> Result<(), ChangeRefusal> {
    let group_and_ancestors = world.subjects_of(group).unwrap_or_default();
    for deny in world.denies() {
        let mut named_subjects = deny.subjects.iter().chain(&deny.except);
        if named_subjects.any(|subject| group_and_ancestors.contains(subject)) {
            require_can_delete_deny(world, requester, deny)?;
        }
    }
    Ok(())
}

fn require_can_delete_deny(
    world: &World,
    requester: &ChangeRequester<'_>,
    deny: &Deny,
) -> Result<(), ChangeRefusal> {
    let scope = deny_admin_scope(world, deny.node).as_resource();
    let request = AuthzRequest::new(requester.subject, "iam.deny.delete", &scope, requester.context);
    if decide(world, &request).allowed {
        Ok(())
    } else {
        Err(ChangeRefusal::BypassesDeny(deny.id))
    }
}

/// Checks an update of a principal. Re-enabling it or changing its boundary may restore any of its
/// permissions, so the caller must hold them all.
fn check_principal_update(
    world: &World,
    requester: &ChangeRequester<'_>,
    old: &Principal,
    new: &Principal,
    subject: &Subject,
) -> Result<(), ChangeRefusal> {
    if old.kind != new.kind || old.project != new.project {
        return Err(ChangeRefusal::ImmutableField);
    }
    let is_reenabled = old.disabled && !new.disabled;
    let boundary_changed = old.boundary != new.boundary;
    if boundary_changed && requester.subject == subject {
        return Err(ChangeRefusal::OwnBoundary);
    }
    if is_reenabled || boundary_changed {
        return require_permissions_of(world, requester, subject);
    }
    Ok(())
}

/// Checks an update of a custom role. The caller must hold each added permission wherever the role is bound.
fn check_role_update(
    world: &World,
    requester: &ChangeRequester<'_>,
    role: RoleRef,
    old: &CustomRole,
    new: &CustomRole,
) -> Result<(), ChangeRefusal> {
    if old.owner != new.owner {
        return Err(ChangeRefusal::ImmutableField);
    }
    let mut added: Vec<&str> = new.actions.difference(&old.actions).copied().collect();
    let added_application_actions = new.application_actions.difference(&old.application_actions);
    added.extend(added_application_actions.map(String::as_str));
    if added.is_empty() {
        return Ok(());
    }
    for binding in world.bindings().filter(|binding| binding.role == role) {
        let grantees = expand_grantees(world, &binding.subject);
        for action in &added {
            let condition = binding.condition.as_ref();
            require_permission(world, requester, &grantees, action, binding.node, condition)?;
        }
    }
    // Every permission boundary that uses the role is widened too.
    for (id, principal) in world.principals() {
        if principal.boundary.is_some_and(|cap| cap.role == role) {
            require_permissions_of(world, requester, &crate::world::subject_of(principal, id))?;
        }
    }
    Ok(())
}

/// Checks the move of `node` to `parent`. The move brings the node under the bindings and boundaries of its
/// new ancestors, and out of the deny policies of its old ones.
fn check_move(
    world: &World,
    requester: &ChangeRequester<'_>,
    node: Node,
    parent: Node,
) -> Result<(), ChangeRefusal> {
    let (Some(old_chain), Some(mut new_chain)) = (world.chain(node), world.chain(parent)) else {
        // The node is being created, or its parent does not exist. Neither is a move.
        return Ok(());
    };
    new_chain.insert(0, node);
    let entered = |scope: &Node| new_chain.contains(scope) && !old_chain.contains(scope);
    let left = |scope: &Node| old_chain.contains(scope) && !new_chain.contains(scope);

    // Bindings on the new ancestors now reach the node.
    for binding in world.bindings().filter(|binding| entered(&binding.node)) {
        let grantees = expand_grantees(world, &binding.subject);
        let condition = binding.condition.as_ref();
        require_role(world, requester, &grantees, binding.role, node, condition)?;
    }
    // A boundary on a new ancestor now allows its principal's permissions on the node.
    for (id, principal) in world.principals() {
        if principal.boundary.is_some_and(|cap| entered(&cap.node)) {
            require_permissions_of(world, requester, &crate::world::subject_of(principal, id))?;
        }
    }
    // Deny policies on the old ancestors no longer reach the node.
    for deny in world.denies().filter(|deny| left(&deny.node)) {
        require_can_delete_deny(world, requester, deny)?;
    }
    Ok(())
}

/// Requires the caller to hold every permission of `role` on `node`.
fn require_role(
    world: &World,
    requester: &ChangeRequester<'_>,
    grantees: &[Grantee],
    role: RoleRef,
    node: Node,
    condition: Option<&Condition>,
) -> Result<(), ChangeRefusal> {
    world
        .role_actions(role)
        .into_iter()
        .try_for_each(|action| require_permission(world, requester, grantees, action, node, condition))
}

/// Requires the caller to hold `action` on `node` and all its descendants. `condition` is the condition of
/// the new grant, and `grantees` are those who receive it.
fn require_permission(
    world: &World,
    requester: &ChangeRequester<'_>,
    grantees: &[Grantee],
    action: &str,
    node: Node,
    condition: Option<&Condition>,
) -> Result<(), ChangeRefusal> {
    // A grant on a deleted scope has no effect, because ids are never reused.
    let Some(chain) = world.chain(node) else {
        return Ok(());
    };
    // A root shell on a cluster node holds every permission, even without a binding.
    let is_root_shell = requester.context.authenticated_by == AuthenticatedBy::Certificate
        && *requester.subject == Subject::Workload(crate::search::ROOT_SHELL.to_owned());
    if is_root_shell {
        return Ok(());
    }

    let not_held = || {
        Err(ChangeRefusal::NotHeld {
            action: action.to_owned(),
            node,
        })
    };
    let Some(caller_and_groups) = world.subjects_of(requester.subject) else {
        return not_held();
    };
    let principal = requester.subject.id().and_then(|id| world.principal(id));
    if principal.is_some_and(|principal| principal.disabled) {
        return not_held();
    }

    // Two caps can limit the caller to one role on one scope: its permission boundary, and that of its token.
    let boundary = principal.and_then(|principal| principal.boundary);
    let token_cap = requester.context.cap;
    for cap in [boundary, token_cap].into_iter().flatten() {
        if !world.cap_allows(&cap, action, &chain) {
            return not_held();
        }
    }

    // One of the caller's bindings must apply whenever the new grant would.
    let has_binding = world
        .bindings_granting(&caller_and_groups, &chain, action)
        .any(|entry| holds_whenever(entry.binding.condition.as_ref(), condition));
    if !has_binding {
        return not_held();
    }
    if is_grant_denied(world, &caller_and_groups, grantees, action, node, &chain) {
        return not_held();
    }
    Ok(())
}

/// Returns whether the condition `held` is satisfied whenever `granted` is. `None` is always satisfied.
fn holds_whenever(held: Option<&Condition>, granted: Option<&Condition>) -> bool {
    let Some(held) = held else {
        return true;
    };
    granted.is_some_and(|granted| granted.implies(held))
}

/// Returns whether a deny policy that applies to the caller blocks the grant. `chain` is `node` followed by
/// its ancestors.
///
/// A policy that always denies the caller all of `node` blocks the grant. So does a policy that denies the
/// caller only a part of `node`, or only at times, unless it restricts every grantee in the same way.
fn is_grant_denied(
    world: &World,
    caller_and_groups: &[Subject],
    grantees: &[Grantee],
    action: &str,
    node: Node,
    chain: &[Node],
) -> bool {
    for deny in world.denies() {
        if !deny.covers(action) || !deny.applies_to(caller_and_groups) {
            continue;
        }
        let covers_node = chain.contains(&deny.node);
        let is_on_descendant = || {
            world
                .chain(deny.node)
                .is_some_and(|deny_chain| deny_chain.contains(&node))
        };
        if !covers_node && !is_on_descendant() {
            continue;
        }
        let always_blocks_caller = covers_node && deny.unless.is_none();
        let spares_a_grantee = grantees.iter().any(|grantee| !deny.applies_to(grantee));
        if always_blocks_caller || spares_a_grantee {
            return true;
        }
    }
    false
}
