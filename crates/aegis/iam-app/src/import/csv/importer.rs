//! Imports users from a CSV file.
//!
//! Every import starts with a dry run against a copy of the policy snapshot, which holds the users, groups
//! and role bindings. A file with an error therefore changes nothing. An interrupted import can be completed
//! by repeating it.

use std::collections::{BTreeMap, HashMap};

use hearth_service::error::ApiError;
use hearth_types::PrincipalId;
use iam_authn::names::FoldedName;
use iam_authz::Subject;
use iam_client::wire::people::{ImportOptions, ImportOutcome, ImportReport, ImportedUser};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use super::table::{self, Row};
use crate::aegis::Aegis;
use crate::errors::invalid;
use crate::import::limits::{limit_invitations, limit_plain_passwords, run_blocking};
use crate::import::writer::{Password, stored_hash, write_users};
use crate::policy::members::direct_groups;
use crate::policy::paths::{find_group, find_user, user_by_id};
use crate::policy::provision::{GroupSpec, UserSpec};
use crate::users::admin::{Edit, plan_user, set_if_present};
use crate::users::groups::plan_group;
use crate::users::password_policy::check_new_password;

const MAX_REPORTED_PROBLEMS: usize = 10;

/// Returns the user's desired state: the current one with the row applied. An empty cell leaves its field
/// unchanged.
fn desired_spec(snapshot: &Snapshot, id: PrincipalId, row: &Row) -> UserSpec {
    let mut spec = UserSpec::current(snapshot, id);
    // The spec of a user who does not exist yet has no name. An existing user keeps the stored spelling.
    if spec.name.is_empty() {
        spec.name.clone_from(&row.username);
    }
    set_if_present(&mut spec.profile.display_name, row.display_name.as_ref());
    set_if_present(&mut spec.profile.given_name, row.given_name.as_ref());
    set_if_present(&mut spec.profile.family_name, row.family_name.as_ref());
    if row.email.is_some() {
        spec.set_email(row.email.clone());
        spec.resolve_email_conflict(snapshot, id);
    }
    spec.disabled = row.disabled.unwrap_or(spec.disabled);
    spec
}

/// The planned change to one user.
struct PlannedUser<'a> {
    row: &'a Row,
    id: PrincipalId,
    /// Whether the user's own record changes. Group memberships are written separately.
    needs_write: bool,
    /// The user's entry in the import report.
    view: ImportedUser,
}

/// The members that the file adds to a group, and the first line that adds one.
struct PlannedGroup<'a> {
    name: &'a str,
    line: u64,
    members: Vec<Subject>,
}

/// The state of an import's dry run against a copy of the policy. It is also the plan for the real import.
struct DryRun<'a> {
    snapshot: Snapshot,
    users: Vec<PlannedUser<'a>>,
    /// The line on which each user appears, to detect duplicates.
    line_by_user: HashMap<PrincipalId, u64>,
    groups: BTreeMap<FoldedName, PlannedGroup<'a>>,
}

impl<'a> DryRun<'a> {
    /// Validates one row and applies it to the copy of the policy.
    fn plan_row(&mut self, context: &OpContext, row: &'a Row) -> Result<(), ApiError> {
        let existing_id = find_user(&self.snapshot, &row.username).map(|(id, _)| id);
        if let Some(earlier_line) = existing_id.and_then(|id| self.line_by_user.get(&id)) {
            return Err(invalid(format!(
                "`{}` is also on line {earlier_line}",
                row.username
            )));
        }
        let is_new = existing_id.is_none();
        if is_new && let Some(Password::Plain(password)) = &row.password {
            check_new_password(password, &row.username)?;
        }

        let id = existing_id.unwrap_or_else(|| PrincipalId::from_uuid(Uuid::now_v7()));
        self.line_by_user.insert(id, row.line);
        let spec = desired_spec(&self.snapshot, id, row);
        let disabled = spec.disabled;
        let needs_write = spec != UserSpec::current(&self.snapshot, id);
        if needs_write {
            // A dry run hashes no passwords.
            let password_hash = None;
            let plan = plan_user(context, &self.snapshot, id, spec, password_hash)?;
            plan.commit.apply_to(&mut self.snapshot);
        }

        let joins_a_group = self.collect_new_memberships(id, row);
        let outcome = if is_new {
            ImportOutcome::Created
        } else if needs_write || joins_a_group {
            ImportOutcome::Updated
        } else {
            ImportOutcome::Unchanged
        };
        let mut view = ImportedUser::new(
            row.line,
            self.snapshot.name_of(id).unwrap_or_default().to_owned(),
            outcome,
        );
        view.display_name = row.display_name.clone();
        view.email = row.email.clone();
        view.groups = row.groups.clone();
        view.disabled = disabled;
        self.users.push(PlannedUser {
            row,
            id,
            needs_write,
            view,
        });
        Ok(())
    }

