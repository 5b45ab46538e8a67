//! Reverse queries (who may do an action, what a subject may do, and in which scopes) and dry runs of
//! changes.
//!
//! A [`World`] is a snapshot of all authorization data. A scope ([`Node`]) is the root, an organisation, a
//! folder or a project, and its *chain* is the scope and its ancestors.
//!
//! Each search uses the bindings only to narrow down the candidates, and confirms each result with
//! [`decide`]. Tests compare the results with a brute-force search.

use std::collections::{BTreeMap, BTreeSet};

use crate::world::subject_of;
use crate::{
    Attributes, AuthenticatedBy, AuthzRequest, Binding, Change, Context, Deny, Node, ResourceRef, Subject,
    World, action, decide,
};

/// Maximum number of differences that a dry run returns.
pub const MAX_DIFFERENCES: usize = 1000;
/// Maximum number of decisions that a dry run evaluates in each of the two worlds.
const MAX_DRY_RUN_DECISIONS: usize = 100_000;
/// Workload path of a root shell on a cluster node, the break-glass identity.
pub(crate) const ROOT_SHELL: &str = "operator/root";

/// An authorization decision that a change reverses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AccessChange {
    pub subject: Subject,
    pub action: String,
    pub node: Node,
    /// The decision after the change; before it, the decision was the opposite.
    pub allowed: bool,
}

/// Returns `context` with the authentication method that `subject` would use, instead of that of the
/// searching caller: a certificate for a workload, otherwise a token.
fn context_for_subject(subject: &Subject, context: Context) -> Context {
    let authenticated_by = match subject {
        Subject::Workload(_) => AuthenticatedBy::Certificate,
        Subject::User(_) | Subject::ServiceAccount(_) | Subject::Group(_) => AuthenticatedBy::Token,
    };
    Context {
        authenticated_by,
        ..context
    }
}

fn is_allowed(
    world: &World,
    subject: &Subject,
    action: &str,
    resource: &ResourceRef,
    context: Context,
    attributes: Attributes<'_>,
) -> bool {
    let request = AuthzRequest {
        subject,
        action,
        resource,
        context: context_for_subject(subject, context),
        attributes,
    };
    decide(world, &request).allowed
}

/// Returns all users and service accounts, the workloads that have a binding, and the root shell.
fn all_subjects(world: &World) -> BTreeSet<Subject> {
    let principals = world
        .principals()
        .map(|(id, principal)| subject_of(principal, id));
    let workloads = world
        .bindings()
        .map(|binding| &binding.subject)
        .filter(|subject| matches!(subject, Subject::Workload(_)))
        .cloned();
    let root_shell = std::iter::once(Subject::Workload(ROOT_SHELL.to_owned()));
    principals.chain(workloads).chain(root_shell).collect()
}

/// Returns the subjects that may perform the action on `resource`. Workloads are only considered if they have
/// a binding or are the root shell.
#[must_use]
pub fn allowed_subjects(
    world: &World,
    action_name: &str,
    resource: &ResourceRef,
    context: Context,
    attributes: Attributes<'_>,
) -> BTreeSet<Subject> {
    let Some(chain) = world.chain(resource.node()) else {
        return BTreeSet::new();
    };
    let is_granted_to_everyone = action(action_name).is_some_and(|action| action.granted_to_everyone);
    let candidates = if is_granted_to_everyone {
        all_subjects(world)
    } else {
        let granting_bindings = world
            .bindings()
            .filter(|binding| chain.contains(&binding.node) && world.role_has(binding.role, action_name));
        let mut candidates: BTreeSet<Subject> = granting_bindings
            .flat_map(|binding| world.members_of(&binding.subject))
            .collect();
        // The root shell needs no binding.
        candidates.insert(Subject::Workload(ROOT_SHELL.to_owned()));
        candidates
    };
    candidates
        .into_iter()
        .filter(|subject| is_allowed(world, subject, action_name, resource, context, attributes))
        .collect()
}

/// Returns the actions that `subject` may perform on `resource`.
#[must_use]
pub fn allowed_actions<'a>(
    world: &'a World,
    subject: &Subject,
    resource: &ResourceRef,
    context: Context,
    attributes: Attributes<'_>,
) -> Vec<&'a str> {
    world
        .action_names()
        .filter(|action_name| is_allowed(world, subject, action_name, resource, context, attributes))
        .collect()
}

