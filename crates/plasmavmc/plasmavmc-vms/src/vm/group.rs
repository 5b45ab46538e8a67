//! Placement groups: sets of VMs that the scheduler keeps together on one node or apart on different nodes.

use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, ProjectId};
use iam_client::OpContext;
use iam_client::projects::ResourceKind;
use plasmavmc_client::groups::{GroupConfig, GroupDetails, GroupUpdate};
use plasmavmc_client::types::{GroupMember, GroupRule as WireGroupRule};
use plasmavmc_core::GroupRule;
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::db::deferred::{self, DeferredDeletion, PLACEMENT_GROUPS};
use plasmavmc_store::records::GroupRecord;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{Store, Stored, encode, keys, unchanged};

use crate::app::idempotency::IdempotencyKey;
use crate::error::{invalid, precondition};
use crate::{App, Scope, wire};

/// Creates a placement group. Succeeds without a change if an identical group already exists.
pub async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &GroupConfig,
    key: &IdempotencyKey,
) -> Result<GroupDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.group.create", project)?;
    let name: Name = request
        .name
        .parse()
        .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
    let idempotent = scope.idempotent_request(key, "create_group", request)?;
    if let Some(stored_response) = idempotent.stored_response().await? {
        return Ok(stored_response);
    }

    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    delete_unused(scope.store, Some(scope.project.id)).await?;
    // The lock is held from counting the groups until the new one is written. If the name is taken, no group
    // is added and no quota is needed.
    let _quota_lock = scope.store.lock_counts(scope.project.id).await?;
    let groups = scope.store.groups(scope.project.id).await?;
    let is_name_taken = groups.iter().any(|group| group.name == name);
    if !is_name_taken {
        let limits = scope.store.limits(scope.project.id).await?;
        limits.admit_one(ResourceKind::PlacementGroups, groups.len())?;
    }

    let record = GroupRecord {
        version: VERSION,
        name: name.clone(),
        rule: rule_of(request.rule),
        labels: request.labels.clone(),
        strict: request.strict,
        members: Default::default(),
        created_at_ms: now_ms(),
    };
    let members = Vec::new();
    let response = wire::group(&record, members);
    let write_set = idempotent.write_set(&response)?;
    let is_created = scope
        .store
        .create_group(scope.project.id, &record, write_set)
        .await?;
    if is_created {
        return Ok(response);
    }
    // A concurrent duplicate of this request may have created the group.
    if let Some(stored_response) = idempotent.stored_response().await? {
        return Ok(stored_response);
    }

    // The name is taken. An existing group with the same settings satisfies the request, which also cancels its
    // deferred deletion.
    let existing = find(&scope, name.as_str()).await?;
    if existing.value.rule == record.rule
        && existing.value.strict == record.strict
        && existing.value.labels.matches(&record.labels)
    {
        let marker = deletion_marker(scope.project.id, &existing.value);
        let response = group_response(&scope, existing.value).await?;
        let mut write_set = idempotent.write_set(&response)?;
        write_set.writes.push(marker.cancel(PLACEMENT_GROUPS));
        if scope.store.commit("keeping a group", write_set).await? {
            return Ok(response);
        }
        // A concurrent duplicate stored its response first. Both requests must return the same one.
        return Ok(idempotent.stored_response().await?.unwrap_or(response));
    }
    let message = format!(
        "project `{}` already has a placement group `{name}` with a different rule",
        scope.project.name
    );
    Err(ApiError::new(ErrorKind::AlreadyExists, message)
        .hint("choose another name, or delete that group first"))
}

/// Lists the project's placement groups, without the details of their members.
pub async fn list(app: &App, ctx: &OpContext, project: &str) -> Result<Vec<GroupDetails>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.group.list", project)?;
    let groups = scope.store.groups(scope.project.id).await?;
    Ok(groups
        .iter()
        .map(|group| wire::group(group, Vec::new()))
        .collect())
}

pub async fn get(app: &App, ctx: &OpContext, project: &str, group: &str) -> Result<GroupDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.group.list", project)?;
    let group = find(&scope, group).await?;
    let marker = deletion_marker(scope.project.id, &group.value);
    let mut details = group_response(&scope, group.value).await?;
    details.delete_when_unused = scope.store.is_deferred(PLACEMENT_GROUPS, &marker).await?;
    Ok(details)
}

/// Changes a group's rule, strictness or labels. No VM moves, so the members must already satisfy a new strict
/// rule.
pub async fn update(
    app: &App,
    ctx: &OpContext,
    project: &str,
    group: &str,
    request: &GroupUpdate,
    key: &IdempotencyKey,
) -> Result<GroupDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.group.create", project)?;
    let idempotent = scope.idempotent_request(key, "update_group", &(group, request))?;
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    idempotent
        .run(|| async {
            let stored = find(&scope, group).await?;
            let old = &stored.value;
            let new = GroupRecord {
                rule: request.rule.map_or(old.rule, rule_of),
                strict: request.strict.unwrap_or(old.strict),
                labels: labels::patched(&old.labels, &request.labels)?,
                ..old.clone()
            };
            if new.strict && (!old.strict || new.rule != old.rule) {
                check_members(&scope, &new).await?;
            }
            // Every placement and migration of a member writes the record, so the guard covers the check.
            let key = keys::group(scope.project.id, &new.name);
            let write = encode(&key, &new)?;
            let response = group_response(&scope, new).await?;
            let mut write_set = idempotent.write_set(&response)?;
            write_set.guards.push(unchanged(&key, stored.revision));
            write_set.writes.push(write);
            let committed = scope.store.commit("changing a group", write_set).await?;
            Ok(committed.then_some(response))
        })
        .await
}

