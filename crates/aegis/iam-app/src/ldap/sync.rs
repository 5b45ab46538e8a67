//! Synchronizes users and groups from an LDAP directory: all of them periodically, and a single user at each
//! sign-in.
//!
//! An entry is matched by its stable ID, never by its name, so it cannot take over a local user or group.
//! Nothing is deleted: a user who has left the directory is disabled, and a group that is gone is emptied.
//! An entry that cannot be stored, for example because its name is taken, is *skipped* and reported.
//!
//! A *snapshot* is this server's copy of the users, groups and permissions. A user or group has a *spec*, its
//! desired state, which is turned into the writes of a `Commit`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use hearth_service::clock::{now_ms, now_s};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use hearth_types::PrincipalId;
use iam_authn::names::NameKind;
use iam_authz::Subject;
use iam_client::{IndexKey, Snapshot};
use uuid::Uuid;

use super::client::{BindResult, Connection};
use super::directories::{Ldap, StoredDirectory};
use super::entries::{LdapGroup, LdapUser, PrimaryGroup, normalize_dn};
use super::validity::update_password_stamp;
use crate::aegis::Aegis;
use crate::audit_log::actor::AuditActor;
use crate::mutate::Plan;
use crate::policy::members::{can_join_group, direct_groups, group_ids};
use crate::policy::paths::{find_by_email, find_group, find_user, user_ids};
use crate::policy::provision::{GroupSpec, UserSpec};
use crate::policy::reserved_names::refuse_reserved_name;
use crate::store::records::VERSION;
use crate::store::user_records::{DIRECTORIES, DIRECTORY_SYNCS, DirectorySyncRecord};
use crate::store::{ABSENT_REVISION, Commit, StoreError};

const MAX_REPORTED_SKIPS: usize = 100;

/// Plans a change to one user or group, and returns that subject with the commit. It is called again with a
/// newer snapshot after a conflict with another writer.
type SyncStep<'a> = &'a (dyn Fn(&Snapshot) -> Result<(Subject, Commit), ApiError> + Sync);

fn belongs_to(snapshot: &Snapshot, id: PrincipalId, directory: &str) -> bool {
    snapshot
        .profile(id)
        .is_some_and(|profile| profile.directory.as_deref() == Some(directory))
}

/// Returns the user or group that is linked to a directory entry. When a directory is deleted, its users and
/// groups keep their entry IDs but name no directory. They match too, so that adding it again restores them.
fn find_linked_principal(
    snapshot: &Snapshot,
    kind: NameKind,
    directory: &str,
    entry_id: &str,
) -> Option<PrincipalId> {
    let wants_group = kind == NameKind::Group;
    let is_group = |id: PrincipalId| snapshot.world().group(id).is_some();
    let mut ids = snapshot
        .candidates(IndexKey::DirectoryId(entry_id))
        .into_iter()
        .filter(|id| is_group(*id) == wants_group);
    ids.find(|id| {
        snapshot.profile(*id).is_some_and(|profile| {
            profile.directory_id.as_deref() == Some(entry_id)
                && profile.directory.as_ref().is_none_or(|name| name == directory)
        })
    })
}

fn fresh_id() -> PrincipalId {
    PrincipalId::from_uuid(Uuid::now_v7())
}

/// Returns the new name for a user or group whose entry is gone and whose name another entry has taken.
fn former_name(name: &str, id: PrincipalId) -> String {
    // The last 32 bits of the ID tell former holders of the same name apart.
    let id_suffix = id.as_uuid().as_u128() & 0xffff_ffff;
    format!("{name:.50} (former {id_suffix:08x})")
}

/// Disables a user on the directory's behalf. A user whom an administrator has disabled is left unchanged.
fn disable_by_directory(spec: &mut UserSpec) {
    if !spec.disabled {
        spec.disabled = true;
        spec.profile.disabled_by_directory = true;
    }
}

