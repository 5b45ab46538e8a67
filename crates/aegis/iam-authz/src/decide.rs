//! Evaluates authorization requests and reports the policies that determined the decision.

use std::collections::BTreeSet;

use crate::engine::{Caller, ENGINE, Slice, Target, Verdict};
use crate::{
    Attributes, Context, Node, PolicyRef, ResourceRef, RoleRef, Subject, World, action, unconditional,
};

/// A request to decide whether `subject` may perform `action` on `resource`.
#[derive(Clone, Copy, Debug)]
pub struct Question<'a> {
    pub subject: &'a Subject,
    /// A name from [`crate::ACTIONS`], or an application's permission.
    pub action: &'a str,
    pub resource: &'a ResourceRef,
    pub context: Context,
    /// The known attributes of the resource.
    pub attributes: Attributes<'a>,
}

impl<'a> Question<'a> {
    /// Creates a request without resource attributes.
    #[must_use]
    pub fn new(subject: &'a Subject, action: &'a str, resource: &'a ResourceRef, context: Context) -> Self {
        Self {
            subject,
            action,
            resource,
            context,
            attributes: Attributes::default(),
        }
    }
}

/// The result of an authorization request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub allowed: bool,
    /// The policies that determined the result: the matching permits if allowed, or the matching forbids if
    /// denied. Empty for a denial by default.
    pub determining: Vec<PolicyRef>,
}

impl Decision {
    pub(crate) const NOTHING_PERMITS: Self = Self {
        allowed: false,
        determining: Vec::new(),
    };
}

/// A decision, with the details that an administrator needs to change it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub decision: Decision,
    /// The permits that would apply without the determining forbids. Empty if the request is allowed.
    pub overruled: Vec<PolicyRef>,
}

/// Decides a request. Unknown principals, resources and actions are denied.
#[must_use]
pub fn decide(world: &World, question: &Question<'_>) -> Decision {
    ask(world, question, true)
}

/// Decides a request, and also reports the permits that forbids overruled.
///
/// If the request is allowed by bindings alone, removing exactly the determining bindings denies it. If it is
/// denied and a permit was overruled, removing exactly the determining forbids allows it.
#[must_use]
pub fn explain(world: &World, question: &Question<'_>) -> Explanation {
    let decision = decide(world, question);
    let overruled = if decision.allowed || decision.determining.is_empty() {
        Vec::new()
    } else {
        let bare = Question {
            context: Context {
                cap: None,
                ..question.context
            },
            ..*question
        };
        let without = ask(world, &bare, false);
        if without.allowed {
            without.determining
        } else {
            Vec::new()
        }
    };
    Explanation { decision, overruled }
}

/// Evaluates a request. If `forbids` is false, deny policies and the permission boundary are ignored.
fn ask(world: &World, question: &Question<'_>, forbids: bool) -> Decision {
    if action(question.action).is_none() && !world.is_application_action(question.action) {
        return Decision::NOTHING_PERMITS;
    }
    // A group cannot be a caller.
    if matches!(question.subject, Subject::Group(_)) {
        return Decision::NOTHING_PERMITS;
    }
    let Some(subjects) = world.subjects_of(question.subject) else {
        return Decision::NOTHING_PERMITS;
    };
    let Some(chain) = world.chain(question.resource.node()) else {
        return Decision::NOTHING_PERMITS;
    };
    let principal = question.subject.id().and_then(|id| world.principal(id));
    let caller = Caller {
        subjects: &subjects,
        disabled: principal.is_some_and(|principal| principal.disabled),
    };
    let target = Target {
        action: question.action,
        resource: question.resource,
        chain: &chain,
        attributes: question.attributes,
    };
    let slice = slice(world, &subjects, &target, question.subject, forbids);
    let verdict = unconditional::verdict(&caller, &target, &question.context, &slice)
        .or_else(|| ENGINE.ask(world, &caller, &target, &question.context, &slice));
    let cap = question.context.cap;
    let outside = cap.is_some_and(|cap| !world.within(&cap, question.action, &chain));
    verdict.map_or(Decision::NOTHING_PERMITS, |verdict| capped(verdict, outside))
}

