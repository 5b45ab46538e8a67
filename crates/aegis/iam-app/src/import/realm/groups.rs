//! Imports the groups and roles of a Keycloak realm.
//!
//! Both become local groups: whoever has a role is a member of the role's group. Each is identified by a key.
//! A group's key is its path, such as `/staff/dev`. A role's key is `role:NAME` or `role@CLIENT:NAME`. One
//! more group, with the key `realm:NAME`, has all of the realm's users.
//!
//! A group that an import creates has an ID derived from the realm's name and the key. That is how a later
//! import recognises its own groups. Its profile has its *origin*, from which tokens get its name.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authn::names::client_label;
use iam_authz::Subject;
use iam_client::records::{RealmGroup, RealmGroupKind};
use iam_client::wire::people::{ImportOutcome, ImportedItem};
use serde_json::Value;

use super::dry_run::DryRun;
use super::file::{ByClient, Group, Realm, Role, User, is_built_in, setting_value};
use super::native::ORIGIN_ATTRIBUTE;
use super::users::{REQUIRE_MFA_ATTRIBUTE, derived_id, preservable_id};
use crate::crypto::digest;
use crate::errors::invalid;
use crate::policy::members::{can_join_group, direct_groups};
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
    // A client that cannot be imported has no label, but its roles must not merge with another's.
    let label =
        client_label(client_id).map_or_else(|| format!("{:08x}", digest(&client_id) as u32), String::from);
    format!("{client_prefix}{label}:")
}

/// Returns the key of the group of a realm's users.
pub(super) fn users_key(realm: &str) -> String {
    format!("realm:{realm}")
}

fn role_key(client_id: Option<&str>, role: &str) -> String {
    role_prefix(client_id) + role.trim()
}

/// Returns these roles, each with the client that owns it.
fn roles_with_clients<'a>(
    realm_roles: &'a [String],
    client_roles: &'a ByClient<String>,
) -> Vec<(Option<&'a str>, &'a str)> {
    let mut roles = Vec::from_iter(realm_roles.iter().map(|role| (None, role.as_str())));
    for (client_id, names) in client_roles {
        roles.extend(names.iter().map(|role| (Some(client_id.as_str()), role.as_str())));
    }
    roles
}

/// Returns the keys of these roles.
pub(super) fn role_keys(realm_roles: &[String], client_roles: &ByClient<String>) -> Vec<String> {
    let roles = roles_with_clients(realm_roles, client_roles).into_iter();
    roles.map(|(client_id, role)| role_key(client_id, role)).collect()
}