/// Enables a user whom the directory has disabled. A user whom an administrator has disabled stays disabled.
fn enable_by_directory(spec: &mut UserSpec) {
    if spec.profile.disabled_by_directory {
        spec.disabled = false;
        spec.profile.disabled_by_directory = false;
    }
}

/// Plans the creation or update of the user for an entry.
fn plan_user(snapshot: &Snapshot, directory: &str, entry: &LdapUser) -> Result<(Subject, Commit), ApiError> {
    let existing_id = find_linked_principal(snapshot, NameKind::User, directory, &entry.id);
    let id = existing_id.unwrap_or_else(fresh_id);
    let mut spec = UserSpec::current(snapshot, id);
    spec.profile.directory = Some(directory.to_owned());
    spec.profile.directory_id = Some(entry.id.clone());
    spec.apply_external_profile(snapshot, id, &entry.user);
    if entry.disabled {
        disable_by_directory(&mut spec);
    } else {
        enable_by_directory(&mut spec);
    }
    let has_password_changed = update_password_stamp(
        &mut spec.profile.directory_password_stamp,
        entry.password_stamp,
        now_s(),
    );
    spec.revoke_tokens = has_password_changed;

    let renamed = UserSpec {
        name: entry.user.name.clone(),
        ..spec.clone()
    };
    let commit = match Commit::default().put_user(snapshot, id, &renamed) {
        // Fall back to the old name, so that an unusable new name does not prevent disabling the user.
        Err(_) if existing_id.is_some() => Commit::default().put_user(snapshot, id, &spec)?,
        planned => planned?,
    };
    Ok((Subject::User(id), commit))
}

/// Plans the disabling of a user who has left the directory. If the user is among the `name_holders` or the
/// `email_holders`, the name or the verified address is given up, so that a current entry can take it.
fn plan_departure(
    snapshot: &Snapshot,
    id: PrincipalId,
    name_holders: &BTreeSet<PrincipalId>,
    email_holders: &BTreeSet<PrincipalId>,
) -> Result<(Subject, Commit), ApiError> {
    let mut spec = UserSpec::current(snapshot, id);
    disable_by_directory(&mut spec);
    if email_holders.contains(&id) {
        spec.profile.email_verified = false;
    }

    // The spec has no name if the user was deleted meanwhile. Giving it one would recreate the user.
    let still_exists = !spec.name.is_empty();
    if name_holders.contains(&id) && still_exists {
        let renamed = UserSpec {
            name: former_name(&spec.name, id),
            ..spec.clone()
        };
        // If the new name is refused, the user is disabled under the old name below.
        if let Ok(commit) = Commit::default().put_user(snapshot, id, &renamed) {
            return Ok((Subject::User(id), commit));
        }
    }
    let commit = Commit::default().put_user(snapshot, id, &spec)?;
    Ok((Subject::User(id), commit))
}

/// Plans the creation or renaming of the group for an entry. `plan_members` sets its members later.
fn plan_group_name(
    snapshot: &Snapshot,
    directory: &str,
    entry: &LdapGroup,
) -> Result<(Subject, Commit), ApiError> {
    let id = find_linked_principal(snapshot, NameKind::Group, directory, &entry.id).unwrap_or_else(fresh_id);
    if belongs_to(snapshot, id, directory) && snapshot.name_of(id) == Some(&entry.name) {
        return Ok((Subject::Group(id), Commit::default()));
    }
    let mut spec = GroupSpec::current(snapshot, id);
    spec.profile.directory = Some(directory.to_owned());
    spec.profile.directory_id = Some(entry.id.clone());
    refuse_reserved_name(&entry.name)?;
    spec.name.clone_from(&entry.name);
    let commit = Commit::default().put_group(snapshot, id, &spec)?;
    Ok((Subject::Group(id), commit))
}