    /// Collects the row's new memberships, so that each group is written once. Returns whether there are any.
    fn collect_new_memberships(&mut self, id: PrincipalId, row: &'a Row) -> bool {
        let mut joins_a_group = false;
        let current_groups = direct_groups(self.snapshot.world(), &Subject::User(id));
        for name in &row.groups {
            let is_member = find_group(&self.snapshot, name)
                .is_some_and(|(group_id, _)| current_groups.contains(&group_id));
            if is_member {
                continue;
            }
            let group = self.groups.entry(FoldedName::new(name)).or_insert(PlannedGroup {
                name,
                line: row.line,
                members: Vec::new(),
            });
            group.members.push(Subject::User(id));
            joins_a_group = true;
        }
        joins_a_group
    }

    /// Applies the collected memberships to the copy. Each problem is a line number and a message.
    fn plan_groups(
        &mut self,
        context: &OpContext,
        warnings: &mut Vec<String>,
        problems: &mut Vec<(u64, String)>,
    ) {
        for group in self.groups.values() {
            let existing_id = find_group(&self.snapshot, group.name).map(|(id, _)| id);
            let id = existing_id.unwrap_or_else(|| PrincipalId::from_uuid(Uuid::now_v7()));
            let mut spec = GroupSpec::current(&self.snapshot, id);
            if existing_id.is_none() {
                group.name.clone_into(&mut spec.name);
                warnings.push(format!("the group `{}` is new", group.name));
            }

            let world = self.snapshot.world();
            let group_and_ancestors = world.subjects_of(&Subject::Group(id)).unwrap_or_default();
            let has_bindings = world.bindings_of(&group_and_ancestors).next().is_some();
            if has_bindings {
                warnings.push(format!(
                    "the new members of `{}` get its role bindings",
                    group.name
                ));
            }

            spec.members.extend(group.members.iter().cloned());
            match plan_group(context, &self.snapshot, id, &spec) {
                Ok(plan) => plan.commit.apply_to(&mut self.snapshot),
                Err(error) => problems.push((
                    group.line,
                    format!("group `{:.60}`: {}", group.name, error.message),
                )),
            }
        }
    }
}

/// Warns about values in the file that do not take effect as written.
fn warn_about_ineffective_values(dry_run: &DryRun<'_>, warnings: &mut Vec<String>) {
    for user in dry_run.users.iter().filter(|user| user.row.email.is_some()) {
        let profile = dry_run.snapshot.profile(user.id);
        if profile.is_some_and(|profile| !profile.email_verified) {
            warnings.push(format!(
                "line {}: the email address is shared or not verified",
                user.row.line
            ));
        }
    }
    let has_password_for_existing_user = dry_run
        .users
        .iter()
        .any(|user| user.row.password.is_some() && user.view.outcome != ImportOutcome::Created);
    if has_password_for_existing_user {
        warnings.push("existing users keep their passwords".to_owned());
    }
}