/// Returns the origin that Hearth's own export has stored in the attributes of a group or role.
fn exported_origin(attributes: &BTreeMap<String, Value>) -> Option<RealmGroup> {
    serde_json::from_str(&setting_value(attributes.get(ORIGIN_ATTRIBUTE)?)).ok()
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
struct FileGroup {
    kind: RealmGroupKind,
    /// The origin that Hearth's own export gives the group.
    exported_origin: Option<RealmGroup>,
    /// The ID in the file.
    file_id: Option<PrincipalId>,
    /// The keys of the groups that this one is a member of: its parent group and the roles that it grants.
    /// `None` if the file refers to this group without defining it, so that its parents are unknown.
    parents: Option<Vec<String>>,
    has_attributes: bool,
    require_mfa: bool,
}

impl FileGroup {
    /// A group that the file refers to without defining it.
    const fn undefined(kind: RealmGroupKind) -> Self {
        Self {
            kind,
            exported_origin: None,
            file_id: None,
            parents: None,
            has_attributes: false,
            require_mfa: false,
        }
    }

    fn undefined_role(client_id: Option<&str>, name: &str) -> Self {
        Self::undefined(RealmGroupKind::Role {
            client: client_id.map(str::to_owned),
            name: name.to_owned(),
        })
    }

    /// Returns whether this is a role of one of Keycloak's own clients.
    fn is_built_in_role(&self) -> bool {
        matches!(&self.kind, RealmGroupKind::Role { client: Some(client), .. } if is_built_in(client))
    }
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
    /// Set if the change gives the group its origin.
    origin: Option<RealmGroup>,
    added: Vec<Subject>,
    removed: BTreeSet<Subject>,
}

impl GroupChange {
    /// Returns an empty change. Writing it still drops the group's deleted members.
    const fn empty(id: PrincipalId) -> Self {
        Self {
            id,
            creation: None,
            origin: None,
            added: Vec::new(),
            removed: BTreeSet::new(),
        }
    }

    pub(super) fn apply(&self, mut spec: GroupSpec) -> GroupSpec {
        if let Some(creation) = &self.creation {
            spec.name.clone_from(&creation.name);
            spec.profile.require_mfa = creation.require_mfa;
        }
        if let Some(origin) = &self.origin {
            spec.profile.realm_group = Some(Box::new(origin.clone()));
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
    /// Whether the cluster's feature level allows realms. Without them, groups have no origins.
    has_realms: bool,
}

impl Groups {
    pub(super) fn of(realm: &Realm, has_realms: bool) -> Self {
        let mut groups = Self {
            has_realms,
            ..Self::default()
        };
        groups.add_tree(None, &realm.groups);
        for (client_id, roles) in &realm.roles.client {
            groups.add_roles(Some(client_id), roles);
        }
        groups.add_roles(None, &realm.roles.realm);
        if has_realms && !realm.is_hearth_export() {
            let users = FileGroup::undefined(RealmGroupKind::Users);
            groups.file_groups.insert(users_key(&realm.realm), users);
        }

        // Add the groups and roles that the file refers to without defining them.
        for mapping in realm
            .scope_mappings
            .iter()
            .filter(|mapping| mapping.client_scope.is_some())
        {
            groups.add_undefined_roles(&mapping.roles, &ByClient::new());
        }
        let mut used_keys = realm.mapped_roles(|mapping| mapping.client_scope.is_some());
        for user in &realm.users {
            groups.add_undefined_roles(&user.realm_roles, &user.client_roles);
            for key in user.group_keys() {
                match groups.file_groups.get(&key) {
                    Some(group) if group.is_built_in_role() => used_keys.push(key),
                    Some(_) => {}
                    None => {
                        let name = key.rsplit('/').next().unwrap_or_default().to_owned();
                        let kind = RealmGroupKind::Group {
                            path: key.clone(),
                            name,
                        };
                        groups.file_groups.insert(key, FileGroup::undefined(kind));
                    }
                }
            }
        }
        groups.drop_unused_built_in_roles(used_keys);
        groups
    }

    fn add_undefined_roles(&mut self, realm_roles: &[String], client_roles: &ByClient<String>) {
        for (client_id, name) in roles_with_clients(realm_roles, client_roles) {
            let entry = self.file_groups.entry(role_key(client_id, name));
            entry.or_insert_with(|| FileGroup::undefined_role(client_id, name));
        }
    }

    /// Drops the roles of Keycloak's own clients that neither `used_keys` nor another group or role grants.
    /// Every realm has about thirty of them.
    fn drop_unused_built_in_roles(&mut self, mut used_keys: Vec<String>) {
        let others = self
            .file_groups
            .iter()
            .filter(|(_, group)| !group.is_built_in_role());
        used_keys.extend(others.map(|(key, _)| key.clone()));
        let used = self.with_parents(used_keys);
        self.file_groups.retain(|key, _| used.contains(key));
    }

    /// Returns `keys` and the keys of all groups that these are in.
    fn with_parents(&self, mut keys: Vec<String>) -> BTreeSet<String> {
        let mut seen = BTreeSet::new();
        while let Some(key) = keys.pop() {
            let parents = self
                .file_groups
                .get(&key)
                .and_then(|group| group.parents.as_ref());
            if seen.insert(key) {
                keys.extend(parents.into_iter().flatten().cloned());
            }
        }
        seen
    }

    /// Returns the local IDs of these roles and of all roles that they grant.
    pub(super) fn with_granted_roles(&self, keys: Vec<String>) -> BTreeSet<PrincipalId> {
        self.with_parents(keys)
            .iter()
            .filter_map(|key| self.id(key))
            .collect()
    }

    /// Adds the roles of a client, or the realm's roles for `None`.
    fn add_roles(&mut self, client_id: Option<&str>, roles: &[Role]) {
        for role in roles {
            // A composite role grants other roles, so its group is a member of their groups.
            self.add_undefined_roles(&role.composites.realm, &role.composites.client);
            let file_group = FileGroup {
                exported_origin: exported_origin(&role.attributes),
                file_id: preservable_id(role.id.as_deref()),
                parents: Some(role_keys(&role.composites.realm, &role.composites.client)),
                ..FileGroup::undefined_role(client_id, &role.name)
            };
            self.file_groups
                .insert(role_key(client_id, &role.name), file_group);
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
            self.add_undefined_roles(&group.realm_roles, &group.client_roles);
            self.file_groups.insert(
                path.clone(),
                FileGroup {
                    kind: RealmGroupKind::Group {
                        path,
                        name: group.name.clone(),
                    },
                    exported_origin: exported_origin(&group.attributes),
                    file_id: preservable_id(group.id.as_deref()),
                    parents: Some(parents),
                    has_attributes: group.attributes.keys().any(|key| !key.starts_with("hearth.")),
                    require_mfa: group.attributes.contains_key(REQUIRE_MFA_ATTRIBUTE),
                },
            );
        }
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

/// Returns the names that a new group may get, the best first. A role's group is named by its key, and any
/// other by its path without the leading slash. The slash stays if the name would look like a role's.
fn candidate_names(realm: &str, key: &str, id: PrincipalId) -> Vec<String> {
    let mut names = vec![key.to_owned()];
    if let Some(path) = key.strip_prefix('/')
        && !is_role(path)
    {
        names.insert(0, path.to_owned());
    }
    let best = names[0].clone();
    let [role_prefix, _] = ROLE_PREFIXES;
    let last_prefix = if is_role(key) { role_prefix } else { "/" };
    // Another realm may have the name, or the same realm in another case.
    names.push(format!("{best} ({realm})"));
    names.push(format!("{best} ({realm} 2)"));
    names.push(format!("{last_prefix}{id}"));
    names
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
        let origin = self.origin_of(file_group);
        if self.snapshot.world().group(id).is_some() {
            let stored_origin = self
                .snapshot
                .profile(id)
                .and_then(|profile| profile.realm_group.as_deref());
            if origin.is_some() && stored_origin != origin.as_ref() {
                self.change_group(GroupChange {
                    origin,
                    ..GroupChange::empty(id)
                })?;
            }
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

        // A deleted group's ID stays in its parents until they are next written. Rewrite them now, so that
        // the new group does not inherit those memberships.
        for parent in direct_groups(self.snapshot.world(), &Subject::Group(id)) {
            self.change_group(GroupChange::empty(parent))?;
        }
        // Take the first name that is valid and free.
        let mut last_error = invalid("it has no usable name");
        for name in candidate_names(&self.realm.realm, key, id) {
            let creation = NewGroup {
                name: name.clone(),
                require_mfa: file_group.require_mfa,
            };
            let change = GroupChange {
                creation: Some(creation),
                origin: origin.clone(),
                ..GroupChange::empty(id)
            };
            if let Err(error) = self.change_group(change) {
                last_error = error;
                // Without an origin, tokens would show a made-up name.
                if origin.is_none() && name == key {
                    break;
                }
                continue;
            }
            if name != short_name && !file_group.is_built_in_role() {
                self.skipped.add(
                    "group",
                    key,
                    format!("is named `{name}` here, because its name is taken or invalid"),
                );
            }
            return Ok(id);
        }
        Err(last_error)
    }

    fn origin_of(&self, file_group: &FileGroup) -> Option<RealmGroup> {
        if !self.groups.has_realms {
            return None;
        }
        if self.realm.is_hearth_export() {
            return file_group.exported_origin.clone();
        }
        Some(RealmGroup {
            realm: self.realm.realm.clone(),
            kind: file_group.kind.clone(),
        })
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
            let mut keys = account.user.group_keys();
            keys.push(users_key(&self.realm.realm));
            memberships.push((Subject::User(account.id), keys));
        }
        memberships
    }

    /// Returns whether an import of this realm created the group, even if the realm no longer has it. Such a
    /// group has the realm as its origin, unless an earlier release created it. Its ID is then derived from one
    /// of two keys: the group's name, or the name with a leading slash.
    fn is_created_by_import(&self, id: PrincipalId) -> bool {
        let realm = &self.realm.realm;
        let name = self.snapshot.name_of(id).unwrap_or_default();
        let origin = self
            .snapshot
            .profile(id)
            .and_then(|profile| profile.realm_group.as_ref());
        origin.is_some_and(|origin| origin.realm == *realm)
            || derived_id(realm, "group", name) == id
            || derived_id(realm, "group", &format!("/{name}")) == id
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

        // Users of an earlier import belong to the realm even if this file lacks them, as one without users does.
        if let Some(id) = self.groups.id(&users_key(&self.realm.realm))
            && !self.existing_realms.contains_key(&self.realm.realm)
        {
            let earlier = self.previous_imports.iter().filter(|(user, record)| {
                record.realm == self.realm.realm && self.snapshot.name_of(**user).is_some()
            });
            let change = changes
                .entry((Phase::AddUsers, id))
                .or_insert_with(|| GroupChange::empty(id));
            change.added.extend(earlier.map(|(user, _)| Subject::User(*user)));
        }
        changes.into_values().collect()
    }
}
