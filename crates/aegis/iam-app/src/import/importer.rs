//! The entry point of an import: detects the file's format, runs its importer, and invites the new users.

use axum::body::Bytes;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authz::ResourceRef;
use iam_client::OpContext;
use iam_client::wire::people::{ImportOptions, ImportReport, ImportedUser, NewPasswordLink};

use super::csv::importer::CsvImporter;
use super::decode;
use super::limits::run_blocking;
use super::realm::importer::RealmImporter;
use crate::aegis::Aegis;
use crate::errors::invalid;
use crate::policy::checks::refuse_ordinary_token;
use crate::policy::paths::find_user;

const MAX_FAILED_INVITATIONS_IN_A_ROW: usize = 3;

/// Imports users from a file in any supported format.
pub struct UserImporter<'a> {
    aegis: &'a Aegis,
}

impl<'a> UserImporter<'a> {
    #[must_use]
    pub const fn new(aegis: &'a Aegis) -> Self {
        Self { aegis }
    }

    /// Creates and updates the users in a CSV file or a Keycloak realm export, and adds them to groups.
    ///
    /// # Errors
    /// 400, naming the faulty lines; 401 if the caller uses an ordinary access token; 403 if the caller lacks
    /// permission.
    pub async fn import(
        &self,
        context: &OpContext,
        file: Bytes,
        options: &ImportOptions,
    ) -> Result<ImportReport, ApiError> {
        context.check("iam.user.create", &ResourceRef::Root)?;
        context.check("iam.user.list", &ResourceRef::Root)?;
        refuse_ordinary_token(context)?;
        let encoding = options.encoding.clone();
        let (text, mut report) = run_blocking(move || {
            let mut report = ImportReport::default();
            let text = decode::decode(&file, encoding.as_deref(), &mut report.warnings)?;
            Ok((text, report))
        })
        .await?;

        let mut invitation = NewPasswordLink::default();
        invitation.send_email = options.send_email == Some(true);
        if invitation.send_email {
            // Fail before anything is written if email is not configured.
            self.aegis.mailer().await?;
        }
        self.aegis.catch_up().await?;

        // Each format has an option of its own, which is an error for the other format.
        let is_json = is_meant_as_json(&text);
        if is_json && options.ignore_columns.is_none() {
            RealmImporter::new(self.aegis)
                .import(context, text, options, &mut report)
                .await?;
        } else if !is_json && options.realm.is_none() {
            CsvImporter::new(self.aegis)
                .import(context, text, options, &mut report)
                .await?;
        } else {
            return Err(invalid(
                "only a Keycloak export has realms, and only a CSV file has columns",
            ));
        }

        let wants_invitations = invitation.send_email || options.invite == Some(true);
        if wants_invitations && options.dry_run != Some(true) {
            self.invite_all(context, &mut report.users, &invitation, &mut report.warnings)
                .await?;
        }
        Ok(report)
    }

    /// Creates a link for setting a password for each enabled user who has none. If one user cannot be
    /// invited, that only adds a warning.
    async fn invite_all(
        &self,
        context: &OpContext,
        users: &mut [ImportedUser],
        invitation: &NewPasswordLink,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        let mut failures_in_a_row = 0;
        for user in users {
            let snapshot = self.aegis.authorizer().snapshot();
            let Some((id, _)) = find_user(&snapshot, &user.username) else {
                continue;
            };
            // A user from an LDAP directory is skipped. The directory does not take over an account that has
            // a local password.
            let is_from_directory = snapshot
                .profile(id)
                .is_some_and(|profile| profile.directory_id.is_some());
            if user.disabled || is_from_directory || self.aegis.has_password(id).await? {
                continue;
            }
            let result = self
                .aegis
                .create_password_link(context, &user.username, invitation)
                .await;
            match result {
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
                    // The count detects a failing SMTP server, so a user without an address does not count.
                    if user.email.is_some() {
                        failures_in_a_row += 1;
                    }
                    warnings.push(format!("line {}: not invited: {}", user.line, error.message));
                }
                Err(error) => return Err(error),
            }

            // Give up early, because an unreachable SMTP server would cost a timeout for every user.
            if failures_in_a_row == MAX_FAILED_INVITATIONS_IN_A_ROW {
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

/// Returns whether the text is a JSON object or an array of them, as a Keycloak export is. A leading comment or
/// Markdown fence counts too, so that the error is about JSON and not about CSV.
fn is_meant_as_json(text: &str) -> bool {
    let start = text.trim_start_matches(|c: char| c == '[' || c.is_whitespace());
    let has_preamble = ["//", "/*", "```"].iter().any(|mark| start.starts_with(mark));
    start.starts_with(['{', ']']) || (has_preamble && start.contains('{'))
}
