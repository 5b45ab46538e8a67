//! Security groups: stateful firewall rules that control which connections may be opened to and from a VM.
//!
//! A group that is still in use can be *marked* for deferred deletion. It stays in effect, and is deleted
//! once nothing uses it. The marker is a separate record that names the group and its creation time.
//!
//! Every project has a built-in default group, which exists even before a record is stored for it.
//!
//! The closure of `IdempotentRequest::run` returns `None` after a conflicting write, and is then called again
//! on fresh state.

use std::collections::BTreeSet;

use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use iam_client::projects::ResourceKind;
use plasmavmc_client::labels::{Labeled, LabelsUpdate};
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::{
    SecurityGroup, SecurityGroupCreate, SecurityRule as ApiSecurityRule, SecurityRulesChange,
    VmSecurityGroups,
};
use plasmavmc_core::{
    DEFAULT_GROUP, Desired, Direction, InvalidRule, MAX_RULES, NetworkMode, Peer, SecurityRule, Traffic,
    allow_all_egress, is_reserved,
};
use plasmavmc_store::Stored;
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::db::deferred;
use plasmavmc_store::network::security::SECURITY_GROUPS as SECURITY_GROUPS_FEATURE;
use plasmavmc_store::records::{SecurityGroupRecord, VmRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::power::DesiredState;
use plasmavmc_vms::app::idempotency::{IdempotencyKey, IdempotentRequest};
use plasmavmc_vms::error::{invalid, precondition, validation_error};
use plasmavmc_vms::lookup::find_vm;
use plasmavmc_vms::network::lookup::{check_groups, group_names, security_group_not_found};
use plasmavmc_vms::{App, Scope, wire};

use crate::security_deferred::{delete_unused, deletion_marker};

/// A write that expects this revision succeeds only if the record does not exist.
const ABSENT_REVISION: i64 = 0;
/// For responses that do not list the group's VMs.
const NO_MEMBER_NAMES: Vec<String> = Vec::new();

/// A security group, with a flag that shows whether it is marked for deferred deletion.
#[derive(serde::Serialize)]
pub struct SecurityGroupDetails {
    #[serde(flatten)]
    pub group: Labeled<SecurityGroup>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    delete_when_unused: bool,
}

async fn is_deletion_deferred(scope: &Scope<'_>, group: &SecurityGroupRecord) -> Result<bool, ApiError> {
    let marker = deletion_marker(scope.project.id, group);
    Ok(scope
        .store
        .is_deferred(deferred::SECURITY_GROUPS, &marker)
        .await?)
}

/// Deletes the project's marked groups that a change has left unused. A failure is only logged, because the
/// background task retries it.
async fn finish_deferred_deletions(scope: &Scope<'_>) {
    if let Err(error) = delete_unused(scope.store, Some(scope.project.id)).await {
        tracing::warn!(%error, "cannot complete the deferred deletion of a security group");
    }
}

async fn find(scope: &Scope<'_>, group: &str) -> Result<Stored<SecurityGroupRecord>, ApiError> {
    let not_found = || security_group_not_found(group, &scope.project.name);
    let name: Name = group.parse().map_err(|_| not_found())?;
    let stored = scope.store.security_group(scope.project.id, &name).await?;
    stored.ok_or_else(not_found)
}

/// Parses an API rule. A rule that lists several kinds of traffic becomes one rule for each.
fn parse_rule(rule: &ApiSecurityRule) -> Result<Vec<SecurityRule>, InvalidRule> {
    let direction: Direction = rule.direction.parse()?;
    let peer: Peer = rule.peer.parse()?;
    let traffic_kinds = Traffic::parse_list(&rule.traffic)?;
    let rules = traffic_kinds.into_iter().map(|traffic| SecurityRule {
        direction,
        traffic,
        peer: peer.clone(),
    });
    Ok(rules.collect())
}

fn parse_rules(rules: &[ApiSecurityRule]) -> Result<BTreeSet<SecurityRule>, ApiError> {
    let mut parsed: BTreeSet<SecurityRule> = BTreeSet::new();
    for rule in rules {
        parsed.extend(parse_rule(rule).map_err(|error| validation_error(&error))?);
    }
    if let Some(rule) = parsed.iter().find(|rule| rule.mixes_families()) {
        let message = format!("`{}` never matches packets of {}", rule.traffic, rule.peer);
        return Err(invalid(message).hint("use `icmp` with IPv4 networks and `icmpv6` with IPv6 networks"));
    }
    Ok(parsed)
}

/// Fails if a rule refers to a group that does not exist. References to the group itself are allowed, because
/// it may not have been created yet.
async fn check_peer_groups_exist(
    scope: &Scope<'_>,
    own_name: &Name,
    rules: &BTreeSet<SecurityRule>,
) -> Result<(), ApiError> {
    let peers = rules.iter().filter_map(|rule| match &rule.peer {
        Peer::Group(name) if name != own_name => Some(name.clone()),
        _ => None,
    });
    check_groups(scope, &peers.collect()).await
}

/// Fails if a group called `name` would be new and exceed the project's quota.
async fn check_group_quota(scope: &Scope<'_>, name: &Name) -> Result<(), ApiError> {
    let groups = scope.store.security_groups(scope.project.id).await?;
    let is_new = groups.iter().all(|group| group.name != *name);
    if is_new {
        // The default group does not count against the quota.
        let used = groups.len().saturating_sub(1);
        let limits = scope.store.limits(scope.project.id).await?;
        limits.admit_one(ResourceKind::SecurityGroups, used)?;
    }
    Ok(())
}

fn check_rule_count(rules: &BTreeSet<SecurityRule>) -> Result<(), ApiError> {
    if rules.len() <= MAX_RULES {
        return Ok(());
    }
    let message = format!("too many rules for one security group: {}", rules.len());
    Err(invalid(message).hint(format!("use at most {MAX_RULES}, or split them over two groups")))
}

/// Returns the validated rules of a new group. Unless the request closes egress or has egress rules of its
/// own, all egress is allowed.
async fn initial_rules(
    scope: &Scope<'_>,
    name: &Name,
    request: &SecurityGroupCreate,
) -> Result<BTreeSet<SecurityRule>, ApiError> {
    let mut rules = parse_rules(&request.rules)?;
    check_peer_groups_exist(scope, name, &rules).await?;
    let has_no_egress_rule = rules.iter().all(|rule| rule.direction == Direction::Ingress);
    if has_no_egress_rule && !request.closed_egress {
        rules.insert(allow_all_egress());
    }
    check_rule_count(&rules)?;
    Ok(rules)
}

/// Returns the group of this name if it exists and is marked for deferred deletion.
async fn find_marked(
    scope: &Scope<'_>,
    name: &Name,
) -> Result<Option<Stored<SecurityGroupRecord>>, ApiError> {
    if let Some(group) = scope.store.security_group(scope.project.id, name).await?
        && is_deletion_deferred(scope, &group.value).await?
    {
        return Ok(Some(group));
    }
    Ok(None)
}

/// Creates a group, or replaces one of the same name that is marked for deferred deletion.
#[hearth_service::boxed]
pub async fn create(
    app: &App,
    ctx: &OpContext,
    project: &str,
    request: &Labeled<SecurityGroupCreate>,
    key: &IdempotencyKey,
) -> Result<Labeled<SecurityGroup>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.securitygroup.create", project)?;
    let name: Name = request
        .name
        .parse()
        .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
    if is_reserved(&name) {
        return Err(
            invalid(format!("`{name}` is a reserved word in security group rules"))
                .hint("choose another name"),
        );
    }
    let idempotent_request = scope.idempotent_request(key, "create_security_group", request)?;
    if let Some(stored_response) = idempotent_request.stored_response().await? {
        return Ok(stored_response);
    }

    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    let rules = initial_rules(&scope, &name, request).await?;

    // The lock is held until the group is written, so that concurrent requests count each other's groups.
    let _quota_lock = scope.store.lock_counts(scope.project.id).await?;
    check_group_quota(&scope, &name).await?;

    let mut group = Stored {
        value: SecurityGroupRecord {
            version: VERSION,
            name: name.clone(),
            rules,
            created_at_ms: now_ms(),
            labels: request.labels.clone(),
        },
        revision: ABSENT_REVISION,
    };
    let replaced = find_marked(&scope, &name).await?;
    if let Some(old) = &replaced {
        // The old group's VMs get the new rules, so the caller also needs the update permission.
        app.authorize_in_project(ctx, "vmc.securitygroup.update", project)?;
        group.revision = old.revision;
        // The marker names the old creation time. Without a later time, the new group would be marked too.
        group.value.created_at_ms = group.value.created_at_ms.max(old.value.created_at_ms + 1);
    }

    let response = wire::security_group(&group.value, NO_MEMBER_NAMES);
    let write_set = idempotent_request.write_set(&response)?;
    // The default group always exists, so its name counts as taken.
    if name.as_str() != DEFAULT_GROUP {
        let committed = scope
            .store
            .write_security_group(scope.project.id, &group, write_set)
            .await?;
        if committed {
            return Ok(response);
        }
    }

    // Nothing was written. Either a concurrent duplicate of this request succeeded, or the group to replace
    // has changed, or the name is taken.
    if let Some(stored_response) = idempotent_request.stored_response().await? {
        return Ok(stored_response);
    }
    if replaced.is_some() {
        return Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("security group `{name}` has just changed"),
        )
        .hint("try again"));
    }
    accept_identical_group(&scope, &idempotent_request, &group.value).await
}

