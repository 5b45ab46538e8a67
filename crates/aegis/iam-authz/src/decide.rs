//! Evaluates authorization requests and reports the policies that determined the decision.
//!
//! - A *permit* and a *forbid* are Cedar's two kinds of policy. Role bindings are permits, and deny policies
//!   are forbids.
//! - A *scope* ([`Node`]) is the root, an organisation, a folder or a project. Its *chain* is the scope and
//!   its ancestors.
//! - A *cap* is an upper limit of one role on one scope, and acts as a forbid. A principal's cap is called
//!   its *permission boundary*, and a token's cap its *token scope*.
//! - A *slice* is the few policies of the [`World`] that can affect one request.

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
/// The result is exact. If bindings alone allow the request, removing the determining bindings denies it. If
/// the request is denied and a permit was overruled, removing the determining forbids allows it.
#[must_use]
pub fn explain(world: &World, request: &AuthzRequest<'_>) -> Explanation {
    let decision = decide(world, request);
    let is_denied_by_forbids = !decision.allowed && !decision.determining.is_empty();
    let overruled = if is_denied_by_forbids {
        permits_without_forbids(world, request)
    } else {
        Vec::new()
    };
    Explanation { decision, overruled }
}

/// Returns the permits that would allow the request without deny policies and caps.
fn permits_without_forbids(world: &World, request: &AuthzRequest<'_>) -> Vec<PolicyRef> {
    let mut without_token_scope = *request;
    without_token_scope.context.cap = None;
    let decision = evaluate(world, &without_token_scope, Forbids::Ignore);
    if decision.allowed {
        decision.determining
    } else {
        Vec::new()
    }
}

/// Whether deny policies and the permission boundary take part in an evaluation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Forbids {
    Apply,
    Ignore,
}

/// Evaluates a request against its slice.
fn evaluate(world: &World, request: &AuthzRequest<'_>, forbids: Forbids) -> Decision {
    let is_known_action = action(request.action).is_some() || world.is_application_action(request.action);
    if !is_known_action {
        return Decision::DEFAULT_DENY;
    }
    // A group cannot be a caller.
    if matches!(request.subject, Subject::Group(_)) {
        return Decision::DEFAULT_DENY;
    }
    let Some(caller_and_groups) = world.subjects_of(request.subject) else {
        return Decision::DEFAULT_DENY;
    };
    let Some(chain) = world.chain(request.resource.node()) else {
        return Decision::DEFAULT_DENY;
    };

    let principal = request.subject.id().and_then(|id| world.principal(id));
    let caller = Caller {
        subjects: &caller_and_groups,
        disabled: principal.is_some_and(|principal| principal.disabled),
    };
    let target = Target {
        action: request.action,
        resource: request.resource,
        chain: &chain,
        attributes: request.attributes,
    };
    let slice = build_slice(world, &caller_and_groups, &target, request.subject, forbids);

    // `unconditional::verdict` is a fast path that avoids running Cedar. It returns `None` if the slice needs
    // Cedar.
    let verdict = unconditional::verdict(&caller, &target, &request.context, &slice)
        .or_else(|| ENGINE.evaluate_slice(world, &caller, &target, &request.context, &slice));
    let Some(verdict) = verdict else {
        // Cedar could not evaluate the slice.
        return Decision::DEFAULT_DENY;
    };

    // The token scope is not part of the slice, so it is applied to Cedar's verdict.
    if let Some(cap) = &request.context.cap
        && !world.cap_allows(cap, request.action, &chain)
    {
        return deny_by_token_scope(verdict);
    }
    Decision {
        allowed: verdict.allowed,
        determining: verdict.determining,
    }
}

/// Collects the policies that can affect this request.
fn build_slice<'a>(
    world: &'a World,
    caller_and_groups: &'a [Subject],
    target: &Target<'a>,
    caller: &Subject,
    forbids: Forbids,
) -> Slice<'a> {
    let bindings: Vec<_> = world
        .bindings_granting(caller_and_groups, target.chain, target.action)
        .collect();
    let denies = if forbids == Forbids::Apply && world.has_denies() {
        world.denies_covering(target.chain, target.action).collect()
    } else {
        Vec::new()
    };
    let boundary = match forbids {
        Forbids::Apply => world.boundary(caller),
        Forbids::Ignore => None,
    };

    // Cedar must be told which of the custom roles in these policies include the action.
    let principal = caller.id().and_then(|id| world.principal(id));
    let boundary_cap = principal.and_then(|principal| principal.boundary);
    let referenced_roles = bindings
        .iter()
        .map(|entry| entry.binding.role)
        .chain(boundary_cap.map(|cap| cap.role));
    let mut custom_roles_with_action = BTreeSet::new();
    for role in referenced_roles {
        if let RoleRef::Custom(id) = role
            && world.role_has(role, target.action)
        {
            custom_roles_with_action.insert(id);
        }
    }
    Slice {
        bindings,
        denies,
        boundary,
        roles: custom_roles_with_action,
    }
}

