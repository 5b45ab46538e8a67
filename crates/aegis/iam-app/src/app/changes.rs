//! Authorizes policy changes and converts them to store writes.
//!
//! A [`Change`] must pass two checks of `iam-authz`: the caller has the permissions that the change requires,
//! and the change grants no permission that the caller lacks.

use hearth_service::error::{ApiError, ErrorKind};
use iam_authz::{
    Binding, Change, ChangeRefusal, ChangeRequester, CustomRole, Deny, Folder, GraphError, Group, Node,
    Organisation, Principal, Project, Subject, World, check_no_escalation, permissions_for_change,
    require_permissions_of, require_unconditional_permission,
};
use iam_client::records::{
    APPLICATION_ACTION_PREFIX, BindingRecord, DenyRecord, FolderRecord, GroupRecord, OrganisationRecord,
    PrincipalRecord, ProjectRecord, RoleRecord, VERSION as V, binding_key, conditional_binding_key, deny_key,
    folder_key, group_key, organisation_key, principal_key, project_key, role_key,
};
use iam_client::{CREDENTIALS_AUDIENCE, Denied, OpContext, Snapshot};
use serde::Serialize;

use super::paths::scope_path_of;
use crate::store::Commit;

/// Refuses a change that requires permissions which the caller lacks, exceeds an organisation's limits, or
/// grants a permission that the caller does not hold. `map_denial` converts a denial to an error, so that a scope
/// which the caller cannot see looks like one that does not exist.
pub(super) fn authorize_change(
    context: &OpContext,
    snapshot: &Snapshot,
    change: &Change,
    map_denial: impl Fn(Denied) -> ApiError,
) -> Result<(), ApiError> {
    for (action, node) in permissions_for_change(snapshot.world(), change) {
        context.check(action, &node.as_resource()).map_err(&map_denial)?;
    }
    super::organisation_limits::check_limits(context, snapshot, change)?;
    refuse_escalation(context, snapshot, change)
}

fn requester(context: &OpContext) -> ChangeRequester<'_> {
    ChangeRequester {
        subject: context.actor().subject(),
        context: context.actor().context(),
    }
}

