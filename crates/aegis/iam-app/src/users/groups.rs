//! Administration of groups.
//!
//! A large group keeps some of its members in *shards*: nested groups that the API never shows.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::{Change, ResourceRef, Subject};
use iam_client::records::profile_key;
use iam_client::wire::GroupMembers;
use iam_client::wire::people::{Group, GroupUpdate};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use super::admin::{Edit, PrincipalWriteResult, Target, refuse_directory_entry};
use crate::aegis::Aegis;
use crate::errors::{invalid, no_such};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::{refuse_acting_as, refuse_escalation};
use crate::policy::members::{MAX_MEMBERS, group_ids, is_shard};
use crate::policy::paths::{find_group, parse_subject, subject_path};
use crate::policy::provision::GroupSpec;
use crate::policy::writes::delete_subject_bindings;
use crate::store::Commit;

/// Maximum number of members that the detail of an audit record names.
const MAX_MEMBERS_IN_DETAIL: usize = 20;

impl Target<'_> {
    /// Resolves the target to the ID of a group. Unless the target is new, the group must exist.
    fn group(self, snapshot: &Snapshot) -> Result<PrincipalId, ApiError> {
        match self {
            Self::New(id) => Ok(id),
            Self::Named(name) => find_group(snapshot, name)
                .map(|(id, _)| id)
                .ok_or_else(|| no_such("group", name)),
            Self::Id(id) if snapshot.world().group(id).is_some() && !is_shard(id) => Ok(id),
            Self::Id(id) => Err(no_such("group", &id.to_string())),
        }
    }
}

fn group_view(snapshot: &Snapshot, id: PrincipalId) -> Result<Group, ApiError> {
    let group = snapshot
        .world()
        .group(id)
        .ok_or_else(|| no_such("group", &id.to_string()))?;
    let spec = GroupSpec::current(snapshot, id);
    // The group's own name is its label, a valid resource name. The spec has the name that people see.
    let mut view = Group::new(id, group.name.clone());
    view.members = spec
        .members
        .iter()
        .map(|member| subject_path(snapshot, member))
        .collect();
    view.display_name = spec.name;
    view.require_mfa = spec.profile.require_mfa;
    view.directory = spec.profile.directory;
    Ok(view)
}

fn written_group_view(result: PrincipalWriteResult) -> Result<WithRevision<Group>, ApiError> {
    let (id, snapshot) = &result.value;
    Ok(WithRevision {
        value: group_view(snapshot, *id)?,
        revision: result.revision,
    })
}

fn parse_members(snapshot: &Snapshot, paths: &[String]) -> Result<Vec<Subject>, ApiError> {
    if paths.len() > MAX_MEMBERS {
        return Err(invalid(format!(
            "a group has at most {MAX_MEMBERS} members; nest groups"
        )));
    }
    paths.iter().map(|path| parse_subject(snapshot, path)).collect()
}

/// Requires the permission to update the group, or to create it if it does not exist. Returns that
/// permission.
fn check_permission(
    context: &OpContext,
    snapshot: &Snapshot,
    id: PrincipalId,
) -> Result<&'static str, ApiError> {
    let action = match snapshot.world().group(id) {
        Some(_) => "iam.group.update",
        None => "iam.group.create",
    };
    context.check(action, &ResourceRef::Root)?;
    Ok(action)
}

/// Checks that the caller may bring a group into the state `spec`, and plans the writes. A new member gains
/// every permission that is bound to the group, so the caller must hold them all.
pub(crate) fn plan_group(
    context: &OpContext,
    snapshot: &Snapshot,
    id: PrincipalId,
    spec: &GroupSpec,
) -> Result<Plan<()>, ApiError> {
    let action = check_permission(context, snapshot, id)?;
    let old = GroupSpec::current(snapshot, id);
    let (commit, group) = Commit::default().put_and_return_group(snapshot, id, spec)?;
    if old.name != spec.name || old.members != group.members {
        refuse_directory_entry(snapshot, id)?;
    }
    if old.profile.require_mfa && !spec.profile.require_mfa {
        // The members could then sign in without a second factor, so the caller must hold all that the group
        // holds.
        refuse_acting_as(context, snapshot, &Subject::Group(id))?;
    }
    let member_paths: Vec<_> = group
        .members
        .iter()
        .map(|member| subject_path(snapshot, member))
        .collect();
    refuse_escalation(context, snapshot, &Change::PutGroup(id, group))?;
    // The audit record already lists the added and removed members, so a long list is only counted.
    let detail = if member_paths.len() <= MAX_MEMBERS_IN_DETAIL {
        member_paths.join(" ")
    } else {
        format!("{} members", member_paths.len())
    };
    Ok(Plan {
        value: (),
        commit,
        action,
        target: format!("group/{id}"),
        detail,
    })
}

