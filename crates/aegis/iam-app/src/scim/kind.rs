//! The two SCIM resource types, and what differs between them.

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authz::ResourceRef;
use iam_client::{OpContext, Snapshot};
use serde_json::Value;

use super::resources;
use crate::errors::no_such;
use crate::policy::members::is_shard;
use crate::policy::paths::user_by_id;

/// A SCIM resource type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `/Users`.
    User,
    /// `/Groups`.
    Group,
}

impl Kind {
    pub(super) const fn noun(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Group => "group",
        }
    }

    pub(super) fn parse_id(self, id: &str) -> Result<PrincipalId, ApiError> {
        id.parse().map_err(|_| no_such(self.noun(), id))
    }

    pub(super) fn exists(self, snapshot: &Snapshot, id: PrincipalId) -> bool {
        match self {
            Self::User => user_by_id(snapshot, id).is_ok(),
            // A shard is a hidden group that stores part of a large group's members.
            Self::Group => snapshot.world().group(id).is_some() && !is_shard(id),
        }
    }

    /// Returns the resource as JSON. `base` is the base URL of the SCIM endpoints.
    pub(super) fn render(self, snapshot: &Snapshot, base: &str, id: PrincipalId) -> Value {
        match self {
            Self::User => resources::user(snapshot, base, id),
            Self::Group => resources::group(snapshot, base, id),
        }
    }

    pub(super) fn check_read(self, context: &OpContext) -> Result<(), ApiError> {
        let action = if self == Self::User {
            "iam.user.list"
        } else {
            "iam.group.list"
        };
        context.check(action, &ResourceRef::Root)?;
        Ok(())
    }
}
