//! Deny policies, which forbid actions on a scope whatever the role bindings allow.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::DenyId;
use iam_authz::{Change, Deny, Subject};
use iam_client::projects::ResourceKind;
use iam_client::wire::{DenyView, NewDeny};
use iam_client::{Denied, OpContext, Snapshot};
use uuid::Uuid;

use crate::aegis::Aegis;
use crate::errors::{invalid, no_such, scope_denied};
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::authorize_change;
use crate::policy::paths::{deny_view, parse_scope, parse_subject};
use crate::projects::quotas::check_quota;
use crate::store::Commit;

/// Maximum number of entries in each list of a deny policy: action patterns, subjects and exceptions.
const MAX_DENY_LIST_ENTRIES: usize = 64;
/// Maximum number of deny policies in the cluster.
const MAX_DENIES: usize = 1000;

/// Validates a requested deny policy and resolves its names, without storing it.
pub(crate) fn resolve_deny(snapshot: &Snapshot, id: DenyId, new: &NewDeny) -> Result<Deny, ApiError> {
    let node = parse_scope(snapshot, &new.on)?;
    let parse_subjects = |paths: &[String]| {
        let parsed = paths.iter().map(|path| parse_subject(snapshot, path));
        parsed.collect::<Result<Vec<Subject>, _>>()
    };
    let lists = [&new.actions, &new.subjects, &new.except];
    if lists.iter().any(|list| list.len() > MAX_DENY_LIST_ENTRIES) {
        return Err(invalid(format!(
            "each list of a deny policy has at most {MAX_DENY_LIST_ENTRIES} entries; use a group or a wildcard"
        )));
    }
    if let Some(unless) = &new.unless {
        unless.check().map_err(|error| invalid(error.to_string()))?;
    }

    let deny = Deny {
        id,
        node,
        actions: new.actions.clone(),
        subjects: parse_subjects(&new.subjects)?,
        except: parse_subjects(&new.except)?,
        unless: new.unless.clone().filter(|unless| !unless.is_empty()),
    };

    // Each pattern must match some permission. Test it with a copy of the policy that has only this pattern.
    for pattern in &new.actions {
        let single_pattern = Deny {
            actions: vec![pattern.clone()],
            ..deny.clone()
        };
        let matches_a_permission = snapshot
            .world()
            .action_names()
            .any(|action| single_pattern.covers(action));
        if !matches_a_permission {
            let message = format!("`{pattern}` matches no permission that a deny policy can deny");
            return Err(invalid(message).hint("use a permission, service.kind.*, service.* or *"));
        }
    }
    if new.actions.is_empty() {
        return Err(invalid("a deny policy requires at least one permission"));
    }
    Ok(deny)
}

/// Maps a denial for managing a deny policy to an error. The permission is checked on the parent scope, which
/// the caller may not be able to see.
fn parent_scope_denied(denied: Denied) -> ApiError {
    match denied {
        Denied::Stale => denied.into(),
        Denied::Forbidden { .. } | Denied::Invisible => ApiError::new(
            ErrorKind::PermissionDenied,
            "managing a deny policy requires permission on the parent of its scope",
        )
        .hint("ask an administrator of the parent scope"),
    }
}

impl Aegis {
    /// Lists the deny policies on a scope, without inherited ones.
    pub fn denies(&self, context: &OpContext, scope: &str) -> Result<Vec<DenyView>, ApiError> {
        let snapshot = self.authorizer().snapshot();
        let node = parse_scope(&snapshot, scope)?;
        context
            .check("iam.deny.list", &node.as_resource())
            .map_err(scope_denied(scope))?;
        let scope_denies = snapshot.world().denies().filter(|deny| deny.node == node);
        Ok(scope_denies.map(|deny| deny_view(&snapshot, deny)).collect())
    }

    /// Creates a deny policy on a scope. The caller needs the permission on the parent scope.
    pub async fn create_deny(
        &self,
        context: &OpContext,
        new: &NewDeny,
    ) -> Result<WithRevision<DenyView>, ApiError> {
        let limits = self.limits_for_scope(&new.on).await?;
        let id = DenyId::from_uuid(Uuid::now_v7());
        self.mutate(context, |snapshot| {
            let node = parse_scope(snapshot, &new.on)?;
            // Check this before any other lookup, so that a caller who cannot see the scope learns nothing
            // about subjects.
            context
                .check("iam.deny.list", &node.as_resource())
                .map_err(scope_denied(&new.on))?;
            let deny = resolve_deny(snapshot, id, new)?;
            let change = Change::PutDeny(deny.clone());
            authorize_change(context, snapshot, &change, parent_scope_denied)?;
            check_quota(&limits, snapshot.world(), node, ResourceKind::DenyPolicies)?;
            if snapshot.world().denies().count() >= MAX_DENIES {
                return Err(ApiError::new(
                    ErrorKind::ResourceExhausted,
                    "the limit of 1000 deny policies is reached",
                ));
            }
            Ok(Plan {
                value: deny_view(snapshot, &deny),
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.deny.create",
                target: node.to_string(),
                detail: format!("guard-rail {id}: {}", new.actions.join(" ")),
            })
        })
        .await
    }

    /// Deletes a deny policy.
    pub async fn delete_deny(&self, context: &OpContext, id: &str) -> Result<WithRevision<()>, ApiError> {
        let missing = || no_such("deny policy", id);
        let deny_id: DenyId = id.parse().map_err(|_| missing())?;
        self.mutate(context, |snapshot| {
            let deny = snapshot.world().deny(deny_id).ok_or_else(missing)?;
            // The deletion must not require `iam.deny.list`. If a stored deny policy cannot be parsed, it is
            // replaced by one that denies everything, including that permission, and it must stay deletable.
            // `may_list` only decides whether a refusal may reveal that the policy exists.
            let change = Change::RemoveDeny(deny_id);
            let may_list = context.check("iam.deny.list", &deny.node.as_resource()).is_ok();
            authorize_change(context, snapshot, &change, |denied| {
                if may_list {
                    parent_scope_denied(denied)
                } else {
                    missing()
                }
            })?;
            Ok(Plan {
                value: (),
                commit: Commit::default().change(snapshot.world(), &change),
                action: "iam.deny.delete",
                target: deny.node.to_string(),
                detail: format!("guard-rail {deny_id}: {}", deny.actions.join(" ")),
            })
        })
        .await
    }
}
