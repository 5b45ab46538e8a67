//! Imports the groups and roles of a Keycloak realm.
//!
//! Both become local groups: whoever has a role is a member of the role's group. Each is identified by a key.
//! A group's key is its path, such as `/staff/dev`. A role's key is `role:NAME` or `role@CLIENT:NAME`.
//!
//! A group that an import creates has an ID derived from the realm's name and the key. That is how a later
//! import recognises its own groups.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authn::names::client_label;
use iam_authz::Subject;
use iam_client::wire::people::{ImportOutcome, ImportedItem};

use super::dry_run::DryRun;
use super::file::{ByClient, Group, Realm, Role, User, is_built_in};
use super::users::{REQUIRE_MFA_ATTRIBUTE, derived_id, preservable_id};
use crate::errors::invalid;
use crate::policy::members::{can_join_group, direct_groups, group_ids};
use crate::policy::paths::{find_group, subject_path};
use crate::policy::provision::GroupSpec;
use crate::policy::reserved_names::{ROLE_PREFIXES, is_role};
use crate::users::groups::plan_group;

/// Returns the name prefix of the groups that represent a client's roles, or the realm's roles for `None`.
pub(super) fn role_prefix(client_id: Option<&str>) -> String {
    let [realm_prefix, client_prefix] = ROLE_PREFIXES;
    let Some(client_id) = client_id else {
        return realm_prefix.to_owned();
    };
    let label = client_label(client_id).map(String::from).unwrap_or_default();
    format!("{client_prefix}{label}:")
}

/// Returns a role's key, or `None` for Keycloak's built-in roles.
fn role_key(client_id: Option<&str>, role: &str) -> Option<String> {
    let is_keycloak_role = match client_id {
        Some(client_id) => is_built_in(client_id),
        None => matches!(role, "offline_access" | "uma_authorization"),
    };
    if is_keycloak_role {
        return None;
    }
    Some(role_prefix(client_id) + role.trim())
}

/// Returns the keys of these roles, without Keycloak's built-in ones.
fn role_keys(realm_roles: &[String], client_roles: &ByClient<String>) -> Vec<String> {
    let mut keys: Vec<String> = realm_roles
        .iter()
        .filter_map(|role| role_key(None, role))
        .collect();
    for (client_id, roles) in client_roles {
        keys.extend(roles.iter().filter_map(|role| role_key(Some(client_id), role)));
    }
    keys
}

impl User {
    /// Returns the keys of the user's groups and roles. A path in the file may lack its leading slash.
    pub(super) fn group_keys(&self) -> Vec<String> {
        let paths = self
            .groups
            .iter()
            .map(|path| format!("/{}", path.strip_prefix('/').unwrap_or(path)));
        paths
            .chain(role_keys(&self.realm_roles, &self.client_roles))
            .collect()
    }
}

/// A group or role of the realm file.
#[derive(Default)]
struct FileGroup {
    /// The ID in the file.
    file_id: Option<PrincipalId>,
    /// The keys of the groups that this one is a member of: its parent group and the roles that it grants.
    /// `None` if the file refers to this group without defining it, so that its parents are unknown.
    parents: Option<Vec<String>>,
    has_attributes: bool,
    require_mfa: bool,
}

struct NewGroup {
    name: String,
    require_mfa: bool,
}

/// The order in which membership changes are applied.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    RemoveMembers,
    AddGroups,
    AddUsers,
}

/// A change to one group, as a delta, so that concurrent changes to other members are preserved.
pub(super) struct GroupChange {
    pub(super) id: PrincipalId,
    /// Set if the change creates the group.
    creation: Option<NewGroup>,
    added: Vec<Subject>,
    removed: BTreeSet<Subject>,
}

impl GroupChange {
    /// Returns an empty change. Writing it still drops the group's deleted members.
    const fn empty(id: PrincipalId) -> Self {
        Self {
            id,
            creation: None,
            added: Vec::new(),
            removed: BTreeSet::new(),
        }
    }

