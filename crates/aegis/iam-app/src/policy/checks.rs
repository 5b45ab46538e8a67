//! Authorizes policy changes, and the operations that create credentials.
//!
//! A [`Change`] must pass two checks of `iam-authz`: the caller has the permissions that the change requires,
//! and the change grants no permission that the caller lacks.
//!
//! A *restricted* token has a `Cap`, which limits it to one role on one scope.
//!
//! An *ordinary* token is an access token that every service accepts. It cannot create credentials: that
//! requires a token for [`CREDENTIALS_AUDIENCE`].

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::{
    Cap, Change, ChangeRefusal, ChangeRequester, Node, PolicyRef, Role, RoleRef, Subject,
    check_no_escalation, permissions_for_change, require_permissions_of, require_unconditional_permission,
};
use iam_client::{CREDENTIALS_AUDIENCE, Denied, OpContext, ResourceRef, Snapshot, WorkloadKind};

use super::organisation_limits::check_limits;
use super::paths::scope_path_of;

/// Refuses a change that requires permissions which the caller lacks, exceeds an organisation's limits, or
/// grants a permission that the caller does not hold.
///
/// `map_denial` converts a missing permission to an error. This lets an endpoint report a scope that the
/// caller cannot see as if it did not exist.
pub(crate) fn authorize_change(
    context: &OpContext,
    snapshot: &Snapshot,
    change: &Change,
    map_denial: impl Fn(Denied) -> ApiError,
) -> Result<(), ApiError> {
    for (action, node) in permissions_for_change(snapshot.world(), change) {
        context.check(action, &node.as_resource()).map_err(&map_denial)?;
    }
    check_limits(context, snapshot, change)?;
    refuse_escalation(context, snapshot, change)
}

fn requester(context: &OpContext) -> ChangeRequester<'_> {
    ChangeRequester {
        subject: context.actor().subject(),
        context: context.actor().context(),
    }
}

/// Runs only the escalation check: the caller cannot grant a permission that it does not hold.
pub(crate) fn refuse_escalation(
    context: &OpContext,
    snapshot: &Snapshot,
    change: &Change,
) -> Result<(), ApiError> {
    check_no_escalation(snapshot.world(), &requester(context), change)
        .map_err(|refusal| refusal_error(snapshot, &refusal))
}

/// Guards operations that let the caller act as `subject`. Refuses if the subject holds any permission,
/// directly or through groups, that the caller lacks.
///
/// An API key or restricted token is refused even for its own principal. Otherwise a leaked key or token
/// could create a new credential, which would stay valid after the leaked one is revoked.
pub(crate) fn refuse_acting_as(
    context: &OpContext,
    snapshot: &Snapshot,
    subject: &Subject,
) -> Result<(), ApiError> {
    let actor = context.actor();
    if actor.subject() == subject && (actor.api_key().is_some() || actor.cap().is_some()) {
        let message = "an API key or a restricted token cannot change its owner's credentials";
        return Err(ApiError::new(ErrorKind::PermissionDenied, message).hint("sign in with `hearth login`"));
    }
    require_permissions_of(snapshot.world(), &requester(context), subject)
        .map_err(|refusal| refusal_error(snapshot, &refusal))?;
    refuse_ordinary_token(context)
}

/// Requires the caller to hold these permissions unconditionally. Otherwise a new credential would let the
/// caller bypass a condition or deny policy.
pub(crate) fn require_unconditional_permissions(
    context: &OpContext,
    snapshot: &Snapshot,
    actions: &[&'static str],
    node: Node,
) -> Result<(), ApiError> {
    for action in actions {
        require_unconditional_permission(snapshot.world(), &requester(context), action, node)
            .map_err(|refusal| refusal_error(snapshot, &refusal))?;
    }
    Ok(())
}

/// Refuses an ordinary access token for operations that create a credential. Every service receives such
/// tokens, so any service could leak one. A leaked token must be worthless once it expires.
pub(crate) fn refuse_ordinary_token(context: &OpContext) -> Result<(), ApiError> {
    if context.actor().can_create_credentials() {
        return Ok(());
    }
    let message = "an ordinary access token cannot create long-lived credentials";
    let error = ApiError::new(ErrorKind::Unauthenticated, message);
    Err(error.reason(hearth_types::ErrorReason::CredentialsTokenRequired).hint(format!(
        "get a token for the audience `{CREDENTIALS_AUDIENCE}`, as `hearth` does automatically; see docs/guides/sign-in.md"
    )))
}

fn refusal_error(snapshot: &Snapshot, refusal: &ChangeRefusal) -> ApiError {
    let message = match refusal {
        ChangeRefusal::NotHeld { action, node } => format!(
            "this would grant `{action}` on {}, and you do not hold `{action}` there yourself",
            scope_path_of(snapshot, node)
        ),
        other => other.to_string(),
    };
    ApiError::new(ErrorKind::PermissionDenied, message)
}

/// Requires a permission on the whole cluster, unless the caller is one of Hearth's own services. They read
/// the cluster's status for their health checks.
pub(crate) fn check_unless_service(context: &OpContext, action: &'static str) -> Result<(), ApiError> {
    let workload = context.actor().workload();
    let is_service = workload.is_some_and(|workload| workload.kind == WorkloadKind::Service);
    if !is_service {
        context.check(action, &ResourceRef::Root)?;
    }
    Ok(())
}

/// Requires an unrestricted administrator of the root scope. This is for settings that lead to every account:
/// control of the SMTP server exposes every password reset link, and control of an LDAP directory decides who
/// is in its groups.
pub(crate) fn require_administrator(context: &OpContext, snapshot: &Snapshot) -> Result<(), ApiError> {
    let actor = context.actor();
    let world = snapshot.world();
    // The policy has no permission for "is an administrator". So check one administrative permission, and
    // require that it comes from the role `admin` or from a built-in platform policy, not from a custom role.
    let allowed = context.check("iam.provider.set", &ResourceRef::Root)?;
    let admin = RoleRef::from(Role::Admin);
    let is_admin = |reason: &PolicyRef| match reason {
        PolicyRef::Binding(id) => world.binding(*id).is_some_and(|binding| binding.role == admin),
        PolicyRef::Platform(_) => true,
        _ => false,
    };

    // Neither the token's cap nor the principal's permission boundary may allow less than full access.
    let principal = actor.subject().id().and_then(|id| world.principal(id));
    let boundary = principal.and_then(|principal| principal.boundary);
    let full_access = Cap {
        role: admin,
        node: Node::Root,
    };
    let is_restricted = [actor.cap(), boundary]
        .into_iter()
        .flatten()
        .any(|cap| cap != full_access);
    if is_restricted || !allowed.policies().iter().any(is_admin) {
        return Err(ApiError::new(
            ErrorKind::PermissionDenied,
            "this requires the role `admin` on the root scope",
        ));
    }
    refuse_ordinary_token(context)
}

/// Returns the caller's ID. The caller must be a user with an unrestricted token.
pub(crate) fn require_own_user(context: &OpContext) -> Result<PrincipalId, ApiError> {
    let actor = context.actor();
    let Subject::User(id) = *actor.subject() else {
        return Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            "only users have an account to change",
        ));
    };
    if actor.cap().is_some() || actor.api_key().is_some() {
        let message = "a restricted token or an API key cannot change its owner's account";
        return Err(ApiError::new(ErrorKind::PermissionDenied, message).hint("sign in with `hearth login`"));
    }
    Ok(id)
}
