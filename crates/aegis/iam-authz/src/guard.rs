//! Prevents privilege escalation: a caller cannot grant, directly or indirectly, a permission that it does
//! not hold.
//!
//! A change must pass two checks. [`needs`] returns the permissions that the operation itself requires.
//! [`no_gain`] requires the caller to hold everything that the change grants to anyone, whether by a new
//! binding, a new group member, a permission added to a role, a move into a scope where others hold roles, a
//! changed boundary, a re-enabled principal, or a move out of a deny policy's reach.
//!
//! *Holding* a permission is stricter than being allowed right now. A binding counts only if it has no
//! condition, or one that the new grant's condition implies. A deny policy that applies to the caller counts
//! against it, unless it applies to the grantees as well.
//!
//! A deny policy is managed from the parent of its scope, so that the scope's own administrators cannot lift
//! it.

use crate::{
    AuthenticatedBy, Change, Condition, Context, CustomRole, Deny, Group, Node, Principal, PrincipalKind,
    Project, Question, RoleRef, Subject, World, decide,
};

/// The caller that requests a change.
#[derive(Clone, Copy, Debug)]
pub struct Asker<'a> {
    pub subject: &'a Subject,
    pub context: Context,
}

/// Why a change is refused although the caller has the permission for the operation itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The change would grant a permission that the caller does not hold.
    #[error("this would grant `{action}` on {node}, which you do not hold yourself")]
    NotHeld { action: String, node: Node },
    /// The change could exempt a principal from a deny policy that the caller may not delete.
    #[error("this would bypass the deny policy {0}, which you may not delete")]
    GuardRail(hearth_types::DenyId),
    /// A principal cannot change its own permission boundary.
    #[error("you cannot change your own permission boundary")]
    OwnBoundary,
    /// The change modifies a principal's kind or project, or a role's owner.
    #[error("the kind and the project of a principal, and the owner of a role, cannot be changed")]
    Fixed,
}

/// A subject that receives a permission, followed by all groups that it belongs to.
type Grantee = Vec<Subject>;

/// Returns the permissions that `change` requires, each with the scope on which it is required.
#[must_use]
pub fn needs(world: &World, change: &Change) -> Vec<(&'static str, Node)> {
    match change {
        Change::PutPrincipal(id, principal) => needs_principal(world.principal(*id), principal),
        Change::RemovePrincipal(id) => {
            let place = world.principal(*id).map_or(Node::Root, home);
            let is_user = place == Node::Root;
            vec![(
                if is_user {
                    "iam.user.delete"
                } else {
                    "iam.serviceaccount.delete"
                },
                place,
            )]
        }
        Change::PutGroup(id, _) if world.group(*id).is_some() => vec![("iam.group.update", Node::Root)],
        Change::PutGroup(..) => vec![("iam.group.create", Node::Root)],
        Change::RemoveGroup(_) => vec![("iam.group.delete", Node::Root)],
        Change::PutOrganisation(id, _) => match world.organisation(*id) {
            Some(_) => vec![("iam.organisation.update", Node::Organisation(*id))],
            None => vec![("iam.organisation.create", Node::Root)],
        },
        Change::RemoveOrganisation(id) => vec![("iam.organisation.delete", Node::Organisation(*id))],
        Change::PutFolder(id, folder) => needs_place(
            world.folder(*id).map(|old| old.parent),
            folder.parent,
            Node::Folder(*id),
            ("iam.folder.create", "iam.folder.update"),
        ),
        Change::RemoveFolder(id) => vec![("iam.folder.delete", Node::Folder(*id))],
        Change::PutProject(id, project) => needs_place(
            world.project(*id).map(lies_in),
            lies_in(project),
            Node::Project(*id),
            ("iam.project.create", "iam.project.update"),
        ),
        Change::RemoveProject(id) => vec![("iam.project.delete", Node::Project(*id))],
        Change::PutRole(id, role) => match world.role(*id) {
            Some(old) => vec![("iam.role.update", old.owner)],
            None => vec![("iam.role.create", role.owner)],
        },
        Change::RemoveRole(id) => {
            vec![(
                "iam.role.delete",
                world.role(*id).map_or(Node::Root, |role| role.owner),
            )]
        }
        Change::PutBinding(binding) => {
            let mut all = vec![("iam.binding.create", binding.node)];
            all.extend(
                world
                    .binding(binding.id)
                    .map(|old| ("iam.binding.delete", old.node)),
            );
            all
        }
        Change::RemoveBinding(id) => {
            vec![(
                "iam.binding.delete",
                world.binding(*id).map_or(Node::Root, |one| one.node),
            )]
        }
        Change::PutDeny(deny) => {
            let mut all = vec![("iam.deny.create", ruled_from(world, deny.node))];
            all.extend(
                world
                    .deny(deny.id)
                    .map(|old| ("iam.deny.delete", ruled_from(world, old.node))),
            );
            all
        }
        Change::RemoveDeny(id) => {
            let place = world
                .deny(*id)
                .map_or(Node::Root, |deny| ruled_from(world, deny.node));
            vec![("iam.deny.delete", place)]
        }
    }
}

