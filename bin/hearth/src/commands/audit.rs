//! `hearth cluster audit`: lists, exports and verifies the audit log. Verification runs in the client, so that it
//! does not have to trust the server.
//!
//! The log is a Merkle tree of records. A checkpoint is its size and root hash, signed with the log's key.
//! Old records expire. The server then keeps only the hashes that stand for them, as `AuditState::start`.
//!
//! The log's key and the last verified checkpoint are saved next to the CLI's configuration. This detects a
//! rollback: a log that was restored to an earlier state is consistent in itself, but does not extend the
//! saved checkpoint.

use std::fs::{self, File};
use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_disk::durable;
use hearth_service::format::Format;
use hearth_service::os::OpenOptionsExt;
use hearth_types::ErrorKind;
use iam_client::trail::{
    AuditLogError, Checkpoint, ExportHeader, LogKey, Tree, VerifiedLog, Verifier, verify_export,
};
use iam_client::wire::{AuditEntry, AuditFilter, AuditState};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::env::Env;
use super::input::text_file;
use super::listing;
use crate::cli::iam::{Audit, AuditList};
use crate::failure::fail;
use crate::output::{Row, note, print};

const SAVED_CHECKPOINT_FORMAT: Format = Format::new("the saved audit checkpoint", 1);
const MAX_PAGE_ENTRIES: u32 = 1000;
/// Maximum number of verification attempts. An attempt is repeated only if it failed and the server deleted
/// old records while it ran.
const MAX_VERIFY_ATTEMPTS: usize = 3;
/// How often the access token is checked for expiry during a download. A token is only guaranteed to be valid
/// for 30 s, and downloading a long log takes minutes.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Whether the log passed verification, as opposed to whether it could be downloaded.
type Verdict = Result<VerifiedLog, AuditLogError>;

impl Row for AuditEntry {
    const HEADER: &'static [&'static str] = &[
        "number", "time", "actor", "address", "action", "target", "project", "result", "detail",
    ];
    fn cells(&self) -> Vec<String> {
        let record = &self.record;
        let seconds = i64::try_from(record.time_ms / 1000).unwrap_or_default();
        let time = OffsetDateTime::from_unix_timestamp(seconds).ok();
        let actor = if record.actor_name.is_empty() {
            &record.actor
        } else {
            &record.actor_name
        };
        // A record from before the log had a tree was "adopted": imported without proof of its content.
        let predates_tree = record.adopted_ms.is_some();
        let detail = if predates_tree {
            format!(
                "(unverified: predates the audit log's hash tree) {}",
                record.detail
            )
        } else if record.detail.is_empty() {
            self.operation.clone()
        } else {
            record.detail.clone()
        };
        vec![
            record.id.to_string(),
            time.and_then(|time| time.format(&Rfc3339).ok())
                .unwrap_or_default(),
            actor.clone(),
            record.address.clone(),
            record.action.clone(),
            record.target.clone(),
            self.project.clone(),
            self.result.as_str().to_owned(),
            detail,
        ]
    }
}

/// The audit log's key and the last checkpoint that passed verification, as saved on this computer.
struct SavedCheckpoint {
    key: LogKey,
    checkpoint: String,
}

impl SavedCheckpoint {
    /// Reads the file, if it exists. The key is on the first line, followed by the checkpoint.
    ///
    /// This build writes no version. A later format will begin with a line `version N`, and is refused.
    fn read(path: &Path) -> Result<Option<Self>> {
        let text = match fs::read_to_string(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            other => other.with_context(|| format!("cannot read `{}`", path.display()))?,
        };
        let mut text = text.as_str();
        if let Some((version, rest)) = text
            .strip_prefix("version ")
            .and_then(|rest| rest.split_once('\n'))
        {
            SAVED_CHECKPOINT_FORMAT.check_text(path.display(), version.as_bytes())?;
            text = rest;
        }
        let (key, checkpoint) = text.split_once('\n').unwrap_or_default();
        let key = key.parse().with_context(|| {
            format!(
                "`{}` does not start with a key; move the file away to start over",
                path.display()
            )
        })?;
        Ok(Some(Self {
            key,
            checkpoint: checkpoint.to_owned(),
        }))
    }

    fn write(&self, path: &Path) -> Result<()> {
        let text = format!("{}\n{}", self.key, self.checkpoint);
        Ok(hearth_service::pki::write_private(path, text.as_bytes())?)
    }
}

