//! Imports users from a CSV file. The whole file is first tried on a copy of the policy, so a file with a mistake changes
//! nothing. Then each user is one transaction; an interrupted import is finished by repeating it.

mod decode;
mod table;

use std::collections::BTreeMap;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::PrincipalId;
use iam_authn::names::FoldedName;
use iam_authz::{ResourceRef, Subject};
use iam_client::wire::people::{ImportOptions, ImportOutcome, ImportReport, ImportedUser, NewPasswordLink};
use iam_client::{OpContext, Snapshot};
use uuid::Uuid;

use self::table::Row;
use super::groups::plan_group;
use super::password_policy::check_new_password;
use super::paths::find_group;
use super::provision::{GroupSpec, UserSpec};
use super::signin::find_user;
use super::users::{Edit, Target, assign, plan_user};
use super::{Aegis, invalid};

/// The largest file, in bytes.
pub const MAX_IMPORT_BYTES: usize = 1 << 20;
const MAX_PROBLEMS_SHOWN: usize = 10;

/// Empty cells leave a field as it is.
fn apply_row(row: &Row, spec: &mut UserSpec) {
    if spec.name.is_empty() {
        spec.name.clone_from(&row.username);
    }
    assign(&mut spec.profile.display_name, row.display_name.as_ref());
    assign(&mut spec.profile.given_name, row.given_name.as_ref());
    assign(&mut spec.profile.family_name, row.family_name.as_ref());
    if row.email.is_some() {
        spec.set_email(row.email.clone());
    }
    spec.disabled = row.disabled.unwrap_or(spec.disabled);
}

/// What the file does to one user.
struct PlannedUser<'a> {
    row: &'a Row,
    id: PrincipalId,
    is_written: bool,
    view: ImportedUser,
}

/// The members that the file adds to a group, and the first line that does so.
struct PlannedGroup<'a> {
    name: &'a str,
    line: u64,
    members: Vec<Subject>,
}

/// The import, tried on a copy of the policy.
struct DryRun<'a> {
    snapshot: Snapshot,
    users: Vec<PlannedUser<'a>>,
    groups: BTreeMap<FoldedName, PlannedGroup<'a>>,
}

