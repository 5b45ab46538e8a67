//! Nobody grants, or edits into being, what they do not hold.
//!
//! A change passes two gates. [`needs`] says which permissions the act itself takes. [`no_gain`] looks at what the
//! change gives to anybody, in whatever way: a binding, a member of a group, a permission more in a role, a move to a
//! place where others hold roles, a boundary taken away, a disabled principal that comes back, a guard-rail left behind.
//! All of it must be held by whoever asks.
//!
//! *Held* is stricter than allowed now: a permit counts only when it has no condition, or one that the new grant's
//! condition implies; a guard-rail on the asker counts unless it binds whoever is given the permission just as well.
//!
//! A guard-rail is ruled from above the place where it stands, so that whoever rules the place cannot lift it.

use crate::{
    AuthenticatedBy, Change, Condition, Context, CustomRole, Deny, Group, Node, Principal, PrincipalKind,
    Project, Question, RoleRef, Subject, World, decide,
};

/// Who asks for a change.
#[derive(Clone, Copy, Debug)]
pub struct Asker<'a> {
    /// Who.
    pub subject: &'a Subject,
    /// How it came in.
    pub context: Context,
}

/// Why a change is refused although the act itself is permitted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It would give somebody what the asker does not hold.
    #[error("this would grant `{action}` on {node}, which you do not hold yourself")]
    NotHeld {
        /// The permission.
        action: String,
        /// Where.
        node: Node,
    },
    /// It would take somebody out of a guard-rail's reach, and the asker does not rule the guard-rail.
    #[error("this would bypass the deny policy {0}, which you may not delete")]
    GuardRail(hearth_types::DenyId),
    /// Nobody sets their own boundary.
    #[error("you cannot change your own permission boundary")]
    OwnBoundary,
    /// What a principal is and where it belongs stays.
    #[error("the kind and the project of a principal, and the owner of a role, cannot be changed")]
    Fixed,
}

/// Somebody who is given something: itself first, then the groups above it.
type Grantee = Vec<Subject>;

/// The permissions that the change takes, each with its place.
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

/// Where a principal is administered.
fn home(principal: &Principal) -> Node {
    principal.project.map_or(Node::Root, Node::Project)
}

fn lies_in(project: &Project) -> Node {
    project
        .folder
        .map_or(Node::Organisation(project.organisation), Node::Folder)
}

/// Where somebody must have the right over a guard-rail that stands on `node`: one step above it.
fn ruled_from(world: &World, node: Node) -> Node {
    world.parent(node).unwrap_or(Node::Root)
}

/// Refuses a change that gives anybody what the asker does not hold.
///
/// # Errors
/// [`Refusal`] names the first thing that is not held.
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
        // These take away, or make what nobody has anything in yet; over guard-rails rules whoever has the permission.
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

/// Refuses when `subject` holds anything, directly or through groups, that the asker does not: for acts that let the
/// asker, or somebody of its choice, act as the subject.
///
/// # Errors
/// [`Refusal::NotHeld`].
pub fn refuse_stronger(world: &World, asker: &Asker<'_>, subject: &Subject) -> Result<(), Refusal> {
    let subjects = world.subjects_of(subject).unwrap_or_default();
    let grantees = [subjects.clone()];
    for binding in world.bindings_of(&subjects) {
        let condition = binding.condition.as_ref();
        grant(world, asker, &grantees, binding.role, binding.node, condition)?;
    }
    Ok(())
}

/// Refuses unless the asker holds the permission there under no condition and no guard-rail: for credentials whose use no policy
/// sees.
///
/// # Errors
/// [`Refusal::NotHeld`].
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

/// A change of who is in a group moves people into and out of the guard-rails that name it, or a group above it.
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
    // A boundary that is made of the role gets wider too.
    for (id, principal) in world.principals() {
        if principal.boundary.is_some_and(|cap| cap.role == role) {
            refuse_stronger(world, asker, &crate::world::subject_of(principal, id))?;
        }
    }
    Ok(())
}

/// A move brings the place under other bindings and boundaries, and out of guard-rails.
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

/// Whether the asker holds the permission on the place and everything beneath it, at every moment that the condition
/// lets through.
fn holds(
    world: &World,
    asker: &Asker<'_>,
    grantees: &[Grantee],
    action: &str,
    node: Node,
    condition: Option<&Condition>,
) -> Result<(), Refusal> {
    // A place that is gone never comes back: ids are not used twice.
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