fn needs_principal(old: Option<&Principal>, new: &Principal) -> Vec<(&'static str, Node)> {
    let (create, update) = match new.kind {
        PrincipalKind::User => ("iam.user.create", "iam.user.update"),
        PrincipalKind::ServiceAccount => ("iam.serviceaccount.create", "iam.serviceaccount.update"),
    };
    let Some(old) = old else {
        return vec![(create, home(new))];
    };
    let mut all = Vec::new();
    if old.boundary != new.boundary {
        all.push(("iam.boundary.set", home(old)));
    }
    if all.is_empty() || old.disabled != new.disabled || old.epoch != new.epoch || old.name != new.name {
        all.push((update, home(old)));
    }
    all
}

/// Returns the permissions needed to create, update or move a folder or project. A move also needs `create`
/// on the new parent.
fn needs_place(
    old_parent: Option<Node>,
    new_parent: Node,
    node: Node,
    (create, update): (&'static str, &'static str),
) -> Vec<(&'static str, Node)> {
    match old_parent {
        None => vec![(create, new_parent)],
        Some(old) if old == new_parent => vec![(update, node)],
        Some(_) => vec![(update, node), (create, new_parent)],
    }
}

/// Returns the scope in which a principal is administered.
fn home(principal: &Principal) -> Node {
    principal.project.map_or(Node::Root, Node::Project)
}

fn lies_in(project: &Project) -> Node {
    project
        .folder
        .map_or(Node::Organisation(project.organisation), Node::Folder)
}

/// Returns the scope from which a deny policy on `node` is managed, which is its parent.
fn ruled_from(world: &World, node: Node) -> Node {
    world.parent(node).unwrap_or(Node::Root)
}