/// Handles a request to create a group whose name is taken. It succeeds if the rules and labels are the same.
async fn accept_identical_group(
    scope: &Scope<'_>,
    idempotent_request: &IdempotentRequest<'_>,
    requested: &SecurityGroupRecord,
) -> Result<Labeled<SecurityGroup>, ApiError> {
    let name = &requested.name;
    let existing = find(scope, name.as_str()).await?;
    if existing.value.rules == requested.rules && existing.value.labels == requested.labels {
        let response = wire::security_group(&existing.value, NO_MEMBER_NAMES);
        let committed = idempotent_request.store_response(&response, Vec::new()).await?;
        if committed {
            return Ok(response);
        }
        // A concurrent retry of this request stored its response first.
        return Ok(idempotent_request.stored_response().await?.unwrap_or(response));
    }
    let message = format!(
        "project `{}` already has a security group `{name}` with different rules or labels",
        scope.project.name
    );
    Err(ApiError::new(ErrorKind::AlreadyExists, message).hint(format!(
        "choose another name, or add rules with `hearth security-group allow {name}`"
    )))
}

#[hearth_service::boxed]
pub async fn list(
    app: &App,
    ctx: &OpContext,
    project: &str,
) -> Result<Vec<Labeled<SecurityGroup>>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.securitygroup.list", project)?;
    let groups = scope.store.security_groups(scope.project.id).await?;
    let items = groups
        .iter()
        .map(|group| wire::security_group(group, NO_MEMBER_NAMES))
        .collect();
    Ok(items)
}