/// Fails with the first few problems, in line order, if there are any.
fn fail_on_problems(mut problems: Vec<(u64, String)>) -> Result<(), ApiError> {
    if problems.is_empty() {
        return Ok(());
    }
    problems.sort();
    let mut messages: Vec<_> = problems
        .iter()
        .take(MAX_REPORTED_PROBLEMS)
        .map(|(line, problem)| format!("line {line}: {problem}"))
        .collect();
    if problems.len() > messages.len() {
        messages.push(format!("and {} more", problems.len() - messages.len()));
    }
    Err(invalid(messages.join("; ")).hint("nothing was imported; correct the file and repeat"))
}

pub(crate) struct CsvImporter<'a> {
    aegis: &'a Aegis,
}

impl<'a> CsvImporter<'a> {
    pub(crate) const fn new(aegis: &'a Aegis) -> Self {
        Self { aegis }
    }

    pub(crate) async fn import(
        &self,
        context: &OpContext,
        text: String,
        options: &ImportOptions,
        report: &mut ImportReport,
    ) -> Result<(), ApiError> {
        // Parse the file. `problems` collects the faulty lines, so that they can be reported together.
        let ignored_columns = options.ignore_columns.clone().unwrap_or_default();
        let parse_file = move || {
            let mut warnings = Vec::new();
            let mut problems = Vec::new();
            let rows = table::read(&text, &ignored_columns, &mut warnings, &mut problems)?;
            Ok((rows, warnings, problems))
        };
        let (rows, warnings, mut problems) = run_blocking(parse_file).await?;
        report.warnings.extend(warnings);
        limit_plain_passwords(rows.iter().filter_map(|row| row.password.as_ref()))?;
        let users_without_password = rows.iter().filter(|row| row.password.is_none()).count();
        limit_invitations(options, users_without_password)?;

        // Run the import on a copy of the policy.
        let snapshot = Snapshot::clone(&self.aegis.authorizer().snapshot());
        let mut dry_run = DryRun {
            snapshot,
            users: Vec::new(),
            line_by_user: HashMap::new(),
            groups: BTreeMap::new(),
        };
        for row in &rows {
            if let Err(error) = dry_run.plan_row(context, row) {
                problems.push((row.line, error.message));
            }
            tokio::task::yield_now().await;
        }
        dry_run.plan_groups(context, &mut report.warnings, &mut problems);
        fail_on_problems(problems)?;

        warn_about_ineffective_values(&dry_run, &mut report.warnings);
        if options.dry_run != Some(true) {
            self.write_import(context, &dry_run)
                .await
                .map_err(|error| error.hint("the import is incomplete; repeat it"))?;
        }
        report.users = dry_run.users.into_iter().map(|user| user.view).collect();
        Ok(())
    }

    /// Writes the users and then the groups that the dry run planned.
    async fn write_import(&self, context: &OpContext, dry_run: &DryRun<'_>) -> Result<(), ApiError> {
        // Hash the passwords first. Only new users get one.
        let mut users = Vec::new();
        for user in dry_run.users.iter().filter(|user| user.needs_write) {
            let is_new = user.view.outcome == ImportOutcome::Created;
            let password = if is_new { user.row.password.as_ref() } else { None };
            let hash = stored_hash(self.aegis, password).await?;
            users.push((user, is_new, hash));
        }

        // Each user is planned again, because the policy may have changed since the dry run.
        write_users(self.aegis, context, &users, &|snapshot, (user, is_new, hash)| {
            if !is_new {
                // Fail if the user was deleted after the dry run, instead of creating it again.
                user_by_id(snapshot, user.id)?;
            }
            let spec = desired_spec(snapshot, user.id, user.row);
            plan_user(context, snapshot, user.id, spec, hash.as_deref())
        })
        .await?;

        for group in dry_run.groups.values() {
            let add_members: Edit<'_, GroupSpec> = &|_snapshot, _group_id, spec| {
                spec.members.extend(group.members.iter().cloned());
                Ok(())
            };
            self.aegis.upsert_group(context, group.name, add_members).await?;
        }
        Ok(())
    }
}
