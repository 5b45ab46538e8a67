//! Who may do what: `decide(world, question) -> decision`, pure.
//!
//! The engine is Cedar, and this is the only crate that names it. Cedar scans every policy for every question, so a
//! question is answered over a slice: the bindings whose principal is the caller or a group above it, and whose
//! resource is the target or something above it. A binding outside of the slice has a false scope and cannot decide.
//! The same holds for entities: Cedar sees the handful of the question, never the whole graph. A slice without
//! conditions and forbids is decided without Cedar. Tests compare both ways with Cedar over everything.
//!
//! What it does not know: tokens, certificates, where the world is stored, time, HTTP.
//!
//! Entry points: [`World`] (the entity graph, changed record by record), [`decide`] and [`explain`], [`needs`] and
//! [`no_gain`] (the two gates of a [`Change`]), [`who_can`] and its like, [`ACTIONS`] (every permission there is).
//!
//! Invariants: what is not permitted is denied; a forbid beats every permit; an unknown principal, an unknown resource,
//! an unknown action or an error inside the engine denies; the context holds only what a server put there; what a
//! condition does not know makes it false; nobody gives what they do not hold.

mod actions;
mod applications;
mod change;
mod condition;
mod decide;
mod engine;
mod guard;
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
pub use decide::{Decision, Explanation, Question, decide, explain, visible};
pub use engine::{Attributes, AuthenticatedBy, Context, PLATFORM_POLICIES, PolicyRef, SCHEMA};
pub use guard::{Asker, Refusal, holds_outright, needs, no_gain, refuse_stronger};
pub use model::{
    Binding, Cap, CapError, CustomRole, Deny, Folder, Group, Node, NodeError, Organisation, Principal,
    PrincipalKind, Project, ResourceRef, RoleRef, RoleRefError, Subject,
};
pub use search::{Access, MAX_DIFFERENCES, difference, on_which, what_can, who_can};
pub use world::{GraphError, MAX_FOLDER_DEPTH, MAX_GROUP_DEPTH, MAX_GROUPS_OF_ONE, World};
