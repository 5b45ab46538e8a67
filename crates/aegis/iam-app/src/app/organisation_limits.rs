//! Bounds what an organisation's administrators create above its projects, where no quota applies.

use hearth_service::error::{ApiError, ErrorKind};
use iam_authz::{Change, Node, ResourceRef};
use iam_client::{OpContext, Snapshot};

use super::paths::organisation_of;

const MAX_PROJECTS: usize = 1000;
const MAX_FOLDERS: usize = 300;
const MAX_BINDINGS: usize = 5000;
const MAX_DENY_POLICIES: usize = 500;

/// Whoever may set quotas is exempt.
pub(super) fn admit(context: &OpContext, snapshot: &Snapshot, change: &Change) -> Result<(), ApiError> {
    let world = snapshot.world();
    let owner = |scope: Node| organisation_of(snapshot, scope).filter(|_| !matches!(scope, Node::Project(_)));
    let (noun, limit, count) = match change {
        Change::PutProject(id, new)
            if world
                .project(*id)
                .is_none_or(|old| old.organisation != new.organisation) =>
        {
            (
                "projects",
                MAX_PROJECTS,
                world
                    .projects()
                    .filter(|(_, other)| other.organisation == new.organisation)
                    .count(),
            )
        }
        Change::PutFolder(id, new) if world.folder(*id).is_none() => (
            "folders",
            MAX_FOLDERS,
            world
                .folders()
                .filter(|(_, other)| owner(other.parent) == owner(new.parent))
                .count(),
        ),
        Change::PutBinding(new) if owner(new.node).is_some() => (
            "role bindings",
            MAX_BINDINGS,
            world
                .bindings()
                .filter(|other| owner(other.node) == owner(new.node))
                .count(),
        ),
        Change::PutDeny(new) if owner(new.node).is_some() => (
            "deny policies",
            MAX_DENY_POLICIES,
            world
                .denies()
                .filter(|other| owner(other.node) == owner(new.node))
                .count(),
        ),
        _ => return Ok(()),
    };
    if count < limit || context.check("vmc.quota.set", &ResourceRef::Root).is_ok() {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorKind::ResourceExhausted,
        format!("the organisation has reached its limit of {limit} {noun}"),
    )
    .hint("delete some, or ask the cluster's administrator to create it"))
}
