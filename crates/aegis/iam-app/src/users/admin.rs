//! Administration of users: create, show, update and delete.
//!
//! A change edits a `UserSpec`, the user's desired state, which [`plan_user`] authorizes and turns into
//! writes. A user's *label* is the form of the username that is a valid resource name.
//!
//! Two checks go beyond the caller's permission to administer users. `refuse_acting_as` requires the caller
//! to hold every permission of the changed user. `refuse_ordinary_token` requires a token that was issued for
//! creating credentials, because an ordinary access token is also sent to other services.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::{Change, ResourceRef, Subject};
use iam_client::records::profile_key;
use iam_client::wire::people::{User, UserCreate, UserUpdate};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use super::default_groups::authorize_default_groups;
use crate::aegis::Aegis;
use crate::errors::no_such;
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::{refuse_acting_as, refuse_escalation, refuse_ordinary_token};
use crate::policy::members::{direct_groups, groups_of};
use crate::policy::paths::{find_user, user_by_id};
use crate::policy::provision::{GroupSpec, UserSpec};
use crate::policy::writes::delete_subject_bindings;
use crate::store::Commit;
use crate::store::openid_records::consents_key;
use crate::store::records::{factor_key, password_key};
use crate::store::trust_records::{LINKS, LinkRecord};
use crate::store::user_records::{attributes_key, ssh_keys_key};

/// Maximum number of groups from which a user is removed in the deleting transaction, whose size is limited.
/// Any further group keeps the deleted ID among its stored members. The API does not show that ID, and the
/// group's next change drops it.
const MAX_GROUP_REMOVALS: usize = 8;

/// The user or group that a change applies to.
#[derive(Clone, Copy)]
pub(crate) enum Target<'a> {
    /// A user or group that the change creates with this ID.
    New(PrincipalId),
    Named(&'a str),
    Id(PrincipalId),
}

impl Target<'_> {
    pub(crate) fn with_new_id() -> Self {
        Self::New(PrincipalId::from_uuid(Uuid::now_v7()))
    }

    /// Resolves the target to the ID of a user. Unless the target is new, the user must exist.
    pub(crate) fn user(self, snapshot: &Snapshot) -> Result<PrincipalId, ApiError> {
        match self {
            Self::New(id) => Ok(id),
            Self::Named(name) => find_user(snapshot, name)
                .map(|(id, _)| id)
                .ok_or_else(|| no_such("user", name)),
            Self::Id(id) => {
                user_by_id(snapshot, id)?;
                Ok(id)
            }
        }
    }
}

/// A callback that edits the desired state. It is called again after a concurrent change.
pub(crate) type Edit<'a, T> = &'a (dyn Fn(&Snapshot, PrincipalId, &mut T) -> Result<(), ApiError> + Sync);

/// The ID of the changed user or group, and the snapshot after the change.
pub(crate) type PrincipalWriteResult = WithRevision<(PrincipalId, Snapshot)>;

pub(crate) fn user_view(snapshot: &Snapshot, id: PrincipalId) -> Result<User, ApiError> {
    let label = user_by_id(snapshot, id)?.name.clone();
    let mut view = User::new(id, label);
    let UserSpec {
        name,
        disabled,
        profile,
        ..
    } = UserSpec::current(snapshot, id);
    view.username = name;
    view.disabled = disabled;
    view.display_name = profile.display_name;
    view.given_name = profile.given_name;
    view.family_name = profile.family_name;
    view.email = profile.email;
    view.email_verified = profile.email_verified;
    view.require_mfa = profile.require_mfa;
    view.directory = profile.directory;
    let groups = groups_of(snapshot, id)
        .into_iter()
        .filter_map(|group| snapshot.name_of(group));
    view.groups = groups.map(str::to_owned).collect();
    view.groups.sort();
    Ok(view)
}

fn written_user_view(result: PrincipalWriteResult) -> Result<WithRevision<User>, ApiError> {
    let (id, snapshot) = &result.value;
    Ok(WithRevision {
        value: user_view(snapshot, *id)?,
        revision: result.revision,
    })
}

