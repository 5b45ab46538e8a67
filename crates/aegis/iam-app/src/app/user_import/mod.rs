//! Imports users from a CSV file.
//!
//! The whole import is first run against a copy of the policy, so a file with an error changes nothing. An
//! interrupted import can be completed by repeating it.

mod cells;
mod decode;
mod status;
mod table;

use std::collections::{BTreeMap, HashMap};

use axum::body::Bytes;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::names::FoldedName;
use iam_authz::{ResourceRef, Subject};
use iam_client::wire::people::{ImportOptions, ImportOutcome, ImportReport, ImportedUser, NewPasswordLink};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

pub(super) use self::cells::Password;
use self::table::Row;
use super::groups::plan_group;
use super::members::direct_groups;
use super::mutate::Plan;
use super::password_policy::check_new_password;
use super::paths::find_group;
use super::provision::{GroupSpec, UserSpec};
use super::signin::find_user;
use super::users::{Edit, plan_user, set_if_present, user_by_id};
use super::{Aegis, invalid};
use crate::store::Commit;

pub(super) const MAX_USERS: usize = 100_000;
/// Maximum number of plaintext passwords, and of invitations, in one import. Each needs a slow hash or an
/// invitation while the request waits.
const MAX_SLOW_USERS: usize = 2000;
/// An import of up to this many users gives each user its own transaction and audit record.
const MAX_UNBATCHED: usize = 100;
/// Users per transaction. A user takes up to 6 of a transaction's 128 operations.
const USERS_PER_BATCH: usize = 20;
const MAX_REPORTED_PROBLEMS: usize = 10;

/// Returns the user's spec with the row applied. An empty cell leaves its field unchanged.
fn desired_spec(snapshot: &Snapshot, id: PrincipalId, row: &Row) -> UserSpec {
    let mut spec = UserSpec::current(snapshot, id);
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

pub(super) fn limit_plain_passwords<'a>(
    passwords: impl Iterator<Item = &'a Password>,
) -> Result<(), ApiError> {
    if passwords
        .filter(|password| matches!(password, Password::Plain(_)))
        .count()
        > MAX_SLOW_USERS
    {
        return Err(invalid(format!(
            "the file has more than {MAX_SLOW_USERS} passwords in plain text"
        ))
        .hint("split it"));
    }
    Ok(())
}

pub(super) fn limit_invitations(options: &ImportOptions, count: usize) -> Result<(), ApiError> {
    if count > MAX_SLOW_USERS && (options.invite == Some(true) || options.send_email == Some(true)) {
        return Err(
            invalid(format!("one import invites at most {MAX_SLOW_USERS} users"))
                .hint("import without invitations, then invite with smaller CSV files"),
        );
    }
    Ok(())
}

/// Runs CPU-heavy work, which may take seconds, on a blocking thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| ApiError::internal("processing the file", error))?
}

/// Plans the change to one user. It is called again if the commit conflicts with a concurrent change.
type UserPlanner<'a, T> = &'a (dyn Fn(&Snapshot, &T) -> Result<Plan<()>, ApiError> + Sync);

/// The planned change to one user.
struct PlannedUser<'a> {
    row: &'a Row,
    id: PrincipalId,
    needs_write: bool,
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
    lines: HashMap<PrincipalId, u64>,
    groups: BTreeMap<FoldedName, PlannedGroup<'a>>,
}

