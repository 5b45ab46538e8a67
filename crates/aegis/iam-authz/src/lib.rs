//! Authorization as a pure function: `decide(world, request) -> decision`.
//!
//! The policy engine is Cedar, which no other crate uses directly. Cedar scans every policy for every
//! request, so each request is evaluated over a *slice*: the bindings whose subject is the caller or one of
//! its groups, and whose scope is the target or one of its ancestors. No other binding can match the request.
//! Likewise, Cedar sees only the request's few entities and never the whole graph. A slice without conditions
//! or forbids is decided without Cedar. Tests compare both paths with Cedar over the full policy set.
//!
//! # What it does not know
//! Tokens, certificates, storage, clocks and HTTP.
//!
//! # Entry points
//! - [`World`]: the entity graph and its policies, updated one record at a time.
//! - [`decide`] and [`explain`]: evaluate a request.
//! - [`permissions_for_change`] and [`check_no_escalation`]: the two checks that a [`Change`] must pass.
//! - [`allowed_subjects`] and the other searches.
//! - [`ACTIONS`]: every built-in permission.
//!
//! # Invariants
//! - A request is denied unless a policy permits it, and a forbid overrides every permit.
//! - An unknown principal, resource or action, or an error in the engine, results in a denial.
//! - The context holds only values that a server put there.
//! - A condition on a missing attribute is false.
//! - A caller cannot grant a permission that it does not hold.

mod actions;
mod applications;
mod change;
mod condition;
mod decide;
mod engine;
mod escalation;
mod model;
mod policies;
mod search;
#[cfg(test)]
mod tests;
mod unconditional;
mod world;

pub use actions::{ACTIONS, Action, Role, RoleError, action};
pub use applications::is_service_name;
pub use change::Change;
pub use condition::{Condition, ConditionError, Hours, MAX_NETWORKS, MAX_TAGS, MAX_TEXT, Network};
pub use decide::{AuthzRequest, Decision, Explanation, decide, explain, is_scope_visible};
pub use engine::{Attributes, AuthenticatedBy, Context, PLATFORM_POLICIES, PolicyRef, SCHEMA};
pub use escalation::{
    ChangeRefusal, ChangeRequester, check_no_escalation, permissions_for_change, require_permissions_of,
    require_unconditional_permission,
};
pub use model::{
    Binding, Cap, CapError, CustomRole, Deny, Folder, Group, Node, NodeError, Organisation, Principal,
    PrincipalKind, Project, ResourceRef, RoleRef, RoleRefError, Subject,
};
pub use search::{
    AccessChange, MAX_DIFFERENCES, access_changes, allowed_actions, allowed_scopes, allowed_subjects,
};
pub use world::{GraphError, MAX_FOLDER_DEPTH, MAX_GROUP_DEPTH, MAX_GROUPS_PER_PRINCIPAL, World};