/// Turns the verdict on a request outside the token's scope into a denial. The token scope counts like any
/// other forbid, so it joins the determining forbids.
fn deny_by_token_scope(verdict: Verdict) -> Decision {
    let Verdict {
        allowed,
        mut determining,
    } = verdict;
    // Permits no longer determine the result, but forbids that already denied the request stay. A verdict
    // lists only one of the two kinds. A denial lists permits if only an evaluation error caused it.
    let lists_permits = allowed || determining.iter().any(is_permit);
    if lists_permits {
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

/// Whether the caller may know that the resource's scope exists. That is the case if the caller has any
/// permission on the scope or a descendant. Other callers get the same response as for a missing scope.
#[must_use]
pub fn is_scope_visible(world: &World, subject: &Subject, resource: &ResourceRef, context: Context) -> bool {
    let check = VisibilityCheck {
        world,
        subject,
        context,
    };

    // The common case: the caller may read the scope. Folders have no read permission of their own.
    let scope = resource.node();
    let read_action = match scope {
        Node::Root => return true,
        Node::Organisation(_) | Node::Folder(_) => "iam.organisation.get",
        Node::Project(_) => "iam.project.get",
    };
    if check.is_allowed(read_action, scope) {
        return true;
    }

    // The caller's roles may lack the read permission, or a deny policy may block it. Any other allowed
    // permission also makes the scope visible.
    let Some(chain) = world.chain(scope) else {
        return false;
    };
    let Some(caller_and_groups) = world.subjects_of(subject) else {
        return false;
    };
    check.has_permission_on(scope, &chain, &caller_and_groups)
        || check.has_permission_below(scope, &caller_and_groups)
}

/// Looks for a permission that `subject` is allowed, on behalf of [`is_scope_visible`].
struct VisibilityCheck<'a> {
    world: &'a World,
    subject: &'a Subject,
    context: Context,
}

impl VisibilityCheck<'_> {
    fn is_allowed(&self, action_name: &str, scope: Node) -> bool {
        let resource = scope.as_resource();
        let request = AuthzRequest::new(self.subject, action_name, &resource, self.context);
        decide(self.world, &request).allowed
    }

    fn may_use_any_action_of(&self, role: RoleRef, scope: Node) -> bool {
        self.world
            .role_actions(role)
            .into_iter()
            .any(|action_name| self.is_allowed(action_name, scope))
    }

    /// Whether a binding in the `chain` of `scope` gives the caller a permission that is allowed on `scope`.
    fn has_permission_on(&self, scope: Node, chain: &[Node], caller_and_groups: &[Subject]) -> bool {
        let mut checked_roles = BTreeSet::new();
        for entry in self.world.applicable_bindings(caller_and_groups, chain) {
            let role = entry.binding.role;
            let is_new_role = checked_roles.insert(role);
            if is_new_role && self.may_use_any_action_of(role, scope) {
                return true;
            }
        }
        false
    }

    /// Whether a binding on a descendant of `scope` gives the caller a permission that is allowed.
    fn has_permission_below(&self, scope: Node, caller_and_groups: &[Subject]) -> bool {
        // A project has no descendants.
        if matches!(scope, Node::Project(_)) {
            return false;
        }
        for binding in self.world.bindings_of(caller_and_groups) {
            let bound_scope = binding.node;
            if !is_descendant(self.world, bound_scope, scope) {
                continue;
            }
            // A project under the bound scope may be readable even if everything on that scope is denied.
            if self.may_use_any_action_of(binding.role, bound_scope) || self.may_read_project_in(bound_scope)
            {
                return true;
            }
        }
        false
    }

    fn may_read_project_in(&self, scope: Node) -> bool {
        self.world
            .subtree(scope)
            .into_iter()
            .any(|node| matches!(node, Node::Project(_)) && self.is_allowed("iam.project.get", node))
    }
}

fn is_descendant(world: &World, scope: Node, ancestor: Node) -> bool {
    scope != ancestor && world.chain(scope).is_some_and(|chain| chain.contains(&ancestor))
}