    pub(super) fn apply(&self, mut spec: GroupSpec) -> GroupSpec {
        if let Some(creation) = &self.creation {
            spec.name.clone_from(&creation.name);
            spec.profile.require_mfa = creation.require_mfa;
        }
        spec.members.retain(|member| !self.removed.contains(member));
        spec.members.extend(self.added.iter().cloned());
        spec
    }
}

/// The file's groups and roles, and the plan for importing them.
#[derive(Default)]
pub(super) struct Groups {
    file_groups: BTreeMap<String, FileGroup>,
    /// The local IDs of the groups that exist after the import, by key.
    ids: BTreeMap<String, PrincipalId>,
    pub(super) changes: Vec<GroupChange>,
    /// The names of existing role groups that do not belong to this realm.
    pub(super) foreign_roles: Vec<String>,
}

impl Groups {
    pub(super) fn of(realm: &Realm) -> Self {
        let mut groups = Self::default();
        groups.add_tree(None, &realm.groups);
        for (client_id, roles) in &realm.roles.client {
            groups.add_roles(Some(client_id), roles);
        }
        groups.add_roles(None, &realm.roles.realm);

        // Add the groups and roles that the file refers to without defining them.
        let mut parent_keys = Vec::new();
        for file_group in groups.file_groups.values() {
            parent_keys.extend(file_group.parents.iter().flatten().cloned());
        }
        for key in realm.users.iter().flat_map(User::group_keys).chain(parent_keys) {
            groups.file_groups.entry(key).or_default();
        }
        groups
    }

    /// Adds the roles of a client, or the realm's roles for `None`.
    fn add_roles(&mut self, client_id: Option<&str>, roles: &[Role]) {
        for role in roles {
            let Some(key) = role_key(client_id, &role.name) else {
                continue;
            };
            // A composite role grants other roles, so its group is a member of their groups.
            let file_group = FileGroup {
                file_id: preservable_id(role.id.as_deref()),
                parents: Some(role_keys(&role.composites.realm, &role.composites.client)),
                ..FileGroup::default()
            };
            self.file_groups.insert(key, file_group);
        }
    }

    /// Adds `groups` and their subgroups. `parent` is the path above them, or `None` at the top level.
    fn add_tree(&mut self, parent: Option<&str>, groups: &[Group]) {
        for group in groups {
            // Newer Keycloak versions can escape a slash in a group name as `~/`, and then use that form in
            // the users' group paths too.
            let path = match &group.path {
                Some(path) if path.starts_with('/') && path.contains("~/") => path.clone(),
                _ => format!("{}/{}", parent.unwrap_or_default(), group.name),
            };
            let mut parents = role_keys(&group.realm_roles, &group.client_roles);
            parents.extend(parent.map(str::to_owned));
            self.add_tree(Some(&path), &group.sub_groups);
            self.file_groups.insert(
                path,
                FileGroup {
                    file_id: preservable_id(group.id.as_deref()),
                    parents: Some(parents),
                    has_attributes: group.attributes.keys().any(|key| key != REQUIRE_MFA_ATTRIBUTE),
                    require_mfa: group.attributes.contains_key(REQUIRE_MFA_ATTRIBUTE),
                },
            );
        }
    }

    /// Returns whether any role of this client is imported.
    pub(super) fn has_roles(&self, client_id: &str) -> bool {
        let prefix = role_prefix(Some(client_id));
        // The keys are sorted. If any key has the prefix, the first one at or after the prefix does.
        let first_entry = self.ids.range(prefix.clone()..).next();
        first_entry.is_some_and(|(key, _)| key.starts_with(&prefix))
    }

    /// Returns the local group ID for a key.
    pub(super) fn id(&self, key: &str) -> Option<PrincipalId> {
        self.ids.get(key).copied()
    }

    /// Resolves keys to local group IDs. A group that was not imported is replaced by its parents.
    pub(super) fn resolve(&self, mut keys: Vec<String>) -> BTreeSet<PrincipalId> {
        let mut resolved = BTreeSet::new();
        let mut seen = BTreeSet::new();
        while let Some(key) = keys.pop() {
            if let Some(id) = self.id(&key) {
                resolved.insert(id);
            } else if let Some(file_group) = self.file_groups.get(&key)
                && seen.insert(key)
            {
                keys.extend(file_group.parents.iter().flatten().cloned());
            }
        }
        resolved
    }
}