/// Runs only the escalation check: the caller cannot grant a permission that it does not hold.
pub(super) fn refuse_escalation(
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
/// An API key or restricted token is refused even for its own principal. Otherwise a leaked one could be used
/// to create a credential that survives its revocation.
pub(super) fn refuse_acting_as(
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
pub(super) fn require_unconditional_permissions(
    context: &OpContext,
    snapshot: &Snapshot,
    actions: &[&'static str],
    node: Node,
) -> Result<(), ApiError> {
    let check_held = |action: &&'static str| {
        require_unconditional_permission(snapshot.world(), &requester(context), action, node)
    };
    actions
        .iter()
        .try_for_each(check_held)
        .map_err(|refusal| refusal_error(snapshot, &refusal))
}

/// Refuses an ordinary access token for operations that create a credential. Other servers also receive such
/// tokens, and one that is stolen there must be worthless once it expires.
pub(super) fn refuse_ordinary_token(context: &OpContext) -> Result<(), ApiError> {
    if context.actor().can_make_credentials() {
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

pub(super) fn graph_error(error: GraphError) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, error.to_string())
}

fn principal_record(principal: &Principal) -> PrincipalRecord {
    let Principal {
        kind,
        name,
        disabled,
        epoch,
        project,
        boundary,
    } = principal.clone();
    PrincipalRecord {
        v: V,
        kind,
        name,
        disabled,
        epoch,
        project,
        boundary,
    }
}

fn binding_store_key(binding: &Binding) -> String {
    match binding.condition {
        None => binding_key(binding.id),
        Some(_) => conditional_binding_key(binding.id),
    }
}

fn role_record(role: &CustomRole) -> RoleRecord {
    let application_actions = role
        .application_actions
        .iter()
        .map(|action| format!("{APPLICATION_ACTION_PREFIX}{action}"));
    RoleRecord {
        v: V,
        name: role.name.clone(),
        owner: role.owner,
        actions: role
            .actions
            .iter()
            .map(|&action| action.to_owned())
            .chain(application_actions)
            .collect(),
    }
}

fn deny_record(deny: &Deny) -> DenyRecord {
    DenyRecord {
        v: V,
        node: deny.node,
        actions: deny.actions.clone(),
        subjects: deny.subjects.clone(),
        except: deny.except.clone(),
        // A condition is a plain struct, so serializing it cannot fail. If it did, the deny policy would
        // apply without an exemption.
        unless: deny
            .unless
            .as_ref()
            .map(|unless| serde_json::to_value(unless).unwrap_or_default()),
    }
}

fn group_record(group: &Group) -> GroupRecord {
    let name = group.name.clone();
    let members = group.members.clone();
    GroupRecord { v: V, name, members }
}

fn organisation_record(organisation: &Organisation) -> OrganisationRecord {
    let name = organisation.name.clone();
    OrganisationRecord { v: V, name }
}

fn folder_record(folder: &Folder) -> FolderRecord {
    let name = folder.name.clone();
    let parent = folder.parent;
    FolderRecord { v: V, name, parent }
}

fn project_record(project: &Project) -> ProjectRecord {
    ProjectRecord {
        v: V,
        name: project.name.clone(),
        organisation: project.organisation,
        folder: project.folder,
    }
}

pub(super) fn binding_record(binding: &Binding) -> BindingRecord {
    BindingRecord {
        v: V,
        subject: binding.subject.clone(),
        role: binding.role,
        node: binding.node,
        condition: binding.condition.clone(),
    }
}

impl Commit {
    /// Adds the write that changes a policy record from `old` to `new`. `None` means that the record is
    /// absent.
    fn replace_with<T, R: Serialize>(
        self,
        key: String,
        to_record: fn(&T) -> R,
        old: Option<&T>,
        new: Option<&T>,
    ) -> Self {
        self.replace(key, old.map(to_record).as_ref(), new.map(to_record).as_ref())
    }

    /// Adds the writes for `change`. `world` is the state before the change.
    pub(super) fn change(self, world: &World, change: &Change) -> Self {
        match change {
            Change::PutPrincipal(id, new) => self.replace_with(
                principal_key(*id),
                principal_record,
                world.principal(*id),
                Some(new),
            ),
            Change::RemovePrincipal(id) => {
                self.replace_with(principal_key(*id), principal_record, world.principal(*id), None)
            }
            Change::PutGroup(id, new) => {
                self.replace_with(group_key(*id), group_record, world.group(*id), Some(new))
            }
            Change::RemoveGroup(id) => {
                self.replace_with(group_key(*id), group_record, world.group(*id), None)
            }
            Change::PutOrganisation(id, new) => {
                let old = world.organisation(*id);
                self.replace_with(organisation_key(*id), organisation_record, old, Some(new))
            }
            Change::RemoveOrganisation(id) => {
                let old = world.organisation(*id);
                self.replace_with(organisation_key(*id), organisation_record, old, None)
            }
            Change::PutFolder(id, new) => {
                self.replace_with(folder_key(*id), folder_record, world.folder(*id), Some(new))
            }
            Change::RemoveFolder(id) => {
                self.replace_with(folder_key(*id), folder_record, world.folder(*id), None)
            }
            Change::PutProject(id, new) => {
                self.replace_with(project_key(*id), project_record, world.project(*id), Some(new))
            }
            Change::RemoveProject(id) => {
                self.replace_with(project_key(*id), project_record, world.project(*id), None)
            }
            Change::PutRole(id, new) => {
                self.replace_with(role_key(*id), role_record, world.role(*id), Some(new))
            }
            Change::RemoveRole(id) => self.replace_with(role_key(*id), role_record, world.role(*id), None),
            Change::PutBinding(new) => {
                let old = world.binding(new.id);
                self.replace_with(binding_store_key(new), binding_record, old, Some(new))
            }
            Change::RemoveBinding(id) => match world.binding(*id) {
                Some(old) => self.replace_with(binding_store_key(old), binding_record, Some(old), None),
                None => self,
            },
            Change::PutDeny(new) => {
                self.replace_with(deny_key(new.id), deny_record, world.deny(new.id), Some(new))
            }
            Change::RemoveDeny(id) => self.replace_with(deny_key(*id), deny_record, world.deny(*id), None),
        }
    }
}
