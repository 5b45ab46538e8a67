//! Decides the common case without Cedar: a slice that has no condition and no forbid.
//!
//! Every binding of a slice matches the principal, the action and the resource, so all of them permit.

use crate::engine::{BREAK_GLASS, Caller, EVERYONE_SIGNED_IN, Slice, Target, Verdict};
use crate::{AuthenticatedBy, Context, PolicyRef, Subject, action};

/// Cedar's verdict on the slice, or `None` if only Cedar can tell.
pub(crate) fn verdict(
    caller: &Caller<'_>,
    target: &Target<'_>,
    context: &Context,
    slice: &Slice<'_>,
) -> Option<Verdict> {
    let has_forbids = caller.disabled || slice.boundary.is_some() || !slice.denies.is_empty();
    if has_forbids || slice.bindings.iter().any(|entry| entry.policy.is_some()) {
        return None;
    }
    let bindings = slice.bindings.iter().map(|entry| entry.binding.id);
    let mut determining: Vec<PolicyRef> = bindings.map(PolicyRef::Binding).collect();
    if action(target.action).is_some_and(|action| action.everyone) {
        determining.push(PolicyRef::Platform(EVERYONE_SIGNED_IN));
    }
    let is_operator =
        matches!(caller.subjects.first()?, Subject::Workload(path) if path == crate::search::ROOT_SHELL);
    if is_operator && context.authenticated_by == AuthenticatedBy::Certificate {
        determining.push(PolicyRef::Platform(BREAK_GLASS));
    }
    determining.sort();
    Some(Verdict {
        allowed: !determining.is_empty(),
        determining,
    })
}