/// Returns whether any NIC of the VM is in the group. A NIC without explicit groups is in the default group.
pub(crate) fn is_member(vm: &VmRecord, group: &Name) -> bool {
    vm.ports().iter().any(|port| {
        let implicit_default = port.security_groups.is_empty() && group.as_str() == DEFAULT_GROUP;
        implicit_default || port.security_groups.contains(group)
    })
}

/// Lists the group's VMs that have routed networking, which security groups require.
fn member_names(vms: &[VmRecord], group: &Name) -> Vec<String> {
    let members = vms.iter().filter(|vm| is_member(vm, group));
    members
        .filter(|vm| vm.placement.network_mode == NetworkMode::Routed)
        .map(|vm| vm.name.to_string())
        .collect()
}

#[hearth_service::boxed]
pub async fn get(
    app: &App,
    ctx: &OpContext,
    project: &str,
    group: &str,
) -> Result<SecurityGroupDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.securitygroup.list", project)?;
    let group = find(&scope, group).await?.value;
    let (_, vms) = scope.store.vms_of(scope.project.id).await?;
    Ok(SecurityGroupDetails {
        delete_when_unused: is_deletion_deferred(&scope, &group).await?,
        group: wire::security_group(&group, member_names(&vms, &group.name)),
    })
}

#[hearth_service::boxed]
pub async fn update(
    app: &App,
    ctx: &OpContext,
    project: &str,
    group: &str,
    update: &LabelsUpdate,
    key: &IdempotencyKey,
) -> Result<Labeled<SecurityGroup>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.securitygroup.update", project)?;
    let idempotent_request = scope.idempotent_request(key, "update_security_group", &(group, update))?;
    labels::require_support(scope.store.client(), !update.labels.is_empty()).await?;
    idempotent_request
        .run(|| async {
            let mut stored = find(&scope, group).await?;
            stored.value.labels = labels::patched(&stored.value.labels, &update.labels)?;
            let response = wire::security_group(&stored.value, NO_MEMBER_NAMES);
            let write_set = idempotent_request.write_set(&response)?;
            let committed = scope
                .store
                .write_security_group(scope.project.id, &stored, write_set)
                .await?;
            Ok(committed.then_some(response))
        })
        .await
}