/// Refuses to change an entry that an LDAP directory manages, because the next synchronization would
/// overwrite the change.
pub(crate) fn refuse_directory_entry(snapshot: &Snapshot, id: PrincipalId) -> Result<(), ApiError> {
    let Some(directory) = snapshot
        .profile(id)
        .and_then(|profile| profile.directory.as_ref())
    else {
        return Ok(());
    };
    let name = snapshot.name_of(id).unwrap_or_default();
    let message = format!("`{name}` is managed by the LDAP directory `{directory}`");
    Err(ApiError::new(ErrorKind::FailedPrecondition, message).hint("make the change there"))
}

/// Sets a field if the request has a value for it.
pub(crate) fn set_if_present(field: &mut Option<String>, value: Option<&String>) {
    if value.is_some() {
        *field = value.cloned();
    }
}

/// Refuses the changes from `old` to `spec` for which the permission to create or update users is not enough.
fn check_sensitive_changes(
    context: &OpContext,
    snapshot: &Snapshot,
    id: PrincipalId,
    old: &UserSpec,
    spec: &UserSpec,
    password_hash: Option<&str>,
) -> Result<(), ApiError> {
    let subject = Subject::User(id);
    let is_new = snapshot.world().principal(id).is_none();
    let old_profile = &old.profile;
    let new_profile = &spec.profile;
    // A missing address is always stored as unverified, whatever `spec` says.
    let will_have_verified_email = new_profile.email_verified && new_profile.email.is_some();
    let changes_email =
        old_profile.email != new_profile.email || old_profile.email_verified != will_have_verified_email;
    // Applications recognise a user by name or address, and the address receives reset links.
    let changes_identity = password_hash.is_some() || old.name != spec.name || changes_email;
    let changes_personal_names = old_profile.display_name != new_profile.display_name
        || old_profile.given_name != new_profile.given_name
        || old_profile.family_name != new_profile.family_name;
    let changes_external_id = old_profile.external_id != new_profile.external_id;
    let drops_mfa = old_profile.require_mfa && !new_profile.require_mfa;

    if changes_identity || changes_personal_names {
        refuse_directory_entry(snapshot, id)?;
    }
    if is_new {
        refuse_ordinary_token(context)?;
    } else if changes_identity || changes_external_id || drops_mfa {
        // These changes could take over the account, so the caller must hold all of its permissions.
        refuse_acting_as(context, snapshot, &subject)?;
    }
    if spec.disabled && context.actor().subject() == &subject {
        // Because the caller cannot be the one who is disabled, at least one administrator always remains.
        return Err(
            ApiError::new(ErrorKind::FailedPrecondition, "you cannot disable yourself")
                .hint("ask another administrator"),
        );
    }

    Ok(())
}

/// Checks that the caller may bring a user into this state, and plans the writes.
pub(crate) fn plan_user(
    context: &OpContext,
    snapshot: &Snapshot,
    id: PrincipalId,
    mut spec: UserSpec,
    password_hash: Option<&str>,
) -> Result<Plan<()>, ApiError> {
    let old = UserSpec::current(snapshot, id);
    let subject = Subject::User(id);
    let is_new = snapshot.world().principal(id).is_none();
    let action = if is_new {
        "iam.user.create"
    } else {
        "iam.user.update"
    };
    context.check(action, &ResourceRef::Root)?;
    check_sensitive_changes(context, snapshot, id, &old, &spec, password_hash)?;

    // A request that sets `disabled` also sets `revoke_tokens`, even if the value of `disabled` stays the
    // same.
    let sets_disabled = spec.revoke_tokens || old.disabled != spec.disabled;
    if sets_disabled {
        // The administrator's decision stands: an LDAP sync must not enable the user again.
        spec.profile.disabled_by_directory = false;
    }
    let mut commit = Commit::default();
    if let Some(hash) = password_hash {
        spec.revoke_tokens = true;
        // An LDAP directory that is added later would take over the user with its entry's ID. A user with a
        // local password must stay local, so forget that ID.
        spec.profile.directory_id = None;
        commit = commit.put_password(id, hash);
    }

    let (commit, user) = commit.put_and_return_user(snapshot, id, &spec)?;
    // Enabling a user restores the permissions that are bound to the user, so the caller must hold them.
    refuse_escalation(context, snapshot, &Change::PutPrincipal(id, user))?;
    let detail = if !is_new && password_hash.is_some() {
        format!("password of {}", spec.name)
    } else if !is_new && sets_disabled {
        format!("disabled: {}", spec.disabled)
    } else {
        spec.name
    };
    Ok(Plan {
        value: (),
        commit,
        action,
        target: subject.to_string(),
        detail,
    })
}

