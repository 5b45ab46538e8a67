//! `hearth iam user import` and `export`.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hearth_types::ErrorKind;
use iam_client::wire::people::{
    ImportOptions, ImportOutcome, ImportedUser, MAX_IMPORT_BYTES, UserExportOptions,
};

use crate::commands::env::Env;
use crate::commands::input::text_file;
use crate::commands::session::aegis_for_credentials;
use crate::failure::fail;
use crate::output::list_cell;
use crate::output::{Row, note};

/// Above this size, the user is warned that the import takes a while.
const SLOW_IMPORT_BYTES: usize = 256 << 10;

impl Row for ImportedUser {
    const HEADER: &'static [&'static str] = &[
        "line",
        "name",
        "result",
        "display name",
        "email",
        "groups",
        "invitation",
    ];
    fn cells(&self) -> Vec<String> {
        let outcome = match self.outcome {
            ImportOutcome::Created => "created",
            ImportOutcome::Unchanged => "unchanged",
            _ => "updated",
        };
        let invitation = if let Some(url) = &self.invitation_url {
            url.as_str()
        } else if self.invitation_sent_to.is_some() {
            "sent"
        } else {
            ""
        };
        vec![
            self.line.to_string(),
            self.username.clone(),
            format!("{outcome}{}", if self.disabled { ", disabled" } else { "" }),
            self.display_name.clone().unwrap_or_default(),
            self.email.clone().unwrap_or_default(),
            list_cell(&self.groups, ", ", "groups"),
            invitation.to_owned(),
        ]
    }
}

fn list_directory(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in directory.read_dir()? {
        paths.push(entry?.path());
    }
    Ok(paths)
}

/// Reads the file at `path`. If `path` is a directory written by Keycloak's `kc.sh export --dir`,
/// concatenates its JSON files.
fn read_import_data(path: &Path) -> Result<Vec<u8>> {
    if !path.is_dir() {
        return text_file::read_bytes("file", path, MAX_IMPORT_BYTES as u64);
    }
    let mut files = list_directory(path).with_context(|| format!("cannot read `{}`", path.display()))?;
    files.retain(|file| {
        file.extension().is_some_and(|extension| extension == "json") && !file.ends_with("version.json")
    });
    files.sort();
    if files.is_empty() {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!("`{}` has no JSON files", path.display()),
            "give a file, or the directory of `kc.sh export --dir`",
        ));
    }

    let mut contents = Vec::new();
    for file in files {
        let remaining_bytes = (MAX_IMPORT_BYTES - contents.len()) as u64;
        contents.extend(text_file::read_bytes("file", &file, remaining_bytes)?);
    }
    Ok(contents)
}

pub(super) async fn import(env: &Env, path: &Path, options: &ImportOptions) -> Result<()> {
    let bytes = read_import_data(path)?;
    let is_dry_run = options.dry_run == Some(true);
    if !is_dry_run && bytes.len() > SLOW_IMPORT_BYTES {
        note("this can take minutes; if it is interrupted, repeat it to import the rest");
    }
    let report = aegis_for_credentials(env)
        .await?
        .import_users(bytes, options)
        .await?;
    env.out.list(&report.users)?;

    // Users get a table. The other imported objects get one line for each outcome.
    for (kind, items) in [
        ("groups and roles", &report.groups),
        ("client scopes", &report.client_scopes),
        ("clients", &report.clients),
    ] {
        for (outcome, label) in [
            (ImportOutcome::Created, "created"),
            (ImportOutcome::Updated, "updated"),
            (ImportOutcome::Unchanged, "unchanged"),
        ] {
            let names: Vec<_> = items
                .iter()
                .filter(|item| item.outcome == outcome)
                .map(|item| item.name.as_str())
                .collect();
            if !names.is_empty() {
                note(format!("{kind} {label}: {}", names.join(", ")));
            }
        }
    }

    if let Some(issuer) = &report.issuer {
        note(format!("the realm's issuer is {issuer}"));
    }
    for warning in report.warnings.iter().chain(&report.skipped) {
        note(format!("warning: {warning}"));
    }
    if is_dry_run {
        note("dry run: nothing was changed");
    }
    Ok(())
}

/// Writes all users to a new file, or to standard output if `file` is `-`.
pub(super) async fn export(env: &Env, file: &Path, with_credentials: bool) -> Result<()> {
    if file.symlink_metadata().is_ok() {
        return Err(fail(
            ErrorKind::AlreadyExists,
            format!("`{}` already exists", file.display()),
            "remove it, or choose another name",
        ));
    }
    let mut options = UserExportOptions::default();
    options.credentials = with_credentials;
    let export = aegis_for_credentials(env).await?.export_users(&options).await?;
    for warning in &export.warnings {
        note(format!("warning: {warning}"));
    }
    if file == Path::new("-") {
        // Control characters are escaped for a terminal, but a pipe gets the exact document.
        return if std::io::stdout().is_terminal() {
            crate::output::print(&export.document)
        } else {
            crate::output::print_exact(&export.document)
        };
    }

    hearth_service::pki::write_private(file, export.document.as_bytes())?;
    note(format!(
        "wrote `{}` {} credentials",
        file.display(),
        if with_credentials { "with" } else { "without" }
    ));
    Ok(())
}