fn plan_members(
    snapshot: &Snapshot,
    id: PrincipalId,
    members: &BTreeSet<Subject>,
) -> Result<(Subject, Commit), ApiError> {
    let mut spec = GroupSpec::current(snapshot, id);
    // Existing members keep their order, so that an unchanged group is not written. `put_group` drops the
    // duplicates that appending all members creates.
    spec.members.retain(|member| members.contains(member));
    spec.members.extend(members.iter().cloned());
    let commit = Commit::default().put_group(snapshot, id, &spec)?;
    Ok((Subject::Group(id), commit))
}

/// Plans making a user or group local, because its directory was deleted. A user is also disabled.
fn plan_detachment(snapshot: &Snapshot, id: PrincipalId) -> Result<(Subject, Commit), ApiError> {
    let is_group = snapshot.world().principal(id).is_none();
    if is_group {
        let mut profile = snapshot.profile(id).cloned().unwrap_or_default();
        profile.directory = None;
        let commit = Commit::default().put_profile(snapshot, id, profile)?;
        return Ok((Subject::Group(id), commit));
    }
    let mut spec = UserSpec::current(snapshot, id);
    spec.profile.directory = None;
    disable_by_directory(&mut spec);
    let commit = Commit::default().put_user(snapshot, id, &spec)?;
    Ok((Subject::User(id), commit))
}

/// Returns whether an error concerns only one entry, so that the synchronization can go on without it.
fn is_entry_error(error: &ApiError) -> bool {
    matches!(
        error.kind,
        ErrorKind::InvalidArgument | ErrorKind::AlreadyExists | ErrorKind::FailedPrecondition
    )
}

/// One directory's answer to a name and a password.
enum PasswordCheck {
    UnknownName,
    WrongPassword,
    MustChange,
    Accepted {
        entry: Box<LdapUser>,
        groups: Vec<LdapGroup>,
    },
}

async fn check_password_at(
    directory: &StoredDirectory,
    name: &str,
    password: &str,
) -> Result<PasswordCheck, ApiError> {
    let record = &directory.record;
    let mut connection = Connection::open(&record.server).await?;
    let Some(entry) = connection.find_user(record, name).await? else {
        return Ok(PasswordCheck::UnknownName);
    };
    // Read the groups before binding as the user, who may not be allowed to read them.
    let groups = connection.groups_of(record, &entry).await?;
    let bind = connection.bind(&entry.dn, password).await?;
    Ok(match bind {
        BindResult::Refused => PasswordCheck::WrongPassword,
        BindResult::MustChange => PasswordCheck::MustChange,
        BindResult::Accepted => PasswordCheck::Accepted {
            entry: Box::new(entry),
            groups,
        },
    })
}

/// Which new members an attempt to write a group includes. Every attempt includes the removals.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Additions {
    All,
    UsersOnly,
    Nobody,
}

/// The state of one synchronization: a full one, or that of a single user at sign-in.
struct SyncRun<'a> {
    aegis: &'a Aegis,
    directory: &'a StoredDirectory,
    report: DirectorySyncRecord,
    /// Users and groups by their normalized DN.
    by_dn: HashMap<String, Subject>,
    /// Users by their `uid` attribute.
    by_uid: HashMap<String, Subject>,
    /// The users of each primary group, which the group's own entry does not list.
    by_primary_group: HashMap<PrimaryGroup, Vec<Subject>>,
}

impl<'a> SyncRun<'a> {
    fn new(aegis: &'a Aegis, directory: &'a StoredDirectory) -> Self {
        Self {
            aegis,
            directory,
            report: DirectorySyncRecord::default(),
            by_dn: HashMap::new(),
            by_uid: HashMap::new(),
            by_primary_group: HashMap::new(),
        }
    }