/// Returns the scopes in which `subject` may perform the action.
#[must_use]
pub fn allowed_scopes(world: &World, subject: &Subject, action_name: &str, context: Context) -> Vec<Node> {
    let Some(subject_and_groups) = world.subjects_of(subject) else {
        return Vec::new();
    };
    let needs_no_binding = action(action_name).is_some_and(|action| action.granted_to_everyone)
        || *subject == Subject::Workload(ROOT_SHELL.to_owned());
    let bound_scopes: BTreeSet<Node> = world
        .bindings_of(&subject_and_groups)
        .filter(|binding| world.role_has(binding.role, action_name))
        .map(|binding| binding.node)
        .collect();
    let is_at_or_below_binding = |node: Node| {
        let chain = world.chain(node).unwrap_or_default();
        chain.iter().any(|scope| bound_scopes.contains(scope))
    };
    let attributes = Attributes::default();
    world
        .nodes()
        .filter(|node| needs_no_binding || is_at_or_below_binding(*node))
        .filter(|node| {
            is_allowed(
                world,
                subject,
                action_name,
                &node.as_resource(),
                context,
                attributes,
            )
        })
        .collect()
}

/// Returns the sorted decisions that differ between `before` and `after`, and whether that list is complete.
/// The search stops at [`MAX_DIFFERENCES`] results or `MAX_DRY_RUN_DECISIONS` evaluated decisions.
#[must_use]
pub fn access_changes(
    before: &World,
    after: &World,
    changes: &[Change],
    context: Context,
) -> (Vec<AccessChange>, bool) {
    // A change can affect both the old and the new members or subtree, so consult both worlds.
    let mut affected = AffectedPairs::default();
    for change in changes {
        affected.add_change(before, change);
        affected.add_change(after, change);
    }

    // Decide every action for each affected pair in both worlds.
    let mut differences = Vec::new();
    let mut evaluated_count = 0;
    for (node, subjects) in &affected.subjects_by_scope {
        let resource = node.as_resource();
        for subject in subjects {
            for action in after.action_names() {
                let is_limit_reached =
                    evaluated_count == MAX_DRY_RUN_DECISIONS || differences.len() == MAX_DIFFERENCES;
                if is_limit_reached {
                    differences.sort();
                    return (differences, false);
                }
                evaluated_count += 1;
                let is_allowed_in =
                    |world| is_allowed(world, subject, action, &resource, context, Attributes::default());
                let allowed = is_allowed_in(after);
                if is_allowed_in(before) != allowed {
                    differences.push(AccessChange {
                        subject: subject.clone(),
                        action: action.to_owned(),
                        node: *node,
                        allowed,
                    });
                }
            }
        }
    }
    differences.sort();
    (differences, true)
}

/// The scopes and subjects whose decisions a set of changes can affect.
#[derive(Default)]
struct AffectedPairs {
    subjects_by_scope: BTreeMap<Node, BTreeSet<Subject>>,
}

impl AffectedPairs {
    /// Marks the given subjects as affected in `node` and in all its descendants.
    fn add(&mut self, world: &World, node: Node, subjects: &BTreeSet<Subject>) {
        for scope in world.subtree(node) {
            self.subjects_by_scope
                .entry(scope)
                .or_default()
                .extend(subjects.iter().cloned());
        }
    }

    /// Marks the scopes and subjects that depend on the changed record, as that record is in `world`.
    fn add_change(&mut self, world: &World, change: &Change) {
        match change {
            Change::PutBinding(Binding { id, .. }) | Change::RemoveBinding(id) => {
                if let Some(binding) = world.binding(*id) {
                    self.add(world, binding.node, &world.members_of(&binding.subject));
                }
            }
            Change::PutDeny(Deny { id, .. }) | Change::RemoveDeny(id) => {
                if let Some(deny) = world.deny(*id) {
                    self.add(world, deny.node, &all_subjects(world));
                }
            }
            Change::PutGroup(id, _) | Change::RemoveGroup(id) => {
                self.add(world, Node::Root, &world.members_of(&Subject::Group(*id)));
            }
            Change::PutPrincipal(id, _) | Change::RemovePrincipal(id) => {
                if let Some(principal) = world.principal(*id) {
                    self.add(world, Node::Root, &BTreeSet::from([subject_of(principal, *id)]));
                }
            }
            Change::PutFolder(id, _) | Change::RemoveFolder(id) => {
                self.add(world, Node::Folder(*id), &all_subjects(world));
            }
            Change::PutProject(id, _) | Change::RemoveProject(id) => {
                self.add(world, Node::Project(*id), &all_subjects(world));
            }
            Change::PutOrganisation(id, _) | Change::RemoveOrganisation(id) => {
                self.add(world, Node::Organisation(*id), &all_subjects(world));
            }
            Change::PutRole(..) | Change::RemoveRole(_) => {
                self.add(world, Node::Root, &all_subjects(world));
            }
        }
    }
}