pub(super) async fn list(env: &Env, args: AuditList) -> Result<()> {
    let mut filter = AuditFilter::default();
    filter.actor = args.actor;
    filter.action = args.action;
    filter.about = args.about;
    filter.resource = args.resource;
    filter.request_id = args.request;
    filter.since_s = args.since;
    filter.until_s = args.until;
    // Serde converts the option's word, such as `denied`, into the API's enum.
    filter.result = serde_json::from_value(args.result.into())?;
    let page_size = u32::try_from(args.limit).unwrap_or(u32::MAX);
    filter.limit = Some(page_size.clamp(1, MAX_PAGE_ENTRIES));

    // Filter by project only if the command line says so. The variable HEARTH_PROJECT is ignored, because it
    // would silently hide records.
    let project_flag = env.global.project_flag();
    filter.project = args
        .project_id
        .map(|id| id.to_string())
        .or_else(|| project_flag.map(ToString::to_string));
    let aegis = env.context.aegis().await?;
    let fetch = async |filter: &AuditFilter| {
        listing::fetch(&aegis, env.out.selection, async |aegis| {
            aegis.audit_entries(filter.clone(), args.limit).await
        })
        .await
    };
    let mut entries = fetch(&filter).await;

    // A user who may not read the whole log may still be allowed to read the current project's records.
    let is_denied = entries
        .as_ref()
        .is_err_and(|error| crate::failure::kind(error) == Some(ErrorKind::PermissionDenied));
    if is_denied
        && filter.project.is_none()
        && let Ok(project) = env.project()
    {
        filter.project = Some(project.to_string());
        if let Ok(project_entries) = fetch(&filter).await {
            note(format!("showing the records of project `{project}`"));
            entries = Ok(project_entries);
        }
    }
    env.out.list(&entries?)
}

pub(super) async fn run(env: &Env, command: Audit) -> Result<()> {
    match command {
        Audit::List(filters) => list(env, *filters).await,
        Audit::Verify { file, key, since } => {
            let earlier_checkpoints = since.iter().map(|path| text_file::read("checkpoint file", path));
            let earlier_checkpoints = earlier_checkpoints.collect::<Result<Vec<_>>>()?;
            match file {
                Some(file) => verify_file(env, &file, key, &earlier_checkpoints),
                None => verify_server_log(env, key, earlier_checkpoints).await,
            }
        }
        Audit::Export { file } => export(env, &file).await,
        Audit::Checkpoint => print(fetch_state(env).await?.checkpoint.trim_end()),
        Audit::Key => print(&fetch_state(env).await?.key),
    }
}

async fn fetch_state(env: &Env) -> Result<AuditState> {
    let aegis = env.context.aegis().await?;
    Ok(aegis.audit_state().await?)
}

fn verification_failure(error: AuditLogError) -> anyhow::Error {
    if matches!(error, AuditLogError::UnsupportedVersion(_)) {
        let hint = "verify it with the newer build that wrote it";
        return fail(ErrorKind::FailedPrecondition, error.to_string(), hint);
    }
    let hint = "export it (`hearth cluster audit export FILE`) and leave Chainfire's data unchanged; see docs/guides/audit.md";
    fail(
        ErrorKind::DataLoss,
        format!("the audit log failed verification: {error}"),
        hint,
    )
}

/// Verifies the signature of each checkpoint's text, and parses it.
fn verify_checkpoints(key: &LogKey, texts: &[String]) -> Result<Vec<Checkpoint>> {
    let checkpoints = texts
        .iter()
        .map(|text| key.verify_checkpoint(text).map_err(AuditLogError::from));
    checkpoints
        .collect::<Result<_, _>>()
        .map_err(verification_failure)
}

fn print_verification(env: &Env, verified: &VerifiedLog) -> Result<()> {
    // `continues` says that the log is proven to extend every earlier checkpoint.
    if !verified.continues {
        note(
            "an earlier checkpoint is older than the first retained record, so the period between them cannot be verified",
        );
    }
    let fields = [
        ("records", verified.size.to_string()),
        ("first retained", verified.first.to_string()),
        ("state", "verified".to_owned()),
    ];
    env.out.show(verified, &fields)
}

/// Returns the key that an earlier verification of the server's log has saved.
fn saved_key(env: &Env) -> Result<LogKey> {
    let Some(saved) = SavedCheckpoint::read(&env.context.audit_checkpoint_file()?)? else {
        return Err(fail(
            ErrorKind::InvalidArgument,
            "the audit log's key is not known on this computer",
            "add `--key KEY`; `hearth cluster audit show-key` prints it",
        ));
    };
    Ok(saved.key)
}

fn verify_file(env: &Env, path: &Path, key: Option<LogKey>, earlier_checkpoints: &[String]) -> Result<()> {
    let key = match key {
        Some(key) => key,
        None => saved_key(env)?,
    };
    let file = File::open(path).with_context(|| format!("cannot open `{}`", path.display()))?;
    let earlier_checkpoints = verify_checkpoints(&key, earlier_checkpoints)?;
    let outcome = verify_export(BufReader::new(file), &key, earlier_checkpoints);
    let verified = outcome.map_err(verification_failure)?;
    print_verification(env, &verified)
}