impl<'a> DryRun<'a> {
    fn user(&mut self, context: &OpContext, row: &'a Row) -> Result<(), ApiError> {
        let known = find_user(&self.snapshot, &row.username).map(|(id, _)| id);
        if let Some(earlier) = self.users.iter().find(|user| Some(user.id) == known) {
            return Err(invalid(format!(
                "`{}` is also on line {}",
                row.username, earlier.row.line
            )));
        }
        if let (None, Some(password)) = (known, &row.password) {
            check_new_password(password, &row.username)?;
        }
        let id = known.unwrap_or_else(|| PrincipalId::from_uuid(Uuid::now_v7()));
        let mut spec = UserSpec::of(&self.snapshot, id);
        apply_row(row, &mut spec);
        let (disabled, is_written) = (spec.disabled, spec != UserSpec::of(&self.snapshot, id));
        if is_written {
            plan_user(context, &self.snapshot, id, spec, None)?
                .commit
                .apply_to(&mut self.snapshot);
        }
        let mut is_changed = is_written;
        for name in &row.groups {
            let group = find_group(&self.snapshot, name);
            if !group.is_some_and(|(_, group)| group.members.contains(&Subject::User(id))) {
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
        let outcome = match (known, is_changed) {
            (None, _) => ImportOutcome::Created,
            (Some(_), true) => ImportOutcome::Updated,
            (Some(_), false) => ImportOutcome::Unchanged,
        };
        let mut view = ImportedUser::new(
            row.line,
            self.snapshot.name_of(id).unwrap_or_default().to_owned(),
            outcome,
        );
        (view.display_name, view.email) = (row.display_name.clone(), row.email.clone());
        (view.groups, view.disabled) = (row.groups.clone(), disabled);
        self.users.push(PlannedUser {
            row,
            id,
            is_written,
            view,
        });
        Ok(())
    }

    fn groups(&mut self, context: &OpContext, warnings: &mut Vec<String>, problems: &mut Vec<(u64, String)>) {
        for group in self.groups.values() {
            let known = find_group(&self.snapshot, group.name).map(|(id, _)| id);
            let id = known.unwrap_or_else(|| PrincipalId::from_uuid(Uuid::now_v7()));
            let mut spec = GroupSpec::of(&self.snapshot, id);
            if known.is_none() {
                group.name.clone_into(&mut spec.name);
                warnings.push(format!("the group `{}` is new", group.name));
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

fn refuse(mut problems: Vec<(u64, String)>) -> Result<(), ApiError> {
    if problems.is_empty() {
        return Ok(());
    }
    problems.sort();
    let mut shown: Vec<_> = problems
        .iter()
        .take(MAX_PROBLEMS_SHOWN)
        .map(|(line, problem)| format!("line {line}: {problem}"))
        .collect();
    if problems.len() > shown.len() {
        shown.push(format!("and {} more", problems.len() - shown.len()));
    }
    Err(invalid(shown.join("; ")).hint("nothing was imported; correct the file and repeat"))
}

impl Aegis {
    /// Creates and updates the users of a CSV file, and adds them to groups.
    ///
    /// # Errors
    /// 400 with the lines at fault, 401 with an ordinary token, 403.
    pub async fn import_users(
        &self,
        context: &OpContext,
        file: &[u8],
        options: &ImportOptions,
    ) -> Result<ImportReport, ApiError> {
        context.check("iam.user.create", &ResourceRef::Root)?;
        context.check("iam.user.list", &ResourceRef::Root)?;
        super::changes::refuse_ordinary_token(context)?;
        let (mut report, mut problems) = (ImportReport::default(), Vec::new());
        let text = decode::decode(file, options.encoding.as_deref(), &mut report.warnings)?;
        let rows = table::read(&text, &mut report.warnings, &mut problems)?;
        let mut invitation = NewPasswordLink::default();
        invitation.send_email = options.send_email == Some(true);
        if invitation.send_email {
            self.mailer().await?;
        }
        self.catch_up().await?;
        let snapshot = Snapshot::clone(&self.authorizer().snapshot());
        let mut plan = DryRun {
            snapshot,
            users: Vec::new(),
            groups: BTreeMap::new(),
        };
        for row in &rows {
            if let Err(error) = plan.user(context, row) {
                problems.push((row.line, error.message));
            }
            tokio::task::yield_now().await;
        }
        plan.groups(context, &mut report.warnings, &mut problems);
        refuse(problems)?;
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
            if invitation.send_email || options.invite == Some(true) {
                self.invite_all(context, &mut plan.users, &invitation, &mut report.warnings)
                    .await?;
            }
        }
        report.users = plan.users.into_iter().map(|user| user.view).collect();
        Ok(report)
    }

    async fn write_import(&self, context: &OpContext, plan: &DryRun<'_>) -> Result<(), ApiError> {
        for user in plan.users.iter().filter(|user| user.is_written) {
            let (target, hash) = match (user.view.outcome, &user.row.password) {
                (ImportOutcome::Created, Some(password)) => (
                    Target::New(user.id),
                    Some(self.hash_new_password(password, &user.row.username).await?),
                ),
                (ImportOutcome::Created, None) => (Target::New(user.id), None),
                _ => (Target::Id(user.id), None),
            };
            let edit: Edit<'_, UserSpec> = &|_, _, spec| {
                apply_row(user.row, spec);
                Ok(())
            };
            self.write_user(context, target, hash.as_deref(), edit).await?;
        }
        for group in plan.groups.values() {
            let edit: Edit<'_, GroupSpec> = &|_, _, spec| {
                spec.members.extend(group.members.iter().cloned());
                Ok(())
            };
            self.upsert_group(context, group.name, edit).await?;
        }
        Ok(())
    }

    /// Invites the enabled users who have no password. A failure for one is a warning.
    async fn invite_all(
        &self,
        context: &OpContext,
        users: &mut [PlannedUser<'_>],
        invitation: &NewPasswordLink,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let mut failures_in_a_row = 0;
        for user in users {
            if user.view.disabled || self.has_password(user.id).await? {
                continue;
            }
            match self
                .create_password_link(context, &user.view.username, invitation)
                .await
            {
                Ok(link) => {
                    (
                        user.view.invitation_url,
                        user.view.invitation_sent_to,
                        failures_in_a_row,
                    ) = (link.url, link.sent_to, 0)
                }
                Err(error)
                    if matches!(
                        error.kind,
                        ErrorKind::FailedPrecondition | ErrorKind::PermissionDenied
                    ) =>
                {
                    failures_in_a_row += usize::from(user.row.email.is_some());
                    warnings.push(format!("line {}: not invited: {}", user.row.line, error.message));
                }
                Err(error) => return Err(error),
            }
            // An SMTP server that is down would cost its timeout for every user.
            if failures_in_a_row == 3 {
                warnings.push(format!(
                    "nobody after line {} was invited; repeat the import",
                    user.row.line
                ));
                break;
            }
        }
        Ok(())
    }
}