/// Collects the policies that can affect this request.
fn slice<'a>(
    world: &'a World,
    subjects: &'a [Subject],
    target: &Target<'a>,
    subject: &Subject,
    forbids: bool,
) -> Slice<'a> {
    let bindings: Vec<_> = world.slice(subjects, target.chain, target.action).collect();
    let denies = if forbids && world.has_denies() {
        world.denies_of(target.chain, target.action).collect()
    } else {
        Vec::new()
    };
    let boundary = world.boundary(subject).filter(|_| forbids);
    let cap = subject.id().and_then(|id| world.principal(id)?.boundary);
    let named = bindings
        .iter()
        .map(|entry| entry.binding.role)
        .chain(cap.map(|cap| cap.role));
    let roles: BTreeSet<_> = named
        .filter(|role| world.role_has(*role, target.action))
        .filter_map(|role| match role {
            RoleRef::BuiltIn(_) => None,
            RoleRef::Custom(id) => Some(id),
        })
        .collect();
    Slice {
        bindings,
        denies,
        boundary,
        roles,
    }
}

/// Applies the token's scope like any other forbid: if the request is outside it, the request is denied and
/// `TokenScope` is added to the determining forbids.
fn capped(verdict: Verdict, outside: bool) -> Decision {
    let Verdict {
        allowed,
        mut determining,
    } = verdict;
    if !outside {
        return Decision { allowed, determining };
    }
    if allowed || determining.iter().any(is_permit) {
        determining.clear();
    }
    determining.push(PolicyRef::TokenScope);
    determining.sort();
    Decision {
        allowed: false,
        determining,
    }
}

fn is_permit(by: &PolicyRef) -> bool {
    match by {
        PolicyRef::Binding(_) => true,
        PolicyRef::Platform(name) => *name != "disabled-principal",
        PolicyRef::Deny(_) | PolicyRef::Boundary(_) | PolicyRef::TokenScope => false,
    }
}

/// Whether the caller may know that the resource's scope exists. That is the case if it has any permission on
/// the scope or a descendant. Other callers get the same response as for a scope that does not exist.
#[must_use]
pub fn visible(world: &World, subject: &Subject, resource: &ResourceRef, context: Context) -> bool {
    let may = |action: &str, resource: &ResourceRef| {
        decide(world, &Question::new(subject, action, resource, context)).allowed
    };
    let node = resource.node();
    let (read, here) = match node {
        Node::Root => return true,
        Node::Organisation(_) | Node::Folder(_) => ("iam.organisation.get", node.as_resource()),
        Node::Project(_) => ("iam.project.get", node.as_resource()),
    };
    if may(read, &here) {
        return true;
    }
    let Some(chain) = world.chain(node) else {
        return false;
    };
    let Some(subjects) = world.subjects_of(subject) else {
        return false;
    };
    // A scope is visible if any permission on it is usable, even if the role lacks the read permission or a
    // deny policy blocks that.
    let usable =
        |role: RoleRef, at: &ResourceRef| world.role_actions(role).into_iter().any(|one| may(one, at));
    let mut tried = BTreeSet::new();
    if world
        .applying(&subjects, &chain)
        .any(|entry| tried.insert(entry.binding.role) && usable(entry.binding.role, &here))
    {
        return true;
    }
    !matches!(node, Node::Project(_))
        && world.bindings_of(&subjects).any(|binding| {
            let place = binding.node;
            let is_beneath = place != node && world.chain(place).is_some_and(|chain| chain.contains(&node));
            is_beneath && (usable(binding.role, &place.as_resource()) || any_project(world, place, &may))
        })
}

/// Whether the caller may read any project under `place`. A deny policy that blocks access to the scope
/// itself need not apply to its contents.
fn any_project(world: &World, place: Node, may: &impl Fn(&str, &ResourceRef) -> bool) -> bool {
    world
        .beneath(place)
        .into_iter()
        .any(|node| matches!(node, Node::Project(_)) && may("iam.project.get", &node.as_resource()))
}
