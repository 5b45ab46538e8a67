//! Reverse queries (who may do an action, what a subject may do, and in which scopes) and dry runs of
//! changes.
//!
//! The indexes only narrow down the candidates: each result is confirmed by [`decide`]. Tests compare the
//! results with a brute-force search.

use std::collections::{BTreeMap, BTreeSet};

use crate::world::subject_of;
use crate::{
    Attributes, AuthenticatedBy, Binding, Change, Context, Deny, Node, Question, ResourceRef, Subject, World,
    action, decide,
};

/// Maximum number of differences that a dry run returns.
pub const MAX_DIFFERENCES: usize = 1000;
/// Maximum number of decisions that a dry run evaluates in each of the two worlds.
const MAX_QUESTIONS: usize = 100_000;
/// Workload path of a root shell on a cluster node, the break-glass identity.
pub(crate) const ROOT_SHELL: &str = "operator/root";

/// An authorization decision that a change reverses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Access {
    pub subject: Subject,
    pub action: String,
    pub node: Node,
    /// The decision after the change; before it, the decision was the opposite.
    pub allowed: bool,
}

/// Returns `context` with the authentication method that `subject` would use, instead of that of the
/// searching caller: a certificate for a workload, otherwise a token.
fn as_it_would_come(subject: &Subject, context: Context) -> Context {
    let authenticated_by = match subject {
        Subject::Workload(_) => AuthenticatedBy::Certificate,
        Subject::User(_) | Subject::ServiceAccount(_) | Subject::Group(_) => AuthenticatedBy::Token,
    };
    Context {
        authenticated_by,
        ..context
    }
}

fn may(
    world: &World,
    subject: &Subject,
    action: &str,
    resource: &ResourceRef,
    context: Context,
    attributes: Attributes<'_>,
) -> bool {
    let question = Question {
        subject,
        action,
        resource,
        context: as_it_would_come(subject, context),
        attributes,
    };
    decide(world, &question).allowed
}

/// Returns all users and service accounts, the workloads that have a binding, and the root shell.
fn everybody(world: &World) -> BTreeSet<Subject> {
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
pub fn who_can(
    world: &World,
    name: &str,
    resource: &ResourceRef,
    context: Context,
    attributes: Attributes<'_>,
) -> BTreeSet<Subject> {
    let Some(chain) = world.chain(resource.node()) else {
        return BTreeSet::new();
    };
    let candidates = if action(name).is_some_and(|action| action.everyone) {
        everybody(world)
    } else {
        let bound = world
            .bindings()
            .filter(|binding| chain.contains(&binding.node) && world.role_has(binding.role, name));
        let mut candidates: BTreeSet<Subject> = bound
            .flat_map(|binding| world.members_of(&binding.subject))
            .collect();
        candidates.insert(Subject::Workload(ROOT_SHELL.to_owned()));
        candidates
    };
    candidates
        .into_iter()
        .filter(|subject| may(world, subject, name, resource, context, attributes))
        .collect()
}

/// Returns the actions that `subject` may perform on `resource`.
#[must_use]
pub fn what_can<'a>(
    world: &'a World,
    subject: &Subject,
    resource: &ResourceRef,
    context: Context,
    attributes: Attributes<'_>,
) -> Vec<&'a str> {
    world
        .action_names()
        .filter(|name| may(world, subject, name, resource, context, attributes))
        .collect()
}

/// Returns the scopes in which `subject` may perform the action.
#[must_use]
pub fn on_which(world: &World, subject: &Subject, name: &str, context: Context) -> Vec<Node> {
    let Some(subjects) = world.subjects_of(subject) else {
        return Vec::new();
    };
    let everywhere = action(name).is_some_and(|action| action.everyone)
        || *subject == Subject::Workload(ROOT_SHELL.to_owned());
    let bound: BTreeSet<Node> = world
        .bindings_of(&subjects)
        .filter(|binding| world.role_has(binding.role, name))
        .map(|binding| binding.node)
        .collect();
    let is_possible = |node: &Node| {
        everywhere
            || world
                .chain(*node)
                .is_some_and(|chain| chain.iter().any(|above| bound.contains(above)))
    };
    let attributes = Attributes::default();
    world
        .nodes()
        .filter(is_possible)
        .filter(|node| may(world, subject, name, &node.as_resource(), context, attributes))
        .collect()
}

/// Returns the sorted decisions that differ between `before` and `after`, and whether that list is complete.
/// The search stops at [`MAX_DIFFERENCES`] results or `MAX_QUESTIONS` evaluated decisions.
#[must_use]
pub fn difference(
    before: &World,
    after: &World,
    changes: &[Change],
    context: Context,
) -> (Vec<Access>, bool) {
    let mut reach = Reach::default();
    for change in changes {
        reach.of_change(before, change);
        reach.of_change(after, change);
    }
    let mut found = Vec::new();
    let mut asked = 0;
    for (node, who) in &reach.pairs {
        let resource = node.as_resource();
        for subject in who {
            for action in after.action_names() {
                if asked == MAX_QUESTIONS || found.len() == MAX_DIFFERENCES {
                    found.sort();
                    return (found, false);
                }
                asked += 1;
                let ask = |world| may(world, subject, action, &resource, context, Attributes::default());
                let allowed = ask(after);
                if ask(before) != allowed {
                    found.push(Access {
                        subject: subject.clone(),
                        action: action.to_owned(),
                        node: *node,
                        allowed,
                    });
                }
            }
        }
    }
    found.sort();
    (found, true)
}

/// The scopes and subjects whose decisions a set of changes can affect.
#[derive(Default)]
struct Reach {
    pairs: BTreeMap<Node, BTreeSet<Subject>>,
}

impl Reach {
    /// Marks the given subjects as affected in `node` and in all its descendants.
    fn add(&mut self, world: &World, node: Node, who: &BTreeSet<Subject>) {
        for one in world.beneath(node) {
            self.pairs.entry(one).or_default().extend(who.iter().cloned());
        }
    }

    fn of_change(&mut self, world: &World, change: &Change) {
        match change {
            Change::PutBinding(Binding { id, .. }) | Change::RemoveBinding(id) => {
                if let Some(binding) = world.binding(*id) {
                    self.add(world, binding.node, &world.members_of(&binding.subject));
                }
            }
            Change::PutDeny(Deny { id, .. }) | Change::RemoveDeny(id) => {
                if let Some(deny) = world.deny(*id) {
                    self.add(world, deny.node, &everybody(world));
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
                self.add(world, Node::Folder(*id), &everybody(world));
            }
            Change::PutProject(id, _) | Change::RemoveProject(id) => {
                self.add(world, Node::Project(*id), &everybody(world));
            }
            Change::PutOrganisation(id, _) | Change::RemoveOrganisation(id) => {
                self.add(world, Node::Organisation(*id), &everybody(world));
            }
            Change::PutRole(..) | Change::RemoveRole(_) => {
                self.add(world, Node::Root, &everybody(world));
            }
        }
    }
}