impl Aegis {
    /// Lists all groups.
    pub fn groups(&self, context: &OpContext) -> Result<Vec<Group>, ApiError> {
        context.check("iam.group.list", &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        group_ids(snapshot.world())
            .map(|id| group_view(&snapshot, id))
            .collect()
    }

    /// Gets a group.
    pub fn group(&self, context: &OpContext, name: &str) -> Result<Group, ApiError> {
        context.check("iam.group.list", &ResourceRef::Root)?;
        let snapshot = self.authorizer().snapshot();
        group_view(&snapshot, Target::Named(name).group(&snapshot)?)
    }

    /// Creates or updates a group on behalf of the caller.
    pub(crate) async fn write_group(
        &self,
        context: &OpContext,
        target: Target<'_>,
        edit: Edit<'_, GroupSpec>,
    ) -> Result<PrincipalWriteResult, ApiError> {
        if !matches!(target, Target::New(_)) {
            // Check before the lookup, whose error reveals whether the group exists.
            context.check("iam.group.update", &ResourceRef::Root)?;
        }
        self.locate_and_write_group(context, &|snapshot| target.group(snapshot), edit)
            .await
    }

    /// Updates the group with this name, or creates it if it does not exist.
    pub(crate) async fn upsert_group(
        &self,
        context: &OpContext,
        name: &str,
        edit: Edit<'_, GroupSpec>,
    ) -> Result<PrincipalWriteResult, ApiError> {
        let new_id = PrincipalId::from_uuid(Uuid::now_v7());
        let locate = |snapshot: &Snapshot| match find_group(snapshot, name) {
            Some((existing_id, _)) => Ok(existing_id),
            None => Ok(new_id),
        };
        let edit_with_name: Edit<'_, GroupSpec> = &|snapshot, id, spec| {
            let is_new = id == new_id;
            if is_new {
                name.clone_into(&mut spec.name);
            }
            edit(snapshot, id, spec)
        };
        self.locate_and_write_group(context, &locate, edit_with_name)
            .await
    }

    /// Applies `edit` to the group whose ID `locate` returns. Both are called again after a concurrent
    /// change.
    async fn locate_and_write_group(
        &self,
        context: &OpContext,
        locate: &(dyn Fn(&Snapshot) -> Result<PrincipalId, ApiError> + Sync),
        edit: Edit<'_, GroupSpec>,
    ) -> Result<PrincipalWriteResult, ApiError> {
        self.mutate(context, |snapshot| {
            let id = locate(snapshot)?;
            // Check before editing, because the edit's errors reveal which members exist.
            check_permission(context, snapshot, id)?;
            let mut spec = GroupSpec::current(snapshot, id);
            edit(snapshot, id, &mut spec)?;
            Ok(plan_group(context, snapshot, id, &spec)?.with_snapshot(snapshot, id))
        })
        .await
    }

    /// Creates a group or replaces its members.
    ///
    /// # Errors
    /// 412 if the groups would form a cycle or be nested too deeply.
    pub async fn put_group(
        &self,
        context: &OpContext,
        name: &str,
        requested: &GroupMembers,
    ) -> Result<WithRevision<Group>, ApiError> {
        let edit: Edit<'_, GroupSpec> = &|snapshot, _id, spec| {
            spec.members = parse_members(snapshot, &requested.members)?;
            Ok(())
        };
        written_group_view(self.upsert_group(context, name, edit).await?)
    }

    /// Adds and removes members of a group, renames it, or sets whether its members need a second factor.
    ///
    /// # Errors
    /// As [`Self::put_group`]; 404 if the group does not exist.
    pub async fn update_group(
        &self,
        context: &OpContext,
        name: &str,
        update: &GroupUpdate,
    ) -> Result<WithRevision<Group>, ApiError> {
        let edit: Edit<'_, GroupSpec> = &|snapshot, _id, spec| {
            let added = parse_members(snapshot, &update.add)?;
            let removed = parse_members(snapshot, &update.remove)?;
            if added.iter().any(|member| removed.contains(member)) {
                return Err(ApiError::new(
                    ErrorKind::InvalidArgument,
                    "a member cannot be both added and removed",
                ));
            }
            spec.members.retain(|member| !removed.contains(member));
            spec.members.extend(added);
            if let Some(name) = &update.display_name {
                spec.name.clone_from(name);
            }
            spec.profile.require_mfa = update.require_mfa.unwrap_or(spec.profile.require_mfa);
            Ok(())
        };
        written_group_view(self.write_group(context, Target::Named(name), edit).await?)
    }

    /// Deletes a group with its role bindings.
    pub async fn delete_group(&self, context: &OpContext, name: &str) -> Result<WithRevision<()>, ApiError> {
        self.remove_group(context, Target::Named(name)).await
    }

    /// Like [`Self::delete_group`], for a group that is given by name or by ID.
    pub(crate) async fn remove_group(
        &self,
        context: &OpContext,
        target: Target<'_>,
    ) -> Result<WithRevision<()>, ApiError> {
        self.mutate(context, |snapshot| {
            context.check("iam.group.delete", &ResourceRef::Root)?;
            let id = target.group(snapshot)?;
            let change = Change::RemoveGroup(id);
            // Deleting the group frees its members from the deny policies that name it.
            refuse_escalation(context, snapshot, &change)?;
            let mut commit = Commit::default()
                .change(snapshot.world(), &change)
                .delete_shards(snapshot.world(), id);
            if let Some(profile) = snapshot.profile(id) {
                commit = commit.replace(profile_key(id), Some(profile), None);
            }
            Ok(Plan {
                value: (),
                commit: delete_subject_bindings(commit, snapshot, &Subject::Group(id))?,
                action: "iam.group.delete",
                target: format!("group/{id}"),
                detail: snapshot.name_of(id).unwrap_or_default().to_owned(),
            })
        })
        .await
    }
}