impl<'a> DryRun<'a> {
    fn plan_row(&mut self, context: &OpContext, row: &'a Row) -> Result<(), ApiError> {
        let existing_id = find_user(&self.snapshot, &row.username).map(|(id, _)| id);
        if let Some(earlier_line) = existing_id.and_then(|id| self.lines.get(&id)) {
            return Err(invalid(format!(
                "`{}` is also on line {earlier_line}",
                row.username
            )));
        }
        if let (None, Some(Password::Plain(password))) = (existing_id, &row.password) {
            check_new_password(password, &row.username)?;
        }
        let id = existing_id.unwrap_or_else(|| PrincipalId::from_uuid(Uuid::now_v7()));
        self.lines.insert(id, row.line);
        let spec = desired_spec(&self.snapshot, id, row);
        let disabled = spec.disabled;
        let needs_write = spec != UserSpec::current(&self.snapshot, id);
        if needs_write {
            plan_user(context, &self.snapshot, id, spec, None)?
                .commit
                .apply_to(&mut self.snapshot);
        }
        let mut is_changed = needs_write;
        let current = direct_groups(self.snapshot.world(), &Subject::User(id));
        for name in &row.groups {
            let group = find_group(&self.snapshot, name);
            if !group.is_some_and(|(group, _)| current.contains(&group)) {
                let new = PlannedGroup {
                    name,
                    line: row.line,
                    members: Vec::new(),
                };
                self.groups
                    .entry(FoldedName::new(name))
                    .or_insert(new)
                    .members
                    .push(Subject::User(id));
                is_changed = true;
            }
        }
        let outcome = match (existing_id, is_changed) {
            (None, _) => ImportOutcome::Created,
            (Some(_), true) => ImportOutcome::Updated,
            (Some(_), false) => ImportOutcome::Unchanged,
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
            let group_and_ancestors = self
                .snapshot
                .world()
                .subjects_of(&Subject::Group(id))
                .unwrap_or_default();
            if self
                .snapshot
                .world()
                .bindings_of(&group_and_ancestors)
                .next()
                .is_some()
            {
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

impl Aegis {
    /// Creates and updates the users in a CSV file or a Keycloak realm export, and adds them to groups.
    ///
    /// # Errors
    /// 400, naming the faulty lines; 401 if the caller uses an ordinary access token; 403 if the caller lacks
    /// permission.
    pub async fn import_users(
        &self,
        context: &OpContext,
        file: Bytes,
        options: &ImportOptions,
    ) -> Result<ImportReport, ApiError> {
        context.check("iam.user.create", &ResourceRef::Root)?;
        context.check("iam.user.list", &ResourceRef::Root)?;
        super::changes::refuse_ordinary_token(context)?;
        let encoding = options.encoding.clone();
        let mut report = ImportReport::default();
        let (text, mut report) = run_blocking(move || {
            Ok((
                decode::decode(&file, encoding.as_deref(), &mut report.warnings)?,
                report,
            ))
        })
        .await?;
        let mut invitation = NewPasswordLink::default();
        invitation.send_email = options.send_email == Some(true);
        if invitation.send_email {
            self.mailer().await?;
        }
        self.catch_up().await?;
        let is_json = text
            .trim_start_matches(|c: char| c == '[' || c.is_whitespace())
            .starts_with('{');
        match (is_json, &options.realm, &options.ignore_columns) {
            (true, _, None) => self.import_realm(context, text, options, &mut report).await?,
            (false, None, _) => self.import_table(context, text, options, &mut report).await?,
            _ => {
                return Err(invalid(
                    "only a Keycloak export has realms, and only a CSV file has columns",
                ));
            }
        }
        if options.dry_run != Some(true) && (invitation.send_email || options.invite == Some(true)) {
            self.invite_all(context, &mut report.users, &invitation, &mut report.warnings)
                .await?;
        }
        Ok(report)
    }

    async fn import_table(
        &self,
        context: &OpContext,
        text: String,
        options: &ImportOptions,
        report: &mut ImportReport,
    ) -> Result<(), ApiError> {
        let ignored = options.ignore_columns.clone().unwrap_or_default();
        let mut warnings = Vec::new();
        let mut problems = Vec::new();
        let read = move || {
            Ok((
                table::read(&text, &ignored, &mut warnings, &mut problems)?,
                warnings,
                problems,
            ))
        };
        let (rows, warnings, mut problems) = run_blocking(read).await?;
        report.warnings.extend(warnings);
        limit_plain_passwords(rows.iter().filter_map(|row| row.password.as_ref()))?;
        limit_invitations(options, rows.iter().filter(|row| row.password.is_none()).count())?;
        let snapshot = Snapshot::clone(&self.authorizer().snapshot());
        let mut plan = DryRun {
            snapshot,
            users: Vec::new(),
            lines: HashMap::new(),
            groups: BTreeMap::new(),
        };
        for row in &rows {
            if let Err(error) = plan.plan_row(context, row) {
                problems.push((row.line, error.message));
            }
            tokio::task::yield_now().await;
        }
        plan.plan_groups(context, &mut report.warnings, &mut problems);
        fail_on_problems(problems)?;
        for user in plan.users.iter().filter(|user| user.row.email.is_some()) {
            if plan
                .snapshot
                .profile(user.id)
                .is_some_and(|profile| !profile.email_verified)
            {
                report.warnings.push(format!(
                    "line {}: the email address is shared or not verified",
                    user.row.line
                ));
            }
        }
        if plan
            .users
            .iter()
            .any(|user| user.row.password.is_some() && user.view.outcome != ImportOutcome::Created)
        {
            report
                .warnings
                .push("existing users keep their passwords".to_owned());
        }
        if options.dry_run != Some(true) {
            self.write_import(context, &plan)
                .await
                .map_err(|error| error.hint("the import is incomplete; repeat it"))?;
        }
        report.users = plan.users.into_iter().map(|user| user.view).collect();
        Ok(())
    }

    pub(super) async fn stored_hash(&self, password: Option<&Password>) -> Result<Option<String>, ApiError> {
        Ok(match password {
            Some(Password::Plain(text)) => Some(self.inner.hashing.hash(text, super::random_bytes()?).await?),
            Some(Password::Hash(hash)) => Some(hash.clone()),
            None => None,
        })
    }

    /// Writes users, which must be distinct. Each user is written atomically with their status and
    /// credentials.
    pub(super) async fn write_users<T: Sync>(
        &self,
        context: &OpContext,
        users: &[T],
        plan: UserPlanner<'_, T>,
    ) -> Result<(), ApiError> {
        for batch in users.chunks(if users.len() > MAX_UNBATCHED {
            USERS_PER_BATCH
        } else {
            1
        }) {
            self.mutate(context, |snapshot| {
                if let [user] = batch {
                    return plan(snapshot, user);
                }
                let mut next = snapshot.clone();
                let mut commit = Commit::default();
                let mut targets = Vec::new();
                for user in batch {
                    let planned = plan(&next, user)?;
                    planned.commit.apply_to(&mut next);
                    commit = commit.and(planned.commit);
                    targets.push(planned.target);
                }
                Ok(Plan {
                    value: (),
                    commit,
                    action: "user.import",
                    target: "root".to_owned(),
                    detail: targets.join(" "),
                })
            })
            .await?;
        }
        Ok(())
    }

    async fn write_import(&self, context: &OpContext, plan: &DryRun<'_>) -> Result<(), ApiError> {
        let mut users = Vec::new();
        for user in plan.users.iter().filter(|user| user.needs_write) {
            let is_new = user.view.outcome == ImportOutcome::Created;
            users.push((
                user,
                is_new,
                self.stored_hash(user.row.password.as_ref().filter(|_| is_new))
                    .await?,
            ));
        }
        self.write_users(context, &users, &|snapshot, (user, is_new, hash)| {
            if !is_new {
                user_by_id(snapshot, user.id)?;
            }
            plan_user(
                context,
                snapshot,
                user.id,
                desired_spec(snapshot, user.id, user.row),
                hash.as_deref(),
            )
        })
        .await?;
        for group in plan.groups.values() {
            let edit: Edit<'_, GroupSpec> = &|_, _, spec| {
                spec.members.extend(group.members.iter().cloned());
                Ok(())
            };
            self.upsert_group(context, group.name, edit).await?;
        }
        Ok(())
    }

    /// Invites the enabled users who have no password. A failure for one user only adds a warning.
    async fn invite_all(
        &self,
        context: &OpContext,
        users: &mut [ImportedUser],
        invitation: &NewPasswordLink,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let mut failures_in_a_row = 0;
        for user in users {
            let snapshot = self.authorizer().snapshot();
            let Some((id, _)) = find_user(&snapshot, &user.username) else {
                continue;
            };
            // Skip directory users, because a password would prevent the directory from adopting the account.
            let is_from_directory = snapshot
                .profile(id)
                .is_some_and(|profile| profile.directory_id.is_some());
            if user.disabled || is_from_directory || self.has_password(id).await? {
                continue;
            }
            match self
                .create_password_link(context, &user.username, invitation)
                .await
            {
                Ok(link) => {
                    user.invitation_url = link.url;
                    user.invitation_sent_to = link.sent_to;
                    failures_in_a_row = 0;
                }
                Err(error)
                    if matches!(
                        error.kind,
                        ErrorKind::FailedPrecondition | ErrorKind::PermissionDenied
                    ) =>
                {
                    failures_in_a_row += usize::from(user.email.is_some());
                    warnings.push(format!("line {}: not invited: {}", user.line, error.message));
                }
                Err(error) => return Err(error),
            }
            // Give up early, because an unreachable SMTP server would cost a timeout for every user.
            if failures_in_a_row == 3 {
                warnings.push(format!(
                    "nobody after line {} was invited; repeat the import",
                    user.line
                ));
                break;
            }
        }
        Ok(())
    }
}
