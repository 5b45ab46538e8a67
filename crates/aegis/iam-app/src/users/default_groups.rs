//! The groups that new users join.
//!
//! They apply to users who are created one at a time: through the API, by self-registration, or at the first
//! sign-in through an identity provider. Imports, LDAP and SCIM state their users' groups themselves.
//!
//! Whoever creates a user can usually sign in as that user. Choosing the default groups, creating a user and
//! letting a provider create users therefore all require the right to add members to those groups.

use std::collections::BTreeMap;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::{Change, Subject};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use crate::errors::{invalid, no_such};
use crate::policy::checks::authorize_change;
use crate::policy::paths::find_group;
use crate::policy::provision::{GroupSpec, UserSpec};
use crate::store::Commit;

/// A new user and all memberships are one transaction, whose size is limited.
const MAX_DEFAULT_GROUPS: usize = 16;

/// Returns the default groups that still exist.
pub(crate) fn default_groups(snapshot: &Snapshot) -> impl Iterator<Item = PrincipalId> {
    let ids = snapshot.sign_in_settings().default_groups.iter().copied();
    ids.filter(|id| snapshot.world().group(*id).is_some())
}

/// Refuses unless the caller may add a new user to `group`.
fn authorize_new_member(
    context: &OpContext,
    snapshot: &Snapshot,
    group: PrincipalId,
) -> Result<(), ApiError> {
    // The checks judge a change, so a user who exists only in a copy of the snapshot joins the group.
    let user = PrincipalId::from_uuid(Uuid::now_v7());
    let user_spec = UserSpec {
        name: format!("new-{user}"),
        ..UserSpec::default()
    };
    let with_user = Commit::default()
        .put_user(snapshot, user, &user_spec)?
        .applied_to(snapshot);
    let mut group_spec = GroupSpec::current(&with_user, group);
    group_spec.members.push(Subject::User(user));
    let (_, joined) = Commit::default().put_and_return_group(&with_user, group, &group_spec)?;
    authorize_change(
        context,
        &with_user,
        &Change::PutGroup(group, joined),
        ApiError::from,
    )
    .map_err(|error| {
        let name = snapshot.name_of(group).unwrap_or_default();
        error.hint(format!(
            "new users join the default group `{name}`, so you must be allowed to add members to it"
        ))
    })
}

/// Refuses unless the caller may add a new user to every default group.
pub(crate) fn authorize_default_groups(context: &OpContext, snapshot: &Snapshot) -> Result<(), ApiError> {
    default_groups(snapshot).try_for_each(|group| authorize_new_member(context, snapshot, group))
}

/// Returns the IDs of the groups that the caller wants as the default groups.
pub(crate) fn resolve_default_groups(
    context: &OpContext,
    snapshot: &Snapshot,
    names: &[String],
) -> Result<Vec<PrincipalId>, ApiError> {
    if names.len() > MAX_DEFAULT_GROUPS {
        return Err(invalid(format!(
            "there can be at most {MAX_DEFAULT_GROUPS} default groups"
        ))
        .hint("make one default group a member of the others"));
    }
    let mut ids = Vec::new();
    for name in names {
        let (id, _) = find_group(snapshot, name).ok_or_else(|| no_such("group", name))?;
        if snapshot
            .profile(id)
            .is_some_and(|profile| profile.directory.is_some())
        {
            let message =
                format!("`{name}` cannot be a default group, because an LDAP directory decides its members");
            return Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint("choose a local group"));
        }
        authorize_new_member(context, snapshot, id)?;
        if !ids.contains(&id) {
            ids.push(id);
        }
    }
    Ok(ids)
}

impl Commit {
    /// Adds the default groups' memberships to a commit that creates `user`.
    pub(crate) fn join_default_groups(
        self,
        snapshot: &Snapshot,
        user: PrincipalId,
    ) -> Result<Self, ApiError> {
        let memberships: BTreeMap<_, _> = default_groups(snapshot).map(|group| (group, true)).collect();
        if memberships.is_empty() {
            return Ok(self);
        }
        let with_user = self.applied_to(snapshot);
        self.set_memberships(&with_user, user, &memberships)
    }
}
