//! Questions the other way round: who can, what can, on which; and what a change would do to the answers.
//!
//! The index proposes, the decision disposes: every result has been decided, and a test compares with deciding all.

use std::collections::{BTreeMap, BTreeSet};

use crate::world::subject_of;
use crate::{
    Attributes, AuthenticatedBy, Binding, Change, Context, Deny, Node, Question, ResourceRef, Subject, World,
    action, decide,
};

/// Most differences that a dry run shows.
pub const MAX_DIFFERENCES: usize = 1000;
/// Most questions that a dry run asks of each world.
const MAX_QUESTIONS: usize = 100_000;
pub(crate) const ROOT_SHELL: &str = "operator/root";

/// An answer that a change turns.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Access {
    /// Who.
    pub subject: Subject,
    /// What.
    pub action: String,
    /// Where.
    pub node: Node,
    /// The answer after the change; before it was the other one.
    pub allowed: bool,
}

/// A workload is known by its certificate, whoever is looking for it.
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

/// Users, service accounts, and the workloads that are bound somewhere.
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

/// Everybody who may do the action to the resource. Of workloads, those that are bound somewhere and the root shell.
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

/// Every action that the subject may do to the resource.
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

/// Every place where the subject may do the action.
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

/// The answers that differ between the worlds before and after the changes, sorted, and whether these are all: at most
/// [`MAX_DIFFERENCES`] are returned.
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

/// Whose answers, about which places, a change can turn.
#[derive(Default)]
struct Reach {
    pairs: BTreeMap<Node, BTreeSet<Subject>>,
}

impl Reach {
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