    fn directory_name(&self) -> &'a str {
        self.directory.record.name.as_str()
    }

    /// Applies a step and returns its subject. If the entry cannot be represented locally, it is reported as
    /// skipped under `label`, and `None` is returned.
    async fn apply_or_skip(&mut self, label: &str, step: SyncStep<'_>) -> Result<Option<Subject>, ApiError> {
        let revision = self.directory.revision;
        let result = Ldap::new(self.aegis)
            .apply_step(self.directory_name(), &AuditActor::system(), revision, step)
            .await;
        match result {
            Ok((subject, changed)) => {
                if changed {
                    self.report.changes += 1;
                }
                Ok(Some(subject))
            }
            Err(error) if is_entry_error(&error) => {
                if self.report.skipped.len() < MAX_REPORTED_SKIPS {
                    self.report
                        .skipped
                        .push(format!("{label:.200}: {}", error.message));
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Disables the users who are no longer among the directory's `entries`.
    async fn disable_departed_users(&mut self, entries: &[LdapUser]) -> Result<(), ApiError> {
        let directory_name = self.directory_name();
        let snapshot = self.aegis.authorizer().snapshot();
        let entry_ids: BTreeSet<&str> = entries.iter().map(|entry| entry.id.as_str()).collect();
        let has_left = |id: &PrincipalId| {
            let entry_id = snapshot
                .profile(*id)
                .and_then(|profile| profile.directory_id.as_deref());
            let is_listed = entry_id.is_some_and(|entry_id| entry_ids.contains(entry_id));
            belongs_to(&snapshot, *id, directory_name) && !is_listed
        };
        let departed: Vec<_> = user_ids(&snapshot).filter(has_left).collect();
        if departed.is_empty() {
            return Ok(());
        }

        // Find the local users who hold a name or an email address that a current entry has.
        let mut name_holders = BTreeSet::new();
        let mut email_holders = BTreeSet::new();
        for LdapUser { user, .. } in entries {
            if let Some((id, _)) = find_user(&snapshot, &user.name) {
                name_holders.insert(id);
            }
            if let Some(email) = &user.email
                && let Some((id, _)) = find_by_email(&snapshot, email)
            {
                email_holders.insert(id);
            }
        }

        for id in departed {
            let step: SyncStep<'_> = &|snapshot| plan_departure(snapshot, id, &name_holders, &email_holders);
            self.apply_or_skip(snapshot.name_of(id).unwrap_or_default(), step)
                .await?;
        }
        Ok(())
    }

    /// Disables the users who have left the directory, and then creates or updates the others.
    async fn sync_users(&mut self, entries: &[LdapUser]) -> Result<(), ApiError> {
        self.disable_departed_users(entries).await?;
        let directory_name = self.directory_name();
        for entry in entries {
            let step: SyncStep<'_> = &|snapshot| plan_user(snapshot, directory_name, entry);
            if let Some(user) = self.apply_or_skip(&entry.dn, step).await? {
                if let Some(uid) = &entry.uid {
                    self.by_uid.insert(uid.clone(), user.clone());
                }
                if let Some(group) = &entry.primary_group {
                    self.by_primary_group
                        .entry(group.clone())
                        .or_default()
                        .push(user.clone());
                }
                self.by_dn.insert(normalize_dn(&entry.dn), user);
            }
        }
        Ok(())
    }

    /// Creates and renames groups, and returns the entry for each local group ID.
    async fn sync_group_names<'e>(
        &mut self,
        entries: &'e [LdapGroup],
    ) -> Result<BTreeMap<PrincipalId, &'e LdapGroup>, ApiError> {
        let directory_name = self.directory_name();
        let mut groups = BTreeMap::new();
        for entry in entries {
            let applied = self
                .apply_or_skip(&entry.dn, &|snapshot| {
                    plan_group_name(snapshot, directory_name, entry)
                })
                .await?;
            let snapshot = self.aegis.authorizer().snapshot();
            // If the step was skipped because the new name cannot be used, an existing group stays linked to
            // the entry under its old name.
            let id = applied
                .and_then(|group| group.id())
                .or_else(|| find_linked_principal(&snapshot, NameKind::Group, directory_name, &entry.id));
            if let Some(id) = id {
                self.by_dn.insert(normalize_dn(&entry.dn), Subject::Group(id));
                groups.insert(id, entry);
            }
        }
        Ok(groups)
    }

    /// Renames each group whose entry is gone and whose name another entry now uses.
    async fn rename_departed_groups(&mut self, entries: &[LdapGroup]) -> Result<(), ApiError> {
        let directory_name = self.directory_name();
        let snapshot = self.aegis.authorizer().snapshot();
        let current_groups: BTreeSet<_> = entries
            .iter()
            .filter_map(|entry| find_linked_principal(&snapshot, NameKind::Group, directory_name, &entry.id))
            .collect();
        for entry in entries {
            let Some((id, _)) = find_group(&snapshot, &entry.name) else {
                continue;
            };
            let is_entry_gone = belongs_to(&snapshot, id, directory_name) && !current_groups.contains(&id);
            if !is_entry_gone {
                continue;
            }
            let step: SyncStep<'_> = &|snapshot| {
                let mut spec = GroupSpec::current(snapshot, id);
                // The spec has no name if the group was deleted meanwhile. Giving it one would recreate the
                // group.
                if !spec.name.is_empty() {
                    spec.name = former_name(&spec.name, id);
                }
                let commit = Commit::default().put_group(snapshot, id, &spec)?;
                Ok((Subject::Group(id), commit))
            };
            self.apply_or_skip(&entry.dn, step).await?;
        }
        Ok(())
    }

    /// Resolves the members of an entry. `skipped_groups` has the entries without a local group, by
    /// normalized DN. A nested group among them is replaced by its own members.
    fn resolve_members(
        &self,
        entry: &LdapGroup,
        skipped_groups: &HashMap<String, &LdapGroup>,
    ) -> BTreeSet<Subject> {
        let mut members = BTreeSet::new();
        let mut pending = vec![entry];
        let mut seen = BTreeSet::new();
        while let Some(entry) = pending.pop() {
            for dn in &entry.member_dns {
                match skipped_groups.get(dn) {
                    Some(nested) => {
                        if seen.insert(dn) {
                            pending.push(nested);
                        }
                    }
                    None => members.extend(self.by_dn.get(dn).cloned()),
                }
            }
            members.extend(
                entry
                    .member_uids
                    .iter()
                    .filter_map(|uid| self.by_uid.get(uid))
                    .cloned(),
            );
            if let Some(primary_group) = &entry.as_primary
                && let Some(users) = self.by_primary_group.get(primary_group)
            {
                members.extend(users.iter().cloned());
            }
        }
        members
    }

    /// Removes from `members` the additions that `attempt` does not include. An addition is a member that the
    /// group `id` does not have in `snapshot`, which was taken before any group's members were written.
    fn narrow_members(
        &self,
        members: &mut BTreeSet<Subject>,
        attempt: Additions,
        snapshot: &Snapshot,
        id: PrincipalId,
    ) {
        if attempt == Additions::All {
            return;
        }
        // A user's limit on memberships must also count the groups that were written since `snapshot`.
        let latest_snapshot = self.aegis.authorizer().snapshot();
        let old_members: BTreeSet<_> = GroupSpec::current(snapshot, id).members.into_iter().collect();
        let keeps_new_users = attempt == Additions::UsersOnly;
        let can_add = |member: &Subject| {
            matches!(member, Subject::User(_)) && can_join_group(latest_snapshot.world(), member, id)
        };
        members.retain(|member| old_members.contains(member) || (keeps_new_users && can_add(member)));
    }

    /// Creates and renames the groups, and then sets their members. The users must be synchronized first.
    async fn sync_groups(&mut self, entries: &[LdapGroup]) -> Result<(), ApiError> {
        self.rename_departed_groups(entries).await?;
        let entry_by_id = self.sync_group_names(entries).await?;
        let mut skipped_groups: HashMap<_, _> = entries
            .iter()
            .map(|entry| (normalize_dn(&entry.dn), entry))
            .collect();
        skipped_groups.retain(|dn, _| !self.by_dn.contains_key(dn));

        let snapshot = self.aegis.authorizer().snapshot();
        let directory_groups: Vec<_> = group_ids(snapshot.world())
            .filter(|id| belongs_to(&snapshot, *id, self.directory_name()))
            .collect();
        for id in directory_groups {
            let mut members = match entry_by_id.get(&id) {
                Some(entry) => self.resolve_members(entry, &skipped_groups),
                // The group's entry is gone, so the group is emptied.
                None => BTreeSet::new(),
            };
            let label = snapshot.name_of(id).unwrap_or_default();
            // If the change fails on a cycle or a limit, retry without new nested groups, and then without
            // any new members, so that removals from the group always take effect.
            for attempt in [Additions::All, Additions::UsersOnly, Additions::Nobody] {
                self.narrow_members(&mut members, attempt, &snapshot, id);
                let step: SyncStep<'_> = &|snapshot| plan_members(snapshot, id, &members);
                let applied = self.apply_or_skip(label, step).await?;
                if applied.is_some() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Creates or renames `groups`, and returns their local IDs. A skipped group is replaced by its parents.
    async fn sync_groups_or_their_parents(
        &mut self,
        groups: &[LdapGroup],
    ) -> Result<BTreeSet<PrincipalId>, ApiError> {
        let mut pending = groups.to_vec();
        let mut desired_groups = BTreeSet::new();
        let mut seen = BTreeSet::new();
        // As in a full synchronization, the members of a skipped group are members of its parents.
        while let Some(group) = pending.pop() {
            if !seen.insert(group.id.clone()) {
                continue;
            }

            // The result has this one group, or is empty if the group was skipped.
            let mut synced = self.sync_group_names(std::slice::from_ref(&group)).await?;
            if let Some((id, _)) = synced.pop_first() {
                desired_groups.insert(id);
            } else {
                let record = &self.directory.record;
                let mut connection = Connection::open(&record.server).await?;
                let no_extra_filters = "";
                let parents = connection
                    .groups_with(record, &group.dn, no_extra_filters)
                    .await?;
                pending.extend(parents);
            }
        }
        Ok(desired_groups)
    }

    /// Synchronizes one user and their direct group memberships. Returns `None` if the user was skipped.
    async fn sync_single_user(
        &mut self,
        entry: &LdapUser,
        groups: &[LdapGroup],
    ) -> Result<Option<PrincipalId>, ApiError> {
        let directory_name = self.directory_name();
        let applied = self
            .apply_or_skip(&entry.dn, &|snapshot| plan_user(snapshot, directory_name, entry))
            .await?;
        let Some(user) = applied.and_then(|user| user.id()) else {
            tracing::warn!(directory = directory_name, skipped = ?self.report.skipped, "a directory's user cannot be created");
            return Ok(None);
        };
        let desired_groups = self.sync_groups_or_their_parents(groups).await?;

        // Join the desired groups, and leave the directory's other groups.
        let snapshot = self.aegis.authorizer().snapshot();
        let mut affected_groups = direct_groups(snapshot.world(), &Subject::User(user));
        affected_groups.extend(&desired_groups);
        affected_groups.retain(|id| belongs_to(&snapshot, *id, directory_name));
        for id in affected_groups {
            let should_be_member = desired_groups.contains(&id);
            let memberships = BTreeMap::from([(id, should_be_member)]);
            let step: SyncStep<'_> = &|snapshot| {
                let commit = Commit::default().set_memberships(snapshot, user, &memberships)?;
                Ok((Subject::Group(id), commit))
            };
            self.apply_or_skip(&entry.dn, step).await?;
        }
        Ok(Some(user))
    }
}

impl Ldap<'_> {
    /// Commits a step, unless it changes nothing. The commit is guarded by the revision of the directory's
    /// record, so a synchronization cannot write after the directory was changed or deleted. Returns the
    /// subject and whether anything changed.
    async fn apply_step(
        &self,
        directory: &str,
        actor: &AuditActor,
        directory_revision: i64,
        step: SyncStep<'_>,
    ) -> Result<(Subject, bool), ApiError> {
        // Yield now and then, so that thousands of unchanged entries do not block the executor thread.
        tokio::task::coop::consume_budget().await;
        // Plan once to see whether there is anything to write. `mutate_as` then plans again for the commit.
        let (subject, commit) = step(&self.aegis.authorizer().snapshot())?;
        if commit.is_empty() {
            return Ok((subject, false));
        }
        let mutation = self.aegis.mutate_as(actor, |snapshot| {
            let (subject, commit) = step(snapshot)?;
            Ok(Plan {
                target: subject.to_string(),
                value: subject,
                commit: commit.guard(format!("{DIRECTORIES}{directory}"), directory_revision),
                action: "directory.sync",
                detail: directory.to_owned(),
            })
        });
        let subject = mutation.await?.value;
        Ok((subject, true))
    }

    /// Runs a full synchronization and stores its report.
    pub(super) async fn synchronize(
        &self,
        directory: &StoredDirectory,
    ) -> Result<DirectorySyncRecord, ApiError> {
        let mut run = SyncRun::new(self.aegis, directory);
        let started_ms = now_ms();
        let record = &directory.record;
        // The block captures any error, so that a failed synchronization stores a report too.
        let outcome = async {
            let (users, groups) = Connection::open(&record.server).await?.read_all(record).await?;
            run.report.users = users.len();
            run.report.groups = groups.len();
            self.aegis.catch_up().await?;
            run.sync_users(&users).await?;
            run.sync_groups(&groups).await
        }
        .await;

        let report = DirectorySyncRecord {
            v: VERSION,
            claimed_ms: started_ms,
            time_ms: started_ms,
            error: outcome.as_ref().err().map(|error| error.message.clone()),
            ..run.report
        };
        let commit = Commit::default().guard(format!("{DIRECTORIES}{}", record.name), directory.revision);
        self.aegis
            .store()
            .commit(commit.put(format!("{DIRECTORY_SYNCS}{}", record.name), &report))
            .await?;
        outcome?;
        Ok(report)
    }

    /// Synchronizes the directories whose interval has passed. Every replica of the server calls this. A
    /// replica claims a directory by writing the current time to `claimed_ms` with a guard, so only one of
    /// them wins.
    pub async fn sync_due_directories(&self) -> Result<(), StoreError> {
        for directory in self.stored_directories().await? {
            let name = &directory.record.name;
            let now = now_ms();
            let (last, revision) = self.last_sync(name).await?;
            // Use the absolute difference, so that a claim from a clock that was ahead does not stop
            // synchronization.
            if now.abs_diff(last.claimed_ms) < directory.record.sync_interval_s * 1000 {
                continue;
            }
            let key = format!("{DIRECTORY_SYNCS}{name}");
            let claim = DirectorySyncRecord {
                v: VERSION,
                claimed_ms: now,
                ..last
            };
            let commit = Commit::default().guard(&key, revision).put(&key, &claim);
            match self.aegis.store().commit(commit).await {
                Ok(_) => {}
                // Another replica has claimed the directory.
                Err(StoreError::Conflict) => continue,
                Err(error) => return Err(error),
            }
            if let Err(error) = self.synchronize(&directory).await {
                tracing::warn!(directory = %name, error = %chain(&error), "cannot synchronize the directory");
            }
        }
        Ok(())
    }

    /// Checks a password against the directory of an existing user, or against all directories for an unknown
    /// name. On success, creates or updates the user and returns their ID. `None` rejects the sign-in.
    pub(crate) async fn verify_password(
        &self,
        directories: &[StoredDirectory],
        existing_user: Option<PrincipalId>,
        login_name: &str,
        password: &str,
    ) -> Result<Option<PrincipalId>, ApiError> {
        let snapshot = self.aegis.authorizer().snapshot();
        let mut unavailable_error = None;
        let name = existing_user
            .and_then(|id| snapshot.name_of(id))
            .unwrap_or(login_name);
        if name.trim().is_empty() || name.len() > iam_authn::names::MAX_LENGTH {
            return Ok(None);
        }

        for directory in directories {
            let record = &directory.record;
            if existing_user.is_some_and(|id| !belongs_to(&snapshot, id, record.name.as_str())) {
                continue;
            }
            match check_password_at(directory, name, password).await {
                Ok(PasswordCheck::MustChange) => {
                    let error = ApiError::new(ErrorKind::Unauthenticated, "your password must be changed");
                    return Err(error.hint("change it in your organisation's directory, then sign in again"));
                }
                Ok(PasswordCheck::Accepted { entry, groups }) => {
                    let user = SyncRun::new(self.aegis, directory)
                        .sync_single_user(&entry, &groups)
                        .await?;
                    // Reject the sign-in if the name now belongs to a different entry.
                    if existing_user.is_some() && user != existing_user {
                        return Ok(None);
                    }
                    return Ok(user);
                }
                // Try the next directory.
                Ok(PasswordCheck::UnknownName | PasswordCheck::WrongPassword) => {}
                Err(error) => {
                    tracing::warn!(directory = %record.name, error = error.message, "cannot check a password at the directory");
                    unavailable_error = Some(
                        ApiError::new(ErrorKind::Unavailable, "the user directory is unavailable")
                            .hint("try again later"),
                    );
                }
            }
        }
        // The password counts as wrong only if every directory that might know the user has answered.
        match unavailable_error {
            Some(error) => Err(error),
            None => Ok(None),
        }
    }

    /// Disables the users of a deleted directory, and makes them and its groups local. Returns the number of
    /// users and groups.
    pub(super) async fn detach_all(&self, directory: &str, actor: &AuditActor) -> Result<usize, ApiError> {
        self.aegis.catch_up().await?;
        let snapshot = self.aegis.authorizer().snapshot();
        let principals = user_ids(&snapshot).chain(group_ids(snapshot.world()));
        let directory_principals: Vec<_> = principals
            .filter(|id| belongs_to(&snapshot, *id, directory))
            .collect();
        for &id in &directory_principals {
            let step: SyncStep<'_> = &|snapshot| plan_detachment(snapshot, id);
            // The step requires the directory's record to be absent, so it fails if the directory is added
            // again meanwhile.
            self.apply_step(directory, actor, ABSENT_REVISION, step).await?;
        }
        Ok(directory_principals.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_enables_only_the_users_that_it_disabled() {
        for is_disabled_locally in [true, false] {
            let mut spec = UserSpec::current(&Snapshot::empty(), fresh_id());
            spec.disabled = is_disabled_locally;
            disable_by_directory(&mut spec);
            assert!(spec.disabled);
            enable_by_directory(&mut spec);
            assert_eq!(spec.disabled, is_disabled_locally);
        }
    }

    #[test]
    fn an_entry_is_linked_only_in_its_own_directory_and_kind() {
        let id = fresh_id();
        let user = br#"{"v":1,"kind":"user","name":"ada","disabled":false,"epoch":1}"#;
        let profile = br#"{"v":1,"directory":"corp","directory_id":"entry"}"#;
        let mut snapshot = Snapshot::empty();
        snapshot.apply(&iam_client::records::principal_key(id), Some(user));
        assert!(!belongs_to(&snapshot, id, "corp"));
        snapshot.apply(&iam_client::records::profile_key(id), Some(profile));
        assert!(belongs_to(&snapshot, id, "corp"));
        assert!(!belongs_to(&snapshot, id, "lab"));
        assert_eq!(
            find_linked_principal(&snapshot, NameKind::User, "corp", "entry"),
            Some(id)
        );
        assert_eq!(
            find_linked_principal(&snapshot, NameKind::User, "lab", "entry"),
            None
        );
        assert_eq!(
            find_linked_principal(&snapshot, NameKind::User, "corp", "other"),
            None
        );
        assert_eq!(
            find_linked_principal(&snapshot, NameKind::Group, "corp", "entry"),
            None
        );
    }
}
