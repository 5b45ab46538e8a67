//! Applies the part of a rejected SCIM request that revokes access, with the usual permission checks.
//!
//! A SCIM client may retry a failing request for days, and a user who has left must not keep access in the
//! meantime.

use std::collections::HashSet;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authz::Subject;
use iam_client::{OpContext, Snapshot};
use serde_json::Value;

use super::filter::items;
use super::kind::Kind;
use super::provider::ScimProvider;
use super::resources;
use crate::policy::provision::{GroupSpec, UserSpec};
use crate::users::admin::{Edit, Target};

/// Returns the member IDs that a group resource lists, or `None` if it is too malformed to tell.
fn listed_members(group: &Value) -> Option<HashSet<PrincipalId>> {
    // A group with a name and no `members` is empty. A body with neither attribute is not a group at all.
    if group.get("members").is_none() && group.get("displayName").is_none() {
        return None;
    }
    let values = items(&group["members"])
        .iter()
        .map(|member| member["value"].as_str())
        .collect::<Option<Vec<_>>>()?;
    let ids: HashSet<_> = values.iter().filter_map(|value| value.parse().ok()).collect();
    // A list in which nothing is an ID must not be taken for an empty group.
    if ids.is_empty() && !values.is_empty() {
        return None;
    }
    Some(ids)
}

impl ScimProvider<'_> {
    /// Deactivates the user, or removes the group's members, as far as the desired resource asks for that.
    ///
    /// The request fails in any case, so this returns the error to respond with. That is normally
    /// `rejection`, with a note if something was revoked.
    pub(super) async fn apply_revocations(
        &self,
        mut rejection: ApiError,
        context: &OpContext,
        kind: Kind,
        id: PrincipalId,
        desired_resource: &(dyn Fn(&Snapshot) -> Value + Sync),
    ) -> ApiError {
        // An edit returns this error to cancel the write. The client never sees it.
        let nothing_to_revoke = || ApiError::new(ErrorKind::FailedPrecondition, "nothing to revoke");
        let edit_user: Edit<'_, UserSpec> = &|snapshot, _, spec| {
            if spec.disabled {
                return Err(nothing_to_revoke());
            }
            let active = resources::boolean(&desired_resource(snapshot), "active")?;
            if active != Some(false) {
                return Err(nothing_to_revoke());
            }
            spec.disabled = true;
            Ok(())
        };
        let edit_group: Edit<'_, GroupSpec> = &|snapshot, _, spec| {
            let listed = listed_members(&desired_resource(snapshot)).ok_or_else(nothing_to_revoke)?;
            let old_count = spec.members.len();
            spec.members.retain(|member| match member {
                Subject::User(id) | Subject::Group(id) => listed.contains(id),
                Subject::ServiceAccount(_) | Subject::Workload(_) => true,
            });
            if spec.members.len() == old_count {
                return Err(nothing_to_revoke());
            }
            Ok(())
        };

        let no_password_hash = None;
        let (result, message_suffix) = match kind {
            Kind::User => (
                self.aegis
                    .write_user(context, Target::Id(id), no_password_hash, edit_user)
                    .await,
                "; only the deactivation was applied",
            ),
            Kind::Group => (
                self.aegis.write_group(context, Target::Id(id), edit_group).await,
                "; only the removal of members was applied",
            ),
        };
        match result {
            Ok(_) => rejection.message.push_str(message_suffix),
            // Return the transient error instead, so that the client retries.
            Err(error) if error.kind == ErrorKind::Unavailable => return error,
            // There was nothing to revoke, or the revocation was rejected too.
            Err(_) => {}
        }
        rejection
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d";

    #[test]
    fn a_malformed_group_removes_no_members() {
        use serde_json::json;

        for (group, expected) in [
            (json!({"members": [{"value": ID}]}), Some(1)),
            (json!({"members": []}), Some(0)),
            (json!({}), None),
            (json!({"members": [{"value": ID}, {"display": "ada"}]}), None),
            (json!({"members": [{"value": "ada"}]}), None),
        ] {
            assert_eq!(listed_members(&group).map(|ids| ids.len()), expected, "{group}");
        }
    }
}