/// Fails if a member's node breaks the group's rule.
async fn check_members(scope: &Scope<'_>, group: &GroupRecord) -> Result<(), ApiError> {
    let mut members = group.members.iter();
    let Some((vm, node)) = members.find(|(vm, node)| !group.is_satisfied_by(**vm, node)) else {
        return Ok(());
    };
    let names = scope.store.vm_names(scope.project.id, &[*vm]).await?;
    let name = names.get(vm).map_or_else(|| vm.to_string(), Name::to_string);
    let message = format!(
        "VM `{name}` on node {node} would break the strict rule of placement group `{}`",
        group.name
    );
    Err(precondition(message)
        .hint("first move the members with `hearth vm migrate`, or leave the group soft"))
}

const fn rule_of(rule: WireGroupRule) -> GroupRule {
    match rule {
        WireGroupRule::Apart => GroupRule::Apart,
        WireGroupRule::Together => GroupRule::Together,
    }
}

/// Deletes a placement group. If it still has members, this fails, or with `when_unused` defers the deletion.
pub async fn delete(
    app: &App,
    ctx: &OpContext,
    project: &str,
    group: &str,
    when_unused: bool,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.group.delete", project)?;
    let idempotent = scope.idempotent_request(key, "delete_group", &group)?;
    idempotent
        .run(|| async {
            let stored = find(&scope, group).await?;
            if !stored.value.members.is_empty() && when_unused {
                let mut write_set = idempotent.write_set(&())?;
                write_set
                    .writes
                    .push(deletion_marker(scope.project.id, &stored.value).write(PLACEMENT_GROUPS)?);
                let committed = scope
                    .store
                    .commit("marking a group for deletion", write_set)
                    .await?;
                return Ok(committed.then_some(()));
            }
            if !stored.value.members.is_empty() {
                let message = format!(
                    "placement group `{group}` still has {} VMs",
                    stored.value.members.len()
                );
                return Err(
                    ApiError::new(ErrorKind::FailedPrecondition, message).hint(format!(
                        "take them out of the group first; `hearth vm placement-group show {group}` lists them"
                    )),
                );
            }
            let write_set = idempotent.write_set(&())?;
            let committed = scope
                .store
                .delete_group(scope.project.id, &stored, write_set)
                .await?;
            // `None` makes `run` start over, because the group changed concurrently.
            Ok(committed.then_some(()))
        })
        .await
}

fn deletion_marker(project: ProjectId, group: &GroupRecord) -> DeferredDeletion {
    DeferredDeletion::new(Some(project), &group.name, group.created_at_ms)
}

/// Deletes the groups that are marked for deletion and have no members, in one project or, with `None`, in all.
pub async fn delete_unused(store: &Store, project: Option<ProjectId>) -> Result<(), ApiError> {
    for marker in store.deferred_deletions(PLACEMENT_GROUPS, project).await? {
        let Some(project) = marker.value.project else {
            continue;
        };
        let group = store.group(project, &marker.value.name).await?;
        match group.filter(|group| deletion_marker(project, &group.value) == marker.value) {
            // The group was already deleted or has been replaced.
            None => store.remove_deferred(PLACEMENT_GROUPS, &marker).await?,
            Some(group) if group.value.members.is_empty() => {
                let completion = deferred::completion(PLACEMENT_GROUPS, &marker);
                store.delete_group(project, &group, completion).await?;
            }
            Some(_) => {}
        }
    }
    Ok(())
}

async fn find(scope: &Scope<'_>, group: &str) -> Result<Stored<GroupRecord>, ApiError> {
    let name: Name = group
        .parse()
        .map_err(|_| group_not_found(group, &scope.project.name))?;
    let stored = scope.store.group(scope.project.id, &name).await?;
    stored.ok_or_else(|| group_not_found(group, &scope.project.name))
}

pub fn group_not_found(group: &str, project: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("placement group `{group}` not found in project `{project}`"),
    )
    .hint("list placement groups with `hearth group list`, or create one with `hearth group create`")
}

/// Builds the API response for a group, including the names of its members.
async fn group_response(scope: &Scope<'_>, group: GroupRecord) -> Result<GroupDetails, ApiError> {
    let mut members = Vec::new();
    for (vm, node) in &group.members {
        // Skip a VM that was deleted after the group was read.
        if let Some(view) = scope.store.vm(scope.project.id, *vm).await? {
            members.push(GroupMember {
                id: *vm,
                name: view.record.value.name.clone(),
                node: node.to_string(),
            });
        }
    }
    Ok(wire::group(&group, members))
}