/// Verifies the server's log and, if it passes, saves its checkpoint for the next verification.
async fn verify_server_log(
    env: &Env,
    key_option: Option<LogKey>,
    mut earlier_checkpoints: Vec<String>,
) -> Result<()> {
    let path: PathBuf = env.context.audit_checkpoint_file()?;
    let saved = SavedCheckpoint::read(&path)?;
    let mut state = fetch_state(env).await?;

    // Trust the key from `--key`, or else the saved key. Only a first verification trusts the server's key.
    let server_key: LogKey = state.key.parse()?;
    let known_key = key_option.or_else(|| saved.as_ref().map(|saved| saved.key.clone()));
    let key = match known_key {
        Some(key) => key,
        None => {
            note(format!(
                "first verification of this audit log; its key is {server_key}"
            ));
            server_key.clone()
        }
    };
    if key != server_key {
        return Err(fail(
            ErrorKind::DataLoss,
            format!("the audit log is signed with another key ({server_key}), not with {key}"),
            format!("if the cluster was recreated, delete `{}`", path.display()),
        ));
    }
    if let Some(saved) = saved {
        earlier_checkpoints.push(saved.checkpoint);
    }
    let earlier_checkpoints = verify_checkpoints(&key, &earlier_checkpoints)?;

    // If records expire during the download, the verification fails although the log is intact. In that
    // case, start again from the latest state.
    let mut attempts = 1;
    let verified = loop {
        let verdict = verify_records(env, &key, &state, earlier_checkpoints.clone()).await?;
        let latest_state = fetch_state(env).await?;
        let have_records_expired = latest_state.start != state.start;
        let should_retry = verdict.is_err() && have_records_expired && attempts < MAX_VERIFY_ATTEMPTS;
        if !should_retry {
            break verdict.map_err(verification_failure)?;
        }
        state = latest_state;
        attempts += 1;
    };

    let verified_checkpoint = SavedCheckpoint {
        key,
        checkpoint: state.checkpoint,
    };
    verified_checkpoint.write(&path)?;
    print_verification(env, &verified)
}

/// Passes each retained record to `visit`, until the log's first `size` records are covered or the server
/// has no more. `expired` is the tree of the records that are no longer retained.
///
/// The outer error is a failed request; the inner one comes from `visit`.
async fn for_each_record(
    env: &Env,
    expired: &Tree,
    size: u64,
    mut visit: impl FnMut(&str) -> Result<(), AuditLogError>,
) -> Result<Result<(), AuditLogError>> {
    let mut aegis = env.context.aegis().await?;
    let mut token_checked_at = Instant::now();
    let mut next = expired.size();
    while next < size {
        if token_checked_at.elapsed() >= TOKEN_CHECK_INTERVAL {
            // Getting a client renews the access token if it is about to expire.
            aegis = env.context.aegis().await?;
            token_checked_at = Instant::now();
        }
        let records = aegis.audit_records(next).await?;
        if records.is_empty() {
            break;
        }
        // The log may have grown since the checkpoint. Ignore the newer records.
        let remaining = usize::try_from(size - next).unwrap_or(usize::MAX);
        for record in records.iter().take(remaining) {
            if let Err(error) = visit(record) {
                return Ok(Err(error));
            }
            next += 1;
        }
    }
    Ok(Ok(()))
}

/// Downloads all retained records, and verifies them against the current and the earlier checkpoints. Fails
/// only if a request fails.
async fn verify_records(
    env: &Env,
    key: &LogKey,
    state: &AuditState,
    earlier_checkpoints: Vec<Checkpoint>,
) -> Result<Verdict> {
    let checkpoint = match key.verify_checkpoint(&state.checkpoint) {
        Ok(checkpoint) => checkpoint,
        Err(error) => return Ok(Err(error.into())),
    };
    let mut verifier = Verifier::new(state.start.clone(), earlier_checkpoints);
    let visit = |record: &str| verifier.push(record.as_bytes());
    if let Err(error) = for_each_record(env, &state.start, checkpoint.size, visit).await? {
        return Ok(Err(error));
    }
    Ok(verifier.finish(&checkpoint))
}

/// Writes a JSON header, one line per retained record, an empty line, and the signed checkpoint.
async fn export(env: &Env, path: &Path) -> Result<()> {
    let state = fetch_state(env).await?;
    let key: LogKey = state.key.parse()?;
    let checkpoint = key.verify_checkpoint(&state.checkpoint)?;

    // The export contains users' names and addresses, so only its owner may read it.
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .with_context(|| format!("cannot create `{}`", path.display()))?;
    let mut out = BufWriter::new(file);
    let header = ExportHeader::new(state.start.clone());
    writeln!(out, "{}", serde_json::to_string(&header)?)?;
    let write_line = |record: &str| writeln!(out, "{record}").map_err(AuditLogError::from);
    let write_result = for_each_record(env, &state.start, checkpoint.size, write_line).await?;
    write_result.with_context(|| format!("cannot write `{}`", path.display()))?;
    write!(out, "\n{}", state.checkpoint)?;
    let file = out.into_inner().context("cannot finish writing the export")?;
    durable::sync_new_file(&file, path)?;
    note(format!(
        "exported {} records; verify them with `hearth cluster audit verify {} --key {key}`",
        checkpoint.size - state.start.size(),
        path.display()
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "version 2\nanything\n").unwrap();
        let error = SavedCheckpoint::read(file.path()).err().unwrap().to_string();
        assert!(error.contains("has format version 2"), "{error}");
    }
}