/// Adds and removes rules. Nodes apply the change immediately: they drop connections that are no longer
/// allowed and keep the others.
#[hearth_service::boxed]
pub async fn change_rules(
    app: &App,
    ctx: &OpContext,
    project: &str,
    group: &str,
    change: &SecurityRulesChange,
    key: &IdempotencyKey,
) -> Result<Labeled<SecurityGroup>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.securitygroup.update", project)?;
    let idempotent_request = scope.idempotent_request(key, "change_security_rules", &(group, change))?;
    let add = parse_rules(&change.add)?;
    let remove = parse_rules(&change.remove)?;
    let response = idempotent_request
        .run(|| async {
            let mut stored = find(&scope, group).await?;
            check_peer_groups_exist(&scope, &stored.value.name, &add).await?;
            stored.value.rules.retain(|rule| !remove.contains(rule));
            stored.value.rules.extend(add.iter().cloned());
            check_rule_count(&stored.value.rules)?;

            // The built-in default group has no creation time until it is first changed.
            if stored.value.created_at_ms == 0 {
                stored.value.created_at_ms = now_ms();
            }
            let group_view = wire::security_group(&stored.value, NO_MEMBER_NAMES);
            let write_set = idempotent_request.write_set(&group_view)?;
            let committed = scope
                .store
                .write_security_group(scope.project.id, &stored, write_set)
                .await?;
            Ok(committed.then_some(group_view))
        })
        .await?;
    finish_deferred_deletions(&scope).await;
    Ok(response)
}