/// Refuses a change that grants anyone a permission that the caller does not hold.
///
/// # Errors
/// The [`Refusal`] describes the first violation.
pub fn no_gain(world: &World, asker: &Asker<'_>, change: &Change) -> Result<(), Refusal> {
    match change {
        Change::PutBinding(binding) => {
            let grantees = grantees(world, &binding.subject);
            let condition = binding.condition.as_ref();
            grant(world, asker, &grantees, binding.role, binding.node, condition)
        }
        Change::PutGroup(id, group) => put_group(world, asker, &Subject::Group(*id), group, change),
        Change::RemoveGroup(id) => leave_denies(world, asker, &Subject::Group(*id)),
        Change::PutPrincipal(id, principal) => match world.principal(*id) {
            None => Ok(()),
            Some(old) => {
                let subject = crate::world::subject_of(old, *id);
                put_principal(world, asker, old, principal, &subject)
            }
        },
        Change::PutRole(id, role) => match world.role(*id) {
            None => Ok(()),
            Some(old) => put_role(world, asker, RoleRef::Custom(*id), old, role),
        },
        Change::PutFolder(id, folder) => moved(world, asker, Node::Folder(*id), folder.parent),
        Change::PutProject(id, project) => moved(world, asker, Node::Project(*id), lies_in(project)),
        // These only remove access or create an empty scope. Deny policies need only the permission from
        // `needs`.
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
/// operations that let the caller, or someone of its choice, act as `subject`.
pub fn refuse_stronger(world: &World, asker: &Asker<'_>, subject: &Subject) -> Result<(), Refusal> {
    let subjects = world.subjects_of(subject).unwrap_or_default();
    let grantees = [subjects.clone()];
    for binding in world.bindings_of(&subjects) {
        let condition = binding.condition.as_ref();
        grant(world, asker, &grantees, binding.role, binding.node, condition)?;
    }
    Ok(())
}

/// Requires the caller to hold `action` on `node` without a condition and without any deny policy that
/// applies to it. This protects the creation of credentials whose later use is not checked against policies.
pub fn holds_outright(
    world: &World,
    asker: &Asker<'_>,
    action: &'static str,
    node: Node,
) -> Result<(), Refusal> {
    let subjects = world.subjects_of(asker.subject).unwrap_or_default();
    let chain = world.chain(node).unwrap_or_default();
    let binds = |deny: &Deny| deny.covers(action) && deny.hits(&subjects) && chain.contains(&deny.node);
    if world.denies().any(binds) {
        return Err(Refusal::NotHeld {
            action: action.to_owned(),
            node,
        });
    }
    holds(world, asker, &[], action, node, None)
}

fn grantees(world: &World, subject: &Subject) -> Vec<Grantee> {
    let members = world.members_of(subject).into_iter();
    members.filter_map(|member| world.subjects_of(&member)).collect()
}

/// Checks a change of a group's members. The caller must hold everything that is bound to the group or to a
/// group that contains it.
fn put_group(
    world: &World,
    asker: &Asker<'_>,
    subject: &Subject,
    group: &Group,
    change: &Change,
) -> Result<(), Refusal> {
    let Some(old) = subject.id().and_then(|id| world.group(id)) else {
        return Ok(());
    };
    if old.members == group.members {
        return Ok(());
    }
    leave_denies(world, asker, subject)?;
    let above = world.subjects_of(subject).unwrap_or_default();
    if world.bindings_of(&above).next().is_none() {
        return Ok(());
    }
    let mut next = world.clone();
    next.apply(change);
    let grantees = grantees(&next, subject);
    for binding in world.bindings_of(&above) {
        let condition = binding.condition.as_ref();
        grant(world, asker, &grantees, binding.role, binding.node, condition)?;
    }
    Ok(())
}

/// Requires the caller to be able to delete every deny policy that names `group` or a group that contains it,
/// because a membership change can move principals out of such a policy's reach.
fn leave_denies(world: &World, asker: &Asker<'_>, group: &Subject) -> Result<(), Refusal> {
    let above = world.subjects_of(group).unwrap_or_default();
    let names_it = |deny: &&Deny| {
        deny.subjects
            .iter()
            .chain(&deny.except)
            .any(|one| above.contains(one))
    };
    world
        .denies()
        .filter(names_it)
        .try_for_each(|deny| rules(world, asker, deny))
}

fn rules(world: &World, asker: &Asker<'_>, deny: &Deny) -> Result<(), Refusal> {
    let place = ruled_from(world, deny.node).as_resource();
    let question = Question::new(asker.subject, "iam.deny.delete", &place, asker.context);
    if decide(world, &question).allowed {
        Ok(())
    } else {
        Err(Refusal::GuardRail(deny.id))
    }
}

/// Checks an update of a principal. Re-enabling it or changing its boundary may restore any of its
/// permissions, so the caller must hold them all.
fn put_principal(
    world: &World,
    asker: &Asker<'_>,
    old: &Principal,
    new: &Principal,
    subject: &Subject,
) -> Result<(), Refusal> {
    if old.kind != new.kind || old.project != new.project {
        return Err(Refusal::Fixed);
    }
    let comes_back = old.disabled && !new.disabled;
    let reaches_further = old.boundary != new.boundary;
    if reaches_further && asker.subject == subject {
        return Err(Refusal::OwnBoundary);
    }
    if comes_back || reaches_further {
        return refuse_stronger(world, asker, subject);
    }
    Ok(())
}

/// Checks an update of a custom role. The caller must hold each added permission wherever the role is bound.
fn put_role(
    world: &World,
    asker: &Asker<'_>,
    role: RoleRef,
    old: &CustomRole,
    new: &CustomRole,
) -> Result<(), Refusal> {
    if old.owner != new.owner {
        return Err(Refusal::Fixed);
    }
    let mut added: Vec<&str> = new.actions.difference(&old.actions).copied().collect();
    let of_applications = new.application_actions.difference(&old.application_actions);
    added.extend(of_applications.map(String::as_str));
    if added.is_empty() {
        return Ok(());
    }
    for binding in world.bindings().filter(|binding| binding.role == role) {
        let grantees = grantees(world, &binding.subject);
        for action in &added {
            let condition = binding.condition.as_ref();
            holds(world, asker, &grantees, action, binding.node, condition)?;
        }
    }
    // Every permission boundary that uses the role is widened too.
    for (id, principal) in world.principals() {
        if principal.boundary.is_some_and(|cap| cap.role == role) {
            refuse_stronger(world, asker, &crate::world::subject_of(principal, id))?;
        }
    }
    Ok(())
}

/// Checks the move of `node` to `parent`. The move brings the node under the bindings and boundaries of its
/// new ancestors, and out of the deny policies of its old ones.
fn moved(world: &World, asker: &Asker<'_>, node: Node, parent: Node) -> Result<(), Refusal> {
    let (Some(old), Some(mut new)) = (world.chain(node), world.chain(parent)) else {
        return Ok(());
    };
    new.insert(0, node);
    let entered = |place: &Node| new.contains(place) && !old.contains(place);
    let left = |place: &Node| old.contains(place) && !new.contains(place);
    for binding in world.bindings().filter(|binding| entered(&binding.node)) {
        let grantees = grantees(world, &binding.subject);
        let condition = binding.condition.as_ref();
        grant(world, asker, &grantees, binding.role, node, condition)?;
    }
    for (id, principal) in world.principals() {
        if principal.boundary.is_some_and(|cap| entered(&cap.node)) {
            refuse_stronger(world, asker, &crate::world::subject_of(principal, id))?;
        }
    }
    world
        .denies()
        .filter(|deny| left(&deny.node))
        .try_for_each(|deny| rules(world, asker, deny))
}

/// Requires the caller to hold every permission of `role` on `node`.
fn grant(
    world: &World,
    asker: &Asker<'_>,
    grantees: &[Grantee],
    role: RoleRef,
    node: Node,
    condition: Option<&Condition>,
) -> Result<(), Refusal> {
    world
        .role_actions(role)
        .into_iter()
        .try_for_each(|action| holds(world, asker, grantees, action, node, condition))
}

/// Requires the caller to hold `action` on `node` and all its descendants, whenever `condition` is satisfied.
fn holds(
    world: &World,
    asker: &Asker<'_>,
    grantees: &[Grantee],
    action: &str,
    node: Node,
    condition: Option<&Condition>,
) -> Result<(), Refusal> {
    // A grant on a deleted scope has no effect, because ids are never reused.
    let Some(chain) = world.chain(node) else {
        return Ok(());
    };
    let is_root_shell = asker.context.authenticated_by == AuthenticatedBy::Certificate
        && *asker.subject == Subject::Workload(crate::search::ROOT_SHELL.to_owned());
    if is_root_shell {
        return Ok(());
    }
    let missing = || {
        Err(Refusal::NotHeld {
            action: action.to_owned(),
            node,
        })
    };
    let Some(subjects) = world.subjects_of(asker.subject) else {
        return missing();
    };
    let principal = asker.subject.id().and_then(|id| world.principal(id));
    if principal.is_some_and(|principal| principal.disabled) {
        return missing();
    }
    let boundary = principal.and_then(|principal| principal.boundary);
    let caps = boundary.iter().chain(asker.context.cap.iter());
    if !caps.into_iter().all(|cap| world.within(cap, action, &chain)) {
        return missing();
    }
    let permits = world.slice(&subjects, &chain, action).any(|entry| {
        entry
            .binding
            .condition
            .as_ref()
            .is_none_or(|own| condition.is_some_and(|new| new.implies(own)))
    });
    if !permits {
        return missing();
    }
    // A deny policy that applies to the caller blocks the grant if it unconditionally covers all of `node`,
    // or if it overlaps `node` and does not apply to every grantee.
    for deny in world.denies() {
        if !deny.covers(action) || !deny.hits(&subjects) {
            continue;
        }
        let above = chain.contains(&deny.node);
        let beneath = || world.chain(deny.node).is_some_and(|below| below.contains(&node));
        if !above && !beneath() {
            continue;
        }
        if (above && deny.unless.is_none()) || grantees.iter().any(|grantee| !deny.hits(grantee)) {
            return missing();
        }
    }
    Ok(())
}
