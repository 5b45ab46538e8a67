//! Evaluates authorization requests and reports the policies that determined the decision.
//!
//! *Permit* and *forbid* are Cedar's two kinds of policy. A *cap* limits a token, or a principal as its
//! permission boundary, to one role on one scope. A scope's *chain* is the scope and its ancestors.

use std::collections::BTreeSet;

use crate::engine::{Caller, ENGINE, Slice, Target, Verdict};
use crate::{
    Attributes, Context, Node, PolicyRef, ResourceRef, RoleRef, Subject, World, action, unconditional,
};

/// A request to decide whether `subject` may perform `action` on `resource`.
#[derive(Clone, Copy, Debug)]
pub struct AuthzRequest<'a> {
    pub subject: &'a Subject,
    /// A name from [`crate::ACTIONS`], or an application's permission.
    pub action: &'a str,
    pub resource: &'a ResourceRef,
    pub context: Context,
    /// The known attributes of the resource.
    pub attributes: Attributes<'a>,
}

impl<'a> AuthzRequest<'a> {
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
    pub(crate) const DEFAULT_DENY: Self = Self {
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
pub fn decide(world: &World, request: &AuthzRequest<'_>) -> Decision {
    evaluate(world, request, Forbids::Apply)
}

/// Decides a request, and also reports the permits that forbids overruled.
///
/// If the request is allowed by bindings alone, removing exactly the determining bindings denies it. If it is
/// denied and a permit was overruled, removing exactly the determining forbids allows it.
#[must_use]
pub fn explain(world: &World, request: &AuthzRequest<'_>) -> Explanation {
    let decision = decide(world, request);
    let overruled = if decision.allowed || decision.determining.is_empty() {
        Vec::new()
    } else {
        let uncapped = AuthzRequest {
            context: Context {
                cap: None,
                ..request.context
            },
            ..*request
        };
        let without_forbids = evaluate(world, &uncapped, Forbids::Ignore);
        if without_forbids.allowed {
            without_forbids.determining
        } else {
            Vec::new()
        }
    };
    Explanation { decision, overruled }
}

/// Whether deny policies and the permission boundary take part in an evaluation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Forbids {
    Apply,
    Ignore,
}

/// Evaluates a request against its slice, the policies that can affect it.
fn evaluate(world: &World, request: &AuthzRequest<'_>, forbids: Forbids) -> Decision {
    if action(request.action).is_none() && !world.is_application_action(request.action) {
        return Decision::DEFAULT_DENY;
    }
    // A group cannot be a caller.
    if matches!(request.subject, Subject::Group(_)) {
        return Decision::DEFAULT_DENY;
    }
    let Some(subjects) = world.subjects_of(request.subject) else {
        return Decision::DEFAULT_DENY;
    };
    let Some(chain) = world.chain(request.resource.node()) else {
        return Decision::DEFAULT_DENY;
    };
    let principal = request.subject.id().and_then(|id| world.principal(id));
    let caller = Caller {
        subjects: &subjects,
        disabled: principal.is_some_and(|principal| principal.disabled),
    };
    let target = Target {
        action: request.action,
        resource: request.resource,
        chain: &chain,
        attributes: request.attributes,
    };
    let slice = build_slice(world, &subjects, &target, request.subject, forbids);
    // Try the fast path first. It returns `None` if the slice needs Cedar.
    let verdict = unconditional::verdict(&caller, &target, &request.context, &slice)
        .or_else(|| ENGINE.evaluate_slice(world, &caller, &target, &request.context, &slice));
    let cap = request.context.cap;
    let exceeds_cap = cap.is_some_and(|cap| !world.cap_allows(&cap, request.action, &chain));
    verdict.map_or(Decision::DEFAULT_DENY, |verdict| {
        apply_token_scope(verdict, exceeds_cap)
    })
}

/// Collects the policies that can affect this request.
fn build_slice<'a>(
    world: &'a World,
    subjects: &'a [Subject],
    target: &Target<'a>,
    subject: &Subject,
    forbids: Forbids,
) -> Slice<'a> {
    let bindings: Vec<_> = world
        .bindings_granting(subjects, target.chain, target.action)
        .collect();
    let denies = if forbids == Forbids::Apply && world.has_denies() {
        world.denies_covering(target.chain, target.action).collect()
    } else {
        Vec::new()
    };
    let boundary = match forbids {
        Forbids::Apply => world.boundary(subject),
        Forbids::Ignore => None,
    };
    // Cedar must be told which of the custom roles in these policies include the action.
    let cap = subject.id().and_then(|id| world.principal(id)?.boundary);
    let referenced_roles = bindings
        .iter()
        .map(|entry| entry.binding.role)
        .chain(cap.map(|cap| cap.role));
    let roles: BTreeSet<_> = referenced_roles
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
fn apply_token_scope(verdict: Verdict, exceeds_cap: bool) -> Decision {
    let Verdict {
        allowed,
        mut determining,
    } = verdict;
    if !exceeds_cap {
        return Decision { allowed, determining };
    }
    // Permits no longer determine the result. Forbids that already denied the request stay.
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

fn is_permit(policy: &PolicyRef) -> bool {
    match policy {
        PolicyRef::Binding(_) => true,
        // `disabled-principal` is the only forbid among the built-in platform policies.
        PolicyRef::Platform(name) => *name != "disabled-principal",
        PolicyRef::Deny(_) | PolicyRef::Boundary(_) | PolicyRef::TokenScope => false,
    }
}

/// Whether the caller may know that the resource's scope exists. That is the case if it has any permission on
/// the scope or a descendant. Other callers get the same response as for a scope that does not exist.
#[must_use]
pub fn is_scope_visible(world: &World, subject: &Subject, resource: &ResourceRef, context: Context) -> bool {
    let is_allowed = |action: &str, resource: &ResourceRef| {
        decide(world, &AuthzRequest::new(subject, action, resource, context)).allowed
    };
    let node = resource.node();
    let (read_action, scope_resource) = match node {
        Node::Root => return true,
        Node::Organisation(_) | Node::Folder(_) => ("iam.organisation.get", node.as_resource()),
        Node::Project(_) => ("iam.project.get", node.as_resource()),
    };
    if is_allowed(read_action, &scope_resource) {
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
    let has_usable_action = |role: RoleRef, target: &ResourceRef| {
        world
            .role_actions(role)
            .into_iter()
            .any(|action_name| is_allowed(action_name, target))
    };
    let mut checked_roles = BTreeSet::new();
    for entry in world.applicable_bindings(&subjects, &chain) {
        let role = entry.binding.role;
        if checked_roles.insert(role) && has_usable_action(role, &scope_resource) {
            return true;
        }
    }

    // Otherwise, look for a usable permission on a descendant. A project has no descendants.
    if matches!(node, Node::Project(_)) {
        return false;
    }
    world.bindings_of(&subjects).any(|binding| {
        let scope = binding.node;
        let is_descendant = scope != node && world.chain(scope).is_some_and(|chain| chain.contains(&node));
        is_descendant
            && (has_usable_action(binding.role, &scope.as_resource())
                || can_read_any_project(world, scope, &is_allowed))
    })
}

/// Whether the caller may read any project under `scope`. A deny policy that blocks access to the scope
/// itself need not apply to its contents.
fn can_read_any_project(
    world: &World,
    scope: Node,
    is_allowed: &impl Fn(&str, &ResourceRef) -> bool,
) -> bool {
    world
        .subtree(scope)
        .into_iter()
        .any(|node| matches!(node, Node::Project(_)) && is_allowed("iam.project.get", &node.as_resource()))
}