/// Deletes a group that has no VMs and that no other group's rule refers to. With `when_unused`, a group that
/// is still in use is marked for deferred deletion instead of causing an error.
#[hearth_service::boxed]
pub async fn delete(
    app: &App,
    ctx: &OpContext,
    project: &str,
    group: &str,
    when_unused: bool,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.securitygroup.delete", project)?;
    let store = scope.store;
    let project = scope.project.id;
    let idempotent_request = scope.idempotent_request(key, "delete_security_group", &group)?;
    idempotent_request
        .run(|| async {
            let stored = find(&scope, group).await?;
            if group == DEFAULT_GROUP {
                return Err(precondition("the default security group cannot be deleted")
                    .hint("remove its rules with `hearth security-group revoke default`"));
            }
            // Adding a VM to a group rewrites the project's quota record. The deletion guards that record's
            // revision, so it fails if the group gains a member after this read.
            let (quota_revision, vms) = store.vms_of(project).await?;
            let mut write_set = idempotent_request.write_set(&())?;
            let groups = store.security_groups(project).await?;
            let committed = if let Err(in_use) = check_unused(&stored.value.name, &vms, &groups) {
                if !when_unused {
                    return Err(in_use);
                }
                // The unchanged group is written with the marker, so that the commit fails if the group has
                // changed since it was read.
                let marker = deletion_marker(project, &stored.value);
                write_set.writes.push(marker.write(deferred::SECURITY_GROUPS)?);
                store.write_security_group(project, &stored, write_set).await?
            } else {
                store
                    .delete_security_group(project, &stored, quota_revision, write_set)
                    .await?
            };
            Ok(committed.then_some(()))
        })
        .await?;
    finish_deferred_deletions(&scope).await;
    Ok(())
}

/// Fails if a VM is in the group, or another group's rule refers to it.
fn check_unused(group: &Name, vms: &[VmRecord], groups: &[SecurityGroupRecord]) -> Result<(), ApiError> {
    let member_count = vms.iter().filter(|vm| is_member(vm, group)).count();
    if member_count > 0 {
        let hint = format!(
            "list them with `hearth security-group show {group}` and move them to other groups with `hearth vm secure`"
        );
        return Err(
            precondition(format!("security group `{group}` still has {member_count} VMs")).hint(hint),
        );
    }
    let peer = Peer::Group(group.clone());
    for other_group in groups {
        let other = &other_group.name;
        if other != group && other_group.rules.iter().any(|rule| rule.peer == peer) {
            let hint = format!("remove that rule first with `hearth security-group revoke {other}`");
            return Err(
                precondition(format!("a rule of security group `{other}` refers to `{group}`")).hint(hint),
            );
        }
    }
    Ok(())
}

/// Replaces the security groups of a VM. The VM may be running.
#[hearth_service::boxed]
pub async fn set_groups(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    request: &VmSecurityGroups,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.update", project)?;
    let idempotent_request = scope.idempotent_request(key, "set_vm_security_groups", &(vm, request))?;
    let groups = group_names(&request.groups)?;
    let response = idempotent_request
        .run(|| async {
            let before = find_vm(&scope, vm).await?;
            let record = &before.record.value;
            if record.desired == Desired::Deleted {
                let message = format!("VM `{vm}` is being deleted");
                return Err(ApiError::new(ErrorKind::FailedPrecondition, message));
            }
            check_groups(&scope, &groups).await?;
            let node = scope.store.node(&record.placement.node).await?;
            let node_supports_groups =
                node.is_some_and(|node| node.info.value.features.contains(SECURITY_GROUPS_FEATURE));
            if !groups.is_empty() && !node_supports_groups {
                let message = format!(
                    "node {} of VM `{vm}` does not support security groups",
                    record.placement.node
                );
                return Err(precondition(message).hint(
                    "they need a routed network and an agent at least as new as this server; \
                 `hearth node list` shows both",
                ));
            }

            // Reapplying the VM's desired state increments its generation, so that its node acts on the
            // change.
            let mut after = before.clone();
            after.record.value = DesiredState::current(record).apply_to(record);
            after.record.value.security_groups.clone_from(&groups);
            let vm_view = wire::vm(&after, &app.config().domain);
            let write_set = idempotent_request.write_set(&vm_view)?;
            let committed = scope
                .store
                .set_vm_security_groups(&before.record, &after.record.value, write_set)
                .await?;
            Ok(committed.then_some(vm_view))
        })
        .await?;
    finish_deferred_deletions(&scope).await;
    Ok(response)
}
