//! Fast path that decides a request without Cedar when its policy slice has no conditions and no forbids.
//!
//! A slice holds only the policies that can affect one request. Each of its bindings already matches the
//! principal, action and resource, and so is a permit.

use crate::engine::{BREAK_GLASS, Caller, EVERYONE_SIGNED_IN, Slice, Target, Verdict};
use crate::{AuthenticatedBy, Context, PolicyRef, Subject, action};

/// Returns the verdict that Cedar would reach on `slice`, or `None` if the slice needs a Cedar evaluation.
pub(crate) fn verdict(
    caller: &Caller<'_>,
    target: &Target<'_>,
    context: &Context,
    slice: &Slice<'_>,
) -> Option<Verdict> {
    let has_forbids = caller.disabled || slice.boundary.is_some() || !slice.denies.is_empty();
    // Only a binding with a condition has a compiled policy of its own.
    let has_conditions = slice.bindings.iter().any(|entry| entry.policy.is_some());
    if has_forbids || has_conditions {
        return None;
    }
    let bindings = slice.bindings.iter().map(|entry| entry.binding.id);
    let mut determining: Vec<PolicyRef> = bindings.map(PolicyRef::Binding).collect();

    // Add the two built-in permits that need no binding: for everyone, and for a node's root shell.
    if action(target.action).is_some_and(|action| action.granted_to_everyone) {
        determining.push(PolicyRef::Platform(EVERYONE_SIGNED_IN));
    }
    // The subjects are the caller itself, followed by its groups.
    let subject = caller.subjects.first()?;
    let is_root_shell = matches!(subject, Subject::Workload(path) if path == crate::search::ROOT_SHELL);
    if is_root_shell && context.authenticated_by == AuthenticatedBy::Certificate {
        determining.push(PolicyRef::Platform(BREAK_GLASS));
    }
    determining.sort();
    Some(Verdict {
        allowed: !determining.is_empty(),
        determining,
    })
}