impl Plan<()> {
    /// Makes the plan return `id` and the snapshot as it will be after the commit.
    pub(crate) fn with_snapshot(self, snapshot: &Snapshot, id: PrincipalId) -> Plan<(PrincipalId, Snapshot)> {
        Plan {
            value: (id, self.commit.applied_to(snapshot)),
            commit: self.commit,
            action: self.action,
            target: self.target,
            detail: self.detail,
        }
    }
}

impl Commit {
    /// Deletes all of a user's credentials, except federated identities.
    pub(super) fn delete_credentials(self, snapshot: &Snapshot, user: PrincipalId) -> Self {
        self.delete(password_key(user))
            .delete(factor_key(user))
            .delete_passkeys(user)
            .delete_api_keys(snapshot, user, |_| true)
    }
}

impl Aegis {
    /// Lists the first `count` users whose label sorts after `after`.
    pub fn users(&self, context: &OpContext, after: &str, count: usize) -> Result<Vec<User>, ApiError> {
        context.check("iam.user.list", &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        let users = snapshot.users_after(after, count);
        users.into_iter().map(|id| user_view(&snapshot, id)).collect()
    }

    /// Gets a user.
    pub fn user(&self, context: &OpContext, name: &str) -> Result<User, ApiError> {
        context.check("iam.user.get", &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        user_view(&snapshot, Target::Named(name).user(&snapshot)?)
    }

    /// Creates or updates a user on behalf of the caller.
    pub(crate) async fn write_user(
        &self,
        context: &OpContext,
        target: Target<'_>,
        password_hash: Option<&str>,
        edit: Edit<'_, UserSpec>,
    ) -> Result<PrincipalWriteResult, ApiError> {
        if !matches!(target, Target::New(_)) {
            // Check before the lookup, whose error reveals whether the user exists.
            context.check("iam.user.update", &ResourceRef::Root)?;
        }
        self.mutate(context, |snapshot| {
            let id = target.user(snapshot)?;
            let mut spec = UserSpec::current(snapshot, id);
            edit(snapshot, id, &mut spec)?;
            Ok(plan_user(context, snapshot, id, spec, password_hash)?.with_snapshot(snapshot, id))
        })
        .await
    }

    /// Creates a user, who joins the default groups.
    ///
    /// # Errors
    /// 400 for an invalid name or a weak password, 401 for an ordinary access token, 409 if the name is in
    /// use.
    pub async fn create_user(
        &self,
        context: &OpContext,
        new: &UserCreate,
    ) -> Result<WithRevision<User>, ApiError> {
        // Check before computing the costly hash. The mutation checks again at its own revision.
        context.check("iam.user.create", &ResourceRef::Root)?;
        refuse_ordinary_token(context)?;
        let hash = match &new.password {
            Some(password) => Some(self.hash_new_password(password, &new.name).await?),
            None => None,
        };
        let id = PrincipalId::from_uuid(Uuid::now_v7());
        let mut spec = UserSpec::default();
        spec.name.clone_from(&new.name);
        spec.profile.display_name.clone_from(&new.display_name);
        spec.profile.given_name.clone_from(&new.given_name);
        spec.profile.family_name.clone_from(&new.family_name);
        spec.profile.require_mfa = new.require_mfa.unwrap_or(false);
        spec.set_email(new.email.clone());
        let creation = self.mutate(context, |snapshot| {
            let mut plan = plan_user(context, snapshot, id, spec.clone(), hash.as_deref())?;
            authorize_default_groups(context, snapshot)?;
            plan.commit = plan.commit.join_default_groups(snapshot, id)?;
            Ok(plan.with_snapshot(snapshot, id))
        });
        written_user_view(creation.await?)
    }

    /// Updates a user. Disabling, enabling and a new password revoke all of its tokens.
    ///
    /// # Errors
    /// 403 for changing the name, address or password of a user who holds a permission that the caller lacks.
    pub async fn change_user(
        &self,
        context: &OpContext,
        name: &str,
        update: &UserUpdate,
    ) -> Result<WithRevision<User>, ApiError> {
        context.check("iam.user.update", &ResourceRef::Root)?;
        let hash = match &update.password {
            Some(password) => Some(self.hash_new_password(password, name).await?),
            None => None,
        };
        let edit: Edit<'_, UserSpec> = &|_snapshot, _id, spec| {
            if let Some(disabled) = update.disabled {
                spec.disabled = disabled;
                spec.revoke_tokens = true;
            }
            if let Some(username) = &update.username {
                spec.name.clone_from(username);
            }
            set_if_present(&mut spec.profile.display_name, update.display_name.as_ref());
            set_if_present(&mut spec.profile.given_name, update.given_name.as_ref());
            set_if_present(&mut spec.profile.family_name, update.family_name.as_ref());
            if update.email.is_some() {
                // An address that an administrator supplies counts as verified, unless the request says
                // otherwise.
                spec.profile.email = update.email.clone();
                spec.profile.email_verified = true;
            }
            spec.profile.email_verified = update.email_verified.unwrap_or(spec.profile.email_verified);
            spec.profile.require_mfa = update.require_mfa.unwrap_or(spec.profile.require_mfa);
            Ok(())
        };
        let result = self
            .write_user(context, Target::Named(name), hash.as_deref(), edit)
            .await?;
        written_user_view(result)
    }

    /// Deletes a user with its credentials, memberships and role bindings. Its ID is never used again.
    ///
    /// # Errors
    /// 412 for the caller's own account.
    pub async fn delete_user(&self, context: &OpContext, name: &str) -> Result<WithRevision<()>, ApiError> {
        self.remove_user(context, Target::Named(name)).await
    }

    /// Like [`Self::delete_user`], for a user that is given by name or by ID.
    pub(crate) async fn remove_user(
        &self,
        context: &OpContext,
        target: Target<'_>,
    ) -> Result<WithRevision<()>, ApiError> {
        context.check("iam.user.delete", &ResourceRef::Root)?;
        // These records link accounts at external identity providers to users.
        let federated_identities = self.store().list(LINKS).await?;
        self.mutate(context, |snapshot| {
            context.check("iam.user.delete", &ResourceRef::Root)?;
            let id = target.user(snapshot)?;
            let subject = Subject::User(id);
            let world = snapshot.world();
            if context.actor().subject() == &subject {
                return Err(
                    ApiError::new(ErrorKind::FailedPrecondition, "you cannot delete yourself")
                        .hint("ask another administrator"),
                );
            }

            // Delete the user's own records. The record of a Keycloak import is kept, so that the next import
            // knows about the deletion.
            let mut commit = Commit::default()
                .change(world, &Change::RemovePrincipal(id))
                .delete_credentials(snapshot, id)
                .delete_user_links(id)
                .delete(ssh_keys_key(id))
                .delete(consents_key(id))
                .delete(attributes_key(id));
            if let Some(profile) = snapshot.profile(id) {
                commit = commit.replace(profile_key(id), Some(profile), None);
            }

            // Delete what refers to the user: federated identities, memberships and role bindings.
            for stored in &federated_identities {
                if stored.read::<LinkRecord>()?.principal == id {
                    commit = commit.delete(&stored.key);
                }
            }
            let groups = direct_groups(world, &subject).into_iter();
            for group in groups.take(MAX_GROUP_REMOVALS) {
                let mut spec = GroupSpec::current(snapshot, group);
                spec.members.retain(|member| *member != subject);
                commit = commit.put_group(snapshot, group, &spec)?;
            }
            Ok(Plan {
                value: (),
                commit: delete_subject_bindings(commit, snapshot, &subject)?,
                action: "iam.user.delete",
                target: subject.to_string(),
                detail: snapshot.name_of(id).unwrap_or_default().to_owned(),
            })
        })
        .await
    }
}
