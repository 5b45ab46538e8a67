//! The groups of a token's subject, and how tokens name them: as groups, or as the roles of a realm.

use std::collections::BTreeSet;

use hearth_types::PrincipalId;
use iam_authz::Subject;
use iam_client::Snapshot;
use iam_client::records::{RealmGroup, RealmGroupKind};

use crate::policy::members::{all_groups, direct_groups};
use crate::policy::paths::find_group;
use crate::policy::reserved_names::{ROLE_PREFIXES, is_role};
use crate::state::clients::Client;
use crate::store::realm_records::RealmRecord;

/// The version of the UUIDs of groups that were created here. An import derives its IDs, in another version.
const LOCAL_ID_VERSION: usize = 7;

/// Returns whether a group was created here. Any other group without an origin came from some realm, by the
/// import of an earlier release.
pub(crate) fn is_local_group(id: PrincipalId) -> bool {
    id.as_uuid().get_version_num() == LOCAL_ID_VERSION
}

/// A role of a realm.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RealmRole<'a> {
    /// The ID of the client that owns the role, or `None` for a role of the whole realm.
    pub(super) client: Option<&'a str>,
    pub(super) name: &'a str,
    pub(super) group: PrincipalId,
}

/// A group as Keycloak names it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GroupPath<'a> {
    /// Such as `staff/dev`.
    pub(super) path: &'a str,
    /// Such as `dev`.
    pub(super) name: &'a str,
}

pub(super) struct Memberships<'a> {
    snapshot: &'a Snapshot,
    direct: BTreeSet<PrincipalId>,
    pub(super) all: BTreeSet<PrincipalId>,
}

impl<'a> Memberships<'a> {
    pub(super) fn of_user(snapshot: &'a Snapshot, user: PrincipalId) -> Self {
        let subject = Subject::User(user);
        Self {
            snapshot,
            direct: direct_groups(snapshot.world(), &subject),
            all: all_groups(snapshot.world(), &subject).into_iter().collect(),
        }
    }

    /// The memberships of a direct member of those `groups` that still exist.
    pub(super) fn in_groups(snapshot: &'a Snapshot, groups: &[PrincipalId]) -> Self {
        let world = snapshot.world();
        let direct = BTreeSet::from_iter(groups.iter().copied().filter(|id| world.group(*id).is_some()));
        let ancestors = direct
            .iter()
            .flat_map(|id| all_groups(world, &Subject::Group(*id)));
        Self {
            snapshot,
            all: ancestors.chain(direct.iter().copied()).collect(),
            direct,
        }
    }

    fn origin(&self, group: PrincipalId) -> Option<&'a RealmGroup> {
        self.snapshot.profile(group)?.realm_group.as_deref()
    }

    /// Returns the sorted names of all groups, direct or not.
    pub(super) fn names(&self) -> BTreeSet<&'a str> {
        self.all
            .iter()
            .filter_map(|id| self.snapshot.name_of(*id))
            .collect()
    }

    /// Returns the direct groups, without roles. The clients of a `realm` see no groups of other realms.
    pub(super) fn paths(&self, realm: Option<&RealmRecord>) -> BTreeSet<GroupPath<'a>> {
        let path_of = |id: &PrincipalId| {
            let Some(origin) = self.origin(*id) else {
                return self.path_by_name(*id);
            };
            match (&origin.kind, realm) {
                (RealmGroupKind::Group { path, name }, Some(realm)) if realm.name == origin.realm => {
                    let path = path.strip_prefix('/').unwrap_or(path);
                    Some(GroupPath { path, name })
                }
                (RealmGroupKind::Group { .. }, None) => self.path_by_name(*id),
                _ => None,
            }
        };
        self.direct.iter().filter_map(path_of).collect()
    }

    /// Derives a group's path from its name.
    ///
    /// Returns `None` for a group that represents a role. It also returns `None` for a local group `NAME` if
    /// there is an imported group `/NAME`, because both would have the same path.
    fn path_by_name(&self, id: PrincipalId) -> Option<GroupPath<'a>> {
        let snapshot = self.snapshot;
        let name = snapshot.name_of(id)?;
        if is_role(name) || find_group(snapshot, &format!("/{name}")).is_some() {
            return None;
        }
        let path = name.trim_start_matches('/');

        // The leaf name is what follows the path of a parent group. Without such a parent, it is the whole
        // path.
        let parents = direct_groups(snapshot.world(), &Subject::Group(id));
        let relative_to = |parent| {
            let parent_path = snapshot.name_of(parent)?.trim_start_matches('/');
            path.strip_prefix(parent_path)?.strip_prefix('/')
        };
        let name = parents.into_iter().find_map(relative_to).unwrap_or(path);
        Some(GroupPath { path, name })
    }

    /// Returns the sorted roles of `realm`: the imported ones, and those that were created here as groups
    /// named `role:NAME` or `role@CLIENT:NAME`.
    pub(super) fn roles(&self, realm: &'a RealmRecord, client: &'a Client) -> BTreeSet<RealmRole<'a>> {
        let role_of = |&group: &PrincipalId| {
            let Some(origin) = self.origin(group) else {
                return self.local_role(realm, client, group);
            };
            match &origin.kind {
                RealmGroupKind::Role { client, name } if origin.realm == realm.name => Some(RealmRole {
                    client: client.as_deref(),
                    name,
                    group,
                }),
                _ => None,
            }
        };
        self.all.iter().filter_map(role_of).collect()
    }

    fn local_role(
        &self,
        realm: &'a RealmRecord,
        requester: &'a Client,
        group: PrincipalId,
    ) -> Option<RealmRole<'a>> {
        if !is_local_group(group) {
            return None;
        }
        let [realm_prefix, client_prefix] = ROLE_PREFIXES;
        let group_name = self.snapshot.name_of(group)?;
        if let Some(name) = group_name.strip_prefix(realm_prefix) {
            return Some(RealmRole {
                client: None,
                name,
                group,
            });
        }
        let (label, name) = group_name.strip_prefix(client_prefix)?.split_once(':')?;
        // A role makes its client an audience, so that client must be the realm's.
        let client = match realm.client_ids.get(label) {
            Some(id) => id.as_str(),
            None if label == requester.record.name.as_str() => requester.id(),
            None => return None,
        };
        Some(RealmRole {
            client: Some(client),
            name,
            group,
        })
    }
}