impl DryRun<'_> {
    /// Applies a change to the dry run's snapshot, and queues it for the real import.
    fn change_group(&mut self, change: GroupChange) -> Result<(), ApiError> {
        let spec = change.apply(GroupSpec::current(&self.snapshot, change.id));
        let plan = plan_group(self.context, &self.snapshot, change.id, &spec)?;
        plan.commit.apply_to(&mut self.snapshot);
        self.groups.changes.push(change);
        Ok(())
    }

    /// Finds or creates the local group for a key. An unrelated local group of the same name is never reused,
    /// because the realm's members would gain its role bindings.
    fn find_or_create_group(&mut self, key: &str, file_group: &FileGroup) -> Result<PrincipalId, ApiError> {
        let id = derived_id(&self.realm.realm, "group", key);
        let short_name = key.strip_prefix('/').unwrap_or(key);
        let same_name_group = find_group(&self.snapshot, short_name).map(|(id, _)| id);
        // An earlier import created the group.
        if self.snapshot.world().group(id).is_some() {
            return Ok(id);
        }
        // A local group has both the name and the ID from the file, so the file was exported from this
        // cluster.
        if let Some(existing) = same_name_group
            && file_group.file_id == Some(existing)
        {
            return Ok(existing);
        }
        if self.reserved_ids.contains(&id) || self.snapshot.name_of(id).is_some() {
            return Err(invalid("a user, a policy or a deleted project refers to its ID"));
        }

        // Create the group. A role's group is named by its key. Any other group is named by its path without
        // the leading slash. The slash is kept if that name is in use, or would look like a role's.
        let must_use_key = same_name_group.is_some() || is_role(short_name);
        let name = if must_use_key { key } else { short_name };

        // A deleted group's ID stays in its parents until they are next written. Rewrite them now, so that
        // the new group does not inherit those memberships.
        for parent in direct_groups(self.snapshot.world(), &Subject::Group(id)) {
            self.change_group(GroupChange::empty(parent))?;
        }
        self.change_group(GroupChange {
            creation: Some(NewGroup {
                name: name.to_owned(),
                require_mfa: file_group.require_mfa,
            }),
            ..GroupChange::empty(id)
        })?;
        if name != short_name {
            self.skipped
                .add("group", key, "keeps the leading slash, because its name is taken");
        }
        Ok(id)
    }

    /// Creates the groups, and updates the memberships of the file's users, groups and roles to match the
    /// file.
    pub(super) async fn plan_groups(&mut self) -> Vec<ImportedItem> {
        let before = self.snapshot.clone();
        // The map is moved out for the loop, which needs `&mut self`.
        let file_groups = std::mem::take(&mut self.groups.file_groups);
        for (key, file_group) in &file_groups {
            match self.find_or_create_group(key, file_group) {
                Ok(id) => {
                    self.groups.ids.insert(key.clone(), id);
                }
                Err(error) => self
                    .skipped
                    .add("group", key, format!("not imported: {}", error.message)),
            }
            if file_group.has_attributes {
                self.skipped.add("group", key, "attributes are not imported");
            }
            tokio::task::coop::consume_budget().await;
        }
        self.groups.file_groups = file_groups;

        self.groups.foreign_roles = self.foreign_roles_in(&before);
        let changed = self.plan_memberships().await;

        let report_item = |id: &PrincipalId| {
            let outcome = match before.world().group(*id) {
                None => ImportOutcome::Created,
                Some(_) if changed.contains(id) => ImportOutcome::Updated,
                Some(_) => ImportOutcome::Unchanged,
            };
            ImportedItem::new(self.snapshot.name_of(*id).unwrap_or_default().to_owned(), outcome)
        };
        self.groups.ids.values().map(report_item).collect()
    }

    /// Returns the names of the role groups that existed before the import and do not belong to this realm.
    /// They must not end up in the token claims of this realm's clients.
    fn foreign_roles_in(&self, before: &iam_client::Snapshot) -> Vec<String> {
        let mut foreign_roles = Vec::new();
        for id in group_ids(before.world()) {
            let Some(name) = before.name_of(id) else {
                continue;
            };
            if !is_role(name) {
                continue;
            }
            // A role's group is named by its key.
            let is_of_realm =
                self.groups.id(name) == Some(id) || derived_id(&self.realm.realm, "group", name) == id;
            if !is_of_realm {
                foreign_roles.push(name.to_owned());
            }
        }
        foreign_roles
    }

    /// Applies the membership changes to the dry run's snapshot, and returns the groups that changed.
    async fn plan_memberships(&mut self) -> HashSet<PrincipalId> {
        let changes = self.membership_changes();
        let mut changed = HashSet::new();
        for mut change in changes {
            let id = change.id;
            // Take out the new members that would be in too many groups.
            let over_limit = change
                .added
                .extract_if(.., |member| !can_join_group(self.snapshot.world(), member, id));
            for member in over_limit {
                self.skipped.add(
                    "member",
                    &subject_path(&self.snapshot, &member),
                    "has too many groups and roles; some are left out",
                );
            }
            if change.added.is_empty() && change.removed.is_empty() {
                continue;
            }
            match self.change_group(change) {
                Ok(()) => {
                    changed.insert(id);
                }
                Err(error) => self.skipped.add(
                    "group",
                    self.snapshot.name_of(id).unwrap_or_default(),
                    format!("members are not imported: {}", error.message),
                ),
            }
            tokio::task::yield_now().await;
        }
        changed
    }

    /// Pairs each group and user of the file with the keys of the groups that it should be in.
    fn desired_memberships(&self) -> Vec<(Subject, Vec<String>)> {
        let mut memberships = Vec::new();
        for (key, file_group) in &self.groups.file_groups {
            // A group's parents are changed only if an import created it and the file defines it.
            let id = derived_id(&self.realm.realm, "group", key);
            let was_created_by_import = self.groups.id(key) == Some(id);
            if was_created_by_import && let Some(parents) = &file_group.parents {
                memberships.push((Subject::Group(id), parents.clone()));
            }
        }
        for account in &self.accounts {
            memberships.push((Subject::User(account.id), account.user.group_keys()));
        }
        memberships
    }

    /// Returns whether an import of this realm created the group, even if the realm no longer has it. Such a
    /// group's ID is derived from its key. The key is not stored, so both candidates are tried: the group's
    /// name, and the name with a leading slash.
    fn is_created_by_import(&self, id: PrincipalId) -> bool {
        let realm = &self.realm.realm;
        let name = self.snapshot.name_of(id).unwrap_or_default();
        derived_id(realm, "group", name) == id || derived_id(realm, "group", &format!("/{name}")) == id
    }

    /// Computes the membership changes in order: removals, added groups, added users. Removals are separate
    /// changes, so that they apply even if an addition exceeds a limit.
    fn membership_changes(&self) -> Vec<GroupChange> {
        let local_ids_of_file_groups: HashSet<PrincipalId> = self.groups.ids.values().copied().collect();
        // The map is sorted by phase first, which yields the order of the result.
        let mut changes = BTreeMap::new();
        for (member, keys) in self.desired_memberships() {
            let current = direct_groups(self.snapshot.world(), &member);
            let desired = self.groups.resolve(keys);
            for &id in current.difference(&desired) {
                // Memberships in groups that have nothing to do with the realm are left alone.
                if local_ids_of_file_groups.contains(&id) || self.is_created_by_import(id) {
                    changes
                        .entry((Phase::RemoveMembers, id))
                        .or_insert_with(|| GroupChange::empty(id))
                        .removed
                        .insert(member.clone());
                }
            }

            let phase = match member {
                Subject::Group(_) => Phase::AddGroups,
                _ => Phase::AddUsers,
            };
            for &id in desired.difference(&current) {
                changes
                    .entry((phase, id))
                    .or_insert_with(|| GroupChange::empty(id))
                    .added
                    .push(member.clone());
            }
        }
        changes.into_values().collect()
    }
}
